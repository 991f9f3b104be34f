//! Backup and restore on a running node.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio_util::bytes::Bytes;

use muster_base::clock::wall_nanos;
use muster_format::Version;
use muster_format::max_supported_version;
use muster_keyspace::backup::{BackupEncoder, BackupError, BackupInfo};
use muster_keyspace::{Command, KeyspaceSnapshot, RestoreStep};
use muster_raft::drop_in_background;
use muster_trust::secret_key::SecretKey;

use crate::read::stall_timeout::{MIN_BYTES_PER_SECOND, StallTimeout};
use crate::{Consistency, ProposalResult, Store, StoreError};

/// Maximum number of backups that one node streams at a time. The limit bounds memory use, because each backup holds a
/// snapshot of the keyspace.
const MAX_CONCURRENT_BACKUPS: usize = 4;

/// Maximum time that a client may stall while it downloads a backup. The backup is also aborted if the client falls this
/// far behind the minimum transfer rate.
const READER_STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum number of encoded chunks that wait for the reader. Each chunk is about 1 MiB.
const MAX_QUEUED_CHUNKS: usize = 2;

/// A keyspace snapshot that is streamed as a backup while writes continue.
pub struct LiveBackup {
    info: BackupInfo,
    index: u64,
    /// Format version in which the backup is encoded.
    version: Version,
    /// The data to back up. It is an `Option` only so that `drop` can move it to another thread.
    snapshot: Option<KeyspaceSnapshot>,
    /// Value of the cluster's TTL clock when the snapshot was taken, in nanoseconds.
    cluster_clock_nanos: i64,
    /// Runtime that encodes the backup.
    runtime: Handle,
    _slot: OwnedSemaphorePermit,
}

pub struct BackupStream {
    chunks: mpsc::Receiver<BackupChunk>,
    ended: bool,
}

/// One chunk of an encoded backup, and a flag that is `true` for the final chunk.
type BackupChunk = (Bytes, bool);

#[derive(Debug, thiserror::Error)]
#[error("the backup was aborted")]
pub struct BackupAborted;

impl BackupStream {
    /// Returns the next chunk, `None` after the last one, or an error if the backup ended early.
    pub async fn next(&mut self) -> Option<Result<Bytes, BackupAborted>> {
        if self.ended {
            return None;
        }
        let next = self.chunks.recv().await;
        self.ended = next.as_ref().is_none_or(|(_, last)| *last);
        Some(next.map(|(chunk, _)| chunk).ok_or(BackupAborted))
    }
}

#[derive(Debug, thiserror::Error)]
enum BackupAbortReason {
    #[error("the client disconnected")]
    Disconnected,
    #[error("the client reads slower than {} KiB/s", MIN_BYTES_PER_SECOND >> 10)]
    Slow,
    #[error(transparent)]
    Failed(#[from] BackupError),
}

impl Drop for LiveBackup {
    fn drop(&mut self) {
        // Drop in the background, because the snapshot may hold the last reference to many deleted keys.
        drop_in_background(self.snapshot.take());
    }
}

#[derive(Debug, thiserror::Error)]
pub enum LiveBackupError {
    #[error(
        "{MAX_CONCURRENT_BACKUPS} backups are already running on this node; use another node or retry later"
    )]
    Busy,
    #[error(transparent)]
    Store(#[from] StoreError),
}

pub(crate) fn new_backup_semaphore() -> Arc<Semaphore> {
    Arc::new(Semaphore::new(MAX_CONCURRENT_BACKUPS))
}

impl LiveBackup {
    /// Returns the store index of the snapshot.
    pub fn index(&self) -> u64 {
        self.index
    }

    pub fn version(&self) -> Version {
        self.version
    }

    pub fn include_secret_keys(&mut self, keys: &[SecretKey]) {
        self.info.secret_keys = keys.iter().map(|key| key.0).collect();
    }

    /// Starts encoding in the background, at the rate at which the stream is read.
    pub fn into_stream(self) -> BackupStream {
        let (sender, chunks) = mpsc::channel(MAX_QUEUED_CHUNKS);
        self.runtime.clone().spawn(async move {
            if let Err(error) = self.write_to(&sender).await {
                tracing::warn!(%error, "backup aborted; the client's copy is incomplete");
            }
        });
        BackupStream { chunks, ended: false }
    }

    async fn write_to(self, sender: &mpsc::Sender<BackupChunk>) -> Result<(), BackupAbortReason> {
        let mut stall_timeout = StallTimeout::new(READER_STALL_TIMEOUT);
        let (mut writer, first) = BackupEncoder::begin(&self.info, self.version)?;
        send_chunk(sender, (first, false), &mut stall_timeout).await?;
        for record in
            self.snapshot.iter().flat_map(|snapshot| snapshot.backup_records(self.cluster_clock_nanos))
        {
            if let Some(chunk) = writer.push(&record)? {
                send_chunk(sender, (chunk, false), &mut stall_timeout).await?;
            }
        }
        send_chunk(sender, (writer.finish()?, true), &mut stall_timeout).await
    }
}

/// Queues a chunk. Fails if the reader is too slow or has disconnected.
async fn send_chunk(
    sender: &mpsc::Sender<BackupChunk>,
    chunk: BackupChunk,
    stall_timeout: &mut StallTimeout,
) -> Result<(), BackupAbortReason> {
    let (began, bytes) = (Instant::now(), chunk.0.len());
    let permit = tokio::time::timeout(stall_timeout.remaining(), sender.reserve())
        .await
        .map_err(|_| BackupAbortReason::Slow)?;
    permit.map_err(|_| BackupAbortReason::Disconnected)?.send(chunk);
    stall_timeout.record_wait(began.elapsed());
    stall_timeout.record_bytes(bytes);
    Ok(())
}

impl Store {
    /// Takes a snapshot that includes every write acknowledged before the call.
    pub async fn start_backup(&self) -> Result<LiveBackup, LiveBackupError> {
        let slot = self.backup_permits.clone().try_acquire_owned().map_err(|_| LiveBackupError::Busy)?;
        self.wait_for_consistency(Consistency::Linearizable).await?;
        let identity = self.node.identity();
        let (snapshot, clock) = {
            let replica = self.node.state().read();
            (replica.keyspace.snapshot_for_backup(), self.node.read_clock())
        };
        let info = BackupInfo {
            cluster_id: identity.cluster,
            member_id: identity.member,
            created_unix_nanos: wall_nanos(),
            version: env!("CARGO_PKG_VERSION").into(),
            secret_keys: Vec::new(),
        };
        let (index, version) = (snapshot.index(), snapshot.version());
        Ok(LiveBackup {
            info,
            index,
            version,
            snapshot: Some(snapshot),
            cluster_clock_nanos: clock,
            runtime: self.runtimes.responses.clone(),
            _slot: slot,
        })
    }

    /// Replicates one step of restoring a backup (begin, chunk, commit or abort). Returns the store index after the
    /// step. A repeated commit returns the same index as the original commit.
    ///
    /// # Errors
    /// `Refused` if the step was rejected. After `TimedOut` it is safe to retry, because all steps are idempotent.
    pub async fn propose_restore_step(&self, step: RestoreStep) -> Result<u64, StoreError> {
        if let RestoreStep::Begin { version, .. } = step
            && version <= max_supported_version()
        {
            // If the cluster version stays too low, the keyspace rejects the step and explains why.
            let _ = self.wait_for_cluster_version(version).await;
        }
        let committed = match step {
            RestoreStep::Commit { id, .. } => Some(id),
            RestoreStep::Begin { .. } | RestoreStep::Chunk { .. } | RestoreStep::Abort { .. } => None,
        };
        let step = if committed.is_some() { self.stage_live_v3_auth(step).await? } else { step };
        let ProposalResult { index, .. } = self.propose(Command::Restore(step)).await?;
        let restored = self.node.state().read().keyspace.restored();
        Ok(restored
            .filter(|restored| Some(restored.id) == committed)
            .map_or(index, |restored| restored.index))
    }

    /// Stages the v3 users and roles that must survive a restore. Returns the step to propose instead of `commit`.
    async fn stage_live_v3_auth(&self, commit: RestoreStep) -> Result<RestoreStep, StoreError> {
        self.wait_for_consistency(Consistency::Linearizable).await?;
        let chunk = self.node.state().read().keyspace.v3_auth_restore_chunk(&commit);
        if let Some(chunk) = chunk {
            self.propose(Command::Restore(chunk)).await?;
        }
        Ok(self.node.state().read().keyspace.commit_with_v3_auth_chunk(&commit).unwrap_or(commit))
    }
}
