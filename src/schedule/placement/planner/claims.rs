//! Tracks how much CPU and memory (*room*) each unit claims on each machine.
//!
//! A unit claims room on the machine where it is placed, and on each other machine that still reports a copy of it. A
//! preempted copy claims nothing, so that the preempting unit can be placed at once. [`StartResourceCheck`] then delays
//! that unit's start until the copy is gone.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};

use muster_base::ids::{MachineId, UnitName};
use muster_cluster::ClusterView;
use muster_model::options::resources::{Resource, ResourceAmounts};
use muster_model::records::unit::{AssignmentRecord, DesiredUnitState, PlacementRecord};

use super::constraints::global_unit_copies;

/// Unclaimed CPU and memory of a machine. An amount is negative if the machine is over-committed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FreeResources([i128; 2]);

impl FreeResources {
    pub(crate) fn new(allocatable: &ResourceAmounts) -> Self {
        Self(Resource::ALL.map(|resource| allocatable.get(resource).into()))
    }

    pub(crate) fn get(&self, resource: Resource) -> i128 {
        self.0[resource as usize]
    }

    pub(crate) fn replace_claim(&mut self, old: &ResourceAmounts, new: &ResourceAmounts) {
        for resource in Resource::ALL {
            self.0[resource as usize] += i128::from(old.get(resource)) - i128::from(new.get(resource));
        }
    }

    pub(crate) fn has_room_for(&self, claim: &ResourceAmounts) -> bool {
        Resource::ALL.into_iter().all(|it| claim.get(it) == 0 || self.get(it) >= claim.get(it).into())
    }
}

/// Returns the machines on which the unit still occupies CPU and memory, namely those that report a state for it. Omits
/// the machine on which the unit was preempted, because those resources already count as free.
pub(crate) fn machines_occupied_by<'a>(
    cluster: &'a ClusterView,
    unit: &UnitName,
    placement: &'a PlacementRecord,
) -> impl Iterator<Item = &'a MachineId> + use<'a> {
    let preempted = placement.preempted.as_ref().map(|preemption| &preemption.machine);
    cluster.reported_by.get(unit).into_iter().flatten().filter(move |id| Some(*id) != preempted)
}

/// Returns the CPU and memory that a non-global unit claims on each machine.
pub(crate) fn claims_of_unit(cluster: &ClusterView, unit: &UnitName) -> Vec<(MachineId, ResourceAmounts)> {
    let record = cluster
        .units
        .get(unit)
        .filter(|record| cluster.should_schedule(unit, record) && !record.options.global);
    let Some((record, placement)) = record.zip(cluster.placements.get(unit)) else { return Vec::new() };
    let placed = placement.machine.iter().map(|id| (id, record.options.resources.claim));
    let copies =
        machines_occupied_by(cluster, unit, placement).filter(|id| placement.machine.as_ref() != Some(*id));
    let claims = placed.chain(copies.map(|id| (id, placement.claim)));
    claims.filter(|(_, claim)| !claim.is_zero()).map(|(id, claim)| (id.clone(), claim)).collect()
}

/// Returns the units whose file or placement has a claim. Most units have none, so this saves looking up each of them.
pub(crate) fn claiming_units(cluster: &ClusterView) -> BTreeSet<&UnitName> {
    let by_file = cluster.units.iter().filter(|(_, record)| !record.options.resources.claim.is_zero());
    let by_placement = cluster.placements.iter().filter(|(_, placement)| !placement.claim.is_zero());
    by_file.map(|(unit, _)| unit).chain(by_placement.map(|(unit, _)| unit)).collect()
}

/// Returns the sum of the claims on each machine, including those of global units. Omits machines without claims.
pub fn total_claims_per_machine(cluster: &ClusterView) -> BTreeMap<MachineId, ResourceAmounts> {
    let claiming = claiming_units(cluster);
    let mut claims: Vec<_> = claiming.iter().flat_map(|unit| claims_of_unit(cluster, unit)).collect();
    if claiming.iter().any(|unit| cluster.units.get(*unit).is_some_and(|record| record.options.global)) {
        let copies = global_unit_copies(cluster).into_iter();
        claims.extend(copies.map(|(id, unit)| (id.clone(), cluster.units[unit].options.resources.claim)));
    }
    let mut sums: BTreeMap<MachineId, ResourceAmounts> = BTreeMap::new();
    for (id, claim) in claims.into_iter().filter(|(_, claim)| !claim.is_zero()) {
        let sum = sums.entry(id).or_default();
        *sum = ResourceAmounts::from_fn(|resource| sum.get(resource).saturating_add(claim.get(resource)));
    }
    sums
}

/// Returns whether the unit has been preempted on machine `id`, and must therefore stop there.
pub(crate) fn is_preempted_on(cluster: &ClusterView, unit: &UnitName, id: &MachineId) -> bool {
    let preemption = cluster.placements.get(unit).and_then(|placement| placement.preempted.as_ref());
    preemption.is_some_and(|preemption| preemption.machine == *id)
}

/// Returns the machines on which a preempted unit is still assigned or reported.
pub(crate) fn machines_with_preempted_unit(cluster: &ClusterView) -> BTreeSet<&MachineId> {
    let machines = cluster.placements.iter().filter_map(|(unit, placement)| {
        let id = &placement.preempted.as_ref()?.machine;
        let assigned = cluster.assignments.get(id).and_then(|units| units.get(unit)?.as_ref());
        let may_start = assigned.is_some_and(|it| it.desired > DesiredUnitState::Inactive);
        (may_start || cluster.reported_by.get(unit)?.contains(id)).then_some(id)
    });
    machines.collect()
}

/// Delays assignments that would start a unit before the CPU and memory that it claims are free.
pub(crate) struct StartResourceCheck<'a> {
    cluster: &'a ClusterView,
    machines_with_preempted_unit: OnceCell<BTreeSet<&'a MachineId>>,
}

impl<'a> StartResourceCheck<'a> {
    pub(crate) fn new(cluster: &'a ClusterView) -> Self {
        Self { cluster, machines_with_preempted_unit: OnceCell::new() }
    }

    /// Returns whether the scheduler must delay the assignment `wanted`, because the unit's CPU and memory may not be
    /// free yet. A start of a new unit file waits until the placement record has the file's full claim. It also waits
    /// until preempted units on the machine have stopped.
    pub(crate) fn must_delay_start(
        &self,
        id: &MachineId,
        unit: &UnitName,
        wanted: &AssignmentRecord,
    ) -> bool {
        let cluster = self.cluster;
        let record =
            cluster.units.get(unit).filter(|record| record.options.resources.requires_free_resources());
        let Some(record) = record.filter(|record| !record.options.global) else { return false };
        let Some(placement) = cluster.placements.get(unit) else { return false };
        let may_hold_victim = || {
            self.machines_with_preempted_unit
                .get_or_init(|| machines_with_preempted_unit(cluster))
                .contains(id)
        };
        if is_assigned(cluster, id, unit, &wanted.hash) {
            // The unit was stopped, and so loaded, while it waited for its victims.
            let stored = cluster.assignments.get(id).and_then(|units| units.get(unit)?.as_ref());
            let mut preemptions = cluster.placements.values().filter_map(|other| other.preempted.as_ref());
            return wanted.desired == DesiredUnitState::Launched
                && stored.is_some_and(|stored| stored.desired == DesiredUnitState::Loaded)
                && may_hold_victim()
                && preemptions.any(|preemption| preemption.by == *unit && preemption.machine == *id);
        }
        // For a scheduled job, delay even the loading, because a loaded job may start a run at any time.
        (wanted.desired == DesiredUnitState::Launched || record.options.job.is_scheduled())
            && (record.options.resources.claim.exceeds(&placement.claim) || may_hold_victim())
    }
}

/// Returns whether machine `id` has been told to load or run the unit file with this hash.
pub(crate) fn is_assigned(cluster: &ClusterView, id: &MachineId, unit: &UnitName, hash: &str) -> bool {
    let assigned = cluster.assignments.get(id).and_then(|units| units.get(unit)?.as_ref());
    assigned.is_some_and(|assigned| assigned.hash == hash && assigned.desired > DesiredUnitState::Inactive)
}
