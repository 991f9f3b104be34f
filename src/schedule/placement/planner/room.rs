//! Checks the claims of units against the free CPU and memory of machines.

use muster_model::options::resources::Resource;

use super::explain::Eviction;
use super::machine_set::MachineSet;
use super::state::Planner;
use crate::placement::planner::claims;
use crate::placement::planner::constraints::UnmetConstraint;

impl Planner<'_> {
    /// Returns how much of `resource` `machine` lacks to run the unplaced `units`, or 0 if they fit. Any amount
    /// that a unit already occupies on that machine counts as available to it.
    pub(super) fn resource_shortfall(&self, units: &[usize], machine: usize, resource: Resource) -> i128 {
        let growths = units.iter().map(|unit| &self.units[*unit]).map(|unit| {
            unit.claim().get(resource).saturating_sub(unit.existing_claim_on(machine).get(resource))
        });
        let growth: i128 = growths.map(i128::from).sum();
        let free = self.room.free[machine].filter(|_| growth > 0);
        free.map_or(0, |free| (growth - free.get(resource)).max(0))
    }

    /// Returns the machines that are known to have too little of a resource for an unplaced unit.
    pub(super) fn machines_lacking_resource(&self, unit: usize, resource: Resource) -> MachineSet {
        let planned = &self.units[unit];
        let mut lacking = self.room.machines_with_free_below(resource, planned.claim().get(resource));
        for machine in
            planned.copies.iter().filter(|machine| self.resource_shortfall(&[unit], *machine, resource) == 0)
        {
            lacking.remove(machine);
        }
        lacking
    }

    /// Returns the machines that are known to have room for an unplaced unit.
    pub(super) fn machines_with_room(&self, unit: usize) -> MachineSet {
        let lacking = Resource::ALL.map(|resource| self.machines_lacking_resource(unit, resource));
        lacking.iter().fold(self.room.known.clone(), |machines, lacking| machines.difference(lacking))
    }

    /// Returns a `NoRoom` constraint, which explains that none of `machines` has the `needed` amount of `resource`
    /// free. The constraint reports the free and allocatable amounts of the machine that comes closest.
    pub(super) fn explain_insufficient_resource(
        &self,
        resource: Resource,
        needed: u64,
        machines: &MachineSet,
    ) -> Option<UnmetConstraint> {
        let amounts = machines.iter().filter_map(|machine| {
            let free = u64::try_from(self.room.free[machine]?.get(resource)).unwrap_or(0);
            Some((free, self.machines.states[machine].allocatable?.get(resource)))
        });
        amounts.max().map(|(free, allocatable)| UnmetConstraint::NoRoom {
            resource,
            needed,
            free,
            allocatable,
        })
    }

    /// Evicts each unit whose CPU or memory claim has grown and no longer fits on its machine. Returns the evicted
    /// units, each with the reason. A unit with an unchanged claim stays, even on an over-committed machine.
    pub(crate) fn evict_units_that_no_longer_fit(&mut self) -> Vec<(usize, Option<Eviction>)> {
        let mut evicted = Vec::new();
        for unit in 0..self.units.len() {
            if let Some(machine) = self.outgrown_machine(unit) {
                self.remove_unit(unit);
                let hostname = &self.machines.states[machine].hostname;
                evicted.push((
                    unit,
                    Some(Eviction::other(format!("its larger claim does not fit on {hostname}"))),
                ));
            }
        }
        evicted
    }

    fn outgrown_machine(&self, unit: usize) -> Option<usize> {
        let (cluster, planned) = (self.cluster, &self.units[unit]);
        let id = planned.placed_on.filter(|_| planned.record.options.resources.requires_free_resources())?;
        let machine = planned.machines.first()?;
        let (free, admitted) = (self.room.free[machine]?, planned.stored?.claim);
        let is_outgrown = |it: Resource| planned.claim().get(it) > admitted.get(it) && free.get(it) < 0;
        // Never evict a unit whose current file is already assigned to the machine. Its claim may only seem to have
        // grown, because older schedulers recorded no claims.
        let must_leave = Resource::ALL.into_iter().any(is_outgrown)
            && !claims::is_assigned(cluster, id, planned.name, &planned.record.hash)
            && !cluster.is_finished(planned.name)
            && !planned.is_running_job();
        must_leave.then_some(machine)
    }
}
