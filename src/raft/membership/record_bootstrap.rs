//! Commits the bootstrap record, the first command in a new cluster's log.

use std::sync::Arc;
use std::time::{Duration, Instant};

use muster_keyspace::{Command, batch};

use crate::node::RaftNode;
use crate::types::BatchId;

const POLL_INTERVAL: Duration = Duration::from_millis(20);

const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(5);

/// Commits the log entry that records the cluster's bootstrap, and returns once it is applied. Any initial member that
/// becomes leader proposes the entry. All of them use the same batch id, so the entry is applied only once.
pub(crate) async fn run(node: Arc<RaftNode>) {
    let mut applied = node.state().watch_applied();
    while !node.is_bootstrapped() {
        let deadline = Instant::now() + PROPOSAL_TIMEOUT;
        let ready = node.join_record.took_part_in_bootstrap
            && node.is_leader()
            && node.read_barrier(deadline).await.is_ok();
        if ready && !node.is_bootstrapped() {
            let incarnation = node.join_record.bootstrap_id;
            let command = Command::Found { incarnation, folders: node.join_record.data_dir_ids.clone() };
            let commands = match batch::encode(&[command], node.state().cluster_version().current()) {
                Ok(commands) => commands.into(),
                Err(error) => {
                    tracing::error!(%error, "cannot encode the Raft log entry that records the cluster's bootstrap; new members cannot join");
                    return;
                }
            };
            let batch_id = BatchId { node: incarnation, start_epoch: 1, seq: 1 };
            if let Err(error) = node.propose(batch_id, commands, deadline).await {
                tracing::info!(%error, "cannot commit the Raft log entry that records the cluster's bootstrap; retrying");
            }
        }
        if matches!(tokio::time::timeout(POLL_INTERVAL, applied.changed()).await, Ok(Err(_))) {
            return;
        }
    }
}
