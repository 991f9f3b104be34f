//! Implements ReadIndex (Raft dissertation, 6.4): the leader records its commit index, then asks a quorum to confirm its
//! leadership.
//!
//! Do not use openraft's own ReadIndex. It counts one reply for every pending AppendEntries that ends at the same entry,
//! so with pipelining an old reply could confirm a new read. It also waits for the heartbeat in flight, which doubles
//! the latency between distant members.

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

/// Number of unanswered requests at which a voter counts as overloaded. ReadIndex skips overloaded voters if the other
/// voters form a quorum.
const VOTER_OVERLOAD_THRESHOLD: usize = 128;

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
        // A new leader does not know the commit index until it commits an entry of its own term. Until then, use its
        // last log index, which covers every committed entry.
        let committed =
            state.local_committed().filter(|id| **id.committed_leader_id() == vote.leader_id.term);
        let index = committed.or(state.log_ids.last())?.index;
        Some(Self { index, vote, membership: state.membership_state.effective().clone() })
    }

    pub fn term(&self) -> u64 {
        self.vote.leader_id.term
    }

    /// Confirms that this node is still the leader by sending a heartbeat to the voters. Returns the read index once a
    /// quorum has accepted the heartbeat. The caller must apply a timeout.
    ///
    /// `clock` is the current cluster time in nanoseconds, which every heartbeat carries.
    pub async fn confirm(self, peers: &PeerNetwork, clock: i64) -> Option<u64> {
        let Self { index, vote, membership } = self;
        let (membership, me) = (membership.membership(), vote.leader_id.voted_for);
        let entries =
            AppendEntriesRequest { vote, prev_log_id: None, entries: Vec::new(), leader_commit: None };
        let heartbeat = PeerRequest::Append { clock, entries };
        let is_quorum =
            |ids: &BTreeSet<u64>| membership.get_joint_config().iter().all(|voters| has_quorum(voters, ids));
        // Use only connections that are already open; the periodic heartbeats reconnect the others. Reconnecting here
        // could cause thousands of attempts per second, one for each read.
        let connected = |id| {
            Some((
                id,
                peers.channel(id, membership.get_node(&id)?, TrafficClass::Control).current_connection()?,
            ))
        };
        let mut voters: Vec<_> =
            membership.voter_ids().filter(|id| *id != me).filter_map(connected).collect();
        let responsive =
            voters.iter().filter(|(_, connection)| connection.unanswered_count() < VOTER_OVERLOAD_THRESHOLD);
        let responsive: BTreeSet<u64> = responsive.map(|(id, _)| *id).chain([me]).collect();
        if is_quorum(&responsive) {
            voters.retain(|(id, _)| responsive.contains(id));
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
