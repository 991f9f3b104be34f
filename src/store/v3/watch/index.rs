//! Matches a batch of events with the watched ranges. The work grows with the sum of the events and the matching
//! ranges, not with their product, and other ranges are not visited.

use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::hash::{BuildHasher, RandomState};
use std::ops::Range;
use std::sync::Arc;

use muster_keyspace::v3::LargeRevision;
use muster_proto::{Bytes, Event};

use super::replay::event_key;

/// Value of `range_end` with which a range has no upper bound.
const UNBOUNDED_RANGE_END: &[u8] = b"\0";

/// The keys that a watch covers: from `start` up to but excluding `end`. If `end` is empty, only the key `start`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct WatchedRange {
    pub start: Bytes,
    pub end: Bytes,
}

impl WatchedRange {
    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        match &self.end[..] {
            [] => *key == *self.start,
            end => *key >= *self.start && (end == UNBOUNDED_RANGE_END || key < end),
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        !self.contains(&self.start)
    }

    fn upper_bound(&self) -> UpperBound {
        match &self.end[..] {
            [] => UpperBound::Before([&self.start[..], b"\0"].concat().into()),
            UNBOUNDED_RANGE_END => UpperBound::Unbounded,
            _ => UpperBound::Before(self.end.clone()),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum UpperBound {
    Before(Bytes),
    Unbounded,
}

impl UpperBound {
    fn is_above(&self, key: &[u8]) -> bool {
        match self {
            Self::Before(end) => *key < **end,
            Self::Unbounded => true,
        }
    }
}

/// Some of a batch's events, sorted by key.
pub(crate) struct EventsByKey<'a> {
    events: &'a [Arc<Event>],
    /// Positions in the batch.
    pub positions: Vec<usize>,
}

impl<'a> EventsByKey<'a> {
    pub(crate) fn new(events: &'a [Arc<Event>], is_included: impl Fn(&Event) -> bool) -> Self {
        let positions = (0..events.len()).filter(|position| is_included(&events[*position]));
        let mut positions: Vec<_> = positions.collect();
        positions.sort_by_key(|position| event_key(&events[*position]));
        Self { events, positions }
    }

    /// Returns the part of `self.positions` whose events are in `range`.
    pub(crate) fn span(&self, range: &WatchedRange) -> Range<usize> {
        let start = self.count_before(&self.positions, &range.start);
        start..start + self.positions[start..].partition_point(|position| range.contains(self.key(*position)))
    }

    fn count_before(&self, positions: &[usize], key: &[u8]) -> usize {
        positions.partition_point(|position| self.key(*position) < key)
    }

    fn key(&self, position: usize) -> &[u8] {
        #[cfg(test)]
        tests::COMPARISONS.set(tests::COMPARISONS.get() + 1);
        event_key(&self.events[position])
    }
}

/// Maps watched key ranges to the ids of their watchers. It is an interval tree, balanced as a treap.
#[derive(Debug, Default)]
pub(crate) struct RangeIndex(Option<Box<IndexNode>>);

#[derive(Debug)]
struct IndexNode {
    range: WatchedRange,
    ids: BTreeSet<i64>,
    /// Random, so that a client cannot unbalance the tree.
    priority: u64,
    end: UpperBound,
    /// Highest `end` in this subtree.
    max_end: UpperBound,
    left: RangeIndex,
    right: RangeIndex,
}

impl RangeIndex {
    pub(crate) fn insert(&mut self, range: &WatchedRange, id: i64) {
        let (before, node, after) = std::mem::take(self).split(range);
        let mut node = node.unwrap_or_else(|| {
            Box::new(IndexNode {
                range: range.clone(),
                ids: BTreeSet::new(),
                priority: RandomState::new().hash_one(range),
                end: range.upper_bound(),
                max_end: UpperBound::Unbounded,
                left: Self::default(),
                right: Self::default(),
            })
        });
        node.ids.insert(id);
        *self = before.join(Self::with_root(node)).join(after);
    }

    /// Removes `id` from `range`. Returns whether the range has no ids left.
    pub(crate) fn remove(&mut self, range: &WatchedRange, id: i64) -> bool {
        let (before, mut node, after) = std::mem::take(self).split(range);
        if let Some(node) = &mut node {
            node.ids.remove(&id);
        }
        let kept = node.filter(|node| !node.ids.is_empty());
        let is_unused = kept.is_none();
        *self = before.join(kept.map(Self::with_root).unwrap_or_default()).join(after);
        is_unused
    }

    /// Returns the smallest range that covers all others, or `None` if there are none.
    pub(crate) fn covering_range(&self) -> Option<WatchedRange> {
        let root = self.0.as_deref()?;
        let first = std::iter::successors(Some(root), |node| node.left.0.as_deref()).last()?;
        let end = match &root.max_end {
            UpperBound::Before(end) => end.clone(),
            UpperBound::Unbounded => Bytes::from_static(UNBOUNDED_RANGE_END),
        };
        Some(WatchedRange { start: first.range.start.clone(), end })
    }

    /// Returns each range that contains one of `events`, with that range's ids, in order.
    pub(crate) fn matches(&self, events: &EventsByKey<'_>) -> Vec<(&WatchedRange, &BTreeSet<i64>)> {
        let mut found = Vec::new();
        self.collect_matches(events, &events.positions, &mut found);
        found
    }

    /// Adds the ids of each range that overlaps the keys from `low` to `high`, inclusive.
    fn collect_overlapping(&self, (low, high): (&[u8], &[u8]), ids: &mut BTreeSet<i64>) {
        let Some(node) = self.0.as_ref().filter(|node| node.max_end.is_above(low)) else { return };
        node.left.collect_overlapping((low, high), ids);
        if *node.range.start <= *high {
            ids.extend(node.ids.iter().filter(|_| node.end.is_above(low)));
            node.right.collect_overlapping((low, high), ids);
        }
    }

    /// Returns the ids of the ranges in which `large` may have events.
    pub(crate) fn candidates_for(&self, large: &LargeRevision) -> BTreeSet<i64> {
        let mut ids = BTreeSet::new();
        large.key_bounds().into_iter().for_each(|bounds| self.collect_overlapping(bounds, &mut ids));
        ids
    }

    fn collect_matches<'a>(
        &'a self,
        events: &EventsByKey<'_>,
        mut positions: &[usize],
        found: &mut Vec<(&'a WatchedRange, &'a BTreeSet<i64>)>,
    ) {
        let Some(node) = self.0.as_ref().filter(|_| !positions.is_empty()) else { return };
        if let UpperBound::Before(end) = &node.max_end {
            positions = &positions[..events.count_before(positions, end)];
        }
        node.left.collect_matches(events, positions, found);
        positions = &positions[events.count_before(positions, &node.range.start)..];
        if positions.first().is_some_and(|first| node.range.contains(events.key(*first))) {
            found.push((&node.range, &node.ids));
        }
        node.right.collect_matches(events, positions, found);
    }

    fn with_root(mut node: Box<IndexNode>) -> Self {
        let children = node.left.0.iter().chain(&node.right.0);
        node.max_end = children.map(|child| &child.max_end).fold(&node.end, Ord::max).clone();
        Self(Some(node))
    }

    /// Returns the ranges before `range`, its own node without children, and the ranges after it.
    fn split(self, range: &WatchedRange) -> (Self, Option<Box<IndexNode>>, Self) {
        let Some(mut node) = self.0 else { return Default::default() };
        let (left, right) = (Self(node.left.0.take()), Self(node.right.0.take()));
        match range.cmp(&node.range) {
            Ordering::Equal => (left, Some(node), right),
            Ordering::Less => {
                let (before, found, after) = left.split(range);
                (node.left, node.right) = (after, right);
                (before, found, Self::with_root(node))
            }
            Ordering::Greater => {
                let (before, found, after) = right.split(range);
                (node.left, node.right) = (left, before);
                (Self::with_root(node), found, after)
            }
        }
    }

    /// Appends `later`, whose ranges must all sort after this tree's.
    fn join(self, later: Self) -> Self {
        match (self.0, later.0) {
            (None, only) | (only, None) => Self(only),
            (Some(mut first), Some(second)) if first.priority > second.priority => {
                first.right = Self(first.right.0.take()).join(Self(Some(second)));
                Self::with_root(first)
            }
            (first, Some(mut second)) => {
                second.left = Self(first).join(Self(second.left.0.take()));
                Self::with_root(second)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use muster_proto::KeyValue;

    use super::*;

    thread_local! {
        pub static COMPARISONS: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
    }

    fn events(keys: impl IntoIterator<Item = Bytes>) -> Vec<Arc<Event>> {
        let event = |key| Event { kv: Some(KeyValue { key, ..Default::default() }), ..Default::default() };
        keys.into_iter().map(event).map(Arc::new).collect()
    }

    #[test]
    fn matching_does_not_cost_watches_times_events() {
        const COUNT: usize = 20_000;
        let keys = |prefix: &'static str| (0..COUNT).map(move |n| Bytes::from(format!("{prefix}{n:05}")));
        for (end, prefix, matches) in [("\0", "a", 0), ("x", "z", 0), ("\0", "z", COUNT)] {
            let mut index = RangeIndex::default();
            keys("m").for_each(|start| index.insert(&WatchedRange { start, end: end.into() }, 0));
            COMPARISONS.set(0);
            assert_eq!(index.matches(&EventsByKey::new(&events(keys(prefix)), |_| true)).len(), matches);
            assert!(COMPARISONS.get() < 40 * (matches + 100), "{}", COMPARISONS.get());
        }
    }

    fn key(min_length: usize) -> impl Strategy<Value = Bytes> {
        vec(prop_oneof![Just(0), Just(1), Just(2), Just(0xff)], min_length..4).prop_map(Bytes::from)
    }

    proptest! {
        #[test]
        fn index_finds_what_a_scan_finds(ranges in vec((key(1), key(0), any::<bool>()), 0..40), keys in vec(key(1), 0..4)) {
            let (mut index, mut kept) = (RangeIndex::default(), Vec::new());
            for (id, (start, end, is_removed)) in (0..).zip(ranges) {
                let range = WatchedRange { start, end };
                index.insert(&range, id);
                if is_removed { index.remove(&range, id); } else { kept.push((id, range)); }
            }
            let events = events(keys.clone());
            let sorted = EventsByKey::new(&events, |_| true);
            let mut found: Vec<i64> = index.matches(&sorted).into_iter().flat_map(|(_, ids)| ids.clone()).collect();
            found.sort_unstable();
            let scanned = kept.iter().filter(|(_, range)| keys.iter().any(|key| range.contains(key))).map(|(id, _)| *id);
            prop_assert_eq!(found, scanned.collect::<Vec<_>>());
            for (id, range) in &kept {
                let hull = index.covering_range().unwrap();
                prop_assert!(keys.iter().all(|key| hull.contains(key) || !range.contains(key)));
                prop_assert_eq!(sorted.span(range).len(), keys.iter().filter(|key| range.contains(key)).count());
                index.remove(range, *id);
            }
            prop_assert!(index.0.is_none());
        }
    }
}
