//! Decides whether, when and where to restart units that failed, lost their heartbeat, were refused, or did not become
//! healthy after a move.

use std::time::Duration;

use muster_base::ids::{MachineId, UnitName};
use muster_cluster::ClusterView;
use muster_model::options::failure::{self, FailureHistory, OnFailure, OnHeartbeatLost};
use muster_model::records::unit::DesiredUnitState;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct UnitRetry<'a> {
    pub unit: &'a UnitName,
    /// The machine on which the unit failed.
    pub failed_on: &'a MachineId,
    /// Prefer another machine, if one can run the unit.
    pub prefers_move: bool,
    /// The unit may restart on the same machine if it is not moved.
    pub may_restart_in_place: bool,
    /// Whether the failure is a lost heartbeat. In that case the unit may still be running.
    pub is_heartbeat_lost: bool,
    /// Whether the machine refused to load the unit. If so, the unit is not moved to any machine on which it has already
    /// failed.
    pub refused: bool,
    /// The failure history, including this failure.
    pub failures: FailureHistory,
    /// Maximum number of retries.
    pub max_retries: u32,
    /// Time left to wait before the unit may be restarted.
    pub backoff: Duration,
}

pub(crate) fn all_retries(cluster: &ClusterView) -> impl Iterator<Item = UnitRetry<'_>> {
    failed_unit_retries(cluster).chain(refused_unit_retries(cluster)).chain(failed_move_retries(cluster))
}

/// Returns the retries of failed units, including those still in backoff.
pub(crate) fn failed_unit_retries(cluster: &ClusterView) -> impl Iterator<Item = UnitRetry<'_>> {
    cluster.failed.iter().filter_map(|(unit, failure)| {
        let (record, placement) = (cluster.units.get(unit)?, cluster.placements.get(unit)?);
        // If the unit failed on its new machine and still runs on its old one, prefer to move it back.
        let runs_elsewhere = cluster
            .running
            .get(unit)
            .is_some_and(|machines| machines.iter().any(|id| *id != failure.machine));
        let options = &record.options;
        let prefers_move = match (options.on_failure, &options.on_heartbeat_lost) {
            _ if runs_elsewhere => true,
            (_, on_lost) if failure.is_heartbeat_lost => match on_lost {
                OnHeartbeatLost::Nothing => return None,
                on_lost => *on_lost == OnHeartbeatLost::Move,
            },
            (OnFailure::GiveUp, _) => return None,
            (on_failure, _) => on_failure == OnFailure::Move,
        };
        let no_failures = FailureHistory::default();
        let before = if failure.ran_for >= failure::FAILURE_COUNT_RESET_DELAY {
            &no_failures
        } else {
            &placement.failures
        };
        let limit = record.options.failure_limit();
        if record.desired != DesiredUnitState::Launched
            || before.count_for_generation(record.generation) >= limit
        {
            return None;
        }
        let failures = before.with_failure_on(record.generation, &failure.machine);
        let backoff = failures.restart_delay().saturating_sub(failure.age);
        Some(UnitRetry {
            unit,
            failed_on: &failure.machine,
            prefers_move,
            may_restart_in_place: true,
            is_heartbeat_lost: failure.is_heartbeat_lost,
            refused: false,
            failures,
            max_retries: limit,
            backoff,
        })
    })
}

/// Returns a retry for each unit that its machine has refused to load. The retry moves the unit to another machine if
/// possible.
fn refused_unit_retries(cluster: &ClusterView) -> impl Iterator<Item = UnitRetry<'_>> {
    cluster.refused.iter().filter_map(|(unit, (from, _))| {
        let (record, placement) = (cluster.units.get(unit)?, cluster.placements.get(unit)?);
        let failures = placement.failures.with_failure_on(record.generation, from);
        Some(UnitRetry {
            unit,
            failed_on: from,
            prefers_move: true,
            // If no other machine is available, allow one retry on the same machine, so that the refusal gets recorded.
            may_restart_in_place: !placement.failures.has_failed_on(record.generation, from),
            is_heartbeat_lost: false,
            refused: true,
            failures,
            max_retries: u32::MAX,
            backoff: Duration::ZERO,
        })
    })
}

/// Returns a retry for each moving unit whose new copy crashes or stays unhealthy. If no other machine is left, that copy
/// is not restarted, because it may only be slow.
fn failed_move_retries(cluster: &ClusterView) -> impl Iterator<Item = UnitRetry<'_>> {
    cluster.failed_moves.iter().filter_map(|(unit, tried)| {
        let (record, placement) = (cluster.units.get(unit)?, cluster.placements.get(unit)?);
        let failed_on = placement.machine.as_ref().filter(|id| tried.contains_key(*id))?;
        let has_other_retry = cluster.failed.contains_key(unit) || cluster.refused.contains_key(unit);
        let max_retries = record.options.failure_limit();
        let may_try_another = tried.len() <= max_retries as usize;
        (!has_other_retry && (may_try_another || placement.trial.is_some())).then(|| UnitRetry {
            unit,
            failed_on,
            prefers_move: may_try_another,
            may_restart_in_place: false,
            is_heartbeat_lost: false,
            refused: false,
            failures: placement.failures.with_failure_on(record.generation, failed_on),
            max_retries,
            backoff: Duration::ZERO,
        })
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use muster_cluster::{MachineState, UnitFailure};
    use muster_model::options::UnitOptions;
    use muster_model::records::unit::{PlacementRecord, UnitRecord};

    use super::*;
    use crate::placement::{PlacementAction, plan};

    fn id(name: &str) -> MachineId {
        name.parse().unwrap()
    }

    fn unit() -> UnitName {
        "a.service".parse().unwrap()
    }

    /// A unit that has failed on `m1` a second ago, and machines `m1`, `m2` and `m3`.
    fn cluster(on_failure: OnFailure, before: FailureHistory) -> ClusterView {
        let options = UnitOptions { on_failure, failure_limit: Some(3), ..UnitOptions::default() };
        let record =
            serde_json::json!({"hash": "h", "options": options, "desired": "launched", "generation": 4});
        let record: UnitRecord = serde_json::from_value(record).unwrap();
        let placement = serde_json::json!({
            "machine": "m1", "generation": 7, "reason": "", "since": "", "request": 4, "failures": before
        });
        let placement: PlacementRecord = serde_json::from_value(placement).unwrap();
        let second = Duration::from_secs(1);
        let failure = UnitFailure {
            machine: id("m1"),
            generation: 7,
            is_heartbeat_lost: false,
            ran_for: second,
            age: second,
        };
        let machine =
            |name: &str| (id(name), MachineState { hostname: name.into(), ..MachineState::default() });
        ClusterView {
            may_declare_dead: true,
            machines: ["m1", "m2", "m3"].map(machine).into(),
            units: [(unit(), record)].into(),
            placements: [(unit(), placement)].into(),
            failed: [(unit(), failure)].into(),
            ..ClusterView::default()
        }
    }

    /// Returns the machine and attempt number of the planned retry.
    fn planned_retry(cluster: &ClusterView) -> Option<(String, u32)> {
        match plan(cluster).pop()? {
            PlacementAction::Retry { machine, failures, .. } => Some((machine.to_string(), failures.count)),
            other => panic!("{other:?}"),
        }
    }

    fn failure_history(request: u64, count: u32, on: &[&str]) -> FailureHistory {
        FailureHistory { unit_generation: request, count, machines: on.iter().map(|name| id(name)).collect() }
    }

    #[test]
    fn retries_follow_policy_backoff_and_limit() {
        let on = |machine: &str, count| Some((machine.to_string(), count));
        assert_eq!(planned_retry(&cluster(OnFailure::GiveUp, FailureHistory::default())), None);
        assert_eq!(planned_retry(&cluster(OnFailure::Restart, FailureHistory::default())), on("m1", 1));
        assert_eq!(planned_retry(&cluster(OnFailure::Move, FailureHistory::default())), on("m2", 1));
        // A machine where the unit has failed is the last resort.
        assert_eq!(
            planned_retry(&cluster(OnFailure::Move, failure_history(4, 1, &["m2"]))),
            None,
            "the backoff is two seconds"
        );
        let mut later = cluster(OnFailure::Move, failure_history(4, 1, &["m2"]));
        later.failed.get_mut(&unit()).unwrap().age = Duration::from_secs(2);
        assert_eq!(planned_retry(&later), on("m3", 2));
        later.machines.retain(|name, _| *name == id("m1"));
        assert_eq!(planned_retry(&later), on("m1", 2));
        assert_eq!(
            failed_unit_retries(&cluster(OnFailure::Restart, failure_history(4, 2, &["m1"])))
                .next()
                .unwrap()
                .backoff
                .as_secs(),
            3
        );
        assert_eq!(
            failed_unit_retries(&cluster(OnFailure::Restart, failure_history(4, 3, &["m1"]))).next(),
            None
        );
    }

    #[test]
    fn lost_heartbeat_uses_its_own_policy() {
        let silent = |on_lost| {
            let mut cluster = cluster(OnFailure::Move, FailureHistory::default());
            cluster.failed.get_mut(&unit()).unwrap().is_heartbeat_lost = true;
            cluster.units.get_mut(&unit()).unwrap().options.on_heartbeat_lost = on_lost;
            planned_retry(&cluster).map(|(machine, _)| machine)
        };
        assert_eq!(
            (silent(OnHeartbeatLost::Nothing), silent(OnHeartbeatLost::Restart)),
            (None, Some("m1".into()))
        );
        assert_eq!(
            (silent(OnHeartbeatLost::Move), silent(OnHeartbeatLost::Reboot)),
            (Some("m2".into()), Some("m1".into()))
        );
    }

    #[test]
    fn refused_unit_tries_other_machines_then_waits() {
        let mut taken = cluster(OnFailure::GiveUp, FailureHistory::default());
        taken.failed.clear();
        taken.refused.insert(unit(), (id("m1"), "taken".into()));
        assert_eq!(planned_retry(&taken), Some(("m2".into(), 1)));
        let placement = taken.placements.get_mut(&unit()).unwrap();
        placement.failures = failure_history(4, 2, &["m2", "m3"]);
        assert_eq!(planned_retry(&taken), Some(("m1".into(), 3)), "the last refusal is recorded once");
        taken.placements.get_mut(&unit()).unwrap().failures = failure_history(4, 3, &["m1", "m2", "m3"]);
        assert_eq!(planned_retry(&taken), None);
    }

    #[test]
    fn new_request_or_long_uptime_resets_the_failure_count() {
        assert_eq!(
            planned_retry(&cluster(OnFailure::Restart, failure_history(3, 3, &["m1"]))),
            Some(("m1".into(), 1))
        );
        let mut good = cluster(OnFailure::Restart, failure_history(4, 3, &["m1"]));
        good.failed.get_mut(&unit()).unwrap().ran_for = failure::FAILURE_COUNT_RESET_DELAY;
        assert_eq!(planned_retry(&good), Some(("m1".into(), 1)));
    }

    #[test]
    fn failed_move_returns_to_the_running_copy() {
        let mut split = cluster(OnFailure::GiveUp, FailureHistory::default());
        split.running.insert(unit(), BTreeSet::from([id("m3")]));
        assert_eq!(planned_retry(&split), Some(("m3".into(), 1)));
    }

    #[test]
    fn an_unhealthy_new_copy_tries_each_other_machine_once() {
        let next_machine = |tried: &[&str], is_drained| {
            let mut moving = cluster(OnFailure::GiveUp, FailureHistory::default());
            moving.failed.clear();
            moving.machines.get_mut(&id("m3")).unwrap().drained = is_drained;
            moving.running.insert(unit(), BTreeSet::from([id("m1"), id("m3")]));
            moving.failed_moves.insert(unit(), tried.iter().map(|name| (id(name), "why".into())).collect());
            planned_retry(&moving).map(|(machine, _)| machine)
        };
        assert_eq!(next_machine(&["m1"], true), Some("m2".into()));
        assert_eq!(next_machine(&["m1"], false), Some("m3".into()), "the old copy may stay");
        assert_eq!(next_machine(&["m1", "m2"], true), None);
        assert_eq!(next_machine(&["m2"], true), None, "the copy on m1 has not failed");
    }
}
