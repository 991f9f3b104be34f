//! Property tests that compare the tree with a map of paths, and the deadline index with a list.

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
    let insert = (parts(), value, prop::option::of(0i64..8)).prop_map(|(p, v, d)| TreeOp::Insert(p, v, d));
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
            tree.insert(Arc::new(TreeNode { key, kind, created: 1, modified: 1, deadline: None })).is_none()
        );
        assert!(tree.get(bytes).is_some(), "{bytes:?}");
    }
    assert_eq!(tree.descendants(b"/\xff").count(), 1);
    assert_eq!(tree.nodes_after(b"/\xff", true).next(), None);
    assert_eq!(tree.nodes_after(b"/ ", true).next().map(|node| node.key.as_bytes()), Some(&b"/\xc3\xa4"[..]));
}
