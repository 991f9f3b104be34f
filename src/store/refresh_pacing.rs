//! Decides how long a TTL refresh waits to share a log entry with others. Does no I/O.
//!
//! Each entry costs every member a flush, and a large idle cluster sends hundreds of single refreshes a second. A refresh
//! waits only if the node is busy with refreshes, its client is in no hurry, and its key is far from expiring. It is
//! still acknowledged only after the flush.

use std::time::{Duration, Instant};

/// Time between batches of refreshes on a busy node, and the longest delay of a refresh.
const BATCH_INTERVAL: Duration = Duration::from_millis(100);

/// Number of batches that a previously quiet node sends without delay.
const BURST_BATCHES: u32 = 10;

/// A client that pauses less than this between refreshes is never delayed.
pub const MIN_CLIENT_PAUSE: Duration = Duration::from_millis(5);

/// A refresh waits for at most the key's remaining TTL divided by this.
const REMAINING_TTL_DIVISOR: u32 = 20;

/// Returns the longest acceptable delay of a refresh. `client_pause` is the time since the connection's previous refresh
/// was answered; this bound keeps a client that refreshes many keys in sequence at its rate.
pub fn max_delay(client_pause: Duration, remaining_ttl: Duration) -> Duration {
    BATCH_INTERVAL.min(client_pause).min(remaining_ttl / REMAINING_TTL_DIVISOR)
}

/// Token bucket for batches that start with a delayable refresh.
pub struct RefreshPacer {
    /// Time at which the bucket is full again.
    full_at: Instant,
}

impl RefreshPacer {
    pub fn new(now: Instant) -> Self {
        Self { full_at: now }
    }

    /// Takes a token, and returns the time until which a batch that starts `now` should stay open.
    pub fn reserve(&mut self, now: Instant) -> Instant {
        let burst = BATCH_INTERVAL * BURST_BATCHES;
        let debt = self.full_at.saturating_duration_since(now).min(burst) + BATCH_INTERVAL;
        self.full_at = now + debt;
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
        let (mut pacer, mut open_until, mut batches) = (RefreshPacer::new(start), start, 0);
        for now in (1..=3000).map(|number| start + SECOND * number / 300) {
            if now > open_until {
                open_until = pacer.reserve(now);
                assert!(open_until <= now + BATCH_INTERVAL);
                batches += 1;
            }
        }
        assert_eq!(batches, 100 + BURST_BATCHES);
    }

    #[test]
    fn a_quiet_node_delays_nothing() {
        let start = Instant::now();
        let mut pacer = RefreshPacer::new(start);
        for now in (0..100).map(|number| start + SECOND * (number / 9)) {
            assert_eq!(pacer.reserve(now), now);
        }
    }

    #[test]
    fn a_fast_client_or_a_near_expiry_shortens_the_delay() {
        assert_eq!(max_delay(SECOND * 3, SECOND * 7), BATCH_INTERVAL);
        assert_eq!(max_delay(SECOND / 100, SECOND * 7), SECOND / 100);
        assert_eq!(max_delay(SECOND * 3, SECOND / 10), SECOND / 200);
    }
}
