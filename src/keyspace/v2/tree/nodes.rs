//! The sorted set of all keys and directories. It is a persistent data structure, so a snapshot is a constant-time clone
//! that does not block writes.

use std::cmp::Ordering;
use std::ops::Bound;
use std::sync::Arc;

use equivalent::{Comparable, Equivalent};
use imbl::OrdSet;

use super::key::tree_order;
use super::sibling::SiblingSortKey;
use crate::{Key, KeyError, TreeNode};

/// All keys and directories of the store, except the root directory, which is implicit.
#[derive(Clone, Debug, Default)]
pub(crate) struct KeyTree {
    nodes: OrdSet<TreeEntry>,
    size: TreeSize,
}

/// Size of a key tree. It is updated on each change, because traversing the tree to compute it would be too slow.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TreeSize {
    /// Number of directories, excluding the root.
    pub directories: usize,
    /// Bytes of all keys and values.
    pub bytes: u64,
}

impl TreeSize {
    fn add(&mut self, node: &TreeNode) {
        self.directories += usize::from(node.is_dir());
        self.bytes += node_bytes(node);
    }

    fn subtract(&mut self, node: &TreeNode) {
        debug_assert!(
            self.bytes >= node_bytes(node),
            "tree size of {} bytes is less than the size of {node:?}",
            self.bytes
        );
        self.directories -= usize::from(node.is_dir());
        self.bytes -= node_bytes(node);
    }
}

fn node_bytes(node: &TreeNode) -> u64 {
    (node.key.as_bytes().len() + node.value().len()) as u64
}

/// A stored key or directory, with a precomputed sort key that speeds up comparisons.
#[derive(Clone, Debug)]
struct TreeEntry {
    sort_key: SiblingSortKey,
    node: Arc<TreeNode>,
}

impl TreeEntry {
    fn new(node: Arc<TreeNode>) -> Self {
        Self { sort_key: SiblingSortKey::new(node.key.as_bytes()), node }
    }
}

impl PartialEq for TreeEntry {
    fn eq(&self, other: &Self) -> bool {
        self.sort_key == other.sort_key && self.node.key == other.node.key
    }
}

impl Eq for TreeEntry {}

impl Ord for TreeEntry {
    fn cmp(&self, other: &Self) -> Ordering {
        self.sort_key.try_compare(&other.sort_key).unwrap_or_else(|| self.node.key.cmp(&other.node.key))
    }
}

impl PartialOrd for TreeEntry {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// Position to search for in the sorted key tree: either at `path` itself, or just past the last descendant of `path`.
#[derive(Clone, Copy)]
struct TreePosition<'a> {
    sort_key: SiblingSortKey,
    path: &'a [u8],
    after_subtree: bool,
}

impl<'a> TreePosition<'a> {
    fn at(path: &'a [u8]) -> Self {
        Self { sort_key: SiblingSortKey::new(path), path, after_subtree: false }
    }

    fn after_subtree(path: &'a [u8]) -> Self {
        Self { after_subtree: true, ..Self::at(path) }
    }
}

impl Equivalent<TreeEntry> for TreePosition<'_> {
    fn equivalent(&self, entry: &TreeEntry) -> bool {
        self.compare(entry) == Ordering::Equal
    }
}

impl Comparable<TreeEntry> for TreePosition<'_> {
    fn compare(&self, entry: &TreeEntry) -> Ordering {
        // Fast path for two different names in the same directory. Neither is below the other, so `after_subtree` does
        // not matter.
        if let Some(order) = self.sort_key.try_compare(&entry.sort_key) {
            return order;
        }
        let key = &entry.node.key;
        if self.after_subtree && (key.as_bytes() == self.path || key.is_below(self.path)) {
            return Ordering::Greater;
        }
        tree_order(self.path, key.as_bytes())
    }
}

impl KeyTree {
    pub(crate) fn len(&self) -> usize {
        self.nodes.len()
    }

    pub(crate) fn size(&self) -> TreeSize {
        self.size
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.nodes.is_empty()
    }

    pub(crate) fn get(&self, path: &[u8]) -> Option<&Arc<TreeNode>> {
        self.nodes.get(&TreePosition::at(path)).map(|entry| &entry.node)
    }

    /// Returns the node at `key`, or `NotFound` or `NotDirectory`. The caller must handle the root, which has no node.
    pub(crate) fn find(&self, key: &Key) -> Result<&Arc<TreeNode>, KeyError> {
        if let Some(node) = self.get(key.as_bytes()) {
            return Ok(node);
        }
        for ancestor in key.ancestors() {
            match self.get(ancestor) {
                Some(node) if !node.is_dir() => {
                    return Err(KeyError::NotDirectory { file: node.key.clone() });
                }
                Some(_) => {}
                None => {
                    let missing = Key::parse(ancestor).expect("an ancestor of a valid key is valid");
                    return Err(KeyError::NotFound { missing });
                }
            }
        }
        Err(KeyError::NotFound { missing: key.clone() })
    }

    /// Inserts a key or directory and returns the entry that it replaces.
    pub(crate) fn insert(&mut self, node: Arc<TreeNode>) -> Option<Arc<TreeNode>> {
        self.size.add(&node);
        let old = self.nodes.insert(TreeEntry::new(node)).map(|entry| entry.node);
        if let Some(old) = &old {
            self.size.subtract(old);
        }
        old
    }

    /// Removes one key or directory, but not its descendants.
    pub(crate) fn remove(&mut self, path: &[u8]) -> Option<Arc<TreeNode>> {
        let old = self.nodes.remove(&TreePosition::at(path)).map(|entry| entry.node);
        if let Some(old) = &old {
            self.size.subtract(old);
        }
        old
    }

    /// Removes and returns the descendants of `path`, parents first. If they make up more than half of the tree, the
    /// tree is rebuilt from the remaining nodes, which is faster.
    pub(crate) fn remove_descendants(&mut self, path: &[u8]) -> Vec<Arc<TreeNode>> {
        let descendants: Vec<Arc<TreeNode>> = self.descendants(path).cloned().collect();
        descendants.iter().for_each(|node| self.size.subtract(node));
        if descendants.len() > self.nodes.len() / 2 {
            let upto = (Bound::Unbounded, Bound::Included(TreePosition::at(path)));
            let before = self.nodes.range::<_, TreePosition<'_>>(upto).cloned();
            self.nodes = before.chain(self.nodes_after(path, true).cloned().map(TreeEntry::new)).collect();
        } else {
            for node in &descendants {
                self.nodes.remove(&TreePosition::at(node.key.as_bytes()));
            }
        }
        descendants
    }

    /// Returns the descendants of `path`, parents first.
    pub(crate) fn descendants<'a>(
        &'a self,
        path: &'a [u8],
    ) -> impl Iterator<Item = &'a Arc<TreeNode>> + use<'a> {
        self.nodes_after(path, false).take_while(move |node| node.key.is_below(path))
    }

    /// Returns all nodes after `path` in tree order. Skips the descendants of `path` if `skip_subtree` is set.
    pub(crate) fn nodes_after<'a>(
        &'a self,
        path: &'a [u8],
        skip_subtree: bool,
    ) -> impl Iterator<Item = &'a Arc<TreeNode>> + use<'a> {
        let from = Bound::Excluded(if skip_subtree {
            TreePosition::after_subtree(path)
        } else {
            TreePosition::at(path)
        });
        self.nodes.range::<_, TreePosition<'a>>((from, Bound::Unbounded)).map(|entry| &entry.node)
    }

    pub(crate) fn has_children(&self, path: &[u8]) -> bool {
        self.descendants(path).next().is_some()
    }

    /// Returns all keys and directories, parents before children.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Arc<TreeNode>> {
        self.nodes.iter().map(|entry| &entry.node)
    }
}

#[cfg(test)]
#[path = "nodes_test.rs"]
mod tests;
