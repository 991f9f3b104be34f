//! Decides the next steps of a restart in steps. Each replica keeps its version, so a failure ends the restart and
//! reverts nothing.

use muster_model::records::unit::{DesiredUnitState, UnitRecord, UpdateRequest};
use muster_model::records::update::RestartProgress;

use super::replica::{Replica, ReplicaHealth, ReplicaSteps, min_available};
use super::step::UpdateStep;
use crate::disruption::pace::{Pace, update_turns};

/// Returns the progress of the restart in `request`, and its next steps. `stored` is the progress so far.
pub(super) fn plan_restart(
    record: &UnitRecord,
    request: &UpdateRequest,
    stored: Option<&RestartProgress>,
    all: &[Replica],
) -> (RestartProgress, ReplicaSteps) {
    let id = request.restart;
    let should_run: Vec<_> = all.iter().filter(|it| !it.is_stopped_by_condition && !it.is_idle).collect();
    let (stranded, mut replicas): (Vec<&Replica>, Vec<_>) = should_run.iter().partition(|it| it.is_stranded);
    let is_available =
        |it: &Replica| it.health == ReplicaHealth::Healthy && (it.restart < id || it.is_verified);
    let failure = match stored.filter(|it| it.id == id && !it.failure.is_empty()) {
        Some(stored) => Some(stored.failure.clone()),
        None if record.desired != DesiredUnitState::Launched => {
            Some("another command stopped the unit".into())
        }
        None if replicas.is_empty() => should_run.first().map(|it| format!("{} has no machine", it.name)),
        None => {
            replicas.iter().filter(|it| it.restart >= id && it.has_machine).find_map(|it| it.failure_reason())
        }
    };
    let restarted = replicas.iter().filter(|it| it.restart >= id && is_available(it)).count();
    let mut progress = RestartProgress { id, copies: all.len(), restarted, ..RestartProgress::default() };
    if failure.is_some() || restarted == replicas.len() {
        progress.failure = failure.unwrap_or_default();
        return (progress, ReplicaSteps::new());
    }
    let limit = update_turns(&request.policy, all.len().try_into().unwrap_or(u32::MAX), 0);
    let is_changing = |it: &Replica| it.restart >= id && it.uses_turn();
    let mut pace = Pace {
        free_turns: limit.saturating_sub(replicas.iter().filter(|it| is_changing(it)).count()),
        available: replicas.iter().filter(|it| is_available(it)).count(),
        min_available: min_available(should_run.len(), &stranded, limit),
    };
    replicas.sort_by_key(|it| (is_available(it), !is_changing(it)));
    let is_next =
        |it: &&&Replica| it.restart < id && it.has_machine && it.take_turn(&mut pace, is_available(it));
    let steps = Vec::from_iter(replicas.iter().filter(is_next));
    let awaited = replicas.iter().copied().find(|it| !is_available(it));
    progress.waiting_for = match (awaited, steps.first()) {
        (Some(it), _) if is_changing(it) => it.describe_wait(),
        (_, Some(it)) => format!("the restart of {} to begin, if budgets allow", it.name),
        _ => awaited.or(stranded.first().copied()).map_or("the scheduler".into(), |it| it.describe_wait()),
    };
    (progress, steps.into_iter().map(|it| (it.id.clone(), UpdateStep::Restart(id))).collect())
}
