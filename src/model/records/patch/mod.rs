//! Records of patch rollouts, below `/muster/patch/GROUP`.
//!
//! Operators write the order and the schedules, the scheduler writes the progress, and each machine its own report and
//! frozen updates. No record carries a command or a package source.

mod order;
mod progress;
mod report;

use std::collections::BTreeMap;
use std::time::Duration;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use muster_base::ids::{MachineId, UnitName};

use crate::RecordTime;

pub use order::{
    DesiredRolloutState, PatchSchedule, PatchSchedules, RolloutOptions, RolloutOrder, UpdateKind,
};
pub use progress::{
    MissedUpdates, PENDING_UPDATES, PatchExclusion, RolloutProgress, RolloutStage, RolloutStop,
};
pub use report::{FrozenPackages, MachinePatchState, PatchFailure, PatchReport, REMOVED_VERSION};

pub const PATCH_DIR: &str = "/muster/patch";

/// The three records that steer a group's rollouts. An index is that of the key's last change.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RolloutRecords {
    pub order: Option<RolloutOrder>,
    pub order_index: Option<u64>,
    pub schedules: PatchSchedules,
    pub progress: Option<RolloutProgress>,
    pub progress_index: Option<u64>,
    /// Store index from which to watch the records.
    pub index: u64,
}

/// Time by which the scheduler's clock may be ahead when it starts a scheduled rollout.
const MAX_CLOCK_SKEW: Duration = Duration::from_secs(15 * 60);

impl RolloutRecords {
    /// Returns the latest rollout with the operator's order applied, even if the scheduler has not seen that yet.
    pub fn current(&self) -> Option<RolloutProgress> {
        let Some(order) = &self.order else { return self.progress.clone() };
        let mut progress = match &self.progress {
            Some(progress) if progress.order.number > order.number => return Some(progress.clone()),
            Some(progress) if progress.order.number == order.number => progress.clone(),
            earlier => RolloutProgress::new(order.clone(), earlier.as_ref()),
        };
        progress.follow(order);
        Some(progress)
    }

    /// Returns the latest rollout if an operator has ordered or scheduled it, and it is not over for the machine of
    /// `report`. Any machine can write the progress, so that record alone permits nothing.
    pub fn authorized(&self, report: &PatchReport, now: Timestamp) -> Option<RolloutProgress> {
        let current = self.current()?;
        let due = Timestamp::from(current.order.since);
        let is_scheduled = self.schedules.get(current.order.options.updates).is_some_and(|schedule| {
            schedule.first_from(current.order.since) == Some(due)
                && now.checked_add(MAX_CLOCK_SKEW).is_ok_and(|latest| due <= latest)
        });
        let is_ordered = self.order.as_ref().is_some_and(|order| order.number == current.order.number);
        let is_past = report.is_past(&RolloutOrder { scheduled: !is_ordered, ..current.order.clone() });
        ((is_ordered || is_scheduled) && !is_past).then_some(current)
    }

    /// Returns why no trigger may reboot the machine `id`, which has `report`. A rollout that also reboots for other installers'
    /// updates does so in its waves, and a trigger would bypass them.
    pub fn describe_hold(&self, id: &MachineId, report: &PatchReport, now: Timestamp) -> Option<String> {
        let current = self.current();
        if let Some(rollout) = current.as_ref().filter(|rollout| rollout.is_active()) {
            let (number, is_member) = (rollout.order.number, report.belongs_to(&rollout.order));
            let is_culprit = report.failure_in(&rollout.order).is_some()
                || rollout.stop.as_ref().is_some_and(|stop| stop.machine.as_ref() == Some(id));
            if is_member && is_culprit && report.has_begun_installation() {
                return Some(format!("patch rollout {number} has stopped on this machine"));
            }
            let has_turn = rollout.stage == RolloutStage::Freezing
                || rollout.waves.iter().flatten().any(|member| member == id)
                    && !rollout.excluded.contains_key(id);
            let has_had_turn = is_member && report.state == MachinePatchState::Patched;
            if rollout.order.options.reboots_outdated && has_turn && !has_had_turn {
                return Some(format!("patch rollout {number} reboots this machine in its wave"));
            }
        }
        if current.is_some_and(|rollout| rollout.distrusts_pending_updates())
            && report.reboot_reason.is_some()
        {
            return Some(
                "a patch rollout has stopped at a reboot for the updates of another installer, and none that you have started has succeeded since".into(),
            );
        }
        // The window often opens at the very time of the schedule.
        let mut schedules = self.schedules.iter().filter(|schedule| schedule.options.reboots_outdated);
        let is_due = schedules.any(|schedule| {
            self.next_scheduled_time(schedule)
                .is_some_and(|due| due.duration_until(now).unsigned_abs() < MAX_CLOCK_SKEW)
        });
        is_due.then(|| "a scheduled patch rollout is about to begin".into())
    }

    pub fn next_number(&self) -> u64 {
        self.current().map_or(1, |current| current.order.number.saturating_add(1))
    }

    /// Returns when the next rollout of `schedule` is due. An active rollout blocks all schedules.
    pub fn next_scheduled_time(&self, schedule: &PatchSchedule) -> Option<Timestamp> {
        let current = self.current();
        if current.iter().chain(&self.progress).any(RolloutProgress::is_active) {
            return None;
        }
        let lapsed_until = current.and_then(|current| current.lapsed_until(schedule.options.updates));
        schedule.times.next(lapsed_until.unwrap_or(schedule.times.since).into())
    }
}

/// Value of the rebalancing request while a rollout moves units back, instead of evening out their numbers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReturnRequest {
    pub since: RecordTime,
    pub group: String,
    pub returns: BTreeMap<UnitName, MachineId>,
    /// The first unit that has failed on its machine, with the reason. No further unit moves then.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failed: Option<(UnitName, String)>,
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::records::reboot::RebootSchedule;

    #[test]
    fn a_trigger_waits_from_the_scheduled_time_until_the_machine_has_had_its_turn() {
        let (id, at): (MachineId, _) =
            ("m1".parse().unwrap(), |minute: i64| Timestamp::from_second(minute * 60).unwrap());
        for reboots_outdated in [true, false] {
            let options = RolloutOptions { reboots_outdated, ..RolloutOptions::default() };
            let times = RebootSchedule {
                calendar: "02:00".into(),
                time_zone: "UTC".into(),
                since: RecordTime::new(at(0)),
            };
            let all = Some(PatchSchedule { times, options: options.clone() });
            let scheduled =
                RolloutRecords { schedules: PatchSchedules { all, security: None }, ..Default::default() };
            let holds = [60, 119, 120, 180]
                .map(|minute| scheduled.describe_hold(&id, &PatchReport::default(), at(minute)).is_some());
            assert_eq!(holds, [false, reboots_outdated, reboots_outdated, false]);
            let order = RolloutOrder::new(1, at(120), DesiredRolloutState::Running, options);
            for (stage, is_in_wave, state, is_held) in [
                (RolloutStage::Freezing, false, MachinePatchState::Freezing, true),
                (RolloutStage::Soaking, true, MachinePatchState::Frozen, true),
                (RolloutStage::Soaking, true, MachinePatchState::Patched, false),
                (RolloutStage::Soaking, false, MachinePatchState::Frozen, false),
                (RolloutStage::Cancelled, true, MachinePatchState::Frozen, false),
            ] {
                let waves = vec![Vec::from_iter(is_in_wave.then(|| id.clone()))];
                let progress =
                    Some(RolloutProgress { stage, waves, ..RolloutProgress::new(order.clone(), None) });
                let report =
                    PatchReport { state, ..PatchReport::default().successor(&order, "b", &BTreeSet::new()) };
                let hold =
                    RolloutRecords { progress, ..Default::default() }.describe_hold(&id, &report, at(200));
                assert_eq!(hold.is_some(), is_held && reboots_outdated, "{stage:?} {state:?}");
            }
        }
    }

    #[test]
    fn a_machine_repeats_no_rollout_when_the_progress_is_deleted_or_forged() {
        let at = |day: i64| Timestamp::from_second(day * 86_400).unwrap();
        let order = |number, day| {
            RolloutOrder::new(number, at(day), DesiredRolloutState::Running, RolloutOptions::default())
        };
        let report = |number, day, is_rollout_done| PatchReport {
            is_rollout_done,
            ..PatchReport::default().successor(&order(number, day), "b", &BTreeSet::new())
        };
        let ordered = RolloutRecords { order: Some(order(2, 5)), ..RolloutRecords::default() };
        let times = RebootSchedule {
            calendar: "daily".into(),
            time_zone: "UTC".into(),
            since: RecordTime::new(at(0)),
        };
        let scheduled = RolloutRecords {
            schedules: PatchSchedules {
                all: Some(PatchSchedule { times, options: RolloutOptions::default() }),
                security: None,
            },
            progress: Some(RolloutProgress::new(order(9, 5), None)),
            ..RolloutRecords::default()
        };
        for (records, report, is_allowed) in [
            (&ordered, report(1, 4, true), true),
            (&ordered, report(1, 6, true), true),
            (&ordered, report(2, 5, false), true),
            (&ordered, report(2, 5, true), false),
            (&ordered, report(3, 6, true), false),
            (&scheduled, report(1, 4, true), true),
            (&scheduled, report(1, 5, true), false),
        ] {
            assert_eq!(records.authorized(&report, at(7)).is_some(), is_allowed, "{report:?}");
        }
    }
}
