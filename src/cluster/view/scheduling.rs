//! The lookups of the scheduler's planners.

use std::collections::BTreeSet;

use muster_base::ids::{MachineId, UnitName};
use muster_model::homes::transfer::{TransferPhase, TransferProgress};
use muster_model::records::unit::{
    AssignmentRecord, DesiredUnitState, MoveTrial, PlacementRecord, UnitRecord,
};
use muster_model::stops::StopPermit;
use muster_model::timer_services::timers_with_services;

use super::{ClusterView, CopyKey};
use crate::{Changes, CopyStatus, Health, StartStage};

impl ClusterView {
    pub fn copy(&self, unit: &UnitName, id: &MachineId) -> CopyStatus {
        self.copies.get(unit).and_then(|copies| copies.get(id)).copied().unwrap_or(CopyStatus::UNKNOWN)
    }

    /// Returns whether a `oneshot` service has run to completion since a user last started it.
    pub fn is_finished(&self, unit: &UnitName) -> bool {
        let known = self.units.get(unit).zip(self.placements.get(unit));
        known.is_some_and(|(record, placement)| self.is_placement_finished(unit, record, placement))
    }

    /// Same as [`Self::is_finished`], for a caller that has already looked up the unit's record and placement.
    pub fn is_placement_finished(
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

    pub fn assignment(&self, id: &MachineId, unit: &UnitName) -> Option<&AssignmentRecord> {
        self.assignments.get(id)?.get(unit)?.as_ref()
    }

    /// Returns the machine on which `unit` is placed, unless that is `id`.
    pub fn placed_elsewhere(&self, unit: &UnitName, id: &MachineId) -> Option<&MachineId> {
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
    pub fn trial(&self, unit: &UnitName) -> Option<&MoveTrial> {
        let (record, placement) = (self.units.get(unit)?, self.placements.get(unit)?);
        placement.trial.as_deref().filter(|_| record.generation == placement.unit_generation)
    }

    /// Returns the units to schedule. Excludes inactive units, templates and units with an invalid record.
    pub fn units_to_schedule(&self) -> impl Iterator<Item = (&UnitName, &UnitRecord)> {
        self.units.iter().filter(|(name, record)| self.should_schedule(name, record))
    }

    pub fn should_schedule(&self, name: &UnitName, record: &UnitRecord) -> bool {
        record.desired > DesiredUnitState::Inactive
            && !name.is_template()
            && !self.unreadable_units.contains(name)
    }

    /// Returns whether systemd stops `copy` together with one that `is_stopping` selects, directly or through others.
    pub fn depends_on(&self, (unit, id): &CopyKey, is_stopping: impl Fn(&CopyKey) -> bool) -> bool {
        let (mut pending, mut needed) = (vec![unit], BTreeSet::new());
        while let Some(unit) = pending.pop() {
            let direct = self.units.get(unit).into_iter().flat_map(|record| record.options.ties.stops_with());
            pending.extend(direct.filter(|other| needed.insert(*other)));
        }
        needed.into_iter().any(|other| is_stopping(&(other.clone(), id.clone())))
    }

    /// Returns whether `unit` is the service of a timer, and is in the middle of a run.
    pub fn is_in_timer_run(&self, unit: &UnitName) -> bool {
        let is_mid_run = |id| self.copy(unit, id).health == Health::Starting(StartStage::Activating);
        self.running.get(unit).is_some_and(|machines| machines.iter().any(is_mid_run))
            && timers_with_services(&self.units).any(|(_, service)| service == unit)
    }

    /// Returns the machines that have been told to load or run a global unit, absent ones included.
    pub fn global_assignments<'a>(
        &'a self,
        unit: &'a UnitName,
    ) -> impl Iterator<Item = (&'a MachineId, &'a AssignmentRecord)> {
        let assigned =
            self.assignments.iter().filter_map(|(id, units)| Some((id, units.get(unit)?.as_ref()?)));
        assigned.filter(|(_, assignment)| assignment.desired > DesiredUnitState::Inactive)
    }

    /// Returns whether a machine's reboot has been admitted, and may stop its copies at any moment.
    pub fn is_going_down(&self, id: &MachineId) -> bool {
        let withdrawal = self.withdrawals.get(id).zip(self.leaving_discovery.get(id));
        self.shutting_down.contains(id)
            || withdrawal.is_some_and(|(withdrawal, boot_id)| {
                withdrawal.boot_id == *boot_id && withdrawal.waits_for.is_none()
            })
    }

    pub fn mark_permitted(&mut self, id: &MachineId, permit: &StopPermit) {
        self.permitted.extend(permit.copies.iter().map(|unit| (unit.clone(), id.clone())));
    }

    /// Returns what scheduling knows of the heartbeats in `changes`. A new status text, for example, leaves it the same.
    pub fn heartbeat_facts(&self, changes: &Changes) -> Vec<(CopyStatus, Option<String>)> {
        let copies =
            changes.heartbeats.iter().filter_map(|(name, id)| Some((name.as_str().parse().ok()?, id)));
        copies
            .map(|(unit, id)| (self.copy(&unit, id), self.services.get(&(unit, id.clone())).cloned()))
            .collect()
    }
}
