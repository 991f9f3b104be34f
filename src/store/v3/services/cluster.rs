//! The Cluster service. It shares the member list with the v2 API. A learner in this API is a Muster read replica.

use std::time::{Duration, Instant};

use muster_keyspace::{KeyError, MemberError};
use muster_proto::{self as proto, Member, V3Error};

use crate::members::peer_urls::parse_peer_urls;
use crate::v3::call::V3Call;
use crate::{Consistency, MemberInfo, StoreError};

/// Time to wait for the leader to report a learner's replication progress.
const REPLICATION_STATUS_TIMEOUT: Duration = Duration::from_secs(3);

/// Maximum number of log entries by which a learner may lag behind the leader and still be promoted.
const MAX_PROMOTION_LAG_ENTRIES: u64 = 1000;

pub(crate) async fn list(
    call: &V3Call,
    request: proto::MemberListRequest,
) -> Result<proto::MemberListResponse, V3Error> {
    if request.linearizable {
        call.store.wait_for_consistency(Consistency::Linearizable).await?;
    }
    let members: Vec<_> =
        call.store.members_after_catch_up().await.into_iter().map(member_to_proto).collect();
    // Before it applies its first entry, a node knows no members. An empty list would erase a client's endpoints.
    if members.is_empty() {
        return Err(V3Error::NoLeader);
    }
    Ok(proto::MemberListResponse { header: call.header(0), members })
}

pub(crate) async fn add(
    call: &V3Call,
    request: proto::MemberAddRequest,
) -> Result<proto::MemberAddResponse, V3Error> {
    let urls = parse_peer_urls(&request.peer_urls).map_err(|_| V3Error::InvalidMemberUrls)?;
    let subject = urls.join(",");
    let adding = async { call.store.add_member(urls, request.is_learner).await.map_err(to_v3_member_error) };
    let member = Some(member_to_proto(call.run_audited("v3 member add", subject, adding).await?));
    Ok(proto::MemberAddResponse { header: call.header(0), member, members: members(call) })
}

pub(crate) async fn remove(
    call: &V3Call,
    request: proto::MemberRemoveRequest,
) -> Result<proto::MemberRemoveResponse, V3Error> {
    let removing = async {
        call.store.remove_member(request.id, false).await.map_err(|error| match error {
            StoreError::FailedPrecondition(_) => V3Error::NotEnoughStartedMembers,
            other => to_v3_member_error(other),
        })
    };
    call.run_audited("v3 member remove", format!("{:x}", request.id), removing).await?;
    Ok(proto::MemberRemoveResponse { header: call.header(0), members: members(call) })
}

pub(crate) async fn update(
    call: &V3Call,
    request: proto::MemberUpdateRequest,
) -> Result<proto::MemberUpdateResponse, V3Error> {
    let urls = parse_peer_urls(&request.peer_urls).map_err(|_| V3Error::InvalidMemberUrls)?;
    let subject = format!("{:x} {}", request.id, urls.join(","));
    let updating = async { call.store.update_member(request.id, urls).await.map_err(to_v3_member_error) };
    call.run_audited("v3 member update", subject, updating).await?;
    Ok(proto::MemberUpdateResponse { header: call.header(0), members: members(call) })
}

pub(crate) async fn promote(
    call: &V3Call,
    request: proto::MemberPromoteRequest,
) -> Result<proto::MemberPromoteResponse, V3Error> {
    call.run_audited(
        "v3 member promote",
        format!("{:x}", request.id),
        promote_learner_if_caught_up(call, request.id),
    )
    .await?;
    Ok(proto::MemberPromoteResponse { header: call.header(0), members: members(call) })
}

async fn promote_learner_if_caught_up(call: &V3Call, id: u64) -> Result<(), V3Error> {
    call.store.wait_for_consistency(Consistency::Linearizable).await?;
    if members(call).iter().any(|member| member.id == id && member.is_learner) {
        let node = call.store.node();
        let deadline = Instant::now() + node.timeouts().add_latency_allowance(REPLICATION_STATUS_TIMEOUT);
        let progress = node.member_progress(deadline).await.map_err(StoreError::from)?;
        let matched =
            progress.member(id).filter(|learner| learner.running).and_then(|learner| learner.matched);
        if matched.is_none_or(|index| index + MAX_PROMOTION_LAG_ENTRIES < progress.last_log_index) {
            return Err(V3Error::LearnerNotReady);
        }
    }
    call.store.promote_member(id).await.map_err(to_v3_member_error)
}

pub(in crate::v3) fn members(call: &V3Call) -> Vec<Member> {
    call.store.members().into_iter().map(member_to_proto).collect()
}

fn member_to_proto(member: MemberInfo) -> Member {
    let MemberInfo { id, name, peer_urls, client_urls, is_learner } = member;
    Member { id: u64::from_str_radix(&id, 16).unwrap_or_default(), name, peer_urls, client_urls, is_learner }
}

fn to_v3_member_error(error: StoreError) -> V3Error {
    let StoreError::Refused(refusal) = &error else { return error.into() };
    match refusal.error {
        KeyError::Member(MemberError::IdExists) => V3Error::MemberExists,
        KeyError::Member(MemberError::UrlExists) => V3Error::PeerUrlExists,
        KeyError::Member(MemberError::TooLarge) => V3Error::InvalidMemberUrls,
        KeyError::Member(MemberError::NoSuchMember | MemberError::Removed) => V3Error::MemberNotFound,
        KeyError::Member(MemberError::AlreadyVoter) => V3Error::MemberNotLearner,
        KeyError::Member(MemberError::LastVoter) => V3Error::NotEnoughStartedMembers,
        _ => error.into(),
    }
}
