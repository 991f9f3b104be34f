//! Deletes the log and snapshot files that hold past values.

use std::io;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use tokio::time::{Instant, sleep};

use crate::RaftNode;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Time for which a leader keeps entries that a member lacks. Afterwards that member needs a snapshot.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);

impl RaftNode {
    /// Replaces the present log and snapshot by a new snapshot. `append_entry` must add an entry to the log and wait until
    /// this node has applied it.
    pub async fn discard_log_files<F: Future<Output = io::Result<()>>>(
        &self,
        append_entry: impl Fn() -> F,
    ) -> io::Result<()> {
        // A snapshot that includes this entry cannot have begun before the call.
        let index = self.log.start_segment().await?;
        while *self.state().watch_applied().borrow() < index {
            append_entry().await?;
            sleep(POLL_INTERVAL).await;
        }
        let (raft, deadline) = (self.raft(), Instant::now() + CATCH_UP_TIMEOUT);
        while self.log.last_purged_id().is_none_or(|id| id.index < index) {
            let metrics = raft.metrics().borrow_watched().clone();
            let is_replicated =
                metrics.replication.iter().flatten().all(|(_, id)| id.is_some_and(|id| id.index >= index));
            if metrics.snapshot.is_none_or(|id| id.index < index) {
                raft.trigger().snapshot().await.map_err(io::Error::other)?;
            } else if is_replicated || Instant::now() >= deadline {
                self.log.announce_purge(index);
                raft.trigger().purge_log(index).await.map_err(io::Error::other)?;
            }
            sleep(POLL_INTERVAL).await;
        }
        let state = self.state().clone();
        tokio::task::spawn_blocking(move || state.snapshot_dir().remove_old_snapshots()).await?
    }
}
