//! The Maintenance service.

use sha2::{Digest, Sha256};

use muster_keyspace::backup::etcdctl_snapshot_suffix;
use muster_keyspace::v3::{RequestCost, V3Request, V3Response};
use muster_proto::{self as proto, AlarmAction, AlarmType, Bytes, Code, DowngradeAction, V3Error};

use super::cluster;
use crate::backup::live::LiveBackupError;
use crate::v3::call::{V3Call, unexpected_response};
use crate::v3::reply::ResponseSender;
use crate::{Consistency, StoreError};

/// The `dbSize` in a status response is rounded up to a multiple of this size. It is never 0, because clients divide by
/// it.
const DB_PAGE_BYTES: u64 = 4096;

/// Size of one message of a snapshot, well below the 4 MiB that gRPC clients accept by default.
const SNAPSHOT_MESSAGE_BYTES: usize = 64 << 10;

/// A hash reads every key, so it runs among the expensive calls. It is never refused, because only root may ask for it.
const HASH_COST: RequestCost = RequestCost { held_bytes: 0, ..RequestCost::MAX_READ };

pub(crate) async fn status(call: &V3Call, _: proto::StatusRequest) -> Result<proto::StatusResponse, V3Error> {
    let (node, settings) = (call.store.node(), call.store.v3_settings());
    let (size, alarms) = {
        let replica = node.state().read();
        (replica.keyspace.v3().size_bytes(), replica.keyspace.v3().alarms())
    };
    let db_size = size.max(1).next_multiple_of(DB_PAGE_BYTES).cast_signed();
    let (raft, leader) = (node.status(), node.healthy_leader());
    let alarm_text =
        |alarm: &proto::AlarmMember| format!("memberID:{} alarm:{} ", alarm.member_id, alarm.alarm().name());
    let no_leader = leader.is_none().then(|| V3Error::NoLeader.to_string());
    Ok(proto::StatusResponse {
        header: call.current_header(),
        version: settings.etcd_version.to_string(),
        db_size,
        leader: leader.unwrap_or_default(),
        raft_index: raft.committed,
        raft_term: raft.term,
        raft_applied_index: raft.applied,
        errors: no_leader.into_iter().chain(alarms.iter().map(alarm_text)).collect(),
        db_size_in_use: db_size,
        is_learner: cluster::members(call)
            .iter()
            .any(|member| member.id == node.identity().member && member.is_learner),
        storage_version: settings.etcd_version.first_of_series(),
        db_size_quota: settings.quota_bytes.try_into().unwrap_or(i64::MAX),
        downgrade_info: Some(proto::DowngradeInfo::default()),
    })
}

pub(crate) async fn alarm(
    call: &V3Call,
    request: proto::AlarmRequest,
) -> Result<proto::AlarmResponse, V3Error> {
    let alarms = if request.action == i32::from(AlarmAction::Get) {
        call.store.wait_for_consistency(Consistency::Linearizable).await?;
        let mut alarms = call.store.node().state().read().keyspace.v3().alarms();
        alarms.retain(|raised| request.alarm == i32::from(AlarmType::None) || raised.alarm == request.alarm);
        alarms
    } else {
        match call.propose(V3Request::Alarm(request)).await? {
            V3Response::Alarm(response) => response.alarms,
            _ => return Err(unexpected_response()),
        }
    };
    Ok(proto::AlarmResponse { header: call.current_header(), alarms })
}

/// Serves `Defragment` as a no-op, because the keys are in memory and a compaction frees their space at once.
pub(crate) async fn defragment(
    call: &V3Call,
    _: proto::DefragmentRequest,
) -> Result<proto::DefragmentResponse, V3Error> {
    Ok(proto::DefragmentResponse { header: call.current_header() })
}

pub(crate) async fn hash(call: &V3Call, _: proto::HashRequest) -> Result<proto::HashResponse, V3Error> {
    let proto::HashKvResponse { header, hash, .. } =
        hash_kv(call, proto::HashKvRequest { revision: 0 }).await?;
    Ok(proto::HashResponse { header, hash })
}

pub(crate) async fn hash_kv(
    call: &V3Call,
    request: proto::HashKvRequest,
) -> Result<proto::HashKvResponse, V3Error> {
    // Hash only the replicated history, which is equal on all members.
    let view = call.store.node().state().read().keyspace.v3().view();
    let (header, compact_revision) = (call.header(view.revision()), view.compact_revision());
    let hash_revision = if request.revision > 0 { request.revision } else { view.revision() };
    let hash = call.run_read(HASH_COST, move |cancel| view.hash(request.revision, cancel)).await?.value;
    Ok(proto::HashKvResponse { header, hash, compact_revision, hash_revision })
}

/// Serves `Snapshot`: streams a backup of the v2 and v3 keys. Appends the padding and checksum that `etcdctl` expects
/// (see [`etcdctl_snapshot_suffix`]).
pub(crate) async fn snapshot(
    call: &V3Call,
    _: proto::SnapshotRequest,
    out: &ResponseSender<proto::SnapshotResponse>,
) -> Result<(), V3Error> {
    let starting = async {
        let backup = call.store.start_backup().await.map_err(|error| match error {
            LiveBackupError::Store(error) => error.into(),
            busy => V3Error::Other(Code::ResourceExhausted, busy.to_string()),
        })?;
        // Rights may have changed while this member caught up.
        let auth = call.store.auth_states();
        auth.require_cluster_admin(&call.caller()?.principal(&auth)?)?;
        Ok(backup)
    };
    let mut chunks = call.run_audited("backup", call.method.into(), starting).await?.into_stream();
    let (mut hash, mut length) = (Sha256::new(), 0);
    let version = call.store.v3_settings().etcd_version.first_of_series();
    let message = |blob: Bytes, remaining_bytes| proto::SnapshotResponse {
        remaining_bytes,
        blob,
        header: None,
        version: version.clone(),
    };
    while let Some(chunk) = chunks.next().await {
        let mut chunk = chunk.map_err(|error| V3Error::Other(Code::Aborted, error.to_string()))?;
        while !chunk.is_empty() {
            let blob = chunk.split_to(chunk.len().min(SNAPSHOT_MESSAGE_BYTES));
            hash.update(&blob);
            length += blob.len() as u64;
            // `remaining_bytes` is a lower bound, as the total is not known yet. It is 0 only in the last message.
            out.send(&message(blob, (chunk.len() + Sha256::output_size()) as u64)).await?;
        }
    }
    out.send(&message(etcdctl_snapshot_suffix(hash, length).into(), 0)).await
}

pub(crate) async fn move_leader(
    call: &V3Call,
    request: proto::MoveLeaderRequest,
) -> Result<proto::MoveLeaderResponse, V3Error> {
    let moving = async {
        if !call.store.node().is_leader() {
            return Err(V3Error::NotLeader);
        }
        call.store.move_leader(Some(request.target_id)).await.map_err(|error| match error {
            StoreError::Refused(_) | StoreError::FailedPrecondition(_) => V3Error::BadLeaderTransferee,
            other => other.into(),
        })
    };
    call.run_audited("v3 move-leader", format!("{:x}", request.target_id), moving).await?;
    Ok(proto::MoveLeaderResponse { header: call.current_header() })
}

pub(crate) async fn downgrade(
    _: &V3Call,
    request: proto::DowngradeRequest,
) -> Result<proto::DowngradeResponse, V3Error> {
    let reason = match request.action() {
        DowngradeAction::Cancel => "etcdserver: no inflight downgrade job",
        DowngradeAction::Validate | DowngradeAction::Enable => {
            "this server is Muster and cannot be downgraded to a version of etcd; `muster help install` tells how to \
             return to an earlier Muster"
        }
    };
    Err(V3Error::Other(Code::FailedPrecondition, reason.into()))
}
