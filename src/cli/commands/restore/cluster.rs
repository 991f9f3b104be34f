//! Restores a backup into the running cluster.

use std::io::{IsTerminal, Read};
use std::path::Path;

use serde::Serialize;
use tokio_util::bytes::Bytes;

use muster_base::util::text::to_hex;
use muster_client::{BackupTransferError, Client, RestoreUpload};
use muster_cluster::restore::RestoreEffects;
use muster_format::VERSION_0_3;
use muster_store::backup::file::open_backup;
use muster_store::{BackupReader, BackupSummary, V3Counts};

use super::super::backup::{
    ProgressLine, display_name, render_key_count, render_summary, render_v3_counts, verify_backup_file,
};
use super::merged::{MergedBackup, render_effects};
use super::secrets::restore_secrets;
use super::warnings::warn_of_open_apis;
use crate::terminal::password::read_line;
use crate::{Context, Failure, Format, block_on};

const READ_BUFFER_BYTES: usize = 1 << 20;
/// Number of uploads after which a restore goes on although the scheduler keeps writing.
const MAX_UPLOADS: u32 = 4;

#[derive(Serialize)]
struct RestoreResultJson {
    index: u64,
    keys: u64,
    directories: u64,
    sha256: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    v3: Option<V3Counts>,
    units: RestoreEffects,
}

pub(super) fn run(path: &Path, is_confirmed: bool, context: &Context) -> Result<(), Failure> {
    let client = Client::new(&context.client_settings()?)?;
    let summary = verify_backup_file(path)?;
    let mut merged = MergedBackup::new(path, &summary)?;
    let (index, secrets) = block_on(async {
        if !is_confirmed {
            confirm_restore(path, &summary, &mut merged, &client).await?;
        }
        let index = upload_and_commit(path, &summary, &mut merged, &client).await?;
        if summary.required_version < VERSION_0_3
            && summary.access.is_v2_enabled
            && let Err(error) = client.extend_builtin_roles().await
        {
            errln!(
                "muster: warning: the built-in roles are those of an earlier release: {error}; run `muster role setup`"
            );
        }
        let secrets = if summary.has_secrets {
            restore_secrets(&client, path, &summary).await.map(drop)
        } else {
            Ok(())
        };
        // A cluster with its own CA keeps access control on, whatever the backup says. If in doubt, warn.
        if summary.access.is_v2_enabled || !client.is_auth_enabled().await.unwrap_or(false) {
            warn_of_open_apis(&summary);
        }
        Ok((index, secrets))
    })?;
    let counts = summary.counts;
    let sha256 = to_hex(&summary.sha256);
    match context.output {
        Format::Json => {
            let document = RestoreResultJson {
                index,
                keys: counts.keys,
                directories: counts.directories,
                sha256,
                v3: summary.v3,
                units: merged.effects(),
            };
            jsonln!(serde_json::to_string(&document)?);
        }
        Format::Simple | Format::Extended => {
            outln!("Restored: {}\nIndex: {index}\nSHA-256: {sha256}", render_key_count(&summary));
            out!("{}{}", render_v3_counts(&summary), render_effects(&merged.effects()));
        }
    }
    secrets
}

/// Prompts for confirmation. Fails if standard input is not a terminal.
async fn confirm_restore(
    path: &Path,
    summary: &BackupSummary,
    merged: &mut MergedBackup<'_>,
    client: &Client,
) -> Result<(), Failure> {
    if !std::io::stdin().is_terminal() {
        return Err(Failure::usage("a restore replaces all keys of the cluster: pass --yes to confirm"));
    }
    let endpoints: Vec<String> = client.endpoints().iter().map(ToString::to_string).collect();
    merged.read_cluster(client).await?;
    err!("{}{}", render_summary(path, summary, Format::Extended)?, render_effects(&merged.effects()));
    err!("Replace ALL keys of the cluster at {} with this backup? Type yes: ", endpoints.join(","));
    let answer = read_line()?;
    if answer.trim() == "yes" { Ok(()) } else { Err(Failure::new("restore cancelled; nothing was changed")) }
}

async fn upload_and_commit(
    path: &Path,
    summary: &BackupSummary,
    merged: &mut MergedBackup<'_>,
    client: &Client,
) -> Result<u64, Failure> {
    let mut upload = client.prepare_restore();
    let checksum = match upload_merged(path, summary, merged, client, &mut upload).await {
        Ok(checksum) => checksum,
        Err(failure) => {
            upload.abort().await;
            return Err(failure);
        }
    };
    upload.commit(&checksum).await.map_err(|error| match &error {
        BackupTransferError::Client(_) => Failure::new(format!(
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
    path: &Path,
    summary: &BackupSummary,
    merged: &mut MergedBackup<'_>,
    client: &Client,
    upload: &mut RestoreUpload,
) -> Result<[u8; 32], Failure> {
    let mut count = 1;
    loop {
        upload.begin(&summary.required_version.to_string()).await.map_err(|e| restore_aborted_error(&e))?;
        merged.read_cluster(client).await?;
        let checksum = match merged.open_edited()? {
            Some(mut edited) => upload_chunks(path, &mut edited, upload).await?.chunks_checksum,
            // With the checksum of the verified file, the store rejects one that has changed since.
            None => {
                upload_chunks(path, &mut open_backup(path)?, upload).await.map(|_| summary.chunks_checksum)?
            }
        };
        if !merged.has_scheduler_moved_on(client).await? {
            return Ok(checksum);
        } else if count == MAX_UPLOADS {
            errln!(
                "muster: warning: the scheduler is busy; the restore undoes what it has decided during the upload"
            );
            return Ok(checksum);
        }
        (*upload, count) = (client.prepare_restore(), count + 1);
    }
}

async fn upload_chunks(
    path: &Path,
    input: &mut dyn Read,
    upload: &mut RestoreUpload,
) -> Result<BackupSummary, Failure> {
    let corruption_error = |e| Failure::new(format!("{}: {e}; nothing was changed", display_name(path)));
    let mut reader = BackupReader::default();
    let mut progress = ProgressLine::new("sent");
    let mut bytes = vec![0; READ_BUFFER_BYTES];
    loop {
        let length = match input.read(&mut bytes) {
            Ok(0) => break,
            Ok(length) => length,
            Err(error) => return Err(Failure::new(format!("cannot read {}: {error}", display_name(path)))),
        };
        reader.push(&bytes[..length]);
        while let Some(chunk) = reader.next_chunk().map_err(corruption_error)? {
            upload.send_chunk(Bytes::clone(&chunk)).await.map_err(|e| restore_aborted_error(&e))?;
        }
        let (bytes, counts) = reader.progress();
        progress.show(bytes, Some(counts));
    }
    reader.finish().map_err(corruption_error)
}

fn restore_aborted_error(error: &BackupTransferError) -> Failure {
    Failure::new(format!("{error}; nothing was changed"))
}
