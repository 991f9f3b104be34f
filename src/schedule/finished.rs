//! Scheduling rules for oneshot services that have run to completion.
//!
//! A finished service normally stays placed on its machine, even if that machine is dead. It moves only if a group or
//! `MachineOf=` links it to another unit, such as its timer. The new machine then loads the service without starting it. The service
//! runs again only if it [prepares the machine](has_unfinished_dependent) for another unit.

use std::collections::BTreeSet;

use muster_base::ids::{MachineId, UnitName};
use muster_cluster::ClusterView;
use muster_model::records::unit::DesiredUnitState;
use muster_model::unitfile::trigger::is_trigger_unit;

/// Returns the units that are in a group, have a `MachineOf=` or are named in one.
pub(super) fn colocated_units(cluster: &ClusterView) -> BTreeSet<&UnitName> {
    let pairs = cluster
        .units_to_schedule()
        .flat_map(|(unit, record)| record.options.machine_of.iter().map(move |other| [unit, other]));
    let grouped = cluster.units_to_schedule().filter(|(_, record)| record.options.group.is_some());
    pairs.flatten().chain(grouped.map(|(unit, _)| unit)).collect()
}

/// Returns the oneshot services that a machine reports as finished, but that the scheduler has not yet recorded as
/// finished.
pub(super) fn unrecorded_completions(cluster: &ClusterView) -> impl Iterator<Item = (&UnitName, &MachineId)> {
    cluster.finished.iter().filter_map(|(unit, (machine, request))| {
        let (record, placement) = (cluster.units.get(unit)?, cluster.placements.get(unit)?);
        let is_current = placement.machine.as_ref() == Some(machine) && record.generation == *request;
        (is_current && placement.finished_generation != Some(*request)).then_some((unit, machine))
    })
}

/// Returns whether an unfinished unit depends on the oneshot service `job` through `MachineOf=`. The dependency may be
/// indirect, through other finished oneshot services. Only units with the desired state `launched` count, and timer,
/// path and socket units never do.
pub(super) fn has_unfinished_dependent(cluster: &ClusterView, job: &UnitName) -> bool {
    let (mut pending, mut seen) = (vec![job], BTreeSet::from([job]));
    while let Some(target) = pending.pop() {
        for (unit, record) in cluster.units_to_schedule() {
            let follows =
                record.desired == DesiredUnitState::Launched && record.options.machine_of.contains(target);
            if follows && !is_trigger_unit(unit) && seen.insert(unit) {
                if !cluster.is_finished(unit) {
                    return true;
                }
                pending.push(unit);
            }
        }
    }
    false
}
