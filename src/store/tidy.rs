//! The leader's duty towards folders that nobody can look after: a heartbeat that ends by itself, or the lock of a program that is gone,
//! leaves the folder of its name behind, and no machine may touch what is another's. An empty one means nothing.

use std::sync::Arc;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use super::Store;
use crate::keyspace::{Command, Key};
use crate::model::{DUPLICATES, HEARTBEATS, LOCKS};

/// How often the leader looks.
const PAUSE: Duration = Duration::from_secs(10);

/// How many are removed at a look, so that many that end at once are no storm of writes.
const MOST: usize = 500;

/// Runs until `stop`.
pub async fn run(store: Arc<Store>, stop: CancellationToken) {
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            () = tokio::time::sleep(PAUSE) => {}
        }
        if !store.node().is_leader() {
            continue;
        }
        let frozen = store.node().state().read().keyspace.freeze_keys();
        let look = move || {
            let folders =
                [HEARTBEATS, LOCKS, DUPLICATES].into_iter().flat_map(|above| frozen.empty_folders(above));
            folders.take(MOST).collect::<Vec<Key>>()
        };
        // As many as clients have made.
        let empty = match store.threads().answers.spawn(async move { look() }).await {
            Ok(empty) => empty,
            Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            Err(_) => return,
        };
        for key in empty {
            // It is left alone when something has come into it meanwhile.
            let removal = Command::Delete { key, dir: true, recursive: false };
            if let Err(error) = store.propose(removal).await {
                tracing::debug!(%error, "an empty folder stays");
            }
        }
    }
}
