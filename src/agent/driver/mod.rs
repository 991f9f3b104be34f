//! Reconciles this machine's units with their assignments: waits for changes, plans steps and applies them.
//!
//! Jobs of different units run concurrently. A failed step is reported in the unit's state and retried.

mod apply;
mod dependencies;
mod dependents;
mod fetch;
mod install;
mod interrupted_starts;
mod jobs;
mod lease_loss;
mod lost_heartbeats;
mod offline_start;
mod problems;
mod publish;
mod recovery_program;
mod run_output;
mod triggers;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Semaphore, broadcast, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::client::{Client, Mirror};
use crate::cluster::id_claim::MachineIdClaim;
use crate::ids::{MachineId, UnitName};
use crate::model::options::UnitOptions;
use crate::model::options::partition;
use crate::model::tree::DirectoryTree;
use crate::process;
use crate::systemd::{Systemd, UnitChange, UnitStatus};
use crate::util::error_chain::format_error_chain;
use crate::util::log_throttle::LogThrottle;

use crate::agent::assignments;
use crate::agent::fencing::start_permission::clean_up_placeholder_states;
use crate::agent::handover::PendingMoves;
use crate::agent::metrics::AgentMetrics;
use crate::agent::presence::UnitStates;
use crate::agent::steps::UnitAssignment;
use crate::agent::units::drift::detect_drift;
use crate::agent::units::files::{AgentFileError, AgentFiles, ManagedUnit, StoppedDependents};
use crate::agent::units::name_check::UnitNameChecker;
use crate::agent::units::saved_units::SavedUnits;
use lost_heartbeats::wait_for_heartbeat_losses;
pub use lost_heartbeats::{LostHeartbeat, LostHeartbeats};

use fetch::{ConvertedQuadlet, UnitPrefetchHandle};
use jobs::{DriverTaskResult, RunningJob};
use problems::UnitProblems;

/// Minimum time between two reconciliation rounds. Changes that arrive in this time are handled together.
const MIN_RECONCILE_INTERVAL: Duration = Duration::from_millis(5);
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Limit on concurrent journal reads for failed units.
const MAX_JOURNAL_READERS: usize = 4;

pub struct DriverContext {
    pub client: Client,
    pub systemd: Systemd,
    pub files: AgentFiles,
    pub machine_id: MachineId,
    /// Mirror of this machine's assignment records.
    pub assignments: Mirror,
    /// Channel for the list of running units. The list is saved to disk, so that the units can start after a reboot even
    /// if the store is unreachable.
    pub saved_units: watch::Sender<SavedUnits>,
    /// Channel that passes the current unit states to the task that writes them to the store.
    pub states: watch::Sender<UnitStates>,
    /// Tells whether this machine still owns its machine id in the store. The driver applies assignments only while it
    /// does.
    pub id_claim: MachineIdClaim,
    pub lost_heartbeats: watch::Receiver<LostHeartbeats>,
    pub metrics: Arc<AgentMetrics>,
}

/// Reconciles one machine's units with their assignments.
pub struct UnitDriver {
    context: DriverContext,
    changes: broadcast::Receiver<UnitChange>,
    managed: BTreeMap<UnitName, ManagedUnit>,
    statuses: BTreeMap<UnitName, UnitStatus>,
    /// Descriptions of local changes to each unit.
    drifts: BTreeMap<UnitName, Vec<String>>,
    /// systemd's unit search path; empty until it has been read.
    unit_search_path: Vec<PathBuf>,
    /// Units whose status must be read from systemd again.
    stale_statuses: BTreeSet<UnitName>,
    /// Ordinary unit files that are ready to be installed, by hash.
    fetched_unit_files: BTreeMap<String, String>,
    converted_quadlets: BTreeMap<UnitName, ConvertedQuadlet>,
    update_fetches: BTreeMap<UnitName, UnitPrefetchHandle>,
    running_jobs: BTreeMap<UnitName, RunningJob>,
    job_counter: u64,
    name_checker: UnitNameChecker,
    /// Units whose files were changed or removed since the last daemon-reload.
    needs_reload: BTreeSet<UnitName>,
    /// Time of the next retry for each unit whose last attempt failed.
    retry_times: BTreeMap<UnitName, Instant>,
    problems: UnitProblems,
    pending_moves: PendingMoves,
    stopped_dependents: StoppedDependents,
    /// Last journal lines of each unit that has failed or exited, paired with an id of that exit
    /// ([`Self::last_exit_id`]). The lines are `None` while they are being read.
    failure_output: BTreeMap<UnitName, (u64, Option<Vec<String>>)>,
    journal_permits: Arc<Semaphore>,
    jobs: JoinSet<DriverTaskResult>,
    /// Units whose `OnHeartbeatLost=` program is currently running.
    recovering: BTreeSet<UnitName>,
    /// Name of the systemd service that holds this machine's lease. `OnPartition=stop` units stop when that service
    /// exits.
    lease_guard_unit: UnitName,
    examined_ends: BTreeMap<UnitName, lease_loss::ExaminedEnds>,
    /// The saved list, while the driver starts units from it because the store is unreachable.
    offline_units: Option<SavedUnits>,
    /// Units whose start may have reached systemd although no reply is recorded.
    interrupted_starts: BTreeSet<UnitName>,
}

impl UnitDriver {
    /// Creates the driver. It takes over the units that an earlier agent process installed, and publishes their states.
    ///
    /// # Errors
    /// The agent's directories cannot be read.
    pub async fn new(context: DriverContext) -> Result<Self, AgentFileError> {
        let managed = context.files.scan_units()?;
        let mut driver = Self {
            changes: context.systemd.subscribe_to_changes(),
            stale_statuses: managed.keys().cloned().collect(),
            interrupted_starts: managed.keys().cloned().collect(),
            managed,
            statuses: BTreeMap::new(),
            drifts: BTreeMap::new(),
            unit_search_path: Vec::new(),
            fetched_unit_files: BTreeMap::new(),
            converted_quadlets: BTreeMap::new(),
            update_fetches: BTreeMap::new(),
            running_jobs: BTreeMap::new(),
            job_counter: 0,
            recovering: BTreeSet::new(),
            name_checker: UnitNameChecker::default(),
            needs_reload: BTreeSet::new(),
            retry_times: BTreeMap::new(),
            problems: UnitProblems::default(),
            pending_moves: PendingMoves::new(context.client.clone(), context.machine_id.clone()),
            stopped_dependents: context.files.read_stopped_dependents(),
            failure_output: BTreeMap::new(),
            journal_permits: Arc::new(Semaphore::new(MAX_JOURNAL_READERS)),
            jobs: JoinSet::new(),
            lease_guard_unit: partition::LEASE_GUARD_SERVICE.parse().expect("constant is a valid unit name"),
            examined_ends: BTreeMap::new(),
            offline_units: None,

            context,
        };
        driver.refresh_statuses(None).await;
        driver.restart_after_guard_failure().await;
        // A previous agent may have exited between writing a file and the daemon-reload.
        let units: Vec<UnitName> = driver.managed.keys().cloned().collect();
        match driver.context.systemd.units_needing_reload(&units).await {
            Ok(changed) => driver.needs_reload.extend(changed),
            Err(error) => {
                tracing::warn!(error = %format_error_chain(&error), "cannot check which units need a daemon-reload; assuming that all units do");
                driver.needs_reload.extend(units);
            }
        }
        driver.spawn_exit_log_readers();
        driver.publish_states();
        Ok(driver)
    }

    /// Keeps this machine's units in their desired state until `stop` is cancelled. Units and systemd jobs keep running
    /// afterwards.
    pub async fn run(mut self, stop: CancellationToken) {
        let DriverContext { client, machine_id: me, assignments, files, id_claim, .. } = &self.context;
        let cleanup = clean_up_placeholder_states(
            client.clone(),
            me.clone(),
            assignments.clone(),
            files.clone(),
            id_claim.clone(),
        );
        let _cleanup = AbortOnDropHandle::new(process::spawn(cleanup));
        loop {
            let wake = self.reconcile_once().await;
            if stop.run_until_cancelled(self.wait_for_changes(wake)).await.is_none() {
                return;
            }
        }
    }

    /// Waits until another round is needed, at the latest until `wake`. Cancel-safe.
    async fn wait_for_changes(&mut self, wake: Option<Instant>) {
        let earliest_round = Instant::now() + MIN_RECONCILE_INTERVAL;
        tokio::select! {
            () = self.context.assignments.changed() => {}
            () = self.pending_moves.changed() => {}
            () = self.context.id_claim.changed() => {}
            () = wait_for_heartbeat_losses(&mut self.context.lost_heartbeats) => {}
            change = self.changes.recv() => self.handle_unit_change(change),
            Some(outcome) = self.jobs.join_next(), if !self.jobs.is_empty() => self.handle_task_result(outcome),
            () = sleep_until(wake.unwrap_or_else(Instant::now)), if wake.is_some() => {}
        }
        sleep_until(earliest_round).await;
        loop {
            match self.changes.try_recv() {
                Ok(change) => self.handle_unit_change(Ok(change)),
                Err(broadcast::error::TryRecvError::Lagged(_)) => {
                    self.handle_unit_change(Ok(UnitChange::Everything))
                }
                Err(_) => break,
            }
        }
        while let Some(outcome) = self.jobs.try_join_next() {
            self.handle_task_result(outcome);
        }
    }

    /// Reconciles all units once. Returns the time at which to reconcile again even if nothing changes.
    async fn reconcile_once(&mut self) -> Option<Instant> {
        let now = Instant::now();
        self.retry_times.retain(|_, until| *until > now);
        let desired = self.current_assignments();
        for unit in desired.iter().flat_map(BTreeMap::keys) {
            if !self.statuses.contains_key(unit) && !self.managed.contains_key(unit) {
                self.stale_statuses.insert(unit.clone());
            }
        }
        let mut retry_at = self.refresh_statuses(desired.as_ref()).await;
        let holds_id = self.context.id_claim.is_valid();
        self.context.metrics.set_registered(holds_id);
        if !holds_id {
            retry_at = retry_at.or(Some(now + RETRY_DELAY));
        }
        // Do this even while the machine is unregistered. Otherwise, after an outage, the agent would report a job that
        // was stopped by the lease loss as complete, and the scheduler would not repeat that job.
        self.restart_after_guard_failure().await;
        if let Some(desired) = desired.filter(|_| holds_id) {
            // Stop retrying units that are neither assigned nor installed here.
            let is_relevant = |unit: &UnitName| {
                desired.contains_key(unit)
                    || self.managed.contains_key(unit)
                    || self.needs_reload.contains(unit)
            };
            self.retry_times.retain(|unit, _| {
                is_relevant(unit) && !self.problems.has_assignment_changed(unit, desired.get(unit))
            });
            // Check as late as possible, because a start job that is queued in systemd may still run.
            self.resolve_interrupted_starts().await;
            self.interrupted_starts
                .retain(|unit| self.retry_times.contains_key(unit) || self.stale_statuses.contains(unit));
            self.apply_assignments(&desired).await;
            self.save_running_units();
            let of_interest = |unit: &UnitName| {
                *unit == self.lease_guard_unit
                    && self.managed.values().any(|installed| installed.stop_within.is_some())
                    || self.managed.contains_key(unit)
                    || desired.contains_key(unit)
                    || self.needs_reload.contains(unit)
            };
            let gone: Vec<_> = self.statuses.keys().filter(|unit| !of_interest(unit)).cloned().collect();
            for unit in gone {
                self.statuses.remove(&unit);
            }
        }
        self.finish_round(retry_at)
    }

    /// Publishes the unit states. Returns the time of the next round, which is no later than `retry_at`.
    fn finish_round(&mut self, retry_at: Option<Instant>) -> Option<Instant> {
        self.spawn_exit_log_readers();
        self.publish_states();
        let retry_at = retry_at.or_else(|| (!self.stale_statuses.is_empty()).then(Instant::now));
        self.retry_times.values().copied().chain(retry_at).min()
    }

    /// Installs, starts, stops and removes units to match `desired`. First checks that no new unit has the same name as
    /// a local unit.
    async fn apply_assignments(&mut self, desired: &BTreeMap<UnitName, UnitAssignment>) {
        let (managed, context) = (|unit: &UnitName| self.managed.contains_key(unit), &self.context);
        let checked = self.name_checker.check_names(desired, managed, &context.systemd, &context.files).await;
        if let Err((units, problem)) = checked {
            units.into_iter().for_each(|unit| self.retry_after_transient_error(unit, problem.clone()));
        }
        self.cancel_obsolete_fetches(desired);
        self.resume_dependents(desired);
        self.apply_steps(desired).await;
        self.problems.update(desired, |unit| {
            self.retry_times.contains_key(unit) || self.running_jobs.contains_key(unit)
        });
    }

    /// Returns the units that are assigned to this machine. Returns `None` if the assignments have not been loaded from
    /// the store yet.
    fn current_assignments(&mut self) -> Option<BTreeMap<UnitName, UnitAssignment>> {
        let assignments = self.context.assignments.read(DirectoryTree::clone)?;
        let managed = self.managed.keys().cloned().collect();
        let mut desired = assignments::parse_assignments(&assignments, &managed);
        // A moved unit keeps running here until it is healthy on its new machine.
        let is_running = |unit: &UnitName| self.statuses.get(unit).is_none_or(UnitStatus::is_running);
        desired.moved_away.retain(|unit, _| is_running(unit));
        self.pending_moves.update(&desired.moved_away, |unit| {
            // A oneshot service in mid-run must not keep its timer here, which could start it again.
            let is_active = self.statuses.get(unit).is_none_or(|status| status.active.is_running());
            let text = self.context.files.read_unit_source(unit).ok().filter(|_| is_active);
            text.and_then(|text| UnitOptions::parse(unit, &text).ok()).unwrap_or_default().machine_of
        });
        for unit in self.pending_moves.incomplete() {
            desired.units.insert(unit.clone(), UnitAssignment::Unchanged);
        }
        Some(desired.units)
    }

    /// Refreshes the outdated entries of the unit status cache from systemd. If the query fails, returns the time at
    /// which to retry it.
    async fn refresh_statuses(
        &mut self,
        desired: Option<&BTreeMap<UnitName, UnitAssignment>>,
    ) -> Option<Instant> {
        if !self.statuses.contains_key(&self.lease_guard_unit)
            && self.managed.values().any(|installed| installed.stop_within.is_some())
        {
            self.stale_statuses.insert(self.lease_guard_unit.clone());
        }
        if self.stale_statuses.is_empty() {
            return None;
        }
        // Units that are being removed need only the cheaper query for their active state.
        let is_being_removed = |unit: &UnitName| {
            self.managed.contains_key(unit) && desired.is_some_and(|desired| !desired.contains_key(unit))
        };
        let (removing, staying): (Vec<UnitName>, Vec<UnitName>) =
            self.stale_statuses.iter().cloned().partition(is_being_removed);
        let systemd = &self.context.systemd;
        if self.unit_search_path.is_empty() {
            // If systemd is unreachable, the status query below reports it.
            self.unit_search_path = systemd.unit_search_path().await.unwrap_or_default();
        }
        let result = tokio::try_join!(systemd.status(&staying), systemd.brief_status(&removing));
        match result {
            Ok((staying, removing)) => {
                self.stale_statuses.clear();
                self.update_drift(&staying);
                let statuses = staying.into_iter().chain(removing);
                self.statuses.extend(statuses.map(|status| (status.name.clone(), status)));
                None
            }
            Err(error) => {
                static STATUS_LOG_THROTTLE: LogThrottle = LogThrottle::new();
                if let Some(suppressed) = STATUS_LOG_THROTTLE.should_log(&()) {
                    tracing::warn!(
                        error = %format_error_chain(&error), repeats = suppressed,
                        "cannot read unit states from systemd; retrying"
                    );
                }
                Some(Instant::now() + RETRY_DELAY)
            }
        }
    }

    fn update_drift(&mut self, statuses: &[UnitStatus]) {
        for status in statuses {
            let unit = &status.name;
            let (files, directories) = (&self.context.files, &self.unit_search_path);
            let found = self
                .managed
                .get(unit)
                .map(|installed| detect_drift(files, directories, unit, &installed.hash, status));
            match found.filter(|found| !found.is_empty()) {
                Some(found) => drop(self.drifts.insert(unit.clone(), found)),
                None => drop(self.drifts.remove(unit)),
            }
        }
    }

    fn handle_unit_change(&mut self, change: Result<UnitChange, broadcast::error::RecvError>) {
        match change {
            Ok(UnitChange::Unit(unit)) => {
                if self.statuses.contains_key(&unit) || self.managed.contains_key(&unit) {
                    self.stale_statuses.insert(unit);
                }
            }
            Ok(UnitChange::Everything) | Err(_) => {
                self.stale_statuses.extend(self.managed.keys().chain(self.statuses.keys()).cloned());
                self.name_checker.invalidate();
            }
        }
    }
}
