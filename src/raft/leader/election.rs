//! The election timer, the heartbeat timer, and the lease that keeps a follower from voting against a live leader.

use std::collections::hash_map::RandomState;
use std::hash::BuildHasher;
use std::sync::Arc;
use std::time::{Duration, Instant};

use openraft::async_runtime::WatchReceiver;
use openraft::errors::{Fatal, RaftError};
use openraft::raft::{TransferLeaderRequest, VoteRequest, VoteResponse};

use crate::raft::node::RaftNode;
use crate::raft::types::TypeConfig;

#[derive(Clone, Copy, Debug)]
pub enum VoteRound {
    PreVote,
    Vote,
}

/// Campaigns whenever no leader was heard for too long. Runs until Raft ends.
pub async fn run_election_timer(node: Arc<RaftNode>) {
    let mut metrics = node.raft().server_metrics();
    let (mut reset_at, mut jitter) = (Instant::now(), random_fraction());
    // The terms since the last one that had a leader are failed elections.
    let mut vote = node.vote();
    let mut last_led_term = vote.leader_id.term;
    if node.voters() == [node.identity.member].into() && campaign(&node).await.is_err() {
        return;
    }
    loop {
        if node.vote() != vote {
            (vote, reset_at) = (node.vote(), Instant::now());
        }
        if vote.committed {
            last_led_term = vote.leader_id.term;
        }
        let heard_at = node.statistics().last_leader_contact();
        let failed = u32::try_from(vote.leader_id.term.saturating_sub(last_led_term)).unwrap_or(u32::MAX);
        let timeouts = node.timeouts();
        let mut due = reset_at + timeouts.campaign_retry(failed, jitter);
        if vote.committed {
            due = due.max(heard_at + timeouts.leader_lost(jitter));
        }
        tokio::select! {
            changed = metrics.changed() => match changed {
                Ok(()) => continue,
                Err(_) => return,
            },
            () = tokio::time::sleep_until(due.into()), if !node.is_leader() => {}
        }
        if node.statistics().last_leader_contact() > heard_at {
            continue;
        }
        (reset_at, jitter) = (Instant::now(), random_fraction());
        // After a suspension of this process the leader's messages are still in the socket.
        let was_suspended = vote.committed && reset_at > due + timeouts.quorum_lost();
        if !was_suspended && campaign(&node).await.is_err() {
            return;
        }
    }
}

/// Sends a heartbeat every `interval` while this node leads. Runs until Raft ends.
pub async fn run_heartbeat_timer(node: Arc<RaftNode>, interval: Duration) {
    let mut metrics = node.raft().server_metrics();
    loop {
        while !node.is_leader() {
            if metrics.changed().await.is_err() {
                return;
            }
        }
        if node.raft().trigger().heartbeat().await.is_err() {
            return;
        }
        tokio::time::sleep(interval).await;
    }
}

/// Answers a candidate. A follower that hears its leader refuses, unless that leader asked for the election.
pub async fn answer_candidate(
    node: &RaftNode,
    round: VoteRound,
    request: VoteRequest<TypeConfig>,
) -> Result<VoteResponse<TypeConfig>, RaftError<TypeConfig>> {
    let vote = node.vote();
    let hears_leader =
        vote.committed && node.statistics().leader_contact_age() < node.timeouts().vote_lease();
    if hears_leader && !request.leadership_transfer {
        return Ok(VoteResponse::new(vote, None, false));
    }
    end_openraft_lease(node).await?;
    match round {
        VoteRound::PreVote => node.raft().pre_vote(request).await,
        VoteRound::Vote => node.raft().vote(request).await,
    }
}

/// Starts a Pre-Vote. Openraft ignores the call on a leader and on a learner.
async fn campaign(node: &RaftNode) -> Result<(), Fatal<TypeConfig>> {
    end_openraft_lease(node).await?;
    node.raft().trigger().elect(true).await
}

/// Ends openraft's own follower lease, which lasts as long as its RPC timeout. Its one way to do so is the notice of a
/// leadership transfer to another member; the notice has no other effect.
async fn end_openraft_lease(node: &RaftNode) -> Result<(), Fatal<TypeConfig>> {
    let vote = node.vote();
    let leader = vote.leader_id.voted_for;
    if !vote.committed || leader == node.identity.member {
        return Ok(());
    }
    node.raft().handle_transfer_leader(TransferLeaderRequest::new(vote, leader, None)).await.map(drop)
}

/// Returns a number in 0..1 that is random enough for a delay.
fn random_fraction() -> f64 {
    RandomState::new().hash_one(0_u8) as f64 / u64::MAX as f64
}
