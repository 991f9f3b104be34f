//! The Lock and Election services. Both store their state as keys in a [`KeyQueue`], with the caller's permissions.

use muster_proto::{self as proto, Bytes, Code, KeyValue, LeaderKey, LeaderResponse, V3Error};

use super::key_queue::{KeyQueue, QueueEntry, header_revision, is_deletion};
use super::kv;
use crate::v3::call::V3Call;
use crate::v3::reply::ResponseSender;
use crate::v3::watch::KeyWatch;

pub(crate) async fn lock(call: &V3Call, request: proto::LockRequest) -> Result<proto::LockResponse, V3Error> {
    let queue = KeyQueue::new(call, &request.name);
    let (entry, header) = Box::pin(queue.acquire(request.lease, None)).await.map_err(with_etcd_grpc_code)?;
    Ok(proto::LockResponse { header, key: entry.key })
}

pub(crate) async fn unlock(
    call: &V3Call,
    request: proto::UnlockRequest,
) -> Result<proto::UnlockResponse, V3Error> {
    let deletion = proto::DeleteRangeRequest { key: request.key, ..Default::default() };
    Ok(proto::UnlockResponse {
        header: kv::delete_range(call, deletion).await.map_err(with_etcd_grpc_code)?.value.header,
    })
}

pub(crate) async fn campaign(
    call: &V3Call,
    request: proto::CampaignRequest,
) -> Result<proto::CampaignResponse, V3Error> {
    let queue = KeyQueue::new(call, &request.name);
    let (entry, header) =
        Box::pin(queue.acquire(request.lease, Some(request.value))).await.map_err(with_etcd_grpc_code)?;
    let leader =
        LeaderKey { name: request.name, key: entry.key, rev: entry.create_revision, lease: entry.lease };
    Ok(proto::CampaignResponse { header, leader: Some(leader) })
}

pub(crate) async fn proclaim(
    call: &V3Call,
    request: proto::ProclaimRequest,
) -> Result<proto::ProclaimResponse, V3Error> {
    let entry = leader_key_to_queue_entry(request.leader)?;
    let not_leader = || error_with_unknown_code("election: not leader");
    // Reject create revision 0. It matches a missing key, so the transaction would create the key.
    if entry.create_revision == 0 {
        return Err(not_leader());
    }
    let response = kv::txn(call, entry.put_txn(request.value)).await.map_err(with_etcd_grpc_code)?.value;
    response.succeeded.then_some(proto::ProclaimResponse { header: response.header }).ok_or_else(not_leader)
}

pub(crate) async fn resign(
    call: &V3Call,
    request: proto::ResignRequest,
) -> Result<proto::ResignResponse, V3Error> {
    let deletion = leader_key_to_queue_entry(request.leader)?.delete_txn();
    Ok(proto::ResignResponse {
        header: kv::txn(call, deletion).await.map_err(with_etcd_grpc_code)?.value.header,
    })
}

pub(crate) async fn leader(call: &V3Call, request: proto::LeaderRequest) -> Result<LeaderResponse, V3Error> {
    let (kv, header) = KeyQueue::new(call, &request.name).first().await.map_err(with_etcd_grpc_code)?;
    Ok(LeaderResponse { header, kv: Some(kv.ok_or_else(|| error_with_unknown_code("election: no leader"))?) })
}

/// Serves `Observe`: streams the election leader's value whenever that value or the leader changes.
pub(crate) async fn observe(
    call: &V3Call,
    request: proto::LeaderRequest,
    out: &ResponseSender<LeaderResponse>,
) -> Result<(), V3Error> {
    let queue = KeyQueue::new(call, &request.name);
    loop {
        match observe_one_leader(call, &queue, out).await {
            Ok(()) | Err(V3Error::Compacted) => {}
            Err(error) => return Err(with_etcd_grpc_code(error)),
        }
    }
}

/// Streams the values of one election leader until its key is deleted. If there is no leader, first waits for one.
async fn observe_one_leader(
    call: &V3Call,
    queue: &KeyQueue<'_>,
    out: &ResponseSender<LeaderResponse>,
) -> Result<(), V3Error> {
    let (first, header) = queue.first().await?;
    let mut since = header_revision(&header);
    let leader = match first {
        Some(leader) => leader,
        None => {
            let leader = wait_for_election_candidate(call, queue, since).await?;
            since = leader.mod_revision;
            leader
        }
    };
    let mut watch = KeyWatch::new(call, leader.key.clone(), Bytes::new(), since + 1)?;
    send_leader(call, queue, out, since, leader).await?;
    loop {
        for event in watch.next().await? {
            let is_deleted = is_deletion(&event);
            let Some(kv) = event.kv.filter(|_| !is_deleted) else { return Ok(()) };
            send_leader(call, queue, out, kv.mod_revision, kv).await?;
        }
    }
}

async fn wait_for_election_candidate(
    call: &V3Call,
    queue: &KeyQueue<'_>,
    since: i64,
) -> Result<KeyValue, V3Error> {
    let mut watch = KeyWatch::new(call, queue.prefix.clone(), queue.range_end.clone(), since + 1)?;
    loop {
        if let Some(kv) =
            watch.next().await?.into_iter().filter(|event| !is_deletion(event)).find_map(|event| event.kv)
        {
            return Ok(kv);
        }
    }
}

async fn send_leader(
    call: &V3Call,
    queue: &KeyQueue<'_>,
    out: &ResponseSender<LeaderResponse>,
    revision: i64,
    kv: KeyValue,
) -> Result<(), V3Error> {
    queue.authorize_read().await?;
    out.send(&LeaderResponse { header: call.header(revision), kv: Some(kv) }).await
}

fn leader_key_to_queue_entry(leader: Option<LeaderKey>) -> Result<QueueEntry, V3Error> {
    let leader = leader.ok_or_else(|| error_with_unknown_code("\"leader\" field must be provided"))?;
    Ok(QueueEntry { key: leader.key, lease: leader.lease, create_revision: leader.rev })
}

/// Changes the gRPC code of a Lock or Election error to `Unknown`, as etcd does. Retryable errors keep their code.
fn with_etcd_grpc_code(error: V3Error) -> V3Error {
    match error.code() {
        Code::Unavailable | Code::Unauthenticated | Code::Cancelled => error,
        _ => error_with_unknown_code(&error.to_string()),
    }
}

fn error_with_unknown_code(text: &str) -> V3Error {
    V3Error::Other(Code::Unknown, text.into())
}
