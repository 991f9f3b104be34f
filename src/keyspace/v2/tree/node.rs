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
mod tests {
    use proptest::prelude::*;

    use super::*;

    const WALL_NANOS: i64 = 1_790_000_000 * NANOS_PER_SECOND;

    fn at(clock: i64) -> LogEntryTimestamp {
        LogEntryTimestamp { clock, wall: WALL_NANOS }
    }

    proptest! {
        #[test]
        fn deadline_is_stamp_plus_ttl_on_both_clocks(seconds in 0u64..9_000_000_000, clock in 0i64..1 << 60) {
            let ttl = Ttl::from_secs(seconds);
            let deadline = Deadline::new(Some(ttl), at(clock));
            let wall = i128::from(WALL_NANOS) + i128::from(seconds) * i128::from(NANOS_PER_SECOND);
            // Large TTLs wrap around as in etcd; a deadline before 2000 means no expiry.
            match deadline {
                Some(deadline) => {
                    prop_assert_eq!(i128::from(deadline.wall), wall);
                    let clock = i128::from(clock) + i128::from(seconds) * i128::from(NANOS_PER_SECOND);
                    prop_assert_eq!(i128::from(deadline.clock), clock.min(i128::from(i64::MAX)));
                }
                None => prop_assert!(wall > i128::from(i64::MAX), "{} s never end", seconds),
            }
        }

        #[test]
        fn remaining_ttl_is_rounded_up_to_seconds(left in -100_000_000_000i64..100_000_000_000, clock in 0i64..1 << 50) {
            let deadline = Deadline { clock: clock + left, wall: 0 };
            let seconds = deadline.seconds_left(clock);
            if left > 0 {
                prop_assert!(seconds * NANOS_PER_SECOND >= left && (seconds - 1) * NANOS_PER_SECOND < left, "{} for {}", seconds, left);
            } else {
                prop_assert!(seconds <= 0 && seconds * NANOS_PER_SECOND >= left && (seconds - 1) * NANOS_PER_SECOND < left);
            }
            let expiring = TreeNode {
                key: Key::parse(b"/a").expect("a key"),
                kind: NodeKind::File("v".into()),
                created: 1,
                modified: 1,
                deadline: Some(Box::new(deadline)),
            };
            prop_assert_eq!(NodeWithTtl::new(Arc::new(expiring), clock).ttl, seconds);
        }

        #[test]
        fn blob_round_trips(bytes in any::<Vec<u8>>()) {
            let blob = Blob::from(bytes.clone());
            prop_assert_eq!(&*blob, &bytes[..]);
            prop_assert_eq!(&Blob::from(&bytes[..]), &blob);
            let written = postcard::to_vec(&blob).expect("bytes");
            prop_assert_eq!(postcard::from_bytes::<Blob>(&written).expect("the value again"), blob);
            // A blob is encoded like a byte vector, so log readers need not know the type.
            prop_assert_eq!(written, postcard::to_vec(&bytes).expect("bytes"));
        }

        #[test]
        fn tombstone_keeps_the_key_and_drops_the_value(dir in any::<bool>(), created in 1u64..50, more in 0u64..50) {
            let kind = if dir { NodeKind::Dir } else { NodeKind::File("v".into()) };
            let key = Key::parse(b"/a").expect("a key");
            let deadline = Some(Box::new(Deadline { clock: 1, wall: 1 }));
            let node = TreeNode { key, kind, created, modified: created + more, deadline };
            let tombstone = node.tombstone(created + more + 1);
            prop_assert_eq!((&tombstone.key, tombstone.created, tombstone.modified), (&node.key, created, created + more + 1));
            prop_assert_eq!(tombstone.kind == NodeKind::RemovedDir, dir);
            prop_assert!(!tombstone.is_dir() && tombstone.value().is_empty() && tombstone.deadline.is_none());
            prop_assert_eq!(node.is_dir(), dir);
            prop_assert_eq!(node.value().is_empty(), dir);
        }
    }

    #[test]
    fn deadline_exists_only_with_a_ttl() {
        assert_eq!(Deadline::new(None, at(5)), None);
        assert_eq!(
            Deadline::new(Some(Ttl { nanos: 0 }), at(5)),
            Some(Deadline { clock: 5, wall: WALL_NANOS })
        );
        assert_eq!(
            Deadline::new(Some(Ttl { nanos: -5 }), at(5)),
            Some(Deadline { clock: 0, wall: WALL_NANOS - 5 })
        );
    }

    #[test]
    fn ttl_overflows_as_in_etcd() {
        assert_eq!(Ttl::from_secs(1), Ttl { nanos: NANOS_PER_SECOND });
        assert_eq!(Ttl::from_secs(9_223_372_036), Ttl { nanos: 9_223_372_036 * NANOS_PER_SECOND });
        assert!(Ttl::from_secs(9_223_372_037).nanos < 0, "smallest TTL that overflows");
        assert_eq!(Ttl::from_secs(u64::MAX), Ttl { nanos: -NANOS_PER_SECOND });
    }
}
