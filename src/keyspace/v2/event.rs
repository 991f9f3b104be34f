//! Events that describe key changes to writers and watchers.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::{Key, NodeWithTtl};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EventAction {
    Set,
    Create,
    Update,
    CompareAndSwap,
    Delete,
    CompareAndDelete,
    Expire,
}

impl EventAction {
    /// Returns the `action` field of etcd's responses.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Set => "set",
            Self::Create => "create",
            Self::Update => "update",
            Self::CompareAndSwap => "compareAndSwap",
            Self::Delete => "delete",
            Self::CompareAndDelete => "compareAndDelete",
            Self::Expire => "expire",
        }
    }

    /// Whether the action removes the key.
    pub fn is_removal(self) -> bool {
        matches!(self, Self::Delete | Self::CompareAndDelete | Self::Expire)
    }
}

/// Approximate memory use of an event, excluding keys and values.
const EVENT_OVERHEAD_BYTES: u64 = 400;

/// One change of a key.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyspaceEvent {
    pub action: EventAction,
    /// Store index of the change.
    pub index: u64,
    /// State of the key after the change.
    pub node: NodeWithTtl,
    /// State of the key before the change, if it existed.
    pub prev: Option<NodeWithTtl>,
    /// Whether the change only refreshed a TTL. Such a change advances the store index but is not reported to watchers.
    #[serde(rename = "silent")]
    pub is_ttl_refresh: bool,
}

impl KeyspaceEvent {
    pub fn new(
        action: EventAction,
        index: u64,
        node: NodeWithTtl,
        prev: Option<NodeWithTtl>,
        silent: bool,
    ) -> Self {
        debug_assert!(
            prev.as_ref().is_none_or(|prev| prev.node.key == node.node.key),
            "{action:?} of {node:?} has a previous node with a different key: {prev:?}"
        );
        debug_assert!(!action.is_removal() || prev.is_some(), "{action:?} of {node:?} has no previous node");
        Self { action, index, node, prev, is_ttl_refresh: silent }
    }

    pub fn key(&self) -> &Key {
        &self.node.node.key
    }

    pub fn approx_bytes(&self) -> u64 {
        let view = |view: &NodeWithTtl| (view.node.key.as_bytes().len() + view.node.value().len()) as u64;
        EVENT_OVERHEAD_BYTES + view(&self.node) + self.prev.as_ref().map_or(0, view)
    }
}

/// The result of changing one key: the event and, if a directory was removed, the keys that it contained.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AppliedChange {
    pub event: Arc<KeyspaceEvent>,
    /// Descendants of a removed directory; empty for other events.
    pub removed_descendants: Vec<Key>,
}

impl AppliedChange {
    pub fn approx_bytes(&self) -> u64 {
        let key = |key: &Key| (key.as_bytes().len() + size_of::<Key>()) as u64;
        self.event.approx_bytes() + self.removed_descendants.iter().map(key).sum::<u64>()
    }
}
