//! Detects that the cluster rejects this node because it was removed, has the wrong data directory or belongs to an
//! earlier bootstrap. Such a node receives no messages, so it must ask its peers. Also keeps peer addresses current.

use std::sync::Arc;
use std::time::Instant;

use crate::leader::ticker::HOUSEKEEPING_INTERVAL;
use crate::node::RaftNode;
use crate::peer::identity::confirmed_rejection_reason;
use crate::peer::network::TrafficClass;
use crate::peer::wire::PeerRequest;

/// Number of election timeouts without a leader after which a node considers itself isolated.
///
/// An isolated node stops as soon as one peer reports that `--force-new-cluster` has excluded it from the cluster. A
/// node that is not isolated stops only if a majority reports this.
const ELECTION_TIMEOUTS_UNTIL_ISOLATED: u32 = 20;

/// Whenever this node loses contact with the cluster, asks the peers whether they still accept it. Runs until Raft
/// stops or the cluster rejects this node.
pub(crate) async fn run(node: Arc<RaftNode>) {
    let mut role = node.role.subscribe();
    let mut isolated_since: Option<Instant> = None;
    loop {
        tokio::select! {
            changed = role.changed() => if changed.is_err() { return },
            () = node.housekeeping_timer.tick() => {}
        }
        let members = node.members();
        if !members.is_empty() {
            node.peers.update_members(&members);
        }
        let has_contact = node.is_leader()
            || node.statistics().leader_contact_age()
                < HOUSEKEEPING_INTERVAL.max(node.timeouts().member_loss_timeout());
        let (registry, me) = (node.peers.registry(), node.identity().member);
        // If this node has rejected itself, it dialed a peer's address and reached its own listener. A leader knows the
        // current addresses, so this leader must be listening at an address that belongs to another member.
        let has_wrong_address = node.is_leader() && registry.recent_rejections().contains_key(&me);
        if has_contact && !has_wrong_address {
            isolated_since = None;
            continue;
        }
        let is_long_isolated = isolated_since.get_or_insert_with(Instant::now).elapsed()
            >= node.election_timeout * ELECTION_TIMEOUTS_UNTIL_ISOLATED;
        for (id, peer) in members.iter().filter(|(id, _)| **id != me) {
            let channel = node.peers.channel(*id, peer, TrafficClass::Control);
            // Only success needs handling here. The channel itself records a rejection, and other errors say nothing
            // about membership.
            if channel
                .call(&PeerRequest::Belong, node.timeouts().add_latency_allowance(HOUSEKEEPING_INTERVAL))
                .await
                .is_ok()
            {
                registry.record_acceptance(*id);
            }
        }
        let ids: Vec<u64> = members.keys().copied().collect();
        if let Some(refusal) =
            confirmed_rejection_reason(me, &ids, &registry.recent_rejections(), is_long_isolated)
        {
            registry.signal_own_rejection(refusal);
            return;
        }
    }
}
