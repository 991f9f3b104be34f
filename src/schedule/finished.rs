//! Oneshot services that have completed their request.
//!
//! A finished unit normally keeps its placement, even on a dead machine. If `MachineOf=` links it to another unit, such
//! as its timer, it moves like any unit but stays finished: the new machine loads it without starting it. The
//! exception is a job that [prepares the machine](prepares_machine) for another unit.

use std::collections::BTreeSet;

use super::cluster::ClusterState;
use crate::ids::{MachineId, UnitName};
use crate::model::trigger::is_trigger;
use crate::model::unit::DesiredUnitState;

/// Returns the units that have a `MachineOf=` or are named in one.
pub(super) fn colocated_units(cluster: &ClusterState) -> BTreeSet<&UnitName> {
    let pairs = cluster
        .wanted_units()
        .flat_map(|(unit, record)| record.options.machine_of.iter().map(move |other| [unit, other]));
    pairs.flatten().collect()
}

/// Returns the units that have finished on their machine, and whose placement does not record that yet.
pub(super) fn unrecorded_completions(
    cluster: &ClusterState,
) -> impl Iterator<Item = (&UnitName, &MachineId)> {
    cluster.finished.iter().filter_map(|(unit, (machine, request))| {
        let (record, placement) = (cluster.units.get(unit)?, cluster.schedule.get(unit)?);
        let is_current = placement.machine.as_ref() == Some(machine) && record.generation == *request;
        (is_current && placement.finished != Some(*request)).then_some((unit, machine))
    })
}

/// Returns whether the oneshot service `job` prepares its machine for another launched unit. That unit names `job` in
/// `MachineOf=`, directly or through other finished oneshot services. Timers, paths and sockets do not count.
pub(super) fn prepares_machine(cluster: &ClusterState, job: &UnitName) -> bool {
    let (mut pending, mut seen) = (vec![job], BTreeSet::from([job]));
    while let Some(target) = pending.pop() {
        for (unit, record) in cluster.wanted_units() {
            let follows =
                record.desired == DesiredUnitState::Launched && record.options.machine_of.contains(target);
            if follows && !is_trigger(unit) && seen.insert(unit) {
                if !cluster.is_finished(unit) {
                    return true;
                }
                pending.push(unit);
            }
        }
    }
    false
}
