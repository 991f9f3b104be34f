//! Restores a backup without what has happened on machines since, or must not happen again.

use std::io::Read;
use std::path::Path;
use std::time::Duration;

use tokio::time::Instant;
use tokio_util::bytes::Bytes;

use muster_client::{BackupTransferError, Client, RestoreUpload};
use muster_cluster::restore::{MERGED_DIRS, RestoreEffects, RestoreMerge, read_live_nodes};
use muster_model::records::certificate::CA_RECORD_KEY;
use muster_model::tree::StoredNodes;
use muster_model::{ASSIGNMENTS_DIR, PLACEMENTS_DIR};
use muster_store::backup::edited::{AccessReader, KeptAccess};
use muster_store::backup::edited::{EditedBackup, read_nodes};
use muster_store::backup::file::open_backup;
use muster_store::{BackupReader, BackupSummary, KeyCounts};

use crate::{SetupError, failed};

/// Time for which a restore waits for the store to answer, as each of its steps does.
const READ_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_millis(500);
const READ_BUFFER_BYTES: usize = 1 << 20;
/// Number of uploads after which a restore goes on although the scheduler keeps writing.
const MAX_UPLOADS: u32 = 4;

pub trait UploadObserver {
    /// Receives the totals of the current upload.
    fn sent(&mut self, bytes: u64, counts: KeyCounts);
}

/// A verified backup file, and the cluster that it is restored into. That is empty until [`Self::read_cluster`].
pub struct MergedBackup<'a> {
    path: &'a Path,
    summary: &'a BackupSummary,
    merge: RestoreMerge,
    revision_bump: u64,
    has_same_id: bool,
    kept_access: Option<KeptAccess>,
}

impl<'a> MergedBackup<'a> {
    pub fn new(path: &'a Path, summary: &'a BackupSummary) -> Result<Self, SetupError> {
        let backup = read_nodes(open_backup(path).map_err(failed)?, summary, &MERGED_DIRS)
            .map_err(|error| read_error(path, &error))?;
        let merge = RestoreMerge { backup, ..RestoreMerge::default() };
        Ok(Self { path, summary, merge, revision_bump: 0, has_same_id: false, kept_access: None })
    }

    /// See [`EditedBackup::with_bumped_revision`].
    pub fn with_bumped_revision(self, amount: u64) -> Self {
        Self { revision_bump: amount, ..self }
    }

    /// Returns whether the backup is of the cluster that [`Self::read_cluster`] has read, as far as its v2 keys tell.
    pub fn is_same_cluster(&self) -> bool {
        self.merge.is_same_cluster
    }

    pub fn has_same_id(&self) -> bool {
        self.has_same_id
    }

    pub async fn read_cluster(&mut self, client: &Client) -> Result<(), SetupError> {
        self.has_same_id = client.cluster_id().await == Some(self.summary.info.cluster_id);
        (self.merge.live, self.merge.live_index) = read_with_retries(client).await?;
        // A new cluster with the same URLs has the same id, but fewer writes.
        self.merge.is_same_cluster = self.has_same_id && self.merge.live_index >= self.summary.index;
        Ok(())
    }

    /// Keeps the users and roles of a cluster with v2 auth if those of the backup would open it, and returns whether
    /// it does. The store itself keeps those of v3, and all of a cluster that has its own CA.
    pub async fn keep_access_control(&mut self, client: &Client) -> Result<bool, SetupError> {
        let backup = self.summary.access;
        if backup.is_v2_enabled && !backup.has_guest_permissions
            || client.read_value(CA_RECORD_KEY).await?.is_some()
        {
            return Ok(false);
        }
        // Only a backup has the hashes of the passwords.
        let cannot = |error: &dyn std::fmt::Display| {
            failed(format!("cannot read the cluster's users and roles: {error}; nothing was changed"))
        };
        let mut download = client.download_backup(false).await.map_err(|error| cannot(&error))?;
        let mut reader = AccessReader::default();
        while let Some(bytes) = download.next().await.map_err(|error| cannot(&error))? {
            reader.push(&bytes).map_err(|error| cannot(&error))?;
        }
        self.kept_access = reader.finish(backup).map_err(|error| cannot(&error))?;
        Ok(self.kept_access.is_some())
    }

    /// Returns whether a placement, home or assignment has changed since [`Self::read_cluster`].
    async fn has_scheduler_moved_on(&self, client: &Client) -> Result<bool, SetupError> {
        let (now, _) = read_with_retries(client).await?;
        let is_decision =
            |(key, _): &(&String, _)| key.starts_with(PLACEMENTS_DIR) || key.starts_with(ASSIGNMENTS_DIR);
        Ok(now.iter().filter(is_decision).ne(self.merge.live.iter().filter(is_decision)))
    }

    pub fn effects(&self) -> RestoreEffects {
        self.merge.effects()
    }

    /// Opens the content to restore, in the format of a backup file. Returns `None` if that is the file itself.
    pub fn open_edited(&self) -> Result<Option<Box<dyn Read>>, SetupError> {
        let edits = self.merge.edits();
        if edits.is_empty() && self.revision_bump == 0 && self.kept_access.is_none() {
            return Ok(None);
        }
        let edited = EditedBackup::new(open_backup(self.path).map_err(failed)?, self.summary, edits);
        let edited = edited.map_err(|error| read_error(self.path, &error))?;
        Ok(Some(Box::new(
            edited.with_bumped_revision(self.revision_bump).with_access(self.kept_access.clone()),
        )))
    }

    /// Replaces all keys of the cluster, and returns the index of that change.
    pub async fn upload_and_commit(
        &mut self,
        client: &Client,
        observer: &mut impl UploadObserver,
    ) -> Result<u64, SetupError> {
        let mut upload = client.prepare_restore();
        let checksum = match self.upload_merged(client, observer, &mut upload).await {
            Ok(checksum) => checksum,
            Err(failure) => {
                upload.abort().await;
                return Err(failure);
            }
        };
        upload.commit(&checksum).await.map_err(|error| match &error {
            BackupTransferError::Client(_) => failed(format!(
                "the keys may or may not have been replaced: {error}; check the keys, or repeat the restore"
            )),
            BackupTransferError::Refused(_)
            | BackupTransferError::Unsupported(_)
            | BackupTransferError::Interrupted(_) => restore_aborted_error(&error),
        })
    }

    /// Stages the backup with what it keeps of the cluster, and returns the checksum to commit. The commit would undo the
    /// scheduler's decisions during the upload, so these make it begin again.
    async fn upload_merged(
        &mut self,
        client: &Client,
        observer: &mut impl UploadObserver,
        upload: &mut RestoreUpload,
    ) -> Result<[u8; 32], SetupError> {
        let (path, summary, mut count) = (self.path, self.summary, 1);
        loop {
            upload
                .begin(&summary.required_version.to_string())
                .await
                .map_err(|e| restore_aborted_error(&e))?;
            self.read_cluster(client).await?;
            let checksum = match self.open_edited()? {
                Some(mut edited) => upload_chunks(path, &mut edited, upload, observer).await?.chunks_checksum,
                // With the checksum of the verified file, the store rejects one that has changed since.
                None => upload_chunks(path, &mut open_backup(path).map_err(failed)?, upload, observer)
                    .await
                    .map(|_| summary.chunks_checksum)?,
            };
            if !self.has_scheduler_moved_on(client).await? {
                return Ok(checksum);
            } else if count == MAX_UPLOADS {
                return Err(failed(
                    "the scheduler keeps changing placements, which the restore would undo; nothing was changed",
                ));
            }
            (*upload, count) = (client.prepare_restore(), count + 1);
        }
    }
}

async fn upload_chunks(
    path: &Path,
    input: &mut dyn Read,
    upload: &mut RestoreUpload,
    observer: &mut impl UploadObserver,
) -> Result<BackupSummary, SetupError> {
    let corruption_error = |e| failed(format!("{}: {e}; nothing was changed", path.display()));
    let mut reader = BackupReader::default();
    let mut bytes = vec![0; READ_BUFFER_BYTES];
    loop {
        let length = match input.read(&mut bytes) {
            Ok(0) => break,
            Ok(length) => length,
            Err(error) => return Err(failed(format!("cannot read {}: {error}", path.display()))),
        };
        reader.push(&bytes[..length]);
        while let Some(chunk) = reader.next_chunk().map_err(corruption_error)? {
            upload.send_chunk(Bytes::clone(&chunk)).await.map_err(|e| restore_aborted_error(&e))?;
        }
        let (bytes, counts) = reader.progress();
        observer.sent(bytes, counts);
    }
    reader.finish().map_err(corruption_error)
}

fn restore_aborted_error(error: &BackupTransferError) -> SetupError {
    failed(format!("{error}; nothing was changed"))
}

async fn read_with_retries(client: &Client) -> Result<(StoredNodes, u64), SetupError> {
    let deadline = Instant::now() + READ_TIMEOUT;
    loop {
        match read_live_nodes(client).await {
            Err(error) if error.is_unavailable() && Instant::now() < deadline => {
                tokio::time::sleep(RETRY_DELAY).await
            }
            read => return read.map_err(|error| failed(format!("{error}; nothing was changed"))),
        }
    }
}

fn read_error(path: &Path, error: &std::io::Error) -> SetupError {
    failed(format!("cannot read {}: {error}; nothing was changed", path.display()))
}
