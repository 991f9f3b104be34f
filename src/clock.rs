//! The cluster clock and the wall clock. The state machine never reads a clock: the leader stamps every log entry, and
//! all members use that stamp. Only this file reads the wall clock, which `tests/layout.rs` enforces.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

pub const NANOS_PER_SECOND: i64 = 1_000_000_000;

/// Timestamp of a log entry. It holds the replicated cluster clock, which decides when keys expire, and the leader's
/// wall clock, which is only displayed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stamp {
    /// Nanoseconds on the cluster clock, which starts at zero with the cluster and never goes back.
    pub clock: i64,
    /// Nanoseconds since 1970 on the wall clock of the leader that stamped the entry.
    pub wall: i64,
}

/// Returns the local wall time in nanoseconds since the Unix epoch. Do not use it for timeouts or expiry.
pub fn wall_nanos() -> i64 {
    match SystemTime::now().duration_since(UNIX_EPOCH) {
        Ok(since) => i64::try_from(since.as_nanos()).unwrap_or(i64::MAX),
        Err(before) => -i64::try_from(before.duration().as_nanos()).unwrap_or(i64::MAX),
    }
}

/// Returns the local wall time. Do not use it for timeouts or expiry.
pub fn wall_time() -> Timestamp {
    Timestamp::now()
}

/// Maximum advance of the cluster clock between two readings. A longer suspension of the process is not counted, because
/// clients could not refresh their keys during it.
pub const MAX_CLOCK_STEP: Duration = Duration::from_millis(500);

/// A node's copy of the cluster clock. The leader advances it with its monotonic clock. A follower adopts the leader's
/// readings and continues from them if it is elected.
///
/// A follower must not be ahead of the leader, or keys would expire early after an election. A deposed leader therefore
/// resets to its successor's reading. Elections and outages do not count against TTLs.
#[derive(Debug)]
pub struct ClusterClock {
    reading: i64,
    read_at: Instant,
    /// Term of the leader whose reading was last adopted.
    term: u64,
}

impl ClusterClock {
    /// Starts the clock at `reading`, the newest stamp known to this node.
    pub fn new(reading: i64, now: Instant) -> Self {
        Self { reading, read_at: now, term: 0 }
    }

    /// Moves the clock forward to a stamp from the log; ignores older stamps.
    pub fn observe(&mut self, stamp: i64, now: Instant) {
        if stamp > self.reading {
            self.reading = stamp;
            self.read_at = now;
        }
    }

    /// Advances the clock to `now`, by at most [`MAX_CLOCK_STEP`], and returns the reading.
    pub fn advance(&mut self, now: Instant) -> i64 {
        let step = now.saturating_duration_since(self.read_at).min(MAX_CLOCK_STEP);
        self.reading += i64::try_from(step.as_nanos()).unwrap_or(i64::MAX);
        self.read_at = self.read_at.max(now);
        self.reading
    }

    /// Pauses the clock for the time between its last update and `now`, and returns the unchanged reading.
    pub fn skip_to(&mut self, now: Instant) -> i64 {
        self.read_at = self.read_at.max(now);
        self.reading
    }

    /// Returns the stored reading in nanoseconds, without adding elapsed time.
    pub fn reading(&self) -> i64 {
        self.reading
    }

    /// Adopts the reading of the leader of `term`. A new term can move the clock backwards.
    pub fn adopt(&mut self, term: u64, reading: i64, now: Instant) {
        // Messages may arrive out of order, so keep the highest reading within a term.
        if term == self.term && reading < self.reading {
            return;
        }
        (self.term, self.reading) = (term, reading);
        self.read_at = self.read_at.max(now);
    }

    /// Returns the reading at `now` without advancing the clock.
    pub fn peek(&self, now: Instant) -> i64 {
        let step = now.saturating_duration_since(self.read_at).min(MAX_CLOCK_STEP);
        self.reading + i64::try_from(step.as_nanos()).unwrap_or(i64::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn a_driven_clock_follows_the_monotonic_clock() {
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
    fn no_time_passes_while_a_clock_is_held() {
        let start = Instant::now();
        let mut clock = ClusterClock::new(5, start);
        assert_eq!(clock.skip_to(start + 60 * SECOND), 5);
        assert_eq!(clock.advance(start + 60 * SECOND + SECOND / 4), 5 + NANOS_PER_SECOND / 4);
        assert_eq!(clock.reading(), 5 + NANOS_PER_SECOND / 4);
    }

    #[test]
    fn newer_stamps_are_taken_over() {
        let start = Instant::now();
        let mut clock = ClusterClock::new(0, start);
        clock.observe(7 * NANOS_PER_SECOND, start + SECOND / 4);
        clock.observe(3 * NANOS_PER_SECOND, start + SECOND / 2);
        assert_eq!(clock.peek(start + SECOND / 4), 7 * NANOS_PER_SECOND);
    }

    #[test]
    fn a_leader_that_was_cut_off_goes_back_to_the_reading_of_the_one_that_followed_it() {
        let start = Instant::now();
        let (mut old, mut new) = (ClusterClock::new(0, start), ClusterClock::new(0, start));
        for step in 1..=30 {
            old.advance(start + SECOND / 10 * step);
        }
        // The new leader takes over after 2 s of silence. A key that it gives a 4 s TTL must last 4 s.
        let stamped = new.advance(start + SECOND * 2);
        let told = new.advance(start + SECOND * 3);
        assert!(old.peek(start + SECOND * 3) > told);
        old.adopt(2, told, start + SECOND * 3);
        assert!(old.advance(start + SECOND * 3) <= stamped + NANOS_PER_SECOND);
        old.adopt(2, stamped, start + SECOND * 3);
        assert_eq!(old.peek(start + SECOND * 3), told, "a message that was overtaken");
    }
}
