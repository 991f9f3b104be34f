//! The keys that a request's `key` and `range_end` select.

use std::ops::Range;

use super::entry::KeyEntry;
use super::list::SharedList;

/// A set of keys in etcd's notation. An empty `range_end` selects only `key`. A `range_end` of one zero byte selects all
/// keys from `key` on. Any other `range_end` is the first key after the range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyRange<'a> {
    pub key: &'a [u8],
    pub range_end: &'a [u8],
}

impl<'a> KeyRange<'a> {
    pub fn new(key: &'a [u8], range_end: &'a [u8]) -> Self {
        Self { key, range_end }
    }

    pub fn contains(self, key: &[u8]) -> bool {
        match self.range_end {
            [] => key == self.key,
            [0] => key >= self.key,
            end => key >= self.key && key < end,
        }
    }

    /// Returns the positions of this range's keys in the sorted list `keys`. If no key matches, the result is empty and
    /// starts where `self.key` would be inserted.
    pub(super) fn positions(self, keys: &SharedList<KeyEntry>) -> Range<usize> {
        let start = keys.partition_point(|entry| entry.key() < self.key);
        let end = match self.range_end {
            [] => start + usize::from(keys.get(start).is_some_and(|entry| entry.key() == self.key)),
            [0] => keys.len(),
            end => keys.partition_point(|entry| entry.key() < end).max(start),
        };
        start..end
    }
}
