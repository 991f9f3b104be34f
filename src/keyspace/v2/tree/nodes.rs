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
mod tests {
    use std::collections::BTreeMap;

    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use crate::v2::tree::Deadlines;
    use crate::{Deadline, NodeKind};

    /// A key as a list of path components. Comparing such lists sorts a directory before its descendants.
    type PathComponents = Vec<&'static str>;

    fn key(parts: &[&str]) -> Key {
        Key::parse(parts.join("/").as_bytes()).expect("names are a key")
    }

    fn node(parts: &[&str], value: Option<&'static str>, deadline: Option<i64>) -> Arc<TreeNode> {
        let kind = value.map_or(NodeKind::Dir, |value| NodeKind::File(value.into()));
        let deadline = deadline.map(|clock| Box::new(Deadline { clock, wall: clock }));
        Arc::new(TreeNode { key: key(parts), kind, created: 1, modified: 1, deadline })
    }

    fn parts() -> impl Strategy<Value = PathComponents> {
        // Includes bytes on both sides of the slash, and names that are prefixes of others.
        vec(prop::sample::select(vec!["a", "a!", "a-", "a0", "aa", "b", "\u{1}"]), 1..5)
    }

    #[derive(Clone, Debug)]
    enum TreeOp {
        Insert(PathComponents, Option<&'static str>, Option<i64>),
        Remove(PathComponents),
        TakeBelow(PathComponents),
    }

    fn changes() -> impl Strategy<Value = Vec<TreeOp>> {
        let value = prop::option::of(prop::sample::select(vec!["", "1", "12345"]));
        let insert =
            (parts(), value, prop::option::of(0i64..8)).prop_map(|(p, v, d)| TreeOp::Insert(p, v, d));
        let below = parts().prop_map(TreeOp::TakeBelow);
        vec(prop_oneof![12 => insert, 4 => parts().prop_map(TreeOp::Remove), 1 => below], 1..80)
    }

    fn keys<'a>(nodes: impl Iterator<Item = &'a Arc<TreeNode>>) -> Vec<Key> {
        nodes.map(|node| node.key.clone()).collect()
    }

    proptest! {
        #[test]
        fn tree_matches_a_sorted_map(changes in changes(), probe in parts()) {
            let (mut tree, mut map) = (KeyTree::default(), BTreeMap::new());
            for change in changes {
                match change {
                    TreeOp::Insert(parts, value, deadline) => {
                        let node = node(&parts, value, deadline);
                        prop_assert_eq!(tree.insert(node.clone()), map.insert(parts, node));
                    }
                    TreeOp::Remove(parts) => {
                        prop_assert_eq!(tree.remove(key(&parts).as_bytes()), map.remove(&parts));
                    }
                    TreeOp::TakeBelow(parts) => {
                        let is_below = |path: &PathComponents| path.len() > parts.len() && path.starts_with(&parts);
                        let below: Vec<Arc<TreeNode>> = map.extract_if(.., |path, _| is_below(path)).map(|(_, n)| n).collect();
                        prop_assert_eq!(tree.remove_descendants(key(&parts).as_bytes()), below);
                    }
                }
            }
            prop_assert_eq!(tree.len(), map.len());
            prop_assert_eq!(tree.is_empty(), map.is_empty());
            prop_assert_eq!(keys(tree.iter()), keys(map.values()));
            let directories = map.values().filter(|node| node.is_dir()).count();
            let bytes = map.values().map(|node| (node.key.as_bytes().len() + node.value().len()) as u64).sum();
            prop_assert_eq!(tree.size(), TreeSize { directories, bytes });

            let path = key(&probe);
            let path = path.as_bytes();
            prop_assert_eq!(tree.get(path), map.get(&probe));
            let is_below = |other: &PathComponents| other.len() > probe.len() && other.starts_with(&probe);
            let below = map.iter().filter(|(other, _)| is_below(other)).map(|(_, node)| node);
            prop_assert_eq!(keys(tree.descendants(path)), keys(below));
            prop_assert_eq!(tree.has_children(path), map.keys().any(is_below));
            let mut behind = map.iter().filter(|(other, _)| **other > probe && !is_below(other));
            prop_assert_eq!(tree.nodes_after(path, true).next(), behind.next().map(|(_, node)| node));
            prop_assert_eq!(keys(tree.descendants(b"")), keys(map.values()), "everything is below the root");
        }

        #[test]
        fn a_clone_of_a_tree_does_not_change_with_it(before in changes(), after in changes()) {
            let apply = |tree: &mut KeyTree, changes: Vec<TreeOp>| {
                for change in changes {
                    match change {
                        TreeOp::Insert(parts, value, deadline) => drop(tree.insert(node(&parts, value, deadline))),
                        TreeOp::Remove(parts) => drop(tree.remove(key(&parts).as_bytes())),
                        TreeOp::TakeBelow(parts) => drop(tree.remove_descendants(key(&parts).as_bytes())),
                    }
                }
            };
            let mut tree = KeyTree::default();
            apply(&mut tree, before);
            let (clone, held, size) = (tree.clone(), keys(tree.iter()), tree.size());
            apply(&mut tree, after);
            prop_assert_eq!(keys(clone.iter()), held);
            prop_assert_eq!(clone.size(), size);
        }

        #[test]
        fn lookup_error_names_the_topmost_failing_ancestor(changes in changes(), probe in parts()) {
            let mut tree = KeyTree::default();
            for change in changes {
                if let TreeOp::Insert(parts, value, _) = change {
                    tree.insert(node(&parts, value, None));
                }
            }
            let found = tree.find(&key(&probe)).cloned();
            if let Some(node) = tree.get(key(&probe).as_bytes()) {
                prop_assert_eq!(found, Ok(node.clone()));
                return Ok(());
            }
            let above = (1..=probe.len()).map(|length| key(&probe[..length]));
            let blocked = above.map(|key| (tree.get(key.as_bytes()).cloned(), key)).find_map(|(node, key)| match node {
                None => Some(KeyError::NotFound { missing: key }),
                Some(node) if !node.is_dir() => Some(KeyError::NotDirectory { file: key }),
                Some(_) => None,
            });
            prop_assert_eq!(found.err(), blocked);
        }

        #[test]
        fn deadlines_are_sorted_and_unique_per_key(changes in changes(), clock in 0i64..8) {
            let (mut deadlines, mut list) = (Deadlines::default(), Vec::<(i64, PathComponents)>::new());
            let mut nodes: BTreeMap<PathComponents, Arc<TreeNode>> = BTreeMap::new();
            for change in changes {
                let (parts, new) = match change {
                    TreeOp::Insert(parts, value, deadline) => (parts.clone(), Some(node(&parts, value, deadline))),
                    TreeOp::Remove(parts) | TreeOp::TakeBelow(parts) => (parts, None),
                };
                let old = match new.clone() {
                    Some(node) => nodes.insert(parts.clone(), node),
                    None => nodes.remove(&parts),
                };
                if let Some(old) = old {
                    deadlines.remove(&old);
                }
                list.retain(|(_, other)| *other != parts);
                if let Some(node) = new {
                    deadlines.insert(&node);
                    list.extend(node.deadline.as_ref().map(|deadline| (deadline.clock, parts)));
                }
            }
            list.sort();
            prop_assert_eq!(deadlines.count(), list.len());
            prop_assert_eq!(deadlines.earliest_deadline(), list.first().map(|(clock, _)| *clock));
            let due = list.first().filter(|(deadline, _)| *deadline <= clock).map(|(_, parts)| key(parts));
            prop_assert_eq!(deadlines.next_due_key(clock), due.as_ref());
            let all: Vec<Key> = list.iter().map(|(_, parts)| key(parts)).collect();
            prop_assert_eq!(deadlines.take().collect::<Vec<_>>(), all);
            prop_assert_eq!(deadlines.count(), 0);
        }
    }

    #[test]
    fn keys_may_contain_any_bytes() {
        let mut tree = KeyTree::default();
        for bytes in [&b"/\xff"[..], b"/\xff/\0", b"/ ", b"/\xc3\xa4"] {
            let key = Key::parse(bytes).expect("any bytes are a key");
            let kind = NodeKind::File("v".into());
            assert!(
                tree.insert(Arc::new(TreeNode { key, kind, created: 1, modified: 1, deadline: None }))
                    .is_none()
            );
            assert!(tree.get(bytes).is_some(), "{bytes:?}");
        }
        assert_eq!(tree.descendants(b"/\xff").count(), 1);
        assert_eq!(tree.nodes_after(b"/\xff", true).next(), None);
        assert_eq!(
            tree.nodes_after(b"/ ", true).next().map(|node| node.key.as_bytes()),
            Some(&b"/\xc3\xa4"[..])
        );
    }
}
