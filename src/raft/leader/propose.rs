//! The leader's side of a proposal: stamps a batch of commands and appends it to the log.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use openraft::errors::{ClientWriteError, RaftError};
use tokio_util::bytes::Bytes;

use muster_base::clock::{LogEntryTimestamp, wall_nanos};

use crate::node::RaftNode;
use crate::peer::wire::PeerResponse;
use crate::types::{BatchId, Proposal};

/// Maximum time that a proposal waits while the leader's log is full.
const FULL_LOG_WAIT_TIMEOUT: Duration = Duration::from_secs(5);

impl RaftNode {
    /// Proposes a batch of commands. Returns once this node has applied the batch.
    pub(crate) async fn propose_as_leader(&self, batch_id: BatchId, commands: Bytes) -> PeerResponse {
        let until_expiry = || {
            let next = self.state().signals().watch_next_expiry().borrow().unwrap_or(i64::MAX);
            Duration::from_nanos(next.saturating_sub(self.read_clock()).max(0).cast_unsigned())
        };
        match self.refresh_window.admit(batch_id, &commands, Instant::now(), until_expiry) {
            Some(response) => {
                response.await.unwrap_or_else(|_| PeerResponse::Failed("the leader has stopped".into()))
            }
            None => self.append_proposal(batch_id, commands).await,
        }
    }

    /// Adds the leader's timestamp to a batch and passes it to openraft.
    async fn append_proposal(&self, batch_id: BatchId, commands: Bytes) -> PeerResponse {
        // Refuse the proposal if the quorum is lost. An appended entry could not be committed now, but might still take
        // effect later.
        if self.has_lost_quorum() || self.leader().is_none() {
            return PeerResponse::NoQuorum;
        }
        if tokio::time::timeout(FULL_LOG_WAIT_TIMEOUT, self.log.disk_limit().wait_below_limit())
            .await
            .is_err()
        {
            return PeerResponse::Failed("the leader's log is full until a snapshot completes".into());
        }
        // The request may have reached a follower, which must not advance the cluster clock.
        let clock = if self.is_leader() { self.advance_clock() } else { self.read_clock() };
        let at = LogEntryTimestamp { clock, wall: wall_nanos() };
        match self.raft().client_write(Proposal { proposed_at: at, batch_id, commands }).await {
            Ok(_) => PeerResponse::Proposed,
            Err(RaftError::APIError(ClientWriteError::ForwardToLeader(to))) => {
                PeerResponse::NotLeader(to.leader_id)
            }
            Err(error) => PeerResponse::Failed(error.to_string()),
        }
    }
}

/// Proposes the batches of each [refresh window](super::refresh_window). It must run on Raft's thread: openraft then
/// finds them all in its queue, and appends them together.
pub(crate) async fn run_refresh_windows(node: Arc<RaftNode>) {
    loop {
        let batches = node.refresh_window.next_batches().await;
        let proposals = join_all(batches.into_iter().map(|(batch_id, commands, sender)| {
            let node = node.clone();
            // The proposer may have timed out.
            async move { drop(sender.send(node.append_proposal(batch_id, commands).await)) }
        }));
        node.spawn_supervised("a window of refreshes", async { drop(proposals.await) });
    }
}
