//! Decides from a unit's earlier runs when failing health checks count as a lost heartbeat. Does no I/O.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Identifies one run of a unit: by main PID, or by placement generation if there is no main process.
pub type UnitRun = (Option<u32>, u64);

/// Health history of one unit. The serialized fields survive an agent restart.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunHistory {
    /// The latest run in which the unit was healthy.
    began: Option<UnitRun>,
    /// Longest time that any run took to become healthy, in seconds.
    warm_up: u64,
    /// The current run and the time it was first seen.
    #[serde(skip)]
    present: Option<(UnitRun, Duration)>,
    /// The heartbeat was lost and the unit has not been healthy since.
    #[serde(skip)]
    is_lost: bool,
}

impl RunHistory {
    /// Records a run's health at monotonic time `now`. Returns whether the history must be saved.
    pub fn observe(&mut self, run: UnitRun, is_healthy: bool, now: Duration) -> bool {
        let since = match self.present {
            Some((known, since)) if known == run => since,
            _ => now,
        };
        self.present = Some((run, since));
        self.is_lost &= !is_healthy;
        if !is_healthy || self.began == Some(run) {
            return false;
        }
        self.began = Some(run);
        self.warm_up = self.warm_up.max(now.saturating_sub(since).as_secs());
        true
    }

    /// Returns how long the unit may be unhealthy in `run` before its heartbeat counts as lost. Returns `None`, meaning
    /// no limit, while a normally started unit has not yet become healthy.
    pub fn loss_timeout(&self, run: UnitRun, ttl: Duration) -> Option<Duration> {
        if self.began == Some(run) {
            return Some(ttl);
        }
        // A run that follows a lost heartbeat gets only a limited time to warm up.
        self.is_lost.then(|| ttl + 2 * Duration::from_secs(self.warm_up))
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
        let (mut history, run) = (RunHistory::default(), (Some(7), 0));
        assert!(!history.observe(run, false, seconds(100)));
        assert_eq!(history.loss_timeout(run, TTL), None);
        assert!(history.observe(run, true, seconds(130)) && !history.observe(run, true, seconds(131)));
        assert_eq!(
            (history.loss_timeout(run, TTL), history.loss_timeout((Some(8), 0), TTL)),
            (Some(TTL), None)
        );
        // The history survives an agent restart.
        let written = serde_json::to_string(&history).unwrap();
        let read: RunHistory = serde_json::from_str(&written).unwrap();
        assert_eq!(read.loss_timeout(run, TTL), Some(TTL));
    }

    #[test]
    fn loss_timeout_after_recovery_allows_for_startup_time() {
        let mut history = RunHistory::default();
        history.observe((Some(7), 0), false, seconds(100));
        history.observe((Some(7), 0), true, seconds(130));
        history.mark_lost();
        history.observe((Some(8), 0), false, seconds(200));
        assert_eq!(history.loss_timeout((Some(8), 0), TTL), Some(seconds(70)));
        history.observe((Some(8), 0), true, seconds(230));
        assert_eq!(history.loss_timeout((Some(9), 0), TTL), None, "restart after a healthy run");
    }
}
