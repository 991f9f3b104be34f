//! Decides how long a unit may fail its health checks before its heartbeat counts as lost. The limit depends on the
//! unit's earlier invocations. Does no I/O.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use muster_model::records::health::{DEFAULT_START_PERIOD, FailingCheck};

/// Limits the default start period to about an hour.
const MAX_START_PERIOD_DOUBLINGS: u32 = 6;

/// Identifies one invocation of a unit: `(Some(main PID), 0)`, or `(None, placement generation)` if the unit has no
/// main process.
pub(crate) type InvocationKey = (Option<u32>, u64);

/// Health history of one unit. The serialized fields survive an agent restart.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HealthHistory {
    /// The most recent invocation of the unit that became healthy.
    #[serde(rename = "began")]
    last_healthy_run: Option<InvocationKey>,
    /// Longest time that the unit has needed to become healthy after a start, in seconds.
    #[serde(rename = "warm_up")]
    max_warm_up_seconds: u64,
    /// Number of consecutive invocations whose heartbeat was lost before they became healthy.
    #[serde(default)]
    pub failed_starts: u32,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failing_check: Option<FailingCheck>,
    /// The unit's current invocation, and the monotonic time at which the agent first saw it.
    #[serde(skip)]
    current_run: Option<(InvocationKey, Duration)>,
    /// The heartbeat was lost and the unit has not been healthy since.
    #[serde(skip)]
    pub is_lost: bool,
}

impl HealthHistory {
    /// Records whether the unit invocation `run` is healthy at monotonic time `now`. Returns true if the history has
    /// changed and must be saved to disk.
    pub(crate) fn record_health(&mut self, run: InvocationKey, is_healthy: bool, now: Duration) -> bool {
        let since = match self.current_run {
            Some((known, since)) if known == run => since,
            Some((known, _)) if self.is_lost && self.last_healthy_run != Some(known) => {
                self.failed_starts = self.failed_starts.saturating_add(1);
                now
            }
            _ => now,
        };
        self.current_run = Some((run, since));
        self.is_lost &= !is_healthy;
        if !is_healthy || self.last_healthy_run == Some(run) {
            return false;
        }
        (self.last_healthy_run, self.failed_starts) = (Some(run), 0);
        self.max_warm_up_seconds = self.max_warm_up_seconds.max(now.saturating_sub(since).as_secs());
        true
    }

    /// Returns how long the unit invocation `run` may be unhealthy before its heartbeat counts as lost.
    pub(crate) fn max_unhealthy_duration(
        &self,
        run: InvocationKey,
        ttl: Duration,
        start_period: Option<Duration>,
    ) -> Duration {
        let usual_start = ttl.saturating_add(Duration::from_secs(self.max_warm_up_seconds).saturating_mul(2));
        // A service that is merely slow must come up in the end.
        let extended =
            |period: Duration| period.saturating_mul(1 << self.failed_starts.min(MAX_START_PERIOD_DOUBLINGS));
        match start_period {
            _ if self.last_healthy_run == Some(run) => ttl,
            Some(period) => period.max(ttl),
            None if self.is_lost && self.last_healthy_run.is_some() => extended(usual_start),
            None => extended(usual_start.max(DEFAULT_START_PERIOD)),
        }
    }

    /// Records the latest failure of the current invocation. Returns the rest of its start period, if any. A unit that
    /// has become unhealthy stays so across restarts, until it passes.
    pub(crate) fn record_failure(
        &mut self,
        failure: FailingCheck,
        start_period: Option<Duration>,
        now: Duration,
    ) -> Option<Duration> {
        let (run, started) = self.current_run?;
        let before = self.failing_check.take();
        let left = start_period.unwrap_or(DEFAULT_START_PERIOD).saturating_sub(now.saturating_sub(started));
        let starting = !left.is_zero()
            && self.last_healthy_run != Some(run)
            && before.as_ref().is_none_or(|it| it.starting);
        self.failing_check =
            Some(FailingCheck { since: before.map_or(failure.since, |it| it.since), starting, ..failure });
        starting.then_some(left)
    }

    pub(crate) fn mark_lost(&mut self) {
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
    fn the_default_start_period_doubles_until_a_start_succeeds() {
        let (mut history, ttl, now) = (HealthHistory::default(), Duration::from_secs(10), Duration::ZERO);
        for (pid, seconds) in [(1, 60), (2, 120), (3, 240)] {
            history.record_health((Some(pid), 0), false, now);
            history.mark_lost();
            assert_eq!(history.max_unhealthy_duration((Some(pid), 0), ttl, None).as_secs(), seconds);
            assert_eq!(history.max_unhealthy_duration((Some(pid), 0), ttl, Some(ttl)), ttl);
        }
        history.record_health((Some(3), 0), true, now);
        assert_eq!(history.max_unhealthy_duration((Some(4), 0), ttl, None), DEFAULT_START_PERIOD);
    }

    #[test]
    fn loss_timeout_starts_after_the_first_healthy_check() {
        let (mut history, run) = (HealthHistory::default(), (Some(7), 0));
        assert!(!history.record_health(run, false, seconds(100)));
        assert_eq!(history.max_unhealthy_duration(run, TTL, None), DEFAULT_START_PERIOD);
        assert!(
            history.record_health(run, true, seconds(130)) && !history.record_health(run, true, seconds(131))
        );
        assert_eq!(
            (
                history.max_unhealthy_duration(run, TTL, None),
                history.max_unhealthy_duration((Some(8), 0), TTL, None)
            ),
            (TTL, seconds(70))
        );
        // The history survives an agent restart.
        let written = serde_json::to_string(&history).unwrap();
        let read: HealthHistory = serde_json::from_str(&written).unwrap();
        assert_eq!(read.max_unhealthy_duration(run, TTL, None), TTL);
    }

    #[test]
    fn loss_timeout_after_recovery_allows_for_startup_time() {
        let mut history = HealthHistory::default();
        history.record_health((Some(7), 0), false, seconds(100));
        history.record_health((Some(7), 0), true, seconds(130));
        history.mark_lost();
        history.record_health((Some(8), 0), false, seconds(200));
        assert_eq!(history.max_unhealthy_duration((Some(8), 0), TTL, None), seconds(70));
        history.record_health((Some(8), 0), true, seconds(230));
        assert_eq!(history.max_unhealthy_duration((Some(9), 0), TTL, None), seconds(70));
        assert_eq!(history.max_unhealthy_duration((Some(9), 0), TTL, Some(seconds(20))), seconds(20));
    }

    #[test]
    fn a_check_that_never_passes_is_unhealthy_after_the_start_period_and_across_restarts() {
        let failure: FailingCheck =
            serde_json::from_str(r#"{"error":"e","since":"2026-01-31T12:00:00Z"}"#).unwrap();
        let mut history = HealthHistory::default();
        for (pid, time, left) in [(7, 100, Some(60)), (7, 159, Some(1)), (7, 160, None), (8, 161, None)] {
            history.record_health((Some(pid), 0), false, seconds(time));
            assert_eq!(history.record_failure(failure.clone(), None, seconds(time)), left.map(seconds));
            assert_eq!(history.failing_check.as_ref().unwrap().starting, left.is_some());
        }
    }
}
