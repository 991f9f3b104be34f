//! Leader task that removes the keyspace directories left empty when heartbeat and lock keys expire. Clients cannot do
//! this: the machine that wrote the keys is gone, and other machines lack permission.

use std::sync::Arc;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use muster_keyspace::{Command, Key};
use muster_model::{HEARTBEATS_DIR, LOCKS_DIR, REFUSED_MACHINES_DIR};

use crate::Store;

const SWEEP_INTERVAL: Duration = Duration::from_secs(10);

/// Maximum number of directories removed per sweep. Prevents a burst of writes when many keys expire at once.
const MAX_REMOVALS_PER_SWEEP: usize = 500;

/// Removes empty directories periodically while this node is the leader, until `stop` is cancelled.
pub(crate) async fn run_cleanup_loop(store: Arc<Store>, stop: CancellationToken) {
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            () = tokio::time::sleep(SWEEP_INTERVAL) => {}
        }
        if !store.node().is_leader() {
            continue;
        }
        let snapshot = store.node().state().read().keyspace.snapshot_for_backup();
        let scan = move || {
            let directories = [HEARTBEATS_DIR, LOCKS_DIR, REFUSED_MACHINES_DIR]
                .into_iter()
                .flat_map(|parent| snapshot.empty_directories(parent));
            directories.take(MAX_REMOVALS_PER_SWEEP).collect::<Vec<Key>>()
        };
        // The scan can be slow, because clients can create any number of directories. Run it on the runtime that renders
        // large responses.
        let empty = match store.runtimes().responses.spawn(async move { scan() }).await {
            Ok(empty) => empty,
            Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            Err(_) => return,
        };
        for key in empty {
            // A non-recursive delete fails if the directory is no longer empty.
            let removal = Command::Delete { key, dir: true, recursive: false };
            if let Err(error) = store.propose(removal).await {
                tracing::debug!(%error, "cannot remove an empty directory from the keyspace");
            }
        }
    }
}
