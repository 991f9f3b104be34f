//! The scheduler's record of a rollout.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use muster_base::ids::MachineId;

use super::order::{DesiredRolloutState, RolloutOrder, UpdateKind};
use crate::RecordTime;
use crate::bounded::bounded_records;

/// The name and version that stand for the updates of other installers, which take effect with a machine's reboot. No package's
/// name has a space.
pub const PENDING_UPDATES: (&str, &str) = ("another installer's", "updates");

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
    /// No driver has frozen the machine's updates, or the machine must not install them. Its report has the reason, if a driver
    /// has run.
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

impl PatchExclusion {
    pub fn state(&self) -> &'static str {
        if matches!(self, Self::Held { .. }) { "held" } else { "skipped" }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RolloutStop {
    pub machine: Option<MachineId>,
    /// Human-readable reason, which names the machine.
    pub reason: String,
    /// The machine that runs its `notify_command`.
    pub notifier: Option<MachineId>,
}

/// Machines that a scheduled time has left without its updates, all for the same reason.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MissedUpdates {
    pub updates: UpdateKind,
    /// The first scheduled time that the machines have missed.
    pub since: RecordTime,
    pub reason: String,
    pub machines: BTreeSet<MachineId>,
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
    /// Machines after the first wave that are the first to get an update of a service that later ones run too.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub later_canaries: BTreeSet<MachineId>,
    pub excluded: BTreeMap<MachineId, PatchExclusion>,
    pub stop: Option<RolloutStop>,
    /// End of the last rollout of all updates that was more than a plan. Earlier times lapse, so a catch-up leaves it unchanged.
    pub last_ended: Option<RecordTime>,
    /// End of the last rollout of security updates. Only the times of their own schedule lapse before it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_security_ended: Option<RecordTime>,
    /// Warning about a rollout that was cancelled after a stop. Later ones inherit it until one of them is done.
    pub unresolved_stop: Option<String>,
    /// `NAME VERSION` of the packages on the machines at which rollouts have stopped. A scheduled rollout installs none of
    /// them, until a rollout of all updates that an operator has started or resumed is done.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub stopped_versions: BTreeSet<String>,
    /// The rollout before this one has left updates held back.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub follows_hold: bool,
    /// Later rollouts inherit each machine here until it is up to date.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missed: Vec<MissedUpdates>,
    /// Machines whose package manager keeps updates back, or holds a security fix.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub kept_back: BTreeSet<MachineId>,
}

bounded_records!(RolloutProgress);

impl RolloutProgress {
    pub fn new(order: RolloutOrder, earlier: Option<&Self>) -> Self {
        let last_ended = earlier.and_then(|it| it.last_ended);
        let unresolved_stop = earlier.and_then(Self::open_stop).cloned();
        let stopped_versions =
            earlier.filter(|it| !it.is_approved()).map(|it| it.stopped_versions.clone()).unwrap_or_default();
        let (stage, stage_since) = (RolloutStage::Freezing, order.since);
        Self {
            order,
            stage,
            stage_since,
            wave: 0,
            waves: Vec::new(),
            later_canaries: BTreeSet::new(),
            excluded: BTreeMap::new(),
            stop: None,
            last_ended,
            last_security_ended: earlier.and_then(|earlier| earlier.last_security_ended),
            missed: earlier.map(|earlier| earlier.missed.clone()).unwrap_or_default(),
            kept_back: BTreeSet::new(),
            unresolved_stop,
            stopped_versions,
            follows_hold: earlier.is_some_and(Self::holds_updates_back),
        }
    }

    /// Returns the time up to which the scheduled times for `kind` are over.
    pub fn lapsed_until(&self, kind: UpdateKind) -> Option<RecordTime> {
        self.last_ended.max(self.last_security_ended.filter(|_| !kind.is_all()))
    }

    /// Lets the scheduled times up to `now` lapse, for the updates that this rollout includes.
    pub fn let_times_lapse(&mut self, now: RecordTime) {
        let is_all = self.order.options.updates.is_all();
        let until = if is_all { &mut self.last_ended } else { &mut self.last_security_ended };
        *until = (*until).max(Some(now));
    }

    /// Returns whether [`Self::stopped_versions`] has [`PENDING_UPDATES`], and no rollout of an operator has got past them.
    pub fn distrusts_pending_updates(&self) -> bool {
        let (name, version) = PENDING_UPDATES;
        self.stopped_versions.contains(&format!("{name} {version}")) && !self.is_approved()
    }

    /// Returns whether this rollout ends the hold on [`Self::stopped_versions`].
    fn is_approved(&self) -> bool {
        self.stage == RolloutStage::Done
            && self.order.options.updates.is_all()
            && !self.order.is_partial
            && !self.holds_stopped_versions()
            && (!self.order.scheduled || self.order.attempt > 0)
    }

    /// Returns whether a machine is left out because it would get one of [`Self::stopped_versions`].
    pub fn holds_stopped_versions(&self) -> bool {
        self.excluded
            .values()
            .any(|it| matches!(it, PatchExclusion::Held { expected, .. } if expected.is_empty()))
    }

    /// Returns whether a schedule holds back [`Self::stopped_versions`]. Only a complete freeze can show that this has ended.
    pub fn holds_updates_back(&self) -> bool {
        let is_undecided = self.is_plan()
            || self.order.is_partial
            || self.stage == RolloutStage::Freezing && self.order.scheduled;
        let has_open_stop = !self.is_active() && self.open_stop().is_some();
        self.holds_stopped_versions()
            || !self.stopped_versions.is_empty() && (has_open_stop || is_undecided && self.follows_hold)
    }

    /// Returns whether a machine is left out although the operator has not said so.
    pub fn skips_machines(&self) -> bool {
        self.excluded.values().any(|cause| *cause != PatchExclusion::Operator)
    }

    /// Returns [`Self::unresolved_stop`], unless this rollout has got past it.
    pub fn open_stop(&self) -> Option<&String> {
        self.unresolved_stop.as_ref().filter(|_| {
            self.stage != RolloutStage::Done || self.order.is_partial || self.holds_stopped_versions()
        })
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

    /// Returns whether the machine tries updates that no earlier wave has.
    pub fn is_canary(&self, id: &MachineId) -> bool {
        self.waves.first().is_some_and(|wave| wave.contains(id)) || self.later_canaries.contains(id)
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
    pub(super) fn follow(&mut self, order: &RolloutOrder) {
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
        let kept_back = match self.kept_back.len() {
            0 => String::new(),
            count => format!(", {count} with updates kept back"),
        };
        let state = match (&self.stop, self.stage) {
            (Some(stop), _) => format!("has stopped: {}", stop.reason),
            (_, RolloutStage::Cancelled) => "is cancelled".into(),
            (_, RolloutStage::Done) => {
                format!(
                    "is done: {} patched, {} skipped or held{kept_back}",
                    self.admitted().count(),
                    self.excluded.len().saturating_sub(if self.order.is_partial {
                        self.order.skip.len()
                    } else {
                        0
                    })
                )
            }
            _ if self.order.desired == DesiredRolloutState::Paused => "is paused".into(),
            (_, RolloutStage::Freezing) => format!("is freezing the {}", self.order.options.updates.noun()),
            (_, RolloutStage::Planned) if self.waves.is_empty() => {
                let which = if kept_back.is_empty() { "" } else { " that can be installed" };
                format!("has found no {}{which}", self.order.options.updates.noun())
            }
            (_, RolloutStage::Planned) => format!("has frozen the {}", self.order.options.updates.noun()),
            (_, RolloutStage::Installing) => format!("is installing {wave}"),
            (_, RolloutStage::Returning) => format!("is moving units back to {wave}"),
            (_, RolloutStage::Soaking) => {
                format!("is soaking {wave} for {}", humantime::format_duration(self.order.options.soak()))
            }
        };
        format!("patch {} {} {state}", if self.is_plan() { "plan" } else { "rollout" }, self.order.number)
    }
}
