//! Describes units that wait for a key, a heartbeat or another unit.

use std::collections::BTreeMap;

use jiff::Timestamp;

use muster_base::ids::{MachineId, UnitName};
use muster_base::util::collect::CollectMap;
use muster_model::providers::Providers;
use muster_model::records::conditions::{ConditionState, WaitKind};
use muster_model::records::unit::DesiredUnitState;

use super::ClusterView;

/// Time after which a wait for a heartbeat or unit counts as a problem.
const LONG_WAIT_SECONDS: u64 = 60;
/// Number of waiting units that are followed to an intended wait. The limit also ends a cycle.
const MAX_CHAIN_LENGTH: usize = 16;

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
    let is_long = wait.since.age_seconds(now) > LONG_WAIT_SECONDS;
    Some(wait.kind == WaitKind::Error || is_long && !waits_as_intended(view, unit, id, 0))
}

/// Returns whether a copy is a standby, is switched off by a key, or waits only for units that do so.
pub fn waits_as_intended(view: &ClusterView, unit: &UnitName, id: &MachineId, depth: usize) -> bool {
    if depth > MAX_CHAIN_LENGTH {
        return false;
    }
    // With a permit, an old copy runs in place of the one that was asked for.
    let wait =
        condition_state(view, unit, id).filter(|it| it.permit.is_none()).and_then(|it| it.waits_for.as_ref());
    let awaited = match wait {
        Some(wait) if wait.kind == WaitKind::Dependency => {
            let Some(condition) = wait.parse_condition() else { return false };
            Providers::new(&view.units).of(&condition.subject)
        }
        Some(wait) => return wait.kind == WaitKind::Idle,
        None => view.state(unit, id).into_iter().flat_map(|it| &it.stopped_with).collect(),
    };
    let is_missing = |unit: &&UnitName| !unit.is_template() && view.machine_running_unit(unit).is_none();
    // Replicas share their conditions, and following all of them would take exponential time.
    let by_template: BTreeMap<_, _> =
        awaited.into_iter().filter(is_missing).map(|it| (it.prefix(), it)).collect_map();
    !by_template.is_empty()
        && by_template.into_values().all(|unit| {
            let machine = view.placed_on(unit).or_else(|| view.assigned_machines(unit).next());
            machine.is_some_and(|id| waits_as_intended(view, unit, id, depth + 1))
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
            view.assigned_machines(unit).filter(|id| view.machines.contains_key(*id)).collect(),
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
