//! Decides which machine is the home of a `Sticky=yes` unit, and when a request to move a unit has been handled.
//!
//! Until a unit has run, its placement stands in for its home: drains leave it alone, but it may still move because a
//! machine refuses it or because its group does not fit there.

use std::collections::BTreeMap;

use muster_base::ids::{MachineId, UnitName};
use muster_model::groups::group_members;
use muster_model::homes::Home;

use crate::cluster::ClusterState;

/// The machine that each unit is about to be placed on.
pub type NewPlacements<'a> = BTreeMap<&'a UnitName, &'a MachineId>;

/// Returns the recorded home of a sticky unit, or else a machine on which it may have written data.
pub fn home_of<'a>(cluster: &'a ClusterState, unit: &UnitName) -> Option<&'a MachineId> {
    if let Some(home) = cluster.homes.get(unit) {
        return Some(&home.machine);
    }
    let (placement, running) = (cluster.placements.get(unit)?, cluster.running.get(unit));
    let Some(id) = &placement.machine else { return running?.first() };
    let has_run = running.is_some_and(|machines| machines.contains(id))
        || cluster.is_finished(unit)
        || cluster.failed.contains_key(unit)
        || placement.job.as_ref().is_some_and(|job| job.current.is_some() || !job.history.is_empty());
    let is_lost = cluster.may_declare_dead && !cluster.machines.contains_key(id);
    (has_run || is_lost).then_some(id)
}

/// Returns a machine's host name, which a home remembers while the machine is not registered.
pub fn hostname<'a>(cluster: &'a ClusterState, id: &'a MachineId) -> &'a str {
    let remembered = || cluster.homes.values().find(|home| home.machine == *id).map(|home| &home.hostname);
    cluster
        .machines
        .get(id)
        .map(|machine| &machine.hostname)
        .or_else(remembered)
        .map_or(id.short(), String::as_str)
}

/// Returns the homes to write before `placements`; `None` deletes a home.
pub fn plan_homes(cluster: &ClusterState, placements: &NewPlacements<'_>) -> Vec<(UnitName, Option<Home>)> {
    let mut moved = NewPlacements::new();
    for (unit, target) in &cluster.moves {
        let is_moved = |member: &&UnitName| placements.get(member) == Some(&target);
        moved.extend(group_members(&cluster.units, unit).into_iter().filter(is_moved).map(|it| (it, target)));
    }
    let mut changes = Vec::new();
    for (unit, _) in cluster.units_to_schedule().filter(|(_, record)| record.options.is_sticky()) {
        let home = moved.get(unit).copied().or_else(|| home_of(cluster, unit));
        if let Some(id) = home.filter(|id| cluster.homes.get(unit).is_none_or(|it| it.machine != **id)) {
            changes.push((
                unit.clone(),
                Some(Home { machine: id.clone(), hostname: hostname(cluster, id).into() }),
            ));
        }
    }
    let exists =
        |unit: &UnitName| cluster.units.contains_key(unit) || cluster.unreadable_units.contains(unit);
    let is_obsolete = |unit: &&UnitName| match cluster.units.get(*unit) {
        Some(record) => !record.options.is_sticky(),
        // A replica that was scaled away finds its data again.
        None => !exists(unit) && !unit.template().is_some_and(|template| exists(&template)),
    };
    changes.extend(cluster.homes.keys().filter(is_obsolete).map(|unit| (unit.clone(), None)));
    changes
}

/// Returns the units whose move request is fulfilled or impossible, given all `placements` that the planner wants.
pub fn handled_moves(cluster: &ClusterState, placements: &NewPlacements<'_>) -> Vec<UnitName> {
    let is_handled = |(unit, target): &(&UnitName, &MachineId)| {
        group_members(&cluster.units, unit).iter().all(|member| placements.get(member) != Some(target))
    };
    cluster.moves.iter().filter(is_handled).map(|(unit, _)| unit.clone()).collect()
}
