//! Replication latency and rate statistics, computed as in etcd.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// Number of recent messages from which send and receive rates are computed, as in etcd's
/// `etcdserver/api/v2stats/queue.go`.
const RATE_WINDOW_MESSAGES: usize = 200;

/// If no message was recorded for this long, no message rate is reported.
const RATE_IDLE_TIMEOUT: Duration = Duration::from_secs(1);

/// AppendEntries statistics of one follower. All latencies are in milliseconds.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct FollowerLatency {
    /// Latency of the follower's latest response, in milliseconds.
    pub current: f64,
    pub average: f64,
    pub minimum: f64,
    pub maximum: f64,
    pub failure_count: u64,
    pub success_count: u64,
    /// Sum of the squared deviations from the mean.
    squared_deviations: f64,
}

impl FollowerLatency {
    /// Records a response time, or a failure if `time` is `None`.
    pub fn record(&mut self, time: Option<Duration>) {
        let Some(time) = time else {
            self.failure_count += 1;
            return;
        };
        let millis = time.as_secs_f64() * 1000.0;
        self.minimum = if self.success_count == 0 { millis } else { self.minimum.min(millis) };
        self.maximum = self.maximum.max(millis);
        self.current = millis;
        self.success_count += 1;
        // Welford's algorithm avoids the precision loss of subtracting large sums.
        let distance = millis - self.average;
        self.average += distance / self.success_count as f64;
        self.squared_deviations += distance * (millis - self.average);
    }

    pub fn standard_deviation(&self) -> f64 {
        if self.success_count == 0 {
            0.0
        } else {
            (self.squared_deviations / self.success_count as f64).sqrt()
        }
    }
}

/// Sliding window of message times and sizes.
#[derive(Debug, Default)]
pub(crate) struct MessageRates {
    recent_messages: VecDeque<(Instant, usize)>,
    bytes: usize,
}

impl MessageRates {
    pub(crate) fn record(&mut self, now: Instant, bytes: usize) {
        if self.recent_messages.len() == RATE_WINDOW_MESSAGES
            && let Some((_, old)) = self.recent_messages.pop_front()
        {
            self.bytes -= old;
        }
        self.recent_messages.push_back((now, bytes));
        self.bytes += bytes;
    }

    /// Returns messages and bytes per second; `None` if idle or if fewer than two messages were recorded.
    pub(crate) fn per_second(&self, now: Instant) -> Option<(f64, f64)> {
        let ((first, _), (last, _)) = (self.recent_messages.front()?, self.recent_messages.back()?);
        let span = (*last - *first).as_secs_f64();
        if now.saturating_duration_since(*last) > RATE_IDLE_TIMEOUT || span == 0.0 {
            return None;
        }
        Some((self.recent_messages.len() as f64 / span, self.bytes as f64 / span))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latency_statistics_are_computed() {
        let mut latency = FollowerLatency::default();
        for millis in [1, 3, 2] {
            latency.record(Some(Duration::from_millis(millis)));
        }
        latency.record(None);
        assert_eq!((latency.success_count, latency.failure_count), (3, 1));
        assert_eq!((latency.minimum, latency.maximum, latency.current), (1.0, 3.0, 2.0));
        assert!((latency.average - 2.0).abs() < 1e-9);
        assert!((latency.standard_deviation() - (2.0f64 / 3.0).sqrt()).abs() < 1e-9);
    }

    #[test]
    fn rate_covers_only_recent_messages() {
        let start = Instant::now();
        let mut rates = MessageRates::default();
        assert_eq!(rates.per_second(start), None);
        for tenth in 0..=10u32 {
            rates.record(start + Duration::from_millis(100) * tenth, 10);
        }
        let now = start + Duration::from_secs(1);
        let (messages, bytes) = rates.per_second(now).expect("a rate");
        assert!((messages - 11.0).abs() < 1e-6 && (bytes - 110.0).abs() < 1e-6);
        assert_eq!(rates.per_second(now + Duration::from_secs(2)), None);
    }
}
