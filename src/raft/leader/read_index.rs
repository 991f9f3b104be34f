//! Implements ReadIndex (Raft dissertation, 6.4): the leader records its commit index, then asks a quorum to confirm its
//! leadership.
//!
//! Do not use openraft's own ReadIndex. It counts one reply for every pending AppendEntries that ends at the same entry,
//! so with pipelining an old reply could confirm a new read. It also waits for the heartbeat in flight, which doubles
//! the latency between distant members.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use openraft::raft::AppendEntriesRequest;
use openraft::{RaftState, ServerState};

use muster_base::util::collect::CollectMap;

use crate::membership::plan::has_quorum;
use crate::peer::network::{PeerNetwork, TrafficClass};
use crate::peer::wire::{AppendResponse, PeerRequest, PeerResponse};
use crate::types::{RaftMembership, RaftVote, TypeConfig};

/// Number of unanswered requests at which a voter counts as overloaded. If the other voters form a quorum, ReadIndex
/// asks them first.
const VOTER_OVERLOAD_THRESHOLD: usize = 128;

/// How long ReadIndex waits for the other voters, in addition to two round trips, before it asks overloaded voters.
const OVERLOADED_VOTER_DELAY: Duration = Duration::from_millis(50);

/// A leader's read index that no quorum has confirmed yet.
pub(crate) struct UnconfirmedRead {
    index: u64,
    vote: RaftVote,
    membership: Arc<RaftMembership>,
}

impl UnconfirmedRead {
    /// Takes the read index from Raft's state; `None` if this node does not lead.
    pub(crate) fn from_state(state: &RaftState<TypeConfig>) -> Option<Self> {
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

    /// Confirms that this node is still the leader by sending a heartbeat to the voters. Returns the read index once a
    /// quorum has accepted the heartbeat. The caller must apply a timeout.
    ///
    /// `clock` is the current cluster time in nanoseconds, which every heartbeat carries.
    pub(crate) async fn confirm(self, peers: &PeerNetwork, clock: i64) -> Option<u64> {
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
        let connections: BTreeMap<_, _> =
            membership.voter_ids().filter(|id| *id != me).filter_map(connected).collect_map();
        let (responsive, overloaded) =
            connections.keys().partition(|id| connections[id].unanswered_count() < VOTER_OVERLOAD_THRESHOLD);
        let overloaded_delay = OVERLOADED_VOTER_DELAY + peers.round_trips().max_voter_rtt() * 2;
        let send_heartbeat = |id| {
            let sent = connections[&id].send(&heartbeat);
            async move {
                let Ok((_, reply)) = sent else { return false };
                matches!(reply.await, Ok(PeerResponse::Append(AppendResponse::Success)))
            }
        };
        let voters = Voters { me, responsive, overloaded, overloaded_delay };
        voters.confirm(is_quorum, send_heartbeat).await.then_some(index)
    }
}

/// The leader and the voters that it is connected to.
struct Voters {
    me: u64,
    responsive: Vec<u64>,
    overloaded: Vec<u64>,
    overloaded_delay: Duration,
}

impl Voters {
    /// Returns whether a quorum confirms. `ask` sends a request to one voter and resolves to true if it confirms.
    async fn confirm<Reply: Future<Output = bool>>(
        self,
        is_quorum: impl Fn(&BTreeSet<u64>) -> bool,
        ask: impl Fn(u64) -> Reply,
    ) -> bool {
        let Self { me, responsive: mut first, overloaded: mut later, overloaded_delay } = self;
        if !is_quorum(&first.iter().copied().chain([me]).collect()) {
            first.append(&mut later);
        }
        let ask = |id| ask(id).map(move |has_confirmed| (id, has_confirmed));
        let mut replies: FuturesUnordered<_> = first.into_iter().map(&ask).collect();
        let mut delay = pin!(tokio::time::sleep(overloaded_delay));
        let mut confirmed = BTreeSet::from([me]);
        while !is_quorum(&confirmed) {
            tokio::select! {
                biased;
                Some((id, has_confirmed)) = replies.next() => confirmed.extend(has_confirmed.then_some(id)),
                // An overloaded voter may have recovered while a responsive one has stalled.
                () = &mut delay, if !later.is_empty() => replies.extend(later.drain(..).map(&ask)),
                else => return false,
            }
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    const SHORT: Duration = Duration::from_millis(1);
    const TEST_TIMEOUT: Duration = Duration::from_secs(20);
    const NEVER: Duration = Duration::from_secs(3600);

    /// Runs one round among the voters 1, 2 and 3, of which 1 leads. `reply` gives a voter's delay and answer. Returns
    /// the result and the voters that were asked.
    async fn run_round(
        responsive: &[u64],
        overloaded: &[u64],
        overloaded_delay: Duration,
        reply: impl Fn(u64) -> (Duration, bool),
    ) -> (bool, Vec<u64>) {
        let (responsive, overloaded) = (responsive.to_vec(), overloaded.to_vec());
        let voters = Voters { me: 1, responsive, overloaded, overloaded_delay };
        let asked = RefCell::new(Vec::new());
        let ask = |id| {
            asked.borrow_mut().push(id);
            let (delay, answer) = reply(id);
            tokio::time::sleep(delay).map(move |()| answer)
        };
        let round = tokio::time::timeout(TEST_TIMEOUT, voters.confirm(|ids| ids.len() >= 2, ask));
        (round.await.expect("the round ends"), asked.into_inner())
    }

    #[tokio::test]
    async fn overloaded_voter_is_not_asked_if_the_others_confirm_in_time() {
        assert_eq!(run_round(&[2], &[3], NEVER, |_| (SHORT, true)).await, (true, vec![2]));
    }

    #[tokio::test]
    async fn overloaded_voter_confirms_when_the_responsive_one_stalls() {
        let reply = |id| (if id == 2 { NEVER } else { SHORT }, true);
        assert_eq!(run_round(&[2], &[3], SHORT, reply).await, (true, vec![2, 3]));
    }

    #[tokio::test]
    async fn overloaded_voters_are_asked_at_once_if_the_quorum_needs_them() {
        assert_eq!(run_round(&[], &[2, 3], NEVER, |_| (SHORT, true)).await, (true, vec![2, 3]));
    }

    #[tokio::test]
    async fn round_fails_when_every_voter_has_refused() {
        assert_eq!(run_round(&[2], &[3], SHORT, |_| (SHORT, false)).await, (false, vec![2, 3]));
    }
}
