//! Counts a service's late beats, losses and restarts, and limits how often they are published. Does no I/O.

use std::time::Duration;

use muster_model::records::heartbeat::HeartbeatCounters;

/// Minimum time between updates of the counters and status text in a heartbeat record. Each update is a store write that
/// wakes all watchers.
const PUBLISH_INTERVAL: Duration = Duration::from_secs(60);

/// Counts the late heartbeats, lost heartbeats and restarts of one service. Points in time are given as a `Duration` on
/// a monotonic clock.
#[derive(Debug, Default)]
pub struct HeartbeatStatistics {
    counts: HeartbeatCounters,
    /// The counters and status text that were last published, and when they were published.
    published: Option<(HeartbeatCounters, Option<String>, Duration)>,
    unhealthy_since: Option<Duration>,
    main_pid: Option<u32>,
}

impl HeartbeatStatistics {
    /// Records the service's health and main PID at `now`.
    pub fn observe(&mut self, is_healthy: bool, main_pid: Option<u32>, ttl: Duration, now: Duration) {
        if let (Some(before), Some(main_pid)) = (self.main_pid, main_pid) {
            self.counts.restarts += u64::from(before != main_pid);
        }
        self.main_pid = main_pid.or(self.main_pid);
        if !is_healthy {
            self.unhealthy_since.get_or_insert(now);
        } else if let Some(since) = self.unhealthy_since.take() {
            let unhealthy_for = now.saturating_sub(since);
            // Being unhealthy for up to one beat interval (a third of the TTL) does not count as a late beat.
            self.counts.late_count += u64::from(unhealthy_for > ttl / 3 && unhealthy_for < ttl);
            self.counts.lost_count += u64::from(unhealthy_for >= ttl);
        }
    }

    /// Returns whether enough time has passed to publish new counters and a new status text.
    pub fn is_publish_due(&self, now: Duration) -> bool {
        self.published.as_ref().is_none_or(|(_, _, at)| now.saturating_sub(*at) >= PUBLISH_INTERVAL)
    }

    /// Returns the counters and status text for the next beat. They change at most once per [`PUBLISH_INTERVAL`].
    pub fn values_to_publish(
        &mut self,
        status_text: Option<String>,
        now: Duration,
    ) -> (HeartbeatCounters, Option<String>) {
        match &self.published {
            Some((counts, published_text, _)) if !self.is_publish_due(now) => {
                (*counts, published_text.clone())
            }
            _ => {
                self.published = Some((self.counts, status_text.clone(), now));
                (self.counts, status_text)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_are_published_once_a_minute() {
        let (mut statistics, ttl) = (HeartbeatStatistics::default(), Duration::from_secs(9));
        let at = Duration::from_secs;
        let observations = [
            (0, true, 1),
            (3, false, 1),
            (5, true, 1),
            (10, false, 1),
            (15, true, 1),
            (20, false, 1),
            (40, true, 2),
        ];
        for (second, is_healthy, main_pid) in observations {
            statistics.observe(is_healthy, Some(main_pid), ttl, at(second));
            let (counts, status_text) = statistics.values_to_publish(Some(second.to_string()), at(second));
            assert_eq!(
                (counts, status_text.as_deref()),
                (HeartbeatCounters::default(), Some("0")),
                "{second}"
            );
        }
        let counts = HeartbeatCounters { late_count: 1, lost_count: 1, restarts: 1 };
        assert_eq!(statistics.values_to_publish(Some("now".into()), at(60)), (counts, Some("now".into())));
    }
}
