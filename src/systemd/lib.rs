//! Interface to systemd, logind and the journal. Only this module uses `zbus`.
//!
//! - [`Systemd`] starts, stops, links and watches units. It wraps the real manager ([`systemd1`]) or, in tests and
//!   `muster demo`, [`fake`].
//! - [`transient`] and `persistent_run` run commands as transient units.
//! - [`containers`] reads the host's own containers of podman and Docker.
//! - [`quadlet_generator`] converts podman's Quadlet files to services.
//! - [`systemctl`] inspects and kills units without the bus.
//!
//! The D-Bus API is documented in org.freedesktop.systemd1(5).

mod boot;
mod bus;
mod command;
pub mod containers;
pub mod fake;
mod host_unit;
pub mod install;
pub mod journal;
pub mod login1;
pub mod notify;
mod persistent_run;
pub mod quadlet_generator;
pub mod sockets;
pub mod systemctl;
pub mod systemd1;
pub mod transient;
pub mod userspace;
pub mod watchdog;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use tokio::sync::broadcast;

use muster_base::ids::UnitName;
use muster_model::ActiveState;

use command::{TransientCommand, TransientUnitOutcome};
use journal::LoggedEvent;

pub use boot::{BOOT_ID_PATH, boot_id};
pub use bus::Bus;
pub use host_unit::{HostUnit, Startup};

/// File name of the drop-in that the agent adds to every cluster unit.
pub const CLUSTER_DROP_IN_NAME: &str = "50-muster.conf";

/// Capacity of the channel for unit changes. A receiver that falls further behind misses changes and must read all units
/// again.
pub const UNIT_CHANGE_CHANNEL_CAPACITY: usize = 4096;

/// The `result` argument of systemd's `JobRemoved` signal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JobResult {
    Done,
    /// The job was cancelled or replaced by another.
    Canceled,
    Timeout,
    /// The unit failed.
    Failed,
    /// A unit that this one depends on failed.
    Dependency,
    /// The job did not apply to the unit's current state.
    Skipped,
    /// Any other result, such as one from a later systemd version.
    Other(String),
}

impl JobResult {
    pub fn parse(word: &str) -> Self {
        match word {
            "done" => Self::Done,
            "canceled" => Self::Canceled,
            "timeout" => Self::Timeout,
            "failed" => Self::Failed,
            "dependency" => Self::Dependency,
            "skipped" => Self::Skipped,
            other => Self::Other(other.into()),
        }
    }

    pub fn as_str(&self) -> &str {
        match self {
            Self::Done => "done",
            Self::Canceled => "canceled",
            Self::Timeout => "timeout",
            Self::Failed => "failed",
            Self::Dependency => "dependency",
            Self::Skipped => "skipped",
            Self::Other(word) => word,
        }
    }
}

/// A unit's state as reported by systemd.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnitStatus {
    /// Name under which the unit was queried. It may be an alias.
    pub name: UnitName,
    /// Load state: `loaded`, `not-found`, `error`, …
    pub load: String,
    pub active: ActiveState,
    /// Sub-state, such as `running` or `dead`.
    pub sub: String,
    /// How a service's last run ended: `success`, `exit-code`, `signal`, …; empty for other kinds of units.
    pub result: String,
    pub main_pid: Option<u32>,
    /// Time of the last state change in Unix microseconds; 0 if there was none.
    pub since_us: u64,
    /// The unit is a `oneshot` service that has exited successfully.
    pub finished: bool,
    /// Whether the unit is a `oneshot` service for which systemd cannot tell if it has already run. Without
    /// `RemainAfterExit=`, systemd unloads such a service after it exits and forgets the run.
    pub is_unloaded_oneshot: bool,
    /// The service is starting, and is no `oneshot`, which is `activating` for all its run.
    pub awaits_readiness: bool,
    /// Exit status or signal of the main process, if the service has failed or waits for its restart.
    pub exit_status: Option<i32>,
    /// Number of automatic restarts since the last requested start (`NRestarts`).
    pub restarts: u32,
    /// How the last process of a restarted service ended, such as `exit status 3`.
    pub last_exit: Option<String>,
    /// For a service that runs again, how its previous run ended, if this process saw that: `Err` has the failure.
    pub previous_run: Option<Result<(), String>>,
    /// For a timer, the unit that it starts.
    pub triggered_unit: Option<UnitName>,
    /// For a timer, the time at which it last elapsed during this boot, in Unix microseconds; 0 if it has not.
    pub elapsed_us: u64,
    /// For a timer that waits for its unit to end, the settings by which it would elapse again.
    pub repetitions: Vec<TimerRepetition>,
    /// A signal has ended the service's main process, although systemd counts that as a success.
    pub was_killed: bool,
    /// A job or a signal has ended the service while this process watched it.
    pub was_stopped: bool,
    /// The `Condition…=` or `ExecCondition=` that prevented the last start; empty if none did.
    pub failed_condition: String,
    /// Path of the unit file; empty if there is none.
    pub fragment_path: String,
    pub drop_ins: Vec<String>,
    /// `None` in a brief status, and if the unit changed its state while the status was read.
    pub invocation: Option<Invocation>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TimerRepetition {
    /// `OnCalendar=`
    Calendar(String),
    /// `OnUnitActiveSec=` or `OnUnitInactiveSec=`
    Interval(std::time::Duration),
}

/// Identifies a unit's current or last run. Both fields are empty if the unit has not run since it was loaded.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Invocation {
    /// `InvocationID`, which systemd renews at the beginning of each start.
    pub id: String,
    /// Time at which the unit last became active, in Unix microseconds. It may belong to an earlier run.
    pub activated_us: u64,
}

impl UnitStatus {
    pub fn not_found(name: UnitName) -> Self {
        Self {
            name,
            load: "not-found".into(),
            active: ActiveState::Inactive,
            sub: "dead".into(),
            result: String::new(),
            main_pid: None,
            since_us: 0,
            finished: false,
            is_unloaded_oneshot: false,
            awaits_readiness: false,
            exit_status: None,
            restarts: 0,
            last_exit: None,
            previous_run: None,
            triggered_unit: None,
            elapsed_us: 0,
            repetitions: Vec::new(),
            was_killed: false,
            was_stopped: false,
            failed_condition: String::new(),
            fragment_path: String::new(),
            drop_ins: Vec::new(),
            invocation: None,
        }
    }

    /// Counts a unit as starting or stopping while its job waits for other units. `job_type` is empty without a job.
    pub fn with_queued_job(self, job_type: &str) -> Self {
        let active = match (job_type, self.is_alive()) {
            ("start" | "restart", false) => ActiveState::Activating,
            ("stop", true) => ActiveState::Deactivating,
            _ => return self,
        };
        Self { active, ..self }
    }

    /// Returns whether the unit is running, starting or stopping.
    pub fn is_alive(&self) -> bool {
        !self.active.is_stopped()
    }
}

/// State that a service has reported through sd_notify(3).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServiceNotifyState {
    /// Time of the last `WATCHDOG=1` on the monotonic clock; 0 if there was none.
    pub watchdog_us: u64,
    /// `WatchdogSec=` in microseconds; 0 if unset.
    pub watchdog_limit_us: u64,
    /// The last `STATUS=` text.
    pub status: String,
}

/// Result of looking up a unit name in systemd: the unit's primary name, its file and its state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnitLookupResult {
    /// Primary name of the unit. It differs from the queried name if that name is an alias.
    pub id: String,
    /// Load state: `loaded`, `not-found`, `masked`, …
    pub load: String,
    /// Path of the unit file; empty if there is none.
    pub fragment_path: String,
    pub active: ActiveState,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum UnitChange {
    /// This unit's state may have changed.
    Unit(UnitName),
    /// Any unit may have changed, after a daemon-reload or a reconnect.
    Everything,
}

#[derive(Clone, Debug, thiserror::Error)]
pub enum BusError {
    /// No connection to the system bus.
    #[error("cannot connect to the system bus")]
    Unreachable {
        #[source]
        cause: zbus::Error,
    },
    /// The service replied with an error.
    #[error("{what} was refused: {message}")]
    Refused {
        /// The request, such as `StartUnit web.service`.
        what: String,
        /// The D-Bus error's name, such as `org.freedesktop.systemd1.NoSuchUnit`.
        name: String,
        message: String,
    },
    /// The call failed in transit, or its reply is malformed.
    #[error("{what} failed")]
    Call {
        /// Name of the D-Bus request that failed, for the error message.
        what: String,
        #[source]
        cause: zbus::Error,
    },
    /// A unit symlink in systemd's runtime directory cannot be created, listed or removed.
    #[error("cannot {action} {}", path.display())]
    File {
        /// The file operation that failed: `create`, `read` or `remove`.
        action: &'static str,
        /// Path of the unit symlink or directory on which the operation failed.
        path: PathBuf,
        #[source]
        cause: Arc<std::io::Error>,
    },
    /// The connection to systemd was unavailable or was lost during the request. A job that systemd has already queued
    /// keeps running.
    #[error("{what}: the connection to systemd was lost")]
    ConnectionLost {
        /// Name of the interrupted request, for the error message.
        what: String,
    },
    /// A call with file descriptors got no reply while SELinux was enforcing.
    #[error(
        "SELinux probably forbids passing sockets over D-Bus; update selinux-policy, or add the rule in `muster help install`"
    )]
    StreamsDenied {
        #[source]
        cause: Box<BusError>,
    },
}

impl BusError {
    /// Returns whether systemd rejected the request, so that a retry would not help.
    pub fn is_refusal(&self) -> bool {
        matches!(self, Self::Refused { .. })
    }

    /// Returns whether the unit does not support the job type, such as a reload without `ExecReload=`.
    pub fn is_job_type_unsupported(&self) -> bool {
        matches!(self, Self::Refused { name, .. } if name == "org.freedesktop.systemd1.JobTypeNotApplicable")
    }

    pub fn is_no_such_unit(&self) -> bool {
        matches!(self, Self::Refused { name, .. } if name == "org.freedesktop.systemd1.NoSuchUnit")
    }
}

/// Called once systemd has queued a job. From then on the job runs even if this process exits.
pub type JobQueuedCallback<'a> = &'a (dyn Fn() + Send + Sync);

/// The service manager operations that the agent uses. All methods may be called concurrently.
pub trait ServiceManager: Send + Sync {
    /// Starts a unit (mode `replace`) and resolves when the job has ended.
    fn start<'a>(
        &'a self,
        unit: &'a UnitName,
        queued: JobQueuedCallback<'a>,
    ) -> BoxFuture<'a, Result<JobResult, BusError>>;

    /// Restarts a unit (mode `replace`), or starts it if it does not run, and resolves when the job has ended.
    fn restart<'a>(
        &'a self,
        unit: &'a UnitName,
        queued: JobQueuedCallback<'a>,
    ) -> BoxFuture<'a, Result<JobResult, BusError>>;

    /// Reloads a unit and resolves when the job has ended.
    fn reload_unit<'a>(&'a self, unit: &'a UnitName) -> BoxFuture<'a, Result<JobResult, BusError>>;

    /// Stops a unit (mode `replace`) and resolves when the job has ended. Succeeds if the unit is not loaded.
    fn stop<'a>(&'a self, unit: &'a UnitName) -> BoxFuture<'a, Result<JobResult, BusError>>;

    /// Returns the loaded units to which systemd propagates a stop of `unit`, directly or through other units.
    fn dependents<'a>(&'a self, unit: &'a UnitName) -> BoxFuture<'a, Result<Vec<UnitName>, BusError>>;

    /// Returns the last journal lines of a unit's latest run in this boot, oldest first.
    fn last_lines<'a>(&'a self, unit: &'a UnitName) -> BoxFuture<'a, Vec<String>>;

    /// Reads the monotonic clock of systemd and the journal.
    fn monotonic_us(&self) -> u64 {
        systemctl::monotonic_us()
    }

    /// Returns the time of the last start of each unit that has started since `since_us`, according to the journal.
    /// Times are those of [`Self::monotonic_us`].
    fn last_start_times(&self, since_us: u64) -> BoxFuture<'_, std::io::Result<BTreeMap<UnitName, u64>>>;

    /// Returns the latest events of a unit in this boot according to the journal, newest first.
    fn logged_events<'a>(&'a self, unit: &'a UnitName) -> BoxFuture<'a, std::io::Result<Vec<LoggedEvent>>>;

    /// Runs a command as a transient unit and waits for it; see [`transient::run`].
    fn run_command<'a>(
        &'a self,
        command: &'a TransientCommand,
    ) -> BoxFuture<'a, Result<TransientUnitOutcome, BusError>>;

    /// Starts a command as the service `unit`, which keeps its result until [`Self::unload_command`].
    fn start_command<'a>(
        &'a self,
        unit: &'a UnitName,
        command: &'a TransientCommand,
        input: Option<&'a [u8]>,
    ) -> BoxFuture<'a, Result<(), BusError>>;

    /// Waits for the command of [`Self::start_command`] to exit. Returns `None` if the unit is not loaded.
    fn wait_for_command<'a>(
        &'a self,
        unit: &'a UnitName,
    ) -> BoxFuture<'a, Result<Option<TransientUnitOutcome>, BusError>>;

    /// Stops the command of [`Self::start_command`] and discards its result.
    fn unload_command<'a>(&'a self, unit: &'a UnitName) -> BoxFuture<'a, Result<(), BusError>>;

    /// Returns the last lines that the command of [`Self::start_command`] has printed.
    fn command_output<'a>(&'a self, unit: &'a UnitName) -> BoxFuture<'a, Vec<String>>;

    /// Returns the last lines that a unit's processes have logged since `since_us`, in Unix microseconds.
    fn output_since<'a>(
        &'a self,
        unit: &'a UnitName,
        since_us: i64,
        stdout_only: bool,
    ) -> BoxFuture<'a, Vec<String>>;

    /// Enables unit files until the next reboot. [`Self::unlink`] disables them again. `Also=` is ignored, so that
    /// enabling a cluster unit never enables another unit.
    fn enable<'a>(&'a self, files: &'a [PathBuf]) -> BoxFuture<'a, Result<(), BusError>>;

    /// Links unit files into the search path until the next reboot, replacing existing links. Loaded units need a
    /// [`Self::reload`] afterwards.
    fn link<'a>(&'a self, files: &'a [PathBuf]) -> BoxFuture<'a, Result<(), BusError>>;

    /// Removes the symlinks that [`Self::link`] created for `units`. If systemd still has one of the units loaded, call
    /// [`Self::reload`] afterwards.
    fn unlink<'a>(&'a self, units: &'a [UnitName]) -> BoxFuture<'a, Result<(), BusError>>;

    /// Runs a daemon-reload.
    fn reload(&self) -> BoxFuture<'_, Result<(), BusError>>;

    /// Clears a unit's failed state. Succeeds if the unit does not exist.
    fn reset_failed<'a>(&'a self, unit: &'a UnitName) -> BoxFuture<'a, Result<(), BusError>>;

    /// Reads a service's sd_notify(3) state. It must be polled, because no signal announces changes.
    fn read_notify_state<'a>(
        &'a self,
        unit: &'a UnitName,
    ) -> BoxFuture<'a, Result<ServiceNotifyState, BusError>>;

    /// Returns the status of each unit. Unknown units have the load state `not-found`.
    fn status<'a>(&'a self, units: &'a [UnitName]) -> BoxFuture<'a, Result<Vec<UnitStatus>, BusError>>;

    /// Like [`Self::status`], but reads only the load, active and sub states, in one call.
    fn brief_status<'a>(&'a self, units: &'a [UnitName]) -> BoxFuture<'a, Result<Vec<UnitStatus>, BusError>>;

    /// Looks up the primary name, unit file and state of each unit. The results are in the order of `units`.
    fn look_up_units<'a>(
        &'a self,
        units: &'a [UnitName],
    ) -> BoxFuture<'a, Result<Vec<UnitLookupResult>, BusError>>;

    /// Returns the unit search path, including generator output directories.
    fn unit_search_path(&self) -> BoxFuture<'_, Result<Vec<PathBuf>, BusError>>;

    /// Returns the units whose files have changed since systemd loaded them.
    fn units_needing_reload<'a>(
        &'a self,
        units: &'a [UnitName],
    ) -> BoxFuture<'a, Result<Vec<UnitName>, BusError>>;

    /// Returns systemd's major version, or 0 if it is unknown.
    fn version(&self) -> BoxFuture<'_, Result<u32, BusError>>;

    /// The system's state: `running`, `degraded`, `starting`, `stopping`, …
    fn system_state(&self) -> BoxFuture<'_, Result<String, BusError>>;

    /// Returns the time since the start of systemd, from which `OnStartupSec=` counts.
    fn uptime(&self) -> BoxFuture<'_, Result<std::time::Duration, BusError>>;

    /// Returns whether a local unit is enabled, or another one pulls it in.
    fn is_enabled<'a>(&'a self, unit: &'a UnitName) -> BoxFuture<'a, Result<bool, BusError>>;

    /// Like [`Self::is_enabled`], but a trigger such as a socket counts too.
    fn starts_at_boot<'a>(&'a self, unit: &'a UnitName) -> BoxFuture<'a, Result<bool, BusError>>;

    /// Reads the host's own units; see [`systemd1::host_services::read`].
    fn host_units<'a>(
        &'a self,
        names: &'a BTreeSet<String>,
    ) -> BoxFuture<'a, Result<Vec<HostUnit>, BusError>>;

    /// Subscribes to unit changes. A receiver that lags must reread all units.
    fn subscribe_to_changes(&self) -> broadcast::Receiver<UnitChange>;
}

/// Handle of a service manager; cheap to clone.
#[derive(Clone)]
pub struct Systemd(Arc<dyn ServiceManager>);

impl Systemd {
    pub fn new(manager: impl ServiceManager + 'static) -> Self {
        Self(Arc::new(manager))
    }

    /// Returns whether a shutdown or soft-reboot is in progress; false if systemd does not respond.
    pub async fn is_shutting_down(&self) -> bool {
        self.system_state().await.is_ok_and(|state| state == "stopping")
    }
}

impl std::ops::Deref for Systemd {
    type Target = dyn ServiceManager;

    fn deref(&self) -> &Self::Target {
        &*self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn job_results_round_trip() {
        for word in ["done", "canceled", "timeout", "failed", "dependency", "skipped", "collected"] {
            assert_eq!(JobResult::parse(word).as_str(), word);
        }
    }
}
