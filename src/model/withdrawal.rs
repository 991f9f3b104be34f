//! The waits before a planned stop: for another copy of the service, and for clients to notice that this one has left
//! service discovery.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use muster_base::ids::{MachineId, UnitName};

use crate::ASSIGNMENTS_DIR;

/// Directory of the [`LastCopyWait`] records, except those of reboots.
pub const LAST_COPY_WAITS_DIR: &str = "/muster/schedule/waits";

/// Maximum time to wait for an agent to delete the heartbeat of a withdrawn copy.
pub const HEARTBEAT_REMOVAL_TIMEOUT: Duration = Duration::from_secs(15);

/// `/muster/assignments/ID/withdrawn`: the units whose heartbeats a machine withholds because it is about to reboot. The
/// scheduler keeps this record as long as the machine's reboot record has `leaves_discovery`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MachineWithdrawal {
    /// The record has no effect in any other boot.
    pub boot_id: String,
    /// Each unit with its service.
    pub units: BTreeMap<UnitName, String>,
    /// The longest `UpdateDrain=` of the units.
    pub drain_ms: u64,
    /// Set while the reboot may not go on. `units` is then empty.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub waits_for: Option<LastCopyWait>,
}

/// `/muster/schedule/waits/UNIT`: a planned step that would stop the last serving copy of a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastCopyWait {
    pub step: PlannedStepKind,
    pub service: String,
    /// The unit of the last serving copy.
    pub unit: UnitName,
    /// The unit of the copy that must serve first.
    pub awaited: UnitName,
    /// Human-readable words that follow the name of `awaited`, such as "on m2, which is starting".
    pub state: String,
    /// No other copy is on its way, so the wait will not end by itself.
    pub is_broken: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PlannedStepKind {
    Update,
    Restart,
    Move,
    Preemption,
    Reboot,
    /// A command of `muster run` that uses budgets.
    Run,
    /// An operator's order to stop or remove a copy.
    Stop,
}

impl fmt::Display for PlannedStepKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(serde_json::json!(self).as_str().unwrap_or_default())
    }
}

impl LastCopyWait {
    /// Returns the words that follow "waiting for", with the way out if the wait will not end by itself.
    pub fn reason(&self) -> String {
        let Self { service, unit, awaited, state, .. } = self;
        let last = if unit == awaited { "the copy that would stop" } else { unit.as_str() };
        let reason = format!("{awaited} {state}, because {last} is the last serving copy of {service}");
        if !self.is_broken {
            return reason;
        }
        let budget = service.replace(|letter: char| !letter.is_ascii_alphanumeric(), "-");
        format!(
            "{reason}; repair that, or accept an outage with `muster budget set {budget}-outage \
             --units '{unit}' --max-unavailable 100%` and remove that budget afterwards"
        )
    }
}

pub fn last_copy_wait_key(unit: &UnitName) -> String {
    format!("{LAST_COPY_WAITS_DIR}/{unit}")
}

pub fn parse_last_copy_wait_key(key: &str) -> Option<UnitName> {
    key.strip_prefix(LAST_COPY_WAITS_DIR)?.strip_prefix('/')?.parse().ok()
}

impl MachineWithdrawal {
    pub fn withholds(&self, unit: &UnitName, boot_id: &str) -> bool {
        self.boot_id == boot_id && self.units.contains_key(unit)
    }
}

pub fn withdrawal_key(id: &MachineId) -> String {
    format!("{ASSIGNMENTS_DIR}/{id}/withdrawn")
}

pub fn parse_withdrawal_key(key: &str) -> Option<MachineId> {
    key.strip_prefix(ASSIGNMENTS_DIR)?.strip_prefix('/')?.strip_suffix("/withdrawn")?.parse().ok()
}

/// Measures for how long a withdrawn copy has been out of service discovery. Times are offsets on a monotonic clock.
#[derive(Clone, Copy, Debug, Default)]
pub struct DrainTimer {
    withdrawn_at: Option<Duration>,
    unlisted_at: Option<Duration>,
}

impl DrainTimer {
    /// Returns the time since the heartbeat has gone, or `None` while it is awaited. The first call starts the timer.
    pub fn observe(&mut self, has_heartbeat: bool, now: Duration) -> Option<Duration> {
        let given_up_at = *self.withdrawn_at.get_or_insert(now) + HEARTBEAT_REMOVAL_TIMEOUT;
        self.unlisted_at = (!has_heartbeat).then(|| self.unlisted_at.unwrap_or(now));
        now.checked_sub(self.unlisted_at.map_or(given_up_at, |time| time.min(given_up_at)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_drain_begins_when_the_heartbeat_has_gone_or_is_overdue() {
        let observe = |timer: &mut DrainTimer, has_heartbeat, seconds| {
            timer.observe(has_heartbeat, Duration::from_secs(seconds)).map(|time| time.as_secs())
        };
        let timer = &mut DrainTimer::default();
        assert_eq!(observe(timer, true, 100), None);
        assert_eq!(observe(timer, false, 102), Some(0));
        assert_eq!(observe(timer, false, 105), Some(3));
        assert_eq!(observe(timer, true, 106), None);
        assert_eq!(observe(timer, true, 117), Some(2));
    }
}
