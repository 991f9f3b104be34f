//! Membership queries and leadership transfer requests of a [`RaftNode`].

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use openraft::async_runtime::WatchReceiver;

use muster_base::util::collect::CollectMap;

use super::progress::ReplicationProgress;
use crate::node::{NodeError, RaftNode};
use crate::peer::identity::RejectionReason;
use crate::peer::network::TrafficClass;
use crate::peer::wire::{ClusterInfo, PeerRequest, PeerResponse};
use crate::storage::REJECTION_REASON_KEY;
use crate::types::Peer;

const LEADER_TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);

impl RaftNode {
    /// Fetches every member's replication progress from the leader, retrying until `deadline`.
    pub async fn member_progress(&self, deadline: Instant) -> Result<ReplicationProgress, NodeError> {
        loop {
            let known = self.leader();
            match self.call_leader(|| PeerRequest::Progress, deadline).await {
                Ok(PeerResponse::Progress(progress)) => return Ok(progress),
                Ok(other) => {
                    tracing::debug!(response = ?other, "leader did not return the replication progress; retrying")
                }
                Err(NodeError::Unreached(error)) => {
                    tracing::debug!(%error, "replication progress query did not reach the Raft leader; retrying")
                }
                Err(error) => return Err(error),
            }
            self.wait_to_retry(known, deadline).await?;
        }
    }

    /// Pings `members` and returns those that respond within `timeout`. This detects a failed member sooner than the
    /// leader's replication status does.
    pub async fn responding_members(&self, members: &BTreeSet<u64>, timeout: Duration) -> BTreeSet<u64> {
        let (peers, me) = (self.members(), self.identity().member);
        let ping = async |id: u64| {
            let responded = match peers.get(&id) {
                _ if id == me => true,
                Some(peer) => {
                    let channel = self.peers.channel(id, peer, TrafficClass::Control);
                    channel.call(&PeerRequest::Belong, timeout).await.is_ok()
                }
                None => false,
            };
            responded.then_some(id)
        };
        join_all(members.iter().map(|id| ping(*id))).await.into_iter().flatten().collect()
    }

    /// Returns the replication progress of all members, or `None` if this node is not the leader.
    pub fn progress_as_leader(&self) -> Option<ReplicationProgress> {
        ReplicationProgress::from_leader_metrics(
            &self.raft().metrics().borrow_watched(),
            self.timeouts().member_loss_timeout(),
        )
    }

    pub(crate) fn progress_response(&self) -> PeerResponse {
        self.progress_as_leader()
            .map_or_else(|| PeerResponse::NotLeader(self.leader()), PeerResponse::Progress)
    }

    /// Transfers leadership to `to`, or to the most up-to-date voter if `None`. Returns the new leader.
    ///
    /// # Errors
    /// `FailedPrecondition`: the target cannot or did not take over. `TimedOut`: no leader handled the request.
    pub async fn move_leader(&self, to: Option<u64>) -> Result<u64, NodeError> {
        self.wait_for_leader_change(None, LEADER_TRANSFER_TIMEOUT).await;
        let Some(leader) = self.leader() else { return Err(NodeError::TimedOut) };
        if to == Some(leader) {
            return Ok(leader);
        }
        let answer = if leader == self.identity().member {
            self.transfer_leadership(to).await
        } else {
            let Some(peer) = self.members().remove(&leader) else { return Err(NodeError::TimedOut) };
            let channel = self.peers.channel(leader, &peer, TrafficClass::Control);
            let answer = channel.call(&PeerRequest::MoveLeader { to }, LEADER_TRANSFER_TIMEOUT * 2).await;
            answer.unwrap_or_else(|error| PeerResponse::Failed(error.to_string()))
        };
        match answer {
            PeerResponse::Moved(Ok(leader)) => Ok(leader),
            PeerResponse::Moved(Err(reason)) => Err(NodeError::FailedPrecondition(reason)),
            other => {
                tracing::debug!(response = ?other, "leadership transfer request failed");
                Err(NodeError::TimedOut)
            }
        }
    }

    /// Handles a `MoveLeader` request on the leader.
    pub(crate) async fn transfer_leadership(&self, to: Option<u64>) -> PeerResponse {
        let Some(progress) = self.progress_as_leader() else { return PeerResponse::NotLeader(self.leader()) };
        let mut heirs: BTreeSet<u64> =
            progress.voters().intersection(&progress.responding_members()).copied().collect();
        heirs.remove(&progress.leader);
        if let Some(to) = to {
            if !progress.voters().contains(&to) {
                return PeerResponse::Moved(Err(format!(
                    "member {to:x} cannot become leader: it is not a voter"
                )));
            }
            heirs.retain(|id| *id == to);
            if heirs.is_empty() {
                return PeerResponse::Moved(Err(format!(
                    "member {to:x} cannot become leader: it is unreachable"
                )));
            }
        }
        if heirs.is_empty() {
            return PeerResponse::Moved(Err("no other voter is reachable".into()));
        }
        let moved = self.transfer_leadership_to(&heirs, LEADER_TRANSFER_TIMEOUT).await;
        PeerResponse::Moved(match (self.leader().filter(|_| moved), to) {
            (Some(leader), Some(to)) if leader != to => {
                Err(format!("member {to:x} did not take over; member {leader:x} became leader instead"))
            }
            (Some(leader), _) => Ok(leader),
            (None, _) => Err("timed out waiting for a new leader".into()),
        })
    }

    /// Returns whether member `id` has been removed from both the keyspace's member list and the Raft membership. During
    /// joint consensus, it must be absent from both configurations.
    pub fn is_fully_removed(&self, id: u64) -> bool {
        let replica = self.state().read();
        replica.keyspace.member_list().is_removed(id) && !replica.has_member(id)
    }

    /// Waits until member `id` is fully removed. Returns `false` if `timeout` passes first.
    pub async fn wait_until_removed(&self, id: u64, timeout: Duration) -> bool {
        let mut applied = self.state().watch_applied();
        let mut rejection = self.peers.registry().watch_rejection();
        let dropped = async { while !self.is_fully_removed(id) && applied.changed().await.is_ok() {} };
        let rejected = async {
            // A removed node never receives the log entry that completes its removal. It finds out when a peer rejects
            // it.
            let removed = |reason: &Option<RejectionReason>| *reason == Some(RejectionReason::Removed);
            if id != self.identity().member || rejection.wait_for(removed).await.is_err() {
                std::future::pending::<()>().await;
            }
        };
        let either = async {
            tokio::select! {
                () = dropped => {}
                () = rejected => {}
            }
        };
        tokio::time::timeout(timeout, either).await.is_ok()
    }

    /// Returns the member list, and the id of the member registered at `peer_urls`.
    pub(crate) fn cluster_info(&self, peer_urls: &[String]) -> ClusterInfo {
        let replica = self.state().read();
        let roster = replica.keyspace.member_list().members();
        let mine = roster.iter().find(|(_, seat)| seat.peer_urls.iter().any(|url| peer_urls.contains(url)));
        let member = mine.map(|(id, _)| *id);
        let peer = |id: &u64, peer_urls: &[String]| Peer {
            name: replica.member_name(*id),
            peer_urls: peer_urls.to_vec(),
        };
        let members: BTreeMap<u64, Peer> =
            roster.iter().map(|(id, seat)| (*id, peer(id, &seat.peer_urls))).collect_map();
        ClusterInfo { cluster: self.identity().cluster, member, members }
    }

    /// Returns whether a member that `--force-new-cluster` has excluded still tries to connect to this node.
    pub fn hears_excluded_member(&self) -> bool {
        self.peers.registry().hears_excluded_member()
    }

    /// Waits until the cluster rejects this node, and returns the reason. If the rejection is permanent, as after a
    /// removal, it is saved to disk before returning.
    pub async fn wait_until_rejected(&self) -> io::Result<RejectionReason> {
        let mut rejection = self.peers.registry().watch_rejection();
        let refusal = match rejection.wait_for(Option::is_some).await.map(|reason| *reason) {
            Ok(Some(refusal)) => refusal,
            Ok(None) | Err(_) => std::future::pending().await,
        };
        if matches!(
            refusal,
            RejectionReason::OtherMember(_) | RejectionReason::LeftBehind | RejectionReason::Twice
        ) {
            return Ok(refusal);
        }
        let metadata = self.metadata.clone();
        tokio::task::spawn_blocking(move || metadata.write(REJECTION_REASON_KEY, &Some(refusal)))
            .await
            .map_err(io::Error::other)??;
        Ok(refusal)
    }
}
