//! Measures how long a condition has held, such as a missing lease guard or a failed unit. A new process starts at zero,
//! so it errs on the side of waiting longer.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Items that currently meet a condition, with the monotonic time at which each first met it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FirstSeenTracker<T>(BTreeMap<T, Duration>);

impl<T> Default for FirstSeenTracker<T> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<T: Ord + Clone> FirstSeenTracker<T> {
    /// Sets the items that meet the condition at `now`. Returns how long each has met it.
    pub fn update(&mut self, items: BTreeSet<T>, now: Duration) -> BTreeMap<T, Duration> {
        self.0.retain(|item, _| items.contains(item));
        for item in items {
            self.0.entry(item).or_insert(now);
        }
        self.0.iter().map(|(item, since)| (item.clone(), now.saturating_sub(*since))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_otherwise_for_a_moment_is_counted_anew() {
        let mut vigil = FirstSeenTracker::default();
        let mut look = |items: &[&'static str], seconds| {
            let known = vigil.update(items.iter().copied().collect(), Duration::from_secs(seconds));
            known.into_values().map(|time| time.as_secs()).collect::<Vec<_>>()
        };
        assert_eq!(look(&["m1", "m2"], 100), [0, 0]);
        assert_eq!(look(&["m1", "m2"], 103), [3, 3]);
        assert_eq!(look(&["m2"], 105), [5]);
        assert_eq!(look(&["m1", "m2"], 106), [0, 6]);
    }
}
