//! Decides how long a TTL refresh is delayed so that several refreshes can share one log entry. Does no I/O.
//!
//! Each log entry costs every member a disk flush, and even an idle cluster can send hundreds of refreshes per second. A
//! refresh is delayed only if the node receives many refreshes, the client pauses between its refreshes, and the key is
//! far from expiring. A delayed refresh is still acknowledged only after the flush.

use std::time::{Duration, Instant};

/// Interval at which a busy node proposes batches of TTL refreshes. No refresh is delayed for longer than this.
const REFRESH_BATCH_INTERVAL: Duration = Duration::from_millis(100);

/// Burst size of the rate limiter for TTL refreshes: the number of batches that a node may propose without delay after a
/// quiet period.
const MAX_BURST_BATCHES: u32 = 10;

/// A TTL refresh is delayed for batching only if the client's previous refresh was at least this long ago. This avoids
/// slowing down clients that refresh keys in quick succession.
pub(crate) const MIN_IDLE_TIME_FOR_BATCHING: Duration = Duration::from_millis(5);

/// A TTL refresh is delayed for batching by at most the key's remaining TTL divided by this value.
const TTL_DIVISOR_FOR_MAX_DELAY: u32 = 20;

/// Returns the longest time for which a TTL refresh may be delayed for batching.
///
/// `client_pause` is the time since the previous refresh on the same connection was answered. The delay never exceeds
/// it, so a client that refreshes many keys in a row is not throttled.
pub(crate) fn max_delay(client_pause: Duration, remaining_ttl: Duration) -> Duration {
    REFRESH_BATCH_INTERVAL.min(client_pause).min(remaining_ttl / TTL_DIVISOR_FOR_MAX_DELAY)
}

/// Token bucket that limits how often batches of TTL refreshes are proposed.
pub(crate) struct TtlRefreshRateLimiter {
    /// Time at which the rate limiter's token bucket will be full again.
    bucket_full_at: Instant,
}

impl TtlRefreshRateLimiter {
    pub(crate) fn new(now: Instant) -> Self {
        Self { bucket_full_at: now }
    }

    /// Takes a rate limit token for a new batch of TTL refreshes. Returns the time at which the batch may be proposed.
    pub(crate) fn reserve(&mut self, now: Instant) -> Instant {
        let burst = REFRESH_BATCH_INTERVAL * MAX_BURST_BATCHES;
        let debt = self.bucket_full_at.saturating_duration_since(now).min(burst) + REFRESH_BATCH_INTERVAL;
        self.bucket_full_at = now + debt;
        now + debt.saturating_sub(burst)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn a_busy_node_sends_ten_batches_a_second() {
        let start = Instant::now();
        let (mut pacer, mut open_until, mut batches) = (TtlRefreshRateLimiter::new(start), start, 0);
        for now in (1..=3000).map(|number| start + SECOND * number / 300) {
            if now > open_until {
                open_until = pacer.reserve(now);
                assert!(open_until <= now + REFRESH_BATCH_INTERVAL);
                batches += 1;
            }
        }
        assert_eq!(batches, 100 + MAX_BURST_BATCHES);
    }

    #[test]
    fn a_quiet_node_delays_nothing() {
        let start = Instant::now();
        let mut pacer = TtlRefreshRateLimiter::new(start);
        for now in (0..100).map(|number| start + SECOND * (number / 9)) {
            assert_eq!(pacer.reserve(now), now);
        }
    }

    #[test]
    fn a_fast_client_or_a_near_expiry_shortens_the_delay() {
        assert_eq!(max_delay(SECOND * 3, SECOND * 7), REFRESH_BATCH_INTERVAL);
        assert_eq!(max_delay(SECOND / 100, SECOND * 7), SECOND / 100);
        assert_eq!(max_delay(SECOND * 3, SECOND / 10), SECOND / 200);
    }
}
