//! The queue of waiters for the Lock and Election services. It uses the same keys as etcd's client library, so clients
//! of that library can contend for the same locks.
//!
//! Each contender writes the key `NAME/LEASE`, with the lease id in hexadecimal. The key with the lowest create
//! revision holds the lock. Every other contender waits for the deletion of the key just before its own.

use muster_keyspace::v3::V3Request;
use muster_keyspace::v3::auth::RangeAccess;
use muster_proto::{
    Bytes, Code, Compare, CompareOperand, CompareResult, CompareTarget, DeleteRangeRequest, Event, EventType,
    KeyValue, LeaseGrantRequest, PutRequest, RangeRequest, RequestOp, ResponseHeader, SortOrder, SortTarget,
    TxnOperation, TxnRequest, TxnResult, V3Error, prefix_range_end,
};

use super::{kv, lease};
use crate::v3::call::V3Call;
use crate::v3::watch::KeyWatch;

/// TTL of the lease that is granted if a request names none, as in etcd.
const DEFAULT_LEASE_TTL_SECONDS: i64 = 60;

pub(crate) struct KeyQueue<'a> {
    call: &'a V3Call,
    pub prefix: Bytes,
    pub range_end: Bytes,
}

/// Key that represents one client in the queue for a lock or an election.
#[derive(Clone)]
pub(crate) struct QueueEntry {
    pub key: Bytes,
    pub lease: i64,
    pub create_revision: i64,
}

/// Guard that deletes a lock waiter's key if its call fails or is cancelled, so that later waiters are not blocked.
struct DeleteWaiterKeyOnDrop<'a>(&'a V3Call, Option<TxnRequest>);

impl Drop for DeleteWaiterKeyOnDrop<'_> {
    fn drop(&mut self) {
        let Some(deletion) = self.1.take() else { return };
        let call = self.0.clone();
        self.0.store.runtimes().clients.spawn(async move {
            if let Err(error) = call.propose(V3Request::Txn(deletion)).await {
                tracing::debug!(%error, "cannot delete a cancelled lock waiter's key; it stays until its lease ends");
            }
        });
    }
}

impl<'a> KeyQueue<'a> {
    pub(crate) fn new(call: &'a V3Call, name: &[u8]) -> Self {
        let prefix = Bytes::from([name, b"/"].concat());
        Self { call, range_end: prefix_range_end(&prefix), prefix }
    }

    /// Adds a key for `lease` to the lock's queue and waits until that key is first. If the lease already has a key in
    /// the queue, that key keeps its position. If `value` is given, it is stored in the key.
    pub(crate) async fn acquire(
        &self,
        lease: i64,
        value: Option<Bytes>,
    ) -> Result<(QueueEntry, Option<ResponseHeader>), V3Error> {
        self.authorize_read().await?;
        let has_own_lease = lease == 0;
        let lease = match lease {
            0 => {
                lease::grant(self.call, LeaseGrantRequest { ttl: DEFAULT_LEASE_TTL_SECONDS, id: 0 }).await?.id
            }
            given => given,
        };
        let sign = if lease < 0 { "-" } else { "" };
        let key = [&self.prefix, format!("{sign}{:x}", lease.unsigned_abs()).as_bytes()].concat().into();
        let (entry, revision) = self.enqueue(QueueEntry { key, lease, create_revision: 0 }, value).await?;
        // No retry can share a lease that this call has granted.
        let deletion = if has_own_lease { entry.delete_txn() } else { self.leave_txn(&entry, revision) };
        let mut cleanup = DeleteWaiterKeyOnDrop(self.call, Some(deletion));
        let header = self.wait_until_first(&entry).await?;
        cleanup.1 = None;
        Ok((entry, header))
    }

    /// Creates the key of `new`, or takes it over from an earlier call. Returns the entry and the current revision.
    async fn enqueue(&self, new: QueueEntry, value: Option<Bytes>) -> Result<(QueueEntry, i64), V3Error> {
        loop {
            let mut insertion = new.put_txn(value.clone().unwrap_or_default());
            insertion.failure = to_request_ops(TxnOperation::Range(new.range_request()));
            let response = kv::txn(self.call, insertion).await?.value;
            let existing = match response.responses.first().and_then(|op| op.response.as_ref()) {
                Some(TxnResult::Range(range)) => range.kvs.first(),
                _ => None,
            };
            let Some(existing) = existing else {
                let revision = header_revision(&response.header);
                return Ok((QueueEntry { create_revision: revision, ..new }, revision));
            };
            let entry = QueueEntry { create_revision: existing.create_revision, ..new.clone() };
            // Writing the key again disables the earlier call's `leave_txn`. A holder's key needs no such write.
            let takeover = match value.clone().filter(|value| *value != existing.value) {
                Some(value) => entry.put_txn(value),
                None => self.only_while_waiting(&entry, entry.put_txn(existing.value.clone())),
            };
            let response = kv::txn(self.call, takeover).await?.value;
            if response.succeeded {
                return Ok((entry, header_revision(&response.header)));
            }
        }
    }

    /// Returns the transaction that removes the key of an abandoned call, which joined the queue at `revision`.
    ///
    /// A retry with the same lease shares the key. The key therefore stays if a later call has written it, and also if
    /// it is first, because another member may have granted the lock to the retry.
    fn leave_txn(&self, entry: &QueueEntry, revision: i64) -> TxnRequest {
        let mut deletion = self.only_while_waiting(entry, entry.delete_txn());
        deletion.compare.push(Compare {
            result: CompareResult::Less.into(),
            target: CompareTarget::Mod.into(),
            key: entry.key.clone(),
            range_end: Bytes::new(),
            target_union: Some(CompareOperand::ModRevision(revision + 1)),
        });
        deletion
    }

    /// Makes `txn` skip its success operations if `entry` is first in the queue.
    fn only_while_waiting(&self, entry: &QueueEntry, txn: TxnRequest) -> TxnRequest {
        let is_first = Compare {
            result: CompareResult::Greater.into(),
            target: CompareTarget::Create.into(),
            key: self.prefix.clone(),
            range_end: self.range_end.clone(),
            target_union: Some(CompareOperand::CreateRevision(entry.create_revision - 1)),
        };
        let nested = TxnRequest { compare: vec![is_first], success: Vec::new(), failure: txn.success };
        TxnRequest { success: to_request_ops(TxnOperation::Txn(nested)), ..txn }
    }

    async fn wait_until_first(&self, entry: &QueueEntry) -> Result<Option<ResponseHeader>, V3Error> {
        loop {
            // Read this contender's key and its predecessor in one request, so that both are from the same revision.
            let mut request = self.range_by_create_revision(SortOrder::Descend, 2);
            request.max_create_revision = entry.create_revision;
            let mut response =
                kv::range(self.call, RangeRequest { keys_only: true, ..request }).await?.value.to_response();
            response.kvs.retain(|kv| kv.create_revision < entry.create_revision || kv.key == entry.key);
            if !response.kvs.iter().any(|kv| kv.key == entry.key) {
                return Err(V3Error::Other(Code::Unknown, "mutex: session is expired".into()));
            }
            let Some(predecessor) = response.kvs.iter().find(|kv| kv.key != entry.key) else {
                return Ok(response.header);
            };
            let since = header_revision(&response.header);
            tokio::select! {
                deleted = self.wait_for_deletion(&predecessor.key, since) => deleted?,
                deleted = self.wait_for_deletion(&entry.key, since) => deleted?,
            }
        }
    }

    /// Waits until `key` is deleted. Also returns if `revision` is compacted, so that the caller reads the queue again.
    async fn wait_for_deletion(&self, key: &Bytes, revision: i64) -> Result<(), V3Error> {
        let waiting = async {
            let mut watch = KeyWatch::new(self.call, key.clone(), Bytes::new(), revision + 1)?;
            while !watch.next().await?.iter().any(is_deletion) {}
            Ok(())
        };
        match waiting.await {
            Err(V3Error::Compacted) => Ok(()),
            other => other,
        }
    }

    /// Returns the key that holds the lock, if any.
    pub(crate) async fn first(&self) -> Result<(Option<KeyValue>, Option<ResponseHeader>), V3Error> {
        let mut response = kv::range(self.call, self.range_by_create_revision(SortOrder::Ascend, 1))
            .await?
            .value
            .to_response();
        Ok((response.kvs.pop(), response.header))
    }

    pub(crate) async fn authorize_read(&self) -> Result<(), V3Error> {
        let (prefix, range_end) = (&self.prefix, &self.range_end);
        self.call.authorize(|rights| rights.check_range(RangeAccess::Read, prefix, range_end)).await.map(drop)
    }

    fn range_by_create_revision(&self, order: SortOrder, limit: i64) -> RangeRequest {
        RangeRequest {
            key: self.prefix.clone(),
            range_end: self.range_end.clone(),
            limit,
            sort_order: order.into(),
            sort_target: SortTarget::Create.into(),
            ..Default::default()
        }
    }
}

impl QueueEntry {
    /// Returns a transaction that writes `value` to this entry's key, if the key's create revision is unchanged.
    pub(crate) fn put_txn(&self, value: Bytes) -> TxnRequest {
        let put = PutRequest { key: self.key.clone(), value, lease: self.lease, ..Default::default() };
        self.txn_if_unchanged(TxnOperation::Put(put))
    }

    /// Returns a transaction that deletes this entry's key, if the key's create revision is unchanged.
    pub(crate) fn delete_txn(&self) -> TxnRequest {
        self.txn_if_unchanged(TxnOperation::DeleteRange(DeleteRangeRequest {
            key: self.key.clone(),
            ..Default::default()
        }))
    }

    fn range_request(&self) -> RangeRequest {
        RangeRequest { key: self.key.clone(), ..Default::default() }
    }

    fn txn_if_unchanged(&self, operation: TxnOperation) -> TxnRequest {
        let compare = Compare {
            result: CompareResult::Equal.into(),
            target: CompareTarget::Create.into(),
            key: self.key.clone(),
            range_end: Bytes::new(),
            target_union: Some(CompareOperand::CreateRevision(self.create_revision)),
        };
        TxnRequest { compare: vec![compare], success: to_request_ops(operation), failure: Vec::new() }
    }
}

fn to_request_ops(operation: TxnOperation) -> Vec<RequestOp> {
    vec![RequestOp { request: Some(operation) }]
}

pub(crate) fn header_revision(header: &Option<ResponseHeader>) -> i64 {
    header.as_ref().map_or(0, |header| header.revision)
}

pub(crate) fn is_deletion(event: &Event) -> bool {
    event.kind == i32::from(EventType::Delete)
}
