//! Computes the assignments, which tell each machine what to do with each unit. This pure computation runs after the
//! placements from [`plan`](super::plan()) have been written.
//!
//! Agents act only on assignments. To remove a unit from a machine, the scheduler therefore keeps an assignment there
//! until the unit is gone.

mod dependencies;
mod reboots;
mod stale;
mod stop_evidence;

use std::cell::{LazyCell, OnceCell};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use muster_base::ids::{MachineId, UnitName};
use muster_cluster::{ClusterView, CopyKey, DownCause, Health};
use muster_model::groups::group_members;
use muster_model::options::UnitPatterns;
use muster_model::records::conditions::ConditionState;
use muster_model::records::unit::{
    AssignmentRecord, DesiredUnitState, PartitionPolicy, PlacementRecord, UnitRecord,
};
use muster_model::records::update::{GlobalCopy, is_surge_replica};
use muster_model::unitfile::trigger::is_trigger_unit;

use super::conditions::{ConditionStep, current_permit, gate_assignment};
use super::placement::planner::claims::StartResourceCheck;
use super::placement::planner::constraints::{global_unit_copies, unmet_machine_constraint};
use super::placement::planner::homes::{awaits_home_on, home_of, moves_at};
use super::round::Round;
use super::workloads::jobs::assignment_for_scheduled_job;
use dependencies::{handler_assignments, hold_back_dependents, tie_stops};
use stale::{StaleAssignmentAction, stale_assignment_action};
use stop_evidence::{StopStatus, stop_status};

pub(crate) use reboots::machine_withdrawals;
pub(crate) use stop_evidence::StopEvidence;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct AssignmentChange {
    pub machine: MachineId,
    pub unit: UnitName,
    /// The new assignment; `None` deletes it.
    pub record: Option<AssignmentRecord>,
    /// Evidence that the unit has stopped on the machines that ran it before. A linearizable read must confirm each item
    /// before this change is written.
    pub stop_evidence: Vec<StopEvidence>,
}

impl AssignmentChange {
    fn key(&self) -> CopyKey {
        (self.unit.clone(), self.machine.clone())
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct AssignmentChanges {
    /// Changes to write now, sorted by machine and unit.
    pub to_write: Vec<AssignmentChange>,
    /// `OnPartition=stop` units that cannot start until they have stopped on their previous machine. Each value has that
    /// machine and, if known, the maximum remaining wait.
    pub waiting_for_stop: BTreeMap<UnitName, (MachineId, Option<Duration>)>,
}

type DesiredAssignments<'a> = BTreeMap<(&'a MachineId, &'a UnitName), AssignmentRecord>;

/// Returns the changes that bring all assignments up to date.
pub(crate) fn plan_assignments(cluster: &ClusterView, round: &Round) -> AssignmentChanges {
    let wanted = desired_assignments(cluster, round);
    let assigned =
        cluster.assignments.iter().flat_map(|(id, units)| units.keys().map(move |unit| (id, unit)));
    let reported =
        cluster.reported_by.iter().flat_map(|(unit, machines)| machines.iter().map(move |id| (id, unit)));
    let pairs = wanted.keys().copied().chain(assigned).chain(reported).collect();
    diff_assignments(cluster, round, &wanted, pairs)
}

/// Returns the changes that bring the assignments of `units` up to date. Returns `None` if other units may be affected,
/// so that [`plan_assignments`] is needed.
pub(crate) fn plan_assignments_for_units<'a>(
    cluster: &'a ClusterView,
    round: &Round,
    units: impl Iterator<Item = &'a UnitName>,
) -> Option<AssignmentChanges> {
    let (mut wanted, mut pairs) = (DesiredAssignments::new(), BTreeSet::new());
    let triggered = OnceCell::new();
    for unit in units {
        let record = cluster.units.get(unit).filter(|record| record.desired > DesiredUnitState::Inactive);
        let assigned =
            cluster.assignments.iter().filter(|(_, units)| units.contains_key(unit)).map(|(id, _)| id);
        pairs
            .extend(assigned.chain(cluster.reported_by.get(unit).into_iter().flatten()).map(|id| (id, unit)));
        // Changes to triggers and templates affect other units: a socket needs its service template on the same
        // machine, and a timer, path or socket can change its target's `triggered` flag.
        if is_trigger_unit(unit) || unit.is_template() || cluster.unreadable_units.contains(unit) {
            return None;
        }
        let Some(record) = record else { continue };
        // Scheduled jobs are planned only when all units are planned.
        let was_job = cluster.placements.get(unit).is_some_and(|placement| placement.job.is_some());
        if record.options.global || record.options.job.is_scheduled() || was_job {
            return None;
        }
        let placement = cluster.placements.get(unit);
        if let Some((placement, id)) =
            placement.and_then(|placement| Some((placement, placement.machine.as_ref()?)))
        {
            wanted.extend(
                assignment_for_placement(cluster, unit, record, placement, &triggered)
                    .map(|it| ((id, unit), it)),
            );
            pairs.insert((id, unit));
        }
    }
    Some(diff_assignments(cluster, round, &wanted, pairs))
}

/// Compares the stored assignments with `wanted` and returns the necessary changes. Only the (machine, unit) pairs in
/// `pairs` are compared. If a unit appears in `pairs`, it must be paired with every machine that should run it, has an
/// assignment for it, or reports a state for it.
fn diff_assignments(
    cluster: &ClusterView,
    round: &Round,
    wanted: &DesiredAssignments<'_>,
    pairs: BTreeSet<(&MachineId, &UnitName)>,
) -> AssignmentChanges {
    let mut changes = AssignmentChanges::default();
    let machines_by_unit = LazyCell::new(|| {
        let mut by_unit: BTreeMap<&UnitName, Vec<&MachineId>> = BTreeMap::new();
        pairs.iter().for_each(|(id, unit)| by_unit.entry(unit).or_default().push(id));
        by_unit
    });
    let gate = StartResourceCheck::new(cluster);
    let mut change = |(id, unit): (&MachineId, &UnitName)| {
        let before = cluster.assignments.get(id).and_then(|units| units.get(unit)).map(Option::as_ref);
        let mut evidence = Vec::new();
        let desired = wanted.get(&(id, unit));
        let record = match desired {
            // Keep an absent machine's assignment: it records what may still run there. It is updated when the machine
            // returns. A removed machine has none, and a new one would stay for ever.
            Some(_) if !cluster.machines.contains_key(id) => return None,
            Some(record) => Some(match before.flatten() {
                Some(before) => record.clone().with_previous_stop_time(before),
                None => record.clone(),
            }),
            None => match stale_assignment_action(cluster, id, unit, before.flatten()) {
                StaleAssignmentAction::Write(record) => Some(*record),
                StaleAssignmentAction::Delete => None,
                StaleAssignmentAction::DeleteIfUnreported => {
                    evidence.push(StopEvidence::NoUnitState(id.clone()));
                    None
                }
                StaleAssignmentAction::Keep => Some(before.flatten()?.clone()),
            },
        };
        let record = record.map(|record| with_stop_rules(cluster, id, unit, record));
        let is_unchanged = before == record.as_ref().map(Some);
        if is_unchanged
            || awaits_home_on(cluster, unit, id)
            || desired.is_some_and(|record| must_wait(cluster, &gate, unit, id, record))
        {
            return None;
        }
        let is_start = record.as_ref().is_some_and(|record| {
            record.stop_seconds.is_some()
                && record.desired > DesiredUnitState::Inactive
                && record.moved_to.is_none()
        });
        if is_start {
            for other in machines_by_unit[unit].iter().copied().filter(|other| *other != id) {
                match stop_status(cluster, round, other, unit) {
                    StopStatus::Stopped => {}
                    StopStatus::StoppedIf(proof) => evidence.push(proof),
                    StopStatus::MayRunFor(time) => {
                        changes.waiting_for_stop.insert(unit.clone(), (other.clone(), time));
                        return None;
                    }
                }
            }
        }
        Some(AssignmentChange { machine: id.clone(), unit: unit.clone(), record, stop_evidence: evidence })
    };
    let mut to_write: Vec<_> = pairs.iter().copied().filter_map(&mut change).collect();
    tie_stops(cluster, &mut to_write);
    hold_back_dependents(cluster, &mut to_write);
    AssignmentChanges { to_write, ..changes }
}

/// Adds to `record` how the agent must stop the unit.
fn with_stop_rules(
    cluster: &ClusterView,
    id: &MachineId,
    unit: &UnitName,
    record: AssignmentRecord,
) -> AssignmentRecord {
    let may_ask = record.ask || cluster.machines.contains_key(id);
    let stored = cluster.assignment(id, unit).filter(|_| record.desired != DesiredUnitState::Launched);
    let drains_with = stored.map(|stored| stored.drains_with.clone()).unwrap_or_default();
    AssignmentRecord { ask: may_ask && !must_stop_at_once(cluster, id, unit, &record), drains_with, ..record }
}

/// Returns whether a stop on machine `id` must not wait for a permit or a drain.
fn must_stop_at_once(
    cluster: &ClusterView,
    id: &MachineId,
    unit: &UnitName,
    record: &AssignmentRecord,
) -> bool {
    is_stopped_by_run_while(cluster, unit, record) || is_superseded(cluster, id, unit)
}

/// Returns whether a unit that must not run twice has been started elsewhere, as after the loss of machine `id`.
fn is_superseded(cluster: &ClusterView, id: &MachineId, unit: &UnitName) -> bool {
    let is_exclusive = cluster.units.get(unit).is_some_and(|record| !record.may_overlap());
    is_exclusive
        && cluster
            .placed_elsewhere(unit, id)
            .and_then(|placed| cluster.assignment(placed, unit))
            .is_some_and(|assigned| assigned.desired == DesiredUnitState::Launched)
}

/// A unit without `RunWhile=` also counts as stopped while it waits for its start, but an earlier process may still serve.
fn is_stopped_by_run_while(cluster: &ClusterView, unit: &UnitName, record: &AssignmentRecord) -> bool {
    let is_stopped = cluster.is_stopped_by_condition(unit)
        || record.conditions.as_ref().is_some_and(|state| state.stopped);
    let versions = || cluster.units.get(unit).into_iter().flat_map(UnitRecord::versions);
    is_stopped
        && versions()
            .flat_map(|version| &version.options.conditions)
            .any(|options| !options.run_while.is_empty())
}

/// Returns whether `record` must not be written to machine `id` yet.
fn must_wait(
    cluster: &ClusterView,
    gate: &StartResourceCheck<'_>,
    unit: &UnitName,
    id: &MachineId,
    record: &AssignmentRecord,
) -> bool {
    let is_new_file = cluster.assignment(id, unit).is_some_and(|before| before.hash != record.hash);
    gate.must_delay_start(id, unit, record)
        || is_new_file && is_excluded_from(cluster, unit, id, record)
        || (record.sticky || cluster.units.get(unit).is_some_and(UnitRecord::is_lone_worker))
            && is_running_elsewhere(cluster, unit, id)
}

/// Returns whether a placed unit that is new to machine `id` has yet to stop on another one that reports.
fn is_running_elsewhere(cluster: &ClusterView, unit: &UnitName, id: &MachineId) -> bool {
    let is_alive = |health: Health| {
        health.is_active()
            || matches!(
                health,
                Health::Starting(_) | Health::Down(DownCause::Stopping | DownCause::Restarting)
            )
    };
    let mut copies = cluster.copies.get(unit).into_iter().flatten();
    cluster.placements.get(unit).is_some_and(|placement| placement.machine.as_ref() == Some(id))
        && cluster.assignment(id, unit).is_none_or(|stored| stored.desired == DesiredUnitState::Inactive)
        && copies.any(|(other, status)| other != id && is_alive(status.health))
}

/// Returns whether `assignment` would run a file on a machine that the file's own options exclude. An update switches the
/// file first, and only the next plan moves the unit.
fn is_excluded_from(
    cluster: &ClusterView,
    unit: &UnitName,
    id: &MachineId,
    assignment: &AssignmentRecord,
) -> bool {
    let record =
        cluster.units.get(unit).filter(|record| record.hash == assignment.hash && !record.options.global);
    let Some((record, machine)) = record.zip(cluster.machines.get(id)) else { return false };
    let conflicts = UnitPatterns::new(&record.options.conflicts);
    let is_in_conflict = |other: &UnitName| {
        other != unit
            && conflicts.matches(other)
            && !cluster.is_finished(other)
            && cluster.placements.get(other).is_some_and(|placement| placement.machine.as_ref() == Some(id))
    };
    assignment.desired == DesiredUnitState::Launched
        && (unmet_machine_constraint(&record.options, id, machine).is_some()
            || !conflicts.is_empty() && cluster.assignments[id].keys().any(is_in_conflict))
}

/// Returns the assignments that follow from the placements and global units.
fn desired_assignments<'a>(cluster: &'a ClusterView, round: &Round) -> DesiredAssignments<'a> {
    // Sorting a list once is much faster than inserting its items into a map.
    let (mut wanted, mut has_globals) = (Vec::new(), false);
    let triggered = OnceCell::new();
    for (unit, record) in cluster.units_to_schedule() {
        if record.options.global {
            has_globals = true;
            continue;
        }
        let Some(placement) = cluster.placements.get(unit) else { continue };
        let Some(id) = &placement.machine else { continue };
        wanted.extend(
            assignment_for_placement(cluster, unit, record, placement, &triggered).map(|it| ((id, unit), it)),
        );
        let template =
            record.service_template.as_ref().and_then(|template| cluster.units.get_key_value(template));
        if let Some((template, record)) = template {
            let assigned = new_assignment(record, record.generation);
            wanted.push(((id, template), AssignmentRecord { desired: DesiredUnitState::Loaded, ..assigned }));
        }
    }
    if has_globals {
        for (id, unit) in global_unit_copies(cluster) {
            wanted.extend(global_assignment(cluster, round, id, unit).map(|it| ((id, unit), it)));
        }
    }
    // The last assignment of a unit counts, so a handler's own placement takes precedence.
    handler_assignments(cluster, &wanted).into_iter().chain(wanted).collect()
}

/// Builds the record that tells a unit's machine to load or start the unit. `triggered` caches the set of units that a
/// timer, path or socket may activate ([`triggered_units`]); it is computed on first use.
/// Returns `None` while a condition keeps the stored assignments as they are, or the unit's data is being copied.
fn assignment_for_placement(
    cluster: &ClusterView,
    unit: &UnitName,
    record: &UnitRecord,
    placement: &PlacementRecord,
    triggered: &OnceCell<BTreeSet<UnitName>>,
) -> Option<AssignmentRecord> {
    if cluster.is_stopped_for_transfer(unit) {
        return None;
    }
    let moves = placement
        .machine
        .as_ref()
        .filter(|_| record.options.is_sticky())
        .map(|id| moves_at(cluster, unit, id));
    let is_at_home = |sticky: &UnitName| {
        cluster.homes.contains_key(sticky) && home_of(cluster, sticky) == placement.machine.as_ref()
    };
    let is_home = match record.options.sticky {
        None if record.options.stays_with_data() => {
            group_members(&cluster.units, unit).into_iter().any(is_at_home)
        }
        _ => moves.is_some() && is_at_home(unit),
    };
    let assigned = AssignmentRecord { moves, is_home, ..new_assignment(record, placement.generation) };
    if record.options.job.is_scheduled() {
        return Some(assignment_for_scheduled_job(placement, assigned));
    }
    // A finished unit stays loaded, and must not start again after a reboot.
    let desired = if cluster.is_placement_finished(unit, record, placement) {
        DesiredUnitState::Loaded
    } else {
        assigned.desired
    };
    let triggered = desired == DesiredUnitState::Loaded
        && assigned.stop_seconds.is_some()
        && triggered.get_or_init(|| triggered_units(cluster)).contains(unit);
    let is_surge = is_surge_replica(&cluster.units, unit);
    let restart = placement.version.as_ref().map_or(0, |version| version.restart);
    gate_assignment(
        record,
        placement.conditions.as_deref(),
        AssignmentRecord { desired, may_be_triggered: triggered, is_surge, restart, ..assigned },
    )
}

/// Builds the assignment of a global unit. Conditions give each copy its own state and generation, which the stored
/// assignment holds.
fn global_assignment(
    cluster: &ClusterView,
    round: &Round,
    id: &MachineId,
    unit: &UnitName,
) -> Option<AssignmentRecord> {
    let stored = cluster.assignment(id, unit);
    let copy = GlobalCopy::new(&cluster.units[unit], stored);
    // A request that has arrived since the step was planned voids its permit.
    let is_due = |step: &&ConditionStep| {
        (&step.unit, step.global_on.as_ref()) == (unit, Some(id))
            && stored.is_some_and(|it| it.generation < step.generation)
            && current_permit(step.state.as_ref(), copy.record, step.generation).is_some()
    };
    if let Some(restart) = round.global_restarts.iter().find(is_due)
        && !round.held_copies.contains(&(unit.clone(), id.clone()))
    {
        return global_assignment_after_step(cluster, id, restart);
    }
    let (record, wanted) = (copy.record, new_global_assignment(copy));
    match stored.filter(|it| it.desired > DesiredUnitState::Inactive) {
        _ if record.options.conditions.is_none() => Some(wanted),
        Some(stored) => {
            gate_assignment(record, stored.conditions.as_deref(), wanted).or_else(|| Some(stored.clone()))
        }
        None => {
            gate_assignment(record, Some(&ConditionState { stopped: true, ..Default::default() }), wanted)
        }
    }
}

pub(super) fn global_assignment_after_step(
    cluster: &ClusterView,
    id: &MachineId,
    step: &ConditionStep,
) -> Option<AssignmentRecord> {
    let (record, stored) = (cluster.units.get(&step.unit)?, cluster.assignment(id, &step.unit)?);
    let unchanged = || AssignmentRecord { conditions: step.state.clone().map(Box::new), ..stored.clone() };
    let copy = GlobalCopy { generation: step.generation, ..GlobalCopy::new(record, Some(stored)) };
    let next = gate_assignment(copy.record, step.state.as_ref(), new_global_assignment(copy))
        .unwrap_or_else(unchanged);
    Some(with_stop_rules(cluster, id, &step.unit, next))
}

fn new_global_assignment(GlobalCopy { record, generation, version }: GlobalCopy<'_>) -> AssignmentRecord {
    let restart = version.as_ref().map_or(0, |version| version.restart);
    AssignmentRecord { restart, version, ..new_assignment(record, generation) }
}

/// Returns the units that a started timer, path or socket unit may activate. This is an estimate, because the scheduler
/// does not read unit files. For `backup.timer`, the result has `backup.service` and all units that `MachineOf=` links
/// to the timer.
fn triggered_units(cluster: &ClusterView) -> BTreeSet<UnitName> {
    let is_launched_trigger = |unit: &UnitName| {
        is_trigger_unit(unit)
            && cluster.units.get(unit).is_some_and(|record| record.desired == DesiredUnitState::Launched)
    };
    let mut units = BTreeSet::new();
    for (unit, record) in cluster.units_to_schedule() {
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
        unit_generation: record.generation,
        job_type: record.job_type,
        stop_seconds: record.stop_seconds.filter(|_| record.on_partition == PartitionPolicy::Stop),
        previous_stop_seconds: None,
        may_be_triggered: false,
        ask: false,
        drains_with: Vec::new(),
        is_surge: false,
        drain_ms: record.options.update.as_ref().and_then(|policy| policy.configured_drain_ms()),
        restart: 0,
        version: None,
        conditions: None,
        moved_to: None,
        sticky: record.options.stays_with_data(),
        moves: None,
        is_home: false,
    }
}

#[cfg(test)]
mod tests;
