//! Restores a backup into the running cluster.

use std::io::{IsTerminal, Read};
use std::path::Path;

use serde::Serialize;
use tokio_util::bytes::Bytes;

use muster_base::util::text::to_hex;
use muster_client::{BackupTransferError, Client, RestoreUpload};
use muster_store::backup::file::open_backup;
use muster_store::{BackupReader, BackupSummary, V3Counts};

use super::super::backup::{
    ProgressLine, display_name, render_key_count, render_summary, render_v3_counts, verify_backup_file,
};
use super::secrets::restore_secrets;
use super::warnings::warn_of_open_apis;
use crate::terminal::password::read_line;
use crate::{Context, Failure, Format, block_on};

const READ_BUFFER_BYTES: usize = 1 << 20;

#[derive(Serialize)]
struct RestoreResultJson {
    index: u64,
    keys: u64,
    directories: u64,
    sha256: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    v3: Option<V3Counts>,
}

pub(super) fn run(path: &Path, is_confirmed: bool, context: &Context) -> Result<(), Failure> {
    let client = Client::new(&context.client_settings()?)?;
    let summary = verify_backup_file(path)?;
    if !is_confirmed {
        confirm_restore(path, &summary, &client)?;
    }
    let (index, secrets) = block_on(async {
        let index = upload_and_commit(path, &summary, &client).await?;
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
            };
            jsonln!(serde_json::to_string(&document)?);
        }
        Format::Simple | Format::Extended => {
            outln!("Restored: {}\nIndex: {index}\nSHA-256: {sha256}", render_key_count(&summary));
            out!("{}", render_v3_counts(&summary));
        }
    }
    secrets
}

/// Prompts for confirmation. Fails if standard input is not a terminal.
fn confirm_restore(path: &Path, summary: &BackupSummary, client: &Client) -> Result<(), Failure> {
    if !std::io::stdin().is_terminal() {
        return Err(Failure::usage("a restore replaces all keys of the cluster: pass --yes to confirm"));
    }
    let endpoints: Vec<String> = client.endpoints().iter().map(ToString::to_string).collect();
    err!("{}", render_summary(path, summary, Format::Extended)?);
    err!("Replace ALL keys of the cluster at {} with this backup? Type yes: ", endpoints.join(","));
    let answer = read_line()?;
    if answer.trim() == "yes" { Ok(()) } else { Err(Failure::new("restore cancelled; nothing was changed")) }
}

async fn upload_and_commit(path: &Path, summary: &BackupSummary, client: &Client) -> Result<u64, Failure> {
    let mut upload = client.prepare_restore();
    upload.begin(&summary.required_version.to_string()).await.map_err(|e| restore_aborted_error(&e))?;
    if let Err(failure) = upload_chunks(path, &mut upload).await {
        upload.abort().await;
        return Err(failure);
    }
    // Send the checksum computed when the file was verified, so that the store rejects a file that has changed since.
    upload.commit(&summary.chunks_checksum).await.map_err(|error| match &error {
        BackupTransferError::Client(_) => Failure::new(format!(
            "the keys may or may not have been replaced: {error}; check the keys, or repeat the restore"
        )),
        BackupTransferError::Refused(_)
        | BackupTransferError::Unsupported(_)
        | BackupTransferError::Interrupted(_) => restore_aborted_error(&error),
    })
}

async fn upload_chunks(path: &Path, upload: &mut RestoreUpload) -> Result<(), Failure> {
    let corruption_error = |e| Failure::new(format!("{}: {e}; nothing was changed", display_name(path)));
    let mut input = open_backup(path)?;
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
    reader.finish().map_err(corruption_error).map(drop)
}

fn restore_aborted_error(error: &BackupTransferError) -> Failure {
    Failure::new(format!("{error}; nothing was changed"))
}
