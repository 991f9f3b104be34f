//! Collects data that is slow to free, such as trees replaced by a restore and large deleted directories.

use std::sync::Arc;

use super::backup::StagedRestore;
use crate::v2::history::EventChunks;
use crate::v2::tree::Deadlines;
use crate::v3::V3State;
use crate::{KeyTree, TreeNode};

/// Minimum number of deleted tree nodes that are worth freeing on another thread. Smaller deletions are freed
/// immediately.
const MIN_NODES_FOR_DEFERRED_DROP: usize = 256;

/// Discarded keyspace data that another thread will free, so that applying the log is not delayed.
#[derive(Debug, Default)]
pub struct DeferredDrops {
    trees: Vec<(KeyTree, Deadlines, EventChunks)>,
    aborted_restores: Vec<StagedRestore>,
    nodes: Vec<Vec<Arc<TreeNode>>>,
    v3_states: Vec<V3State>,
}

impl DeferredDrops {
    /// Queues a key tree that a backup restore has replaced, to be freed on another thread. Its expiry index and event
    /// history are queued with it.
    pub(crate) fn push_tree(&mut self, tree: KeyTree, deadlines: Deadlines, history: EventChunks) {
        self.trees.push((tree, deadlines, history));
    }

    /// Queues the data of an aborted backup restore, to be freed on another thread.
    pub(crate) fn push_aborted_restore(&mut self, staging: Option<StagedRestore>) {
        self.aborted_restores.extend(staging);
    }

    /// Queues deleted keys to be freed on another thread. Fewer than [`MIN_NODES_FOR_DEFERRED_DROP`] keys are freed
    /// immediately.
    pub(crate) fn nodes(&mut self, nodes: Vec<Arc<TreeNode>>) {
        self.nodes.extend(Some(nodes).filter(|nodes| nodes.len() >= MIN_NODES_FOR_DEFERRED_DROP));
    }

    /// Queues v3 data that a backup restore has replaced, to be freed on another thread.
    pub(crate) fn push_v3(&mut self, states: [V3State; 2]) {
        self.v3_states.extend(states);
    }

    pub fn is_empty(&self) -> bool {
        self.trees.is_empty()
            && self.aborted_restores.is_empty()
            && self.nodes.is_empty()
            && self.v3_states.is_empty()
    }
}
