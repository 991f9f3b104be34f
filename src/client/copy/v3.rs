//! Copies and mirrors a range of v3 keys.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};

use futures_util::{StreamExt, TryStreamExt, stream};

use muster_proto::{
    Bytes, DeleteRangeRequest, EventType, KeyValue, LeaseGrantRequest, LeaseKeepAliveRequest,
    LeaseTimeToLiveRequest, PutRequest, RangeRequest, RequestOp, TxnOperation, TxnRequest, V3Error,
    WatchCreateRequest,
};

use super::CopyError;
use crate::{V3Client, V3ClientError};

/// Number of keys per range request. At etcd's default limit of 1.5 MiB per value, a response is about 400 MB.
const KEYS_PER_PAGE: i64 = 256;
const MAX_CONCURRENT_WRITES: usize = 32;

/// A first key and a `range_end`.
type KeyRange = (Bytes, Bytes);

/// Reads the keys of a range in pages, all at the revision of the first page.
struct PagedRangeReader<'a> {
    client: &'a V3Client,
    request: RangeRequest,
    has_more: bool,
}

impl<'a> PagedRangeReader<'a> {
    fn new(client: &'a V3Client, (key, range_end): KeyRange) -> Self {
        Self {
            client,
            request: RangeRequest { key, range_end, limit: KEYS_PER_PAGE, ..Default::default() },
            has_more: true,
        }
    }

    async fn next(&mut self) -> Result<Option<Vec<KeyValue>>, V3ClientError> {
        if !self.has_more {
            return Ok(None);
        }
        let page = self.client.call(self.request.clone()).await?;
        if self.request.revision == 0 {
            self.request.revision = page.header.as_ref().map_or(0, |header| header.revision);
        }
        self.has_more = page.more && !page.kvs.is_empty();
        if let Some(last) = page.kvs.last() {
            self.request.key = [&last.key[..], b"\0"].concat().into();
        }
        Ok(Some(page.kvs))
    }
}

async fn put_all(client: &V3Client, requests: Vec<PutRequest>) -> Result<(), CopyError> {
    let put = |request: PutRequest| async move {
        let (key, has_lease) = (request.key.clone(), request.lease != 0);
        match client.call(request).await {
            // The key's lease has just expired, so the key need not be copied.
            Err(error) if has_lease && error.is(&V3Error::LeaseNotFound) => Ok(()),
            outcome => outcome.map(drop).map_err(|error| write_error(&key, &error)),
        }
    };
    stream::iter(requests).map(Ok).try_for_each_concurrent(MAX_CONCURRENT_WRITES, put).await
}

fn write_error(key: &[u8], error: &V3ClientError) -> CopyError {
    CopyError::Write { key: String::from_utf8_lossy(key).into(), reason: error.to_string() }
}

pub struct CopiedKeys {
    pub keys: usize,
    pub leases: usize,
    /// The source's revision at which the keys were read.
    pub revision: i64,
    /// Keys of locks and elections that only the destination has, such as those released since an earlier copy.
    pub extra_contenders: Vec<Bytes>,
}

/// Copies the keys of `range` and their leases. The keys of a lock or an election keep their order.
pub async fn copy_range(
    source: &V3Client,
    destination: &V3Client,
    range: KeyRange,
) -> Result<CopiedKeys, CopyError> {
    let mut pages = PagedRangeReader::new(source, range.clone());
    let (mut is_alive, mut keys, mut contenders) = (BTreeMap::new(), 0, Vec::new());
    let mut ensure_lease = async |lease: i64| {
        if lease != 0 && !is_alive.contains_key(&lease) {
            is_alive.insert(lease, copy_lease(source, destination, lease).await?);
        }
        Ok::<_, CopyError>(is_alive.get(&lease) != Some(&false))
    };
    while let Some(page) = pages.next().await.map_err(CopyError::Read)? {
        let mut requests = Vec::new();
        for KeyValue { key, value, lease, create_revision, .. } in page {
            if let Some(name) = lock_name(&key, lease) {
                // Copy the bytes, which would otherwise keep the whole page in memory.
                let (key, value) = (Bytes::copy_from_slice(&key), Bytes::copy_from_slice(&value));
                contenders.push((
                    create_revision,
                    name,
                    PutRequest { key, value, lease, ..PutRequest::default() },
                ));
            } else if ensure_lease(lease).await? {
                requests.push(PutRequest { key, value, lease, ..PutRequest::default() });
            }
        }
        keys += requests.len();
        put_all(destination, requests).await?;
    }
    let copied = contenders.iter().map(|(.., request)| request.key.clone()).collect();
    contenders.sort_by_key(|(create_revision, ..)| *create_revision);
    let mut newest_by_lock = BTreeMap::new();
    for (_, name, request) in contenders {
        if !ensure_lease(request.lease).await? {
            continue;
        }
        let newest = newest_by_lock.entry(name).or_insert(0);
        match put_created_after(destination, &request, *newest).await {
            Ok(created) => (*newest, keys) = (created, keys + 1),
            Err(error) if error.is(&V3Error::LeaseNotFound) => {}
            Err(error) => return Err(write_error(&request.key, &error)),
        }
    }
    let (leases, revision) =
        (is_alive.values().filter(|is_alive| **is_alive).count(), pages.request.revision);
    Ok(CopiedKeys {
        keys,
        leases,
        revision,
        extra_contenders: other_contenders(destination, range, &copied).await?,
    })
}

/// Returns the keys of locks and elections in `range` that are not among `copied`. A user who may only write sees none.
async fn other_contenders(
    destination: &V3Client,
    range: KeyRange,
    copied: &BTreeSet<Bytes>,
) -> Result<Vec<Bytes>, CopyError> {
    let (mut pages, mut others) = (PagedRangeReader::new(destination, range), Vec::new());
    pages.request.keys_only = true;
    loop {
        let page = match pages.next().await {
            Ok(Some(page)) => page,
            Err(error) if !error.is(&V3Error::PermissionDenied) => return Err(CopyError::ReadBack(error)),
            Ok(None) | Err(_) => return Ok(others),
        };
        let contenders = page.into_iter().filter(|pair| lock_name(&pair.key, pair.lease).is_some());
        others.extend(contenders.map(|pair| pair.key).filter(|key| !copied.contains(key)));
    }
}

/// Returns what precedes the lease's id in `key`, if the key ends with that id like a contender for a lock or an election.
fn lock_name(key: &[u8], lease: i64) -> Option<Vec<u8>> {
    if lease == 0 {
        return None;
    }
    let sign = if lease < 0 { "-" } else { "" };
    let ids = [format!("{sign}{:x}", lease.unsigned_abs()), lease.to_string()];
    ids.iter().find_map(|id| key.strip_suffix(id.as_bytes())).map(Vec::from)
}

/// Writes a key so that its create revision is not below `revision`, and returns that create revision.
async fn put_created_after(
    client: &V3Client,
    request: &PutRequest,
    revision: i64,
) -> Result<i64, V3ClientError> {
    loop {
        let response = match client.call(PutRequest { prev_kv: true, ..request.clone() }).await {
            // `prev_kv` needs the right to read. Without it, a key keeps its place from an earlier copy.
            Err(error) if error.is(&V3Error::PermissionDenied) => client.call(request.clone()).await?,
            outcome => outcome?,
        };
        match response.prev_kv {
            None => return Ok(response.header.map_or(0, |header| header.revision)),
            Some(previous) if previous.create_revision >= revision => return Ok(previous.create_revision),
            // The contender has queued again since an earlier copy.
            Some(_) => {
                client.call(DeleteRangeRequest { key: request.key.clone(), ..Default::default() }).await?
            }
        };
    }
}

/// Recreates a source lease at the destination with the same id and its full TTL, so that its holder can renew it
/// there. Returns `false` if the lease has expired at the source.
async fn copy_lease(source: &V3Client, destination: &V3Client, id: i64) -> Result<bool, CopyError> {
    let lease = source.call(LeaseTimeToLiveRequest { id, keys: false }).await.map_err(CopyError::Read)?;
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
    outcome.map(|()| true).map_err(|error| CopyError::Grant(id, error))
}

pub struct RangeMirror<'a> {
    pub source: &'a V3Client,
    pub destination: &'a V3Client,
    pub range: KeyRange,
    /// Returns a key's name at the destination.
    pub rename: &'a dyn Fn(&[u8]) -> Bytes,
    pub start_revision: i64,
    /// Limit on the operations of a transaction; not zero.
    pub max_operations: usize,
    /// Number of writes so far.
    pub total: Cell<usize>,
}

impl RangeMirror<'_> {
    /// Copies the keys, then replays each later revision at the destination as one transaction (several if it is too
    /// large). Leases are not copied; when a key expires at the source, its deletion is mirrored.
    pub async fn run(&self) -> Result<(), CopyError> {
        let Self { source, destination, rename, total, .. } = self;
        let put = |pair: &KeyValue| PutRequest {
            key: rename(&pair.key),
            value: pair.value.clone(),
            ..Default::default()
        };
        let mut start_revision = self.start_revision;
        // As in etcdctl, `--rev 1` also starts with a full copy.
        if start_revision <= 1 {
            let mut pages = PagedRangeReader::new(source, self.range.clone());
            while let Some(page) = pages.next().await.map_err(CopyError::Read)? {
                put_all(destination, page.iter().map(put).collect()).await?;
                total.set(total.get() + page.len());
            }
            start_revision = pages.request.revision + 1;
        }
        let (key, range_end) = self.range.clone();
        let mut watch =
            source.watch(WatchCreateRequest { key, range_end, start_revision, ..Default::default() });
        loop {
            let response = match watch.next().await {
                Err(error) if error.is_unavailable() => continue,
                outcome => outcome.map_err(CopyError::Replay)?,
            };
            let changes: Vec<_> =
                response.events.iter().filter_map(|event| Some((event.kind(), event.kv.as_ref()?))).collect();
            let revisions = changes.chunk_by(|(_, one), (_, other)| one.mod_revision == other.mod_revision);
            for batch in revisions.flat_map(|changes| changes.chunks(self.max_operations)) {
                let operations = batch.iter().map(|(kind, pair)| match kind {
                    EventType::Put => TxnOperation::Put(put(pair)),
                    EventType::Delete => TxnOperation::DeleteRange(DeleteRangeRequest {
                        key: rename(&pair.key),
                        ..Default::default()
                    }),
                });
                let success = operations.map(|operation| RequestOp { request: Some(operation) }).collect();
                let request = TxnRequest { success, ..TxnRequest::default() };
                destination.call(request).await.map_err(CopyError::Replay)?;
                total.set(total.get() + batch.len());
            }
        }
    }
}
