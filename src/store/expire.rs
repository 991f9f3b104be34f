//! Key expiry. Only the leader advances the cluster clock and proposes `Expire` when a key is due.

use std::sync::Arc;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use super::Store;
use crate::keyspace::Command;

/// Minimum time between two checks, so that keys that are due together share a log entry. Keys expire late by at most
/// this interval plus the latency of one proposal.
const MIN_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Proposes the removal of expired keys while this node is the leader, until `stop` is cancelled.
pub async fn run(store: Arc<Store>, stop: CancellationToken) {
    while stop.run_until_cancelled(expire_or_wait(&store)).await.is_some() {}
}

/// Expires the keys that are due, or waits until some may be.
async fn expire_or_wait(store: &Store) {
    let node = store.node();
    node.wait_until_leader().await;
    let min_interval = tokio::time::sleep(MIN_CHECK_INTERVAL);
    let mut next_expiry = node.state().signals().watch_next_expiry();
    let due = next_expiry.borrow_and_update().unwrap_or(i64::MAX);
    let remaining = Duration::from_nanos(due.saturating_sub(node.advance_clock()).max(0).cast_unsigned());
    if remaining.is_zero() {
        propose_expiry(store).await;
    } else {
        // The caller checks the deadline again after this wait, because the cluster clock may pause or a new leader may
        // advance it.
        tokio::select! {
            _ = next_expiry.changed() => {}
            () = node.wait_for_leader_change(Some(node.identity().member), remaining) => {}
        }
    }
    min_interval.await;
}

async fn propose_expiry(store: &Store) {
    if let Err(error) = store.propose(Command::Expire).await {
        tracing::debug!(%error, "cannot propose key expiry; retrying");
    }
}
