//! Reports the host's own units and containers that have failed, unless monitoring is off. It only reads from systemd, and its
//! report reaches the store with the machine's info, only when it changes.

mod tracker;

use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::sync::broadcast::{Receiver, error::RecvError};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::task::AbortOnDropHandle;

use muster_base::clock::wall_time;
use muster_base::ids::UnitName;
use muster_base::process;
use muster_base::util::collect::CollectMap;
use muster_base::util::log_throttle::LogThrottle;
use muster_client::Mirror;
use muster_model::records::host::{
    CLUSTER_SETTINGS_DIR, HOST_MONITOR_KEY, HostMonitorSettings, HostUnitReport, MAX_HOST_FAULTS,
};
use muster_model::records::timer_run::backup_timer;
use muster_systemd::systemd1::host_services;
use muster_systemd::{BusError, Systemd, UnitChange};

use crate::driver::DriverContext;
use crate::units::state_file;
use tracker::{FaultTracker, OpenRuns};

/// Has the last report. systemd forgets a failure at a reboot, and a new agent must not register without the open ones.
const FILE_NAME: &str = "host-units.json";
const OPEN_RUNS_FILE_NAME: &str = "host-runs.json";
/// Shortest time between two readings, each of which asks systemd about every service.
const MIN_READ_INTERVAL: Duration = Duration::from_secs(2);

/// Starts the monitor. Its reports are `None` while monitoring is off.
pub(crate) fn spawn_monitor(
    context: &DriverContext,
    state_directory: &Path,
) -> (watch::Receiver<Option<HostUnitReport>>, AbortOnDropHandle<!>) {
    let saved: Option<HostUnitReport> = state_file::load(state_directory, FILE_NAME).flatten();
    let open_runs = state_file::load(state_directory, OPEN_RUNS_FILE_NAME).unwrap_or_default();
    let tracker = FaultTracker::new(saved.clone().unwrap_or_default().faults, open_runs);
    let (report, reports) = watch::channel(saved);
    let monitor = HostUnitMonitor {
        systemd: context.systemd.clone(),
        settings: Mirror::open(&context.client, CLUSTER_SETTINGS_DIR),
        state_directory: state_directory.into(),
        tracker,
        report,
    };
    (reports, AbortOnDropHandle::new(process::spawn(monitor.run())))
}

struct HostUnitMonitor {
    systemd: Systemd,
    settings: Mirror,
    state_directory: PathBuf,
    tracker: FaultTracker,
    report: watch::Sender<Option<HostUnitReport>>,
}

impl HostUnitMonitor {
    async fn run(mut self) -> ! {
        let error_log = LogThrottle::log_once_until_reset();
        loop {
            match self.read_settings() {
                Some((settings, index)) if settings.enabled => {
                    let mut changes = self.systemd.subscribe_to_changes();
                    let mut run_ends = self.systemd.subscribe_to_changes();
                    let due = self.observe(&settings, index).await;
                    if due.is_ok() {
                        error_log.reset();
                    }
                    let due = due.unwrap_or_else(|error| {
                        if error_log.should_log_now() {
                            tracing::warn!(%error, "cannot read the host's units; the last report stays");
                        }
                        Some(Instant::now())
                    });
                    // A reboot that has waited for a run follows its end at once.
                    let is_open_run = |unit: &UnitName| self.tracker.open_runs().contains_key(unit);
                    let _ = timeout(MIN_READ_INTERVAL, wait_for_unit(&mut run_ends, is_open_run)).await;
                    tokio::select! {
                        () = self.settings.changed() => {}
                        () = wait_for_host_unit(&mut changes) => {}
                        () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {}
                    }
                }
                known => {
                    if known.is_some() {
                        let open_runs = std::mem::take(&mut self.tracker).open_runs().clone();
                        self.save_open_runs(&open_runs);
                        self.publish(None);
                    }
                    self.settings.changed().await;
                }
            }
        }
    }

    /// Returns the settings with their store index, or `None` if they have not been loaded or are invalid.
    fn read_settings(&self) -> Option<(HostMonitorSettings, u64)> {
        match self.settings.read(|tree| tree.files.get(HOST_MONITOR_KEY).cloned())? {
            None => Some(Default::default()),
            Some(file) => Some((serde_json::from_str(&file.value).ok()?, file.modified_index)),
        }
    }

    /// Returns the time at which a crash loop may be over without any signal of systemd.
    async fn observe(
        &mut self,
        settings: &HostMonitorSettings,
        index: u64,
    ) -> Result<Option<Instant>, BusError> {
        let open_runs = self.tracker.open_runs().clone();
        let known = self.tracker.faults().keys().chain(open_runs.keys()).map(ToString::to_string).collect();
        let units = self.systemd.host_units(&known).await?;
        let state = self.systemd.system_state().await?;
        // A shutdown stops every unit, and kills the slow ones.
        if state == "stopping" {
            return Ok(None);
        }
        let is_booting = matches!(state.as_str(), "initializing" | "starting");
        let due = self.tracker.observe(&units, is_booting, Instant::now(), wall_time());
        let ignored = settings.ignored_units();
        // The daily backup has a problem of its own.
        let mut faults = Vec::from_iter(self.tracker.faults().clone().into_iter().filter(|(unit, fault)| {
            !ignored.contains_run(unit, fault.timer.as_ref()) && fault.timer != Some(backup_timer())
        }));
        // A fault that left the report would look as if it had ended.
        let reported = self.report.borrow().clone().unwrap_or_default().faults;
        faults.sort_by_key(|(unit, _)| !reported.contains_key(unit));
        let has_more = faults.len() > MAX_HOST_FAULTS;
        let faults = faults.into_iter().take(MAX_HOST_FAULTS).collect_map();
        self.publish(Some(HostUnitReport { settings_index: index, faults, has_more }));
        self.save_open_runs(&open_runs);
        // No signal of a unit announces the end of the boot.
        Ok(if is_booting { Some(Instant::now()) } else { due })
    }

    fn save_open_runs(&self, saved: &OpenRuns) {
        if self.tracker.open_runs() != saved
            && let Err(error) =
                state_file::save(&self.state_directory, OPEN_RUNS_FILE_NAME, self.tracker.open_runs())
        {
            tracing::warn!(%error, "cannot save the open runs of the host's timers; one that a reboot ends would be no problem");
        }
    }

    fn publish(&self, report: Option<HostUnitReport>) {
        if *self.report.borrow() == report {
            return;
        }
        if let Err(error) = state_file::save(&self.state_directory, FILE_NAME, &report) {
            tracing::warn!(%error, "cannot save the failed units of the host; a reboot would end their problems");
        }
        self.report.send_replace(report);
    }
}

async fn wait_for_host_unit(changes: &mut Receiver<UnitChange>) {
    loop {
        match changes.recv().await {
            Ok(UnitChange::Unit(unit)) if host_services::is_ignored(unit.as_str()) => {}
            Ok(_) | Err(RecvError::Lagged(_)) => return,
            Err(RecvError::Closed) => std::future::pending().await,
        }
    }
}

async fn wait_for_unit(changes: &mut Receiver<UnitChange>, is_awaited: impl Fn(&UnitName) -> bool) {
    loop {
        match changes.recv().await {
            Ok(UnitChange::Unit(unit)) if is_awaited(&unit) => return,
            Ok(_) | Err(RecvError::Lagged(_)) => {}
            Err(RecvError::Closed) => std::future::pending().await,
        }
    }
}
