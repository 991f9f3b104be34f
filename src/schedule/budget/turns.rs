//! Lets replicas that stop before they move take turns, whether a budget covers them or not. Does no I/O.

use std::collections::BTreeSet;

use muster_base::ids::UnitName;
use muster_cluster::Health;
use muster_model::records::unit::DesiredUnitState;

use super::updates::batch_group_moves;
use crate::cluster::ClusterState;
use crate::plan::PlacementAction;

/// Removes the moves that would stop a template's last serving instance while another is on its way. Returns whether
/// there were any. They are planned again after the next change.
pub(crate) fn defer_last_moves(cluster: &ClusterState, actions: &mut Vec<PlacementAction>) -> bool {
    if !actions.iter().any(|action| interrupted_instance(cluster, action).is_some()) {
        return false;
    }
    let (mut leaving, mut deferred) = (BTreeSet::new(), Vec::new());
    for batch in batch_group_moves(cluster, actions.clone()) {
        let units = Vec::from_iter(batch.iter().filter_map(|it| interrupted_instance(cluster, it)).cloned());
        let follows_failure = batch.iter().any(|action| matches!(action, PlacementAction::Retry { .. }));
        if !follows_failure && units.iter().any(|unit| awaited_among(cluster, unit, &leaving).is_some()) {
            deferred.extend(batch);
        } else {
            leaving.extend(units);
        }
    }
    actions.retain(|action| !deferred.contains(action));
    !deferred.is_empty()
}

/// Explains that `unit` may not move yet, if another instance must serve first.
pub(crate) fn wait_reason(cluster: &ClusterState, unit: &UnitName) -> Option<String> {
    let other =
        awaited_among(cluster, unit, &BTreeSet::new()).filter(|_| stops_before_moving(cluster, unit))?;
    Some(format!(
        "{other}, which must serve or fail before the last serving replica moves; see `muster why {other}`"
    ))
}

/// Returns whether `unit` is an instance of a template that stops before it starts elsewhere.
fn stops_before_moving(cluster: &ClusterState, unit: &UnitName) -> bool {
    unit.instance().is_some() && cluster.units.get(unit).is_some_and(|record| !record.may_overlap())
}

/// Returns the instance of a template that `action` takes out of service in order to move it.
fn interrupted_instance<'a>(cluster: &ClusterState, action: &'a PlacementAction) -> Option<&'a UnitName> {
    let PlacementAction::Place { unit, machine, .. } = action else { return None };
    let mut copies = cluster.copies.get(unit)?.iter();
    let is_interrupted = stops_before_moving(cluster, unit)
        && copies.any(|(id, status)| id != machine && status.is_in_service());
    is_interrupted.then_some(unit)
}

/// Returns another instance that is about to serve, unless one serves already. The instances in `leaving` are about to move.
fn awaited_among<'a>(
    cluster: &'a ClusterState,
    unit: &UnitName,
    leaving: &BTreeSet<UnitName>,
) -> Option<&'a UnitName> {
    let mut awaited = None;
    // The names with one prefix are adjacent.
    let has_prefix = |(other, _): &(&UnitName, _)| other.prefix() == unit.prefix();
    let before = cluster.units.range::<UnitName, _>(..unit).rev().take_while(has_prefix);
    for (other, record) in before.chain(cluster.units.range::<UnitName, _>(unit..).take_while(has_prefix)) {
        let is_sibling = other != unit && other.template() == unit.template();
        let placement = Some(other).filter(|_| is_sibling).and_then(|it| cluster.placements.get(it));
        let Some(placement) =
            placement.filter(|it| !it.is_waiting() && record.desired == DesiredUnitState::Launched)
        else {
            continue;
        };
        let Some(status) = placement.machine.as_ref().map(|id| cluster.copy(other, id)) else { continue };
        let is_on_its_way = match status.health {
            _ if cluster.is_stopped_for_transfer(other) => true,
            Health::Serving { .. } if !status.is_withdrawn && !leaving.contains(other) => return None,
            Health::Serving { .. } | Health::Starting(_) => true,
            // The machine has yet to start the new copy.
            Health::Down(_) => status.lag.any() && !status.has_error,
            Health::Finished | Health::Unhealthy | Health::Unknown => false,
        };
        awaited = awaited.or(is_on_its_way.then_some(other));
    }
    awaited
}
