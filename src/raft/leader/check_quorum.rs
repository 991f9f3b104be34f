//! CheckQuorum (Raft dissertation, 6.2): a leader that cannot serve a majority steps down.
//!
//! Followers refuse to vote while they hear a leader, so a leader that only some of them hear would block every election.
//! A follower also needs a connection of its own to the leader, to forward writes and reads. Two members are therefore
//! *linked* only if each answers the other's pings.
//!
//! Openraft's `quorum_loss_probe_interval` does not suffice: it knows only acknowledgements, its periods are fixed at
//! startup, and it does not hold back the heartbeats of our ReadIndex.

use std::collections::BTreeSet;
use std::time::Duration;

use openraft::errors::RaftError;
use openraft::raft::VoteRequest;

use crate::membership::plan::has_quorum;
use crate::node::RaftNode;
use crate::peer::wire::LinkReport;
use crate::types::{CommittedLeader, RaftLogId, RaftVote, TypeConfig};

/// Id that no member has.
const NO_MEMBER: u64 = 0;

impl RaftNode {
    pub(crate) fn answer_ping(&self, caller: u64) -> LinkReport {
        self.peers.round_trips().record_ping_received(caller);
        LinkReport {
            reaches_caller: self.recent_link_report(caller).is_some(),
            is_linked_to_quorum: self.is_linked_to_quorum(&self.voters()),
        }
    }

    /// Returns whether this node is not linked to a quorum, while another voter is. If no voter is, a leader with
    /// one-way connections can at least serve its own clients.
    pub(super) fn is_another_voter_better_linked(&self) -> bool {
        let voters = self.voters();
        let mut reports = voters.iter().filter_map(|id| self.recent_link_report(*id));
        !self.is_linked_to_quorum(&voters) && reports.any(|report| report.is_linked_to_quorum)
    }

    fn is_linked_to_quorum(&self, voters: &BTreeSet<u64>) -> bool {
        let timeout = self.timeouts().link_timeout();
        let is_heard = |id| self.peers.round_trips().has_received_ping(id, timeout);
        let is_linked = |id: &u64| {
            *id == self.identity.member
                || is_heard(*id) && self.recent_link_report(*id).is_some_and(|report| report.reaches_caller)
        };
        has_quorum(voters, &voters.iter().copied().filter(is_linked).collect())
    }

    fn recent_link_report(&self, id: u64) -> Option<LinkReport> {
        self.peers.round_trips().link_report(id, self.timeouts().link_timeout())
    }
}

/// The check of one term of leadership.
pub(super) struct QuorumCheck {
    vote: RaftVote,
    /// Sum of the intervals of the latest heartbeats at which the check failed. Counting heartbeats instead of elapsed
    /// time lets a process that was suspended hear from its followers first.
    failed_for: Duration,
}

impl QuorumCheck {
    pub(super) fn new(node: &RaftNode) -> Self {
        Self { vote: node.vote(), failed_for: Duration::ZERO }
    }

    /// Steps down if the leader has been unable to serve a majority for long enough. Call it once per heartbeat
    /// `interval`.
    pub(super) async fn run(
        &mut self,
        node: &RaftNode,
        interval: Duration,
    ) -> Result<(), RaftError<TypeConfig>> {
        let Some(reason) = reason_to_step_down(node).filter(|_| node.vote() == self.vote) else {
            *self = Self::new(node);
            return Ok(());
        };
        self.failed_for += interval;
        if self.failed_for <= node.timeouts().quorum_loss_timeout() {
            return Ok(());
        }
        tracing::warn!(reason, "this member stops leading, so that the others can elect a leader");
        step_down(node, self.vote).await
    }
}

fn reason_to_step_down(node: &RaftNode) -> Option<&'static str> {
    if node.has_lost_quorum() {
        return Some("no quorum acknowledges its heartbeats");
    }
    // Just after a start or a partition, the followers' pings are still to come.
    let uptime = node.statistics().leader_uptime(node.identity.member).unwrap_or_default();
    (uptime > node.timeouts().link_timeout() && node.is_another_voter_better_linked())
        .then_some("too few followers can connect to its peer port")
}

/// Ends the leadership that `vote` names. Does nothing if it has ended already.
///
/// Openraft has no call for this. So this function has it vote in the next term for a candidate that does not exist,
/// which is as safe as any vote for a candidate that loses.
async fn step_down(node: &RaftNode, vote: RaftVote) -> Result<(), RaftError<TypeConfig>> {
    let term = vote.leader_id.term + 1;
    let request = VoteRequest {
        vote: RaftVote::new(term, NO_MEMBER),
        last_log_id: Some(RaftLogId::new(CommittedLeader::new(term), 0)),
        // A transfer overrides the leader's own lease.
        leadership_transfer_from: Some(vote),
    };
    node.raft().vote(request).await.map(drop)
}
