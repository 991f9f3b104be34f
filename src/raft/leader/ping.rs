//! Pings every other member to measure the round trip. This also keeps open the connections that an election needs.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use openraft::async_runtime::WatchReceiver;

use crate::raft::node::Node;
use crate::raft::peer::dial::CONNECT_TIMEOUT;
use crate::raft::peer::network::Lane;
use crate::raft::peer::round_trips::PingResult;
use crate::raft::peer::wire::PeerRequest;
use crate::raft::types::Peer;

const PING_INTERVAL: Duration = Duration::from_secs(1);

/// Round trip from which a member is logged as distant. The next line is logged when it has doubled.
const LOGGED_ROUND_TRIP: Duration = Duration::from_millis(50);

impl Node {
    /// The usual round trip to member `id`, or why its latest ping failed; `None` before the first ping.
    pub fn ping_result(&self, id: u64) -> Option<PingResult> {
        self.peers.round_trips().latest(id)
    }

    /// Pings those of `members` again whose latest ping failed: they may have started since.
    pub async fn retry_failed_pings(&self, members: &BTreeSet<u64>) {
        let mut failed = self.members();
        failed.retain(|id, _| {
            members.contains(id) && self.ping_result(*id).is_some_and(|result| result.is_err())
        });
        let pings = join_all(failed.iter().map(|(id, peer)| ping_and_record(self, *id, peer)));
        // After a timeout the earlier failure stands.
        let _ = tokio::time::timeout(PING_INTERVAL, pings).await;
    }

    /// Lists the members whose latest ping failed, with the cause, for a log line.
    pub fn unreachable_members(&self) -> String {
        let describe = |id| Some(format!("{id:x} ({})", self.ping_result(id)?.err()?));
        self.members().into_keys().filter_map(describe).collect::<Vec<_>>().join(", ")
    }
}

/// Runs until Raft ends.
pub async fn run(node: Arc<Node>) {
    let mut metrics = node.raft().server_metrics();
    loop {
        let members = node.members();
        // A new member first replays memberships from before it joined; their addresses may have been reused.
        let me = node.identity.member;
        let others = members.iter().filter(|(id, _)| **id != me && members.contains_key(&me));
        let pinging = join_all(others.map(|(id, peer)| keep_pinging(&node, *id, peer)));
        let members_changed = async {
            while node.members() == members {
                node.peers.round_trips().set_members(&members.keys().copied().collect(), node.voters());
                metrics.changed().await.ok()?;
            }
            Some(())
        };
        tokio::select! {
            changed = members_changed => if changed.is_none() { return },
            // Completes only if there is no other member.
            () = async { pinging.await; std::future::pending().await } => {}
        }
    }
}

async fn keep_pinging(node: &Node, id: u64, peer: &Peer) {
    let (member, mut log_from) = (format!("{id:x}"), LOGGED_ROUND_TRIP);
    let mut was_too_slow = false;
    loop {
        ping_and_record(node, id, peer).await;
        if let Some(Ok(round_trip)) = node.ping_result(id) {
            let (round_trip_ms, is_too_slow) = (round_trip.as_millis(), round_trip > node.election);
            if is_too_slow && !was_too_slow {
                tracing::warn!(
                    member,
                    round_trip_ms,
                    "round trip to a member exceeds the election timeout; requests may time out, raise store.election_timeout"
                );
            } else if round_trip >= log_from {
                tracing::info!(member, round_trip_ms, "member is distant or busy; Raft timeouts adapt");
                log_from = round_trip * 2;
            }
            was_too_slow = is_too_slow;
        }
        tokio::time::sleep(PING_INTERVAL).await;
    }
}

async fn ping_and_record(node: &Node, id: u64, peer: &Peer) {
    let result = ping(node, id, peer).await;
    node.peers.round_trips().record(id, result.map_err(|error| error.kind()));
}

async fn ping(node: &Node, id: u64, peer: &Peer) -> io::Result<Duration> {
    let control = node.peers.channel(id, peer, Lane::Control);
    control.connection().await?;
    node.peers.channel(id, peer, Lane::Log).connect_in_background();
    let sent_at = Instant::now();
    control.call(&PeerRequest::Belong, CONNECT_TIMEOUT).await?;
    Ok(sent_at.elapsed())
}
