//! Copies and mirrors a range of v3 keys.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};

use futures_util::{StreamExt, TryStreamExt, stream};

use muster_config::ClientSettings;
use muster_proto::{
    Bytes, Compare, CompareOperand, CompareResult, CompareTarget, DeleteRangeRequest, EventType, KeyValue,
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseTimeToLiveRequest, PutRequest, RangeRequest, RequestOp,
    TxnOperation, TxnRequest, V3Error, WatchCreateRequest,
};

use super::{
    CopyError, CopyFindings, Exposure, Pruner, RaiseError, is_muster_record, raise, without_credentials,
};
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
    pub findings: CopyFindings,
}

pub async fn exposure_of_range(settings: &ClientSettings, (key, range_end): KeyRange) -> Exposure {
    let Ok(client) = V3Client::new(&without_credentials(settings)) else { return Exposure::Closed };
    let request = RangeRequest { key, range_end, count_only: true, ..Default::default() };
    if client.call(request).await.is_ok() { Exposure::Open } else { Exposure::Closed }
}

#[derive(Clone, Copy)]
pub struct CopyOptions<'a> {
    pub pruner: Option<&'a Pruner>,
    /// Raise the revision even if the destination has keys that the copy does not replace.
    pub discards_history: bool,
}

/// Copies the keys of `range` and their leases. The keys of a lock or an election keep their order.
///
/// `destination` is for the store that `settings` name.
pub async fn copy_range(
    source: &V3Client,
    destination: &V3Client,
    settings: &ClientSettings,
    range: KeyRange,
    CopyOptions { pruner, discards_history }: CopyOptions<'_>,
) -> Result<CopiedKeys, CopyError> {
    let prunes = pruner.is_some();
    // Listing these first keeps `prunes` from removing what clients write during the copy.
    let uncopied = match list_keys(destination, range.clone()).await {
        // A user who may only write sees none.
        Err(error) if error.is(&V3Error::PermissionDenied) && !prunes => BTreeMap::new(),
        outcome => outcome.map_err(|error| CopyError::List(error.to_string()))?,
    };
    if prunes
        && !uncopied.is_empty()
        && list_keys(source, range.clone()).await.map_err(CopyError::Read)?.is_empty()
    {
        return Err(CopyError::EmptySource);
    }
    let is_in_use = !discards_history
        && (has_keys_outside(destination, &range).await?
            || !prunes && !uncopied.is_empty() && {
                let copied = list_keys(source, range.clone()).await.map_err(CopyError::Read)?;
                uncopied.keys().any(|key| !copied.contains_key(key))
            });
    let mut pages = PagedRangeReader::new(source, range);
    let mut next = pages.next().await.map_err(CopyError::Read)?;
    let revision = pages.request.revision;
    let raised = if is_in_use {
        Err(RaiseError::InUse)
    } else {
        raise(settings, "revision", revision.unsigned_abs()).await
    };
    let mut copy = RangeCopy {
        source,
        destination,
        uncopied,
        is_alive: BTreeMap::new(),
        contenders: Vec::new(),
        leased_directories: BTreeSet::new(),
        keys: 0,
    };
    while let Some(page) = next {
        copy.write_page(page).await?;
        next = pages.next().await.map_err(CopyError::Read)?;
    }
    copy.write_contenders().await?;
    let mut findings = CopyFindings::default();
    for (key, mod_revision) in copy.uncopied {
        findings.add_extra(&key, pruner, remove_if_unchanged(destination, &key, mod_revision)).await?;
    }
    // A higher revision does not help either: a resumed watch would replay this store's history instead of failing.
    findings.not_raised = raised.err();
    let leases = copy.is_alive.values().filter(|is_alive| **is_alive).count();
    Ok(CopiedKeys { keys: copy.keys, leases, revision, findings })
}

/// Returns whether clients have keys before or after `range`. A user who may not read those cannot raise the revision either.
async fn has_keys_outside(client: &V3Client, (start, end): &KeyRange) -> Result<bool, CopyError> {
    // As a key, this is the lowest one, and as an end it is no bound.
    let unbounded = Bytes::from_static(b"\0");
    let before = (*start != unbounded).then(|| (unbounded.clone(), start.clone()));
    for range in before.into_iter().chain((*end != unbounded).then(|| (end.clone(), unbounded.clone()))) {
        let mut pages = PagedRangeReader::new(client, range);
        pages.request.keys_only = true;
        loop {
            match pages.next().await {
                Ok(Some(page)) if page.iter().all(|pair| is_muster_record(&pair.key)) => {}
                Ok(Some(_)) => return Ok(true),
                Ok(None) => break,
                Err(error) if error.is(&V3Error::PermissionDenied) => break,
                Err(error) => return Err(CopyError::List(error.to_string())),
            }
        }
    }
    Ok(false)
}

struct RangeCopy<'a> {
    source: &'a V3Client,
    destination: &'a V3Client,
    /// The destination's keys from before the copy that have not been overwritten, each with its mod revision.
    uncopied: BTreeMap<Vec<u8>, i64>,
    /// Whether each lease that was met still exists at the source.
    is_alive: BTreeMap<i64, bool>,
    /// Keys that may queue for a lock, each with its create revision at the source and the lock's name.
    contenders: Vec<(i64, Vec<u8>, PutRequest)>,
    /// Each directory and lease of which a key has been met.
    leased_directories: BTreeSet<(Vec<u8>, i64)>,
    keys: usize,
}

impl RangeCopy<'_> {
    async fn write_page(&mut self, page: Vec<KeyValue>) -> Result<(), CopyError> {
        let mut requests = Vec::new();
        for KeyValue { key, value, lease, create_revision, .. } in page {
            if let Some(name) = self.queue_name(&key, lease) {
                // Copy the bytes, which would otherwise keep the whole page in memory.
                let (key, value) = (Bytes::copy_from_slice(&key), Bytes::copy_from_slice(&value));
                let request = PutRequest { key, value, lease, ..PutRequest::default() };
                self.contenders.push((create_revision, name, request));
            } else if self.ensure_lease(lease).await? {
                self.uncopied.remove(&key[..]);
                requests.push(PutRequest { key, value, lease, ..PutRequest::default() });
            }
        }
        self.keys += requests.len();
        put_all(self.destination, requests).await
    }

    /// Returns the name of the lock for which a key may queue. Whatever a library calls that key, each contender has one in
    /// the lock's directory, with a lease of its own. Further keys of that lease need no order, and are written faster.
    fn queue_name(&mut self, key: &[u8], lease: i64) -> Option<Vec<u8>> {
        let directory = &key[..key.iter().rposition(|byte| *byte == b'/').map_or(0, |slash| slash + 1)];
        let is_first = lease != 0 && self.leased_directories.insert((directory.into(), lease));
        lock_name(key, lease).or_else(|| is_first.then(|| directory.into()))
    }

    async fn write_contenders(&mut self) -> Result<(), CopyError> {
        self.contenders.sort_by_key(|(create_revision, ..)| *create_revision);
        let mut newest_by_lock = BTreeMap::new();
        for (_, name, request) in std::mem::take(&mut self.contenders) {
            if !self.ensure_lease(request.lease).await? {
                continue;
            }
            self.uncopied.remove(&request.key[..]);
            let newest = newest_by_lock.entry(name).or_insert(0);
            match put_created_after(self.destination, &request, *newest).await {
                Ok(created) => (*newest, self.keys) = (created, self.keys + 1),
                Err(error) if error.is(&V3Error::LeaseNotFound) => {}
                Err(error) => return Err(write_error(&request.key, &error)),
            }
        }
        Ok(())
    }

    /// Returns whether a key with `lease` can be written.
    async fn ensure_lease(&mut self, lease: i64) -> Result<bool, CopyError> {
        if lease != 0 && !self.is_alive.contains_key(&lease) {
            self.is_alive.insert(lease, copy_lease(self.source, self.destination, lease).await?);
        }
        Ok(self.is_alive.get(&lease) != Some(&false))
    }
}

/// Returns the keys of `range` with their mod revisions, apart from Muster's records.
async fn list_keys(client: &V3Client, range: KeyRange) -> Result<BTreeMap<Vec<u8>, i64>, V3ClientError> {
    let (mut pages, mut keys) = (PagedRangeReader::new(client, range), BTreeMap::new());
    pages.request.keys_only = true;
    while let Some(page) = pages.next().await? {
        let others = page.into_iter().filter(|pair| !is_muster_record(&pair.key));
        keys.extend(others.map(|pair| (pair.key.to_vec(), pair.mod_revision)));
    }
    Ok(keys)
}

/// Returns whether `key` is gone. It stays if it has been written after `mod_revision`.
async fn remove_if_unchanged(client: &V3Client, key: &[u8], mod_revision: i64) -> Result<bool, CopyError> {
    let name = Bytes::copy_from_slice(key);
    // A key that has expired since has the mod revision 0.
    let is_unchanged = Compare {
        key: name.clone(),
        target: CompareTarget::Mod.into(),
        result: CompareResult::Less.into(),
        target_union: Some(CompareOperand::ModRevision(mod_revision + 1)),
        ..Default::default()
    };
    let delete = TxnOperation::DeleteRange(DeleteRangeRequest { key: name, ..Default::default() });
    let success = vec![RequestOp { request: Some(delete) }];
    let response =
        client.call_idempotent(TxnRequest { compare: vec![is_unchanged], success, failure: Vec::new() });
    response.await.map(|response| response.succeeded).map_err(|error| write_error(key, &error))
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
    outcome.map(|()| true).map_err(|error| CopyError::Grant(id, error.into()))
}

pub struct RangeMirror<'a> {
    pub source: &'a V3Client,
    pub destination: &'a V3Client,
    pub range: KeyRange,
    /// Returns a key's name at the destination.
    pub rename: &'a dyn Fn(&[u8]) -> Bytes,
    /// Receives each key that has a lease at the source.
    pub on_leased_key: &'a dyn Fn(&[u8]),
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
        let put = |pair: &KeyValue| {
            if pair.lease != 0 {
                (self.on_leased_key)(&pair.key);
            }
            PutRequest { key: rename(&pair.key), value: pair.value.clone(), ..Default::default() }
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
