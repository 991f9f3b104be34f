//! The election timer, the heartbeat timer, and the lease that keeps a follower from voting against a live leader.

use std::collections::hash_map::RandomState;
use std::hash::BuildHasher;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use openraft::errors::{Fatal, RaftError};
use openraft::raft::{TransferLeaderRequest, VoteResponse};

use super::check_quorum::QuorumCheck;
use super::ticker::Ticker;
use crate::node::RaftNode;
use crate::peer::wire::VoteRequest;
use crate::types::{RaftVote, TypeConfig};

/// Longest time between two updates of the cluster clock on the leader.
const MAX_CLOCK_UPDATE_INTERVAL: Duration = Duration::from_millis(100);

/// Number of campaigns in a row that a member leaves to a voter with better links. Then it campaigns itself, because that
/// voter's log may be too short to win.
const MAX_SKIPPED_CAMPAIGNS: u32 = 8;

#[derive(Clone, Copy, Debug)]
pub(crate) enum VoteRequestKind {
    PreVote,
    Vote,
}

/// Starts an election whenever the leader has been silent for too long. Runs until Raft stops.
pub(crate) async fn run_election_timer(node: Arc<RaftNode>) {
    let mut role = node.role.subscribe();
    let (mut reset_at, mut jitter) = (Instant::now(), random_fraction());
    // Count failed elections as the number of terms since the last term that had a leader.
    let mut vote = node.vote();
    let mut last_led_term = vote.leader_id.term;
    let mut skipped_campaigns = 0;
    if node.voters() == [node.identity.member].into() && campaign(&node).await.is_err() {
        return;
    }
    loop {
        if node.vote() != vote {
            (vote, reset_at, skipped_campaigns) = (node.vote(), Instant::now(), 0);
        }
        if vote.committed {
            last_led_term = vote.leader_id.term;
        }
        let last_contact = node.statistics().last_leader_contact();
        let failed = u32::try_from(vote.leader_id.term.saturating_sub(last_led_term)).unwrap_or(u32::MAX);
        let timeouts = node.timeouts();
        let mut due = reset_at + timeouts.campaign_retry_delay(failed, jitter);
        if vote.committed {
            due = due.max(last_contact + timeouts.leader_loss_timeout(jitter));
        }
        tokio::select! {
            changed = role.changed() => match changed {
                Ok(()) => continue,
                Err(_) => return,
            },
            () = tokio::time::sleep_until(due.into()), if !node.is_leader() => {}
        }
        if node.statistics().last_leader_contact() > last_contact {
            continue;
        }
        (reset_at, jitter) = (Instant::now(), random_fraction());
        // A timer that fires very late means that this process was suspended. Do not start an election then, because the
        // leader's messages may be waiting unread in the socket.
        let was_suspended = vote.committed && reset_at > due + timeouts.quorum_loss_timeout();
        if skipped_campaigns < MAX_SKIPPED_CAMPAIGNS && node.is_another_voter_better_linked() {
            skipped_campaigns += 1;
        } else if !was_suspended && campaign(&node).await.is_err() {
            return;
        }
    }
}

/// While this node leads, checks its quorum and sends a heartbeat every `interval`, and advances the cluster clock. Runs
/// until Raft ends.
pub(crate) async fn run_heartbeat_timer(node: Arc<RaftNode>, interval: Duration, mut ticker: Ticker) {
    let ticks_per_heartbeat = interval.div_duration_f64(MAX_CLOCK_UPDATE_INTERVAL).ceil() as u32;
    let mut quorum_check = QuorumCheck::new(&node);
    let mut role = node.role.subscribe();
    loop {
        while !node.is_leader() {
            if role.changed().await.is_err() {
                return;
            }
        }
        if quorum_check.run(&node, interval).await.is_err()
            || node.raft().trigger().heartbeat().await.is_err()
        {
            return;
        }
        for _ in 0..ticks_per_heartbeat {
            ticker.tick(interval / ticks_per_heartbeat).await;
            if !node.is_leader() {
                break;
            }
            node.advance_clock();
        }
    }
}

/// Handles a vote or Pre-Vote request. A follower that has recently heard from its leader refuses, unless that leader
/// has crashed or the election is part of a leadership transfer.
pub(crate) async fn handle_vote_request(
    node: &RaftNode,
    kind: VoteRequestKind,
    request: VoteRequest,
) -> Result<VoteResponse<TypeConfig>, RaftError<TypeConfig>> {
    let vote = node.vote();
    let has_live_leader = vote.committed
        && node.statistics().leader_contact_age() < node.timeouts().leader_lease_duration()
        && !has_leader_crashed(node, &vote);
    if has_live_leader && !request.is_leadership_transfer {
        return Ok(VoteResponse::new(vote, None, false));
    }
    end_openraft_lease(node).await?;
    let request = openraft::raft::VoteRequest {
        vote: request.vote,
        last_log_id: request.last_log_id,
        // The message does not name the leader that asked. A request from an earlier transfer fails on its term.
        leadership_transfer_from: request.is_leadership_transfer.then_some(vote),
    };
    match kind {
        VoteRequestKind::PreVote => node.raft().pre_vote(request).await,
        VoteRequestKind::Vote => node.raft().vote(request).await,
    }
}

/// Returns whether the leader that `vote` names has crashed, and has not come back.
pub(super) fn has_leader_crashed(node: &RaftNode, vote: &RaftVote) -> bool {
    node.crashed_leader_term.load(Ordering::Acquire) == vote.leader_id.term
        && !node.connections.is_connected(vote.leader_id.voted_for)
}

/// Starts a Pre-Vote. Openraft ignores the call on a leader and on a learner.
pub(super) async fn campaign(node: &RaftNode) -> Result<(), Fatal<TypeConfig>> {
    end_openraft_lease(node).await?;
    node.raft().trigger().elect(true).await
}

/// Ends openraft's leader lease on this follower, so that the follower can vote or start an election. The lease would
/// otherwise last as long as the RPC timeout.
///
/// Openraft has no call for this, but it ends the lease on any leadership transfer. So this function feeds openraft a
/// fake transfer from the current leader to that same leader, which has no other effect.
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
