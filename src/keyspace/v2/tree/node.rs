//! Entries of the key tree and their expiry times. An entry is a directory or a key with a value, which etcd calls a
//! file.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use muster_base::clock::{LogEntryTimestamp, NANOS_PER_SECOND};

use crate::{Blob, Key, Ttl};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NodeKind {
    File(Blob),
    Dir,
    /// A removed key that held a value. This kind appears only in delete and expire events.
    RemovedFile,
    /// A removed directory.
    RemovedDir,
}

/// Expiry time of a key or directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deadline {
    /// Nanoseconds on the cluster clock; determines expiry.
    pub clock: i64,
    /// Nanoseconds since 1970 on the wall clock; for display only.
    pub wall: i64,
}

/// As in etcd, a key never expires if its expiry time is before this date, the start of the year 2000. Such a time
/// results when a huge TTL overflows.
const MIN_EXPIRY_UNIX_NANOS: i64 = 946_684_800 * NANOS_PER_SECOND;

impl Deadline {
    /// Returns the deadline of a TTL that starts at `at`; `None` if it never expires.
    pub fn new(ttl: Option<Ttl>, at: LogEntryTimestamp) -> Option<Self> {
        let ttl = ttl?;
        let wall = at.wall.wrapping_add(ttl.nanos);
        (wall >= MIN_EXPIRY_UNIX_NANOS).then(|| Self { clock: at.clock.saturating_add(ttl.nanos), wall })
    }

    /// Seconds left at `clock`, rounded up.
    pub fn seconds_left(&self, clock: i64) -> i64 {
        let remaining = self.clock.saturating_sub(clock);
        remaining / NANOS_PER_SECOND + i64::from(remaining % NANOS_PER_SECOND > 0)
    }
}

/// An entry in the key tree: a directory, or a key with a value (a "file" in etcd's terms).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct TreeNode {
    pub key: Key,
    pub kind: NodeKind,
    /// Store index at which the key was created.
    pub created: u64,
    /// Store index at which the key was last modified.
    pub modified: u64,
    /// Expiry time, if the key has a TTL. Boxed because most keys have none.
    pub deadline: Option<Box<Deadline>>,
}

muster_format::extendable!(TreeNode);

impl TreeNode {
    pub fn is_dir(&self) -> bool {
        matches!(self.kind, NodeKind::Dir)
    }

    /// Returns the key's value; empty for a directory or a removed key.
    pub fn value(&self) -> &[u8] {
        self.blob().map_or(&[], |value| value)
    }

    /// Returns the key's value as a reference-counted blob; `None` for a directory or a removed key.
    pub fn blob(&self) -> Option<&Blob> {
        match &self.kind {
            NodeKind::File(value) => Some(value),
            NodeKind::Dir | NodeKind::RemovedFile | NodeKind::RemovedDir => None,
        }
    }

    /// Returns the remaining TTL in seconds at cluster time `clock`, or 0 if the key has no TTL.
    pub fn seconds_left(&self, clock: i64) -> i64 {
        self.deadline.as_ref().map_or(0, |deadline| deadline.seconds_left(clock))
    }

    /// Returns a copy of this key tree entry without its value and TTL, for use in a delete or expire event. `index` is
    /// the store index of the removal.
    pub fn tombstone(&self, index: u64) -> Self {
        debug_assert!(index > self.modified, "{self:?} cannot be removed at stale index {index}");
        let kind = if self.is_dir() { NodeKind::RemovedDir } else { NodeKind::RemovedFile };
        Self { key: self.key.clone(), kind, created: self.created, modified: index, deadline: None }
    }
}

/// A key or directory with its remaining TTL at one point in time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeWithTtl {
    pub node: Arc<TreeNode>,
    /// Remaining TTL in seconds; 0 is omitted from responses.
    pub ttl: i64,
}

impl NodeWithTtl {
    /// Captures the key's remaining TTL at cluster time `clock`.
    pub fn new(node: Arc<TreeNode>, clock: i64) -> Self {
        let ttl = node.seconds_left(clock);
        Self { node, ttl }
    }
}

#[cfg(test)]
#[path = "node_test.rs"]
mod tests;
