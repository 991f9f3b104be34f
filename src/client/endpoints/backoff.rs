//! Exponential backoff with jitter.

use std::collections::hash_map::RandomState;
use std::hash::BuildHasher;
use std::time::Duration;

const INITIAL_DELAY: Duration = Duration::from_millis(100);
const MAX_DELAY: Duration = Duration::from_secs(5);

#[derive(Clone, Debug, Default)]
pub struct Backoff {
    failures: u32,
}

impl Backoff {
    /// Counts a failure and returns the delay before the next attempt. The delay doubles up to `MAX_DELAY`; jitter
    /// removes up to half of it.
    pub fn next_delay(&mut self) -> Duration {
        let max_delay = INITIAL_DELAY.saturating_mul(2_u32.saturating_pow(self.failures)).min(MAX_DELAY);
        self.failures = self.failures.saturating_add(1);
        jitter(max_delay)
    }

    pub fn reset(&mut self) {
        self.failures = 0;
    }
}

/// Returns a random duration between `full / 2` and `full`, so that clients that failed together do not retry together.
pub(in crate::client) fn jitter(full: Duration) -> Duration {
    // A hash map seed is random enough for jitter.
    let chance = RandomState::new().hash_one(0_u8) % 1000;
    full / 2 + full.mul_f64(chance as f64 / 2000.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_grow_to_the_limit_and_start_over_after_a_success() {
        let mut backoff = Backoff::default();
        let pauses: Vec<Duration> = (0..40).map(|_| backoff.next_delay()).collect();
        assert!(pauses[0] >= INITIAL_DELAY / 2 && pauses[0] <= INITIAL_DELAY);
        assert!(pauses[3] >= INITIAL_DELAY * 4 && pauses[3] <= INITIAL_DELAY * 8);
        assert!(pauses[39] >= MAX_DELAY / 2 && pauses[39] <= MAX_DELAY);
        backoff.reset();
        assert!(backoff.next_delay() <= INITIAL_DELAY);
    }

    #[test]
    fn two_clients_do_not_wait_alike() {
        let waits: Vec<Duration> = (0..20).map(|_| jitter(Duration::from_secs(1))).collect();
        assert!(waits.iter().any(|wait| *wait != waits[0]));
    }
}
