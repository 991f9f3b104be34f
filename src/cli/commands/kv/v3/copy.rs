//! `copy` and `make-mirror`, which copy keys from one store to another.

use std::cell::Cell;
use std::time::Duration;

use muster_client::V3Client;
use muster_client::copy::{CopiedKeys, CopyError, RangeMirror, copy_range};
use muster_proto::Bytes;

use super::arguments::V3CommandArgs;
use super::context::{V3Context, settings_from_flags};
use super::keys::prefix_range;
use super::output::{bad_arguments, print_json};
use crate::Failure;

const PROGRESS_INTERVAL: Duration = Duration::from_secs(30);

pub(super) async fn copy(args: &V3CommandArgs, context: &V3Context) -> Result<(), Failure> {
    args.require_operands(0..=1, "copy takes at most one prefix")?;
    if args.string_flag_value("from").is_empty() {
        return Err(bad_arguments("copy needs --from URLS"));
    }
    let mut source = settings_from_flags(args.string_flag_value("from"), args, "from-", context.style)?;
    source.request_timeout = context.settings.request_timeout;
    copy_keys(&V3Client::new(&source)?, &context.client, &args.operand(0), context.is_json_required()).await
}

/// Copies the keys with `prefix` and their leases, and prints a summary.
pub(crate) async fn copy_keys(
    source: &V3Client,
    destination: &V3Client,
    prefix: &[u8],
    prints_json: bool,
) -> Result<(), Failure> {
    let CopiedKeys { keys, leases, revision, extra_contenders } =
        copy_range(source, destination, prefix_range(prefix)).await?;
    for key in extra_contenders {
        errln!(
            "muster: the source lacks the lock key {}; if an earlier copy has left it here, delete it, or it blocks its lock",
            key.escape_ascii()
        );
    }
    if prints_json {
        return print_json(&format!(r#"{{"keys":{keys},"leases":{leases},"revision":{revision}}}"#));
    }
    let count = |number: usize, noun: &str| format!("{number} {noun}{}", if number == 1 { "" } else { "s" });
    outln!(
        "copied {} and {}, as of revision {revision} of the source store",
        count(keys, "key"),
        count(leases, "lease")
    );
    Ok(())
}

pub(super) async fn make_mirror(args: &V3CommandArgs, context: &V3Context) -> Result<(), Failure> {
    let destination = args.single_operand("make-mirror takes one destination argument")?;
    let (prefix, new_prefix) =
        match (args.string_flag_value("dest-prefix"), args.is_flag_enabled("no-dest-prefix")) {
            ("", false) => (args.string_flag_value("prefix"), args.string_flag_value("prefix")),
            (new_prefix @ "", true) | (new_prefix, false) => (args.string_flag_value("prefix"), new_prefix),
            _ => {
                return Err(bad_arguments(
                    "`--dest-prefix` and `--no-dest-prefix` cannot be set at the same time, choose one",
                ));
            }
        };
    let mut settings = settings_from_flags(&destination, args, "dest-", context.style)?;
    settings.request_timeout = context.settings.request_timeout;
    let destination = V3Client::new(&settings)?.with_retry_until_timeout();
    let rename = |key: &[u8]| {
        Bytes::from([new_prefix.as_bytes(), key.get(prefix.len()..).unwrap_or_default()].concat())
    };
    let mirror = RangeMirror {
        source: &context.client,
        destination: &destination,
        range: prefix_range(prefix.as_bytes()),
        rename: &rename,
        start_revision: args.integer_flag_value("rev"),
        max_operations: match args.unsigned_flag_value("max-txn-ops")? {
            0 => usize::MAX,
            count => count,
        },
        total: Cell::new(0),
    };
    let mut mirroring = Box::pin(mirror.run());
    loop {
        match tokio::time::timeout(PROGRESS_INTERVAL, &mut mirroring).await {
            Ok(Err(CopyError::Replay(error))) => return Err(context.to_failure(&error)),
            Ok(outcome) => return Ok(outcome?),
            Err(_) => outln!("{}", mirror.total.get()),
        }
    }
}
