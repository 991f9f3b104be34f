//! Key operations with etcd's v2 semantics.

use std::sync::Arc;

use crate::command::{CompareCondition, WriteContent};
use crate::{
    AppliedChange, Blob, CompareMismatch, Deadline, EventAction, Key, KeyError, Keyspace, KeyspaceEvent,
    NodeKind, NodeWithTtl, TreeNode,
};

impl Keyspace {
    pub(crate) fn set(
        &mut self,
        key: &Key,
        dir: bool,
        content: &WriteContent,
    ) -> Result<AppliedChange, KeyError> {
        reject_root_key(key)?;
        let old = match self.tree.find(key) {
            Ok(old) => Some(old.clone()),
            Err(KeyError::NotFound { .. }) if !content.refresh => None,
            Err(error) => return Err(error),
        };
        if old.as_ref().is_some_and(|old| old.is_dir()) {
            return Err(KeyError::NotFile { key: key.clone() });
        }
        let value = value_to_store(old.as_deref(), content);
        let kind = if dir { NodeKind::Dir } else { NodeKind::File(value) };
        // Parent directories can be missing only if the key is new.
        if old.is_none() {
            self.create_parent_dirs(key)?;
        }
        let prev = old.map(|old| self.node_with_ttl(&old));
        let index = self.index + 1;
        let node = self.put_node(TreeNode {
            key: key.clone(),
            kind,
            created: index,
            modified: index,
            deadline: self.deadline_for(content),
        });
        Ok(self.build_change(EventAction::Set, &node, prev, content.refresh))
    }

    pub(crate) fn create(
        &mut self,
        key: &Key,
        dir: bool,
        content: &WriteContent,
    ) -> Result<AppliedChange, KeyError> {
        reject_root_key(key)?;
        match self.tree.find(key) {
            Ok(_) => return Err(KeyError::Exists { key: key.clone() }),
            Err(KeyError::NotFound { .. }) => {}
            Err(error) => return Err(error),
        }
        self.create_parent_dirs(key)?;
        let index = self.index + 1;
        let kind = if dir { NodeKind::Dir } else { NodeKind::File(content.value.clone()) };
        let node = self.put_node(TreeNode {
            key: key.clone(),
            kind,
            created: index,
            modified: index,
            deadline: self.deadline_for(content),
        });
        Ok(self.build_change(EventAction::Create, &node, None, false))
    }

    pub(crate) fn update(&mut self, key: &Key, content: &WriteContent) -> Result<AppliedChange, KeyError> {
        reject_root_key(key)?;
        let old = self.tree.find(key)?.clone();
        if old.is_dir() {
            return self.update_dir(&old, content);
        }
        let node = self.replace_value_and_ttl(&old, content);
        Ok(self.build_change(EventAction::Update, &node, Some(self.node_with_ttl(&old)), content.refresh))
    }

    /// Updates a directory's TTL. As in etcd, the event shows a new modified index, but the stored directory keeps its
    /// old one.
    fn update_dir(&mut self, old: &Arc<TreeNode>, content: &WriteContent) -> Result<AppliedChange, KeyError> {
        if !content.value.is_empty() {
            return Err(KeyError::NotFile { key: old.key.clone() });
        }
        let stored = TreeNode { deadline: self.deadline_for(content), ..TreeNode::clone(old) };
        let event_node = Arc::new(TreeNode { modified: self.index + 1, ..stored.clone() });
        self.put_node(stored);
        Ok(self.build_change(
            EventAction::Update,
            &event_node,
            Some(self.node_with_ttl(old)),
            content.refresh,
        ))
    }

    pub(crate) fn compare_and_swap(
        &mut self,
        key: &Key,
        compare: &CompareCondition,
        content: &WriteContent,
    ) -> Result<AppliedChange, KeyError> {
        reject_root_key(key)?;
        let old = self.tree.find(key)?.clone();
        check_condition(&old, compare)?;
        let node = self.replace_value_and_ttl(&old, content);
        Ok(self.build_change(
            EventAction::CompareAndSwap,
            &node,
            Some(self.node_with_ttl(&old)),
            content.refresh,
        ))
    }

    pub(crate) fn delete(
        &mut self,
        key: &Key,
        dir: bool,
        recursive: bool,
    ) -> Result<AppliedChange, KeyError> {
        reject_root_key(key)?;
        let old = self.tree.find(key)?;
        if old.is_dir() && !dir {
            return Err(KeyError::NotFile { key: key.clone() });
        }
        if old.is_dir() && !recursive && self.tree.has_children(key.as_bytes()) {
            return Err(KeyError::DirectoryNotEmpty { key: key.clone() });
        }
        Ok(self.remove(key, EventAction::Delete))
    }

    pub(crate) fn compare_and_delete(
        &mut self,
        key: &Key,
        compare: &CompareCondition,
    ) -> Result<AppliedChange, KeyError> {
        if key.is_root() {
            return Err(KeyError::NotFile { key: Key::root() });
        }
        check_condition(self.tree.find(key)?, compare)?;
        Ok(self.remove(key, EventAction::CompareAndDelete))
    }

    /// Removes the node at `key`, which must exist, and its descendants.
    pub(crate) fn remove(&mut self, key: &Key, action: EventAction) -> AppliedChange {
        let path = key.as_bytes();
        let descendants = self.tree.remove_descendants(path);
        for node in &descendants {
            self.deadlines.remove(node);
            self.overwritten_bytes.count_node(node, None);
        }
        let removed = descendants.iter().map(|node| node.key.clone()).collect();
        self.deferred_drops.nodes(descendants);
        debug_assert!(!self.tree.has_children(path), "{key:?} still has children");
        let old = self.tree.remove(path).expect("only existing nodes are removed");
        self.deadlines.remove(&old);
        self.overwritten_bytes.count_node(&old, None);
        let tombstone = Arc::new(old.tombstone(self.index + 1));
        let event = KeyspaceEvent::new(
            action,
            self.index + 1,
            NodeWithTtl { node: tombstone, ttl: 0 },
            Some(self.node_with_ttl(&old)),
            false,
        );
        AppliedChange { event: Arc::new(event), removed_descendants: removed }
    }

    /// Replaces a key's value and TTL but keeps its created index.
    fn replace_value_and_ttl(&mut self, old: &Arc<TreeNode>, content: &WriteContent) -> Arc<TreeNode> {
        let value = value_to_store(Some(old), content);
        self.put_node(TreeNode {
            key: old.key.clone(),
            kind: NodeKind::File(value),
            created: old.created,
            modified: self.index + 1,
            deadline: self.deadline_for(content),
        })
    }

    /// Creates the missing ancestors of `key`, without TTLs or events.
    fn create_parent_dirs(&mut self, key: &Key) -> Result<(), KeyError> {
        let index = self.index + 1;
        for ancestor in key.ancestors() {
            match self.tree.get(ancestor) {
                Some(node) if node.is_dir() => {}
                Some(node) => return Err(KeyError::NotDirectory { file: node.key.clone() }),
                None => {
                    let key = Key::parse(ancestor).expect("an ancestor of a valid key is valid");
                    self.put_node(TreeNode {
                        key,
                        kind: NodeKind::Dir,
                        created: index,
                        modified: index,
                        deadline: None,
                    });
                }
            }
        }
        Ok(())
    }

    /// Inserts or replaces a key or directory in the tree, and updates the index of expiry times.
    fn put_node(&mut self, node: TreeNode) -> Arc<TreeNode> {
        assert!(!node.key.is_root(), "cannot store {node:?} at the root key");
        debug_assert!(
            node.created <= node.modified && node.modified <= self.index + 1,
            "{node:?} has invalid indexes: the next index is {}",
            self.index + 1
        );
        let node = Arc::new(node);
        if let Some(old) = self.tree.insert(node.clone()) {
            self.deadlines.remove(&old);
            self.overwritten_bytes.count_node(&old, Some(&node));
        }
        self.deadlines.insert(&node);
        node
    }

    fn deadline_for(&self, content: &WriteContent) -> Option<Box<Deadline>> {
        Deadline::new(content.ttl, self.now).map(Box::new)
    }

    fn node_with_ttl(&self, node: &Arc<TreeNode>) -> NodeWithTtl {
        NodeWithTtl::new(node.clone(), self.now.clock)
    }

    fn build_change(
        &self,
        action: EventAction,
        node: &Arc<TreeNode>,
        prev: Option<NodeWithTtl>,
        silent: bool,
    ) -> AppliedChange {
        let event = KeyspaceEvent::new(action, self.index + 1, self.node_with_ttl(node), prev, silent);
        AppliedChange { event: Arc::new(event), removed_descendants: Vec::new() }
    }
}

fn reject_root_key(key: &Key) -> Result<(), KeyError> {
    if key.is_root() { Err(KeyError::RootReadOnly) } else { Ok(()) }
}

/// Returns the value to store: the old one for a refresh, otherwise the new one.
fn value_to_store(old: Option<&TreeNode>, content: &WriteContent) -> Blob {
    match old.and_then(TreeNode::blob) {
        Some(value) if content.refresh => value.clone(),
        _ => content.value.clone(),
    }
}

fn check_condition(node: &Arc<TreeNode>, compare: &CompareCondition) -> Result<(), KeyError> {
    if node.is_dir() {
        return Err(KeyError::NotFile { key: node.key.clone() });
    }
    CompareMismatch::detect(compare, node)
        .map_or(Ok(()), |mismatch| Err(KeyError::CompareFailed(Box::new(mismatch))))
}
