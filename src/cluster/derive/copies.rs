//! Keeps the status, the heartbeat and the withdrawal of each copy in the [`ClusterView`] current.

use std::collections::{BTreeMap, BTreeSet};

use muster_base::ids::{MachineId, UnitName};
use muster_base::util::collect::CollectMap;
use muster_model::records::reboot::RebootPhase;

use crate::{Changes, ClusterView, Row, Snapshot, set_entry};

impl ClusterView {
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
