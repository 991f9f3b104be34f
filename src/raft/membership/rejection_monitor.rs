//! Detects that the cluster rejects this node because it was removed, has the wrong data directory or belongs to an
//! earlier bootstrap. Such a node receives no messages, so it must ask its peers. Also keeps peer addresses current.

use std::sync::Arc;
use std::time::{Duration, Instant};

use openraft::async_runtime::WatchReceiver;

use crate::raft::node::RaftNode;
use crate::raft::peer::identity::decide_rejection;
use crate::raft::peer::network::TrafficClass;
use crate::raft::peer::wire::PeerRequest;

/// Interval between checks, and the minimum leader silence before peers are asked.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Number of election timeouts without a leader after which one `LeftBehind` rejection stops this node.
const ISOLATION_ELECTION_TIMEOUTS: u32 = 20;

/// Runs until Raft stops or the cluster rejects this node.
pub async fn run(node: Arc<RaftNode>) {
    let mut metrics = node.raft().server_metrics();
    let mut alone: Option<Instant> = None;
    loop {
        if matches!(tokio::time::timeout(CHECK_INTERVAL, metrics.changed()).await, Ok(Err(_))) {
            return;
        }
        let members = node.members();
        if !members.is_empty() {
            node.peers.update_members(&members);
        }
        // A leader that was removed while unavailable still considers itself leader, so check its quorum.
        let heard =
            node.statistics().leader_contact_age() < CHECK_INTERVAL.max(node.timeouts().member_lost());
        let in_touch = if node.is_leader() { node.acting_leader().is_some() } else { heard };
        let (gate, me) = (node.peers.registry(), node.identity().member);
        // The leader's addresses are current. If it reached itself when dialing a peer, it runs at the wrong address.
        let astray = node.is_leader() && gate.recent_rejections().contains_key(&me);
        if in_touch && !astray {
            alone = None;
            continue;
        }
        let for_long =
            alone.get_or_insert_with(Instant::now).elapsed() >= node.election * ISOLATION_ELECTION_TIMEOUTS;
        for (id, peer) in members.iter().filter(|(id, _)| **id != me) {
            let channel = node.peers.channel(*id, peer, TrafficClass::Control);
            // The channel records rejections. Other errors are inconclusive.
            if channel.call(&PeerRequest::Belong, node.timeouts().extend(CHECK_INTERVAL)).await.is_ok() {
                gate.record_acceptance(*id);
            }
        }
        let ids: Vec<u64> = members.keys().copied().collect();
        if let Some(refusal) = decide_rejection(me, &ids, &gate.recent_rejections(), for_long) {
            gate.set_rejected(refusal);
            return;
        }
    }
}
