//! Commits the bootstrap record, the first command in a new cluster's log.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::keyspace::{Command, batch};
use crate::raft::node::RaftNode;
use crate::raft::types::BatchId;

const POLL_INTERVAL: Duration = Duration::from_millis(20);

const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs until the bootstrap record is applied. An initial member proposes it while leading. All use the same batch id,
/// so the record is applied once.
pub async fn run(node: Arc<RaftNode>) {
    let mut applied = node.state().applied();
    while !node.is_bootstrapped() {
        let deadline = Instant::now() + PROPOSAL_TIMEOUT;
        let ready = node.join_record.founds && node.is_leader() && node.read_barrier(deadline).await.is_ok();
        if ready && !node.is_bootstrapped() {
            let incarnation = node.join_record.incarnation;
            let command = Command::Found { incarnation, folders: node.join_record.folders.clone() };
            let commands = match batch::encode(&[command], node.state().cluster_version().current()) {
                Ok(commands) => commands.into(),
                Err(error) => {
                    tracing::error!(%error, "cannot encode the bootstrap record; new members cannot join");
                    return;
                }
            };
            let ticket = BatchId { node: incarnation, session: 1, seq: 1 };
            if let Err(error) = node.propose(ticket, commands, deadline).await {
                tracing::info!(%error, "cannot commit the bootstrap record yet; retrying");
            }
        }
        if matches!(tokio::time::timeout(POLL_INTERVAL, applied.changed()).await, Ok(Err(_))) {
            return;
        }
    }
}
