//! Units that have failed or fallen silent where they were placed: which are started again, when, and whether elsewhere.

use std::time::Duration;

use crate::ids::{MachineId, UnitName};
use crate::model::failure::{self, Failures, OnFailure, OnLost};
use crate::model::unit::Desired;

use super::cluster::Cluster;

/// Another try.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Retry<'a> {
    /// The unit.
    pub unit: &'a UnitName,
    /// Where it has failed.
    pub from: &'a MachineId,
    /// It goes to another machine, if one may run it.
    pub moves: bool,
    /// It is started again where it was if no other machine may run it.
    pub stays: bool,
    /// It may still run there: its heartbeat was lost.
    pub silent: bool,
    /// The machine refuses it: machines that are among its failures are not tried.
    pub refused: bool,
    /// Its failures, with this one.
    pub failures: Failures,
    /// How many there may be.
    pub limit: u32,
    /// How long there is to wait still.
    pub wait: Duration,
}

/// The units that are started again, now or later.
pub(super) fn retries(cluster: &Cluster) -> impl Iterator<Item = Retry<'_>> {
    cluster.failed.iter().filter_map(|(unit, failure)| {
        let (record, placement) = (cluster.units.get(unit)?, cluster.schedule.get(unit)?);
        // A copy that has not gone yet is better than one that does not run.
        let runs_elsewhere = cluster
            .running
            .get(unit)
            .is_some_and(|machines| machines.iter().any(|id| *id != failure.machine));
        let options = &record.options;
        let moves = match (options.on_failure, &options.on_lost) {
            _ if runs_elsewhere => true,
            (_, on_lost) if failure.is_silent => match on_lost {
                OnLost::Nothing => return None,
                on_lost => *on_lost == OnLost::Move,
            },
            (OnFailure::GiveUp, _) => return None,
            (on_failure, _) => on_failure == OnFailure::Move,
        };
        let nothing = Failures::default();
        let before = if failure.lasted >= failure::GOOD { &nothing } else { &placement.failures };
        let limit = record.options.failure_limit();
        if record.desired != Desired::Launched || before.since(record.generation) >= limit {
            return None;
        }
        let failures = before.and(record.generation, &failure.machine);
        let wait = failures.pause().saturating_sub(failure.known);
        Some(Retry {
            unit,
            from: &failure.machine,
            moves,
            stays: true,
            silent: failure.is_silent,
            refused: false,
            failures,
            limit,
            wait,
        })
    })
}

/// Returns a retry on another machine for each unit that its machine refuses.
pub(super) fn refusals(cluster: &Cluster) -> impl Iterator<Item = Retry<'_>> {
    cluster.refused.iter().filter_map(|(unit, (from, _))| {
        let (record, placement) = (cluster.units.get(unit)?, cluster.schedule.get(unit)?);
        let failures = placement.failures.and(record.generation, from);
        Some(Retry {
            unit,
            from,
            moves: true,
            // Once, so that it is noted that there is no other.
            stays: !placement.failures.has(record.generation, from),
            silent: false,
            refused: true,
            failures,
            limit: u32::MAX,
            wait: Duration::ZERO,
        })
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::super::cluster::{Failure, Machine};
    use super::super::plan::{Action, plan};
    use super::*;
    use crate::model::options::Options;
    use crate::model::unit::{ScheduleRecord, UnitRecord};

    fn id(name: &str) -> MachineId {
        name.parse().unwrap()
    }

    fn unit() -> UnitName {
        "a.service".parse().unwrap()
    }

    /// A unit that has failed on `m1` a second ago, and machines `m1`, `m2` and `m3`.
    fn cluster(on_failure: OnFailure, before: Failures) -> Cluster {
        let options = Options { on_failure, failure_limit: Some(3), ..Options::default() };
        let record =
            serde_json::json!({"hash": "h", "options": options, "desired": "launched", "generation": 4});
        let record: UnitRecord = serde_json::from_value(record).unwrap();
        let placement = serde_json::json!({
            "machine": "m1", "generation": 7, "reason": "", "since": "", "request": 4, "failures": before
        });
        let placement: ScheduleRecord = serde_json::from_value(placement).unwrap();
        let second = Duration::from_secs(1);
        let failure =
            Failure { machine: id("m1"), generation: 7, is_silent: false, lasted: second, known: second };
        let machine = |name: &str| (id(name), Machine { hostname: name.into(), ..Machine::default() });
        Cluster {
            may_bury: true,
            machines: ["m1", "m2", "m3"].map(machine).into(),
            units: [(unit(), record)].into(),
            schedule: [(unit(), placement)].into(),
            failed: [(unit(), failure)].into(),
            ..Cluster::default()
        }
    }

    /// Where the unit is started again, and which try that is.
    fn again(cluster: &Cluster) -> Option<(String, u32)> {
        match plan(cluster).pop()? {
            Action::Retry { machine, failures, .. } => Some((machine.to_string(), failures.count)),
            other => panic!("{other:?}"),
        }
    }

    fn failed(request: u64, count: u32, on: &[&str]) -> Failures {
        Failures { request, count, on: on.iter().map(|name| id(name)).collect() }
    }

    #[test]
    fn a_unit_is_started_again_as_its_options_say_after_a_pause_and_up_to_a_limit() {
        let on = |machine: &str, count| Some((machine.to_string(), count));
        assert_eq!(again(&cluster(OnFailure::GiveUp, Failures::default())), None);
        assert_eq!(again(&cluster(OnFailure::Restart, Failures::default())), on("m1", 1));
        assert_eq!(again(&cluster(OnFailure::Move, Failures::default())), on("m2", 1));
        // Where it has failed it is tried only when nothing else is left.
        assert_eq!(
            again(&cluster(OnFailure::Move, failed(4, 1, &["m2"]))),
            None,
            "two seconds are to be waited"
        );
        let mut later = cluster(OnFailure::Move, failed(4, 1, &["m2"]));
        later.failed.get_mut(&unit()).unwrap().known = Duration::from_secs(2);
        assert_eq!(again(&later), on("m3", 2));
        later.machines.retain(|name, _| *name == id("m1"));
        assert_eq!(again(&later), on("m1", 2));
        assert_eq!(
            retries(&cluster(OnFailure::Restart, failed(4, 2, &["m1"]))).next().unwrap().wait.as_secs(),
            3
        );
        assert_eq!(retries(&cluster(OnFailure::Restart, failed(4, 3, &["m1"]))).next(), None);
    }

    #[test]
    fn what_is_done_about_a_silent_unit_is_its_own_affair() {
        let silent = |on_lost| {
            let mut cluster = cluster(OnFailure::Move, Failures::default());
            cluster.failed.get_mut(&unit()).unwrap().is_silent = true;
            cluster.units.get_mut(&unit()).unwrap().options.on_lost = on_lost;
            again(&cluster).map(|(machine, _)| machine)
        };
        assert_eq!((silent(OnLost::Nothing), silent(OnLost::Restart)), (None, Some("m1".into())));
        assert_eq!((silent(OnLost::Move), silent(OnLost::Reboot)), (Some("m2".into()), Some("m1".into())));
    }

    #[test]
    fn a_unit_whose_name_is_taken_goes_where_it_is_free_and_waits_when_that_is_nowhere() {
        let mut taken = cluster(OnFailure::GiveUp, Failures::default());
        taken.failed.clear();
        taken.refused.insert(unit(), (id("m1"), "taken".into()));
        assert_eq!(again(&taken), Some(("m2".into(), 1)));
        let placement = taken.schedule.get_mut(&unit()).unwrap();
        placement.failures = failed(4, 2, &["m2", "m3"]);
        assert_eq!(again(&taken), Some(("m1".into(), 3)), "that is noted once");
        taken.schedule.get_mut(&unit()).unwrap().failures = failed(4, 3, &["m1", "m2", "m3"]);
        assert_eq!(again(&taken), None);
    }

    #[test]
    fn a_new_request_and_a_long_good_time_are_a_fresh_start() {
        assert_eq!(again(&cluster(OnFailure::Restart, failed(3, 3, &["m1"]))), Some(("m1".into(), 1)));
        let mut good = cluster(OnFailure::Restart, failed(4, 3, &["m1"]));
        good.failed.get_mut(&unit()).unwrap().lasted = failure::GOOD;
        assert_eq!(again(&good), Some(("m1".into(), 1)));
    }

    #[test]
    fn a_unit_that_failed_where_it_was_moved_to_goes_on_where_it_runs_still() {
        let mut split = cluster(OnFailure::GiveUp, Failures::default());
        split.running.insert(unit(), BTreeSet::from([id("m3")]));
        assert_eq!(again(&split), Some(("m3".into(), 1)));
    }
}
