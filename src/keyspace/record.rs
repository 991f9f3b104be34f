//! The records that make up snapshots and backups.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use muster_base::clock::LogEntryTimestamp;
use muster_format::Version;

use super::auth::AuthState;
use super::v3::V3Record;
use super::{
    Blob, CompletedRestore, KeyspaceEvent, MemberAttributeMap, MemberList, OperationCounters,
    StagedRestoreHeader, TreeNode,
};

/// Snapshot record that stores where the event history begins and which backup restore was completed last.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryState {
    /// Highest index whose event was dropped from the history; 0 if none was.
    #[serde(rename = "cleared")]
    pub last_dropped_index: u64,
    #[serde(rename = "restored")]
    pub last_restore: Option<CompletedRestore>,
    /// Cluster time at which the restored backup was taken, in nanoseconds. It is used to compute new expiry times for
    /// the restored keys, and is `None` once that is done.
    #[serde(rename = "base")]
    pub backup_clock: Option<i64>,
}

/// One record of a snapshot or backup, encoded as in [`muster_format`]. Append new variants and fields at the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeyspaceRecord {
    /// Store index, time and member attributes. Always the first record.
    Head {
        index: u64,
        /// Timestamp of the snapshot or backup.
        now: LogEntryTimestamp,
        members: MemberAttributeMap,
    },
    Node(Arc<TreeNode>),
    /// An event from the history.
    Event(Arc<KeyspaceEvent>),
    /// Users and roles; omitted if auth was never initialized.
    Auth(Arc<AuthState>),
    Counters(OperationCounters),
    Roster(MemberList),
    /// Start of the event history, and the last completed backup restore. This record must precede all `Event` records.
    Past(HistoryState),
    /// Header of a restore in progress.
    Staging(StagedRestoreHeader),
    /// One record that an unfinished backup restore has received. It is kept as encoded bytes instead of a nested
    /// `KeyspaceRecord`, so that malformed input cannot cause unbounded recursion in the decoder.
    Staged(Blob),
    Version(Version),
    /// Part of the v3 keyspace. Written only if the v3 API has been used. Requires data format version 0.2.
    V3(V3Record),
    /// See [`Keyspace::raised_index`](super::Keyspace::raised_index). Omitted while that is 0. Requires version 0.4.
    RaisedIndex(u64),
}
