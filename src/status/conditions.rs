//! Describes units that wait for a key, a heartbeat or another unit.

use jiff::Timestamp;

use muster_base::ids::{MachineId, UnitName};
use muster_model::records::conditions::{ConditionState, WaitKind};
use muster_model::records::unit::DesiredUnitState;

use super::view::ClusterView;

/// Time after which a wait for a heartbeat or unit counts as a problem.
const LONG_WAIT_SECONDS: u64 = 60;

/// Returns the scheduler's decision about a started unit on machine `id`.
pub fn condition_state<'a>(
    view: &'a ClusterView,
    unit: &UnitName,
    id: &MachineId,
) -> Option<&'a ConditionState> {
    let record = view.units.get(unit).filter(|it| it.options.conditions.is_some())?;
    match record.options.global {
        _ if record.desired != DesiredUnitState::Launched && !record.options.job.is_scheduled() => None,
        true => view.snapshot.assignments.valid(&(unit.clone(), id.clone()))?.conditions.as_deref(),
        false => {
            view.placements.get(unit).filter(|it| it.machine.as_ref() == Some(id))?.conditions.as_deref()
        }
    }
}

/// Returns the note of `muster unit ls` for a unit that waits, or cannot follow its keys yet.
pub fn condition_note(view: &ClusterView, unit: &UnitName, id: &MachineId) -> Option<String> {
    let state = condition_state(view, unit, id)
        .filter(|it| it.waits_for.is_some() || it.restart_pending || !it.obstacle.is_empty())?;
    let keeps_old_copy =
        state.waits_for.is_some() && !state.stopped && view.machine_running_unit(unit).is_some();
    Some(format!("{state}{}", if keeps_old_copy { "; the old copy keeps running" } else { "" }))
}

/// Returns whether a unit's wait is a problem, or `None` if the unit neither waits nor lacks a right.
pub fn is_wait_a_problem(
    view: &ClusterView,
    unit: &UnitName,
    id: &MachineId,
    now: Timestamp,
) -> Option<bool> {
    let state = condition_state(view, unit, id)?;
    let Some(wait) = &state.waits_for else {
        return (!state.restart_pending && !state.obstacle.is_empty()).then_some(true);
    };
    Some(match wait.kind {
        // With a permit, an old copy runs in place of the one that was asked for.
        WaitKind::Idle if state.permit.is_none() => false,
        WaitKind::Idle | WaitKind::Transient | WaitKind::Dependency => {
            wait.since.age_seconds(now) > LONG_WAIT_SECONDS
        }
        WaitKind::Error => true,
    })
}

/// Describes the wait with which the scheduler has answered the request `generation`. A global unit waits only if all its
/// copies do.
pub fn wait_after_request(
    view: &ClusterView,
    unit: &UnitName,
    generation: u64,
) -> Option<(WaitKind, String)> {
    let (machines, place) = match view.units.get(unit)?.options.global {
        true => (
            view.assigned_machines.get(unit)?.iter().filter(|id| view.machines.contains_key(*id)).collect(),
            "every eligible machine".into(),
        ),
        false => view.placed_on(unit).map(|id| (vec![id], view.machine_name(id)))?,
    };
    let waits = machines.into_iter().map(|id| {
        let state = condition_state(view, unit, id)?;
        Some((state, state.waits_for.as_ref().filter(|wait| wait.unit_generation >= generation)?))
    });
    let (state, wait) = *waits.collect::<Option<Vec<_>>>()?.first()?;
    let old_copy = view
        .machine_running_unit(unit)
        .filter(|_| !state.stopped)
        .map_or("", |_| "; the old copy keeps running");
    Some((wait.kind, format!("waiting on {place}: {}{old_copy}", wait.reason)))
}
