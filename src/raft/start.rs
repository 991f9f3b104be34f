//! Starts a Raft member and its background tasks.

use std::io;
use std::sync::Arc;

use super::leader::{election, ping};
use super::membership::{reconcile, record_bootstrap, rejection_monitor};
use super::node::RaftNode;
use super::settings::RaftSettings;
use super::state::machine::ApplyObserver;
use super::storage::Storage;

impl RaftNode {
    /// Starts the member. In a new cluster, the initial members in the join record become the first membership. A
    /// joining node waits for the leader's entries instead.
    ///
    /// # Errors
    /// The stored data is unreadable, the join record is missing, or openraft rejects the settings.
    pub async fn start(
        storage: Storage,
        tuning: &RaftSettings,
        observer: Arc<dyn ApplyObserver>,
    ) -> io::Result<Arc<Self>> {
        let node = Self::open(storage, tuning, observer).await?;
        node.supervise("the election timer", election::run_election_timer(node.clone()));
        node.supervise(
            "the heartbeat timer",
            election::run_heartbeat_timer(node.clone(), tuning.heartbeat_interval),
        );
        node.supervise("the pinging of members", ping::run(node.clone()));
        node.supervise("the reconciliation of members", reconcile::run(node.clone()));
        node.supervise("the look-out for this node's removal", rejection_monitor::run(node.clone()));
        node.supervise("the record of the founding", record_bootstrap::run(node.clone()));
        Ok(node)
    }
}
