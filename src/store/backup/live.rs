//! Backup and restore on a running node.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use crate::clock::wall_nanos;
use crate::format::Version;
use crate::keyspace::backup::{BackupEncoder, BackupError, BackupInfo};
use crate::keyspace::{Command, KeyspaceSnapshot, RestoreStep};
use crate::raft::drop_in_background;
use crate::store::stall_timeout::{MIN_BYTES_PER_SECOND, StallTimeout};
use crate::store::{Consistency, ProposalResult, Store, StoreError};

/// Limit per node, because each backup pins the data overwritten since it began.
const MAX_CONCURRENT_BACKUPS: usize = 4;

/// Time that a reader may stall, or lag behind the minimum rate, before the backup is aborted.
const READER_STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// Each chunk is about 1 MiB.
const MAX_QUEUED_CHUNKS: usize = 2;

/// A keyspace snapshot that is streamed as a backup while writes continue.
pub struct LiveBackup {
    info: BackupInfo,
    index: u64,
    /// Version for which the records are encoded.
    version: Version,
    /// `Some` until the backup is dropped.
    snapshot: Option<KeyspaceSnapshot>,
    /// Cluster clock at the time of the snapshot.
    clock: i64,
    /// Runtime that encodes the backup.
    runtime: Handle,
    _slot: OwnedSemaphorePermit,
}

pub struct BackupStream {
    chunks: mpsc::Receiver<BackupChunk>,
    ended: bool,
}

/// Bytes of the backup, and whether they are the last.
type BackupChunk = (Bytes, bool);

#[derive(Debug, thiserror::Error)]
#[error("the backup was given up before its end")]
pub struct BackupAborted;

impl BackupStream {
    /// Returns the next chunk, `None` after the last one, or an error if the backup ended early.
    pub async fn next(&mut self) -> Option<Result<Bytes, BackupAborted>> {
        if self.ended {
            return None;
        }
        let next = self.chunks.recv().await;
        self.ended = next.as_ref().is_none_or(|(_, last)| *last);
        Some(next.map(|(piece, _)| piece).ok_or(BackupAborted))
    }
}

#[derive(Debug, thiserror::Error)]
enum BackupAbortReason {
    #[error("its reader has gone")]
    Disconnected,
    #[error("its reader takes less than {} KiB/s", MIN_BYTES_PER_SECOND >> 10)]
    Slow,
    #[error(transparent)]
    Failed(#[from] BackupError),
}

impl Drop for LiveBackup {
    fn drop(&mut self) {
        // Drop in the background, because this may be the last reference to many removed nodes.
        drop_in_background(self.snapshot.take());
    }
}

#[derive(Debug, thiserror::Error)]
pub enum LiveBackupError {
    #[error("{MAX_CONCURRENT_BACKUPS} backups are being taken from this node already: ask another, or wait")]
    Busy,
    #[error(transparent)]
    Store(#[from] StoreError),
}

pub(in crate::store) fn backup_permits() -> Arc<Semaphore> {
    Arc::new(Semaphore::new(MAX_CONCURRENT_BACKUPS))
}

impl LiveBackup {
    /// Returns the store index of the snapshot.
    pub fn index(&self) -> u64 {
        self.index
    }

    /// Starts encoding in the background, at the rate at which the stream is read.
    pub fn write(self) -> BackupStream {
        let (to, pieces) = mpsc::channel(MAX_QUEUED_CHUNKS);
        self.runtime.clone().spawn(async move {
            if let Err(error) = self.write_to(&to).await {
                tracing::warn!(%error, "backup aborted; the client's copy is incomplete");
            }
        });
        BackupStream { chunks: pieces, ended: false }
    }

    async fn write_to(self, to: &mpsc::Sender<BackupChunk>) -> Result<(), BackupAbortReason> {
        let mut pace = StallTimeout::new(READER_STALL_TIMEOUT);
        let (mut writer, first) = BackupEncoder::begin(&self.info, self.version)?;
        send(to, (first, false), &mut pace).await?;
        for record in self.snapshot.iter().flat_map(|frozen| frozen.backup(self.clock)) {
            if let Some(piece) = writer.push(&record)? {
                send(to, (piece, false), &mut pace).await?;
            }
        }
        send(to, (writer.end()?, true), &mut pace).await
    }
}

/// Queues a chunk. Fails if the reader is too slow or has disconnected.
async fn send(
    to: &mpsc::Sender<BackupChunk>,
    piece: BackupChunk,
    pace: &mut StallTimeout,
) -> Result<(), BackupAbortReason> {
    let (began, bytes) = (Instant::now(), piece.0.len());
    let place = tokio::time::timeout(pace.left(), to.reserve()).await.map_err(|_| BackupAbortReason::Slow)?;
    place.map_err(|_| BackupAbortReason::Disconnected)?.send(piece);
    pace.record_wait(began.elapsed());
    pace.record_bytes(bytes);
    Ok(())
}

impl Store {
    /// Takes a snapshot that includes every write acknowledged before the call.
    pub async fn start_backup(&self) -> Result<LiveBackup, LiveBackupError> {
        let slot = self.backup_permits.clone().try_acquire_owned().map_err(|_| LiveBackupError::Busy)?;
        self.wait_for(Consistency::Linearizable).await?;
        let identity = self.node.identity();
        let (frozen, clock) = {
            let replica = self.node.state().read();
            (replica.keyspace.snapshot_keys(), self.node.read_clock())
        };
        let info = BackupInfo {
            cluster: identity.cluster,
            member: identity.member,
            wall: wall_nanos(),
            version: env!("CARGO_PKG_VERSION").into(),
        };
        let (index, version) = (frozen.index(), frozen.version());
        Ok(LiveBackup {
            info,
            index,
            version,
            snapshot: Some(frozen),
            clock,
            runtime: self.threads.responses.clone(),
            _slot: slot,
        })
    }

    /// Replicates one idempotent restore step and returns the store index. For a commit, returns the index at which the
    /// restore took effect.
    ///
    /// # Errors
    /// `Refused` if the step was rejected. After `TimedOut`, retry the step.
    pub async fn restore(&self, step: RestoreStep) -> Result<u64, StoreError> {
        let committed = match step {
            RestoreStep::Commit { id, .. } => Some(id),
            RestoreStep::Begin { .. } | RestoreStep::Chunk { .. } | RestoreStep::Abort { .. } => None,
        };
        let ProposalResult { index, .. } = self.propose(Command::Restore(step)).await?;
        let restored = self.node.state().read().keyspace.restored();
        Ok(restored
            .filter(|restored| Some(restored.id) == committed)
            .map_or(index, |restored| restored.index))
    }
}
