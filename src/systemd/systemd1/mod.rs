//! The real service manager: `org.freedesktop.systemd1` on the system bus.

mod aliases;
mod dependents;
mod details;
pub(crate) mod host_rows;
pub mod host_services;
mod jobs;
mod last_exits;
mod links;
pub mod on_demand;
pub(super) mod path;
mod refused_starts;
pub(super) mod signals;
pub(crate) mod unit_rows;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tokio::sync::{broadcast, watch};
use tokio_util::task::AbortOnDropHandle;
use zbus::{Connection, DynamicType, OwnedObjectPath, wire::DynamicDeserialize};

use muster_base::ids::UnitName;
use muster_base::process;
use muster_model::ActiveState;

use super::bus::{
    BusObject, CALL_TIMEOUT, MANAGER, SYSTEMD_BUS_NAME, SystemdUnitRow, UNIT_INTERFACE, call_on_connection,
};
use super::journal::LoggedEvent;
use super::persistent_run;
use super::transient::{self, TransientCommand, TransientUnitOutcome};
use super::{
    Bus, BusError, HostUnit, JobQueuedCallback, JobResult, ServiceManager, ServiceNotifyState, Systemd,
    UNIT_CHANGE_CHANNEL_CAPACITY, UnitChange, UnitLookupResult, UnitStatus,
};
use crate::containers::ContainerReader;
use aliases::UnitAliases;
use jobs::JobTracker;
use last_exits::LastExits;
use links::RUNTIME_UNIT_DIR;
use signals::{SystemdSignals, listen_for_signals};
pub use unit_rows::active_units;

pub(super) struct DbusServiceManager {
    pub(super) bus: Bus,
    aliases: UnitAliases,
    containers: ContainerReader,
    jobs: JobTracker,
    last_exits: LastExits,
    /// The D-Bus connection that receives systemd's signals. Jobs must be requested on this connection, or their results
    /// could be missed.
    subscribed_connection: watch::Receiver<Option<Connection>>,
    changes: broadcast::Sender<UnitChange>,
    /// Units pinned with `RefUnit`, so that systemd keeps their result after they exit.
    referenced_units: Arc<Mutex<BTreeSet<UnitName>>>,
    _listener: AbortOnDropHandle<()>,
}

/// Connects to systemd and subscribes to its signals. Must be called inside a tokio runtime.
///
/// # Errors
/// The first connection fails. Later disconnects are repaired automatically.
pub async fn connect(bus: Bus) -> Result<Systemd, BusError> {
    let jobs = JobTracker::default();
    let (changes, _) = broadcast::channel(UNIT_CHANGE_CHANNEL_CAPACITY);
    let last_exits = LastExits::default();
    let first = SystemdSignals::subscribe(&bus, last_exits.clone()).await?;
    let (connection_sender, subscribed) = watch::channel(Some(first.connection.clone()));
    let aliases = UnitAliases::default();
    let referenced = Arc::default();
    let listener = listen_for_signals(
        bus.clone(),
        first,
        connection_sender,
        jobs.clone(),
        aliases.clone(),
        changes.clone(),
        Arc::clone(&referenced),
    );
    let listener = AbortOnDropHandle::new(process::spawn(listener));
    Ok(Systemd::new(DbusServiceManager {
        bus,
        aliases,
        containers: ContainerReader::default(),
        jobs,
        last_exits,
        subscribed_connection: subscribed,
        changes,
        referenced_units: referenced,
        _listener: listener,
    }))
}

/// Returns systemd's major version, or 0 if it cannot be parsed.
pub async fn version(bus: &Bus) -> Result<u32, BusError> {
    let text: String = bus.property(MANAGER, "Version").await?;
    // Such as `252.39-1~deb12u2`, or `v257`.
    let digits = text.trim_start_matches('v').split(|digit: char| !digit.is_ascii_digit()).next();
    Ok(digits.and_then(|digits| digits.parse().ok()).unwrap_or_default())
}

/// Returns whether `unit` is being stopped in order to start it again.
pub async fn is_restarting(bus: &Bus, unit: &str) -> Result<bool, BusError> {
    let rows: Vec<SystemdUnitRow> = bus.call(MANAGER, "ListUnitsByNames", &vec![unit]).await?;
    Ok(rows.iter().any(|(.., job_type, _)| job_type == "restart"))
}

impl DbusServiceManager {
    pub(super) async fn call_manager<B, R>(
        &self,
        method: &str,
        subject: &str,
        body: &B,
    ) -> Result<R, BusError>
    where
        B: serde::Serialize + DynamicType,
        R: for<'d> DynamicDeserialize<'d>,
    {
        let what = format!("{method} {subject}");
        let connection =
            self.connection().await.ok_or_else(|| BusError::ConnectionLost { what: what.clone() })?;
        call_on_connection(&connection, MANAGER, method, what.trim_end(), body).await
    }

    /// Returns the D-Bus connection that receives systemd's signals. During a reconnect, waits up to [`CALL_TIMEOUT`]
    /// and then returns `None`.
    async fn connection(&self) -> Option<Connection> {
        let mut subscribed = self.subscribed_connection.clone();
        let ready = tokio::time::timeout(CALL_TIMEOUT, subscribed.wait_for(Option::is_some)).await;
        ready.ok()?.ok()?.clone()
    }

    async fn run_job(
        &self,
        method: &str,
        unit: &UnitName,
        queued: JobQueuedCallback<'_>,
    ) -> Result<JobResult, BusError> {
        let epoch = self.jobs.connection_epoch();
        let body = (unit.as_str(), "replace");
        let job: OwnedObjectPath = self.call_manager(method, unit.as_str(), &body).await?;
        queued();
        let ended = self.jobs.wait_for_result(job.as_str(), epoch);
        ended.await.ok_or_else(|| BusError::ConnectionLost { what: format!("{method} {unit}") })
    }

    /// Calls `RefUnit`, so that systemd keeps the unit and its result loaded after the unit exits. The reference ends
    /// when the D-Bus connection closes. Errors are only logged.
    async fn ref_unit(&self, unit: &UnitName) {
        if self.referenced_units.lock().expect("unit references lock poisoned").insert(unit.clone())
            && let Err(error) = self.call_manager::<_, ()>("RefUnit", unit.as_str(), &unit.as_str()).await
        {
            tracing::debug!(%unit, %error, "RefUnit failed; the unit's result may be lost when it exits");
            self.referenced_units.lock().expect("unit references lock poisoned").remove(unit);
        }
    }

    async fn unref_unit(&self, unit: &UnitName) {
        if self.referenced_units.lock().expect("unit references lock poisoned").remove(unit) {
            // Fails if the reference belonged to an earlier connection.
            let _ = self.call_manager::<_, ()>("UnrefUnit", unit.as_str(), &unit.as_str()).await;
        }
    }

    /// Loads a unit and returns its object path.
    async fn load_unit(&self, unit: &UnitName) -> Result<OwnedObjectPath, BusError> {
        self.call_manager("LoadUnit", unit.as_str(), &unit.as_str()).await
    }

    /// Finds the unknown names, which are the rule, with one call. systemd searches its directories for such a name at
    /// every call that mentions it.
    async fn look_up_all(&self, units: &[UnitName]) -> Result<Vec<UnitLookupResult>, BusError> {
        let names: Vec<&str> =
            units.iter().filter(|unit| !unit.is_template()).map(UnitName::as_str).collect();
        let rows: Vec<SystemdUnitRow> = if names.is_empty() {
            Vec::new()
        } else {
            self.call_manager("ListUnitsByNames", "", &names).await?
        };
        let unknown: BTreeSet<&str> = rows
            .iter()
            .filter(|(_, _, load, active, ..)| load == "not-found" && active == "inactive")
            .map(|(name, ..)| name.as_str())
            .collect();
        let lookups = units.iter().map(|unit| self.look_up_unit(unit, unknown.contains(unit.as_str())));
        futures_util::future::try_join_all(lookups).await
    }

    async fn look_up_unit(&self, unit: &UnitName, is_unknown: bool) -> Result<UnitLookupResult, BusError> {
        let not_found = || {
            let (id, load, active) = (unit.to_string(), "not-found".into(), ActiveState::Inactive);
            Ok(UnitLookupResult { id, load, fragment_path: String::new(), active })
        };
        if is_unknown || unit.is_template() {
            return not_found();
        }
        let path = match self.load_unit(unit).await {
            Ok(path) => path,
            Err(error) if error.is_no_such_unit() => return not_found(),
            Err(error) => return Err(error),
        };
        let object = BusObject { service: SYSTEMD_BUS_NAME, path: path.as_str(), interface: UNIT_INTERFACE };
        let (id, load, fragment, active): (_, _, _, String) = tokio::try_join!(
            self.bus.property(object, "Id"),
            self.bus.property(object, "LoadState"),
            self.bus.property(object, "FragmentPath"),
            self.bus.property(object, "ActiveState"),
        )?;
        Ok(UnitLookupResult { id, load, fragment_path: fragment, active: active.into() })
    }
}

pub(super) fn unit_names(units: &[UnitName]) -> Vec<&str> {
    units.iter().map(UnitName::as_str).collect()
}

/// Reply of `EnableUnitFiles`: kind of change, file, link target.
type EnableUnitFilesReply = Vec<(String, String, String)>;

impl ServiceManager for DbusServiceManager {
    fn start<'a>(
        &'a self,
        unit: &'a UnitName,
        queued: JobQueuedCallback<'a>,
    ) -> BoxFuture<'a, Result<JobResult, BusError>> {
        async move {
            // A timer that has stayed loaded counts from its previous start, and would elapse at once.
            if unit.suffix() == "timer" {
                self.unref_unit(unit).await;
            }
            self.ref_unit(unit).await;
            self.run_job("StartUnit", unit, queued).await
        }
        .boxed()
    }

    fn restart<'a>(
        &'a self,
        unit: &'a UnitName,
        queued: JobQueuedCallback<'a>,
    ) -> BoxFuture<'a, Result<JobResult, BusError>> {
        async move {
            // An unloaded timer would repeat its `OnBootSec=`.
            if unit.suffix() != "timer" || self.has_monotonic_times(unit).await? {
                return self.run_job("RestartUnit", unit, queued).await;
            }
            self.stop(unit).await?;
            self.start(unit, queued).await
        }
        .boxed()
    }

    fn reload_unit<'a>(&'a self, unit: &'a UnitName) -> BoxFuture<'a, Result<JobResult, BusError>> {
        self.run_job("ReloadUnit", unit, &|| {}).boxed()
    }

    fn stop<'a>(&'a self, unit: &'a UnitName) -> BoxFuture<'a, Result<JobResult, BusError>> {
        async move {
            match self.run_job("StopUnit", unit, &|| {}).await {
                Err(error) if error.is_no_such_unit() => Ok(JobResult::Done),
                other => other,
            }
        }
        .boxed()
    }

    fn dependents<'a>(&'a self, unit: &'a UnitName) -> BoxFuture<'a, Result<Vec<UnitName>, BusError>> {
        self.collect_dependents(unit).boxed()
    }

    fn last_lines<'a>(&'a self, unit: &'a UnitName) -> BoxFuture<'a, Vec<String>> {
        super::journal::last_lines(unit).boxed()
    }

    fn last_start_times(&self, since_us: u64) -> BoxFuture<'_, std::io::Result<BTreeMap<UnitName, u64>>> {
        super::journal::last_start_times(since_us).boxed()
    }

    fn logged_events<'a>(&'a self, unit: &'a UnitName) -> BoxFuture<'a, std::io::Result<Vec<LoggedEvent>>> {
        super::journal::logged_events(unit).boxed()
    }

    fn run_command<'a>(
        &'a self,
        command: &'a TransientCommand,
    ) -> BoxFuture<'a, Result<TransientUnitOutcome, BusError>> {
        transient::run(&self.bus, command).boxed()
    }

    fn start_command<'a>(
        &'a self,
        unit: &'a UnitName,
        command: &'a TransientCommand,
        input: Option<&'a [u8]>,
    ) -> BoxFuture<'a, Result<(), BusError>> {
        persistent_run::start(&self.bus, unit, command, input).boxed()
    }

    fn wait_for_command<'a>(
        &'a self,
        unit: &'a UnitName,
    ) -> BoxFuture<'a, Result<Option<TransientUnitOutcome>, BusError>> {
        persistent_run::wait_for_exit(&self.bus, unit).boxed()
    }

    fn unload_command<'a>(&'a self, unit: &'a UnitName) -> BoxFuture<'a, Result<(), BusError>> {
        persistent_run::stop_and_unload(&self.bus, unit).boxed()
    }

    fn command_output<'a>(&'a self, unit: &'a UnitName) -> BoxFuture<'a, Vec<String>> {
        super::journal::last_process_output(unit).boxed()
    }

    fn output_since<'a>(
        &'a self,
        unit: &'a UnitName,
        since_us: i64,
        stdout_only: bool,
    ) -> BoxFuture<'a, Vec<String>> {
        super::journal::process_output_since(unit, since_us, stdout_only).boxed()
    }

    fn enable<'a>(&'a self, files: &'a [PathBuf]) -> BoxFuture<'a, Result<(), BusError>> {
        async move {
            let paths: Vec<String> = files.iter().map(|file| file.display().to_string()).collect();
            let subject = paths.join(" ");
            // Arguments: runtime = true, force = false.
            let (_, changes): (bool, EnableUnitFilesReply) =
                self.call_manager("EnableUnitFiles", &subject, &(&paths, true, false)).await?;
            changes.iter().filter(|(kind, ..)| kind == "symlink").try_for_each(|(_, link, target)| {
                links::fix_link_after_enable(
                    Path::new(RUNTIME_UNIT_DIR),
                    files,
                    Path::new(link),
                    Path::new(target),
                )
            })
        }
        .boxed()
    }

    fn link<'a>(&'a self, files: &'a [PathBuf]) -> BoxFuture<'a, Result<(), BusError>> {
        async move { files.iter().try_for_each(|file| links::create_link(Path::new(RUNTIME_UNIT_DIR), file)) }
            .boxed()
    }

    fn unlink<'a>(&'a self, units: &'a [UnitName]) -> BoxFuture<'a, Result<(), BusError>> {
        async move {
            links::remove_unit_links(Path::new(RUNTIME_UNIT_DIR), units)?;
            units.iter().for_each(|unit| self.last_exits.forget(unit));
            futures_util::future::join_all(units.iter().map(|unit| self.unref_unit(unit))).await;
            Ok(())
        }
        .boxed()
    }

    fn reload(&self) -> BoxFuture<'_, Result<(), BusError>> {
        self.call_manager("Reload", "", &()).boxed()
    }

    fn reset_failed<'a>(&'a self, unit: &'a UnitName) -> BoxFuture<'a, Result<(), BusError>> {
        async move {
            if unit.is_template() {
                return Ok(());
            }
            match self.call_manager("ResetFailedUnit", unit.as_str(), &unit.as_str()).await {
                Err(error) if error.is_no_such_unit() => Ok(()),
                other => other,
            }
        }
        .boxed()
    }

    fn status<'a>(&'a self, units: &'a [UnitName]) -> BoxFuture<'a, Result<Vec<UnitStatus>, BusError>> {
        async move {
            let (mut all, rows) = self.list_units(units).await?;
            let details = rows.into_iter().map(|row| self.full_status(row));
            all.extend(futures_util::future::try_join_all(details).await?.into_iter().flatten());
            Ok(all)
        }
        .boxed()
    }

    fn read_notify_state<'a>(
        &'a self,
        unit: &'a UnitName,
    ) -> BoxFuture<'a, Result<ServiceNotifyState, BusError>> {
        async move {
            let path = self.load_unit(unit).await?;
            let interface = "org.freedesktop.systemd1.Service";
            let service = BusObject { service: SYSTEMD_BUS_NAME, path: path.as_str(), interface };
            let (watchdog_us, watchdog_limit_us, status) = tokio::try_join!(
                self.bus.property(service, "WatchdogTimestampMonotonic"),
                self.bus.property(service, "WatchdogUSec"),
                self.bus.property(service, "StatusText"),
            )?;
            // Newer systemd versions report a disabled watchdog as `u64::MAX`.
            let watchdog_limit_us = if watchdog_limit_us == u64::MAX { 0 } else { watchdog_limit_us };
            Ok(ServiceNotifyState { watchdog_us, watchdog_limit_us, status })
        }
        .boxed()
    }

    fn brief_status<'a>(&'a self, units: &'a [UnitName]) -> BoxFuture<'a, Result<Vec<UnitStatus>, BusError>> {
        async move {
            let (mut all, rows) = self.list_units(units).await?;
            all.extend(rows.into_iter().filter_map(|(name, _, load, active, sub, .., job_type, _)| {
                Some(
                    UnitStatus {
                        load,
                        active: active.into(),
                        sub,
                        ..UnitStatus::not_found(name.parse().ok()?)
                    }
                    .with_queued_job(&job_type),
                )
            }));
            Ok(all)
        }
        .boxed()
    }

    fn look_up_units<'a>(
        &'a self,
        units: &'a [UnitName],
    ) -> BoxFuture<'a, Result<Vec<UnitLookupResult>, BusError>> {
        self.look_up_all(units).boxed()
    }

    fn unit_search_path(&self) -> BoxFuture<'_, Result<Vec<PathBuf>, BusError>> {
        async move {
            let directories: Vec<String> = self.bus.property(MANAGER, "UnitPath").await?;
            Ok(directories.into_iter().map(PathBuf::from).collect())
        }
        .boxed()
    }

    fn units_needing_reload<'a>(
        &'a self,
        units: &'a [UnitName],
    ) -> BoxFuture<'a, Result<Vec<UnitName>, BusError>> {
        async move {
            // Most removed units are already unloaded and need no property query.
            let (_, rows) = self.list_units(units).await?;
            let loaded = rows.into_iter().filter(|(_, _, load, ..)| load != "not-found");
            let queries = loaded.map(|(name, .., path, _, _, _)| async move {
                let object =
                    BusObject { service: SYSTEMD_BUS_NAME, path: path.as_str(), interface: UNIT_INTERFACE };
                let needs_reload: bool = self.bus.property(object, "NeedDaemonReload").await?;
                Ok::<_, BusError>(name.parse().ok().filter(|_| needs_reload))
            });
            Ok(futures_util::future::try_join_all(queries).await?.into_iter().flatten().collect())
        }
        .boxed()
    }

    fn version(&self) -> BoxFuture<'_, Result<u32, BusError>> {
        version(&self.bus).boxed()
    }

    fn uptime(&self) -> BoxFuture<'_, Result<std::time::Duration, BusError>> {
        self.bus.uptime().boxed()
    }

    fn host_units<'a>(
        &'a self,
        names: &'a BTreeSet<String>,
    ) -> BoxFuture<'a, Result<Vec<HostUnit>, BusError>> {
        host_services::read(&self.bus, &self.containers, names).boxed()
    }

    fn is_enabled<'a>(&'a self, unit: &'a UnitName) -> BoxFuture<'a, Result<bool, BusError>> {
        async { host_rows::is_enabled(&self.bus, self.load_unit(unit).await?.as_str()).await }.boxed()
    }

    fn starts_at_boot<'a>(&'a self, unit: &'a UnitName) -> BoxFuture<'a, Result<bool, BusError>> {
        async { host_services::starts_at_boot(&self.bus, self.load_unit(unit).await?.as_str()).await }.boxed()
    }

    fn system_state(&self) -> BoxFuture<'_, Result<String, BusError>> {
        self.bus.system_state().boxed()
    }

    fn subscribe_to_changes(&self) -> broadcast::Receiver<UnitChange> {
        self.changes.subscribe()
    }
}
