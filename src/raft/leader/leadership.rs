//! Who leads, whether with a quorum, and how a leader hands over.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use openraft::ServerState;
use openraft::async_runtime::{Instant as _, WatchReceiver};

use crate::raft::node::Node;

impl Node {
    /// The member that leads, as far as this node knows.
    pub fn leader(&self) -> Option<u64> {
        self.raft().server_metrics().borrow_watched().current_leader
    }

    /// The member that leads and has a quorum behind it, as far as this node knows.
    pub fn acting_leader(&self) -> Option<u64> {
        let is_in_touch = if self.is_leader() {
            !self.has_lost_quorum()
        } else {
            // With Pre-Vote a member that is cut off goes on naming the leader it had.
            self.statistics().silence() <= self.timeouts().member_lost()
        };
        self.leader().filter(|_| is_in_touch)
    }

    /// Whether this node leads and no quorum has acknowledged it for too long.
    pub(in crate::raft) fn has_lost_quorum(&self) -> bool {
        self.quorum_silence() > self.timeouts().quorum_lost()
    }

    /// Age of the newest message that a quorum has acknowledged; before the first one, the time since the election. Zero on
    /// a follower and on the only voter.
    pub(in crate::raft) fn quorum_silence(&self) -> Duration {
        let metrics = self.raft().metrics();
        let metrics = metrics.borrow_watched();
        let mut voters = metrics.membership_config.membership().get_joint_config().iter().flatten();
        if metrics.state != ServerState::Leader || voters.all(|id| *id == self.identity.member) {
            return Duration::ZERO;
        }
        match &metrics.last_quorum_acked {
            Some(acked) => acked.elapsed(),
            None => self.statistics().leads_for(self.identity.member).unwrap_or_default(),
        }
    }

    /// Whether this node leads.
    pub fn is_leader(&self) -> bool {
        self.raft().server_metrics().borrow_watched().state == ServerState::Leader
    }

    /// Waits until the leader that this node knows of is another than `known`, or for `limit`.
    pub async fn leader_other_than(&self, known: Option<u64>, limit: Duration) {
        let mut metrics = self.raft().server_metrics();
        let changed = async {
            while metrics.borrow_watched().current_leader == known {
                if metrics.changed().await.is_err() {
                    return;
                }
            }
        };
        // Both outcomes are fine: the caller looks again.
        let _ = tokio::time::timeout(limit, changed).await;
    }

    /// Leads no more, if this node leads and another voter can take over within `limit`. `true` when another leads.
    pub async fn hand_over(&self, limit: Duration) -> bool {
        self.hand_over_to(&self.members().into_keys().collect(), limit).await
    }

    /// Has one of `heirs` lead instead of this node within `limit`. `true` when another leads.
    pub(in crate::raft) async fn hand_over_to(&self, heirs: &BTreeSet<u64>, limit: Duration) -> bool {
        let me = self.identity.member;
        let until = Instant::now() + limit;
        while self.leader() == Some(me) {
            let Some(heir) = self.heir(heirs) else { return false };
            self.transfer_term.store(self.vote().leader_id.term, Ordering::Release);
            if self.raft().trigger().transfer_leader(heir).await.is_err() {
                return false;
            }
            self.leader_other_than(Some(me), limit / 4).await;
            if self.leader() == Some(me) && Instant::now() >= until {
                return false;
            }
        }
        let left = until.saturating_duration_since(Instant::now());
        self.leader_other_than(None, left).await;
        self.leader().is_some_and(|leader| leader != me)
    }

    /// The voter among `heirs`, beside this one, with the longest log; among equals, the one that replied last.
    fn heir(&self, heirs: &BTreeSet<u64>) -> Option<u64> {
        let metrics = self.raft().metrics();
        let metrics = metrics.borrow_watched();
        let mut voters: BTreeSet<u64> = metrics.membership_config.membership().voter_ids().collect();
        voters.retain(|id| *id != self.identity.member && heirs.contains(id));
        let progress = metrics.replication.as_ref()?;
        let others = progress.iter().filter(|(id, _)| voters.contains(id));
        let replied_at = |id: &u64| metrics.heartbeat.as_ref()?.get(id)?.map(|at| *at);
        others.max_by_key(|(id, matched)| (matched.map(|id| id.index), replied_at(id))).map(|(id, _)| *id)
    }
}
