//! Restore steps and state as stored in the log and in snapshots, and their errors.

use serde::{Deserialize, Serialize};

use muster_format::Version;

use crate::Blob;

/// Maximum size of a backup that is being restored. Keeps a restore from exhausting the memory of all members.
pub(super) const MAX_RESTORE_BYTES: u64 = 8 << 30;

/// A SHA-256 checksum.
pub type Digest = [u8; 32];

/// One idempotent step of a restore. Append new variants and fields at the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RestoreStep {
    /// Starts a backup restore and discards any other restore in progress.
    Begin {
        /// Restore id, chosen by the client.
        id: u64,
        /// Oldest Muster version that can read the backup.
        version: Version,
    },
    /// Adds a chunk of backup records to the restore in progress. The live keys do not change yet.
    Chunk {
        id: u64,
        /// Sequence number of the chunk, starting at 0.
        number: u64,
        /// Concatenated encoded records.
        records: Blob,
    },
    /// Finishes the restore by replacing the live keyspace with the uploaded backup.
    Commit {
        id: u64,
        chunks: u64,
        /// Expected [`extend_checksum`](super::format::extend_checksum) of all chunks.
        chain: Digest,
    },
    /// Cancels the restore and discards the records uploaded so far.
    Abort { id: u64 },
}

impl RestoreStep {
    pub fn approx_bytes(&self) -> usize {
        match self {
            Self::Chunk { records, .. } => records.len() + 32,
            Self::Begin { .. } | Self::Commit { .. } | Self::Abort { .. } => 64,
        }
    }
}

/// Reason for rejecting a restore step. The live keys are unchanged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RestoreError {
    /// The restore is no longer in progress, because it timed out or another restore started.
    #[error(
        "the restore was aborted because it was idle too long or another restore started; start it again"
    )]
    Abandoned,
    #[error("backup chunk out of order: expected chunk {expected}")]
    OutOfOrder { expected: u64 },
    /// The records are invalid or do not match the checksum. The staged restore is dropped.
    #[error("the uploaded backup is damaged: {what}")]
    Damaged { what: String },
    /// Not all members can read the backup.
    #[error(
        "the backup needs cluster version {needed}, but the cluster is at {cluster}: upgrade all members first"
    )]
    ClusterVersionTooLow { needed: Version, cluster: Version },
    /// The backup would need too much memory. The staged restore is dropped.
    #[error("the backup is larger than {} GiB", MAX_RESTORE_BYTES >> 30)]
    TooLarge,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct CompletedRestore {
    pub id: u64,
    /// Store index at which the restore took effect.
    pub index: u64,
}

muster_format::extendable!(CompletedRestore);

/// Progress of an unfinished backup restore: its id, and the count, size and checksum of the chunks received so far.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StagedRestoreHeader {
    pub(super) id: u64,
    pub(super) chunks: u64,
    #[serde(rename = "chain")]
    pub(super) chunks_checksum: Digest,
    pub(super) bytes: u64,
    /// Cluster time, in nanoseconds, at which the latest chunk of the backup arrived.
    #[serde(rename = "touched")]
    pub(super) last_chunk_at: i64,
}

impl StagedRestoreHeader {
    /// Returns the step that commits the chunks received so far.
    pub(super) fn commit_step(&self) -> RestoreStep {
        RestoreStep::Commit { id: self.id, chunks: self.chunks, chain: self.chunks_checksum }
    }
}
