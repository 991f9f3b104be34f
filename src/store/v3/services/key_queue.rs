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
struct DeleteWaiterKeyOnDrop<'a>(&'a V3Call, Option<QueueEntry>);

impl Drop for DeleteWaiterKeyOnDrop<'_> {
    fn drop(&mut self) {
        let Some(entry) = self.1.take() else { return };
        let call = self.0.clone();
        self.0.store.runtimes().clients.spawn(async move {
            if let Err(error) = call.propose(V3Request::Txn(entry.delete_txn())).await {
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
        let lease = match lease {
            0 => {
                lease::grant(self.call, LeaseGrantRequest { ttl: DEFAULT_LEASE_TTL_SECONDS, id: 0 }).await?.id
            }
            given => given,
        };
        let sign = if lease < 0 { "-" } else { "" };
        let key = [&self.prefix, format!("{sign}{:x}", lease.unsigned_abs()).as_bytes()].concat().into();
        let mut entry = QueueEntry { key, lease, create_revision: 0 };
        let mut insertion = entry.put_txn(value.clone().unwrap_or_default());
        insertion.failure = to_request_ops(TxnOperation::Range(entry.range_request()));
        let response = kv::txn(self.call, insertion).await?.value;
        let existing = match response.responses.first().and_then(|op| op.response.as_ref()) {
            Some(TxnResult::Range(range)) => range.kvs.first(),
            _ => None,
        };
        entry.create_revision = existing.map_or(header_revision(&response.header), |kv| kv.create_revision);
        let cleanup = DeleteWaiterKeyOnDrop(self.call, existing.is_none().then(|| entry.clone()));
        if let Some(value) = value.filter(|value| existing.is_some_and(|kv| kv.value != value)) {
            kv::txn(self.call, entry.put_txn(value)).await?;
        }
        let header = self.wait_until_first(&entry, cleanup).await?;
        Ok((entry, header))
    }

    async fn wait_until_first(
        &self,
        entry: &QueueEntry,
        mut cleanup: DeleteWaiterKeyOnDrop<'_>,
    ) -> Result<Option<ResponseHeader>, V3Error> {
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
                cleanup.1 = None;
                return Ok(response.header);
            };
            cleanup.1 = Some(entry.clone());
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
