//! Throttles repeated log messages and counts the suppressed ones.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// Default for the minimum time between two messages of the same kind.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Maximum number of message kinds that are throttled separately. Further kinds share one entry, so a client cannot
/// flood the log by varying the message.
const MAX_KINDS: usize = 64;

/// Limits a log message to once per interval for each key of type `K`.
#[derive(Debug)]
pub struct LogThrottle<K = ()>(Mutex<LogThrottleState<K>>);

#[derive(Debug)]
struct LogThrottleState<K> {
    interval: Duration,
    kinds: BTreeMap<K, LastLogged>,
    /// Shared entry for the kinds beyond [`MAX_KINDS`].
    others: Option<LastLogged>,
}

#[derive(Debug)]
struct LastLogged {
    at: Instant,
    suppressed: u64,
}

impl LastLogged {
    fn is_recent(&self, now: Instant, interval: Duration) -> bool {
        now.saturating_duration_since(self.at) < interval
    }

    /// Counts an occurrence. Returns the number suppressed if it is time to log again.
    fn should_log_again(&mut self, now: Instant, interval: Duration) -> Option<u64> {
        if self.is_recent(now, interval) {
            self.suppressed += 1;
            return None;
        }
        self.at = now;
        Some(std::mem::take(&mut self.suppressed))
    }
}

impl<K> LogThrottle<K> {
    /// Logs each kind once a minute.
    pub const fn new() -> Self {
        Self::with_interval(LOG_INTERVAL)
    }

    /// Logs each kind once until [`Self::reset`], for example once per outage.
    pub const fn until_reset() -> Self {
        Self::with_interval(Duration::MAX)
    }

    pub const fn with_interval(interval: Duration) -> Self {
        Self(Mutex::new(LogThrottleState { interval, kinds: BTreeMap::new(), others: None }))
    }

    /// Forgets all messages. Returns whether there were any, so that the caller can log the recovery.
    pub fn reset(&self) -> bool {
        let mut state = self.state();
        state.others = None;
        !std::mem::take(&mut state.kinds).is_empty()
    }

    fn state(&self) -> MutexGuard<'_, LogThrottleState<K>> {
        self.0.lock().expect("log throttle lock poisoned")
    }
}

impl LogThrottle {
    /// Like [`Self::should_log`], for a single message whose repeats need no count.
    pub fn allows(&self) -> bool {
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
    /// returns how many were suppressed since the last logged one. Kinds beyond the tracking limit share one count.
    pub fn should_log(&self, kind: &K) -> Option<u64> {
        self.should_log_at(kind, Instant::now())
    }

    fn should_log_at(&self, kind: &K, now: Instant) -> Option<u64> {
        let mut state = self.state();
        let LogThrottleState { interval, kinds, others } = &mut *state;
        if let Some(entry) = kinds.get_mut(kind) {
            return entry.should_log_again(now, *interval);
        }
        if kinds.len() >= MAX_KINDS {
            // Evict expired kinds and move their suppressed counts to the shared entry.
            let mut suppressed = 0;
            kinds.retain(|_, entry| {
                let keep = entry.is_recent(now, *interval);
                suppressed += if keep { 0 } else { entry.suppressed };
                keep
            });
            if suppressed > 0 {
                others.get_or_insert(LastLogged { at: now, suppressed: 0 }).suppressed += suppressed;
            }
        }
        let first = LastLogged { at: now, suppressed: 0 };
        if kinds.len() < MAX_KINDS {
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
    fn it_is_said_once_and_then_how_often() {
        let (repeats, start) = (LogThrottle::new(), Instant::now());
        let second = Duration::from_secs(1);
        let entry: Vec<_> = (0..180).map(|n| repeats.should_log_at(&"a", start + second * n)).collect();
        assert_eq!(entry.iter().flatten().collect::<Vec<_>>(), [&0, &59, &59]);
        assert_eq!(repeats.should_log_at(&"b", start), Some(0), "another kind is said at once");
    }

    #[test]
    fn kinds_that_others_choose_take_no_more_room_than_there_is_and_do_not_fill_the_log() {
        let (repeats, start) = (LogThrottle::new(), Instant::now());
        let mut entry = 0;
        let mut told = 0;
        for kind in 0..30_000_u64 {
            let now = start + Duration::from_millis(4 * kind);
            if let Some(suppressed) = repeats.should_log_at(&kind, now) {
                entry += 1;
                told += suppressed;
            }
        }
        // Each of the two minutes logs one message per tracked kind and one for all others.
        assert_eq!(entry, 2 * (MAX_KINDS + 1));
        let state = repeats.0.lock().unwrap();
        assert_eq!(state.kinds.len(), MAX_KINDS);
        let suppressed = state.others.as_ref().map_or(0, |others| others.suppressed);
        assert_eq!(entry as u64 + told + suppressed, 30_000, "none is forgotten");
    }

    #[test]
    fn what_was_kept_back_of_a_kind_that_makes_room_is_told_with_the_others() {
        let (repeats, start) = (LogThrottle::new(), Instant::now());
        for kind in 0..MAX_KINDS {
            assert_eq!(
                (repeats.should_log_at(&kind, start), repeats.should_log_at(&kind, start)),
                (Some(0), None)
            );
        }
        assert_eq!(repeats.should_log_at(&1000, start), Some(0));
        let later = start + LOG_INTERVAL;
        assert_eq!(repeats.should_log_at(&1001, later), Some(0), "there is room again");
        for kind in 0..MAX_KINDS - 1 {
            assert_eq!(repeats.should_log_at(&kind, later), Some(0));
        }
        assert_eq!(repeats.should_log_at(&1002, later), Some(MAX_KINDS as u64));
    }

    #[test]
    fn an_outage_is_logged_once_however_long_it_lasts() {
        let outage = LogThrottle::until_reset();
        assert!(!outage.reset() && outage.allows());
        assert_eq!(outage.should_log_at(&(), Instant::now() + 1000 * LOG_INTERVAL), None);
        assert!(outage.reset() && outage.allows());
    }
}
