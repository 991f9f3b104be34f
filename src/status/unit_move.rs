//! Derives the progress of a move without data from the cluster state.

use muster_base::ids::{MachineId, UnitName};
use muster_cluster::{AwaitedUnitState, ClusterView, DownCause, Health};
use muster_model::homes::is_wait_for_data;
use muster_model::records::unit::DesiredUnitState;

use super::progress::UnitOperationStatus::{self, Failed, Pending, Reached, Retrying};
use super::progress::unit_operation_status;

/// Returns the status of a unit that the scheduler has placed on `target`. The old machine judges the new copy, and keeps
/// its own in service until that one has stayed healthy. For a lone worker, the scheduler does so in a trial.
pub fn move_status(view: &ClusterView, unit: &UnitName, target: &MachineId) -> UnitOperationStatus {
    let name = view.machine_name(target);
    if let Some(placement) = view.placements.get(unit).filter(|it| it.machine.as_ref() != Some(target)) {
        let place = placement.machine.as_ref().map_or("no machine".into(), |id| view.machine_name(id));
        return Failed(format!("has not stayed on {name}, and is placed on {place}: {}", placement.reason));
    }
    let Some(record) = view.units.get(unit).filter(|record| record.desired == DesiredUnitState::Launched)
    else {
        return unit_operation_status(view, unit, AwaitedUnitState::Loaded(0));
    };
    let copy_on = |id| view.snapshot.copy_status(unit, id, Some(record));
    let mut others = view.states_of(unit).map(|(id, _)| id).filter(|id| *id != target);
    let has_old_copy = others.any(|id| copy_on(id).health.is_active() && !copy_on(id).is_withdrawn);
    let trial = view.placements.get(unit).and_then(|placement| placement.trial.as_deref());
    let new = copy_on(target);
    let described = format!("{} on {name}", new.health.description());
    match unit_operation_status(view, unit, AwaitedUnitState::Started(0)) {
        // The machine may only have to mount the data.
        Retrying(reason) if is_wait_for_data(&reason) => Retrying(reason),
        Retrying(reason) | Failed(reason) => Failed(reason),
        _ if !new.lag.any() && new.health == Health::Down(DownCause::Restarting) => Failed(described),
        Reached(_) if new.health == Health::Unhealthy && !has_old_copy => Failed(described),
        Reached(_) if new.health.is_active() && !new.health.is_serving() => Pending(described),
        Reached(text) if has_old_copy || trial.is_some_and(|trial| trial.from != *target) => {
            Pending(format!("{text}; waiting until it has stayed healthy there"))
        }
        status => status,
    }
}
