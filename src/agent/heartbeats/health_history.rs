//! Decides how long a unit may fail its health checks before its heartbeat counts as lost. The limit depends on the
//! unit's earlier invocations. Does no I/O.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Identifies one invocation of a unit: `(Some(main PID), 0)`, or `(None, placement generation)` if the unit has no
/// main process.
pub type InvocationKey = (Option<u32>, u64);

/// Health history of one unit. The serialized fields survive an agent restart.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HealthHistory {
    /// The most recent invocation of the unit that became healthy.
    #[serde(rename = "began")]
    last_healthy_run: Option<InvocationKey>,
    /// Longest time that the unit has needed to become healthy after a start, in seconds.
    #[serde(rename = "warm_up")]
    max_warm_up_seconds: u64,
    /// The unit's current invocation, and the monotonic time at which the agent first saw it.
    #[serde(skip)]
    current_run: Option<(InvocationKey, Duration)>,
    /// The heartbeat was lost and the unit has not been healthy since.
    #[serde(skip)]
    is_lost: bool,
}

impl HealthHistory {
    /// Records whether the unit invocation `run` is healthy at monotonic time `now`. Returns true if the history has
    /// changed and must be saved to disk.
    pub fn record_health(&mut self, run: InvocationKey, is_healthy: bool, now: Duration) -> bool {
        let since = match self.current_run {
            Some((known, since)) if known == run => since,
            _ => now,
        };
        self.current_run = Some((run, since));
        self.is_lost &= !is_healthy;
        if !is_healthy || self.last_healthy_run == Some(run) {
            return false;
        }
        self.last_healthy_run = Some(run);
        self.max_warm_up_seconds = self.max_warm_up_seconds.max(now.saturating_sub(since).as_secs());
        true
    }

    /// Returns how long the unit invocation `run` may be unhealthy before its heartbeat counts as lost.
    ///
    /// An invocation that has never been healthy is still starting, so it has no limit (`None`). The exception is a
    /// restart after a lost heartbeat, which gets a limited time to become healthy.
    pub fn max_unhealthy_duration(&self, run: InvocationKey, ttl: Duration) -> Option<Duration> {
        if self.last_healthy_run == Some(run) {
            return Some(ttl);
        }
        // A run that follows a lost heartbeat gets only a limited time to warm up.
        self.is_lost.then(|| ttl + 2 * Duration::from_secs(self.max_warm_up_seconds))
    }

    pub fn mark_lost(&mut self) {
        self.is_lost = true;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TTL: Duration = Duration::from_secs(10);

    fn seconds(time: u64) -> Duration {
        Duration::from_secs(time)
    }

    #[test]
    fn loss_timeout_starts_after_the_first_healthy_check() {
        let (mut history, run) = (HealthHistory::default(), (Some(7), 0));
        assert!(!history.record_health(run, false, seconds(100)));
        assert_eq!(history.max_unhealthy_duration(run, TTL), None);
        assert!(
            history.record_health(run, true, seconds(130)) && !history.record_health(run, true, seconds(131))
        );
        assert_eq!(
            (history.max_unhealthy_duration(run, TTL), history.max_unhealthy_duration((Some(8), 0), TTL)),
            (Some(TTL), None)
        );
        // The history survives an agent restart.
        let written = serde_json::to_string(&history).unwrap();
        let read: HealthHistory = serde_json::from_str(&written).unwrap();
        assert_eq!(read.max_unhealthy_duration(run, TTL), Some(TTL));
    }

    #[test]
    fn loss_timeout_after_recovery_allows_for_startup_time() {
        let mut history = HealthHistory::default();
        history.record_health((Some(7), 0), false, seconds(100));
        history.record_health((Some(7), 0), true, seconds(130));
        history.mark_lost();
        history.record_health((Some(8), 0), false, seconds(200));
        assert_eq!(history.max_unhealthy_duration((Some(8), 0), TTL), Some(seconds(70)));
        history.record_health((Some(8), 0), true, seconds(230));
        assert_eq!(history.max_unhealthy_duration((Some(9), 0), TTL), None, "restart after a healthy run");
    }
}
