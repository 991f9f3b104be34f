//! Applies the decisions about conditions to placements and assignments.

use super::copy::{ConditionStep, current_permit};
use crate::model::records::conditions::ConditionState;
use crate::model::records::unit::{AssignmentRecord, DesiredUnitState, PlacementRecord, UnitRecord};

/// Returns whether a started unit may neither start with `generation` nor has to stop. Its assignments then stay as they
/// are, so that an earlier copy keeps running.
pub fn is_undecided(record: &UnitRecord, state: Option<&ConditionState>, generation: u64) -> bool {
    record.options.conditions.is_some()
        && record.desired == DesiredUnitState::Launched
        && !record.options.job.is_scheduled()
        && !state.is_some_and(|state| state.stopped)
        && current_permit(state, record, generation).is_none()
}

/// Returns `wanted` as the conditions allow it, or `None` if the stored assignment must stay.
pub fn gate_assignment(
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

pub fn apply_step(previous: &PlacementRecord, step: ConditionStep, since: &str) -> PlacementRecord {
    let mut next = PlacementRecord { conditions: step.state.map(Box::new), ..previous.clone() };
    if step.generation != previous.generation {
        (next.generation, next.since, next.finished_generation) = (step.generation, since.into(), None);
    }
    next
}
