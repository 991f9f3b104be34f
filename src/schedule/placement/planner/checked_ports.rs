//! Keeps units apart that check the same `Port=` on loopback. On one machine, either would answer the check of the other,
//! and get its clients.
//!
//! Units may also share a port on purpose, as behind one proxy. A shared port therefore evicts no unit, and keeps none
//! from its first start. It keeps a running unit from moving to the other one, and a stand-in away from its siblings.

use std::collections::BTreeSet;

use super::machine_set::MachineSet;
use super::state::Planner;

impl Planner<'_> {
    /// Returns the units with the port of `unit`, apart from those that are tied to it.
    fn port_rivals(&self, unit: usize) -> impl Iterator<Item = usize> {
        let own = &self.units[unit];
        let sharing = own.checked_port.and_then(|port| self.units_by_checked_port.get(&port));
        sharing.into_iter().flatten().copied().filter(move |index| {
            let other = &self.units[*index];
            *index != unit
                && (own.group.is_none() || own.group != other.group)
                && !own.record.options.machine_of.contains(other.name)
                && !other.record.options.machine_of.contains(own.name)
        })
    }

    pub(super) fn machines_of_port_rivals(&self, unit: usize) -> MachineSet {
        self.port_rivals(unit).flat_map(|other| self.units[other].machines.iter()).collect()
    }

    /// Returns a unit on `machine` that has the port of `unit`, and that port.
    pub(super) fn port_rival_on(&self, unit: usize, machine: usize) -> Option<(usize, u16)> {
        self.port_rivals(unit)
            .find(|other| self.units[*other].machines.contains(machine))
            .zip(self.units[unit].checked_port)
    }

    /// Returns the machines on which the unit must not be placed anew.
    pub(super) fn machines_with_checked_port_taken(&self, unit: usize) -> MachineSet {
        if self.owns_checked_port(unit) {
            return self.machines_of_port_rivals(unit);
        }
        let (cluster, name) = (self.cluster, self.units[unit].name);
        // A replica that has lost its machine, or an extra one of `MaxSurge=`, would add nothing beside a sibling.
        let template = self.units[unit].checked_port.and_then(|_| name.template()).filter(|template| {
            cluster.placements.contains_key(name)
                || cluster.updates.get(template).is_some_and(|update| update.surge > 0)
        });
        let rivals = template.iter().flat_map(|_| self.port_rivals(unit));
        let (mut placed, mut serving) = (BTreeSet::new(), BTreeSet::new());
        let mut is_shared = cluster.running.contains_key(name);
        for sibling in
            rivals.map(|other| &self.units[other]).filter(|other| other.name.template() == template)
        {
            // A sibling keeps its port while it restarts.
            placed.extend(sibling.machines.iter());
            is_shared |=
                cluster.running.get(sibling.name).into_iter().flatten().any(|id| !serving.insert(id));
        }
        placed.into_iter().filter(|_| !is_shared).collect()
    }

    /// Returns whether the unit runs, and has its port to itself there.
    fn owns_checked_port(&self, unit: usize) -> bool {
        let running = |unit: usize| self.cluster.running.get(self.units[unit].name);
        self.units[unit].checked_port.and_then(|_| running(unit)).is_some_and(|own| {
            self.port_rivals(unit).filter_map(running).all(|other| !other.iter().any(|id| own.contains(id)))
        })
    }
}
