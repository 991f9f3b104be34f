//! The records that operators write: the order for one rollout, and the schedules.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use muster_base::ids::{MachineId, UnitName};

use crate::RecordTime;
use crate::records::budget::MaxUnavailable;
use crate::records::reboot::RebootSchedule;

/// The kind of updates that a rollout installs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum UpdateKind {
    #[default]
    All,
    Security,
}

impl UpdateKind {
    pub fn is_all(&self) -> bool {
        *self == Self::All
    }

    pub fn includes(self, other: Self) -> bool {
        self.is_all() || self == other
    }

    pub fn noun(self) -> &'static str {
        if self.is_all() { "updates" } else { "security updates" }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RolloutOptions {
    #[serde(default, skip_serializing_if = "UpdateKind::is_all")]
    pub updates: UpdateKind,
    /// Number or share of the machines that are patched at the end of each wave. The rest form a last wave.
    pub waves: Vec<MaxUnavailable>,
    pub soak_seconds: u64,
    /// Metadata of the machines that go first.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub canary: BTreeMap<String, String>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub remove_old_kernels: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub allow_removals: bool,
    /// Waves are added to `waves` until each service has had its canary. Earlier releases did not store this.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub adds_waves: bool,
    /// A machine also reboots for updates that another installer has left without effect. Nor did they store this.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub reboots_outdated: bool,
}

impl Default for RolloutOptions {
    fn default() -> Self {
        let waves = vec![MaxUnavailable::Count(1), MaxUnavailable::Percent(10), MaxUnavailable::Percent(100)];
        Self {
            updates: UpdateKind::All,
            waves,
            soak_seconds: 60 * 60,
            canary: BTreeMap::new(),
            remove_old_kernels: false,
            allow_removals: false,
            adds_waves: true,
            reboots_outdated: true,
        }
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
    /// The operator has selected some machines, and `skip` has the others.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_partial: bool,
    /// The hosts' services that the operator has agreed to lose.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub accepted_losses: BTreeSet<UnitName>,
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
            is_partial: false,
            accepted_losses: BTreeSet::new(),
        }
    }
}

/// An operator's standing order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PatchSchedule {
    #[serde(flatten)]
    pub times: RebootSchedule,
    pub options: RolloutOptions,
}
impl PatchSchedule {
    /// Returns the first scheduled time that is not before `time`.
    pub fn first_from(&self, time: RecordTime) -> Option<Timestamp> {
        self.times.next(Timestamp::from(time).checked_sub(Duration::from_secs(1)).ok()?)
    }

    /// Returns the first scheduled time that `order` serves. A rollout that a schedule has started keeps its time if the
    /// schedule changes.
    pub fn due_time_of(&self, order: &RolloutOrder) -> Option<Timestamp> {
        if order.scheduled && order.options.updates == self.options.updates {
            return Some(order.since.into());
        }
        self.first_from(order.since)
    }
}

/// `schedule`: the schedule for all updates, with the one for security updates in the field `security`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "Map<String, Value>")]
pub struct PatchSchedules {
    #[serde(flatten)]
    pub all: Option<PatchSchedule>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub security: Option<PatchSchedule>,
}

// A flattened `Option` would take an invalid schedule for none.
impl TryFrom<Map<String, Value>> for PatchSchedules {
    type Error = serde_json::Error;

    fn try_from(mut fields: Map<String, Value>) -> Result<Self, Self::Error> {
        let parse = |value: Value, updates: UpdateKind| {
            let schedule: PatchSchedule = serde_json::from_value(value)?;
            Ok(PatchSchedule { options: RolloutOptions { updates, ..schedule.options }, ..schedule })
        };
        let security =
            fields.remove("security").map(|value| parse(value, UpdateKind::Security)).transpose()?;
        let has_all = security.is_none() || !fields.is_empty();
        Ok(Self { all: has_all.then(|| parse(fields.into(), UpdateKind::All)).transpose()?, security })
    }
}

impl PatchSchedules {
    /// Lists the schedules, the one for all updates first.
    pub fn iter(&self) -> impl Iterator<Item = &PatchSchedule> {
        self.all.iter().chain(&self.security)
    }

    pub fn get(&self, kind: UpdateKind) -> Option<&PatchSchedule> {
        self.iter().find(|schedule| schedule.options.updates == kind)
    }

    pub fn slot(&mut self, kind: UpdateKind) -> &mut Option<PatchSchedule> {
        if kind.is_all() { &mut self.all } else { &mut self.security }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn either_schedule_may_be_missing_but_none_invalid() {
        let fields = r#""calendar":"daily","time_zone":"UTC","since":"2026-01-01T00:00:00Z","options":{"waves":["1"],"soak_seconds":5}"#;
        let kinds = |text: String| {
            let schedules = serde_json::from_str::<PatchSchedules>(&text).ok()?;
            assert_eq!(serde_json::from_value(serde_json::json!(schedules)).ok().as_ref(), Some(&schedules));
            Some(Vec::from_iter(schedules.iter().map(|schedule| schedule.options.updates)))
        };
        assert_eq!(kinds(format!("{{{fields}}}")), Some(vec![UpdateKind::All]));
        assert_eq!(kinds(format!(r#"{{"security":{{{fields}}}}}"#)), Some(vec![UpdateKind::Security]));
        assert_eq!(kinds(format!(r#"{{{fields},"security":{{{fields}}}}}"#)).map(|all| all.len()), Some(2));
        assert_eq!(kinds(format!(r#"{{"calendar":1,"security":{{{fields}}}}}"#)), None);
        assert_eq!(kinds("{}".into()), None);
    }
}
