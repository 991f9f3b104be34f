//! Throttles repeated log messages and counts the suppressed ones.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// Default for the minimum time between two messages of the same kind.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Maximum number of distinct log messages that are rate-limited separately. All further messages share one rate limit,
/// so a client cannot flood the log by causing many different messages.
const MAX_MESSAGE_KINDS: usize = 64;

/// Limits a log message to once per interval for each key of type `K`.
#[derive(Debug)]
pub struct LogThrottle<K = ()>(Mutex<LogThrottleState<K>>);

#[derive(Debug)]
struct LogThrottleState<K> {
    interval: Duration,
    kinds: BTreeMap<K, ThrottleEntry>,
    /// Rate-limit state that all further message kinds share once [`MAX_MESSAGE_KINDS`] kinds are tracked.
    overflow_entry: Option<ThrottleEntry>,
}

#[derive(Debug)]
struct ThrottleEntry {
    last_logged_at: Instant,
    suppressed: u64,
}

impl ThrottleEntry {
    fn is_recent(&self, now: Instant, interval: Duration) -> bool {
        now.saturating_duration_since(self.last_logged_at) < interval
    }

    /// Records one occurrence of a message. Returns `None` if the message was last logged within `interval`. Otherwise
    /// returns the number of occurrences that were suppressed since then.
    fn should_log_again(&mut self, now: Instant, interval: Duration) -> Option<u64> {
        if self.is_recent(now, interval) {
            self.suppressed += 1;
            return None;
        }
        self.last_logged_at = now;
        Some(std::mem::take(&mut self.suppressed))
    }
}

impl<K> LogThrottle<K> {
    /// Creates a throttle that allows each kind of message once a minute.
    pub const fn new() -> Self {
        Self::with_interval(LOG_INTERVAL)
    }

    /// Creates a throttle that allows each kind of message only once until [`Self::reset`] is called, for example once
    /// per outage.
    pub const fn log_once_until_reset() -> Self {
        Self::with_interval(Duration::MAX)
    }

    pub const fn with_interval(interval: Duration) -> Self {
        Self(Mutex::new(LogThrottleState { interval, kinds: BTreeMap::new(), overflow_entry: None }))
    }

    /// Resets the throttle, so that the next message of each kind is logged. Returns whether any message was logged
    /// since the last reset. Callers use the result to log that a failure has ended.
    pub fn reset(&self) -> bool {
        let mut state = self.state();
        state.overflow_entry = None;
        !std::mem::take(&mut state.kinds).is_empty()
    }

    fn state(&self) -> MutexGuard<'_, LogThrottleState<K>> {
        self.0.lock().expect("log throttle lock poisoned")
    }
}

impl LogThrottle {
    /// Returns whether the message should be logged now. Unlike [`Self::should_log`], it does not return the number of
    /// suppressed messages.
    pub fn should_log_now(&self) -> bool {
        self.should_log(&()).is_some()
    }
}

impl<K> Default for LogThrottle<K> {
    fn default() -> Self {
        Self::new()
    }
}

impl<K: Ord + Clone> LogThrottle<K> {
    /// Decides whether to log a message of this `kind`. Returns `None` if the message should be suppressed. Otherwise
    /// returns the number of such messages that were suppressed since one was last logged.
    pub fn should_log(&self, kind: &K) -> Option<u64> {
        self.should_log_at(kind, Instant::now())
    }

    fn should_log_at(&self, kind: &K, now: Instant) -> Option<u64> {
        let mut state = self.state();
        let LogThrottleState { interval, kinds, overflow_entry: others } = &mut *state;
        if let Some(entry) = kinds.get_mut(kind) {
            return entry.should_log_again(now, *interval);
        }
        if kinds.len() >= MAX_MESSAGE_KINDS {
            // Evict message kinds whose interval has passed, and add their suppressed counts to the overflow entry.
            let mut suppressed = 0;
            kinds.retain(|_, entry| {
                let keep = entry.is_recent(now, *interval);
                suppressed += if keep { 0 } else { entry.suppressed };
                keep
            });
            if suppressed > 0 {
                others.get_or_insert(ThrottleEntry { last_logged_at: now, suppressed: 0 }).suppressed +=
                    suppressed;
            }
        }
        let first = ThrottleEntry { last_logged_at: now, suppressed: 0 };
        if kinds.len() < MAX_MESSAGE_KINDS {
            kinds.insert(kind.clone(), first);
            return Some(0);
        }
        match others {
            Some(entry) => entry.should_log_again(now, *interval),
            None => {
                *others = Some(first);
                Some(0)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeats_are_suppressed_and_counted() {
        let (repeats, start) = (LogThrottle::new(), Instant::now());
        let second = Duration::from_secs(1);
        let entry: Vec<_> = (0..180).map(|n| repeats.should_log_at(&"a", start + second * n)).collect();
        assert_eq!(entry.iter().flatten().collect::<Vec<_>>(), [&0, &59, &59]);
        assert_eq!(repeats.should_log_at(&"b", start), Some(0), "another kind is logged immediately");
    }

    #[test]
    fn many_distinct_kinds_use_bounded_memory_and_log_lines() {
        let (repeats, start) = (LogThrottle::new(), Instant::now());
        let mut entry = 0;
        let mut reported = 0;
        for kind in 0..30_000_u64 {
            let now = start + Duration::from_millis(4 * kind);
            if let Some(suppressed) = repeats.should_log_at(&kind, now) {
                entry += 1;
                reported += suppressed;
            }
        }
        // Each of the two minutes logs one message per tracked kind and one for all others.
        assert_eq!(entry, 2 * (MAX_MESSAGE_KINDS + 1));
        let state = repeats.0.lock().unwrap();
        assert_eq!(state.kinds.len(), MAX_MESSAGE_KINDS);
        let suppressed = state.overflow_entry.as_ref().map_or(0, |others| others.suppressed);
        assert_eq!(entry as u64 + reported + suppressed, 30_000, "none is forgotten");
    }

    #[test]
    fn evicted_counts_move_to_the_overflow_counter() {
        let (repeats, start) = (LogThrottle::new(), Instant::now());
        for kind in 0..MAX_MESSAGE_KINDS {
            assert_eq!(
                (repeats.should_log_at(&kind, start), repeats.should_log_at(&kind, start)),
                (Some(0), None)
            );
        }
        assert_eq!(repeats.should_log_at(&1000, start), Some(0));
        let later = start + LOG_INTERVAL;
        assert_eq!(repeats.should_log_at(&1001, later), Some(0), "there is room again");
        for kind in 0..MAX_MESSAGE_KINDS - 1 {
            assert_eq!(repeats.should_log_at(&kind, later), Some(0));
        }
        assert_eq!(repeats.should_log_at(&1002, later), Some(MAX_MESSAGE_KINDS as u64));
    }

    #[test]
    fn an_outage_is_logged_once_however_long_it_lasts() {
        let outage = LogThrottle::log_once_until_reset();
        assert!(!outage.reset() && outage.should_log_now());
        assert_eq!(outage.should_log_at(&(), Instant::now() + 1000 * LOG_INTERVAL), None);
        assert!(outage.reset() && outage.should_log_now());
    }
}
