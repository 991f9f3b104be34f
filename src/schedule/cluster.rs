//! The cluster state that scheduling decisions are based on.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use muster_base::ids::{MachineId, UnitName};
use muster_cluster::{Changes, CopyStatus, Row, Snapshot, expand_units, set_entry};
use muster_model::ActiveState;
use muster_model::homes::transfer::{TransferOrder, TransferPhase, TransferProgress, TransferStage};
use muster_model::homes::{Home, OldDataReport};
use muster_model::records::adoption::AdoptedUnit;
use muster_model::records::budget::{BUDGETS_DIR, Budget};
use muster_model::records::conditions::WaitKind;
use muster_model::records::reboot::{RebootPhase, RebootRecord};
use muster_model::records::unit::{
    AssignmentRecord, DesiredUnitState, FailedMoves, MoveTrial, PlacementRecord, UnitRecord, UnitState,
};
use muster_model::records::update::UpdateProgress;
use muster_model::stops::{StopPermit, StopRequest};
use muster_model::withdrawal::{LastCopyWait, MachineWithdrawal};

use super::conditions::ConditionStep;
pub use super::machine_state::MachineState;
use super::secret_access::SecretRecords;
use super::trial_failures;

/// A unit on a machine.
pub(crate) type CopyKey = (UnitName, MachineId);

/// Snapshot of machines, units, placements and assignments.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterState {
    /// The registered machines.
    pub machines: BTreeMap<MachineId, MachineState>,
    /// Unit records, including those derived for replicas.
    pub units: BTreeMap<UnitName, UnitRecord>,
    /// Adopted units, which the cluster only observes. They count in disruption budgets, but do not affect placement.
    pub adopted: Vec<AdoptedUnit>,
    pub secrets: SecretRecords,
    /// The current placements.
    pub placements: BTreeMap<UnitName, PlacementRecord>,
    pub homes: BTreeMap<UnitName, Home>,
    /// The old copies that each machine reports, without those that it has been told to forget.
    pub old_data: BTreeMap<MachineId, OldDataReport>,
    /// The moves with data whose target has begun to set aside what it has, by the unit in their key.
    pub installing_transfers: BTreeSet<UnitName>,
    /// The moves with data that have failed although their target has installed the copy, by the unit in their key.
    pub abandoned_copies: BTreeMap<UnitName, TransferOrder>,
    /// The machine to which a user has asked to move each unit.
    pub moves: BTreeMap<UnitName, MachineId>,
    /// The machine on which a user has asked to forget each unit's data.
    pub data_to_forget: BTreeMap<UnitName, MachineId>,
    /// The [active](TransferPhase::is_active) moves with data, by the unit in their key.
    pub transfers: BTreeMap<UnitName, TransferProgress>,
    /// Progress of each template's latest update.
    pub updates: BTreeMap<UnitName, UpdateProgress>,
    /// Units with an invalid record or placement. The scheduler leaves them unchanged.
    pub unreadable_units: BTreeSet<UnitName>,
    /// For each unit, the machines that report it as running. These can differ from the machine that the scheduler
    /// chose.
    pub running: BTreeMap<UnitName, BTreeSet<MachineId>>,
    /// Units that are starting or about to start, each with its machine. A `oneshot` service counts as starting until it
    /// exits.
    pub starting: BTreeSet<(UnitName, MachineId)>,
    /// The status of each copy that is placed or reported.
    pub copies: BTreeMap<UnitName, BTreeMap<MachineId, CopyStatus>>,
    /// The copies whose unit file differs from the assigned one.
    pub outdated_files: BTreeSet<CopyKey>,
    /// The service under which each copy is in service discovery, adopted and local units included.
    pub services: BTreeMap<CopyKey, String>,
    /// The agents' requests to stop a unit, each with its index.
    pub stop_requests: BTreeMap<CopyKey, (u64, StopRequest)>,
    /// The stored permits that name one of `stop_requests`.
    pub stop_permits: BTreeMap<CopyKey, StopPermit>,
    /// The units and copies of `stop_requests`.
    pub asking: BTreeSet<CopyKey>,
    /// The copies that have a permit to stop.
    pub permitted: BTreeSet<CopyKey>,
    /// Machines whose copies must leave service discovery for a reboot, with the id of the boot that ends.
    pub leaving_discovery: BTreeMap<MachineId, String>,
    pub withdrawals: BTreeMap<MachineId, MachineWithdrawal>,
    /// Machines that are shutting down or installing updates.
    pub shutting_down: BTreeSet<MachineId>,
    /// The steps that the last round has refused, because they would stop the last serving copy of a service.
    pub last_copy_waits: BTreeMap<UnitName, LastCopyWait>,
    /// Global copies whose restart the budgets have not admitted in this round.
    pub held_copies: BTreeSet<CopyKey>,
    /// The restarts of global copies that `RestartOn=` asks for now.
    pub global_restarts: Vec<ConditionStep>,
    /// The `oneshot` services that have succeeded. Each value has the machine that ran the service and the generation of
    /// the unit record at that time.
    pub finished: BTreeMap<UnitName, (MachineId, u64)>,
    /// For each scheduled job, the machine that it is placed on and the state that this machine reports. Jobs never
    /// appear in `finished` or `failed`.
    pub job_states: BTreeMap<UnitName, (MachineId, UnitState)>,
    /// Units that have failed on the machine that the scheduler chose for them.
    pub failed: BTreeMap<UnitName, UnitFailure>,
    /// Units that their assigned machine refused to load. Each value has that machine and the reason that it gave.
    pub refused: BTreeMap<UnitName, (MachineId, String)>,
    /// Failed new copies of moving units, as reported by the machines that still run an old copy, or found in a trial.
    pub failed_moves: BTreeMap<UnitName, FailedMoves>,
    /// For each unit, the machines that report a state for it.
    pub reported_by: BTreeMap<UnitName, BTreeSet<MachineId>>,
    /// For each revoked assignment of an `OnPartition=stop` unit, the time for which its machine has had no lease.
    pub lease_missing_for: BTreeMap<(MachineId, UnitName), Duration>,
    /// Machines whose reboot has reached the draining phase or a later one.
    pub rebooting: BTreeSet<MachineId>,
    /// Machines that hold a reboot lock; `None` until the locks and reboot records have loaded.
    pub reboot_lock_holders: Option<BTreeSet<MachineId>>,
    /// Disruption budgets by name, which limit preemption. `None` if they are unknown; no unit is preempted then.
    pub budgets: Option<BTreeMap<String, Budget>>,
    /// Stored assignments; `None` for an invalid record.
    pub assignments: BTreeMap<MachineId, BTreeMap<UnitName, Option<AssignmentRecord>>>,
    /// Whether the scheduler may treat a machine without a registration as dead. This is false for a while after a store
    /// outage, because healthy machines could not refresh their registrations during the outage.
    pub may_declare_dead: bool,
    /// Scheduled jobs that may not run, and replicas that may not be updated, because of a condition; with the reason.
    pub blocked_starts: BTreeMap<UnitName, (WaitKind, String)>,
}

/// A failure or a lost heartbeat of a unit, which occurred after the unit was last placed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnitFailure {
    pub machine: MachineId,
    /// Generation number of the placement during which the unit failed.
    pub generation: u64,
    pub is_heartbeat_lost: bool,
    /// Time from placement to failure. Approximate, because it compares two machines' clocks.
    pub ran_for: Duration,
    /// Time since the scheduler first saw the failure.
    pub age: Duration,
}

impl ClusterState {
    pub fn copy(&self, unit: &UnitName, id: &MachineId) -> CopyStatus {
        self.copies.get(unit).and_then(|copies| copies.get(id)).copied().unwrap_or(CopyStatus::UNKNOWN)
    }

    /// Returns whether a `oneshot` service has run to completion since a user last started it.
    pub fn is_finished(&self, unit: &UnitName) -> bool {
        let known = self.units.get(unit).zip(self.placements.get(unit));
        known.is_some_and(|(record, placement)| self.is_placement_finished(unit, record, placement))
    }

    /// Same as [`Self::is_finished`], for a caller that has already looked up the unit's record and placement.
    pub(super) fn is_placement_finished(
        &self,
        unit: &UnitName,
        record: &UnitRecord,
        placement: &PlacementRecord,
    ) -> bool {
        // A completion that the machine reports counts even before the scheduler records it in the placement.
        let is_reported = self.finished.get(unit).is_some_and(|(machine, unit_generation)| {
            *unit_generation == record.generation && placement.machine.as_ref() == Some(machine)
        });
        is_reported || placement.finished_generation == Some(record.generation)
    }

    /// Returns whether a condition keeps the unit stopped.
    pub fn is_stopped_by_condition(&self, unit: &UnitName) -> bool {
        self.placements.get(unit).is_some_and(PlacementRecord::is_stopped_by_condition)
    }

    pub(crate) fn assignment(&self, id: &MachineId, unit: &UnitName) -> Option<&AssignmentRecord> {
        self.assignments.get(id)?.get(unit)?.as_ref()
    }

    /// Returns the machine on which `unit` is placed, unless that is `id`.
    pub(crate) fn placed_elsewhere(&self, unit: &UnitName, id: &MachineId) -> Option<&MachineId> {
        self.placements.get(unit)?.machine.as_ref().filter(|placed| *placed != id)
    }

    pub fn transfer_of(&self, unit: &UnitName) -> Option<&TransferProgress> {
        self.transfers.values().find(|it| it.order.units.contains_key(unit))
    }

    /// Returns whether a move with data lets the unit run nowhere.
    pub fn is_stopped_for_transfer(&self, unit: &UnitName) -> bool {
        let placed = || self.placements.get(unit)?.machine.as_ref();
        self.transfer_of(unit)
            .is_some_and(|it| it.phase == TransferPhase::Copying || placed() != Some(&it.order.to))
    }

    /// Returns whether the unit has failed on `machine`, or `machine` has refused to load it. Only failures since the
    /// last user request for the unit, such as a restart, count.
    pub fn has_failed_on(&self, unit: &UnitName, machine: &MachineId) -> bool {
        let known = self.units.get(unit).zip(self.placements.get(unit));
        known.is_some_and(|(record, placement)| placement.failures.has_failed_on(record.generation, machine))
    }

    /// Returns why the unit's ongoing move has failed on `machine`, if it has.
    pub fn move_failure(&self, unit: &UnitName, machine: &MachineId) -> Option<&String> {
        self.failed_moves.get(unit)?.get(machine)
    }

    /// Returns the trial of the unit's move, unless a user's request has ended it.
    pub(crate) fn trial(&self, unit: &UnitName) -> Option<&MoveTrial> {
        let (record, placement) = (self.units.get(unit)?, self.placements.get(unit)?);
        placement.trial.as_deref().filter(|_| record.generation == placement.unit_generation)
    }

    /// Returns the units to schedule. Excludes inactive units, templates and units with an invalid record.
    pub fn units_to_schedule(&self) -> impl Iterator<Item = (&UnitName, &UnitRecord)> {
        self.units.iter().filter(|(name, record)| self.should_schedule(name, record))
    }

    pub(super) fn should_schedule(&self, name: &UnitName, record: &UnitRecord) -> bool {
        record.desired > DesiredUnitState::Inactive
            && !name.is_template()
            && !self.unreadable_units.contains(name)
    }
}

impl ClusterState {
    /// Derives the cluster state. A machine without a valid info record counts as absent.
    pub fn new(snapshot: &Snapshot) -> Self {
        let mut cluster = Self::default();
        cluster.refresh(snapshot, &snapshot.as_changes());
        cluster
    }

    /// Derives again what `changes` affect. Returns the affected units, and whether a machine or its reboot has changed in a
    /// way that matters for scheduling.
    pub fn refresh(&mut self, snapshot: &Snapshot, changes: &Changes) -> (BTreeSet<UnitName>, bool) {
        let mut units =
            snapshot.refresh_units(changes, &mut self.units, &mut self.placements, &mut self.updates);
        for unit in &changes.definitions {
            set_entry(&mut self.homes, unit, snapshot.homes.valid(unit).cloned());
        }
        [self.moves, self.data_to_forget] = [false, true].map(|forget| {
            let requests = snapshot.moves.all_valid().filter(|(_, it)| it.forget == forget);
            requests.map(|(unit, it)| (unit.clone(), it.machine.clone())).collect()
        });
        self.last_copy_waits = snapshot.last_copy_waits.to_map();
        let active = snapshot.transfers.all_valid().filter(|(_, it)| it.phase.is_active());
        self.transfers = active.map(|(unit, it)| (unit.clone(), it.clone())).collect();
        self.refresh_data_reports(snapshot);
        let mut machines: BTreeSet<_> = changes.machines.union(&changes.reboots).collect();
        if changes.has_secrets {
            self.secrets = snapshot.secrets.to_map().into();
            machines.extend(snapshot.machines.names());
        }
        machines.retain(|id| self.refresh_machine(snapshot, id));
        if !machines.is_empty() {
            let placed = self
                .placements
                .iter()
                .filter(|(_, it)| it.machine.as_ref().is_some_and(|id| machines.contains(id)));
            units.extend(placed.map(|(unit, _)| unit.clone()));
        }
        self.starting.retain(|(unit, _)| !units.contains(unit));
        units.iter().for_each(|unit| self.refresh_unit(snapshot, unit));
        changes.copies.iter().for_each(|copy| self.refresh_assignment(snapshot, copy));
        self.refresh_copies(snapshot, &units, &machines, changes);
        self.refresh_stops(snapshot);
        let mut have_machines_changed = !machines.is_empty();
        // A new agent invalidates its machine's reports on adopted units.
        if changes.has_adoptions || !changes.machines.is_empty() {
            have_machines_changed |=
                std::mem::replace(&mut self.adopted, snapshot.adopted_units()) != self.adopted;
        }
        let are_budgets_known =
            snapshot.has_loaded(BUDGETS_DIR) && snapshot.budgets.rows().all(|(_, row)| row.record.is_ok());
        self.budgets = are_budgets_known.then(|| snapshot.budgets.to_map());
        (units, have_machines_changed)
    }

    /// Derives replicas, timer links and groups again, after the caller has changed `units` or the version in a placement.
    pub fn expand_units(&mut self) {
        expand_units(&mut self.units, &self.placements, &self.updates);
    }

    fn refresh_data_reports(&mut self, snapshot: &Snapshot) {
        self.old_data = snapshot.old_data_reports.to_map();
        for (id, report) in &mut self.old_data {
            let notice = snapshot.old_data_notices.valid(id);
            report.retain(|unit, _| notice.and_then(|notice| notice.get(unit)) != Some(&None));
        }
        (self.installing_transfers, self.abandoned_copies) = Default::default();
        for (unit, TransferProgress { order, phase, .. }) in snapshot.transfers.all_valid() {
            let report = snapshot.transfer_reports.valid(&(unit.clone(), order.to.clone()));
            let Some(report) = report.filter(|report| report.id == order.id) else { continue };
            if phase.is_active() && report.is_installing {
                self.installing_transfers.insert(unit.clone());
            } else if *phase == TransferPhase::Failed && report.stage == TransferStage::Received {
                self.abandoned_copies.insert(unit.clone(), order.clone());
            }
        }
    }

    /// Returns whether the machine's state has changed.
    fn refresh_machine(&mut self, snapshot: &Snapshot, id: &MachineId) -> bool {
        let reboots = || snapshot.reboots.of_machine(id).filter_map(Row::valid);
        let machine = snapshot.machines.valid(id).map(|info| MachineState {
            will_reboot: reboots().any(RebootRecord::evicts_units),
            will_shut_down: reboots()
                .any(|it| matches!(it.phase, RebootPhase::Draining | RebootPhase::Leaving)),
            ..MachineState::new(info, &snapshot.effective_settings(id).unwrap_or_default(), &self.secrets)
        });
        // An invalid record counts as a reboot in progress.
        let is_rebooting = snapshot
            .reboots
            .of_machine(id)
            .any(|row| row.valid().is_none_or(|it| it.phase >= RebootPhase::Draining));
        let has_reboot_changed =
            if is_rebooting { self.rebooting.insert(id.clone()) } else { self.rebooting.remove(id) };
        let has_withdrawal_changed = self.refresh_withdrawal(snapshot, id);
        set_entry(&mut self.machines, id, machine).as_ref() != self.machines.get(id)
            || has_reboot_changed
            || has_withdrawal_changed
    }

    /// The caller must first remove the unit from `starting`.
    fn refresh_unit(&mut self, snapshot: &Snapshot, unit: &UnitName) {
        self.running.remove(unit);
        self.finished.remove(unit);
        self.job_states.remove(unit);
        self.failed.remove(unit);
        self.failed_moves.remove(unit);
        self.refused.remove(unit);
        self.unreadable_units.remove(unit);
        let mut reporting = BTreeSet::new();
        for (id, row) in snapshot.states.of_unit(unit) {
            reporting.insert(id.clone());
            if let Some(state) = row.valid() {
                self.record_unit_state(unit.clone(), id.clone(), state);
            }
        }
        let placement = self.placements.get(unit);
        let failures = self.trial(unit).zip(placement).and_then(|(trial, placement)| {
            let state = snapshot.states.valid(&(unit.clone(), placement.machine.clone()?));
            trial_failures::failures(trial, placement, state)
        });
        if let Some(failures) = failures {
            self.failed.remove(unit);
            self.refused.remove(unit);
            self.failed_moves.insert(unit.clone(), failures);
        }
        // The replicas of an invalid template have no records, but must keep running.
        let is_orphan = placement.is_some() && !self.units.contains_key(unit);
        if snapshot.unit_error(unit).is_some()
            || is_orphan && unit.template().is_some_and(|it| snapshot.unit_error(&it).is_some())
        {
            self.unreadable_units.insert(unit.clone());
        }
        if let Some(PlacementRecord { machine: Some(id), job, .. }) = placement {
            // A job counts as running from when the scheduler starts a run until the run's result is recorded.
            let is_mid_run = job.as_ref().is_some_and(|job| job.current.is_some());
            // A newly placed unit counts as starting even if its machine has not reported a state for it yet.
            if is_mid_run
                || !reporting.contains(id) && self.machines.get(id).is_some_and(|it| !it.agent_stopped)
            {
                self.starting.insert((unit.clone(), id.clone()));
            }
        }
        set_entry(&mut self.reported_by, unit, Some(reporting).filter(|it| !it.is_empty()));
    }

    fn refresh_assignment(&mut self, snapshot: &Snapshot, copy: &(UnitName, MachineId)) {
        let (unit, id) = copy;
        // Once the machine has applied the assignment, the previous version has stopped and its stop time no longer counts.
        let current = |record: &AssignmentRecord| {
            let is_applied =
                || snapshot.states.valid(copy).is_some_and(|state| record.is_confirmed_by(state));
            AssignmentRecord {
                previous_stop_seconds: record.previous_stop_seconds.filter(|_| !is_applied()),
                ..record.clone()
            }
        };
        let files = snapshot.states.valid(copy).zip(snapshot.assignments.valid(copy));
        match files.is_some_and(|(state, record)| state.hash != record.hash) {
            true => self.outdated_files.insert(copy.clone()),
            false => self.outdated_files.remove(copy),
        };
        let assigned = self.assignments.entry(id.clone()).or_default();
        set_entry(assigned, unit, snapshot.assignments.row(copy).map(|row| row.valid().map(current)));
        if assigned.is_empty() {
            self.assignments.remove(id);
        }
    }

    fn record_unit_state(&mut self, unit: UnitName, id: MachineId, state: &UnitState) {
        let requested = self.units.get(&unit).map_or(0, |record| record.generation);
        let awaits_update = self
            .units
            .get(&unit)
            .is_some_and(|it| it.update.is_some() && !it.options.global && it.hash != state.hash);
        // A unit that waits for a machine keeps running as it is; new requests do not reach it.
        let is_unplaced = self.placements.get(&unit).is_some_and(|it| it.machine.is_none());
        let awaits_restart = self.placements.get(&unit).is_some_and(|it| {
            (it.conditions.is_some() || it.version.as_ref().is_some_and(|version| version.restart > 0))
                && it.machine.as_ref() == Some(&id)
                && state.generation < it.generation
                && state.error.is_empty()
        });
        let awaits_request = state.unit_generation < requested && state.error.is_empty() && !is_unplaced;
        if state.active.is_starting() || awaits_request || awaits_update || awaits_restart {
            self.starting.insert((unit.clone(), id.clone()));
        }
        let is_latest = self.is_unit_state_current(&unit, &id, state);
        let is_job = self.units.get(&unit).is_some_and(|record| record.options.job.is_scheduled());
        if is_job && self.placements.get(&unit).is_some_and(|it| it.machine.as_ref() == Some(&id)) {
            self.job_states.insert(unit.clone(), (id.clone(), state.clone()));
        }
        match state.active {
            _ if state.refused && is_latest => drop(self.refused.insert(unit, (id, state.error.clone()))),
            ActiveState::Inactive | ActiveState::Failed if is_job => {}
            _ if state.heartbeat_lost_at.is_some() && is_latest => self.record_failure(unit, id, state),
            _ if state.active.is_running_or_starting() => {
                if !state.failed_moves.is_empty() {
                    self.failed_moves.entry(unit.clone()).or_default().extend(state.failed_moves.clone());
                }
                self.running.entry(unit).or_default().insert(id);
            }
            ActiveState::Failed if is_latest => self.record_failure(unit, id, state),
            // Ignore a completion under an earlier placement: the unit has been started again since.
            _ if state.finished && is_latest => {
                self.finished.insert(unit, (id, state.unit_generation));
            }
            _ => {}
        }
    }

    /// Returns whether the unit state that `machine` reports is up to date with the unit's latest placement and latest
    /// user request.
    fn is_unit_state_current(&self, unit: &UnitName, machine: &MachineId, state: &UnitState) -> bool {
        let (Some(record), Some(placement)) = (self.units.get(unit), self.placements.get(unit)) else {
            return false;
        };
        placement.machine.as_ref() == Some(machine)
            && (state.generation, state.unit_generation) == (placement.generation, record.generation)
    }

    /// Records that `unit` has failed on `machine`. The caller must first check that the reported `state` is up to date.
    fn record_failure(&mut self, unit: UnitName, machine: MachineId, state: &UnitState) {
        let Some(placement) = self.placements.get(&unit).filter(|it| !it.is_stopped_by_condition()) else {
            return;
        };
        let generation = placement.generation;
        let seconds = |time: &str| time.parse::<jiff::Timestamp>().ok().map(jiff::Timestamp::as_second);
        let ended = state
            .heartbeat_lost_at
            .map(|lost| jiff::Timestamp::from(lost).as_second())
            .or(seconds(&state.since));
        let ran_for = ended.zip(seconds(&placement.since)).map(|(end, start)| end - start);
        let ran_for = Duration::from_secs(ran_for.and_then(|time| time.try_into().ok()).unwrap_or_default());
        let is_heartbeat_lost = state.heartbeat_lost_at.is_some();
        self.failed.insert(
            unit,
            UnitFailure { machine, generation, is_heartbeat_lost, ran_for, age: Duration::ZERO },
        );
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;
    use serde::de::DeserializeOwned;

    use muster_cluster::random_writes::{apply_writes, some_batches};
    use muster_model::records::machine::MachineSettings;
    use muster_model::records::{reboot, update};
    use muster_model::tree::VersionedValue;
    use muster_model::{self as model, MachineKey, replicas, timer_services};

    use super::*;

    #[test]
    fn registering_agent_counts_as_stopped() {
        for (word, stopped) in
            [("", false), (r#","registering":true"#, true), (r#","agent_stopped":true"#, true)]
        {
            let text = format!(r#"{{"id":"m1","hostname":"one","boot_id":"b"{word}}}"#);
            let machine = MachineState::new(
                &serde_json::from_str(&text).unwrap(),
                &MachineSettings::default(),
                &SecretRecords::default(),
            );
            assert_eq!(machine.agent_stopped, stopped, "{text}");
            assert_eq!(machine.is_registering, word.contains("registering"), "{text}");
        }
    }

    /// Parses a cluster from a flat list of keys and values.
    fn read(store: &[(&str, &str)]) -> (ClusterState, BTreeMap<UnitName, String>) {
        let snapshot = Snapshot::from_values(store.iter().copied());
        let errors = snapshot
            .units
            .names()
            .filter_map(|unit| Some((unit.clone(), snapshot.unit_error(unit)?.to_string())));
        (ClusterState::new(&snapshot), errors.collect())
    }

    #[test]
    fn reboot_drains_a_machine_only_while_draining_or_leaving() {
        for (phase, drains, empties) in [
            ("draining", true, true),
            ("leaving", true, true),
            ("back", true, false),
            ("waiting-for-lock", false, false),
            ("draining", false, false),
        ] {
            let record = format!(
                r#"{{"since":"2026-01-31T12:00:00Z","boot_id":"b","reason":"r","phase":"{phase}","drains":{drains}}}"#
            );
            let (cluster, _) = read(&[
                ("/muster/machines/m1/info", r#"{"id":"m1","hostname":"one","boot_id":"b"}"#),
                ("/muster/reboot/default/holders/m1", &record),
            ]);
            assert_eq!(cluster.machines.values().next().unwrap().will_reboot, empties, "{phase} {drains}");
            assert_eq!(cluster.rebooting.len(), usize::from(phase != "waiting-for-lock"), "{phase}");
        }
    }

    #[test]
    fn work_is_finished_only_by_the_latest_placement() {
        for (generation, finished) in [(6, 0), (7, 1)] {
            let state = format!(
                r#"{{"load":"loaded","active":"inactive","sub":"dead","generation":{generation},"request":1,"finished":true}}"#
            );
            let (cluster, _) = read(&[
                (
                    "/muster/units/a.service",
                    r#"{"hash":"x","options":{},"desired":"launched","generation":1}"#,
                ),
                (
                    "/muster/schedule/a.service",
                    r#"{"machine":"m1","generation":7,"reason":"","since":"","request":1}"#,
                ),
                ("/muster/machines/m1/units/a.service", &state),
            ]);
            assert_eq!(cluster.finished.len(), finished, "{generation}");
        }
    }

    #[test]
    fn earlier_stop_deadline_applies_until_the_update_is_handled() {
        let assignment =
            r#"{"hash":"new","desired":"launched","generation":7,"request":3,"stop_within":4,"earlier":160}"#;
        for (hash, request, bound) in [("old", 2, 160), ("new", 2, 160), ("new", 3, 4)] {
            let state = format!(
                r#"{{"load":"loaded","active":"active","sub":"running","hash":"{hash}","generation":7,"request":{request}}}"#
            );
            let (cluster, _) = read(&[
                ("/muster/assignments/m1/a.service", assignment),
                ("/muster/machines/m1/units/a.service", &state),
            ]);
            let assignment =
                cluster.assignments.values().flat_map(BTreeMap::values).flatten().next().unwrap();
            assert_eq!(assignment.max_stop_seconds(), Some(bound), "{hash} {request}");
        }
    }

    #[test]
    fn unreadable_template_makes_its_replicas_unreadable() {
        let template = r#"{"hash":"x","options":{"replicas":2},"desired":"launched","generation":4}"#;
        let placed = r#"{"machine":"m1","generation":7,"reason":"","since":"","request":4}"#;
        let with = |template: &str| {
            read(&[("/muster/units/web@.service", template), ("/muster/schedule/web@2.service", placed)]).0
        };
        let all = with(template);
        let wanted: Vec<&str> = all.units_to_schedule().map(|(unit, _)| unit.as_str()).collect();
        assert_eq!(wanted, ["web@1.service", "web@2.service"]);
        let broken = with("nonsense");
        assert!(
            broken.unreadable_units.contains(&"web@2.service".parse().unwrap()),
            "{:?}",
            broken.unreadable_units
        );
    }

    #[test]
    fn invalid_records_are_reported_and_valid_ones_kept() {
        let (cluster, errors) = read(&[
            ("/muster/units/a.service", r#"{"hash":"x","options":{},"desired":"launched","generation":1}"#),
            ("/muster/units/b.service", "nonsense"),
            ("/muster/units/readme", "no unit"),
            ("/muster/schedule/a.service", "{}"),
            ("/muster/machines/m1/info", r#"{"id":"m1","hostname":"one","boot_id":"b"}"#),
            (
                "/muster/machines/m1/units/a.service",
                r#"{"load":"loaded","active":"active","sub":"running","generation":1}"#,
            ),
            (
                "/muster/machines/m2/units/a.service",
                r#"{"load":"loaded","active":"failed","sub":"failed","generation":1}"#,
            ),
            ("/muster/settings/m1", r#"{"cordon":true}"#),
            ("/muster/assignments/m1/a.service", "nonsense"),
        ]);
        let unit = |name: &str| name.parse::<UnitName>().unwrap();
        assert_eq!(errors.keys().collect::<Vec<_>>(), [&unit("a.service"), &unit("b.service")]);
        assert!(errors[&unit("b.service")].starts_with("cannot parse /muster/units/b.service"));
        assert_eq!(cluster.units.len(), 1);
        let m1: MachineId = "m1".parse().unwrap();
        assert_eq!(cluster.machines.keys().collect::<Vec<_>>(), [&m1]);
        assert!(cluster.machines[&m1].cordon);
        assert_eq!(cluster.running, BTreeMap::from([(unit("a.service"), BTreeSet::from([m1.clone()]))]));
        assert_eq!(cluster.reported_by[&unit("a.service")].len(), 2);
        assert_eq!(cluster.assignments[&m1][&unit("a.service")], None);
    }

    #[test]
    fn a_replica_keeps_the_link_to_its_timer_when_versions_are_selected_again() {
        let (mut cluster, _) = read(&[
            (
                "/muster/units/web@.service",
                r#"{"hash":"h","options":{"replicas":2},"desired":"launched","generation":1,"update":{"id":1}}"#,
            ),
            (
                "/muster/units/poke.timer",
                r#"{"hash":"h","options":{"machine_id":"m1","job":{"service":"web@1.service"}},"desired":"launched","generation":1}"#,
            ),
        ]);
        let parsed = cluster.clone();
        assert_eq!(parsed.units[&"web@1.service".parse::<UnitName>().unwrap()].options.machine_of.len(), 1);
        cluster.expand_units();
        assert_eq!(cluster, parsed);
    }

    #[test]
    fn a_machine_with_invalid_settings_counts_as_cordoned() {
        let info = ("/muster/machines/m1/info", r#"{"id":"m1","hostname":"one","boot_id":"b"}"#);
        let is_cordoned = |store: &[(&str, &str)]| read(store).0.machines.values().next().unwrap().cordon;
        assert!(!is_cordoned(&[info]));
        assert!(is_cordoned(&[info, ("/muster/settings/m1", r#"{"cordon":tru"#)]));
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn derived_state_equals_a_parse_of_all_keys(batches in some_batches()) {
            let (mut files, mut snapshot, mut kept) = (BTreeMap::new(), Snapshot::default(), ClusterState::default());
            for batch in batches {
                let changes = apply_writes(&batch, &mut files, &mut snapshot);
                kept.refresh(&snapshot, &changes);
                let mut expected = ClusterState { adopted: snapshot.adopted_units(), ..parse_all_keys(&files) };
                let all = expected.reported_by.keys().chain(expected.placements.keys()).cloned().collect();
                expected.refresh_copies(&snapshot, &all, &BTreeSet::new(), &snapshot.as_changes());
                prop_assert_eq!(&kept, &expected);
                prop_assert_eq!(&ClusterState::new(&snapshot), &expected);
                prop_assert!(files.iter().map(|(key, file)| (key, &file.modified_index)).eq(&snapshot.indexes));
            }
        }
    }

    fn parse_all_keys(files: &BTreeMap<String, VersionedValue>) -> ClusterState {
        let below = |name| {
            let mut files = files.clone();
            files.retain(|key, _| key.split('/').nth(2) == Some(name));
            files
        };
        let [units, placements, machines, settings, assignments, reboots] =
            &["units", "schedule", "machines", "settings", "assignments", "reboot"].map(below);
        ClusterState::read(&RawClusterEntries { units, placements, machines, settings, assignments, reboots })
            .0
    }

    #[derive(Clone, Copy, Debug)]
    struct RawClusterEntries<'a> {
        units: &'a BTreeMap<String, VersionedValue>,
        placements: &'a BTreeMap<String, VersionedValue>,
        machines: &'a BTreeMap<String, VersionedValue>,
        settings: &'a BTreeMap<String, VersionedValue>,
        assignments: &'a BTreeMap<String, VersionedValue>,
        reboots: &'a BTreeMap<String, VersionedValue>,
    }

    impl ClusterState {
        fn read(entries: &RawClusterEntries<'_>) -> (Self, BTreeMap<UnitName, String>) {
            let mut cluster = Self::default();
            cluster.read_machines(entries);
            let errors = cluster.read_units(entries);
            timer_services::colocate_with_timers(&mut cluster.units);
            muster_model::groups::link_units(&mut cluster.units);
            (cluster, errors)
        }

        fn read_machines(&mut self, entries: &RawClusterEntries<'_>) {
            for key in entries.machines.keys() {
                if let Some((id, MachineKey::Info)) = model::parse_machine_key(key)
                    && let Some(machine) = MachineState::read(entries, &id)
                {
                    self.machines.insert(id, machine);
                }
            }
            for (key, file) in entries.reboots {
                let Some(RebootingMachine { id, evicts_units, will_shut_down }) =
                    RebootingMachine::parse(key, file)
                else {
                    continue;
                };
                if let Some(machine) = self.machines.get_mut(&id) {
                    machine.will_reboot |= evicts_units;
                    machine.will_shut_down |= will_shut_down;
                }
                self.rebooting.insert(id);
            }
        }

        fn read_units(&mut self, entries: &RawClusterEntries<'_>) -> BTreeMap<UnitName, String> {
            let mut errors = BTreeMap::new();
            parse_records(entries.units, &mut self.units, &mut errors);
            parse_records(entries.placements, &mut self.placements, &mut errors);
            self.unreadable_units = errors.keys().cloned().collect();
            self.updates = entries
                .placements
                .iter()
                .filter_map(|(key, file)| {
                    Some((update::parse_progress_key(key)?, serde_json::from_str(&file.value).ok()?))
                })
                .collect();
            replicas::expand_templates(&mut self.units);
            update::select_replica_versions(&mut self.units, &self.placements, &self.updates);
            self.mark_unreadable_replicas();
            for (key, file) in entries.machines {
                if let Some((id, MachineKey::Unit(unit))) = model::parse_machine_key(key) {
                    self.reported_by.entry(unit.clone()).or_default().insert(id.clone());
                    if let Ok(state) = serde_json::from_str::<UnitState>(&file.value) {
                        self.record_unit_state(unit, id, &state);
                    }
                }
            }
            for (unit, placement) in &self.placements {
                let Some(id) = &placement.machine else { continue };
                let is_unreported = self.reported_by.get(unit).is_none_or(|machines| !machines.contains(id));
                let is_mid_run = placement.job.as_ref().is_some_and(|job| job.current.is_some());
                if is_mid_run
                    || is_unreported && self.machines.get(id).is_some_and(|machine| !machine.agent_stopped)
                {
                    self.starting.insert((unit.clone(), id.clone()));
                }
            }
            for (key, file) in entries.assignments {
                if let Some((id, unit)) = model::parse_assignment_key(key) {
                    let record = serde_json::from_str(&file.value).ok();
                    let record =
                        record.map(|record| clear_previous_stop_time(entries.machines, &id, &unit, record));
                    self.assignments.entry(id).or_default().insert(unit, record);
                }
            }
            errors
        }

        fn mark_unreadable_replicas(&mut self) {
            let has_bad_template = |unit: &&UnitName| {
                let template = unit.template().filter(|_| !self.units.contains_key(*unit));
                template.is_some_and(|template| self.unreadable_units.contains(&template))
            };
            let replicas: Vec<UnitName> = self.placements.keys().filter(has_bad_template).cloned().collect();
            self.unreadable_units.extend(replicas);
        }
    }

    fn clear_previous_stop_time(
        machines: &BTreeMap<String, VersionedValue>,
        id: &MachineId,
        unit: &UnitName,
        assignment: AssignmentRecord,
    ) -> AssignmentRecord {
        if assignment.previous_stop_seconds.is_none() {
            return assignment;
        }
        let state = machines.get(&model::unit_state_key(id, unit));
        let state = state.and_then(|file| serde_json::from_str::<UnitState>(&file.value).ok());
        let previous_stop_seconds = assignment
            .previous_stop_seconds
            .filter(|_| !state.is_some_and(|state| assignment.is_confirmed_by(&state)));
        AssignmentRecord { previous_stop_seconds, ..assignment }
    }

    #[derive(Debug, PartialEq, Eq)]
    struct RebootingMachine {
        id: MachineId,
        evicts_units: bool,
        will_shut_down: bool,
    }

    impl RebootingMachine {
        fn parse(key: &str, file: &VersionedValue) -> Option<Self> {
            let id = reboot::parse_reboot_record_key(key)?;
            let record = serde_json::from_str::<RebootRecord>(&file.value).ok();
            let evicts_units = record.as_ref().is_some_and(RebootRecord::evicts_units);
            let will_shut_down = record
                .as_ref()
                .is_some_and(|it| matches!(it.phase, RebootPhase::Draining | RebootPhase::Leaving));
            record.is_none_or(|record| record.phase >= RebootPhase::Draining).then_some(Self {
                id,
                evicts_units,
                will_shut_down,
            })
        }
    }

    impl MachineState {
        fn read(entries: &RawClusterEntries<'_>, id: &MachineId) -> Option<Self> {
            let info =
                serde_json::from_str(&entries.machines.get(&model::machine_info_key(id))?.value).ok()?;
            let settings = entries.settings.get(&model::machine_settings_key(id));
            let cordoned = |_| MachineSettings { cordon: true, ..MachineSettings::default() };
            let settings = settings.map(|file| serde_json::from_str(&file.value).unwrap_or_else(cordoned));
            Some(Self::new(&info, &settings.unwrap_or_default(), &Default::default()))
        }
    }

    fn parse_records<T: DeserializeOwned>(
        files: &BTreeMap<String, VersionedValue>,
        into: &mut BTreeMap<UnitName, T>,
        errors: &mut BTreeMap<UnitName, String>,
    ) {
        for (key, file) in files {
            let Some(unit) = model::parse_unit_key(key) else { continue };
            match serde_json::from_str(&file.value) {
                Ok(record) => {
                    into.insert(unit, record);
                }
                Err(error) => {
                    errors.insert(unit, format!("cannot parse {key}: {error}"));
                }
            }
        }
    }
}
