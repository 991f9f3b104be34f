//! The records that make up snapshots and backups.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::auth::AuthState;
use super::{
    Blob, CompletedRestore, KeyspaceEvent, MemberAttributeMap, MemberList, OperationCounters, StagingHeader,
    TreeNode,
};
use crate::clock::Stamp;
use crate::format::Version;

/// The start of the event history, and state left by earlier restores.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryState {
    /// Highest index whose event was dropped from the history; 0 if none was.
    pub cleared: u64,
    /// The last restore.
    pub restored: Option<CompletedRestore>,
    /// Cluster clock of the restored backup, if its TTLs have not restarted yet.
    pub base: Option<i64>,
}

/// One record of a snapshot or backup, encoded as in [`crate::format`]. Append new variants and fields at the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeyspaceRecord {
    /// Store index, time and member attributes. Always the first record.
    Head {
        index: u64,
        /// Timestamp of the snapshot or backup.
        now: Stamp,
        members: MemberAttributeMap,
    },
    Node(Arc<TreeNode>),
    /// An event from the history.
    Event(Arc<KeyspaceEvent>),
    /// Users and roles; omitted if auth was never initialized.
    Auth(Arc<AuthState>),
    Counters(OperationCounters),
    Roster(MemberList),
    /// Start of the event history, and the state left by restores. Must precede the `Event` records.
    Past(HistoryState),
    /// Header of a restore in progress.
    Staging(StagingHeader),
    /// A record of the restore in progress. Stored encoded, so that decoding cannot recurse without bound.
    Staged(Blob),
    /// The cluster's version.
    Version(Version),
}
