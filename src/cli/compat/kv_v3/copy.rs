//! `copy` and `make-mirror`, which copy keys from one store to another.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};

use muster_client::{V3Client, V3ClientError};
use muster_proto::{
    Bytes, DeleteRangeRequest, EventType, KeyValue, LeaseGrantRequest, LeaseKeepAliveRequest,
    LeaseTimeToLiveRequest, PutRequest, RangeRequest, RequestOp, TxnOperation, TxnRequest, V3Error,
    WatchCreateRequest,
};

use super::arguments::{V3CommandArgs, lossy_text};
use super::context::{V3Context, header_revision, settings_from_flags};
use super::keys::prefix_range;
use super::output::{bad_arguments, print_json};
use crate::Failure;

/// Number of keys per range request. At etcd's default limit of 1.5 MiB per value, a response is about 400 MB.
const KEYS_PER_PAGE: i64 = 256;
const MAX_CONCURRENT_WRITES: usize = 32;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(30);

/// Reads the keys with a prefix in pages, all at the revision of the first page.
struct PagedRangeReader<'a> {
    client: &'a V3Client,
    request: RangeRequest,
    has_more: bool,
}

impl<'a> PagedRangeReader<'a> {
    fn new(client: &'a V3Client, prefix: &[u8]) -> Self {
        let (key, range_end) = prefix_range(prefix);
        Self {
            client,
            request: RangeRequest { key, range_end, limit: KEYS_PER_PAGE, ..Default::default() },
            has_more: true,
        }
    }

    async fn next(&mut self) -> Result<Option<Vec<KeyValue>>, Failure> {
        if !self.has_more {
            return Ok(None);
        }
        let page = self.client.call(self.request.clone()).await.map_err(source_read_failure)?;
        if self.request.revision == 0 {
            self.request.revision = header_revision(&page.header);
        }
        self.has_more = page.more && !page.kvs.is_empty();
        if let Some(last) = page.kvs.last() {
            self.request.key = [&last.key[..], b"\0"].concat().into();
        }
        Ok(Some(page.kvs))
    }
}

fn source_read_failure(error: V3ClientError) -> Failure {
    Failure::new(format!("cannot read the source store: {error}"))
}

async fn put_all(client: &V3Client, requests: Vec<PutRequest>) -> Result<(), Failure> {
    let put = |request: PutRequest| async move {
        let (key, has_lease) = (request.key.clone(), request.lease != 0);
        match client.call(request).await {
            // The key's lease has just expired, so the key need not be copied.
            Err(error) if has_lease && error.is(&V3Error::LeaseNotFound) => Ok(()),
            outcome => outcome
                .map(drop)
                .map_err(|error| Failure::new(format!("cannot write {}: {error}", lossy_text(&key)))),
        }
    };
    stream::iter(requests).map(Ok).try_for_each_concurrent(MAX_CONCURRENT_WRITES, put).await
}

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
    let mut pages = PagedRangeReader::new(source, prefix);
    let (mut is_alive, mut keys) = (BTreeMap::new(), 0);
    while let Some(page) = pages.next().await? {
        let mut requests = Vec::new();
        for KeyValue { key, value, lease, .. } in page {
            if lease != 0 && !is_alive.contains_key(&lease) {
                is_alive.insert(lease, copy_lease(source, destination, lease).await?);
            }
            if is_alive.get(&lease) != Some(&false) {
                requests.push(PutRequest { key, value, lease, ..PutRequest::default() });
            }
        }
        keys += requests.len();
        put_all(destination, requests).await?;
    }
    let (leases, revision) =
        (is_alive.values().filter(|is_alive| **is_alive).count(), pages.request.revision);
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

/// Recreates a source lease at the destination with the same id and its full TTL, so that its holder can renew it
/// there. Returns `false` if the lease has expired at the source.
async fn copy_lease(source: &V3Client, destination: &V3Client, id: i64) -> Result<bool, Failure> {
    let lease = source.call(LeaseTimeToLiveRequest { id, keys: false }).await.map_err(source_read_failure)?;
    if lease.ttl < 0 {
        return Ok(false);
    }
    let outcome = match destination.call_idempotent(LeaseGrantRequest { id, ttl: lease.granted_ttl }).await {
        // An earlier copy created this lease. Renew it, because its holder renews it only at the source.
        Err(error) if error.is(&V3Error::LeaseExists) => {
            destination.call(LeaseKeepAliveRequest { id }).await.map(drop)
        }
        outcome => outcome.map(drop),
    };
    outcome.map(|()| true).map_err(|error| Failure::new(format!("cannot grant lease {id:x}: {error}")))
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
    let total = Cell::new(0);
    let mut mirroring = Box::pin(mirror_keys(args, context, &destination, prefix.as_bytes(), rename, &total));
    loop {
        match tokio::time::timeout(PROGRESS_INTERVAL, &mut mirroring).await {
            Ok(outcome) => return outcome,
            Err(_) => outln!("{}", total.get()),
        }
    }
}

/// Copies the keys, then replays each later revision at the destination as one transaction (several if it is too
/// large). Leases are not copied; when a key expires at the source, its deletion is mirrored.
async fn mirror_keys(
    args: &V3CommandArgs,
    context: &V3Context,
    destination: &V3Client,
    prefix: &[u8],
    rename: impl Fn(&[u8]) -> Bytes,
    total: &Cell<usize>,
) -> Result<(), Failure> {
    let put = |pair: &KeyValue| PutRequest {
        key: rename(&pair.key),
        value: pair.value.clone(),
        ..Default::default()
    };
    let max_operations = match args.unsigned_flag_value("max-txn-ops")? {
        0 => usize::MAX,
        count => count,
    };
    let mut start_revision = args.integer_flag_value("rev");
    // As in etcdctl, `--rev 1` also starts with a full copy.
    if start_revision <= 1 {
        let mut pages = PagedRangeReader::new(&context.client, prefix);
        while let Some(page) = pages.next().await? {
            put_all(destination, page.iter().map(put).collect()).await?;
            total.set(total.get() + page.len());
        }
        start_revision = pages.request.revision + 1;
    }
    let (key, range_end) = prefix_range(prefix);
    let mut watch =
        context.client.watch(WatchCreateRequest { key, range_end, start_revision, ..Default::default() });
    loop {
        let response = match watch.next().await {
            Err(error) if error.is_unavailable() => continue,
            outcome => outcome.map_err(|error| context.to_failure(&error))?,
        };
        let changes: Vec<_> =
            response.events.iter().filter_map(|event| Some((event.kind(), event.kv.as_ref()?))).collect();
        let revisions = changes.chunk_by(|(_, one), (_, other)| one.mod_revision == other.mod_revision);
        for batch in revisions.flat_map(|changes| changes.chunks(max_operations)) {
            let operations = batch.iter().map(|(kind, pair)| match kind {
                EventType::Put => TxnOperation::Put(put(pair)),
                EventType::Delete => TxnOperation::DeleteRange(DeleteRangeRequest {
                    key: rename(&pair.key),
                    ..Default::default()
                }),
            });
            let success = operations.map(|operation| RequestOp { request: Some(operation) }).collect();
            let request = TxnRequest { success, ..TxnRequest::default() };
            destination.call(request).await.map_err(|error| context.to_failure(&error))?;
            total.set(total.get() + batch.len());
        }
    }
}
