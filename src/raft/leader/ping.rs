//! Pings every other member to measure the round trip and to learn about its links. This also keeps open the connections
//! that an election needs.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;

use crate::node::RaftNode;
use crate::peer::dial::CONNECT_TIMEOUT;
use crate::peer::network::TrafficClass;
use crate::peer::round_trips::PingResult;
use crate::peer::wire::{LinkReport, PeerRequest};
use crate::types::Peer;

const PING_RETRY_TIMEOUT: Duration = Duration::from_secs(1);

/// Round-trip time at or above which a "high latency" message is logged for a member.
const HIGH_LATENCY_LOG_THRESHOLD: Duration = Duration::from_millis(50);

/// State of the link to a member. Its changes are logged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LinkState {
    Near,
    Distant,
    TooSlow,
    /// The member's host rejects or closes the connection.
    Refused,
    /// The ping timed out, or the member's host is unreachable.
    Silent,
}

impl RaftNode {
    /// Returns the median round-trip time to member `id`, or an error if the latest ping failed. Returns `None` before
    /// the first ping.
    pub fn ping_result(&self, id: u64) -> Option<PingResult> {
        self.peers.round_trips().ping_result(id)
    }

    /// Waits for the next round of pings and other periodic checks. Sharing their timer saves an idle node a wake-up.
    pub async fn housekeeping_tick(&self) {
        self.housekeeping_timer.tick().await;
    }

    /// Pings those of `members` whose latest ping failed. They may have started in the meantime.
    pub async fn retry_failed_pings(&self, members: &BTreeSet<u64>) {
        let mut failed = self.members();
        failed.retain(|id, _| {
            members.contains(id) && self.ping_result(*id).is_some_and(|result| result.is_err())
        });
        let pings = join_all(failed.iter().map(|(id, peer)| ping_and_record(self, *id, peer)));
        // If the retry times out, the earlier failure remains recorded.
        let _ = tokio::time::timeout(PING_RETRY_TIMEOUT, pings).await;
    }
}

/// Pings all other members periodically until Raft stops.
pub(crate) async fn run(node: Arc<RaftNode>) {
    let mut role = node.role.subscribe();
    loop {
        let members = node.members();
        // Ping only if this node is in the membership. A new member first replays old memberships, whose addresses may
        // now belong to other nodes.
        let me = node.identity.member;
        let others = members.iter().filter(|(id, _)| **id != me && members.contains_key(&me));
        let pinging = join_all(others.map(|(id, peer)| ping_periodically(&node, *id, peer)));
        let members_changed = async {
            while node.members() == members {
                node.peers.round_trips().set_members(&members.keys().copied().collect(), node.voters());
                role.changed().await.ok()?;
            }
            Some(())
        };
        tokio::select! {
            changed = members_changed => if changed.is_none() { return },
            // `pinging` completes only if there is no member to ping. In that case, wait for a membership change.
            () = async { pinging.await; std::future::pending().await } => {}
        }
    }
}

async fn ping_periodically(node: &RaftNode, id: u64, peer: &Peer) {
    let mut state = node.ping_result(id).map(|result| classify_link(result, None, node.election_timeout));
    loop {
        let error = ping_and_record(node, id, peer).await;
        if let Some(result) = node.ping_result(id) {
            let next = classify_link(result, state, node.election_timeout);
            if state != Some(next) {
                log_link_state_change(node, id, (state, next), result, error);
            }
            state = Some(next);
        }
        node.housekeeping_timer.tick().await;
    }
}

fn classify_link(result: PingResult, before: Option<LinkState>, election: Duration) -> LinkState {
    // Use hysteresis, so that a round-trip time near the threshold does not flood the log.
    let distant = if before == Some(LinkState::Distant) {
        HIGH_LATENCY_LOG_THRESHOLD / 2
    } else {
        HIGH_LATENCY_LOG_THRESHOLD
    };
    match result {
        Err(io::ErrorKind::TimedOut | io::ErrorKind::HostUnreachable | io::ErrorKind::NetworkUnreachable) => {
            LinkState::Silent
        }
        Err(_) => LinkState::Refused,
        Ok(round_trip) if round_trip > election => LinkState::TooSlow,
        Ok(round_trip) if round_trip >= distant => LinkState::Distant,
        Ok(_) => LinkState::Near,
    }
}

fn log_link_state_change(
    node: &RaftNode,
    id: u64,
    change: (Option<LinkState>, LinkState),
    result: PingResult,
    error: Option<io::Error>,
) {
    let (member, name) = (format!("{id:x}"), node.state().read().member_name(id));
    let round_trip_ms = result.ok().map(|round_trip| round_trip.as_millis());
    let error = error.map(|error| error.to_string());
    match change {
        (None, LinkState::Refused | LinkState::Silent) => {
            tracing::info!(member, name, error, "member is not reachable yet")
        }
        (_, LinkState::Refused | LinkState::Silent) => {
            tracing::warn!(member, name, error, "member became unreachable")
        }
        (_, LinkState::TooSlow) => tracing::warn!(
            member,
            name,
            round_trip_ms,
            "round trip exceeds the election timeout; raise store.election_timeout to twice the round trip"
        ),
        (_, LinkState::Distant) => {
            tracing::info!(member, name, round_trip_ms, "member has high latency; adapting Raft timeouts");
        }
        (Some(LinkState::Refused | LinkState::Silent), LinkState::Near) => {
            tracing::info!(member, name, "member is reachable")
        }
        (_, LinkState::Near) => {}
    }
}

/// Pings member `id` and records the round-trip time or the failure. If the ping fails, returns the error so that the
/// caller can log it.
async fn ping_and_record(node: &RaftNode, id: u64, peer: &Peer) -> Option<io::Error> {
    let result = ping(node, id, peer).await;
    node.peers.round_trips().record(id, result.as_ref().copied().map_err(io::Error::kind));
    result.err()
}

async fn ping(node: &RaftNode, id: u64, peer: &Peer) -> io::Result<Duration> {
    let control = node.peers.channel(id, peer, TrafficClass::Control);
    control.get_or_connect().await?;
    node.peers.channel(id, peer, TrafficClass::Log).connect_in_background();
    let sent_at = Instant::now();
    let response = control.call(&PeerRequest::Belong, CONNECT_TIMEOUT).await?;
    node.peers.round_trips().record_link_report(id, LinkReport::from_response(&response));
    Ok(sent_at.elapsed())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_partition_right_after_a_refusal_is_a_new_state() {
        let state = |error| classify_link(Err(error), None, Duration::from_secs(1));
        assert_ne!(state(io::ErrorKind::PermissionDenied), state(io::ErrorKind::TimedOut));
        assert_eq!(state(io::ErrorKind::HostUnreachable), state(io::ErrorKind::TimedOut));
    }
}
