//! The cluster clock and the wall clock. The state machine never reads a clock: the leader stamps every log entry, and
//! all members use that stamp. Only this file reads the wall clock, which `tests/layout.rs` enforces.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

pub const NANOS_PER_SECOND: i64 = 1_000_000_000;

/// Timestamp of a log entry. It holds the replicated cluster clock, which decides when keys expire, and the leader's
/// wall clock, which is only displayed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogEntryTimestamp {
    /// Nanoseconds on the cluster clock, which starts at zero with the cluster and never goes back.
    pub clock: i64,
    /// Wall-clock time of the leader when it created the log entry, in nanoseconds since 1970.
    pub wall: i64,
}

/// Returns the local wall time in nanoseconds since the Unix epoch. Do not use it for timeouts or expiry.
#[expect(clippy::disallowed_methods, reason = "only this module reads the wall clock")]
pub fn wall_nanos() -> i64 {
    match SystemTime::now().duration_since(UNIX_EPOCH) {
        Ok(since) => i64::try_from(since.as_nanos()).unwrap_or(i64::MAX),
        Err(before) => -i64::try_from(before.duration().as_nanos()).unwrap_or(i64::MAX),
    }
}

/// Returns the local wall time. Do not use it for timeouts or expiry.
#[expect(clippy::disallowed_methods, reason = "only this module reads the wall clock")]
pub fn wall_time() -> Timestamp {
    crate::process::simulated().map_or_else(Timestamp::now, |process| process.wall_time())
}

/// Returns the time from now until a key with this `ttl` is refreshed again, which is at most a third of `ttl`.
///
/// Refreshes are due at multiples of that third on the wall clock. Those of all machines therefore reach the store
/// together, and share a disk flush. A wrong wall clock costs only that saving.
pub fn until_next_refresh(ttl: Duration) -> Duration {
    aligned_refresh_delay(ttl, wall_time())
}

fn aligned_refresh_delay(ttl: Duration, now: Timestamp) -> Duration {
    // Multiply the time, because a third of the TTL is no whole number of nanoseconds.
    let elapsed = (now.as_nanosecond() * 3).rem_euclid(ttl.as_nanos().max(1).cast_signed());
    let delay = (ttl - Duration::from_nanos_u128(elapsed.cast_unsigned())) / 3;
    // The minimum limits the rate of refreshes if the wall clock stands still.
    delay.max(ttl / 12)
}

/// Maximum amount by which the cluster clock advances in one update. This limit keeps keys from expiring because the
/// store process was suspended. Clients cannot refresh their keys during such a pause.
pub const MAX_CLOCK_STEP: Duration = Duration::from_millis(500);

/// A node's copy of the cluster clock, against which TTLs are measured. The leader advances the clock with its monotonic
/// clock. A follower copies the leader's value, and continues from that value if it is elected. Time spent in elections
/// and outages does not count against TTLs.
///
/// A follower's clock must never be ahead of the leader's. Otherwise keys would expire early if that follower became
/// leader. A deposed leader therefore resets its clock to the new leader's value.
#[derive(Debug)]
pub struct ClusterClock {
    value_nanos: i64,
    updated_at: Instant,
    /// Raft term of the leader from which the clock value was last copied.
    term: u64,
}

impl ClusterClock {
    /// Creates the clock with the value `reading`, which is the newest log timestamp that this node knows.
    pub fn new(reading: i64, now: Instant) -> Self {
        Self { value_nanos: reading, updated_at: now, term: 0 }
    }

    /// Moves the clock forward to `stamp`, the timestamp of a log entry. Does nothing if the clock is already past it.
    pub fn observe(&mut self, stamp: i64, now: Instant) {
        if stamp > self.value_nanos {
            self.value_nanos = stamp;
            self.updated_at = now;
        }
    }

    /// Advances the clock to `now`, by at most [`MAX_CLOCK_STEP`], and returns the reading.
    pub fn advance(&mut self, now: Instant) -> i64 {
        let step = now.saturating_duration_since(self.updated_at).min(MAX_CLOCK_STEP);
        self.value_nanos += i64::try_from(step.as_nanos()).unwrap_or(i64::MAX);
        self.updated_at = self.updated_at.max(now);
        self.value_nanos
    }

    /// Skips the time between the last update and `now` without advancing the clock, as if the clock had been paused.
    /// Returns the clock value.
    pub fn discard_elapsed_time(&mut self, now: Instant) -> i64 {
        self.updated_at = self.updated_at.max(now);
        self.value_nanos
    }

    /// Returns the clock value as of the last update, in nanoseconds.
    pub fn reading(&self) -> i64 {
        self.value_nanos
    }

    /// Sets the clock to `reading`, the value received from the leader of Raft term `term`. The clock can move backwards
    /// if the term is new.
    pub fn sync_to_leader(&mut self, term: u64, reading: i64, now: Instant) {
        // Messages may arrive out of order, so keep the highest reading within a term.
        if term == self.term && reading < self.value_nanos {
            return;
        }
        (self.term, self.value_nanos) = (term, reading);
        self.updated_at = self.updated_at.max(now);
    }

    /// Returns the value, in nanoseconds, that the clock would have at `now`. Does not modify the clock.
    pub fn peek(&self, now: Instant) -> i64 {
        let step = now.saturating_duration_since(self.updated_at).min(MAX_CLOCK_STEP);
        self.value_nanos + i64::try_from(step.as_nanos()).unwrap_or(i64::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn advance_follows_the_monotonic_clock() {
        let start = Instant::now();
        let mut clock = ClusterClock::new(5, start);
        assert_eq!(clock.advance(start + SECOND / 4), 5 + NANOS_PER_SECOND / 4);
        assert_eq!(clock.advance(start + SECOND / 2), 5 + NANOS_PER_SECOND / 2);
        assert_eq!(clock.peek(start + SECOND), 5 + NANOS_PER_SECOND);
    }

    #[test]
    fn a_long_pause_counts_as_one_step() {
        let start = Instant::now();
        let mut clock = ClusterClock::new(0, start);
        assert_eq!(clock.advance(start + 60 * SECOND), NANOS_PER_SECOND / 2);
        assert_eq!(clock.advance(start + 60 * SECOND), NANOS_PER_SECOND / 2);
    }

    #[test]
    fn skipped_time_is_not_counted() {
        let start = Instant::now();
        let mut clock = ClusterClock::new(5, start);
        assert_eq!(clock.discard_elapsed_time(start + 60 * SECOND), 5);
        assert_eq!(clock.advance(start + 60 * SECOND + SECOND / 4), 5 + NANOS_PER_SECOND / 4);
        assert_eq!(clock.reading(), 5 + NANOS_PER_SECOND / 4);
    }

    #[test]
    fn only_newer_stamps_are_adopted() {
        let start = Instant::now();
        let mut clock = ClusterClock::new(0, start);
        clock.observe(7 * NANOS_PER_SECOND, start + SECOND / 4);
        clock.observe(3 * NANOS_PER_SECOND, start + SECOND / 2);
        assert_eq!(clock.peek(start + SECOND / 4), 7 * NANOS_PER_SECOND);
    }

    #[test]
    fn deposed_leader_adopts_the_clock_of_the_new_leader() {
        let start = Instant::now();
        let (mut old, mut new) = (ClusterClock::new(0, start), ClusterClock::new(0, start));
        for step in 1..=30 {
            old.advance(start + SECOND / 10 * step);
        }
        // The new leader takes over after 2 s of silence. A key that it gives a 4 s TTL must last 4 s.
        let stamped = new.advance(start + SECOND * 2);
        let leader_time = new.advance(start + SECOND * 3);
        assert!(old.peek(start + SECOND * 3) > leader_time);
        old.sync_to_leader(2, leader_time, start + SECOND * 3);
        assert!(old.advance(start + SECOND * 3) <= stamped + NANOS_PER_SECOND);
        old.sync_to_leader(2, stamped, start + SECOND * 3);
        assert_eq!(old.peek(start + SECOND * 3), leader_time, "a stale message is ignored");
    }

    #[test]
    fn refreshes_of_all_machines_become_due_together_and_are_never_late() {
        let (presence, lease) = (Duration::from_secs(10), Duration::from_secs(5));
        let after = |ttl, now: Timestamp| now + aligned_refresh_delay(ttl, now);
        for start_ms in (0..10_000).step_by(7) {
            let start = Timestamp::from_millisecond(1_800_000_000_000 + start_ms).unwrap();
            assert!((presence / 12..=presence / 3).contains(&aligned_refresh_delay(presence, start)));
            // A timer fires a little late.
            let late = Duration::from_millis(1);
            let second = after(presence, after(presence, start) + late) + late;
            let until_lease = aligned_refresh_delay(lease, second);
            assert!((lease / 3 - until_lease).abs_diff(late) < Duration::from_micros(1), "{start}");
        }
    }
}
