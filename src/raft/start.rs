//! Starts a Raft member and its background tasks.

use std::io;
use std::sync::Arc;

use futures_util::future::BoxFuture;

use super::leader::ticker::Ticker;
use super::leader::{crash, election, ping, propose};
use super::membership::{reconcile, record_bootstrap, rejection_monitor};
use super::node::RaftNode;
use super::settings::RaftSettings;
use super::state::machine::ApplyObserver;
use super::storage::Storage;

impl RaftNode {
    /// Starts Raft and the node's background tasks. A node that bootstraps a new cluster initializes Raft with the
    /// initial members. A node that joins a cluster gets the membership from the leader.
    ///
    /// # Errors
    /// The stored data is unreadable, the node has neither bootstrapped nor joined a cluster, or openraft rejects the
    /// settings.
    pub fn start(
        storage: Storage,
        settings: &RaftSettings,
        observer: Arc<dyn ApplyObserver>,
    ) -> BoxFuture<'_, io::Result<Arc<Self>>> {
        // Boxed, so that this crate compiles openraft's tasks. An async fn is compiled by each crate that awaits it.
        Box::pin(async move {
            let (heartbeat_ticker, housekeeping_ticker) = (Ticker::new()?, Ticker::new()?);
            let node = Self::open(storage, settings, observer).await?;
            node.spawn_supervised(
                "the housekeeping timer",
                node.housekeeping_timer.clone().run(housekeeping_ticker),
            );
            node.spawn_supervised("the election timer", election::run_election_timer(node.clone()));
            node.spawn_supervised(
                "the heartbeat timer",
                election::run_heartbeat_timer(node.clone(), settings.heartbeat_interval, heartbeat_ticker),
            );
            node.spawn_supervised("leader crash detection", crash::run(node.clone()));
            node.spawn_supervised("the member ping task", ping::run(node.clone()));
            node.spawn_supervised("the refresh window", propose::run_refresh_windows(node.clone()));
            node.spawn_supervised("membership reconciliation", reconcile::run(node.clone()));
            node.spawn_supervised("removal detection", rejection_monitor::run(node.clone()));
            node.spawn_supervised("the bootstrap record task", record_bootstrap::run(node.clone()));
            Ok(node)
        })
    }
}
