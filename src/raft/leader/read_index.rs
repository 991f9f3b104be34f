//! ReadIndex (Raft dissertation, 6.4): the leader notes its commit index, then has a quorum confirm that it still leads.
//!
//! Openraft's own ReadIndex must not be used. It credits a reply to every open AppendEntries that ends at the same entry,
//! so with pipelining an old reply could confirm a new read. It also waits for the heartbeat under way, which doubles the
//! latency between distant members.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse};
use openraft::{RaftState, ServerState};

use crate::raft::membership::plan::has_quorum;
use crate::raft::peer::network::{PeerNetwork, TrafficClass};
use crate::raft::peer::wire::{PeerRequest, PeerResponse};
use crate::raft::types::{RaftMembership, RaftVote, TypeConfig};

/// Unanswered requests from which a voter is left out of a confirmation, if the other voters are a quorum.
const BACKLOG_REQUESTS: usize = 128;

/// A leader's read index that no quorum has confirmed yet.
pub struct UnconfirmedRead {
    index: u64,
    vote: RaftVote,
    membership: Arc<RaftMembership>,
}

impl UnconfirmedRead {
    /// Takes the read index from Raft's state; `None` if this node does not lead.
    pub fn from_state(state: &RaftState<TypeConfig>) -> Option<Self> {
        if state.server_state != ServerState::Leader {
            return None;
        }
        let vote = *state.vote_ref();
        // Until a new leader has committed an entry, it knows only that its log holds everything that was committed.
        let committed =
            state.local_committed().filter(|id| **id.committed_leader_id() == vote.leader_id.term);
        let index = committed.or(state.log_ids.last())?.index;
        Some(Self { index, vote, membership: state.membership_state.effective().clone() })
    }

    pub fn term(&self) -> u64 {
        self.vote.leader_id.term
    }

    /// Sends a heartbeat to the voters, and returns the index as soon as a quorum has accepted it. `clock` is the leader's
    /// reading of the cluster clock. The caller sets the timeout.
    pub async fn confirm(self, peers: &PeerNetwork, clock: i64) -> Option<u64> {
        let Self { index, vote, membership } = self;
        let (membership, me) = (membership.membership(), vote.leader_id.voted_for);
        let entries =
            AppendEntriesRequest { vote, prev_log_id: None, entries: Vec::new(), leader_commit: None };
        let heartbeat = PeerRequest::Append { clock, entries };
        let is_quorum =
            |ids: &BTreeSet<u64>| membership.get_joint_config().iter().all(|voters| has_quorum(voters, ids));
        // The periodic heartbeats reconnect; reads would try it thousands of times a second.
        let connected = |id| {
            Some((id, peers.channel(id, membership.get_node(&id)?, TrafficClass::Control).open_connection()?))
        };
        let mut voters: Vec<_> =
            membership.voter_ids().filter(|id| *id != me).filter_map(connected).collect();
        let prompt = voters.iter().filter(|(_, connection)| connection.unanswered() < BACKLOG_REQUESTS);
        let prompt: BTreeSet<u64> = prompt.map(|(id, _)| *id).chain([me]).collect();
        if is_quorum(&prompt) {
            voters.retain(|(id, _)| prompt.contains(id));
        }
        let mut replies = FuturesUnordered::new();
        for (id, connection) in voters {
            if let Ok((_, reply)) = connection.send(&heartbeat) {
                replies.push(async move { (id, reply.await) });
            }
        }
        let mut confirmed = BTreeSet::from([me]);
        while !is_quorum(&confirmed) {
            if let (id, Ok(PeerResponse::Append(AppendEntriesResponse::Success))) = replies.next().await? {
                confirmed.insert(id);
            }
        }
        Some(index)
    }
}
