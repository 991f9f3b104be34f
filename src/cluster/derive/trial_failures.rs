//! Tells from its machine's report whether the new copy of a [`MoveTrial`] has failed.

use muster_model::records::unit::{FailedMoves, MoveTrial, PlacementRecord, UnitState};

use crate::{DownCause, Health};

/// Returns the machines on which the move has failed, while the unit tries one. `state` is the report of that machine.
pub(crate) fn failures(
    trial: &MoveTrial,
    placement: &PlacementRecord,
    state: Option<&UnitState>,
) -> Option<FailedMoves> {
    let machine = placement.machine.as_ref().filter(|id| **id != trial.from)?;
    let reason = state.filter(|_| !placement.is_waiting()).and_then(|state| {
        let is_applied = state.generation >= placement.generation;
        match Health::of_report(state) {
            _ if !state.error.is_empty() => Some(state.error.clone()),
            health if health == Health::Down(DownCause::Restarting) || is_applied && state.restarts > 0 => {
                Some("exited and was restarted by systemd".into())
            }
            Health::Down(DownCause::Failed) if is_applied => Some(format!("failed ({})", state.result)),
            Health::Down(DownCause::Inactive) if is_applied => Some("has exited".into()),
            _ => None,
        }
    });
    Some(trial.failed.clone().into_iter().chain(reason.map(|reason| (machine.clone(), reason))).collect())
}
