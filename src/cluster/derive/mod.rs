//! Derives a [`ClusterView`] from its snapshot, and keeps it current. Does no I/O.

mod copies;
mod trial_failures;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use muster_base::ids::{MachineId, UnitName};
use muster_model::homes::transfer::{TransferPhase, TransferProgress, TransferStage};
use muster_model::records::budget::BUDGETS_DIR;
use muster_model::records::reboot::{RebootPhase, RebootRecord};
use muster_model::records::unit::{AssignmentRecord, PlacementRecord, UnitState};
use muster_model::{ActiveState, timer_services};

use crate::view::{ClusterView, UnitFailure};
use crate::{Changes, EnrolledMachines, MachineState, Row, Snapshot, expand_units, set_entry};

impl ClusterView {
    pub fn new(snapshot: impl Into<Arc<Snapshot>>) -> Self {
        let mut view = Self { snapshot: snapshot.into(), ..Self::default() };
        view.refresh(&view.snapshot.as_changes());
        view
    }

    /// Derives again what the `changes` of the view's snapshot affect. Returns the affected units, and whether a machine or its
    /// reboot has changed in a way that matters for scheduling.
    pub fn refresh(&mut self, changes: &Changes) -> (BTreeSet<UnitName>, bool) {
        let snapshot = &*self.snapshot.clone();
        let mut units =
            snapshot.refresh_units(changes, &mut self.units, &mut self.placements, &mut self.updates);
        for unit in &changes.definitions {
            set_entry(&mut self.homes, unit, snapshot.homes.valid(unit).cloned());
        }
        if !changes.definitions.is_empty() {
            self.timers_by_service = timer_services::timers_by_service(&self.units);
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
        if changes.concern_machines() {
            self.absent_machines = EnrolledMachines::new(snapshot).absent_machines(&snapshot.machines);
        }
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
        let settings = snapshot.effective_settings(id);
        let reboots = || snapshot.reboots.of_machine(id).filter_map(Row::valid);
        let machine = snapshot.machines.valid(id).map(|info| MachineState {
            will_reboot: reboots().any(RebootRecord::evicts_units),
            will_shut_down: reboots()
                .any(|it| matches!(it.phase, RebootPhase::Draining | RebootPhase::Leaving)),
            ..MachineState::new(info, &settings.clone().unwrap_or_default(), &self.secrets)
        });
        set_entry(&mut self.settings, id, settings);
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
mod tests;
