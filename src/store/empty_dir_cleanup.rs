//! Leader task that removes the empty directories left by expired heartbeats and locks. Their owner is gone, and other
//! machines lack permission to remove them.

use std::sync::Arc;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use super::Store;
use crate::keyspace::{Command, Key};
use crate::model::{HEARTBEATS, LOCKS, REFUSED_MACHINES};

const SWEEP_INTERVAL: Duration = Duration::from_secs(10);

/// Prevents a burst of writes when many keys expire at once.
const MAX_REMOVALS_PER_SWEEP: usize = 500;

/// Runs until `stop`.
pub async fn run(store: Arc<Store>, stop: CancellationToken) {
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            () = tokio::time::sleep(SWEEP_INTERVAL) => {}
        }
        if !store.node().is_leader() {
            continue;
        }
        let frozen = store.node().state().read().keyspace.snapshot_keys();
        let look = move || {
            let folders = [HEARTBEATS, LOCKS, REFUSED_MACHINES]
                .into_iter()
                .flat_map(|above| frozen.empty_directories(above));
            folders.take(MAX_REMOVALS_PER_SWEEP).collect::<Vec<Key>>()
        };
        // Scan on the runtime for large responses, because clients can create any number of directories.
        let empty = match store.threads().responses.spawn(async move { look() }).await {
            Ok(empty) => empty,
            Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            Err(_) => return,
        };
        for key in empty {
            // A non-recursive delete fails if the directory is no longer empty.
            let removal = Command::Delete { key, dir: true, recursive: false };
            if let Err(error) = store.propose(removal).await {
                tracing::debug!(%error, "cannot remove an empty directory");
            }
        }
    }
}
