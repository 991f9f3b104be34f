//! The replicated commands. Their encoding is the Raft log's schema (see [`muster_format`] and [`super::batch`]).
//!
//! Append a new command at the end of the enum and give its version in [`Command::min_version`]. Append a new field at
//! the end of its command. Never change a struct nested in a command; add a field to the command instead. The auth and
//! restore enums grow by the same rules.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use muster_format::{MIN_DATA_VERSION, VERSION_0_2, VERSION_0_4, Version};

use super::auth::AuthCommand;
use super::v3::V3Command;
use super::{Blob, Key, RestoreStep, Ttl};

/// Amount by which a recovery raises the index and the v3 revision. It must exceed the number of lost writes, so that a watch
/// that resumes from one of those fails.
pub const RECOVERY_REVISION_BUMP: u64 = 1_000_000_000;

/// Highest `past` of [`Command::RaiseIndex`] and [`Command::RaiseRevision`]. It leaves room for later writes and restores.
pub const MAX_RAISED_INDEX: u64 = 1 << 60;

/// Conditions that a key must meet for a compare-and-swap or compare-and-delete. This struct is stored in the Raft log,
/// so its encoding must not change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CompareCondition {
    /// Value that the key must currently have (etcd's `prevValue`).
    pub value: Option<Blob>,
    /// Store index at which the key must have been last modified (etcd's `prevIndex`).
    pub index: Option<u64>,
}

/// Value and TTL to write to a key. This struct is stored in the Raft log, so its encoding must not change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriteContent {
    /// The new value; ignored when `refresh` is set.
    pub value: Blob,
    /// The new TTL; `None` makes the key permanent.
    pub ttl: Option<Ttl>,
    /// Whether the write only resets the TTL. If so, the key keeps its value and watchers are not notified.
    pub refresh: bool,
}

/// A replicated change of the keyspace. Key operations are named as in etcd's v2 store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Sets a key's value, or creates a directory if `dir` is set. Replaces an existing key, unless that key is a
    /// directory.
    Set {
        key: Key,
        dir: bool,
        content: WriteContent,
    },
    /// Creates a key or directory. Fails if it already exists.
    Create {
        key: Key,
        dir: bool,
        content: WriteContent,
    },
    /// Creates a child of `dir_key` named after the new store index, so that names sort in creation order.
    CreateInOrder {
        dir_key: Key,
        dir: bool,
        content: WriteContent,
    },
    /// Updates a key or directory. Fails if it does not exist.
    Update {
        key: Key,
        content: WriteContent,
    },
    /// Updates a key if it meets the conditions in `compare`. The key must not be a directory.
    CompareAndSwap {
        key: Key,
        compare: CompareCondition,
        content: WriteContent,
    },
    Delete {
        key: Key,
        /// Allows deleting an empty directory.
        dir: bool,
        /// Allows deleting a directory with its descendants.
        recursive: bool,
    },
    /// Deletes a key if it meets the conditions in `compare`. The key must not be a directory.
    CompareAndDelete {
        key: Key,
        compare: CompareCondition,
    },
    /// Removes keys whose TTL has run out, up to several thousand at a time. Every other command also removes expired
    /// keys before it runs, but at most a few hundred.
    Expire,
    /// Publishes a member's name, client URLs and version.
    Publish {
        id: u64,
        name: String,
        client_urls: Vec<String>,
        /// Highest version that the member supports.
        version: Version,
        /// Dummy field that upgrade tests use to simulate a newer Muster version.
        #[cfg(feature = "test-hooks")]
        #[serde(default, skip_serializing_if = "muster_format::is_encoding_before_next_version")]
        remark: Option<String>,
    },
    Auth(Box<AuthCommand>),
    /// Adds a cluster member. Advances the store index by one.
    AddMember {
        /// Id of the new member. It must differ from the ids of all current and removed members.
        id: u64,
        peer_urls: Vec<String>,
        /// Whether the member is a read replica, which does not vote.
        replica: bool,
    },
    /// Changes a member's peer URLs. Advances the store index by one.
    UpdateMember {
        id: u64,
        peer_urls: Vec<String>,
    },
    /// Removes a member permanently. Advances the store index by two, as in etcd.
    RemoveMember {
        id: u64,
        /// Version that the member list must have for the removal to succeed; `None` skips the check.
        seen: Option<u64>,
    },
    /// Promotes a read replica to a voter. Advances the store index by one.
    PromoteMember {
        id: u64,
    },
    /// Removes all members except `id`, for disaster recovery. Advances the store index by two for each removed member.
    KeepOnlyMember {
        id: u64,
        peer_urls: Vec<String>,
    },
    Restore(RestoreStep),
    /// Records that the cluster was bootstrapped (founded), either normally or by `--force-new-cluster`. This is the
    /// first command after a bootstrap. It does not change the store index.
    Found {
        /// Random, nonzero id that distinguishes this bootstrap of the cluster from any other.
        incarnation: u64,
        /// Maps each member that took part in the bootstrap to the id of its data directory.
        folders: BTreeMap<u64, u64>,
    },
    /// Records that a member has started, with the id of its data directory and a counter of its starts. Does not change
    /// the store index.
    Introduce {
        id: u64,
        /// Random, nonzero id of the member's data directory.
        folder: u64,
        /// Counter that increases each time the member starts with the same data directory.
        run: u64,
    },
    /// Raises the cluster version to one that all members support. Does not change the store index.
    RaiseVersion {
        version: Version,
    },
    /// Changes the v3 keyspace. Does not change the store index.
    V3(Box<V3Command>),
    /// Names the user who sent the commands that follow in the same batch. Only the change journal uses the name; the
    /// keyspace does not change.
    Author {
        user: Option<String>,
    },
    /// Raises the store index above `past`, the index of another store, unless it is higher already. Drops the history
    /// that a watch from that store could resume from, so that such a watch fails instead of missing writes.
    RaiseIndex {
        past: u64,
    },
    /// Does for the v3 revision what `RaiseIndex` does for the store index.
    RaiseRevision {
        past: u64,
    },
    /// Dummy command that upgrade tests use to simulate a newer Muster version. Must remain the last variant.
    #[cfg(feature = "test-hooks")]
    Remark {
        id: u64,
        text: String,
    },
}

impl Command {
    /// Returns the key if the command only refreshes its TTL.
    pub fn refreshed_key(&self) -> Option<&Key> {
        match self {
            Self::Set { key, content, .. }
            | Self::Create { key, content, .. }
            | Self::Update { key, content }
            | Self::CompareAndSwap { key, content, .. } => content.refresh.then_some(key),
            _ => None,
        }
    }

    /// Returns the cluster version that is required to propose this command.
    pub fn min_version(&self) -> Version {
        match self {
            #[cfg(feature = "test-hooks")]
            Self::Remark { .. } => muster_format::SIMULATED_NEXT_VERSION,
            Self::V3(_) | Self::Author { .. } => VERSION_0_2,
            Self::RaiseIndex { .. } | Self::RaiseRevision { .. } => VERSION_0_4,
            _ => MIN_DATA_VERSION,
        }
    }
}
