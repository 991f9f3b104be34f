//! Estimates the memory pinned by readers of old tree snapshots. The estimate is local, not replicated state.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::{KeyTree, TreeNode};

/// Approximate memory use of one entry in the key tree, excluding its key and value.
const NODE_OVERHEAD_BYTES: u64 = 200;

/// Running total of the bytes in overwritten or deleted keys that a snapshot of the key tree may keep in memory.
///
/// The growth of this total since a snapshot was taken is an upper bound on the old data that the snapshot holds.
#[derive(Debug, Default)]
pub(crate) struct OverwrittenBytesCounter {
    bytes: u64,
    /// Store index at which the latest snapshot of the key tree was taken. Keys written later are in no snapshot, so
    /// overwriting them leaves no old data in memory.
    snapshot_index: AtomicU64,
}

impl OverwrittenBytesCounter {
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Records that a reader holds a snapshot of the tree at `index`.
    pub(crate) fn track_snapshot(&self, index: u64) {
        self.snapshot_index.fetch_max(index, Ordering::Relaxed);
    }

    /// Adds the size of the overwritten or deleted key `old` to the total of overwritten bytes. The value is not counted
    /// if the replacement `new` shares its allocation.
    pub(crate) fn count_node(&mut self, old: &TreeNode, new: Option<&TreeNode>) {
        if old.modified > *self.snapshot_index.get_mut() {
            return;
        }
        let value = new.and_then(TreeNode::blob);
        let is_shared = old.blob().zip(value).is_some_and(|(old, new)| old.is_shared_with(new));
        let value = if is_shared { 0 } else { old.value().len() };
        self.bytes += NODE_OVERHEAD_BYTES + (old.key.as_bytes().len() + value) as u64;
    }

    /// Adds the size of all nodes in `tree` to the total of overwritten bytes. Called when a backup restore replaces the
    /// whole tree.
    pub(crate) fn count_tree(&mut self, tree: &KeyTree) {
        self.bytes += tree.size().bytes + tree.len() as u64 * NODE_OVERHEAD_BYTES;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Key, NodeKind};

    fn file(value: &NodeKind, modified: u64) -> TreeNode {
        let key = Key::parse(b"/a").expect("a key");
        TreeNode { key, kind: value.clone(), created: 1, modified, deadline: None }
    }

    #[test]
    fn only_bytes_retained_by_a_snapshot_are_counted() {
        let [large, other] = b"xy".map(|byte| NodeKind::File(vec![byte; 10_000].into()));
        let mut overwritten = OverwrittenBytesCounter::default();
        overwritten.count_node(&file(&large, 3), Some(&file(&other, 4)));
        assert_eq!(overwritten.bytes(), 0, "no snapshot exists");
        overwritten.track_snapshot(5);
        overwritten.count_node(&file(&large, 5), Some(&file(&large, 6)));
        let node = NODE_OVERHEAD_BYTES + 2;
        assert_eq!(overwritten.bytes(), node, "a refresh");
        overwritten.count_node(&file(&large, 6), Some(&file(&other, 7)));
        assert_eq!(overwritten.bytes(), node, "it came after the copy");
        overwritten.count_node(&file(&other, 5), Some(&file(&large, 8)));
        overwritten.track_snapshot(4);
        overwritten.count_node(&file(&other, 5), None);
        assert_eq!(overwritten.bytes(), 3 * node + 20_000);
        let mut tree = KeyTree::default();
        tree.insert(file(&large, 1).into());
        overwritten.count_tree(&tree);
        assert_eq!(overwritten.bytes(), 4 * node + 30_000);
    }
}
