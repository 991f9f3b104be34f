//! An in-memory service manager for tests and `muster demo`. Starts succeed at once unless a failure is scripted. Calls
//! are recorded in order.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tokio::sync::{Notify, broadcast};

use muster_base::ids::UnitName;
use muster_model::ActiveState;

use super::journal::LoggedEvent;
use super::transient::{TransientCommand, TransientUnitOutcome};
use super::{
    BusError, Invocation, JobQueuedCallback, JobResult, ServiceManager, ServiceNotifyState,
    UNIT_CHANGE_CHANNEL_CAPACITY, UnitChange, UnitLookupResult, UnitStatus,
};

const NO_COMMANDS_MESSAGE: &str = "a simulated machine runs no commands";

/// An in-memory service manager. Clones share their state, so a test can inspect the manager that it gave to an agent.
#[derive(Clone)]
pub struct FakeSystemd {
    state: Arc<Mutex<FakeSystemdState>>,
    changes: broadcast::Sender<UnitChange>,
    jobs_unblocked: Arc<Notify>,
}

#[derive(Default)]
struct FakeSystemdState {
    linked: BTreeMap<UnitName, PathBuf>,
    units: BTreeMap<UnitName, UnitStatus>,
    failing_units: BTreeSet<UnitName>,
    start_errors: BTreeMap<UnitName, String>,
    blocked: BTreeSet<UnitName>,
    host_units: BTreeMap<UnitName, UnitLookupResult>,
    daemon_reload_error: Option<String>,
    unit_lookup_error: Option<String>,
    status_query_error: Option<String>,
    panicking_method: Option<&'static str>,
    hidden_until_reload: BTreeSet<UnitName>,
    kept_loaded: BTreeSet<UnitName>,
    unit_path: Vec<PathBuf>,
    calls: Vec<String>,
    next_pid: u32,
    version: u32,
    /// Whether the wall clock timestamps state changes. Otherwise each comes a second after the unit's previous one.
    uses_wall_clock: bool,
}

impl Default for FakeSystemd {
    fn default() -> Self {
        let (changes, _) = broadcast::channel(UNIT_CHANGE_CHANNEL_CAPACITY);
        Self { state: Arc::default(), changes, jobs_unblocked: Arc::default() }
    }
}

impl FakeSystemd {
    fn state(&self) -> MutexGuard<'_, FakeSystemdState> {
        self.state.lock().expect("fake systemd lock poisoned")
    }

    pub fn with_wall_clock() -> Self {
        let fake = Self::default();
        fake.state().uses_wall_clock = true;
        fake
    }

    /// Returns the recorded calls, such as `start web.service`.
    pub fn calls(&self) -> Vec<String> {
        self.state().calls.clone()
    }

    pub fn set_version(&self, version: u32) {
        self.state().version = version;
    }

    pub fn clear_calls(&self) {
        self.state().calls.clear();
    }

    /// Makes every later start job of `unit` fail.
    pub fn fail_start(&self, unit: &UnitName) {
        self.state().failing_units.insert(unit.clone());
    }

    /// Rejects every later start of `unit` with `message`.
    pub fn refuse_start(&self, unit: &UnitName, message: &str) {
        self.state().start_errors.insert(unit.clone(), message.into());
    }

    pub fn add_host_unit(&self, unit: &UnitName, origin: UnitLookupResult) {
        self.state().host_units.insert(unit.clone(), origin);
    }

    /// Makes every daemon-reload fail with `message`. Passing `None` makes reloads succeed again.
    pub fn set_daemon_reload_error(&self, message: Option<&str>) {
        self.state().daemon_reload_error = message.map(Into::into);
    }

    /// Makes every call of `look_up_units` fail with `message`. Passing `None` makes the calls succeed again.
    pub fn set_unit_lookup_error(&self, message: Option<&str>) {
        self.state().unit_lookup_error = message.map(Into::into);
    }

    /// Makes every unit status query fail with `message`. Passing `None` makes the queries succeed again.
    pub fn set_status_query_error(&self, message: Option<&str>) {
        self.state().status_query_error = message.map(Into::into);
    }

    /// Makes the next call of `method` panic. Supported methods are `start`, `last_lines` and `read_notify_state`.
    pub fn panic_once(&self, method: &'static str) {
        self.state().panicking_method = Some(method);
    }

    fn panic_if_scripted(&self, method: &str) {
        let scripted = self.state().panicking_method.take_if(|name| *name == method);
        assert!(scripted.is_none(), "scripted panic in {method}");
    }

    /// Makes starts of `unit` fail with `NoSuchUnit` until the next daemon-reload.
    pub fn hide_unit_until_reload(&self, unit: &UnitName) {
        self.state().hidden_until_reload.insert(unit.clone());
    }

    /// Keeps `unit` loaded after its file is removed, until the next daemon-reload. The real systemd does this if
    /// another unit refers to the unit.
    pub fn keep_loaded(&self, unit: &UnitName) {
        self.state().kept_loaded.insert(unit.clone());
    }

    pub fn set_unit_path(&self, directories: &[PathBuf]) {
        self.state().unit_path = directories.into();
    }

    /// Blocks the jobs of `unit` until [`Self::unblock_jobs`].
    pub fn block_jobs(&self, unit: &UnitName) {
        self.state().blocked.insert(unit.clone());
    }

    pub fn unblock_jobs(&self) {
        self.state().blocked.clear();
        self.jobs_unblocked.notify_waiters();
    }

    /// Changes a unit's active state without the agent, as `systemctl stop` or a crash would.
    pub fn set_active_state(&self, unit: &UnitName, active: &str) {
        self.state().enter_state(unit, active.into());
        let _ = self.changes.send(UnitChange::Unit(unit.clone()));
    }

    pub fn get(&self, unit: &UnitName) -> Option<UnitStatus> {
        self.state().units.get(unit).cloned()
    }

    async fn run_job(&self, verb: &str, unit: &UnitName) -> Result<JobResult, BusError> {
        self.state().calls.push(format!("{verb} {unit}"));
        loop {
            let released = self.jobs_unblocked.notified();
            if !self.state().blocked.contains(unit) {
                break;
            }
            released.await;
        }
        let result = self.state().finish_job(verb, unit);
        let _ = self.changes.send(UnitChange::Unit(unit.clone()));
        result
    }
}

impl FakeSystemdState {
    fn finish_job(&mut self, verb: &str, unit: &UnitName) -> Result<JobResult, BusError> {
        if verb == "stop" {
            self.enter_state(unit, ActiveState::Inactive);
            return Ok(JobResult::Done);
        }
        let refusal = |name: &str, message: &str| BusError::Refused {
            what: format!("StartUnit {unit}"),
            name: format!("org.freedesktop.systemd1.{name}"),
            message: message.into(),
        };
        if let Some(message) = self.start_errors.get(unit) {
            return Err(refusal("BadUnitSetting", message));
        }
        if !self.linked.contains_key(unit) || self.hidden_until_reload.contains(unit) {
            return Err(refusal("NoSuchUnit", "no such unit"));
        }
        if self.failing_units.contains(unit) {
            self.enter_state(unit, ActiveState::Failed);
            return Ok(JobResult::Failed);
        }
        if verb == "restart" || self.units.get(unit).is_none_or(|status| !status.active.is_running()) {
            self.enter_state(unit, ActiveState::Active);
        }
        Ok(JobResult::Done)
    }

    fn enter_state(&mut self, unit: &UnitName, active: ActiveState) {
        let main_pid = active.is_running().then(|| {
            self.next_pid += 1;
            self.next_pid
        });
        let (sub, result) = match active {
            _ if active.is_running() => ("running", "success"),
            ActiveState::Failed => ("failed", "exit-code"),
            _ => ("dead", "success"),
        };
        let since_us = match self.uses_wall_clock {
            true => muster_base::clock::wall_time().as_microsecond().unsigned_abs(),
            false => self.units.get(unit).map_or(0, |status| status.since_us) + 1_000_000,
        };
        let invocation = match active.is_running() {
            true => Invocation { id: self.next_pid.to_string(), activated_us: since_us },
            false => Invocation::default(),
        };
        let status = UnitStatus {
            invocation: Some(invocation),
            load: if self.linked.contains_key(unit) { "loaded" } else { "not-found" }.into(),
            active,
            sub: sub.into(),
            result: result.into(),
            main_pid,
            since_us,
            ..UnitStatus::not_found(unit.clone())
        };
        self.units.insert(unit.clone(), status);
    }
}

fn refusal_error(what: &str, message: String) -> BusError {
    BusError::Refused { what: what.into(), name: "org.freedesktop.DBus.Error.Failed".into(), message }
}

impl ServiceManager for FakeSystemd {
    fn start<'a>(
        &'a self,
        unit: &'a UnitName,
        queued: JobQueuedCallback<'a>,
    ) -> BoxFuture<'a, Result<JobResult, BusError>> {
        self.panic_if_scripted("start");
        queued();
        self.run_job("start", unit).boxed()
    }

    fn restart<'a>(
        &'a self,
        unit: &'a UnitName,
        queued: JobQueuedCallback<'a>,
    ) -> BoxFuture<'a, Result<JobResult, BusError>> {
        queued();
        self.run_job("restart", unit).boxed()
    }

    fn reload_unit<'a>(&'a self, unit: &'a UnitName) -> BoxFuture<'a, Result<JobResult, BusError>> {
        self.run_job("reload", unit).boxed()
    }

    fn stop<'a>(&'a self, unit: &'a UnitName) -> BoxFuture<'a, Result<JobResult, BusError>> {
        self.run_job("stop", unit).boxed()
    }

    /// The fake propagates no stops.
    fn dependents<'a>(&'a self, _: &'a UnitName) -> BoxFuture<'a, Result<Vec<UnitName>, BusError>> {
        async { Ok(Vec::new()) }.boxed()
    }

    fn last_lines<'a>(&'a self, unit: &'a UnitName) -> BoxFuture<'a, Vec<String>> {
        self.panic_if_scripted("last_lines");
        async move { vec![format!("the last line of {unit}")] }.boxed()
    }

    /// The fake keeps no journal.
    fn last_start_times(&self, _since_us: u64) -> BoxFuture<'_, std::io::Result<BTreeMap<UnitName, u64>>> {
        async { Ok(BTreeMap::new()) }.boxed()
    }

    fn logged_events<'a>(&'a self, _: &'a UnitName) -> BoxFuture<'a, std::io::Result<Vec<LoggedEvent>>> {
        async { Ok(Vec::new()) }.boxed()
    }

    fn run_command<'a>(
        &'a self,
        _: &'a TransientCommand,
    ) -> BoxFuture<'a, Result<TransientUnitOutcome, BusError>> {
        async { Err(refusal_error("StartTransientUnit", NO_COMMANDS_MESSAGE.into())) }.boxed()
    }

    fn start_command<'a>(
        &'a self,
        _: &'a UnitName,
        _: &'a TransientCommand,
        _: Option<&'a [u8]>,
    ) -> BoxFuture<'a, Result<(), BusError>> {
        async { Err(refusal_error("StartTransientUnit", NO_COMMANDS_MESSAGE.into())) }.boxed()
    }

    fn wait_for_command<'a>(
        &'a self,
        _: &'a UnitName,
    ) -> BoxFuture<'a, Result<Option<TransientUnitOutcome>, BusError>> {
        async { Ok(None) }.boxed()
    }

    fn unload_command<'a>(&'a self, _: &'a UnitName) -> BoxFuture<'a, Result<(), BusError>> {
        async { Ok(()) }.boxed()
    }

    fn command_output<'a>(&'a self, _: &'a UnitName) -> BoxFuture<'a, Vec<String>> {
        async { Vec::new() }.boxed()
    }

    fn output_since<'a>(&'a self, _: &'a UnitName, _: i64, _: bool) -> BoxFuture<'a, Vec<String>> {
        async { Vec::new() }.boxed()
    }

    fn enable<'a>(&'a self, files: &'a [PathBuf]) -> BoxFuture<'a, Result<(), BusError>> {
        async move {
            for name in files.iter().filter_map(|file| file.file_name()?.to_str()) {
                self.state().calls.push(format!("enable {name}"));
            }
            Ok(())
        }
        .boxed()
    }

    fn link<'a>(&'a self, files: &'a [PathBuf]) -> BoxFuture<'a, Result<(), BusError>> {
        async move {
            let mut state = self.state();
            for file in files {
                let name = file.file_name().and_then(|name| name.to_str()).unwrap_or_default();
                state.calls.push(format!("link {name}"));
                if let Ok(unit) = name.parse() {
                    state.linked.insert(unit, file.clone());
                }
            }
            Ok(())
        }
        .boxed()
    }

    fn unlink<'a>(&'a self, units: &'a [UnitName]) -> BoxFuture<'a, Result<(), BusError>> {
        async move {
            let mut state = self.state();
            for unit in units {
                state.calls.push(format!("unlink {unit}"));
                state.linked.remove(unit);
            }
            Ok(())
        }
        .boxed()
    }

    fn reload(&self) -> BoxFuture<'_, Result<(), BusError>> {
        async move {
            let refusal = {
                let mut state = self.state();
                state.calls.push("reload".into());
                state.daemon_reload_error.clone()
            };
            if let Some(message) = refusal {
                return Err(refusal_error("Reload", message));
            }
            self.state().hidden_until_reload.clear();
            self.state().kept_loaded.clear();
            let _ = self.changes.send(UnitChange::Everything);
            Ok(())
        }
        .boxed()
    }

    fn reset_failed<'a>(&'a self, unit: &'a UnitName) -> BoxFuture<'a, Result<(), BusError>> {
        async move {
            let mut state = self.state();
            if state.units.get(unit).is_some_and(|status| status.active.is_failed()) {
                state.enter_state(unit, ActiveState::Inactive);
            }
            Ok(())
        }
        .boxed()
    }

    fn read_notify_state<'a>(
        &'a self,
        _: &'a UnitName,
    ) -> BoxFuture<'a, Result<ServiceNotifyState, BusError>> {
        self.panic_if_scripted("read_notify_state");
        async { Ok(ServiceNotifyState::default()) }.boxed()
    }

    fn brief_status<'a>(&'a self, units: &'a [UnitName]) -> BoxFuture<'a, Result<Vec<UnitStatus>, BusError>> {
        self.status(units)
    }

    fn status<'a>(&'a self, units: &'a [UnitName]) -> BoxFuture<'a, Result<Vec<UnitStatus>, BusError>> {
        async move {
            let state = self.state();
            if let Some(message) = &state.status_query_error {
                return Err(refusal_error("GetAll", message.clone()));
            }
            let lookup = |unit: &UnitName| {
                let linked = state.linked.contains_key(unit);
                let mut status =
                    state.units.get(unit).cloned().unwrap_or_else(|| UnitStatus::not_found(unit.clone()));
                status.load = if linked { "loaded" } else { "not-found" }.into();
                status
            };
            Ok(units.iter().map(lookup).collect())
        }
        .boxed()
    }

    fn look_up_units<'a>(
        &'a self,
        units: &'a [UnitName],
    ) -> BoxFuture<'a, Result<Vec<UnitLookupResult>, BusError>> {
        async move {
            let state = self.state();
            if let Some(message) = &state.unit_lookup_error {
                return Err(refusal_error("GetUnit", message.clone()));
            }
            let free = |unit: &UnitName| {
                let (id, load, active) = (unit.to_string(), "not-found".into(), ActiveState::Inactive);
                UnitLookupResult { id, load, fragment_path: String::new(), active }
            };
            let lookup = |unit: &UnitName| state.host_units.get(unit).cloned().unwrap_or_else(|| free(unit));
            Ok(units.iter().map(lookup).collect())
        }
        .boxed()
    }

    fn unit_search_path(&self) -> BoxFuture<'_, Result<Vec<PathBuf>, BusError>> {
        async { Ok(self.state().unit_path.clone()) }.boxed()
    }

    fn units_needing_reload<'a>(
        &'a self,
        units: &'a [UnitName],
    ) -> BoxFuture<'a, Result<Vec<UnitName>, BusError>> {
        async {
            let state = self.state();
            let needs_reload =
                |unit: &&UnitName| !state.linked.contains_key(*unit) && state.kept_loaded.contains(*unit);
            Ok(units.iter().filter(needs_reload).cloned().collect())
        }
        .boxed()
    }

    fn version(&self) -> BoxFuture<'_, Result<u32, BusError>> {
        async { Ok(self.state().version) }.boxed()
    }

    fn uptime(&self) -> BoxFuture<'_, Result<std::time::Duration, BusError>> {
        async { Ok(std::time::Duration::ZERO) }.boxed()
    }

    fn host_units<'a>(
        &'a self,
        _: &'a BTreeSet<String>,
    ) -> BoxFuture<'a, Result<Vec<crate::HostUnit>, BusError>> {
        Box::pin(async { Ok(Vec::new()) })
    }

    fn is_enabled<'a>(&'a self, _: &'a UnitName) -> BoxFuture<'a, Result<bool, BusError>> {
        async { Ok(true) }.boxed()
    }

    fn starts_at_boot<'a>(&'a self, _: &'a UnitName) -> BoxFuture<'a, Result<bool, BusError>> {
        async { Ok(true) }.boxed()
    }

    fn system_state(&self) -> BoxFuture<'_, Result<String, BusError>> {
        async { Ok("running".to_string()) }.boxed()
    }

    fn subscribe_to_changes(&self) -> broadcast::Receiver<UnitChange> {
        self.changes.subscribe()
    }
}
