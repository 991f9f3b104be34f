//! Keeps the status, the heartbeat and the withdrawal of each copy in the [`ClusterState`] current.

use std::collections::{BTreeMap, BTreeSet};

use muster_base::ids::{MachineId, UnitName};
use muster_base::util::collect::CollectMap;
use muster_cluster::{Changes, CopyStatus, Health, Row, Snapshot, StartStage, set_entry};
use muster_model::records::reboot::RebootPhase;
use muster_model::records::unit::{AssignmentRecord, DesiredUnitState};
use muster_model::stops::StopPermit;
use muster_model::timer_services::timers_with_services;

use super::cluster::{ClusterState, CopyKey};

impl ClusterState {
    /// Returns whether systemd stops `copy` together with one that `is_stopping` selects, directly or through others.
    pub(crate) fn depends_on(&self, (unit, id): &CopyKey, is_stopping: impl Fn(&CopyKey) -> bool) -> bool {
        let (mut pending, mut needed) = (vec![unit], BTreeSet::new());
        while let Some(unit) = pending.pop() {
            let direct = self.units.get(unit).into_iter().flat_map(|record| record.options.ties.stops_with());
            pending.extend(direct.filter(|other| needed.insert(*other)));
        }
        needed.into_iter().any(|other| is_stopping(&(other.clone(), id.clone())))
    }

    /// Returns whether `unit` is the service of a timer, and is in the middle of a run.
    pub(crate) fn is_in_timer_run(&self, unit: &UnitName) -> bool {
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

    pub(crate) fn is_held(&self, unit: &UnitName, id: &MachineId) -> bool {
        self.held_copies.contains(&(unit.clone(), id.clone()))
    }

    /// Returns whether a machine's reboot has been admitted, and may stop its copies at any moment.
    pub(crate) fn is_going_down(&self, id: &MachineId) -> bool {
        let withdrawal = self.withdrawals.get(id).zip(self.leaving_discovery.get(id));
        self.shutting_down.contains(id)
            || withdrawal.is_some_and(|(withdrawal, boot_id)| {
                withdrawal.boot_id == *boot_id && withdrawal.waits_for.is_none()
            })
    }

    /// Derives the requests and permits again. A machine can write any request, so only those of its units count.
    pub(super) fn refresh_stops(&mut self, snapshot: &Snapshot) {
        (self.stop_requests, self.stop_permits, self.asking, self.permitted) = Default::default();
        for (copy, row) in snapshot.stop_requests.rows() {
            let Some(request) = row.valid().filter(|_| snapshot.assignments.row(copy).is_some()) else {
                continue;
            };
            self.asking
                .extend(request.copies.keys().chain([&copy.0]).map(|unit| (unit.clone(), copy.1.clone())));
            self.stop_requests.insert(copy.clone(), (row.index, request.clone()));
            if let Some(permit) =
                snapshot.stop_permits.valid(copy).filter(|permit| permit.request == row.index)
            {
                self.mark_permitted(&copy.1, permit);
                self.stop_permits.insert(copy.clone(), permit.clone());
            }
        }
    }

    pub(crate) fn mark_permitted(&mut self, id: &MachineId, permit: &StopPermit) {
        self.permitted.extend(permit.copies.iter().map(|unit| (unit.clone(), id.clone())));
    }

    /// Derives again the copies of `units`, those on `machines`, and those with a changed heartbeat.
    pub(super) fn refresh_copies(
        &mut self,
        snapshot: &Snapshot,
        units: &BTreeSet<UnitName>,
        machines: &BTreeSet<&MachineId>,
        changes: &Changes,
    ) {
        let status = |unit: &UnitName, id: &MachineId| snapshot.copy_status(unit, id, self.units.get(unit));
        for (unit, copies) in self.copies.iter_mut().filter(|_| !machines.is_empty()) {
            for (id, stored) in copies.iter_mut().filter(|(id, _)| machines.contains(id)) {
                *stored = status(unit, id);
            }
        }
        for (name, id) in &changes.heartbeats {
            let Ok(unit) = name.as_str().parse::<UnitName>() else { continue };
            if let Some(stored) = self.copies.get_mut(&unit).and_then(|copies| copies.get_mut(id)) {
                *stored = status(&unit, id);
            }
            let named = snapshot.heartbeat_of(&unit, id).map(|beat| beat.service_info.service.as_deref());
            let service = named.map(|service| service.unwrap_or(name.service()).to_string());
            set_entry(&mut self.services, &(unit, id.clone()), service);
        }
        for unit in units {
            let placed = self.placements.get(unit).and_then(|placement| placement.machine.as_ref());
            let machines = self.reported_by.get(unit).into_iter().flatten().chain(placed);
            let machines: BTreeSet<_> = machines.collect();
            let copies: BTreeMap<_, _> =
                machines.into_iter().map(|id| (id.clone(), status(unit, id))).collect_map();
            set_entry(&mut self.copies, unit, Some(copies).filter(|it| !it.is_empty()));
        }
    }

    /// Returns what scheduling knows of the heartbeats in `changes`. A new status text, for example, leaves it the same.
    pub(super) fn heartbeat_facts(&self, changes: &Changes) -> Vec<(CopyStatus, Option<String>)> {
        let copies =
            changes.heartbeats.iter().filter_map(|(name, id)| Some((name.as_str().parse().ok()?, id)));
        copies
            .map(|(unit, id)| (self.copy(&unit, id), self.services.get(&(unit, id.clone())).cloned()))
            .collect()
    }

    /// Returns whether the machine's withdrawal record, the need for one, or its shutdown has changed.
    pub(super) fn refresh_withdrawal(&mut self, snapshot: &Snapshot, id: &MachineId) -> bool {
        let reboot = snapshot.reboots.of_machine(id).filter_map(Row::valid).find(|it| it.leaves_discovery);
        let boot_id = reboot.map(|it| &it.boot_id);
        let has_need_changed =
            set_entry(&mut self.leaving_discovery, id, boot_id.cloned()).as_ref() != boot_id;
        let mut reboots = snapshot.reboots.of_machine(id).filter_map(Row::valid);
        let has_shutdown_changed =
            match reboots.any(|reboot| reboot.phase == RebootPhase::Leaving || reboot.is_installing()) {
                true => self.shutting_down.insert(id.clone()),
                false => self.shutting_down.remove(id),
            };
        let stored = snapshot.withdrawals.valid(id);
        set_entry(&mut self.withdrawals, id, stored.cloned()).as_ref() != stored
            || has_need_changed
            || has_shutdown_changed
    }
}

#[cfg(test)]
impl ClusterState {
    /// Makes `unit` run on the machine `id` alone.
    pub(crate) fn set_only_copy(&mut self, unit: &UnitName, id: &MachineId, health: muster_cluster::Health) {
        let status = CopyStatus { health, ..CopyStatus::UNKNOWN };
        self.copies.insert(unit.clone(), [(id.clone(), status)].into());
        self.running.insert(unit.clone(), [id.clone()].into());
    }
}
