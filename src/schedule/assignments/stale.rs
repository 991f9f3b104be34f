//! Decides what becomes of an assignment on a machine where its unit is no longer placed.

use muster_base::ids::{MachineId, UnitName};
use muster_cluster::{ClusterView, DownCause, Health};
use muster_model::records::unit::{
    AssignmentRecord, DesiredUnitState, PartitionPolicy, UnitJobType, UnitRecord,
};
use muster_model::unitfile::trigger::is_trigger_unit;

use crate::conditions::{awaits_conditions, is_stranded};
use crate::placement::planner::claims;
use crate::workloads::move_trials::way_back;

/// Action for an assignment that names a machine on which the unit should no longer run.
pub(super) enum StaleAssignmentAction {
    Write(Box<AssignmentRecord>),
    Delete,
    /// Delete the assignment once a linearizable read confirms that the machine reports no state for the unit.
    DeleteIfUnreported,
    Keep,
}

/// Returns whether a moving unit may keep running on its old machine until it is healthy on the new one.
///
/// The unit must allow an overlap, and its desired state must be `launched`. A finished oneshot service also qualifies while it runs
/// again, for example because its timer fired.
fn may_run_during_move(
    cluster: &ClusterView,
    (unit, from): (&UnitName, &MachineId),
    record: &UnitRecord,
    to: &MachineId,
) -> bool {
    let is_mid_run = |id: &MachineId| cluster.starting.contains(&(unit.clone(), id.clone()));
    let is_triggered =
        || cluster.is_finished(unit) && cluster.running.get(unit).is_some_and(|on| on.iter().any(is_mid_run));
    let may_overlap =
        record.may_overlap() || record.is_lone_worker() && could_not_stop_first(cluster, (unit, from), to);
    may_overlap && (record.desired == DesiredUnitState::Launched || is_triggered())
}

/// Returns whether a unit starts on machine `to` without waiting for its copy on `id`, because that machine is or was absent.
/// The old copy is then all that is left if the new one fails.
fn could_not_stop_first(cluster: &ClusterView, (unit, id): (&UnitName, &MachineId), to: &MachineId) -> bool {
    let launched =
        |id| cluster.assignment(id, unit).filter(|assigned| assigned.desired == DesiredUnitState::Launched);
    launched(id).is_some_and(|old| {
        !cluster.machines.contains_key(id) || old.moved_to.as_ref() == Some(to) && launched(to).is_some()
    })
}

/// Returns whether `unit` must stay loaded on machine `id` so that a timer, path or socket unit can activate it. The
/// scheduler does not know which unit a timer activates. It therefore checks whether `MachineOf=` links `unit` to any
/// timer, path or socket unit that runs on the machine.
fn is_needed_for_activation(
    cluster: &ClusterView,
    id: &MachineId,
    unit: &UnitName,
    assigned: Option<&AssignmentRecord>,
) -> bool {
    let follows = |one: &UnitName, other: &UnitName| {
        cluster.units.get(one).is_some_and(|record| record.options.machine_of.contains(other))
    };
    // Keep the unit only if its assignment reflects the latest user request, so that a stop still takes effect.
    let is_current = assigned
        .zip(cluster.units.get(unit))
        .is_some_and(|(assigned, record)| assigned.unit_generation == record.generation);
    let mut triggers = cluster.running.iter().filter(|(other, on)| is_trigger_unit(other) && on.contains(id));
    is_current && triggers.any(|(trigger, _)| follows(unit, trigger) || follows(trigger, unit))
}

/// Returns the assignment that removes a unit from a machine.
fn assignment_to_remove_unit(current: Option<&AssignmentRecord>) -> AssignmentRecord {
    let (desired, job_type) = (DesiredUnitState::Inactive, UnitJobType::Start);
    match current {
        Some(current) => AssignmentRecord {
            desired,
            job_type,
            moved_to: None,
            may_be_triggered: false,
            conditions: None,
            ..current.clone()
        },
        None => AssignmentRecord {
            hash: String::new(),
            desired,
            generation: 0,
            unit_generation: 0,
            job_type,
            stop_seconds: None,
            previous_stop_seconds: None,
            may_be_triggered: false,
            ask: false,
            drains_with: Vec::new(),
            is_surge: false,
            drain_ms: None,
            restart: 0,
            version: None,
            conditions: None,
            moved_to: None,
            sticky: false,
            moves: None,
            is_home: false,
        },
    }
}

/// Returns whether removing the copy of a unit that has no new machine yet causes no downtime.
fn is_useless_while_pending(
    cluster: &ClusterView,
    id: &MachineId,
    (unit, record): (&UnitName, &UnitRecord),
    assigned: Option<&AssignmentRecord>,
) -> bool {
    let status = cluster.copy(unit, id);
    let cannot_install = status.has_error
        && status.health == Health::Down(DownCause::Inactive)
        && cluster.outdated_files.contains(&(unit.clone(), id.clone()));
    // The store keeps no replaced file for a machine, so such a copy might never start.
    cannot_install && assigned.is_some_and(|assigned| assigned.hash != record.hash)
        || record.desired == DesiredUnitState::Loaded
            && !is_needed_for_activation(cluster, id, unit, assigned)
}

/// Decides whether to update, delete or keep a unit's assignment on a machine from which the unit must be removed.
pub(super) fn stale_assignment_action(
    cluster: &ClusterView,
    id: &MachineId,
    unit: &UnitName,
    assigned: Option<&AssignmentRecord>,
) -> StaleAssignmentAction {
    if cluster.unreadable_units.contains(unit) {
        return StaleAssignmentAction::Keep;
    }
    let revoked = || assignment_to_remove_unit(assigned);
    let is_leaving =
        |old: &AssignmentRecord| old.moved_to.is_some() || old.desired == DesiredUnitState::Inactive;
    let machine = cluster.machines.get(id);
    let record = cluster.units.get(unit).filter(|record| record.desired > DesiredUnitState::Inactive);
    let has_stopped = machine.is_some_and(|machine| !machine.agent_stopped)
        && cluster.reported_by.get(unit).is_none_or(|machines| !machines.contains(id));
    let leaving = match record {
        // A global unit depends on the machine's metadata, which is unknown while the machine is absent. A stop does not,
        // and service discovery keeps the copy's address until the assignment shows it.
        Some(record) if record.options.global && machine.is_none() => match assigned {
            Some(assigned) if assigned.desired > record.desired => revoked(),
            _ => return StaleAssignmentAction::Keep,
        },
        // A scheduled job never keeps running during a move, because moving it ends the current run.
        Some(record) if record.options.job.is_scheduled() => revoked(),
        Some(_) if claims::is_preempted_on(cluster, unit, id) => revoked(),
        Some(_) if cluster.transfer_of(unit).is_some_and(|it| it.order.to != *id) => revoked(),
        Some(_) if cluster.move_failure(unit, id).is_some() => revoked(),
        Some(_) if cluster.is_stopped_by_condition(unit) || is_stranded(cluster, id, unit, assigned) => {
            revoked()
        }
        Some(record) if awaits_conditions(cluster, unit, record) => return StaleAssignmentAction::Keep,
        Some(record) if !record.options.global => {
            let placed =
                cluster.placements.get(unit).and_then(|it| Some((it.generation, it.machine.as_ref()?)));
            match placed {
                // Prefer a brief overlap of two copies to downtime, if the unit allows it.
                Some((generation, to)) if may_run_during_move(cluster, (unit, id), record, to) => {
                    let (desired, moved_to) = (DesiredUnitState::Launched, Some(to.clone()));
                    AssignmentRecord { desired, generation, moved_to, ..revoked() }
                }
                Some(_) => revoked(),
                None if has_stopped && assigned.is_some_and(is_leaving) => revoked(),
                None if is_useless_while_pending(cluster, id, (unit, record), assigned) => revoked(),
                None => return StaleAssignmentAction::Keep,
            }
        }
        _ => revoked(),
    };
    // The assignment keeps a reboot waiting while the unit may have to return.
    if !has_stopped || way_back(cluster, unit) == Some(id) {
        return StaleAssignmentAction::Write(Box::new(leaving));
    }
    let is_guarded = assigned.is_some_and(|assigned| assigned.stop_seconds.is_some())
        || record.is_some_and(|record| record.on_partition == PartitionPolicy::Stop);
    // Revoke the assignment of an `OnPartition=stop` unit before deleting it. The machine may be starting the unit right
    // now without having reported a state.
    match assigned {
        _ if !is_guarded => StaleAssignmentAction::Delete,
        Some(assigned) if assigned.desired == DesiredUnitState::Inactive => {
            StaleAssignmentAction::DeleteIfUnreported
        }
        _ => StaleAssignmentAction::Write(Box::new(revoked())),
    }
}
