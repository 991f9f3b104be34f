//! Enforces a minimum transfer rate, because a slow client holds memory for as long as its transfer lasts.

use std::time::Duration;

pub(crate) const MIN_BYTES_PER_SECOND: u32 = 64 << 10;

/// Time budget for a transfer. Waiting for the client reduces the budget, and each transferred byte adds to it.
#[derive(Debug)]
pub(crate) struct StallTimeout {
    limit: Duration,
    remaining: Duration,
}

impl StallTimeout {
    /// Creates the timeout for a new transfer. `limit` is the longest time that the client may stall.
    pub(crate) fn new(limit: Duration) -> Self {
        Self { limit, remaining: limit }
    }

    /// Returns how much longer the client may stall before the transfer times out.
    pub(crate) fn remaining(&self) -> Duration {
        self.remaining
    }

    /// Records that `bytes` were transferred. Extends the remaining timeout by the time that they would take at the
    /// minimum transfer rate.
    pub(crate) fn record_bytes(&mut self, bytes: usize) {
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
        let earned = Duration::from_secs(1) * bytes / MIN_BYTES_PER_SECOND;
        self.remaining = (self.remaining + earned).min(self.limit);
    }

    /// Records `time` spent waiting for the client, and shortens the remaining timeout by that amount.
    pub(crate) fn record_wait(&mut self, time: Duration) {
        self.remaining = self.remaining.saturating_sub(time);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(10);
    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn only_transfers_below_the_minimum_rate_time_out() {
        let mut stall = StallTimeout::new(TIMEOUT);
        for _ in 0..100 {
            stall.record_wait(SECOND);
            stall.record_bytes(MIN_BYTES_PER_SECOND as usize);
        }
        assert_eq!(stall.remaining(), TIMEOUT);
        let mut waits = 0;
        while stall.remaining() > 2 * SECOND {
            stall.record_wait(2 * SECOND);
            stall.record_bytes(MIN_BYTES_PER_SECOND as usize);
            waits += 1;
        }
        assert_eq!(waits, 8);
    }

    #[test]
    fn trickled_bytes_barely_extend_the_timeout() {
        let mut stall = StallTimeout::new(TIMEOUT);
        for _ in 0..1000 {
            stall.record_wait(SECOND / 100);
            stall.record_bytes(1);
        }
        assert!(stall.remaining() < SECOND / 10, "{:?}", stall.remaining());
    }

    #[test]
    fn remaining_time_never_exceeds_the_timeout() {
        let mut stall = StallTimeout::new(TIMEOUT);
        stall.record_bytes(100 << 20);
        assert_eq!(stall.remaining(), TIMEOUT);
        stall.record_wait(TIMEOUT * 2);
        assert_eq!(stall.remaining(), Duration::ZERO);
    }
}
