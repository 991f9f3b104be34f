//! Decides which machine is the home of a `Sticky=yes` unit, and when a request to move a unit has been handled.
//!
//! Until a unit has run, its placement stands in for its home: drains leave it alone, but it may still move because a
//! machine refuses it or because its group does not fit there.

use std::collections::BTreeMap;

use muster_base::ids::{MachineId, UnitName};
use muster_model::groups::group_members;
use muster_model::homes::Home;
use muster_model::homes::transfer::{TransferPhase, TransferProgress};
use muster_model::options::{UnitOptions, expand_specifiers};
use muster_model::records::unit::DesiredUnitState;

use crate::cluster::ClusterState;

/// The machine that each unit is about to be placed on.
pub type NewPlacements<'a> = BTreeMap<&'a UnitName, &'a MachineId>;

/// Returns the machine that has a sticky unit's newest data.
pub fn home_of<'a>(cluster: &'a ClusterState, unit: &UnitName) -> Option<&'a MachineId> {
    let copied = cluster.transfer_of(unit).filter(|it| it.phase == TransferPhase::Starting);
    copied.map(|it| &it.order.to).or_else(|| settled_home_of(cluster, unit))
}

/// Returns the recorded home of a sticky unit, or else a machine on which it may have written data.
fn settled_home_of<'a>(cluster: &'a ClusterState, unit: &UnitName) -> Option<&'a MachineId> {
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

/// Returns the only machine on which a unit may run, if there is one: its own home, or that of a destroyed unit which it
/// requires. It has stayed with that unit's data, and may have its own there.
pub(super) fn required_machine<'a>(
    cluster: &'a ClusterState,
    unit: &UnitName,
    options: &UnitOptions,
) -> Option<&'a MachineId> {
    let mut destroyed =
        options.ties.requires.iter().filter(|it| !options.global && !is_home_in_use(cluster, it));
    let own = options.is_sticky().then(|| home_of(cluster, unit)).flatten();
    own.or_else(|| destroyed.find_map(|it| Some(&cluster.homes.get(it)?.machine)))
}

/// Returns whether the unit exists. Otherwise its data is left behind.
pub fn is_home_in_use(cluster: &ClusterState, unit: &UnitName) -> bool {
    cluster.units.contains_key(unit) || cluster.unreadable_units.contains(unit)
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

/// Returns the requests to move a unit, without those that wait for the end of a move with data.
pub(crate) fn requested_moves(cluster: &ClusterState) -> impl Iterator<Item = (&UnitName, &MachineId)> {
    cluster.moves.iter().filter(|(unit, _)| cluster.transfer_of(unit).is_none())
}

/// Returns whether the target of a move with data becomes the group's home: each unit is healthy there or need not run, or
/// a user wants the group elsewhere.
pub(crate) fn has_arrived(cluster: &ClusterState, transfer: &TransferProgress) -> bool {
    let (units, target) = (&transfer.order.units, &transfer.order.to);
    let is_there = |unit: &UnitName| {
        let (copy, desired) = (cluster.copy(unit, target), cluster.units.get(unit).map(|it| it.desired));
        let is_idle = desired == Some(DesiredUnitState::Loaded)
            || cluster.is_finished(unit)
            || cluster.is_stopped_by_condition(unit)
            || cluster.job_states.contains_key(unit);
        let is_placed = !cluster.is_stopped_for_transfer(unit);
        desired.is_none_or(|it| it == DesiredUnitState::Inactive)
            || is_placed && (is_idle || copy.health.is_serving() && !copy.lag.placement)
    };
    transfer.phase == TransferPhase::Starting
        && (units.keys().all(is_there) || units.keys().any(|unit| cluster.moves.contains_key(unit)))
}

/// Returns the homes to write before `placements`; `None` deletes a home.
pub fn plan_homes(cluster: &ClusterState, placements: &NewPlacements<'_>) -> Vec<(UnitName, Option<Home>)> {
    let mut moved = NewPlacements::new();
    for (unit, target) in requested_moves(cluster) {
        let is_moved = |member: &&UnitName| placements.get(member) == Some(&target);
        moved.extend(group_members(&cluster.units, unit).into_iter().filter(is_moved).map(|it| (it, target)));
    }
    let mut changes = BTreeMap::new();
    for (unit, record) in cluster.units_to_schedule().filter(|(_, record)| record.options.is_sticky()) {
        let Some(id) = moved.get(unit).copied().or_else(|| settled_home_of(cluster, unit)) else { continue };
        let mut home = match cluster.homes.get(unit).cloned() {
            Some(home) if home.machine == *id => home,
            Some(home) => home.moved_to(id.clone(), hostname(cluster, id)),
            None => Home::new(id.clone(), hostname(cluster, id)),
        };
        home.data.extend(record.options.data.iter().map(|location| expand_specifiers(unit, location)));
        changes.extend((cluster.homes.get(unit) != Some(&home)).then_some((unit, Some(home))));
    }
    for (first, transfer) in cluster.transfers.iter().filter(|(_, it)| has_arrived(cluster, it)) {
        let order = &transfer.order;
        let homes = order.units.keys().filter_map(|unit| cluster.homes.get_key_value(unit));
        for (unit, mut home) in
            homes.filter(|(_, it)| it.machine != order.to).map(|(unit, it)| (unit, it.clone()))
        {
            // Units without `Sticky=yes` have no record of their own for what they leave behind.
            home.data.extend(order.data.iter().filter(|_| unit == first).map(ToString::to_string));
            let (data, moved) =
                (home.data.clone(), home.moved_to(order.to.clone(), hostname(cluster, &order.to)));
            changes.insert(unit, Some(Home { data, ..moved }));
        }
    }
    for (unit, home) in &cluster.homes {
        let forgotten = cluster.data_to_forget.get(unit);
        // A unit may have been submitted again since it was destroyed.
        let is_abandoned = !is_home_in_use(cluster, unit) || !cluster.machines.contains_key(&home.machine);
        if cluster.units.get(unit).is_some_and(|record| !record.options.is_sticky())
            || forgotten == Some(&home.machine) && is_abandoned
        {
            changes.insert(unit, None);
        } else if home.earlier.iter().any(|it| Some(&it.machine) == forgotten)
            && let Some(next) = changes.entry(unit).or_insert_with(|| Some(home.clone()))
        {
            next.earlier.retain(|it| Some(&it.machine) != forgotten);
        }
    }
    changes.into_iter().map(|(unit, home)| (unit.clone(), home)).collect()
}

/// Returns the units whose request is fulfilled or impossible, given all `placements` that the planner wants.
pub fn handled_moves(cluster: &ClusterState, placements: &NewPlacements<'_>) -> Vec<UnitName> {
    let is_handled = |(unit, target): &(&UnitName, &MachineId)| {
        group_members(&cluster.units, unit).iter().all(|member| placements.get(member) != Some(target))
    };
    requested_moves(cluster)
        .filter(is_handled)
        .chain(&cluster.data_to_forget)
        .map(|(unit, _)| unit.clone())
        .collect()
}
