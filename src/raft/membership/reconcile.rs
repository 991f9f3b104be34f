//! Applies membership changes on the leader, one at a time, until Raft matches the keyspace's member list.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use openraft::ChangeMembers;
use openraft::async_runtime::WatchReceiver;

use muster_base::util::collect::CollectMap;
use muster_base::util::log_throttle::LogThrottle;

use super::plan;
use super::plan::{MembershipChange, MembershipView};
use super::progress::ReplicationProgress;
use crate::node::RaftNode;

/// Interval between checks while a change waits for members to respond or catch up.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

const MEMBERSHIP_CHANGE_TIMEOUT: Duration = Duration::from_secs(5);

/// A learner is promoted to voter once it is at most this many entries behind the leader. Entries that are still in
/// transit to the learner do not count as lag.
const MAX_NEW_VOTER_LAG_ENTRIES: u64 = 200;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum MembershipChangeFailure {
    Failed,
    TimedOut,
}

/// Estimate of how many log entries are in transit to the member with the highest latency. It is the number of entries
/// that the leader appends during two round trips.
struct InFlightEntryEstimate {
    entries: u64,
    sampled_index: u64,
    sampled_at: Instant,
}

impl InFlightEntryEstimate {
    fn update(&mut self, node: &RaftNode) {
        let elapsed = self.sampled_at.elapsed();
        if elapsed < Duration::from_secs(1) {
            return;
        }
        let round_trips = node.members().into_keys().map(|id| node.peers.round_trips().member_rtt(id));
        let share = (round_trips.max().unwrap_or_default() * 2).div_duration_f64(elapsed);
        let (_, index) = node.term_and_last_index();
        let entries = (index.saturating_sub(self.sampled_index) as f64 * share) as u64;
        *self = Self { entries, sampled_index: index, sampled_at: Instant::now() };
    }
}

/// Makes the Raft membership follow the member list whenever this node leads. Runs until Raft stops.
pub(crate) async fn run(node: Arc<RaftNode>) {
    let mut applied = node.state().watch_applied();
    let log_throttle = LogThrottle::new();
    let mut in_flight = InFlightEntryEstimate {
        entries: 0,
        sampled_index: node.term_and_last_index().1,
        sampled_at: Instant::now(),
    };
    while wait_for_pending_change(&node).await.is_some() {
        let woken = tokio::time::timeout(POLL_INTERVAL, applied.changed()).await;
        if matches!(woken, Ok(Err(_))) || node.raft().metrics().borrow_watched().running_state.is_err() {
            return;
        }
        in_flight.update(&node);
        let max_lag = MAX_NEW_VOTER_LAG_ENTRIES + in_flight.entries;
        if !node.is_leader() || next_change(&node, max_lag).is_none() {
            // Under load every applied entry wakes this loop, so limit its rate.
            tokio::time::sleep(POLL_INTERVAL / 4).await;
            continue;
        }
        // A new leader's applied state may be stale; plan again after a read barrier.
        if node.read_barrier(Instant::now() + MEMBERSHIP_CHANGE_TIMEOUT).await.is_err() || !node.is_leader() {
            continue;
        }
        let Some(step) = next_change(&node, max_lag) else { continue };
        tracing::info!(?step, "changing the Raft membership");
        match tokio::time::timeout(MEMBERSHIP_CHANGE_TIMEOUT, apply_change(&node, step)).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => {
                if let Some(before) = log_throttle.should_log(&MembershipChangeFailure::Failed) {
                    tracing::warn!(%error, repeats = before, "Raft membership change failed; retrying");
                }
            }
            Err(_) => {
                if let Some(before) = log_throttle.should_log(&MembershipChangeFailure::TimedOut) {
                    tracing::warn!(
                        repeats = before,
                        "Raft membership change timed out; check that a majority is running"
                    );
                }
            }
        }
    }
}

/// Waits until this node leads and the Raft membership differs from the member list. Returns `None` if Raft stops.
async fn wait_for_pending_change(node: &RaftNode) -> Option<()> {
    let (mut role, mut cluster) = (node.role.subscribe(), node.state().signals().watch_cluster_changes());
    while !node.is_leader() || is_reconciled(node) {
        tokio::select! {
            changed = role.changed() => changed.ok()?,
            changed = cluster.changed() => changed.ok()?,
        }
    }
    Some(())
}

/// Returns whether the Raft membership fully matches the keyspace's member list. Returns `false` if any change is
/// outstanding, even one that cannot be made yet.
fn is_reconciled(node: &RaftNode) -> bool {
    let config = node.raft().server_metrics().borrow_watched().membership_config.clone();
    let (nodes, voters) = (node.members(), node.voters());
    let replica = node.state().read();
    let view = MembershipView {
        leader_id: node.identity().member,
        member_list: replica.keyspace.member_list(),
        voters,
        in_joint_consensus: config.membership().get_joint_config().len() > 1,
        running: nodes.keys().copied().collect(),
        caught_up: nodes.keys().copied().collect(),
        nodes,
    };
    plan::next_change(&view).is_none()
}

fn next_change(node: &RaftNode, max_lag: u64) -> Option<MembershipChange> {
    let progress = node.progress_as_leader()?;
    let metrics = node.raft().metrics();
    let (in_joint_consensus, nodes) = {
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        let nodes: BTreeMap<_, _> = membership.nodes().map(|(id, peer)| (*id, peer.clone())).collect_map();
        (membership.get_joint_config().len() > 1, nodes)
    };
    let ReplicationProgress { leader: leader_id, .. } = progress;
    let (voters, running, caught_up) =
        (progress.voters(), progress.responding_members(), progress.members_within_lag(max_lag));
    let replica = node.state().read();
    plan::next_change(&MembershipView {
        leader_id,
        member_list: replica.keyspace.member_list(),
        voters,
        in_joint_consensus,
        nodes,
        running,
        caught_up,
    })
}

async fn apply_change(node: &RaftNode, step: MembershipChange) -> Result<(), String> {
    let change = match step {
        MembershipChange::HandOver => {
            let staying = {
                let replica = node.state().read();
                replica.keyspace.member_list().members().keys().copied().collect()
            };
            let transferred = node.transfer_leadership_to(&staying, MEMBERSHIP_CHANGE_TIMEOUT).await;
            return if transferred { Ok(()) } else { Err("leadership transfer failed".into()) };
        }
        MembershipChange::Settle => ChangeMembers::AddVoterIds(Default::default()),
        MembershipChange::Learn(id, peer) => ChangeMembers::AddNodes([(id, peer)].collect_map()),
        MembershipChange::Readdress(id, peer) => ChangeMembers::SetNodes([(id, peer)].collect_map()),
        MembershipChange::Forget(removed) => ChangeMembers::RemoveNodes(removed),
        MembershipChange::Vote(voters) => ChangeMembers::ReplaceAllVoters(voters),
    };
    // Remove former voters entirely instead of keeping them as learners. This does not affect existing learners.
    let retain = false;
    node.raft().change_membership(change, retain).await.map(drop).map_err(|error| error.to_string())
}
