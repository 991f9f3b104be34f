//! Leadership queries and leadership transfer.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use openraft::ServerState;
use openraft::async_runtime::{Instant as _, WatchReceiver};

use crate::node::RaftNode;

impl RaftNode {
    /// Returns the last known leader, which may be unreachable.
    pub fn leader(&self) -> Option<u64> {
        self.raft().server_metrics().borrow_watched().current_leader
    }

    /// Returns the leader's id only if the leader appears to be working. A follower must have heard from the leader
    /// recently; the leader itself must still have a quorum.
    pub fn healthy_leader(&self) -> Option<u64> {
        let has_contact = if self.is_leader() {
            !self.has_lost_quorum()
        } else {
            // With Pre-Vote, a partitioned member keeps reporting its last leader.
            self.statistics().leader_contact_age() <= self.timeouts().member_loss_timeout()
        };
        self.leader().filter(|_| has_contact)
    }

    /// Like [`Self::healthy_leader`], but first waits up to one election timeout if an election is under way.
    pub async fn healthy_leader_after_election(&self) -> Option<u64> {
        if self.leader().is_none() {
            self.wait_for_leader_change(None, self.timeouts().quorum_loss_timeout()).await;
        }
        self.healthy_leader()
    }

    /// Whether this node is the leader and its last acknowledgement from a quorum is too old.
    pub(crate) fn has_lost_quorum(&self) -> bool {
        self.quorum_ack_age() > self.timeouts().quorum_loss_timeout()
    }

    /// Returns how long ago a quorum last confirmed this node's leadership. The time is measured from when the
    /// acknowledged message was sent, or from the election if nothing was acknowledged yet.
    ///
    /// Returns zero if this node is not the leader or is the only voter.
    pub(crate) fn quorum_ack_age(&self) -> Duration {
        let metrics = self.raft().metrics();
        let metrics = metrics.borrow_watched();
        let mut voters = metrics.membership_config.membership().get_joint_config().iter().flatten();
        if metrics.state != ServerState::Leader || voters.all(|id| *id == self.identity.member) {
            return Duration::ZERO;
        }
        match &metrics.last_quorum_acked {
            Some(acked) => acked.elapsed(),
            None => self.statistics().leader_uptime(self.identity.member).unwrap_or_default(),
        }
    }

    pub fn is_leader(&self) -> bool {
        self.raft().server_metrics().borrow_watched().state == ServerState::Leader
    }

    /// Waits until this node leads. Never returns if Raft stops first.
    pub async fn wait_until_leader(&self) {
        let mut role = self.role.subscribe();
        while !self.is_leader() {
            if role.changed().await.is_err() {
                std::future::pending().await
            }
        }
    }

    /// Waits until the leader differs from `known_leader`, for at most `timeout`.
    pub async fn wait_for_leader_change(&self, known_leader: Option<u64>, timeout: Duration) {
        let mut role = self.role.subscribe();
        let changed = async {
            while self.leader() == known_leader {
                if role.changed().await.is_err() {
                    return;
                }
            }
        };
        // A timeout is fine: the caller checks again.
        let _ = tokio::time::timeout(timeout, changed).await;
    }

    /// Waits until a leader is known in a term after `term`, and returns its id and term; `None` once Raft has stopped.
    pub async fn wait_for_leader_after_term(&self, term: u64) -> Option<(u64, u64)> {
        let mut role = self.role.subscribe();
        loop {
            let known = {
                let metrics = self.raft().server_metrics();
                let metrics = metrics.borrow_watched();
                metrics.current_leader.map(|leader| (leader, metrics.vote.leader_id.term))
            };
            if known.is_some_and(|(_, leader_term)| leader_term > term) {
                return known;
            }
            role.changed().await.ok()?;
        }
    }

    /// Transfers leadership to another voter, waiting about `timeout`. Returns whether another member now leads.
    pub async fn hand_over_leadership(&self, timeout: Duration) -> bool {
        self.transfer_leadership_to(&self.members().into_keys().collect(), timeout).await
    }

    /// Transfers leadership to one of `candidates`, and waits up to about `timeout`. Returns whether another member is
    /// now the leader.
    pub(crate) async fn transfer_leadership_to(&self, heirs: &BTreeSet<u64>, limit: Duration) -> bool {
        let me = self.identity.member;
        let until = Instant::now() + limit;
        while self.leader() == Some(me) {
            let Some(heir) = self.best_successor(heirs) else { return false };
            if self.raft().trigger().transfer_leader(heir).await.is_err() {
                return false;
            }
            self.wait_for_leader_change(Some(me), limit / 4).await;
            if self.leader() == Some(me) && Instant::now() >= until {
                return false;
            }
        }
        let left = until.saturating_duration_since(Instant::now());
        self.wait_for_leader_change(None, left).await;
        self.leader().is_some_and(|leader| leader != me)
    }

    /// Picks the next leader from `candidates`: the voter with the longest log, excluding this node. The most recent
    /// reply breaks ties.
    fn best_successor(&self, candidates: &BTreeSet<u64>) -> Option<u64> {
        let metrics = self.raft().metrics();
        let metrics = metrics.borrow_watched();
        let mut voters: BTreeSet<u64> = metrics.membership_config.membership().voter_ids().collect();
        voters.retain(|id| *id != self.identity.member && candidates.contains(id));
        let progress = metrics.replication.as_ref()?;
        let others = progress.iter().filter(|(id, _)| voters.contains(id));
        let replied_at = |id: &u64| metrics.heartbeat.as_ref()?.get(id)?.map(|at| *at);
        others.max_by_key(|(id, matched)| (matched.map(|id| id.index), replied_at(id))).map(|(id, _)| *id)
    }
}
