//! The `snapshot` commands, for snapshots of Muster and of etcd.

use std::path::{Path, PathBuf};
use std::time::Duration;

use sha2::{Digest, Sha256};

use muster_config::{StoreFragment, StoreSettings};
use muster_proto::SnapshotRequest;
use muster_store as store;
use muster_store::backup::etcd_snapshot::{EtcdSnapshot, RestoreSource, SnapshotStatus};
use muster_store::backup::file::{BackupFileError, open_backup};

use super::arguments::{V3CommandArgs, bytes_to_os_string};
use super::context::{V3Context, os_error_text};
use super::go_text;
use super::output::{
    INTERRUPTED_EXIT_STATUS, OutputFormat, ResponsePrinter, bad_arguments, json_string, print_json,
    unsupported_error,
};
use crate::Failure;
use crate::commands::backup::{BackupTarget, verify_backup_file};
use crate::commands::restore::warnings::warn_about_new_cluster;
use crate::terminal::say::{MessageStyle, print_notice};

/// Time to wait for the next chunk of a snapshot download. The request timeout applies instead if it is longer.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(60);
const SHA256_BYTES: usize = 32;

pub fn file_operand(args: &V3CommandArgs, message: &str) -> Result<PathBuf, Failure> {
    args.require_operands(1..=1, message).map(|()| bytes_to_os_string(&args.operand(0)).into())
}

pub(super) async fn save(args: &V3CommandArgs, context: &V3Context) -> Result<(), Failure> {
    let path = file_operand(args, "snapshot save expects one argument")?;
    if context.is_etcdctl() && context.endpoints.len() > 1 {
        let names: Vec<&str> = context.endpoints.iter().map(|(name, _)| name.as_str()).collect();
        let message =
            format!("snapshot must be requested to one selected node, not multiple [{}]", names.join(" "));
        return Err(Failure::with_code(INTERRUPTED_EXIT_STATUS, message));
    }
    let with_status = |failure: Failure| {
        if context.is_etcdctl() { Failure { code: INTERRUPTED_EXIT_STATUS, ..failure } } else { failure }
    };
    let mut target = BackupTarget::open(&path, true).map_err(with_status)?;
    if let Err(failure) = download(context, &mut target).await {
        target.discard();
        return Err(with_status(failure));
    }
    let is_stdout = target.is_stdout();
    target.finish().map_err(with_status)?;
    if !is_stdout && context.is_json_required() {
        print_json(&format!(r#"{{"file":{}}}"#, json_string(&args.operand_text(0))))?;
    } else if !is_stdout {
        outln!("Snapshot saved at {}", path.display());
    }
    Ok(())
}

/// Writes the snapshot to `target` and checks the SHA-256 at its end.
async fn download(context: &V3Context, target: &mut BackupTarget) -> Result<(), Failure> {
    let failure = |error| context.to_failure(&error);
    let mut stream = context.client.open_server_stream(SnapshotRequest {}).await.map_err(failure)?;
    let (mut hash, mut tail) = (Sha256::new(), Vec::new());
    loop {
        let next =
            tokio::time::timeout(CHUNK_TIMEOUT.max(context.settings.request_timeout), stream.next()).await;
        let next = next.map_err(|_| Failure::new("the server stopped sending the snapshot"))?;
        let Some(part) = next.map_err(failure)? else { break };
        target.write(&part.blob)?;
        tail.extend_from_slice(&part.blob);
        let hashed = tail.len().saturating_sub(SHA256_BYTES);
        hash.update(tail.drain(..hashed).as_slice());
    }
    if hash.finalize()[..] == tail {
        Ok(())
    } else {
        Err(Failure::new("the snapshot's SHA-256 does not match"))
    }
}

pub fn print_status(
    args: &V3CommandArgs,
    printer: ResponsePrinter,
    style: MessageStyle,
) -> Result<(), Failure> {
    let path = file_operand(args, "snapshot status requires exactly one argument")?;
    std::fs::metadata(&path)
        .map_err(|error| format!("stat {}: {}", path.display(), os_error_text(&error)))?;
    let SnapshotStatus { hash, revision, keys, bytes } = match EtcdSnapshot::open(&path)? {
        Some(snapshot) => snapshot.status().map_err(|error| BackupFileError::Invalid(path.clone(), error))?,
        None => backup_status(&path, style)?,
    };
    match printer.format {
        OutputFormat::Simple | OutputFormat::Table => {
            let row = vec![
                format!("{hash:x}"),
                revision.to_string(),
                keys.to_string(),
                go_text::format_size(bytes),
            ];
            printer.print_rows(&["HASH", "REVISION", "TOTAL KEYS", "TOTAL SIZE"], &[row])
        }
        OutputFormat::Json => print_json(&format!(
            r#"{{"hash":{hash},"revision":{revision},"totalKey":{keys},"totalSize":{bytes}}}"#
        )),
        OutputFormat::Fields => {
            let mut lines = printer.new_buffer();
            lines.write_field("Hash", hash);
            lines.write_field("Revision", revision);
            lines.write_field("Keys", keys);
            lines.write_field("Size", bytes);
            lines.print()
        }
        OutputFormat::Protobuf => Err(printer.format.unsupported_format_error()),
    }
}

/// Summarizes a Muster backup. The hash is the first four bytes of its SHA-256; the key count includes v2 and v3 keys.
/// The emulated programs count every stored revision of a v3 key, as they do for a snapshot of etcd.
fn backup_status(path: &Path, style: MessageStyle) -> Result<SnapshotStatus, Failure> {
    let summary = verify_backup_file(path)?;
    let [a, b, c, d, ..] = summary.sha256;
    let v3 = summary.v3.unwrap_or_default();
    let v3_keys = if style == MessageStyle::Etcdctl { v3.key_revisions } else { v3.keys };
    let (revision, keys) = (v3.revision.max(1), v3_keys + summary.counts.keys);
    Ok(SnapshotStatus { hash: u32::from_be_bytes([a, b, c, d]), revision, keys, bytes: summary.bytes })
}

pub fn reject_wal_flags(args: &V3CommandArgs) -> Result<(), Failure> {
    match ["wal-dir", "backup-wal-dir"].into_iter().find(|name| !args.string_flag_value(name).is_empty()) {
        Some(name) => Err(unsupported_error(format!("Muster has no separate WAL directory: omit --{name}"))),
        None => Ok(()),
    }
}

/// `default_bump` applies without `--bump-revision`.
pub fn restore(
    args: &V3CommandArgs,
    default_bump: u64,
    printer: ResponsePrinter,
    configured: StoreFragment,
) -> Result<(), Failure> {
    let path = file_operand(args, "snapshot restore requires exactly one argument")?;
    reject_wal_flags(args)?;
    let bump: u64 = args.unsigned_flag_value("bump-revision")?;
    if (bump > 0) != args.is_flag_enabled("mark-compacted") {
        return Err(bad_arguments("--mark-compacted required if --bump-revision > 0, and only then"));
    }
    let bump = if args.has_flag("bump-revision") { bump } else { default_bump };
    let given = |name: &str| args.has_flag(name).then(|| args.string_flag_value(name).to_string());
    let name = given("name").or(configured.name).unwrap_or_else(|| args.string_flag_value("name").into());
    let peer_urls =
        given("initial-advertise-peer-urls").map(|urls| urls.split(',').map(Into::into).collect());
    let settings = StoreSettings::try_from(StoreFragment {
        data_dir: Some(given("data-dir").unwrap_or_else(|| format!("{name}.etcd")).into()),
        name: Some(name),
        initial_advertise_peer_urls: peer_urls.or(configured.initial_advertise_peer_urls),
        initial_cluster: given("initial-cluster").or(configured.initial_cluster),
        initial_cluster_token: given("initial-cluster-token").or(configured.initial_cluster_token),
        ..StoreFragment::default()
    })
    .map_err(bad_arguments)?;
    if std::fs::read_dir(&settings.data_dir).is_ok_and(|mut entries| entries.next().is_some()) {
        return Err(Failure::new(format!("data-dir {:?} exists", settings.data_dir)));
    }
    let source = RestoreSource::open(&path, args.is_flag_enabled("skip-hash-check"), print_notice)?;
    let summary = verify_backup_file(&source.path)?;
    let restored = store::restore_data_dir(&settings, &summary, bump, &mut open_backup(&source.path)?)?;
    warn_about_new_cluster(&summary);
    let (member, cluster) = (format!("{:x}", restored.member_id), format!("{:x}", restored.cluster_id));
    let (v3, data_dir) = (summary.v3.unwrap_or_default(), settings.data_dir.display().to_string());
    let document = serde_json::json!({
        "data_dir": data_dir, "member": member, "cluster": cluster, "revision": restored.revision, "keys": v3.keys,
    });
    if printer.has_format(OutputFormat::Json) {
        return print_json(&document.to_string());
    }
    errln!(
        "Restored {} v3 keys into {data_dir} at revision {}, and added member {member} to the new cluster {cluster}",
        v3.keys,
        restored.revision
    );
    Ok(())
}
