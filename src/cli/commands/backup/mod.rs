//! `muster backup`: writes all keys to a file, or verifies such a file.

mod file;
mod summary;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use muster_base::util::limited_read::{self, MAX_SMALL_FILE_BYTES};
use muster_client::{BackupDownload, BackupTransferError, Client};
use muster_config::StoreFragment;
use muster_enrollment::EnrollmentDir;
use muster_setup::remote::access::RequiredAccess;
use muster_store::backup::file::open_backup;
use muster_store::{
    self as store, BackupError, BackupReader, BackupSummary, KeyCounts, OfflineBackupError, read_backup,
};
use muster_trust::secret_key::SecretKey;

use crate::terminal::say;
use crate::{Context, Failure, block_on};

pub(crate) use file::{BackupTarget, display_name};
pub(crate) use summary::{render_key_count, render_summary, render_v3_counts};

/// Back up all keys of the running cluster to a file, or verify a backup.
///
/// The backup is a consistent snapshot that includes every change acknowledged before the command started. It holds
/// values, TTLs and indexes. It is verified while it is written to FILE.part, and renamed to FILE when complete.
#[derive(clap::Args, Debug)]
#[command(override_usage = "muster backup [OPTIONS] <FILE>\n       muster backup [OPTIONS] --verify <FILE>")]
pub(crate) struct Args {
    /// Output file; - for standard output
    #[arg(value_name = "FILE", required_unless_present = "verify")]
    file: Option<PathBuf>,

    /// Replace FILE if it exists
    #[arg(long)]
    force: bool,

    /// Omit the key of the secrets; only a cluster that has the key can then read them
    #[arg(long)]
    no_secret_key: bool,

    /// Omit the key of the secrets if a TPM seals it on this machine
    #[arg(long, conflicts_with = "no_secret_key")]
    keep_sealed: bool,

    /// Read a stopped node's data directory instead of contacting a server; the disk may be full or read-only
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,

    /// Verify this backup offline and print its summary
    #[arg(long, value_name = "FILE", conflicts_with_all = ["file", "force", "data_dir", "no_secret_key", "keep_sealed"])]
    verify: Option<PathBuf>,
}

pub(crate) fn run(args: Args, context: &Context) -> Result<(), Failure> {
    if let Some(path) = args.verify {
        let summary = verify_backup_file(&path)?;
        say::print_formatted(context.output, &render_summary(&path, &summary, context.output)?)?;
        return Ok(());
    }
    let path = args.file.ok_or_else(|| Failure::usage("missing output file for the backup"))?;
    let with_key =
        !(args.no_secret_key || args.keep_sealed && EnrollmentDir::system()?.is_key_sealed_by_tpm()?);
    let target = BackupTarget::open(&path, args.force)?;
    let on_stdout = target.is_stdout();
    let summary = fill(target, with_key, |target| match &args.data_dir {
        Some(directory) => {
            let keys = if with_key { local_secret_keys(context) } else { Vec::new() };
            write_backup_from_data_dir(directory, &keys, |chunk| target.write(chunk))
        }
        None => download(context, target, with_key),
    })?;
    let text = render_summary(&path, &summary, context.output)?;
    if on_stdout {
        err!("{text}");
    } else {
        say::print_formatted(context.output, &text)?;
    }
    Ok(())
}

/// Writes a backup of the running cluster to the new file `path`.
pub(crate) fn back_up_cluster(path: &Path, context: &Context) -> Result<(), Failure> {
    fill(BackupTarget::open(path, false)?, true, |target| download(context, target, true)).map(drop)
}

/// Lets `write` fill `target`, which appears only if that succeeds.
fn fill(
    mut target: BackupTarget,
    wants_secret_key: bool,
    write: impl FnOnce(&mut BackupTarget) -> Result<BackupSummary, Failure>,
) -> Result<BackupSummary, Failure> {
    let summary = write(&mut target).inspect_err(|_| target.discard())?;
    target.finish()?;
    if summary.has_secrets && summary.info.secret_keys.is_empty() && wants_secret_key {
        return Err(Failure::new(
            "the backup was written without the key of the secrets, which was not available, so no other cluster can read \
             them; --no-secret-key accepts that, see `muster help secrets`",
        ));
    }
    Ok(summary)
}

/// Returns the keys for secrets that this user can read on this member. The caller fails if a needed one is missing.
fn local_secret_keys(context: &Context) -> Vec<SecretKey> {
    let file = context.section::<StoreFragment>().ok().and_then(|store| store.secret_key_file);
    let configured = file
        .and_then(|path| SecretKey::from_file_content(&limited_read::file(path, MAX_SMALL_FILE_BYTES).ok()?));
    let ca_keys = EnrollmentDir::system().and_then(|directory| directory.load_ca_keys()).unwrap_or_default();
    configured.into_iter().chain(ca_keys.iter().filter_map(SecretKey::from_ca_key)).collect()
}

/// Reads and validates a whole backup file.
pub fn verify_backup_file(path: &Path) -> Result<BackupSummary, Failure> {
    let mut input = open_backup(path)?;
    let mut progress = ProgressLine::new("checked");
    let mut bytes = 0;
    read_backup::<OfflineBackupError>(&mut input, |chunk| {
        bytes += chunk.len() as u64;
        progress.show(bytes, None);
        Ok(())
    })
    .map_err(|error| Failure::new(format!("{}: {error}", display_name(path))))
}

fn download(
    context: &Context,
    target: &mut BackupTarget,
    with_secret_key: bool,
) -> Result<BackupSummary, Failure> {
    let client = Client::new(&context.client_settings_for(RequiredAccess::Root)?)?;
    block_on(download_with_failover(&client, target, with_secret_key))
}

/// Tries the endpoints in turn until one sends a complete, valid backup.
async fn download_with_failover(
    client: &Client,
    target: &mut BackupTarget,
    with_secret_key: bool,
) -> Result<BackupSummary, Failure> {
    let max_attempts = client.endpoints().len();
    let mut attempts = 0;
    loop {
        let mut download = client.download_backup(with_secret_key).await?;
        attempts += 1;
        let failure = match receive_backup(&mut download, target).await? {
            Ok(summary) => return Ok(summary),
            Err(failure) => failure,
        };
        download.mark_endpoint_failed();
        if attempts >= max_attempts || !target.truncate()? {
            return Err(failure);
        }
        errln!("muster: {}; trying another endpoint", failure.message);
    }
}

/// Downloads one backup into `target`. Returns `Ok(Err(_))` if the download was truncated or invalid, so the caller can
/// retry, and `Err(_)` for a fatal error.
async fn receive_backup(
    download: &mut BackupDownload,
    target: &mut BackupTarget,
) -> Result<Result<BackupSummary, Failure>, Failure> {
    let mut reader = BackupReader::default();
    let mut progress = ProgressLine::new("received");
    loop {
        match download.next().await {
            Ok(Some(bytes)) => {
                reader.push(&bytes);
                target.write(&bytes)?;
            }
            Ok(None) => break,
            Err(error @ BackupTransferError::Interrupted(_)) => return Ok(Err(Failure::from(error))),
            Err(error) => return Err(Failure::from(error)),
        }
        if let Err(error) = verify_available_chunks(&mut reader) {
            return Ok(Err(invalid_backup_failure(download, &error)));
        }
        let (bytes, counts) = reader.progress();
        progress.show(bytes, Some(counts));
    }
    Ok(reader.finish().map_err(|error| invalid_backup_failure(download, &error)))
}

/// Writes a backup from the data directory of a stopped node.
pub fn write_backup_from_data_dir(
    directory: &Path,
    secret_keys: &[SecretKey],
    mut write: impl FnMut(&[u8]) -> Result<(), Failure>,
) -> Result<BackupSummary, Failure> {
    let mut reader = BackupReader::default();
    store::backup_data_dir(directory, secret_keys, |chunk| {
        reader.push(chunk);
        verify_available_chunks(&mut reader)?;
        write(chunk)
    })?;
    Ok(reader.finish()?)
}

fn verify_available_chunks(reader: &mut BackupReader) -> Result<(), BackupError> {
    while reader.next_chunk()?.is_some() {}
    Ok(())
}

fn invalid_backup_failure(download: &BackupDownload, error: &BackupError) -> Failure {
    Failure::new(format!("invalid backup from {}: {error}", download.endpoint()))
}

/// Progress indicator on standard error, shown only on a terminal.
pub(crate) struct ProgressLine {
    label: &'static str,
    last_drawn: Option<Instant>,
    visible: bool,
}

impl ProgressLine {
    pub(crate) fn new(label: &'static str) -> Self {
        Self { label, last_drawn: None, visible: say::shows_progress() }
    }

    /// Updates the progress line, at most five times per second.
    pub(crate) fn show(&mut self, bytes: u64, counts: Option<KeyCounts>) {
        const REDRAW_INTERVAL: Duration = Duration::from_millis(200);
        if !self.visible || self.last_drawn.is_some_and(|drawn_at| drawn_at.elapsed() < REDRAW_INTERVAL) {
            return;
        }
        self.last_drawn = Some(Instant::now());
        let keys = counts.map_or_else(String::new, |counts| format!(", {} keys", counts.keys));
        say::erase_lines(0);
        err!("{}: {} MiB{keys}", self.label, bytes >> 20);
    }

    pub(crate) fn erase(&mut self) {
        if self.last_drawn.take().is_some() {
            say::erase_lines(0);
        }
    }
}

impl Drop for ProgressLine {
    fn drop(&mut self) {
        self.erase();
    }
}
