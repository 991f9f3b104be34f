//! Collects data that is slow to free, such as trees replaced by a restore and large deleted directories.

use std::sync::Arc;

use super::StagedRestore;
use crate::keyspace::history::EventChunks;
use crate::keyspace::tree::Deadlines;
use crate::keyspace::{KeyTree, TreeNode};

/// Minimum number of removed nodes for which freeing is deferred. Fewer nodes are freed immediately.
const MIN_DEFERRED_NODES: usize = 256;

/// Discarded keyspace data that another thread will free, so that applying the log is not delayed.
#[derive(Debug, Default)]
pub struct DeferredDrops {
    keys: Vec<(KeyTree, Deadlines, EventChunks)>,
    staged: Vec<StagedRestore>,
    nodes: Vec<Vec<Arc<TreeNode>>>,
}

impl DeferredDrops {
    /// Defers dropping a replaced tree with its deadlines and history.
    pub(in crate::keyspace) fn keys(&mut self, tree: KeyTree, deadlines: Deadlines, history: EventChunks) {
        self.keys.push((tree, deadlines, history));
    }

    /// Defers dropping an abandoned restore.
    pub(in crate::keyspace) fn staged(&mut self, staging: Option<StagedRestore>) {
        self.staged.extend(staging);
    }

    /// Defers dropping removed nodes, if there are at least [`MIN_DEFERRED_NODES`].
    pub(in crate::keyspace) fn nodes(&mut self, nodes: Vec<Arc<TreeNode>>) {
        self.nodes.extend(Some(nodes).filter(|nodes| nodes.len() >= MIN_DEFERRED_NODES));
    }

    pub fn is_empty(&self) -> bool {
        self.keys.is_empty() && self.staged.is_empty() && self.nodes.is_empty()
    }
}
