//! The records that make up snapshots and backups.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::auth::AuthState;
use super::{
    Blob, CompletedRestore, KeyspaceEvent, MemberAttributeMap, MemberList, OperationCounters,
    StagedRestoreHeader, TreeNode,
};
use crate::clock::LogTimestamp;
use crate::format::Version;

/// Snapshot record that stores where the event history begins and which backup restore was completed last.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryState {
    /// Highest index whose event was dropped from the history; 0 if none was.
    pub cleared: u64,
    pub restored: Option<CompletedRestore>,
    /// Cluster time at which the restored backup was taken. It is set only until the TTLs of the restored keys have been
    /// restarted.
    pub base: Option<i64>,
}

/// One record of a snapshot or backup, encoded as in [`crate::format`]. Append new variants and fields at the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeyspaceRecord {
    /// Store index, time and member attributes. Always the first record.
    Head {
        index: u64,
        /// Timestamp of the snapshot or backup.
        now: LogTimestamp,
        members: MemberAttributeMap,
    },
    Node(Arc<TreeNode>),
    /// An event from the history.
    Event(Arc<KeyspaceEvent>),
    /// Users and roles; omitted if auth was never initialized.
    Auth(Arc<AuthState>),
    Counters(OperationCounters),
    Roster(MemberList),
    /// Stores where the event history begins and which backup restore was completed last. Must precede the `Event`
    /// records.
    Past(HistoryState),
    /// Header of a restore in progress.
    Staging(StagedRestoreHeader),
    /// One record of a backup that is being restored. It is stored as encoded bytes, because a directly nested record
    /// would allow unbounded recursion during decoding.
    Staged(Blob),
    Version(Version),
}
