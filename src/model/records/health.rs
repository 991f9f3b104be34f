//! The parts of a unit's state that say why a unit does not work although systemd runs it.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::RecordTime;

/// Default of `HealthCheckStartPeriod=`.
pub const DEFAULT_START_PERIOD: Duration = Duration::from_secs(60);

/// Number of restarts in close succession from which a unit counts as `restarting` even while it runs.
pub const MIN_CRASH_LOOP_RESTARTS: u32 = 3;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailingCheck {
    /// The check and its last result.
    pub error: String,
    pub since: RecordTime,
    /// The unit is within its start period, so it does not count as unhealthy yet.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub starting: bool,
}

/// A series of restarts by systemd's `Restart=`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CrashLoop {
    pub restarts: u32,
    /// How the last process ended, such as `exit status 3`.
    pub last_exit: String,
    /// Time of the first restart of the series.
    pub since: RecordTime,
}

impl fmt::Display for CrashLoop {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} restarts, last: {}", self.restarts, self.last_exit)
    }
}
