//! Enforces a minimum transfer rate, because a slow client holds memory for as long as its transfer lasts.

use std::time::Duration;

pub const MIN_BYTES_PER_SECOND: u32 = 64 << 10;

/// Time budget for a transfer. Waiting for the client reduces the budget, and each transferred byte adds to it.
#[derive(Debug)]
pub struct StallTimeout {
    limit: Duration,
    remaining: Duration,
}

impl StallTimeout {
    /// Creates a full budget. `limit` is the longest allowed stall.
    pub fn new(limit: Duration) -> Self {
        Self { limit, remaining: limit }
    }

    /// Returns the timeout for the next wait.
    pub fn remaining(&self) -> Duration {
        self.remaining
    }

    /// Refills the budget by the time that `bytes` take at the minimum rate.
    pub fn record_bytes(&mut self, bytes: usize) {
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
        let earned = Duration::from_secs(1) * bytes / MIN_BYTES_PER_SECOND;
        self.remaining = (self.remaining + earned).min(self.limit);
    }

    /// Deducts `time` from the budget.
    pub fn record_wait(&mut self, time: Duration) {
        self.remaining = self.remaining.saturating_sub(time);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(10);
    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn who_keeps_the_least_speed_may_go_on_and_who_is_slower_may_not() {
        let mut pace = StallTimeout::new(TIMEOUT);
        for _ in 0..100 {
            pace.record_wait(SECOND);
            pace.record_bytes(MIN_BYTES_PER_SECOND as usize);
        }
        assert_eq!(pace.remaining(), TIMEOUT);
        let mut waits = 0;
        while pace.remaining() > 2 * SECOND {
            pace.record_wait(2 * SECOND);
            pace.record_bytes(MIN_BYTES_PER_SECOND as usize);
            waits += 1;
        }
        assert_eq!(waits, 8);
    }

    #[test]
    fn who_drips_is_waited_for_as_one_who_sends_nothing() {
        let mut pace = StallTimeout::new(TIMEOUT);
        for _ in 0..1000 {
            pace.record_wait(SECOND / 100);
            pace.record_bytes(1);
        }
        assert!(pace.remaining() < SECOND / 10, "{:?}", pace.remaining());
    }

    #[test]
    fn speed_earns_no_more_than_the_patience() {
        let mut pace = StallTimeout::new(TIMEOUT);
        pace.record_bytes(100 << 20);
        assert_eq!(pace.remaining(), TIMEOUT);
        pace.record_wait(TIMEOUT * 2);
        assert_eq!(pace.remaining(), Duration::ZERO);
    }
}
