//! Keeps the status and the heartbeat of each copy in the [`ClusterState`] current.

use std::collections::{BTreeMap, BTreeSet};

use muster_base::ids::{MachineId, UnitName};
use muster_cluster::{Changes, CopyStatus, Row, Snapshot, set_entry};

use super::cluster::ClusterState;

impl ClusterState {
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
                machines.into_iter().map(|id| (id.clone(), status(unit, id))).collect();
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

    /// Returns whether the machine's withdrawal record, or the need for one, has changed.
    pub(super) fn refresh_withdrawal(&mut self, snapshot: &Snapshot, id: &MachineId) -> bool {
        let reboot = snapshot.reboots.of_machine(id).filter_map(Row::valid).find(|it| it.leaves_discovery);
        let boot_id = reboot.map(|it| &it.boot_id);
        let has_need_changed =
            set_entry(&mut self.leaving_discovery, id, boot_id.cloned()).as_ref() != boot_id;
        let stored = snapshot.withdrawals.valid(id);
        set_entry(&mut self.withdrawals, id, stored.cloned()).as_ref() != stored || has_need_changed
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
