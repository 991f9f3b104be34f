//! Key expiry. Only the leader advances the cluster clock and proposes `Expire` when a key is due.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::Store;
use crate::keyspace::Command;

/// Interval at which the leader checks for expired keys. Keys expire late by at most this interval plus the latency of
/// one proposal.
const EXPIRY_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Proposes the removal of expired keys while this node is the leader, until `stop` is cancelled. The cluster clock
/// keeps advancing while a proposal waits for the quorum.
pub async fn run(store: Arc<Store>, stop: CancellationToken) {
    let mut ticks = tokio::time::interval(EXPIRY_POLL_INTERVAL);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut proposed: Option<JoinHandle<()>> = None;
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            _ = ticks.tick() => {}
        }
        if !store.node().is_leader() {
            continue;
        }
        let now = store.node().advance_clock();
        let due = store.node().state().read().keyspace.next_expiry().is_some_and(|due| due <= now);
        if due && proposed.as_ref().is_none_or(JoinHandle::is_finished) {
            proposed = Some(tokio::spawn(propose_expiry(store.clone())));
        }
    }
}

async fn propose_expiry(store: Arc<Store>) {
    let _guard = store.node().state().panic_signal().guard("key expiry");
    if let Err(error) = store.propose(Command::Expire).await {
        tracing::debug!(%error, "cannot propose key expiry; retrying");
    }
}
