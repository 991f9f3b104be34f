//! Computes the assignments, which tell each machine what to do with each unit. This pure computation runs after the
//! placements from [`plan`](super::plan()) have been written.
//!
//! Agents act only on assignments. To remove a unit from a machine, the scheduler therefore keeps an assignment there
//! until the unit is gone.

use std::cell::{LazyCell, OnceCell};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::ids::{MachineId, UnitName};
use crate::model::partition;
use crate::model::trigger::is_trigger;
use crate::model::unit::{AssignmentRecord, DesiredUnitState, PartitionPolicy, UnitJobType, UnitRecord};

use super::cluster::ClusterState;
use super::constraints::{self, UnitConstraints, UnitsOnMachine};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AssignmentChange {
    pub machine: MachineId,
    pub unit: UnitName,
    /// The new assignment; `None` deletes it.
    pub record: Option<AssignmentRecord>,
    /// Conditions that a linearizable read must confirm before the change is written.
    pub evidence: Vec<StopEvidence>,
}

/// Evidence that a machine no longer runs a unit that it was instructed to stop.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StopEvidence {
    /// The machine is registered and reports no state for the unit. This proves that the unit is stopped, because a
    /// machine always writes a state before it starts an `OnPartition=stop` unit.
    NoUnitState(MachineId),
    /// The machine's lease key has been missing for longer than the unit takes to stop.
    NoLeaseGuard(MachineId),
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AssignmentChanges {
    /// Changes to write now, sorted by machine and unit.
    pub now: Vec<AssignmentChange>,
    /// `OnPartition=stop` units that cannot start until they have stopped on their previous machine. Each value has that
    /// machine and, if known, the maximum remaining wait.
    pub waiting_for_stop: BTreeMap<UnitName, (MachineId, Option<Duration>)>,
}

/// Decision about an assignment that remains on a machine where the unit is no longer placed.
enum StaleAssignmentAction {
    Write(AssignmentRecord),
    Delete,
    /// Delete the assignment once a linearizable read confirms that the machine reports no state for the unit.
    DeleteIfUnreported,
    Keep,
}

type DesiredAssignments<'a> = BTreeMap<(&'a MachineId, &'a UnitName), AssignmentRecord>;

/// Returns the changes that bring all assignments up to date.
pub fn plan_assignments(cluster: &ClusterState) -> AssignmentChanges {
    let wanted = desired_assignments(cluster);
    let assigned =
        cluster.assignments.iter().flat_map(|(id, units)| units.keys().map(move |unit| (id, unit)));
    let reported =
        cluster.reported.iter().flat_map(|(unit, machines)| machines.iter().map(move |id| (id, unit)));
    let all = wanted.keys().copied().chain(assigned).chain(reported).collect();
    diff_assignments(cluster, &wanted, all)
}

/// Like [`plan_assignments`], but only for `units`. Returns `None` if other units may be affected.
pub fn plan_assignments_for<'a>(
    cluster: &'a ClusterState,
    units: impl Iterator<Item = &'a UnitName>,
) -> Option<AssignmentChanges> {
    let (mut wanted, mut all) = (DesiredAssignments::new(), BTreeSet::new());
    let triggered = OnceCell::new();
    for unit in units {
        let record = cluster.units.get(unit).filter(|record| record.desired > DesiredUnitState::Inactive);
        let assigned =
            cluster.assignments.iter().filter(|(_, units)| units.contains_key(unit)).map(|(id, _)| id);
        all.extend(assigned.chain(cluster.reported.get(unit).into_iter().flatten()).map(|id| (id, unit)));
        // These cases affect other units: a socket brings its service template along, and a timer, path or socket can
        // change its target's `triggered` flag.
        if is_trigger(unit) || unit.is_template() || cluster.unreadable.contains(unit) {
            return None;
        }
        let Some(record) = record else { continue };
        if record.options.global {
            return None;
        }
        let placement = cluster.schedule.get(unit);
        if let Some((placement, id)) =
            placement.and_then(|placement| Some((placement, placement.machine.as_ref()?)))
        {
            wanted.insert(
                (id, unit),
                placed_assignment(cluster, unit, record, placement.generation, &triggered),
            );
            all.insert((id, unit));
        }
    }
    Some(diff_assignments(cluster, &wanted, all))
}

/// Returns the changes that turn the stored assignments into `wanted`, for the machine and unit pairs in `all`. For each
/// of its units, `all` must include every machine on which the unit is wanted, assigned or reported.
fn diff_assignments(
    cluster: &ClusterState,
    wanted: &DesiredAssignments<'_>,
    all: BTreeSet<(&MachineId, &UnitName)>,
) -> AssignmentChanges {
    let mut changes = AssignmentChanges::default();
    let machines_by_unit = LazyCell::new(|| {
        let mut by_unit: BTreeMap<&UnitName, Vec<&MachineId>> = BTreeMap::new();
        all.iter().for_each(|(id, unit)| by_unit.entry(unit).or_default().push(id));
        by_unit
    });
    let mut change = |(id, unit): (&MachineId, &UnitName)| {
        let before = cluster.assignments.get(id).and_then(|units| units.get(unit)).map(Option::as_ref);
        let mut evidence = Vec::new();
        let record = match wanted.get(&(id, unit)) {
            // Keep an absent machine's assignment: it records what may still run there. It is updated when the machine
            // returns.
            Some(_) if before.flatten().is_some() && !cluster.machines.contains_key(id) => {
                return None;
            }
            Some(record) => Some(match before.flatten() {
                Some(before) => record.clone().with_previous_stop_time(before),
                None => record.clone(),
            }),
            None => match stale_assignment_action(cluster, id, unit, before.flatten()) {
                StaleAssignmentAction::Write(record) => Some(record),
                StaleAssignmentAction::Delete => None,
                StaleAssignmentAction::DeleteIfUnreported => {
                    evidence.push(StopEvidence::NoUnitState(id.clone()));
                    None
                }
                StaleAssignmentAction::Keep => return None,
            },
        };
        let is_unchanged = match (&record, before) {
            (Some(record), Some(before)) => before.is_some_and(|before| before == record),
            (record, before) => record.is_none() && before.is_none(),
        };
        if is_unchanged {
            return None;
        }
        let is_start = record.as_ref().is_some_and(|record| {
            record.stop_within.is_some()
                && record.desired > DesiredUnitState::Inactive
                && record.moved_to.is_none()
        });
        if is_start {
            for other in machines_by_unit[unit].iter().copied().filter(|other| *other != id) {
                match stop_status(cluster, other, unit) {
                    StopStatus::Stopped => {}
                    StopStatus::StoppedIf(proof) => evidence.push(proof),
                    StopStatus::MayRunFor(time) => {
                        changes.waiting_for_stop.insert(unit.clone(), (other.clone(), time));
                        return None;
                    }
                }
            }
        }
        Some(AssignmentChange { machine: id.clone(), unit: unit.clone(), record, evidence })
    };
    let now = all.iter().copied().filter_map(&mut change).collect();
    AssignmentChanges { now, ..changes }
}

/// Whether a machine has stopped an `OnPartition=stop` unit.
enum StopStatus {
    Stopped,
    /// The unit has stopped if the store confirms this evidence.
    StoppedIf(StopEvidence),
    /// The unit may still be running, for at most the given time. `None` means that there is no bound, so the machine
    /// must report the stop.
    MayRunFor(Option<Duration>),
}

fn stop_status(cluster: &ClusterState, id: &MachineId, unit: &UnitName) -> StopStatus {
    let assigned = cluster.assignments.get(id).and_then(|units| units.get(unit));
    let is_reported = cluster.reported.get(unit).is_some_and(|machines| machines.contains(id));
    let Some(assigned) = assigned else {
        return if is_reported { StopStatus::MayRunFor(None) } else { StopStatus::Stopped };
    };
    let is_gone = cluster.machines.get(id).is_some_and(|machine| !machine.agent_stopped) && !is_reported;
    // Until its assignment says to stop, the machine may start the unit again.
    let is_revoked = assigned.as_ref().is_some_and(|assigned| assigned.desired == DesiredUnitState::Inactive);
    if is_gone && is_revoked {
        return StopStatus::StoppedIf(StopEvidence::NoUnitState(id.clone()));
    }
    let limit = assigned.as_ref().and_then(|assigned| {
        Some(Duration::from_secs(assigned.max_stop_seconds()?) + partition::STOP_GRACE_PERIOD)
    });
    match (limit, cluster.unguarded.get(id)) {
        (Some(limit), Some(since)) if since >= &limit && is_revoked => {
            StopStatus::StoppedIf(StopEvidence::NoLeaseGuard(id.clone()))
        }
        (Some(limit), Some(since)) => StopStatus::MayRunFor(Some(limit.saturating_sub(*since))),
        // The machine has a lease guard, or the unit is not bound to one.
        _ => StopStatus::MayRunFor(None),
    }
}

/// Returns the assignments that follow from the placements and global units.
fn desired_assignments(cluster: &ClusterState) -> DesiredAssignments<'_> {
    let rules: BTreeMap<&UnitName, UnitConstraints<'_>> =
        cluster.wanted_units().map(|(unit, record)| (unit, UnitConstraints::new(&record.options))).collect();
    let mut wanted = BTreeMap::new();
    let triggered = OnceCell::new();
    let mut residents: BTreeMap<&MachineId, UnitsOnMachine<'_>> = BTreeMap::new();
    for (unit, record) in cluster.wanted_units().filter(|(_, record)| !record.options.global) {
        let Some(placement) = cluster.schedule.get(unit) else { continue };
        let Some(id) = &placement.machine else { continue };
        wanted.insert((id, unit), placed_assignment(cluster, unit, record, placement.generation, &triggered));
        let template = record.template.as_ref().and_then(|template| cluster.units.get_key_value(template));
        if let Some((template, record)) = template {
            let assigned = new_assignment(record, record.generation);
            wanted.insert((id, template), AssignmentRecord { desired: DesiredUnitState::Loaded, ..assigned });
        }
        if let Some(rules) = rules.get(unit) {
            residents.entry(id).or_default().insert(unit, rules);
        }
    }
    let globals: UnitsOnMachine<'_> =
        rules.iter().filter(|(_, rules)| rules.options.global).map(|(unit, rules)| (*unit, rules)).collect();
    if globals.is_empty() {
        return wanted;
    }
    let no_units = UnitsOnMachine::new();
    for (id, machine) in &cluster.machines {
        let placed_here = residents.get(id).unwrap_or(&no_units);
        for unit in constraints::global_units_on(id, machine, placed_here, &globals).into_keys() {
            if let Some((unit, record)) = cluster.units.get_key_value(unit) {
                wanted.insert((id, unit), new_assignment(record, record.generation));
            }
        }
    }
    wanted
}

/// Builds a unit's assignment for the machine on which the unit is placed. `triggered` holds the lazily computed result
/// of [`triggered_units`].
fn placed_assignment(
    cluster: &ClusterState,
    unit: &UnitName,
    record: &UnitRecord,
    generation: u64,
    triggered: &OnceCell<BTreeSet<UnitName>>,
) -> AssignmentRecord {
    let assigned = new_assignment(record, generation);
    // A finished unit stays loaded, and must not start again after a reboot.
    let desired = if cluster.is_finished(unit) { DesiredUnitState::Loaded } else { assigned.desired };
    let triggered = desired == DesiredUnitState::Loaded
        && assigned.stop_within.is_some()
        && triggered.get_or_init(|| triggered_units(cluster)).contains(unit);
    AssignmentRecord { desired, triggered, ..assigned }
}

/// Returns the units that a started timer, path or socket may activate. The scheduler does not read `Unit=` from unit
/// files, so it assumes the service of the same name and all units linked by `MachineOf=`.
fn triggered_units(cluster: &ClusterState) -> BTreeSet<UnitName> {
    let is_launched_trigger = |unit: &UnitName| {
        is_trigger(unit)
            && cluster.units.get(unit).is_some_and(|record| record.desired == DesiredUnitState::Launched)
    };
    let mut units = BTreeSet::new();
    for (unit, record) in cluster.wanted_units() {
        if is_launched_trigger(unit) {
            units.extend(record.options.machine_of.iter().cloned());
            units.extend(format!("{}.service", unit.stem()).parse::<UnitName>());
        } else if record.options.machine_of.iter().any(is_launched_trigger) {
            units.insert(unit.clone());
        }
    }
    units
}

fn new_assignment(record: &UnitRecord, generation: u64) -> AssignmentRecord {
    AssignmentRecord {
        hash: record.hash.clone(),
        desired: record.desired,
        generation,
        request: record.generation,
        verb: record.verb,
        stop_within: record.stop_within.filter(|_| record.partition == PartitionPolicy::Stop),
        earlier: None,
        triggered: false,
        moved_to: None,
    }
}

/// Returns whether a unit that is moving may keep running on its old machine until it has started on the new machine. A
/// finished oneshot service qualifies too, while a timer, path or socket is running it again.
fn may_run_during_move(cluster: &ClusterState, unit: &UnitName, record: &UnitRecord) -> bool {
    let is_mid_run = |id: &MachineId| cluster.starting.contains(&(unit.clone(), id.clone()));
    let is_triggered =
        || cluster.is_finished(unit) && cluster.running.get(unit).is_some_and(|on| on.iter().any(is_mid_run));
    record.partition == PartitionPolicy::Keep
        && (record.desired == DesiredUnitState::Launched || is_triggered())
}

/// Returns whether `unit` must stay loaded on machine `id`, because a timer, path or socket that runs there may activate
/// it. This is assumed if either of the two units names the other in `MachineOf=`.
fn is_needed_by_trigger(
    cluster: &ClusterState,
    id: &MachineId,
    unit: &UnitName,
    assigned: Option<&AssignmentRecord>,
) -> bool {
    let follows = |one: &UnitName, other: &UnitName| {
        cluster.units.get(one).is_some_and(|record| record.options.machine_of.contains(other))
    };
    // A later request, such as a stop, must still take effect.
    let is_current = assigned
        .zip(cluster.units.get(unit))
        .is_some_and(|(assigned, record)| assigned.request == record.generation);
    let mut triggers = cluster.running.iter().filter(|(other, on)| is_trigger(other) && on.contains(id));
    is_current && triggers.any(|(trigger, _)| follows(unit, trigger) || follows(trigger, unit))
}

/// Returns the assignment that removes a unit from a machine.
fn revoked_assignment(current: Option<&AssignmentRecord>) -> AssignmentRecord {
    let (desired, verb) = (DesiredUnitState::Inactive, UnitJobType::Start);
    match current {
        Some(current) => {
            AssignmentRecord { desired, verb, moved_to: None, triggered: false, ..current.clone() }
        }
        None => AssignmentRecord {
            hash: String::new(),
            desired,
            generation: 0,
            request: 0,
            verb,
            stop_within: None,
            earlier: None,
            triggered: false,
            moved_to: None,
        },
    }
}

/// Decides whether to update, delete or keep a unit's assignment on a machine from which the unit must be removed.
fn stale_assignment_action(
    cluster: &ClusterState,
    id: &MachineId,
    unit: &UnitName,
    assigned: Option<&AssignmentRecord>,
) -> StaleAssignmentAction {
    if cluster.unreadable.contains(unit) {
        return StaleAssignmentAction::Keep;
    }
    let revoked = || revoked_assignment(assigned);
    let machine = cluster.machines.get(id);
    let record = cluster.units.get(unit).filter(|record| record.desired > DesiredUnitState::Inactive);
    let leaving = match record {
        // A global unit depends on the machine's metadata, which is unknown while the machine is absent.
        Some(record) if record.options.global && machine.is_none() => return StaleAssignmentAction::Keep,
        Some(record) if !record.options.global => {
            match cluster
                .schedule
                .get(unit)
                .and_then(|placement| Some((placement, placement.machine.as_ref()?)))
            {
                // Prefer a brief overlap of two copies to downtime, if the unit allows it.
                Some((placement, to)) if may_run_during_move(cluster, unit, record) => AssignmentRecord {
                    desired: DesiredUnitState::Launched,
                    generation: placement.generation,
                    moved_to: Some(to.clone()),
                    ..revoked()
                },
                Some(_) => revoked(),
                // The unit has no new machine yet, but it does not need to run.
                None if record.desired == DesiredUnitState::Loaded
                    && !is_needed_by_trigger(cluster, id, unit, assigned) =>
                {
                    revoked()
                }
                None => return StaleAssignmentAction::Keep,
            }
        }
        _ => revoked(),
    };
    let has_stopped = machine.is_some_and(|machine| !machine.agent_stopped)
        && cluster.reported.get(unit).is_none_or(|machines| !machines.contains(id));
    if !has_stopped {
        return StaleAssignmentAction::Write(leaving);
    }
    let is_guarded = assigned.is_some_and(|assigned| assigned.stop_within.is_some())
        || record.is_some_and(|record| record.partition == PartitionPolicy::Stop);
    // Revoke the assignment of an `OnPartition=stop` unit before deleting it. The machine may be starting the unit right
    // now without having reported a state.
    match assigned {
        _ if !is_guarded => StaleAssignmentAction::Delete,
        Some(assigned) if assigned.desired == DesiredUnitState::Inactive => {
            StaleAssignmentAction::DeleteIfUnreported
        }
        _ => StaleAssignmentAction::Write(revoked()),
    }
}

#[cfg(test)]
#[path = "assignments_test.rs"]
mod tests;
