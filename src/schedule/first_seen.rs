//! Measures how long a condition has been true, such as a unit being failed. The measurement restarts with the process,
//! so a restart can only make a caller wait longer.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use muster_base::util::collect::CollectMap;

/// Items that currently meet a condition, with the monotonic time at which each first met it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FirstSeenTracker<T>(BTreeMap<T, Duration>);

impl<T> Default for FirstSeenTracker<T> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<T: Ord + Clone> FirstSeenTracker<T> {
    /// Replaces the tracked set with `items`. Returns, for each item, how long it has been in the set without
    /// interruption as of `now`.
    pub fn update(&mut self, items: BTreeSet<T>, now: Duration) -> BTreeMap<T, Duration> {
        self.0.retain(|item, _| items.contains(item));
        for item in items {
            self.0.entry(item).or_insert(now);
        }
        self.0.iter().map(|(item, since)| (item.clone(), now.saturating_sub(*since))).collect_map()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn age_resets_after_an_interruption() {
        let mut tracker = FirstSeenTracker::default();
        let mut observe = |items: &[&'static str], seconds| {
            let known = tracker.update(items.iter().copied().collect(), Duration::from_secs(seconds));
            known.into_values().map(|time| time.as_secs()).collect::<Vec<_>>()
        };
        assert_eq!(observe(&["m1", "m2"], 100), [0, 0]);
        assert_eq!(observe(&["m1", "m2"], 103), [3, 3]);
        assert_eq!(observe(&["m2"], 105), [5]);
        assert_eq!(observe(&["m1", "m2"], 106), [0, 6]);
    }
}
