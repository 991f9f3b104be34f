//! Recovery policies in `[X-Muster]`. `OnFailure=` applies once a unit's own `Restart=` has given up; `OnHeartbeatLost=`
//! applies when its heartbeat expires.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use muster_base::ids::MachineId;

use crate::unitfile::command_line;

/// Maximum number of consecutive restarts if `FailureLimit=` is unset.
pub(crate) const DEFAULT_FAILURE_LIMIT: u32 = 5;

/// A unit's failure count is reset after it has run for this long.
pub const FAILURE_COUNT_RESET_DELAY: Duration = Duration::from_secs(600);

/// Delay before the first restart. It doubles with each failure, up to `MAX_RESTART_DELAY`.
const MIN_RESTART_DELAY: Duration = Duration::from_secs(1);
const MAX_RESTART_DELAY: Duration = Duration::from_secs(60);

/// Recovery action for a failed unit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum OnFailure {
    /// Leave the unit failed until a user starts it again.
    #[default]
    GiveUp,
    /// Restart the unit on the same machine.
    Restart,
    /// Start the unit on another eligible machine, or restart it in place if there is none.
    Move,
}

impl OnFailure {
    pub fn leaves_unit_failed(&self) -> bool {
        *self == Self::GiveUp
    }
}

/// Recovery action for a unit whose heartbeat is lost.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum OnHeartbeatLost {
    /// Take no action. The unit is missing from service listings until it is healthy again.
    #[default]
    Nothing,
    /// Restart the unit on the same machine.
    Restart,
    /// Start the unit on another eligible machine, or restart it in place if there is none.
    Move,
    /// Request a reboot of the unit's machine.
    Reboot,
    /// Run this command on the unit's machine. The program is an absolute path.
    Exec(Vec<String>),
}

impl OnHeartbeatLost {
    pub fn takes_no_action(&self) -> bool {
        *self == Self::Nothing
    }
}

impl FromStr for OnHeartbeatLost {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Ok(match text {
            "" => Self::Nothing,
            "restart" => Self::Restart,
            "move" => Self::Move,
            "reboot" => Self::Reboot,
            _ => {
                let argv = command_line::split_leniently(text.strip_prefix("exec").unwrap_or_default());
                let is_program = argv.first().is_some_and(|program| program.starts_with('/'));
                return is_program
                    .then_some(Self::Exec(argv))
                    .ok_or("expected restart, move, reboot, or exec /program with its arguments");
            }
        })
    }
}

impl fmt::Display for OnHeartbeatLost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Nothing => Ok(()),
            Self::Restart => f.write_str("restart"),
            Self::Move => f.write_str("move"),
            Self::Reboot => f.write_str("reboot"),
            Self::Exec(argv) => write!(f, "exec {}", command_line::join(argv)),
        }
    }
}

/// A unit's recent failures that led to a restart.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailureHistory {
    /// Generation of the unit's record when the failures occurred. Each user request for the unit raises the generation,
    /// which resets the failure count.
    #[serde(rename = "request")]
    pub unit_generation: u64,
    /// Number of consecutive failures.
    pub count: u32,
    /// Machines on which the unit failed.
    #[serde(rename = "on")]
    pub machines: BTreeSet<MachineId>,
}

impl FailureHistory {
    pub fn is_none(&self) -> bool {
        self.count == 0
    }

    /// Returns the number of consecutive failures, or 0 if they were recorded for a generation of the unit other than
    /// `unit_generation`.
    pub fn count_for_generation(&self, unit_generation: u64) -> u32 {
        if self.unit_generation == unit_generation { self.count } else { 0 }
    }

    /// Returns whether the unit has failed on `machine`. Failures count only if they were recorded for
    /// `unit_generation`.
    pub fn has_failed_on(&self, unit_generation: u64, machine: &MachineId) -> bool {
        self.unit_generation == unit_generation && self.machines.contains(machine)
    }

    pub fn with_failure_on(&self, unit_generation: u64, machine: &MachineId) -> Self {
        let before = if self.unit_generation == unit_generation { self.clone() } else { Self::default() };
        let mut machines = before.machines;
        machines.insert(machine.clone());
        Self { unit_generation, count: before.count.saturating_add(1), machines }
    }

    pub fn restart_delay(&self) -> Duration {
        let factor = 1_u32.checked_shl(self.count.saturating_sub(1)).unwrap_or(u32::MAX);
        MIN_RESTART_DELAY.saturating_mul(factor.max(1)).min(MAX_RESTART_DELAY)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn heartbeat_lost_action_round_trips() {
        for text in ["", "restart", "move", "reboot", "exec /usr/bin/page --now"] {
            assert_eq!(text.parse::<OnHeartbeatLost>().unwrap().to_string(), text);
        }
        for bad in ["exec", "exec page", "/usr/bin/page", "stop"] {
            assert!(bad.parse::<OnHeartbeatLost>().is_err(), "{bad}");
        }
    }

    #[test]
    fn restart_delay_doubles_and_resets_on_a_new_request() {
        let machine: MachineId = "m1".parse().unwrap();
        let mut failures = FailureHistory::default();
        let mut delays = Vec::new();
        for _ in 0..8 {
            failures = failures.with_failure_on(3, &machine);
            delays.push(failures.restart_delay().as_secs());
        }
        assert_eq!(delays, [1, 2, 4, 8, 16, 32, 60, 60]);
        assert_eq!(
            (
                failures.count_for_generation(3),
                failures.count_for_generation(4),
                failures.with_failure_on(4, &machine).count
            ),
            (8, 0, 1)
        );
        assert_eq!(FailureHistory { count: u32::MAX, ..failures }.restart_delay(), MAX_RESTART_DELAY);
    }
}
