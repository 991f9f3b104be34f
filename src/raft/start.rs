//! Starts a Raft member and its background tasks.

use std::io;
use std::sync::Arc;

use super::leader::ticker::Ticker;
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
        settings: &RaftSettings,
        observer: Arc<dyn ApplyObserver>,
    ) -> io::Result<Arc<Self>> {
        let (heartbeat_ticker, housekeeping_ticker) = (Ticker::new()?, Ticker::new()?);
        let node = Self::open(storage, settings, observer).await?;
        node.spawn_supervised("the housekeeping timer", node.housekeeping.clone().run(housekeeping_ticker));
        node.spawn_supervised("the election timer", election::run_election_timer(node.clone()));
        node.spawn_supervised(
            "the heartbeat timer",
            election::run_heartbeat_timer(node.clone(), settings.heartbeat_interval, heartbeat_ticker),
        );
        node.spawn_supervised("the member ping task", ping::run(node.clone()));
        node.spawn_supervised("membership reconciliation", reconcile::run(node.clone()));
        node.spawn_supervised("removal detection", rejection_monitor::run(node.clone()));
        node.spawn_supervised("the bootstrap record task", record_bootstrap::run(node.clone()));
        Ok(node)
    }
}
