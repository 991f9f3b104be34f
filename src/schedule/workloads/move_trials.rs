//! Follows the move of a [lone worker](muster_model::records::unit::UnitRecord::is_lone_worker), whose old copy has stopped and so cannot judge the new one.
//!
//! The placement has a [`MoveTrial`] until the new copy has stayed up. A failure counts as a failed move: the unit tries
//! another machine, and at last returns to the one that it has left.

use std::collections::BTreeMap;
use std::time::Duration;

use muster_base::ids::{MachineId, UnitName};
use muster_cluster::{ClusterView, Health, HealthTimer};
use muster_model::records::unit::MoveTrial;

use crate::placement::planner::constraints::eviction_reason;

/// The serving copies on trial, each with the generation of its placement.
pub(crate) type TrialTimers = BTreeMap<(UnitName, u64), HealthTimer>;

/// Returns the trial for a new placement of `unit` on `machine`. An old copy that does not work is nothing to return to.
pub(crate) fn next_trial(
    cluster: &ClusterView,
    unit: &UnitName,
    machine: &MachineId,
) -> Option<Box<MoveTrial>> {
    let serving = || {
        let mut running = cluster.running.get(unit)?.iter();
        running.find(|id| *id != machine && cluster.copy(unit, id).health.is_serving())
    };
    let from = cluster.trial(unit).map(|trial| &trial.from).or_else(serving)?;
    let failed = cluster.failed_moves.get(unit).cloned().unwrap_or_default();
    cluster.units.get(unit)?.is_lone_worker().then(|| Box::new(MoveTrial { from: from.clone(), failed }))
}

/// Returns the machine to which a unit on trial can return.
pub(crate) fn way_back<'a>(cluster: &'a ClusterView, unit: &UnitName) -> Option<&'a MachineId> {
    let from = &cluster.trial(unit)?.from;
    let can_start = cluster.machines.get(from).is_some_and(|machine| !machine.agent_stopped);
    (can_start && !cluster.shutting_down.contains(from)).then_some(from)
}

/// Returns the units whose trial has ended, and the time until the next one does. `now` is monotonic.
pub(crate) fn ended_trials(
    cluster: &ClusterView,
    timers: &mut TrialTimers,
    now: Duration,
) -> (Vec<UnitName>, Option<Duration>) {
    let (mut ended, mut waits, earlier) = (Vec::new(), Vec::new(), std::mem::take(timers));
    for (unit, placement) in cluster.placements.iter().filter(|(_, placement)| placement.trial.is_some()) {
        let Some(id) = &placement.machine else { continue };
        let copy = cluster.copy(unit, id);
        match (way_back(cluster, unit), copy.health) {
            (None, _) => ended.push(unit.clone()),
            (Some(from), _) if from == id => {
                ended.extend(eviction_reason(&cluster.machines[id]).is_none().then(|| unit.clone()))
            }
            // A condition keeps both copies down, perhaps for days.
            (Some(from), _) if placement.is_waiting() && !cluster.copy(unit, from).health.is_active() => {
                ended.push(unit.clone())
            }
            (_, Health::Serving { pid }) if !copy.lag.any() && cluster.move_failure(unit, id).is_none() => {
                let key = (unit.clone(), placement.generation);
                let timer = earlier.get(&key).copied().unwrap_or_default();
                let time = timers.entry(key).or_insert(timer).observe(true, pid, now).unwrap_or_default();
                let policy = cluster.units[unit].options.update.as_deref().cloned().unwrap_or_default();
                match policy.later_healthy_time().saturating_sub(time) {
                    Duration::ZERO => ended.push(unit.clone()),
                    left => waits.push(left),
                }
            }
            _ => {}
        }
    }
    (ended, waits.into_iter().min())
}
