//! Decides whether an `OnPartition=stop` unit has stopped on a machine, so that it may start on another.

use std::time::Duration;

use muster_base::ids::{MachineId, UnitName};
use muster_cluster::ClusterView;
use muster_model::options::partition;
use muster_model::records::unit::DesiredUnitState;

use crate::round::Round;

/// Evidence that a machine no longer runs a unit that it was instructed to stop.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum StopEvidence {
    /// The machine is online and reports no state for the unit. A machine always reports a state before it starts an
    /// `OnPartition=stop` unit, so the unit cannot be running there.
    NoUnitState(MachineId),
    /// The machine's lease key has been missing for longer than the unit takes to stop.
    NoLeaseGuard(MachineId),
}

/// Whether a machine has stopped an `OnPartition=stop` unit.
pub(super) enum StopStatus {
    Stopped,
    /// The unit appears to have stopped, but a linearizable read of the store must first confirm the given evidence.
    StoppedIf(StopEvidence),
    /// The unit may still be running, for at most the given time. `None` means that no time limit is known, so the
    /// scheduler must wait.
    MayRunFor(Option<Duration>),
}

pub(super) fn stop_status(
    cluster: &ClusterView,
    round: &Round,
    id: &MachineId,
    unit: &UnitName,
) -> StopStatus {
    let assigned = cluster.assignments.get(id).and_then(|units| units.get(unit));
    let is_reported = cluster.reported_by.get(unit).is_some_and(|machines| machines.contains(id));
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
    match (limit, round.lease_missing_for.get(&(id.clone(), unit.clone()))) {
        (Some(limit), Some(since)) if since >= &limit && is_revoked => {
            StopStatus::StoppedIf(StopEvidence::NoLeaseGuard(id.clone()))
        }
        (Some(limit), Some(since)) => StopStatus::MayRunFor(Some(limit.saturating_sub(*since))),
        // The machine still holds its lease, or the unit keeps running without a lease.
        _ => StopStatus::MayRunFor(None),
    }
}
