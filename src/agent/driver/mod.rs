//! Reconciles this machine's units with their assignments: waits for changes, plans steps and applies them.
//!
//! Jobs of different units run concurrently. A failed step is reported in the unit's state and retried.
//!
//! [`UnitDriver`] runs the loop. `UnitTable` holds one `UnitSlot` for each unit, `DriverTasks` the background tasks, and
//! `DependentTracker` the units that stopped with a dependency. The other files are functions over these parts.

mod apply;
mod dependencies;
mod dependents;
mod drop_ins;
pub(crate) mod fetch;
mod health_reports;
mod install_section;
mod installer;
mod interrupted_starts;
mod jobs;
mod lease_loss;
mod offline_start;
mod planned_stops;
mod problems;
mod publish;
mod recovery_program;
mod slices;
mod triggers;
mod unit_table;
mod vanished_data;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{broadcast, watch};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use muster_base::ids::{MachineId, UnitName};
use muster_base::process;
use muster_base::util::error_chain::format_error_chain;
use muster_base::util::log_throttle::LogThrottle;
use muster_client::{Client, Mirror};
use muster_cluster::id_claim::MachineIdClaim;
use muster_model::options::{UnitOptions, partition};
use muster_model::tree::DirectoryTree;
use muster_systemd::{BusError, Systemd, UnitChange, UnitStatus};

use super::units::followed_keys::FollowedKeys;
use crate::assignments;
use crate::events::UnitEventLog;
use crate::fencing::start_permission::clean_up_placeholder_states;
use crate::handover::PendingMoves;
use crate::images::PulledImages;
use crate::metrics::AgentMetrics;
use crate::presence::UnitStates;
use crate::steps::UnitAssignment;
use crate::stops::SharedStops;
use crate::units::drift::detect_drift;
use crate::units::files::{AgentFileError, AgentFiles};
use crate::units::known_data::KnownData;
use crate::units::old_data::OldData;
use crate::units::saved_units::SavedUnits;
use dependents::DependentTracker;
use fetch::cancel_obsolete_fetches;
use health_reports::wait_for_health_reports;
use interrupted_starts::resolve_interrupted_starts;
use jobs::DriverTasks;
use lease_loss::{clear_guard_failure, restart_after_guard_failure};
use unit_table::{UnitSlot, UnitTable};

pub(crate) use health_reports::{HealthReports, LostHeartbeat};

/// Minimum time between two reconciliation rounds. Changes that arrive in this time are handled together.
const MIN_RECONCILE_INTERVAL: Duration = Duration::from_millis(5);
const RETRY_DELAY: Duration = Duration::from_secs(2);

pub(crate) struct DriverContext {
    pub client: Client,
    pub systemd: Systemd,
    pub files: AgentFiles,
    pub followed_keys: FollowedKeys,
    /// Identifies this process in the start permits of units with conditions.
    pub agent_session: String,
    pub machine_id: MachineId,
    pub boot_id: String,
    /// Mirror of this machine's assignment records.
    pub assignments: Mirror,
    /// Channel for the list of running units. The list is saved to disk, so that the units can start after a reboot even
    /// if the store is unreachable.
    pub saved_units: watch::Sender<SavedUnits>,
    /// Channel that passes the current unit states to the task that writes them to the store.
    pub states: watch::Sender<UnitStates>,
    pub events: UnitEventLog,
    pub old_data: OldData,
    pub known_data: KnownData,
    pub images: PulledImages,
    /// Tells whether this machine still owns its machine id in the store. The driver applies assignments only while it
    /// does.
    pub id_claim: MachineIdClaim,
    pub health_reports: watch::Receiver<HealthReports>,
    pub stops: SharedStops,
    pub metrics: Arc<AgentMetrics>,
    pub container_dns: Option<std::net::Ipv4Addr>,
}

/// Reconciles one machine's units with their assignments.
pub(crate) struct UnitDriver {
    context: DriverContext,
    changes: broadcast::Receiver<UnitChange>,
    units: UnitTable,
    /// systemd's unit search path; empty until it has been read.
    unit_search_path: Vec<PathBuf>,
    /// Ordinary unit files that are ready to be installed, by hash.
    fetched_unit_files: BTreeMap<String, String>,
    pending_moves: PendingMoves,
    /// Time at which the first of this round's waiting stops has drained.
    drained_at: Option<Instant>,
    dependents: DependentTracker,
    tasks: DriverTasks,
    /// Name of the systemd service that holds this machine's lease. `OnPartition=stop` units stop when that service
    /// exits.
    lease_guard_unit: UnitName,
}

impl UnitDriver {
    /// Creates the driver. It takes over the units that an earlier agent process installed, and publishes their states.
    ///
    /// # Errors
    /// The agent's directories cannot be read.
    pub(crate) async fn new(context: DriverContext) -> Result<Self, AgentFileError> {
        let mut driver = Self {
            changes: context.systemd.subscribe_to_changes(),
            units: UnitTable::load(context.files.clone())?,
            unit_search_path: Vec::new(),
            fetched_unit_files: BTreeMap::new(),
            pending_moves: PendingMoves::new(context.client.clone(), context.machine_id.clone()),
            dependents: DependentTracker::load(context.files.clone()),
            tasks: DriverTasks::new(),
            drained_at: None,
            lease_guard_unit: partition::LEASE_GUARD_SERVICE.parse().expect("constant is a valid unit name"),

            context,
        };
        // The guard may have failed under an earlier agent, even if its units are gone.
        driver.units.slot(&driver.lease_guard_unit).is_status_stale = true;
        driver.refresh_statuses(None).await;
        driver.units.detect_crash_loops();
        driver.handle_lease_loss().await;
        let context = &mut driver.context;
        context.files.set_unit_environment(&context.machine_id, &context.client.endpoints());
        for (unit, installed) in driver.units.managed() {
            drop_ins::upgrade_drop_in(context, unit, installed).await;
        }
        // A previous agent may have exited between writing a file and the daemon-reload.
        let units: Vec<UnitName> = driver.units.managed_names().cloned().collect();
        match driver.context.systemd.units_needing_reload(&units).await {
            Ok(changed) => driver.units.require_reload(&changed),
            Err(error) => {
                tracing::warn!(error = %format_error_chain(&error), "cannot check which units need a daemon-reload; assuming that all units do");
                driver.units.require_reload(&units);
            }
        }
        driver.tasks.spawn_exit_log_readers(&driver.context, &mut driver.units);
        driver.publish_states();
        Ok(driver)
    }

    /// Keeps this machine's units in their desired state until `stop` is cancelled. Units and systemd jobs keep running
    /// afterwards.
    pub(crate) async fn run(mut self, stop: CancellationToken) {
        let DriverContext { client, machine_id: me, assignments, files, id_claim, .. } = &self.context;
        let cleanup = clean_up_placeholder_states(
            client.clone(),
            me.clone(),
            assignments.clone(),
            files.clone(),
            id_claim.clone(),
        );
        let _cleanup = AbortOnDropHandle::new(process::spawn(cleanup));
        let report = self.context.old_data.report(client.clone(), id_claim.clone());
        let _report = AbortOnDropHandle::new(process::spawn(report));
        let variables = self.context.followed_keys.clone().follow_assignments(assignments.clone());
        let _variables = AbortOnDropHandle::new(process::spawn(variables));
        let removal = self.context.images.clone().remove_unneeded(client.clone(), assignments.clone());
        let _removal = AbortOnDropHandle::new(process::spawn(removal));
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
            () = self.context.stops.changed() => {}
            () = self.context.id_claim.changed() => {}
            () = wait_for_health_reports(&mut self.context.health_reports) => {}
            change = self.changes.recv() => self.handle_unit_change(change),
            Some(outcome) = self.tasks.running.join_next(), if !self.tasks.running.is_empty() => self.handle_task_result(outcome),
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
        while let Some(outcome) = self.tasks.running.try_join_next() {
            self.handle_task_result(outcome);
        }
    }

    /// Reconciles all units once. Returns the time at which to reconcile again even if nothing changes.
    async fn reconcile_once(&mut self) -> Option<Instant> {
        let now = Instant::now();
        self.units.expire_retry_delays(now);
        let desired = self.current_assignments();
        for unit in desired.iter().flat_map(BTreeMap::keys) {
            if !self.units[unit].is_watched() {
                self.units.slot(unit).is_status_stale = true;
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
        self.handle_lease_loss().await;
        if let Some(desired) = desired.filter(|_| holds_id) {
            self.units.cancel_obsolete_retries(&desired);
            // Check as late as possible, because a start job that is queued in systemd may still run.
            resolve_interrupted_starts(&self.context, &mut self.units).await;
            for (_, slot) in self.units.iter_mut() {
                slot.is_start_interrupted &= slot.retry_at.is_some() || slot.is_status_stale;
            }
            self.apply_assignments(&desired).await;
            self.save_running_units();
            let is_guard_failed =
                !clear_guard_failure(&self.context, &mut self.units, &self.lease_guard_unit).await;
            let must_poll = is_guard_failed || self.context.known_data.needs_retry();
            retry_at = retry_at.or(must_poll.then_some(now + RETRY_DELAY));
            let needs_guard = is_guard_failed || self.units.any(UnitSlot::is_guarded);
            for (unit, slot) in self.units.iter_mut() {
                if !(slot.has_files()
                    || desired.contains_key(unit)
                    || needs_guard && *unit == self.lease_guard_unit)
                {
                    slot.status = None;
                }
            }
        }
        self.finish_round(retry_at)
    }

    async fn handle_lease_loss(&mut self) {
        let Self { context, units, dependents, lease_guard_unit, .. } = self;
        restart_after_guard_failure(context, units, dependents, lease_guard_unit).await;
    }

    /// Publishes the unit states. Returns the time of the next round, which is no later than `retry_at`.
    fn finish_round(&mut self, retry_at: Option<Instant>) -> Option<Instant> {
        let stable_at = self.units.detect_crash_loops();
        self.tasks.spawn_exit_log_readers(&self.context, &mut self.units);
        self.end_stops();
        self.publish_states();
        let retry_at = retry_at.or_else(|| self.units.any(|slot| slot.is_status_stale).then(Instant::now));
        self.units.remove_empty_slots();
        let retries = self.units.iter().filter_map(|(_, slot)| slot.retry_at).chain(retry_at);
        retries.chain(stable_at).chain(self.drained_at.take()).min()
    }

    /// Installs, starts, stops and removes units to match `desired`. First checks that no new unit has the same name as
    /// a local unit.
    async fn apply_assignments(&mut self, desired: &BTreeMap<UnitName, UnitAssignment>) {
        self.units.check_names(desired, &self.context.systemd).await;
        cancel_obsolete_fetches(&mut self.units, desired);
        self.dependents.resume_dependents(&self.context, &mut self.units, desired);
        self.apply_steps(desired).await;
        self.dependents.record_crashes(&self.context, &self.units);
        triggers::remove_stamps_of_moved_timers(&self.context, &self.units, &self.unit_search_path).await;
        self.units.reset_failed_waiting_units(&self.context.systemd).await;
        self.units.update_problems(desired);
    }

    /// Returns the units that are assigned to this machine. Returns `None` if the assignments have not been loaded from
    /// the store yet.
    fn current_assignments(&mut self) -> Option<BTreeMap<UnitName, UnitAssignment>> {
        let assignments = self.context.assignments.read(DirectoryTree::clone)?;
        let managed = self.units.managed_names().cloned().collect();
        let mut desired = assignments::parse_assignments(&assignments, &managed);
        desired
            .postpone_outdated_starts(&self.context.agent_session, |unit| self.units.completed_request(unit));
        let on_old_data = self.context.old_data.update(&assignments);
        desired.units.extend(on_old_data.into_iter().map(|unit| (unit, UnitAssignment::Unchanged)));
        // A moved unit keeps running here until it is healthy on its new machine.
        let is_running = |unit: &UnitName| self.units[unit].status.as_ref().is_none_or(UnitStatus::is_alive);
        desired.moved_away.retain(|unit, _| is_running(unit));
        self.pending_moves.update(&desired.moved_away, |unit| {
            // A oneshot service in mid-run must not keep its timer here, which could start it again.
            let is_active = self.units[unit].status.as_ref().is_none_or(|status| status.active.is_running());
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
        if self.units[&self.lease_guard_unit].status.is_none() && self.units.any(UnitSlot::is_guarded) {
            self.units.slot(&self.lease_guard_unit).is_status_stale = true;
        }
        let stale = self.units.names_where(|slot| slot.is_status_stale);
        if stale.is_empty() {
            return None;
        }
        // Units that are being removed need only the cheaper query for their active state. One that still waits for its stop
        // must keep its process id, without which the scheduler takes it for one that does not serve.
        let is_being_removed = |unit: &UnitName| {
            let slot = &self.units[unit];
            slot.managed.is_some()
                && (slot.job.is_some() || slot.status.is_some() && !slot.is_alive())
                && desired.is_some_and(|desired| !desired.contains_key(unit))
        };
        let (removing, staying): (Vec<UnitName>, Vec<UnitName>) =
            stale.into_iter().partition(is_being_removed);
        let systemd = &self.context.systemd;
        if self.unit_search_path.is_empty() {
            // If systemd is unreachable, the status query below reports it.
            self.unit_search_path = systemd.unit_search_path().await.unwrap_or_default();
        }
        let result = tokio::try_join!(systemd.status(&staying), status_for_removal(systemd, &removing));
        match result {
            Ok((staying, removing)) => {
                self.units.iter_mut().for_each(|(_, slot)| slot.is_status_stale = false);
                self.update_drift(&staying);
                for status in staying.into_iter().chain(removing) {
                    let slot = self.units.slot(&status.name);
                    self.context.events.observe(&status, slot.managed.is_some(), slot.completed().is_some());
                    slot.status = Some(status);
                }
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
            let found = self.units[unit]
                .managed
                .as_ref()
                .map(|installed| detect_drift(files, directories, unit, &installed.hash, status));
            self.units.slot(unit).drift = found.unwrap_or_default();
        }
    }

    fn handle_unit_change(&mut self, change: Result<UnitChange, broadcast::error::RecvError>) {
        match change {
            Ok(UnitChange::Unit(unit)) => {
                if self.units[&unit].is_watched() {
                    self.units.slot(&unit).is_status_stale = true;
                }
            }
            Ok(UnitChange::Everything) | Err(_) => {
                for (_, slot) in self.units.iter_mut() {
                    slot.is_status_stale |= slot.is_watched();
                }
                self.units.name_checker.invalidate();
            }
        }
    }
}

/// Returns the brief status of each unit, and the full one of a failed unit, which has the cause of the failure.
async fn status_for_removal(systemd: &Systemd, units: &[UnitName]) -> Result<Vec<UnitStatus>, BusError> {
    let mut statuses = systemd.brief_status(units).await?;
    let failed: Vec<_> = statuses.extract_if(.., |it| it.active.is_failed()).map(|it| it.name).collect();
    if !failed.is_empty() {
        statuses.extend(systemd.status(&failed).await?);
    }
    Ok(statuses)
}
