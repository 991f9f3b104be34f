//! Records of patch rollouts, below `/muster/patch/GROUP`.
//!
//! Operators write the order and the schedule, the scheduler writes the progress, and each machine its own report and
//! frozen updates. No record carries a command or a package source.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use muster_base::ids::{MachineId, UnitName};
use muster_base::util::bounded::bounded_records;

use super::budget::MaxUnavailable;
use super::reboot::RebootSchedule;
use crate::RecordTime;

pub const PATCH_DIR: &str = "/muster/patch";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RolloutOptions {
    /// Number or share of the machines that are patched at the end of each wave. The rest form a last wave.
    pub waves: Vec<MaxUnavailable>,
    pub soak_seconds: u64,
    /// Metadata of the machines that go first.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub canary: BTreeMap<String, String>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub remove_old_kernels: bool,
}

impl Default for RolloutOptions {
    fn default() -> Self {
        let waves = vec![MaxUnavailable::Count(1), MaxUnavailable::Percent(10), MaxUnavailable::Percent(100)];
        Self { waves, soak_seconds: 60 * 60, canary: BTreeMap::new(), remove_old_kernels: false }
    }
}

impl RolloutOptions {
    pub fn soak(&self) -> Duration {
        Duration::from_secs(self.soak_seconds)
    }

    pub fn selects_canary(&self, metadata: &BTreeMap<String, String>) -> bool {
        self.canary.iter().all(|(key, value)| metadata.get(key) == Some(value))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DesiredRolloutState {
    /// Freeze the updates, but install nothing.
    Planned,
    Running,
    Paused,
    Cancelled,
}

/// `rollout`: an operator's order to patch the group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RolloutOrder {
    pub number: u64,
    /// Time of the order, or the time at which a scheduled rollout was due.
    pub since: RecordTime,
    pub desired: DesiredRolloutState,
    /// Number of times that the rollout was resumed after a stop. Failures of earlier attempts no longer count.
    #[serde(default)]
    pub attempt: u32,
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub skip: BTreeSet<MachineId>,
    pub options: RolloutOptions,
    /// The schedule has started the rollout.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub scheduled: bool,
}

impl RolloutOrder {
    pub fn new(number: u64, since: Timestamp, desired: DesiredRolloutState, options: RolloutOptions) -> Self {
        Self {
            number,
            since: RecordTime::new(since),
            desired,
            attempt: 0,
            skip: BTreeSet::new(),
            options,
            scheduled: false,
        }
    }
}

/// `schedule`: an operator's standing order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PatchSchedule {
    #[serde(flatten)]
    pub times: RebootSchedule,
    pub options: RolloutOptions,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RolloutStage {
    Freezing,
    Planned,
    Installing,
    /// Units move back to the machines of the wave.
    Returning,
    Soaking,
    Done,
    Cancelled,
}

/// Why a machine of the group is not patched.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "cause", rename_all = "kebab-case")]
pub enum PatchExclusion {
    Absent,
    NoDriver,
    Unresponsive,
    Operator,
    /// The machine has frozen another version than a machine that goes before it, or one of
    /// [`RolloutProgress::stopped_versions`]. `expected` is empty then.
    Held {
        package: String,
        version: String,
        expected: String,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RolloutStop {
    pub machine: Option<MachineId>,
    /// Human-readable reason, which names the machine.
    pub reason: String,
    /// The machine that runs its `notify_command`.
    pub notifier: Option<MachineId>,
}

/// `progress`: the state of the latest rollout. All machines watch it, so it changes only a few times per wave.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct RolloutProgress {
    /// The order as the scheduler last saw it, or as it derived it from the schedule.
    pub order: RolloutOrder,
    pub stage: RolloutStage,
    pub stage_since: RecordTime,
    /// Index of the current wave.
    pub wave: usize,
    pub waves: Vec<Vec<MachineId>>,
    pub excluded: BTreeMap<MachineId, PatchExclusion>,
    pub stop: Option<RolloutStop>,
    /// End of the last rollout that was more than a plan. Scheduled times before it have lapsed.
    pub last_ended: Option<RecordTime>,
    /// Warning about a rollout that was cancelled after a stop. Later ones inherit it until one of them is done.
    pub unresolved_stop: Option<String>,
    /// `NAME VERSION` of the packages on the machines at which rollouts have stopped. A scheduled rollout installs none of
    /// them, until a rollout that an operator has started or resumed is done.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub stopped_versions: BTreeSet<String>,
}

bounded_records!(RolloutProgress);

impl RolloutProgress {
    pub fn new(order: RolloutOrder, earlier: Option<&Self>) -> Self {
        let last_ended = earlier.and_then(|it| it.last_ended);
        let unresolved_stop = earlier.and_then(Self::open_stop).cloned();
        let is_approved = |it: &&Self| {
            it.stage == RolloutStage::Done
                && !it.holds_stopped_versions()
                && (!it.order.scheduled || it.order.attempt > 0)
        };
        let stopped_versions =
            earlier.filter(|it| !is_approved(it)).map(|it| it.stopped_versions.clone()).unwrap_or_default();
        let (stage, stage_since) = (RolloutStage::Freezing, order.since);
        Self {
            order,
            stage,
            stage_since,
            wave: 0,
            waves: Vec::new(),
            excluded: BTreeMap::new(),
            stop: None,
            last_ended,
            unresolved_stop,
            stopped_versions,
        }
    }

    /// Returns whether a machine is left out because it would get one of [`Self::stopped_versions`].
    pub fn holds_stopped_versions(&self) -> bool {
        self.excluded
            .values()
            .any(|it| matches!(it, PatchExclusion::Held { expected, .. } if expected.is_empty()))
    }

    /// Returns [`Self::unresolved_stop`], unless this rollout has got past it.
    pub fn open_stop(&self) -> Option<&String> {
        self.unresolved_stop
            .as_ref()
            .filter(|_| self.stage != RolloutStage::Done || self.holds_stopped_versions())
    }

    pub fn is_plan(&self) -> bool {
        self.order.desired == DesiredRolloutState::Planned
    }

    pub fn has_ended(&self) -> bool {
        matches!(self.stage, RolloutStage::Done | RolloutStage::Cancelled)
    }

    /// Returns whether the rollout keeps another one from starting.
    pub fn is_active(&self) -> bool {
        !self.has_ended() && !self.is_plan()
    }

    /// Returns whether the rollout changes only when an operator acts.
    pub fn is_at_rest(&self) -> bool {
        self.has_ended() || self.stop.is_some() || self.is_plan() && self.stage == RolloutStage::Planned
    }

    /// Returns the machines of the current and earlier waves, except the excluded ones.
    pub fn admitted(&self) -> impl Iterator<Item = &MachineId> {
        let machines = self.waves.iter().take(self.wave.saturating_add(1)).flatten();
        machines.filter(|id| !self.excluded.contains_key(*id))
    }

    pub fn allows_installation(&self, id: &MachineId) -> bool {
        self.order.desired == DesiredRolloutState::Running
            && self.stage == RolloutStage::Installing
            && self.stop.is_none()
            && self.admitted().any(|admitted| admitted == id)
    }

    /// Identifies the current soak. A resumed rollout soaks again.
    pub fn soak_id(&self) -> (usize, u32) {
        (self.wave, self.order.attempt)
    }

    /// Takes over a changed order for the same rollout.
    fn follow(&mut self, order: &RolloutOrder) {
        if self.has_ended() {
            return;
        }
        if order.attempt != self.order.attempt {
            self.stop = None;
        }
        let (old, new) = (&self.order.options, &order.options);
        if self.stage == RolloutStage::Planned && (&old.waves, &old.canary) != (&new.waves, &new.canary) {
            // The machines keep what they have frozen, and the scheduler assigns the waves again.
            self.stage = RolloutStage::Freezing;
        }
        let is_retry = (order.attempt, &order.skip) != (self.order.attempt, &self.order.skip);
        if is_retry && matches!(self.stage, RolloutStage::Returning | RolloutStage::Soaking) {
            self.stage = RolloutStage::Installing;
        }
        if order.desired == DesiredRolloutState::Cancelled {
            if let Some(stop) = self.stop.take().filter(|_| self.stage != RolloutStage::Freezing) {
                self.unresolved_stop =
                    Some(format!("rollout {} was cancelled after a stop ({})", order.number, stop.reason));
            }
            self.stage = RolloutStage::Cancelled;
        }
        self.excluded.extend(order.skip.iter().map(|id| (id.clone(), PatchExclusion::Operator)));
        self.order = order.clone();
    }

    /// Describes the state in one line, such as `patch rollout 3 is installing wave 1 of 2`.
    pub fn describe(&self) -> String {
        let wave = format!("wave {} of {}", self.wave.saturating_add(1), self.waves.len());
        let state = match (&self.stop, self.stage) {
            (Some(stop), _) => format!("has stopped: {}", stop.reason),
            (_, RolloutStage::Cancelled) => "is cancelled".into(),
            (_, RolloutStage::Done) => {
                format!(
                    "is done: {} patched, {} skipped or held",
                    self.admitted().count(),
                    self.excluded.len()
                )
            }
            _ if self.order.desired == DesiredRolloutState::Paused => "is paused".into(),
            (_, RolloutStage::Freezing) => "is freezing the updates".into(),
            (_, RolloutStage::Planned) if self.waves.is_empty() => "has found no updates".into(),
            (_, RolloutStage::Planned) => "has frozen the updates".into(),
            (_, RolloutStage::Installing) => format!("is installing {wave}"),
            (_, RolloutStage::Returning) => format!("is moving units back to {wave}"),
            (_, RolloutStage::Soaking) => {
                format!("is soaking {wave} for {}", humantime::format_duration(self.order.options.soak()))
            }
        };
        format!("patch {} {} {state}", if self.is_plan() { "plan" } else { "rollout" }, self.order.number)
    }
}

/// The three records that steer a group's rollouts. An index is that of the key's last change.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RolloutRecords {
    pub order: Option<RolloutOrder>,
    pub order_index: Option<u64>,
    pub schedule: Option<PatchSchedule>,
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
        let is_scheduled = self.schedule.as_ref().is_some_and(|schedule| {
            due.checked_sub(Duration::from_secs(1))
                .is_ok_and(|before| schedule.times.next(before) == Some(due))
                && now.checked_add(MAX_CLOCK_SKEW).is_ok_and(|latest| due <= latest)
        });
        let is_ordered = self.order.as_ref().is_some_and(|order| order.number == current.order.number);
        let is_past = report.is_past(&RolloutOrder { scheduled: !is_ordered, ..current.order.clone() });
        ((is_ordered || is_scheduled) && !is_past).then_some(current)
    }

    pub fn next_number(&self) -> u64 {
        self.current().map_or(1, |current| current.order.number.saturating_add(1))
    }

    /// Returns when the next scheduled rollout is due. An active rollout blocks the schedule.
    pub fn next_scheduled_time(&self) -> Option<Timestamp> {
        let (times, current) = (&self.schedule.as_ref()?.times, self.current());
        if current.iter().chain(&self.progress).any(RolloutProgress::is_active) {
            return None;
        }
        times.next(current.and_then(|it| it.last_ended).unwrap_or(times.since).into())
    }
}

/// A machine's steps through a rollout, in order. A failed installation returns to `Frozen`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum MachinePatchState {
    #[default]
    Freezing,
    Frozen,
    Installing,
    /// The packages are installed. The health checks, and perhaps a reboot, are still to come.
    Installed,
    Patched,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PatchFailure {
    pub attempt: u32,
    pub reason: String,
    /// Last lines of the driver's output.
    pub output: Vec<String>,
}

/// `machines/ID`: a machine's part in the latest rollout.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[serde(remote = "Self")]
pub struct PatchReport {
    pub rollout: u64,
    /// Start of the rollout. Numbers repeat after the records were deleted or restored from a backup.
    pub rollout_since: Option<RecordTime>,
    /// Attempt in which the machine last began to freeze or install.
    pub attempt: u32,
    pub state: MachinePatchState,
    /// Release and architecture.
    pub platform: String,
    pub is_store_member: bool,
    /// Whether the agent was registered at the freeze. If an update breaks it, the machine counts as lost.
    pub had_agent: bool,
    /// The driver's advice after an interrupted installation. Muster only prints it.
    pub repair: Option<String>,
    /// Units that ran on the machine before its drain.
    pub units: BTreeSet<UnitName>,
    /// Units that had failed before the installation.
    pub failed_before: BTreeSet<String>,
    /// Units that did not pass their health checks before the installation.
    pub unhealthy_before: BTreeSet<String>,
    /// Boot of the installation, and later the boot that last passed the health checks.
    pub boot_id: Option<String>,
    pub needs_reboot: bool,
    /// Boot in which an earlier rollout installed updates, and then ended before their reboot.
    pub reboot_owed_in: Option<String>,
    /// Units that broke in an earlier rollout and are still broken. They must recover with this one.
    pub suspect_units: BTreeSet<String>,
    /// Other units that were broken at the freeze. The soak cannot judge them.
    pub broken_units: BTreeSet<String>,
    /// The driver's remarks on the freeze and the installation.
    pub notes: Vec<String>,
    /// Why the driver cannot patch this machine.
    pub unsupported: Option<String>,
    /// The order's option when the machine last began to freeze or install.
    pub remove_old_kernels: bool,
    /// Whether later waves rely on this machine's installation.
    pub is_canary: bool,
    /// Human-readable reason why the soak time does not count at present.
    pub waits_for: Option<String>,
    /// The [`RolloutProgress::soak_id`] that the machine has completed.
    pub soaked: Option<(usize, u32)>,
    pub failure: Option<PatchFailure>,
    /// Attempt whose stop this machine has passed to its `notify_command`.
    pub notified: Option<u32>,
    /// The machine has seen that the rollout is done. Unlike the progress, no other machine can take that back.
    pub is_rollout_done: bool,
}

bounded_records!(PatchReport);

impl PatchReport {
    /// Returns the first report for `order`, with what this one leaves unresolved. `broken` lists the units that are
    /// failed or unhealthy now.
    pub fn successor(&self, order: &RolloutOrder, boot_id: &str, broken: &BTreeSet<String>) -> Self {
        let is_unfinished = self.state != MachinePatchState::Patched;
        let has_gone_wrong = self.has_begun_installation()
            && (is_unfinished || self.failure.is_some() || self.waits_for.is_some());
        let (suspect_units, broken_units) = broken.iter().cloned().partition(|unit| {
            self.suspect_units.contains(unit)
                || has_gone_wrong
                    && !self.failed_before.contains(unit)
                    && !self.unhealthy_before.contains(unit)
        });
        let owed_in = if self.needs_reboot { &self.boot_id } else { &self.reboot_owed_in };
        Self {
            rollout: order.number,
            rollout_since: Some(order.since),
            attempt: order.attempt,
            remove_old_kernels: order.options.remove_old_kernels,
            reboot_owed_in: owed_in.clone().filter(|owed_in| is_unfinished && owed_in == boot_id),
            suspect_units,
            broken_units,
            ..Self::default()
        }
    }

    pub fn belongs_to(&self, order: &RolloutOrder) -> bool {
        (self.rollout, self.rollout_since) == (order.number, Some(order.since))
    }

    /// Returns whether the machine has left `order` behind, so that it can only be a replay.
    pub fn is_past(&self, order: &RolloutOrder) -> bool {
        if self.belongs_to(order) {
            return self.is_rollout_done;
        }
        // An operator's clock may be slow, but the number of a new order is always higher.
        self.rollout_since >= Some(order.since) && (order.scheduled || self.rollout > order.number)
    }

    pub fn failure_in(&self, order: &RolloutOrder) -> Option<&PatchFailure> {
        self.failure.as_ref().filter(|failure| failure.attempt == order.attempt)
    }

    /// Returns whether the rollout may have changed the machine.
    pub fn has_begun_installation(&self) -> bool {
        self.boot_id.is_some()
    }

    /// Returns the end of a sentence about an interrupted installation.
    pub fn repair_advice(&self) -> String {
        self.repair.as_ref().map(|command| format!("; run `{command}` there")).unwrap_or_default()
    }
}

/// `packages/ID`: the version of each package that a machine would install, by name.
pub type FrozenPackages = BTreeMap<String, String>;

/// Value of the rebalancing request while a rollout moves units back, instead of evening out their numbers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReturnRequest {
    pub since: RecordTime,
    pub group: String,
    pub returns: BTreeMap<UnitName, MachineId>,
}

#[cfg(test)]
mod tests {
    use super::*;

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
            schedule: Some(PatchSchedule { times, options: RolloutOptions::default() }),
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
