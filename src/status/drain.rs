//! Derives the progress of a drain from the cluster state.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::timeout;

use muster_base::ids::{MachineId, UnitName};
use muster_base::util::collect::CollectMap;
use muster_client::Client;
use muster_cluster::view::job_status::job_state;
use muster_cluster::{AwaitedUnitState, ClusterView};
use muster_model::records::unit::{DesiredUnitState, PlacementRecord};
use muster_schedule::disruption::read_move_obstacles;

use super::progress::{UnitOperationStatus, unit_operation_status};

const BUDGET_READ_TIMEOUT: Duration = Duration::from_secs(10);
/// Explains why each of `units` has not been placed elsewhere yet, as far as the store answers in time.
pub async fn unplaced_reasons(client: &Client, units: Vec<UnitName>) -> BTreeMap<UnitName, String> {
    if units.is_empty() {
        return BTreeMap::new();
    }
    let obstacles = timeout(BUDGET_READ_TIMEOUT, read_move_obstacles(client, &units)).await;
    let obstacles = obstacles.ok().and_then(Result::ok).unwrap_or_default();
    let reason = |unit: &UnitName| {
        obstacles
            .get(unit)
            .map_or_else(|| "not placed elsewhere yet".into(), |obstacle| format!("blocked by {obstacle}"))
    };
    units.iter().map(|unit| (unit.clone(), reason(unit))).collect_map()
}

/// Returns the started units on `machine`, except those that are global or stay with their data.
pub fn units_to_drain(view: &ClusterView, machine: &MachineId) -> BTreeSet<UnitName> {
    let needs_drain = |unit: &UnitName| {
        if view.placed_on(unit) == Some(machine)
            && view.units.get(unit).is_some_and(|it| it.options.stays_with_data())
        {
            return false;
        }
        if runs_only_on_demand(view, unit) {
            return is_unit_running_on(view, unit, machine);
        }
        view.units
            .get(unit)
            .is_some_and(|record| record.desired == DesiredUnitState::Launched && !record.options.global)
    };
    // Include units that are placed elsewhere but still run here.
    let is_here = |unit: &UnitName, record: &PlacementRecord| {
        record.machine.as_ref() == Some(machine)
            || is_unit_running_on(view, unit, machine)
            || record.trial.as_ref().is_some_and(|trial| trial.from == *machine)
    };
    let here = view.placements.iter().filter(|(unit, record)| is_here(unit, record));
    here.map(|(unit, _)| unit.clone()).filter(needs_drain).collect()
}

/// Returns whether `unit` has finished, is a timer's service, or is a job whose schedule is stopped. A drain waits only for its run.
fn runs_only_on_demand(view: &ClusterView, unit: &UnitName) -> bool {
    let is_loaded = view
        .units
        .get(unit)
        .is_some_and(|record| record.desired == DesiredUnitState::Loaded && !record.options.global);
    view.is_finished(unit)
        || is_loaded && view.timers_by_service.contains_key(unit)
        || job_state(view, unit).is_some_and(|job| job.schedule.is_none())
}

fn is_unit_running_on(view: &ClusterView, unit: &UnitName, machine: &MachineId) -> bool {
    let state = view.state(unit, machine);
    state.is_some_and(|state| !state.active.is_stopped())
}

/// State of one unit during a drain. The strings are status messages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DrainState {
    /// The unit runs on another machine and is gone from this one.
    Moved(String),
    /// A oneshot service that has completed and need not run elsewhere.
    Finished,
    /// The unit moved to another machine and failed there.
    Failed(String),
    /// No other machine can take the unit, or a condition keeps it from starting there.
    Unplaceable(String),
    /// The scheduler has not moved the unit yet; see [`unplaced_reasons`].
    NotPlaced,
    Pending(String),
}

pub fn drain_state(view: &ClusterView, unit: &UnitName, machine: &MachineId) -> DrainState {
    if runs_only_on_demand(view, unit) {
        return if is_unit_running_on(view, unit, machine) {
            DrainState::Pending("still running its job".into())
        } else {
            DrainState::Finished
        };
    }
    if let Some(placement) = view.placements.get(unit).filter(|placement| !placement.is_waiting())
        && placement.trial.as_ref().is_some_and(|trial| trial.from == *machine)
    {
        return match placement.machine.as_ref() == Some(machine) {
            true => DrainState::Unplaceable(format!("{}; it has returned", placement.reason)),
            false => DrainState::Pending("waiting until it has stayed up on its new machine".into()),
        };
    }
    if view.placed_on(unit) == Some(machine) {
        let is_mid_run = job_state(view, unit).is_some_and(|job| job.current.is_some());
        return if is_mid_run {
            DrainState::Pending("still running its job".into())
        } else {
            DrainState::NotPlaced
        };
    }
    let old_state = view.state(unit, machine);
    if let Some((id, reason)) = view.placed_on(unit).and_then(|id| old_state?.failed_moves.get_key_value(id))
    {
        return DrainState::Pending(format!(
            "move to {} failed: {reason}; the old copy keeps running",
            view.machine_name(id)
        ));
    }
    let old = view.snapshot.copy_status(unit, machine, view.units.get(unit));
    if old.is_withdrawn && old.health.is_active() && view.placed_on(unit).is_some() {
        return DrainState::Pending("leaving service discovery on the drained machine".into());
    }
    let new_state = view.placed_on(unit).and_then(|id| view.state(unit, id));
    let is_refused = new_state.is_some_and(|state| state.refused);
    match unit_operation_status(view, unit, AwaitedUnitState::Started(0)) {
        UnitOperationStatus::Reached(message)
            if old_state.is_some()
                && view
                    .placements
                    .get(unit)
                    .is_some_and(|it| it.is_waiting() && !it.is_stopped_by_condition()) =>
        {
            DrainState::Unplaceable(message)
        }
        UnitOperationStatus::Reached(message) if old_state.is_some_and(|state| state.active.is_running()) => {
            DrainState::Pending(format!("{message}; waiting until it and its dependents are healthy there"))
        }
        UnitOperationStatus::Reached(_) if old_state.is_some() => {
            DrainState::Pending("stopping on the drained machine".into())
        }
        UnitOperationStatus::Reached(message) => DrainState::Moved(message),
        UnitOperationStatus::Failed(reason) if is_refused && is_unit_running_on(view, unit, machine) => {
            DrainState::Unplaceable(reason)
        }
        // The failure is not final: while the unit still runs on the drained machine, the scheduler tries other
        // machines.
        UnitOperationStatus::Failed(message) if view.machine_running_unit(unit) == Some(machine) => {
            DrainState::Pending(message)
        }
        UnitOperationStatus::Failed(message) => DrainState::Failed(message),
        UnitOperationStatus::Blocked(reason) => DrainState::Unplaceable(reason),
        UnitOperationStatus::Pending(status) | UnitOperationStatus::Retrying(status) => {
            DrainState::Pending(status)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drain_state_follows_placement_and_unit_state() {
        let unit: UnitName = "a.service".parse().unwrap();
        let (m1, m2) = ("m1".parse().unwrap(), "m2".parse().unwrap());
        let place = |record: &str, state: &str| {
            let view = ClusterView::from_json(
                r#"{"m2":{"id":"m2","hostname":"two","boot_id":"b"}}"#,
                r#"{"a.service":{"hash":"h","options":{},"desired":"launched","generation":3}}"#,
                &format!(r#"{{"a.service":{record}}}"#),
                &format!(r#"{{"a.service":{state}}}"#),
            );
            (units_to_drain(&view, &m1).len(), drain_state(&view, &unit, &m1))
        };
        let on = |id: &MachineId| {
            format!(
                r#"{{"machine":"{id}","generation":7,"request":3,"reason":"r","since":"2026-01-31T12:00:00Z"}}"#
            )
        };
        let pending = |status: &str| DrainState::Pending(status.into());
        assert_eq!(place(&on(&m1), "{}"), (1, DrainState::NotPlaced));
        assert_eq!(place(&on(&m2), "{}"), (0, pending("placed on two/m2")));
        let runs = r#"{"m2":{"load":"loaded","active":"active","sub":"running","generation":7,"request":3}}"#;
        let there = DrainState::Moved("active (running) on two/m2".into());
        assert_eq!(place(&on(&m2), runs), (0, there));
        let failed = runs.replace(r#""active":"active""#, r#""active":"failed","result":"exit-code""#);
        assert_eq!(place(&on(&m2), &failed), (0, DrainState::Failed("failed on two/m2: exit-code".into())));
        let both = runs.replace(
            r#"{"m2""#,
            r#"{"m1":{"load":"loaded","active":"active","sub":"running","generation":7},"m2""#,
        );
        let waiting = "active (running) on two/m2; waiting until it and its dependents are healthy there";
        assert_eq!(place(&on(&m2), &both), (1, pending(waiting)));
        let stuck = both.replacen('}', r#","failed_moves":{"m2":"why"}}"#, 1);
        assert_eq!(
            place(&on(&m2), &stuck).1,
            pending("move to two/m2 failed: why; the old copy keeps running")
        );
        assert_eq!(
            place(&on(&m2), &both.replacen(r#":"active""#, r#":"deactivating""#, 1)),
            (1, pending("stopping on the drained machine")),
            "it is waited for"
        );
        let finished = on(&m1).replace('}', r#","finished":3}"#);
        assert_eq!(place(&finished, "{}"), (0, DrainState::Finished));
        let triggered = r#"{"m1":{"load":"loaded","active":"activating","sub":"start","generation":7}}"#;
        assert_eq!(place(&finished, triggered), (1, pending("still running its job")));
        let nowhere =
            r#"{"generation":7,"request":3,"reason":"two is cordoned","since":"2026-01-31T12:00:00Z"}"#;
        assert_eq!(place(nowhere, "{}").1, DrainState::Unplaceable("two is cordoned".into()));
    }
}
