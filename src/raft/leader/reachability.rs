//! Hands over leadership when the followers hear the leader, but cannot connect to it.
//!
//! Followers forward writes and reads over connections of their own. If the leader's port refuses these while the
//! leader's connections work, it keeps its quorum, and no follower can serve. Each member pings the others, so the leader
//! notices that requests have stopped.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::membership::plan::has_quorum;
use crate::node::RaftNode;

/// Least time without a request after which a member counts as unable to connect. It spans several pings.
const MIN_SILENCE: Duration = Duration::from_secs(3);

/// The pause after a failed hand-over doubles up to this. A failure interrupts the leader's own clients.
const MAX_RETRY_PAUSE: Duration = Duration::from_mins(10);

/// Runs until Raft stops.
pub(crate) async fn run(node: Arc<RaftNode>) {
    let mut retry_pause = MIN_SILENCE;
    loop {
        node.wait_until_leader().await;
        let Some(heirs) = wait_until_unreachable(&node).await else { continue };
        tracing::warn!("the followers cannot connect to this leader's peer port; handing over leadership");
        let (term, timeout) = (node.vote().leader_id.term, node.timeouts().member_loss_timeout());
        if node.transfer_leadership_to(&heirs, timeout).await {
            retry_pause = MIN_SILENCE;
            continue;
        }
        // A leader that has begun a transfer serves no more in its term, and the heir may reach nobody. Only
        // openraft's own election timer makes such a leader campaign.
        node.raft().runtime_config().elect(true);
        while node.is_leader() && node.vote().leader_id.term == term {
            node.housekeeping_tick().await;
        }
        node.raft().runtime_config().elect(false);
        retry_pause = (retry_pause * 2).min(MAX_RETRY_PAUSE);
        tokio::time::sleep(retry_pause).await;
    }
}

/// Returns the members that could take over, or `None` once this node no longer leads.
async fn wait_until_unreachable(node: &RaftNode) -> Option<BTreeSet<u64>> {
    let me = node.identity.member;
    let mut listening_since = Instant::now();
    loop {
        let tick_began = Instant::now();
        node.housekeeping_tick().await;
        if !node.is_leader() {
            return None;
        }
        let silence = node.timeouts().member_loss_timeout().max(MIN_SILENCE);
        // After a partition or a suspension of this process, the followers need time to connect again.
        if node.has_lost_quorum() || tick_began.elapsed() > silence {
            listening_since = Instant::now();
        }
        let voters = node.voters();
        let others = || voters.iter().copied().filter(|id| *id != me);
        let last_request =
            |id| node.connections.last_request(id).map_or(listening_since, |at| at.max(listening_since));
        let heard = others().filter(|id| last_request(*id).elapsed() < silence).chain([me]).collect();
        let answering =
            others().filter(|id| node.ping_result(*id).is_some_and(|ping| ping.is_ok())).collect();
        if !has_quorum(&voters, &heard) && has_quorum(&voters, &answering) {
            return Some(answering);
        }
    }
}
