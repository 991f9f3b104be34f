//! Key expiry. Only the leader advances the cluster clock and proposes `Expire` when a key is due.

use std::sync::Arc;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use muster_keyspace::Command;

use crate::Store;

/// Minimum time between two checks for expired keys, so that one log entry can remove many keys. A key can therefore
/// expire late by this interval plus the latency of one write.
const MIN_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Proposes the removal of expired keys while this node is the leader, until `stop` is cancelled.
pub(crate) async fn run_expiry_loop(store: Arc<Store>, stop: CancellationToken) {
    while stop.run_until_cancelled(expire_keys_when_due(&store)).await.is_some() {}
}

/// Waits until this node is the leader, then removes the expired keys. If no key has expired, waits until the next
/// expiry time arrives or changes.
async fn expire_keys_when_due(store: &Store) {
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
