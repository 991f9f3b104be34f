//! The replicated commands. Their encoding is the Raft log's schema (see [`crate::format`] and [`super::batch`]).
//!
//! Append a new command at the end of the enum and give its version in [`Command::min_version`]. Append a new field at
//! the end of its command. Never change a struct nested in a command; add a field to the command instead. The auth and
//! restore enums grow by the same rules.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::auth::AuthCommand;
use super::{Blob, Key, RestoreStep, Ttl};
use crate::format::{MIN_VERSION, Version};

/// Preconditions on a node; all that are set must hold. The encoding must not change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CompareCondition {
    /// The value the node must have.
    pub value: Option<Blob>,
    /// The modified index the node must have.
    pub index: Option<u64>,
}

/// Value and TTL of a write. The encoding must not change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriteContent {
    /// The new value; ignored when `refresh` is set.
    pub value: Blob,
    /// The new TTL; `None` makes the key permanent.
    pub ttl: Option<Ttl>,
    /// Keeps the current value and notifies no watcher.
    pub refresh: bool,
}

/// A replicated change of the keyspace. Key operations are named as in etcd's v2 store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Writes a file or creates a directory, replacing any existing file.
    Set {
        key: Key,
        dir: bool,
        content: WriteContent,
    },
    /// Creates a file or directory that must not exist yet.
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
    /// Updates a node that must exist.
    Update {
        key: Key,
        content: WriteContent,
    },
    /// Updates a file if `compare` holds.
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
    /// Deletes a file if `compare` holds.
    CompareAndDelete {
        key: Key,
        compare: CompareCondition,
    },
    /// Removes up to several thousand keys that have expired at the entry's timestamp. Every other command first removes
    /// up to several hundred.
    Expire,
    /// Publishes a member's name, client URLs and version.
    Publish {
        id: u64,
        name: String,
        client_urls: Vec<String>,
        /// Highest version that the member supports.
        version: Version,
        /// Field of the simulated next version, for upgrade tests.
        #[cfg(debug_assertions)]
        #[serde(default, skip_serializing_if = "crate::format::is_before_next")]
        remark: Option<String>,
    },
    Auth(Box<AuthCommand>),
    /// Adds a member. Consumes one store index.
    AddMember {
        /// Must never have been used in this cluster.
        id: u64,
        peer_urls: Vec<String>,
        /// Whether the member is a read replica, which does not vote.
        replica: bool,
    },
    /// Changes a member's peer URLs. Consumes one store index.
    UpdateMember {
        id: u64,
        peer_urls: Vec<String>,
    },
    /// Removes a member permanently. Consumes two store indexes, because etcd writes two records.
    RemoveMember {
        id: u64,
        /// If set, the member list must still have this version.
        seen: Option<u64>,
    },
    /// Promotes a read replica to a voter. Consumes one store index.
    PromoteMember {
        id: u64,
    },
    /// Removes all members except `id`, for disaster recovery. Consumes two store indexes per removed member.
    KeepOnlyMember {
        id: u64,
        peer_urls: Vec<String>,
    },
    Restore(RestoreStep),
    /// Records a bootstrap, including a forced one from a single member's data. First command after the bootstrap;
    /// consumes no store index.
    Found {
        /// Random bootstrap id, never 0.
        incarnation: u64,
        /// Data directory id of each member that took part, by member id.
        folders: BTreeMap<u64, u64>,
    },
    /// Binds a starting member to its data directory and records its start epoch. Consumes no store index.
    Introduce {
        id: u64,
        /// Data directory id, never 0.
        folder: u64,
        /// Start epoch; grows with each start on the same data directory.
        run: u64,
    },
    /// Raises the cluster version to one that all members support. Consumes no store index.
    RaiseVersion {
        version: Version,
    },
    /// Command of the simulated next version, for upgrade tests. Must remain the last variant.
    #[cfg(debug_assertions)]
    Remark {
        id: u64,
        text: String,
    },
}

impl Command {
    /// Returns the cluster version that is required to propose this command.
    pub fn min_version(&self) -> Version {
        match self {
            #[cfg(debug_assertions)]
            Self::Remark { .. } => crate::format::NEXT,
            _ => MIN_VERSION,
        }
    }
}
