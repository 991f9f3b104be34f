//! Finds the watched ranges that contain a key without visiting the others.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use crate::proto::{Bytes, prefix_range_end};

/// Value of `range_end` with which a range has no upper bound.
const UNBOUNDED_RANGE_END: &[u8] = b"\0";

/// The keys that a watch covers: from `start` up to but excluding `end`. If `end` is empty, only the key `start`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct WatchedRange {
    pub start: Bytes,
    pub end: Bytes,
}

impl WatchedRange {
    pub fn contains(&self, key: &[u8]) -> bool {
        match &self.end[..] {
            [] => *key == *self.start,
            end => *key >= *self.start && (end == UNBOUNDED_RANGE_END || key < end),
        }
    }

    pub fn is_empty(&self) -> bool {
        !self.contains(&self.start)
    }

    /// Returns a prefix that all keys of the range share.
    fn common_prefix(&self) -> Bytes {
        match &self.end[..] {
            [] => self.start.clone(),
            UNBOUNDED_RANGE_END => Bytes::new(),
            end if *end == *prefix_range_end(&self.start) => self.start.clone(),
            end => self.start.slice(..self.start.iter().zip(end).take_while(|(a, b)| a == b).count()),
        }
    }
}

/// Maps watched key ranges to the ids of their watchers. Ranges are grouped by the prefix that their keys share.
/// Finding the ranges that contain a key takes one hash lookup per distinct prefix length.
#[derive(Debug, Default)]
pub struct RangeIndex {
    by_prefix: HashMap<Bytes, BTreeMap<WatchedRange, BTreeSet<i64>>>,
    /// Number of prefixes of each length.
    prefix_lengths: BTreeMap<usize, usize>,
}

impl RangeIndex {
    pub fn insert(&mut self, range: &WatchedRange, id: i64) {
        let prefix = range.common_prefix();
        let length = prefix.len();
        let ranges = self.by_prefix.entry(prefix).or_insert_with(|| {
            *self.prefix_lengths.entry(length).or_default() += 1;
            BTreeMap::new()
        });
        ranges.entry(range.clone()).or_default().insert(id);
    }

    /// Removes `id` from `range`. Returns whether the range has no ids left.
    pub fn remove(&mut self, range: &WatchedRange, id: i64) -> bool {
        let prefix = range.common_prefix();
        let Some(ranges) = self.by_prefix.get_mut(&prefix) else { return true };
        let Some(ids) = ranges.get_mut(range) else { return true };
        ids.remove(&id);
        if !ids.is_empty() {
            return false;
        }
        ranges.remove(range);
        if ranges.is_empty() {
            self.by_prefix.remove(&prefix);
            match self.prefix_lengths.get_mut(&prefix.len()) {
                Some(count) if *count > 1 => *count -= 1,
                _ => drop(self.prefix_lengths.remove(&prefix.len())),
            }
        }
        true
    }

    /// Calls `visit` with each range that contains `key`, and that range's ids.
    pub fn for_each_match<'a>(
        &'a self,
        key: &[u8],
        mut visit: impl FnMut(&'a WatchedRange, &'a BTreeSet<i64>),
    ) {
        for (length, _) in self.prefix_lengths.range(..=key.len()) {
            for (range, ids) in self.by_prefix.get(&key[..*length]).into_iter().flatten() {
                if range.contains(key) {
                    visit(range, ids);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn key(min_length: usize) -> impl Strategy<Value = Bytes> {
        vec(prop_oneof![Just(0), Just(1), Just(2), Just(0xff)], min_length..4).prop_map(Bytes::from)
    }

    proptest! {
        #[test]
        fn index_finds_what_a_scan_finds(ranges in vec((key(1), key(0), any::<bool>()), 0..40), key in key(1)) {
            let (mut index, mut kept) = (RangeIndex::default(), Vec::new());
            for (id, (start, end, is_removed)) in (0..).zip(ranges) {
                let range = WatchedRange { start, end };
                index.insert(&range, id);
                if is_removed { index.remove(&range, id); } else { kept.push((id, range)); }
            }
            let mut found: Vec<i64> = Vec::new();
            index.for_each_match(&key, |_, ids| found.extend(ids));
            found.sort_unstable();
            let scanned = kept.iter().filter(|(_, range)| range.contains(&key)).map(|(id, _)| *id);
            prop_assert_eq!(found, scanned.collect::<Vec<_>>());
            for (id, range) in &kept {
                index.remove(range, *id);
            }
            prop_assert!(index.by_prefix.is_empty() && index.prefix_lengths.is_empty());
        }
    }
}
