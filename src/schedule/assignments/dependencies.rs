//! Assignments that follow from systemd's dependencies between units.

use std::collections::{BTreeMap, BTreeSet};

use muster_base::ids::{MachineId, UnitName};
use muster_cluster::{ClusterView, CopyKey};
use muster_model::records::unit::{AssignmentRecord, DesiredUnitState};
use muster_model::stops::StopReason;

use super::{AssignmentChange, new_assignment};

type Assignment<'a> = ((&'a MachineId, &'a UnitName), AssignmentRecord);

/// Returns the assignments that load the handlers of the `wanted` units beside them.
pub(super) fn handler_assignments<'a>(
    cluster: &'a ClusterView,
    wanted: &[Assignment<'a>],
) -> Vec<Assignment<'a>> {
    let mut assignments = Vec::new();
    for ((id, unit), _) in wanted {
        let handlers =
            cluster.units.get(*unit).into_iter().flat_map(|record| &record.options.loaded_handlers);
        for (handler, record) in handlers.filter_map(|handler| cluster.units.get_key_value(handler)) {
            let assigned = new_assignment(record, record.generation);
            assignments
                .push(((*id, handler), AssignmentRecord { desired: DesiredUnitState::Loaded, ..assigned }));
        }
    }
    assignments
}

/// Removes the changes that would bring a unit to a machine before a unit that it requires. That one can be late, because it
/// must first stop elsewhere or wait for room.
pub(super) fn hold_back_dependents(cluster: &ClusterView, changes: &mut Vec<AssignmentChange>) {
    let installs = |it: &AssignmentRecord| it.desired > DesiredUnitState::Inactive && it.moved_to.is_none();
    let is_there = |id: &MachineId, unit: &UnitName| cluster.assignment(id, unit).is_some_and(installs);
    let arrives = |change: &AssignmentChange| {
        cluster.units.get(&change.unit).is_some_and(|record| record.options.group.is_some())
            && change.record.as_ref().is_some_and(installs)
            && !is_there(&change.machine, &change.unit)
    };
    loop {
        let arriving: BTreeSet<UnitName> =
            changes.iter().filter(|it| arrives(it)).map(|it| it.unit.clone()).collect();
        let is_late = |id: &MachineId, unit: &UnitName| {
            let is_placed_there =
                cluster.placements.get(unit).is_some_and(|it| it.machine.as_ref() == Some(id));
            is_placed_there && !is_there(id, unit) && !arriving.contains(unit)
        };
        let count = changes.len();
        changes.retain(|change| {
            !arrives(change)
                || !cluster.units[&change.unit]
                    .options
                    .ties
                    .requires
                    .iter()
                    .any(|it| is_late(&change.machine, it))
        });
        if changes.len() == count {
            return;
        }
    }
}

/// Sets [`AssignmentRecord::drains_with`] in the `changes` that stop a unit, so that a sidecar outlasts the drain of its service.
pub(super) fn tie_stops(cluster: &ClusterView, changes: &mut [AssignmentChange]) {
    let is_stop = |change: &AssignmentChange| {
        let records = change.record.as_ref().zip(cluster.assignment(&change.machine, &change.unit));
        records.is_some_and(|(after, before)| after.stop_reason(before) == Some(StopReason::Removal))
    };
    let stopped: BTreeSet<CopyKey> =
        changes.iter().filter(|change| is_stop(change)).map(AssignmentChange::key).collect();
    let mut draining: BTreeMap<&MachineId, Vec<&UnitName>> = BTreeMap::new();
    for id in BTreeSet::from_iter(stopped.iter().map(|(_, id)| id)) {
        for (unit, assigned) in &cluster.assignments[id] {
            let copy = (unit.clone(), id.clone());
            let is_leaving = stopped.contains(&copy)
                || assigned.as_ref().is_some_and(|record| record.desired != DesiredUnitState::Launched);
            if is_leaving && (cluster.services.contains_key(&copy) || cluster.permitted.contains(&copy)) {
                draining.entry(id).or_default().push(unit);
            }
        }
    }
    for change in changes.iter_mut().filter(|change| stopped.contains(&change.key())) {
        let others = draining.get(&change.machine).into_iter().flatten().copied();
        let tied = others.filter(|other| **other != change.unit && are_tied(cluster, &change.unit, other));
        if let Some(record) = &mut change.record {
            record.drains_with = tied.cloned().collect();
        }
    }
}

/// Returns whether one of two units on a machine may need the other, so that they must stop together.
fn are_tied(cluster: &ClusterView, one: &UnitName, other: &UnitName) -> bool {
    match [one, other].map(|unit| cluster.units.get(unit).map(|record| &record.options)) {
        [Some(first), Some(second)] => {
            first.group.is_some() && first.group == second.group
                || first.machine_of.contains(other)
                || second.machine_of.contains(one)
        }
        // Scaling down removes the records of a replica and of its sidecars.
        [None, None] => one.instance().is_some() && one.instance() == other.instance(),
        _ => false,
    }
}
