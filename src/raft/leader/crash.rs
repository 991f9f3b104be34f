//! Starts an election without waiting for the election timeout when the leader's process has ended.
//!
//! The leader's kernel then closes its connections and refuses new ones. A follower that sees both stops honouring the
//! leader's lease, and campaigns with a Pre-Vote. If it is wrong, the followers that still hear the leader refuse.

use std::io::ErrorKind;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until};

use super::election::{campaign, has_leader_crashed};
use crate::node::RaftNode;
use crate::peer::channel::PeerChannel;
use crate::peer::network::TrafficClass;
use crate::types::RaftVote;

/// Pauses before the attempts to reconnect, in milliseconds. A process does not close all its sockets at the same moment.
const RECONNECT_DELAYS_MS: [u64; 10] = [0, 1, 2, 4, 8, 16, 32, 64, 128, 256];

/// Watches the connection to each leader that this node follows. Runs until Raft stops.
pub(crate) async fn run(node: Arc<RaftNode>) {
    let mut role = node.role.subscribe();
    loop {
        let (vote, members) = (node.vote(), node.members());
        let leader = vote.leader_id.voted_for;
        let watch = async {
            let me = node.identity.member;
            match members.get(&leader).filter(|_| vote.committed && leader != me && members.contains_key(&me))
            {
                Some(peer) => {
                    watch_leader(&node, vote, node.peers.channel(leader, peer, TrafficClass::Control)).await
                }
                None => std::future::pending().await,
            }
        };
        let changed = async {
            while node.vote() == vote && node.members() == members {
                role.changed().await.ok()?;
            }
            Some(())
        };
        tokio::select! {
            biased;
            changed = changed => if changed.is_none() { return },
            () = watch => return,
        }
        node.crashed_leader_term.store(0, Ordering::Release);
    }
}

/// Campaigns whenever the leader crashes. Returns only if Raft stops.
async fn watch_leader(node: &RaftNode, vote: RaftVote, channel: PeerChannel) {
    let leader = vote.leader_id.voted_for;
    loop {
        if let Ok(connection) = channel.get_or_connect().await {
            connection.wait_until_closed().await;
            if is_gone(node, leader, &channel).await {
                tracing::info!(member = format!("{leader:x}"), "the leader's process has ended");
                node.crashed_leader_term.store(vote.leader_id.term, Ordering::Release);
                let (noticed_at, mut survivors) = (Instant::now(), node.voters());
                survivors.remove(&leader);
                let rank = survivors.range(..node.identity.member).count();
                for delay in node.timeouts().campaign_delays_after_crash(rank, survivors.len()) {
                    sleep_until(noticed_at + delay).await;
                    if has_leader_crashed(node, &vote) && campaign(node).await.is_err() {
                        return;
                    }
                }
            }
        }
        node.housekeeping_tick().await;
        node.crashed_leader_term.store(0, Ordering::Release);
    }
}

/// Returns whether `leader` refuses connections and has closed its own. A firewall or a proxy may cause only one of these.
async fn is_gone(node: &RaftNode, leader: u64, channel: &PeerChannel) -> bool {
    for delay in RECONNECT_DELAYS_MS {
        sleep(Duration::from_millis(delay)).await;
        let Err(error) = channel.get_or_connect().await else { return false };
        if error.kind() == ErrorKind::ConnectionRefused && !node.connections.is_connected(leader) {
            return true;
        }
    }
    false
}
