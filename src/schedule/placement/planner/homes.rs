//! Decides which machine is the home of a sticky unit, and when a request to move a unit has been handled.
//!
//! Until a unit has run, its placement stands in for its home: drains leave it alone, but it may still move because a
//! machine refuses it or because its group does not fit there.

use std::collections::{BTreeMap, BTreeSet};

use muster_base::ids::{MachineId, UnitName};
use muster_cluster::ClusterView;
use muster_model::groups::group_members;
use muster_model::homes::transfer::{TransferPhase, TransferProgress};
use muster_model::homes::{Home, NewerHome};
use muster_model::lookup;
use muster_model::options::UnitOptions;
use muster_model::options::local_data::overlaps;
use muster_model::records::unit::{AssignmentRecord, DesiredUnitState};
use muster_model::records::update::stable_version;
use muster_model::unitfile::specifiers::expand_location;

use super::constraints::unmet_machine_constraint;

/// The machine that each unit is about to be placed on.
pub type NewPlacements<'a> = BTreeMap<&'a UnitName, &'a MachineId>;

/// Returns the machine that has a sticky unit's newest data.
pub fn home_of<'a>(cluster: &'a ClusterView, unit: &UnitName) -> Option<&'a MachineId> {
    let copied = cluster.transfer_of(unit).filter(|it| it.phase == TransferPhase::Starting);
    copied.map(|it| &it.order.to).or_else(|| settled_home_of(cluster, unit))
}

/// Returns the home that the machines remember, if the store lacks it, as after a restore or in a new cluster.
fn remembered_home<'a>(cluster: &'a ClusterView, unit: &UnitName) -> Option<&'a NewerHome> {
    let reported_by =
        |id: &MachineId, moves: u64| cluster.old_data.get(id)?.get(unit).filter(|newer| newer.moves > moves);
    let first = match cluster.homes.get(unit) {
        Some(home) => reported_by(&home.machine, home.moves),
        None if cluster.running.contains_key(unit) => None,
        None => {
            cluster.old_data.values().filter_map(|report| report.get(unit)).max_by_key(|newer| newer.moves)
        }
    };
    std::iter::successors(first, |newer| reported_by(&newer.machine, newer.moves)).last()
}

/// Returns how often the home has moved. Earlier releases moved homes without raising `moves`.
pub(super) fn count_moves(home: &Home) -> u64 {
    home.moves.max((!home.earlier.is_empty()).into())
}

/// Returns the home that a unit has after an operator has moved it to machine `id`.
fn home_after_move(cluster: &ClusterView, unit: &UnitName, id: &MachineId) -> NewerHome {
    let recorded = cluster.homes.get(unit).map_or(0, count_moves);
    // A restored record may count fewer moves than the machines remember. They may also have heard of this move already.
    let remembered = cluster.old_data.values().filter_map(|report| report.get(unit));
    let counts = remembered.map(|newer| newer.moves.saturating_add((newer.machine != *id).into()));
    let moves = counts.fold(recorded.saturating_add(1), u64::max);
    NewerHome { machine: id.clone(), hostname: hostname(cluster, id).into(), moves }
}

/// Returns the home that a sticky unit has after a move with data, once its target may start it and until that is recorded.
pub(super) fn home_after_transfer(cluster: &ClusterView, unit: &UnitName) -> Option<NewerHome> {
    let to =
        &cluster.transfer_of(unit).filter(|transfer| transfer.phase == TransferPhase::Starting)?.order.to;
    (cluster.homes.get(unit)?.machine != *to).then(|| home_after_move(cluster, unit, to))
}

/// Returns [`AssignmentRecord::moves`](muster_model::records::unit::AssignmentRecord::moves) for a sticky unit on machine `id`.
pub(crate) fn moves_at(cluster: &ClusterView, unit: &UnitName, id: &MachineId) -> u64 {
    let recorded = cluster.homes.get(unit).map(|home| (home.machine.clone(), home.moves));
    let newest = home_after_transfer(cluster, unit).map(|newer| (newer.machine, newer.moves)).or(recorded);
    newest.filter(|(home, _)| home == id).map_or(0, |(_, moves)| moves)
}

/// Returns the recorded home of a sticky unit, or else a machine on which it may have written data.
fn settled_home_of<'a>(cluster: &'a ClusterView, unit: &UnitName) -> Option<&'a MachineId> {
    let recorded = cluster.homes.get(unit).map(|home| &home.machine);
    if let Some(id) = remembered_home(cluster, unit).map(|newer| &newer.machine).or(recorded) {
        return Some(id);
    }
    let (placement, running) = (cluster.placements.get(unit)?, cluster.running.get(unit));
    let Some(id) = &placement.machine else { return running?.first() };
    let has_run = running.is_some_and(|machines| machines.contains(id))
        // The unit was here before it became sticky.
        || cluster.assignment(id, unit).is_some_and(|assigned| assigned.moves.is_none())
        || cluster.is_finished(unit)
        || cluster.failed.contains_key(unit)
        || placement.job.as_ref().is_some_and(|job| job.current.is_some() || !job.history.is_empty());
    let is_lost = cluster.may_declare_dead && !cluster.machines.contains_key(id);
    (has_run || is_lost).then_some(id)
}

/// Returns the only machine on which a unit may run, if there is one: its own home, or that of a destroyed unit which it
/// requires. It has stayed with that unit's data, and may have its own there.
pub(super) fn required_machine<'a>(
    cluster: &'a ClusterView,
    unit: &UnitName,
    options: &UnitOptions,
) -> Option<&'a MachineId> {
    let mut destroyed = options.ties.requires.iter().filter(|it| !options.global && !exists(cluster, it));
    let own = options.is_sticky().then(|| home_of(cluster, unit)).flatten();
    own.or_else(|| destroyed.find_map(|it| Some(&cluster.homes.get(it)?.machine)))
}

/// Returns the machine that a unit is certain to get, because its group or its options allow no other.
pub fn only_machine<'a>(cluster: &'a ClusterView, unit: &'a UnitName) -> Option<&'a MachineId> {
    let members = group_members(&cluster.units, unit).into_iter();
    let mut members =
        Vec::from_iter(members.filter_map(|member| Some((member, &cluster.units.get(member)?.options))));
    // In a group with data on several machines, each unit stays in its own home.
    members.sort_by_key(|(member, _)| *member != unit);
    let home = members.iter().find_map(|(member, options)| required_machine(cluster, member, options));
    let is_restricted = members
        .iter()
        .any(|(_, options)| options.machine_id.is_some() || !options.machine_metadata.is_empty());
    let eligible = cluster.machines.iter().filter(|(id, machine)| {
        is_restricted
            && members.iter().all(|(_, options)| unmet_machine_constraint(options, id, machine).is_none())
    });
    let is_named = |home: &&Home| {
        let mut names = members.iter().filter_map(|(_, options)| options.machine_id.as_ref());
        names.any(|name| lookup::match_rank(&home.machine, Some(&home.hostname), name).is_some())
    };
    home.or_else(|| match Vec::from_iter(eligible)[..] {
        [(only, _)] => Some(only),
        // The unit waits for a machine that is down.
        [] => cluster.homes.values().find(is_named).map(|home| &home.machine),
        _ => None,
    })
}

fn exists(cluster: &ClusterView, unit: &UnitName) -> bool {
    cluster.units.contains_key(unit) || cluster.unreadable_units.contains(unit)
}

/// Returns whether a unit uses the data that is recorded under its name. Otherwise that data is left behind, as it is if a
/// unit without data has taken the name.
pub fn is_home_in_use(cluster: &ClusterView, unit: &UnitName) -> bool {
    exists(cluster, unit) && !(cluster.homes.contains_key(unit) && is_free_to_move(cluster, unit))
}

/// Returns whether a unit exists that is not sticky, and would not be after the revert of its update either.
fn is_free_to_move(cluster: &ClusterView, unit: &UnitName) -> bool {
    cluster.units.get(unit).is_some_and(|record| !record.options.is_sticky())
        && !may_revert_to_sticky(cluster, unit)
}

/// Returns the locations that the present file of a unit names.
pub fn named_data(cluster: &ClusterView, unit: &UnitName) -> BTreeSet<String> {
    let locations = cluster.units.get(unit).into_iter().flat_map(|record| &record.options.data);
    locations.map(|location| expand_location(unit, location)).collect()
}

/// Returns the locations on a unit's home that only earlier files of the unit or its group have named.
pub fn unused_data(cluster: &ClusterView, unit: &UnitName) -> BTreeSet<String> {
    let Some((record, home)) = cluster.units.get(unit).zip(cluster.homes.get(unit)) else {
        return BTreeSet::new();
    };
    // A move with data adds what other units use.
    let own = (record.options.group.is_none() || count_moves(home) == 0).then_some((unit, &home.data));
    let is_known =
        |owner: &UnitName| !is_home_in_use(cluster, owner) || !named_data(cluster, owner).is_empty();
    let recorded = own.into_iter().chain(&home.group_data).filter(|(owner, _)| is_known(owner));
    let users = home.group_data.keys().chain(group_members(&cluster.units, unit));
    let in_use = BTreeSet::from_iter(users.flat_map(|user| named_data(cluster, user)));
    recorded
        .flat_map(|(_, data)| data)
        .filter(|old| !in_use.iter().any(|used| overlaps(old, used)))
        .cloned()
        .collect()
}

/// Returns a machine's host name, which a home remembers while the machine is not registered.
pub fn hostname<'a>(cluster: &'a ClusterView, id: &'a MachineId) -> &'a str {
    let mut places = cluster.homes.values().flat_map(|home| home.left_behind(false).chain(&home.set_aside));
    let remembered = || places.find(|place| place.machine == *id).map(|place| &place.hostname);
    cluster
        .machines
        .get(id)
        .map(|machine| &machine.hostname)
        .or_else(remembered)
        .map_or(id.short(), String::as_str)
}

/// Returns whether a machine is gone, and another one has its name now.
pub fn is_name_reused(cluster: &ClusterView, id: &MachineId) -> bool {
    let name = hostname(cluster, id);
    !cluster.machines.contains_key(id) && cluster.machines.values().any(|machine| machine.hostname == name)
}

/// Like [`hostname`], but tells such a machine from its successor.
pub fn distinct_name(cluster: &ClusterView, id: &MachineId) -> String {
    let name = hostname(cluster, id);
    if is_name_reused(cluster, id) { format!("the former {name}/{}", id.short()) } else { name.into() }
}

/// Returns the requests to move a unit, without those that wait for the end of a move with data.
pub(crate) fn requested_moves(cluster: &ClusterView) -> impl Iterator<Item = (&UnitName, &MachineId)> {
    cluster.moves.iter().filter(|(unit, _)| cluster.transfer_of(unit).is_none())
}

/// Returns whether the target of a move with data becomes the group's home: each unit is healthy there or need not run, or
/// a user wants the group elsewhere.
pub(crate) fn has_arrived(cluster: &ClusterView, transfer: &TransferProgress) -> bool {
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
pub fn plan_homes(cluster: &ClusterView, placements: &NewPlacements<'_>) -> Vec<(UnitName, Option<Home>)> {
    let mut moved = NewPlacements::new();
    for (unit, target) in requested_moves(cluster) {
        let is_moved = |member: &&UnitName| placements.get(member) == Some(&target);
        moved.extend(group_members(&cluster.units, unit).into_iter().filter(is_moved).map(|it| (it, target)));
    }
    let (mut changes, mut members) = (BTreeMap::new(), BTreeMap::<_, Vec<_>>::new());
    for (unit, record) in cluster.units_to_schedule().filter(|(_, record)| !record.options.data.is_empty()) {
        if let Some(group) = record.options.group.as_ref().filter(|_| !record.options.is_sticky()) {
            members.entry(&group.name).or_default().push(unit);
        }
    }
    for (unit, record) in cluster.units_to_schedule().filter(|(_, record)| record.options.is_sticky()) {
        let Some(id) = moved.get(unit).copied().or_else(|| settled_home_of(cluster, unit)) else { continue };
        let (recorded, remembered) = (cluster.homes.get(unit), remembered_home(cluster, unit));
        let is_moved = moved.contains_key(unit)
            && (remembered.is_some() || recorded.is_some_and(|home| home.machine != *id));
        // The source of a move with data remembers it already before the unit is healthy on the target.
        let lost_move = remembered.filter(|_| home_after_transfer(cluster, unit).is_none());
        let newer = if is_moved { Some(home_after_move(cluster, unit, id)) } else { lost_move.cloned() };
        let mut home = match (recorded.cloned(), newer) {
            (Some(home), None) => home,
            (None, None) => Home::new(id.clone(), hostname(cluster, id)),
            (Some(home), Some(newer)) if home.machine == newer.machine => Home { moves: newer.moves, ..home },
            (Some(home), Some(newer)) => {
                let leaves_data = is_moved && home.home_of_uncopied_data().is_none();
                let left = leaves_data.then(|| home.machine.clone());
                let moved = home.moved_to(newer);
                Home { not_copied_from: left.or(moved.not_copied_from.clone()), ..moved }
            }
            (None, Some(newer)) => {
                let reports = cluster.old_data.iter();
                let left = reports.filter(|(id, units)| **id != newer.machine && units.contains_key(unit));
                let earlier = left.map(|(id, _)| Home {
                    data: named_data(cluster, unit),
                    ..Home::new(id.clone(), hostname(cluster, id))
                });
                Home {
                    moves: newer.moves,
                    earlier: earlier.collect(),
                    ..Home::new(newer.machine.clone(), &newer.hostname)
                }
            }
        };
        // Earlier releases left specifiers such as `%I` in the record.
        home.data = home
            .data
            .iter()
            .map(|location| expand_location(unit, location))
            .chain(named_data(cluster, unit))
            .collect();
        home.outdated.retain(|location| !named_data(cluster, unit).contains(location));
        for member in
            record.options.group.as_ref().and_then(|group| members.remove(&group.name)).unwrap_or_default()
        {
            home.group_data.entry(member.clone()).or_default().extend(named_data(cluster, member));
            home.outdated.retain(|location| !named_data(cluster, member).contains(location));
        }
        changes.extend((cluster.homes.get(unit) != Some(&home)).then_some((unit, Some(home))));
    }
    record_arrivals(cluster, &mut changes);
    changes.extend(homes_that_follow_their_data(cluster).map(|(unit, home)| (unit, Some(home))));
    for (unit, home) in homes_of_removed_units(cluster) {
        changes.entry(unit).or_insert(Some(home));
    }
    record_data_on_targets(cluster, &mut changes);
    forget_data(cluster, &mut changes);
    changes.into_iter().map(|(unit, home)| (unit.clone(), home)).collect()
}

/// Moves the homes of the groups that have arrived with their data.
fn record_arrivals<'a>(cluster: &'a ClusterView, changes: &mut BTreeMap<&'a UnitName, Option<Home>>) {
    for (first, transfer) in cluster.transfers.iter().filter(|(_, it)| has_arrived(cluster, it)) {
        let order = &transfer.order;
        let homes = order.units.keys().filter_map(|unit| cluster.homes.get_key_value(unit));
        for (unit, mut home) in
            homes.filter(|(_, it)| it.machine != order.to).map(|(unit, it)| (unit, it.clone()))
        {
            // Units that are not sticky have no record of their own for what they leave behind.
            home.data.extend(order.data.iter().filter(|_| unit == first).map(ToString::to_string));
            let ordered = BTreeSet::from_iter(order.data.iter().map(ToString::to_string));
            let copied = &home.data & &ordered;
            let mut moved = home.moved_to(home_after_move(cluster, unit, &order.to));
            moved.data.extend(copied);
            moved.outdated = &moved.outdated - &ordered;
            changes.insert(unit, Some(moved));
        }
    }
}

/// Returns the new homes of destroyed units whose data another unit has taken along, as after a rename. A unit of the old
/// name, such as one from a backup, would otherwise start on the old copy.
fn homes_that_follow_their_data(cluster: &ClusterView) -> impl Iterator<Item = (&UnitName, Home)> {
    let orders = cluster.transfers.values().filter(|transfer| has_arrived(cluster, transfer));
    orders.map(|transfer| &transfer.order).flat_map(move |order| {
        let movers = move || order.units.keys().filter_map(move |unit| cluster.homes.get(unit));
        let left = cluster.homes.iter().filter(move |(unit, home)| {
            home.machine == order.from
                && !is_home_in_use(cluster, unit)
                && !order.units.contains_key(*unit)
                && order.data.iter().any(|location| home.has_current(&location.to_string()))
                && home.all_data().all(|location| movers().any(|mover| mover.has_current(location)))
                // Such a unit would follow without its own data.
                && !cluster.units.values().any(|record| record.options.ties.requires.contains(*unit))
        });
        left.map(move |(unit, home)| {
            let moved = home.clone().moved_to(home_after_move(cluster, unit, &order.to));
            let Home { data, group_data, outdated, .. } = home.clone();
            (unit, Home { data, group_data, outdated, ..moved })
        })
    })
}

/// Returns whether a sticky unit that is no longer wanted has no home yet, although it may have run on machine `id`. An agent
/// can die before it reports a start, so the order to start counts. The assignment must stay until the home is written.
pub(crate) fn awaits_home_on(cluster: &ClusterView, unit: &UnitName, id: &MachineId) -> bool {
    let Some(assigned) = cluster.assignment(id, unit).filter(|assigned| assigned.moves.is_some()) else {
        return false;
    };
    let record = cluster.units.get(unit);
    if cluster.homes.contains_key(unit)
        || cluster.unreadable_units.contains(unit)
        || record
            .is_some_and(|record| record.desired == DesiredUnitState::Launched || !record.options.is_sticky())
    {
        return false;
    }
    let is_started = |other: &UnitName| {
        let is_ordered =
            cluster.assignment(id, other).is_some_and(|order| order.desired == DesiredUnitState::Launched);
        is_ordered && !cluster.copy(other, id).has_error
    };
    let is_removed = record.is_none_or(|record| record.desired == DesiredUnitState::Inactive);
    // systemd starts a loaded unit for the others of its group. Their ties are gone if they are removed too.
    let is_started_by_group = || {
        let may_need_it = |(other, theirs): (&UnitName, &Option<AssignmentRecord>)| {
            let ties = cluster.units.get(other).map(|record| &record.options);
            theirs.as_ref().is_some_and(|theirs| theirs.sticky && theirs.moves.is_none())
                && ties.is_none_or(|options| {
                    options.ties.requires.contains(unit) || options.machine_of.contains(unit)
                })
                && is_started(other)
        };
        assigned.desired == DesiredUnitState::Loaded
            && is_removed
            && cluster.assignments[id].iter().any(may_need_it)
    };
    is_removed && cluster.running.get(unit).is_some_and(|machines| machines.contains(id))
        || !assigned.is_home && (is_started(unit) || is_started_by_group())
}

/// Returns the homes of the sticky units that were stopped, unloaded, destroyed or scaled away before they had one.
fn homes_of_removed_units(cluster: &ClusterView) -> impl Iterator<Item = (&UnitName, Home)> {
    let copies = cluster.assignments.iter().flat_map(|(id, units)| {
        let sticky = units
            .iter()
            .filter(|(_, assigned)| assigned.as_ref().is_some_and(|record| record.moves.is_some()));
        sticky.map(move |(unit, _)| (unit, id))
    });
    copies.filter(|(unit, id)| awaits_home_on(cluster, unit, id)).map(|(unit, id)| {
        let record = cluster.units.get(unit).or_else(|| cluster.units.get(&unit.template()?));
        let data = record
            .iter()
            .flat_map(|record| &record.options.data)
            .map(|location| expand_location(unit, location));
        (unit, Home { data: data.collect(), ..Home::new(id.clone(), hostname(cluster, id)) })
    })
}

/// Adds to the homes what moves with data leave on their targets: the data that `--force` has set aside, and the copy of a
/// move that has failed after all.
fn record_data_on_targets<'a>(cluster: &'a ClusterView, changes: &mut BTreeMap<&'a UnitName, Option<Home>>) {
    let place = |id: &MachineId, data| Home { data, ..Home::new(id.clone(), hostname(cluster, id)) };
    for (first, transfer) in
        cluster.transfers.iter().filter(|(unit, _)| cluster.installing_transfers.contains(*unit))
    {
        let place = place(&transfer.order.to, transfer.order.set_aside.iter().cloned().collect());
        let is_new = |home: &&Home| !place.data.is_empty() && !home.set_aside.contains(&place);
        if let Some(home) = cluster.homes.get(first).filter(is_new)
            && let Some(next) = changes.entry(first).or_insert_with(|| Some(home.clone()))
        {
            next.set_aside.push(place);
        }
    }
    for (first, order) in &cluster.abandoned_copies {
        let lacks_target = |home: &Home| home.left_behind(false).all(|place| place.machine != order.to);
        if let Some(home) = cluster.homes.get(first).filter(|home| lacks_target(home))
            && let Some(next) = changes.entry(first).or_insert_with(|| Some(home.clone()))
            && lacks_target(next)
        {
            next.earlier.push(place(&order.to, order.data.iter().map(ToString::to_string).collect()));
        }
    }
}

/// Returns whether the last healthy file of a unit in an update is sticky.
fn may_revert_to_sticky(cluster: &ClusterView, unit: &UnitName) -> bool {
    std::iter::once(unit.clone()).chain(unit.template()).any(|owner| {
        cluster.units.get(&owner).and_then(|record| record.latest().update.as_deref()).is_some_and(
            |request| {
                let stable = stable_version(request, cluster.updates.get(&owner));
                request.previous.iter().any(|version| version.id == stable && version.options.is_sticky())
            },
        )
    })
}

/// Removes from the homes what users have asked to forget, and the homes of units that have given up their data.
fn forget_data<'a>(cluster: &'a ClusterView, changes: &mut BTreeMap<&'a UnitName, Option<Home>>) {
    for (unit, home) in &cluster.homes {
        let is_forgotten = |place: &Home| cluster.data_to_forget.get(unit) == Some(&place.machine);
        let unused = if is_forgotten(home) { unused_data(cluster, unit) } else { BTreeSet::new() };
        let has_forgotten_part =
            !unused.is_empty() || home.earlier.iter().chain(&home.set_aside).any(is_forgotten);
        // A unit may have been submitted again since it was destroyed.
        let is_abandoned = !is_home_in_use(cluster, unit)
            || !cluster.machines.contains_key(&home.machine) && !has_forgotten_part;
        // Without its home, the unit could start on an older copy.
        let is_abandoned = is_abandoned && home.earlier.is_empty();
        if is_free_to_move(cluster, unit) && cluster.units[unit].options.gives_up_data()
            || is_forgotten(home) && is_abandoned
        {
            changes.insert(unit, None);
        } else if has_forgotten_part
            && let Some(next) = changes.entry(unit).or_insert_with(|| Some(home.clone()))
        {
            next.data = &next.data - &unused;
            next.group_data.values_mut().for_each(|data| *data = &*data - &unused);
            next.group_data.retain(|_, data| !data.is_empty());
            next.earlier.retain(|place| !is_forgotten(place));
            next.not_copied_from.take_if(|id| cluster.data_to_forget.get(unit) == Some(id));
            next.set_aside.retain(|place| !is_forgotten(place));
        }
    }
}

/// Returns the units whose request is fulfilled or impossible, given all `placements` that the planner wants.
pub fn handled_moves(cluster: &ClusterView, placements: &NewPlacements<'_>) -> Vec<UnitName> {
    let is_handled = |(unit, target): &(&UnitName, &MachineId)| {
        group_members(&cluster.units, unit).iter().all(|member| placements.get(member) != Some(target))
    };
    requested_moves(cluster)
        .filter(is_handled)
        .chain(&cluster.data_to_forget)
        .map(|(unit, _)| unit.clone())
        .collect()
}
