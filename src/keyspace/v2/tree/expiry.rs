//! Index of keys by expiry time.

use std::collections::BTreeSet;

use crate::{Key, TreeNode};

/// The deadlines of all keys that have one, soonest first.
#[derive(Debug, Default)]
pub(crate) struct Deadlines(BTreeSet<(i64, Key)>);

impl Deadlines {
    pub(crate) fn insert(&mut self, node: &TreeNode) {
        if let Some(deadline) = &node.deadline {
            let is_new = self.0.insert((deadline.clock, node.key.clone()));
            debug_assert!(is_new, "the deadline of {node:?} is already indexed");
        }
    }

    pub(crate) fn remove(&mut self, node: &TreeNode) {
        if let Some(deadline) = &node.deadline {
            let was_there = self.0.remove(&(deadline.clock, node.key.clone()));
            debug_assert!(was_there, "the deadline of {node:?} is not indexed");
        }
    }

    /// The soonest deadline, in nanoseconds on the cluster clock.
    pub(crate) fn earliest_deadline(&self) -> Option<i64> {
        self.0.first().map(|(clock, _)| *clock)
    }

    /// Returns the key with the earliest expiry time, if that key has expired at cluster time `clock`.
    pub(crate) fn next_due_key(&self, clock: i64) -> Option<&Key> {
        self.0.first().filter(|(deadline, _)| *deadline <= clock).map(|(_, key)| key)
    }

    /// Removes and returns all keys, earliest deadline first.
    pub(crate) fn take(&mut self) -> impl Iterator<Item = Key> + use<> {
        std::mem::take(&mut self.0).into_iter().map(|(_, key)| key)
    }

    pub(crate) fn count(&self) -> usize {
        self.0.len()
    }
}
