//! Applies the decisions about conditions to placements and assignments.

use muster_base::ids::{MachineId, UnitName};
use muster_cluster::ClusterView;
use muster_model::records::conditions::ConditionState;
use muster_model::records::unit::{
    AssignmentRecord, DesiredUnitState, PlacementRecord, StartCause, UnitRecord,
};

use super::copy::current_permit;
use super::step::ConditionStep;

/// Returns whether a started unit may neither start with `generation` nor has to stop. Its assignments then stay as they
/// are, so that an earlier copy keeps running.
fn is_undecided(record: &UnitRecord, state: Option<&ConditionState>, generation: u64) -> bool {
    record.options.conditions.is_some()
        && record.desired == DesiredUnitState::Launched
        && !record.options.job.is_scheduled()
        && !state.is_some_and(|state| state.stopped)
        && current_permit(state, record, generation).is_none()
}

/// Returns whether the unit's next start has no permit yet, so that its present copy must stay.
pub(crate) fn awaits_conditions(cluster: &ClusterView, unit: &UnitName, record: &UnitRecord) -> bool {
    let placement =
        cluster.placements.get(unit).filter(|_| !record.options.global && !cluster.is_finished(unit));
    placement.is_some_and(|it| is_undecided(record, it.conditions.as_deref(), it.generation))
}

/// Returns whether a unit that is updated or restarted in steps waits for a condition while its old process may run on.
pub(crate) fn has_blocked_step(placement: &PlacementRecord) -> bool {
    placement.version.is_some() && placement.is_waiting() && !placement.is_stopped_by_condition()
}

/// Returns whether an unplaced unit is down on its old machine, whose new agent may not start it. Only a placed unit gets a
/// new permit, so a reboot would wait for this assignment for ever.
pub(crate) fn is_stranded(
    cluster: &ClusterView,
    id: &MachineId,
    unit: &UnitName,
    assigned: Option<&AssignmentRecord>,
) -> bool {
    let Some(permit) = assigned.and_then(|it| it.conditions.as_ref()?.permit.as_ref()) else { return false };
    cluster.machines.get(id).is_some_and(|it| !it.agent_stopped && it.agent_session != permit.agent_session)
        && cluster.placements.get(unit).is_some_and(|it| it.machine.is_none())
        && cluster.running.get(unit).is_none_or(|machines| !machines.contains(id))
}

/// Returns `wanted` as the conditions allow it, or `None` if the stored assignment must stay.
pub(crate) fn gate_assignment(
    record: &UnitRecord,
    state: Option<&ConditionState>,
    mut wanted: AssignmentRecord,
) -> Option<AssignmentRecord> {
    if wanted.desired == DesiredUnitState::Launched && is_undecided(record, state, wanted.generation) {
        return None;
    }
    let Some(state) = state else { return Some(wanted) };
    if state.stopped {
        (wanted.desired, wanted.may_be_triggered) = (DesiredUnitState::Loaded, false);
    }
    wanted.conditions = Some(Box::new(match record.options.global {
        true => state.clone(),
        // The placement has the explanations, whose changes need not wake the agent.
        false => ConditionState {
            permit: state.permit.clone(),
            stopped: state.stopped,
            digests: state.digests,
            ..Default::default()
        },
    }));
    Some(wanted)
}

pub(crate) fn apply_step(previous: &PlacementRecord, step: ConditionStep, since: &str) -> PlacementRecord {
    let next = PlacementRecord { conditions: step.state.map(Box::new), ..previous.clone() };
    if step.generation == previous.generation {
        return next;
    }
    // A step raises the generation by exactly one, because the agent has installed that value in advance.
    next.with_new_start(StartCause::Condition { since }, step.generation)
}
