//! This node's journal: the changes of the v2 keyspace with time and user, kept in sled long after they have left the
//! history in memory. It is not replicated, and nothing else depends on it.
//!
//! - `recorder` queues applied events. It is all that runs on Raft's task, and it only clones pointers.
//! - `writer` is a background thread that encodes (`entry`), indexes (`segment`) and stores (`part`) them.
//! - `parts` bounds the journal by deleting its oldest part, a sled database of its own.
//! - `read` answers queries from the parts that the writer has published; `watch` serves old watches from them.
//! - Changes that were not recorded appear as a gap entry. Any damage, error or panic costs the journal, never the store.

mod bloom;
mod entry;
mod part;
mod parts;
mod read;
mod recorder;
mod segment;
#[cfg(test)]
mod tests;
mod view;
mod watch;
mod writer;

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Semaphore, watch as channel};

use crate::config::JournalLimits;
use crate::model::journal::{JournalPage, JournalQuery, JournalSelector};
use crate::raft::RaftNode;
pub use read::ReadRights;
pub use recorder::JournalRecorder;
use view::{JournalState, JournalView};

/// Name of the journal's directory in the data directory.
pub const JOURNAL_DIR: &str = "journal";

const MAX_CONCURRENT_READS: usize = 4;

/// How long a read waits for the writer to catch up, and then for its turn.
const READ_WAIT_TIMEOUT: Duration = Duration::from_secs(4);

/// Minimum time between the reads of a long poll on a key. Any change wakes such a poll and each read makes the writer
/// publish, so two polls would otherwise wake each other without a pause.
const KEY_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// How long a stopping node waits for the writer. Raft's log supplies the rest at the next start.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Clone, Debug, thiserror::Error)]
pub enum JournalReadError {
    #[error("the journal is switched off; set store.journal = true to keep one")]
    Disabled,
    #[error("the journal is unavailable: {0}")]
    Unavailable(String),
    #[error("the journal is busy; try again")]
    Busy,
}

#[derive(Debug)]
pub struct Journal {
    recorder: Arc<JournalRecorder>,
    state: channel::Receiver<JournalState>,
    read_permits: Arc<Semaphore>,
}

impl Journal {
    /// Starts the writer, which opens `directory` in the background. `owner` identifies the data directory, so that a
    /// journal left by another member is not continued.
    pub fn start(directory: PathBuf, owner: u64, limits: JournalLimits) -> io::Result<Self> {
        let recorder = Arc::new(JournalRecorder::default());
        let (sender, state) = channel::channel(JournalState::default());
        let writer = writer::JournalWriter::new(directory, owner, limits, recorder.clone(), sender);
        std::thread::Builder::new().name("journal".into()).spawn(move || writer.run())?;
        Ok(Self { recorder, state, read_permits: Arc::new(Semaphore::new(MAX_CONCURRENT_READS)) })
    }

    pub fn recorder(&self) -> &Arc<JournalRecorder> {
        &self.recorder
    }

    /// Records each leader that `node` learns of. Raft's log does not name leaders.
    pub async fn record_elections(&self, node: &RaftNode) {
        let mut known_term = 0;
        while let Some((leader, term)) = node.wait_for_leader_after_term(known_term).await {
            let mut name = node.state().read().member_name(leader);
            if name.is_empty() {
                // The first election precedes the first applied membership.
                name = node.members().remove(&leader).map(|peer| peer.name).unwrap_or_default();
            }
            self.recorder.record_leader(if name.is_empty() { format!("{leader:x}") } else { name }, term);
            known_term = term;
        }
    }

    /// Writes what is queued and ends the writer.
    pub async fn stop(&self) {
        self.recorder.close();
        let mut state = self.state.clone();
        // The wait ends with an error when the writer drops its sender.
        if tokio::time::timeout(SHUTDOWN_TIMEOUT, state.wait_for(|_| false)).await.is_err() {
            tracing::warn!("journal not written completely before shutdown");
        }
    }

    /// Returns a view that holds everything that this node has applied so far.
    async fn current_view(&self) -> Result<Arc<JournalView>, JournalReadError> {
        let request = self.recorder.request_write();
        let mut state = self.state.clone();
        let written = state.wait_for(|state| state.served_request >= request);
        match tokio::time::timeout(READ_WAIT_TIMEOUT, written).await {
            Ok(Ok(state)) => state.view.clone().map_err(JournalReadError::Unavailable),
            Ok(Err(_)) => Err(JournalReadError::Unavailable("its writer has ended".into())),
            Err(_) => Err(JournalReadError::Busy),
        }
    }

    /// Runs `read` on a blocking thread. If it finds damage, the writer starts a new journal.
    async fn run_read<T: Send + 'static>(
        &self,
        view: Arc<JournalView>,
        read: impl FnOnce(&JournalView) -> io::Result<T> + Send + 'static,
    ) -> Result<T, JournalReadError> {
        let permit = tokio::time::timeout(READ_WAIT_TIMEOUT, self.read_permits.clone().acquire_owned()).await;
        let Ok(Ok(permit)) = permit else { return Err(JournalReadError::Busy) };
        let recorder = self.recorder.clone();
        let work = move || {
            let _permit = permit;
            let result = catch_unwind(AssertUnwindSafe(|| read(&view)));
            result.unwrap_or_else(|_| Err(entry::damaged("reading it panicked"))).map_err(|error| {
                if view.parts.iter().any(part::Part::is_deleted) {
                    return JournalReadError::Busy;
                }
                if !writer::is_temporary(&error) {
                    recorder.report_damage(view.generation, error.to_string());
                }
                JournalReadError::Unavailable(error.to_string())
            })
        };
        tokio::task::spawn_blocking(work).await.unwrap_or(Err(JournalReadError::Busy))
    }

    /// Returns one page of the entries that `query` selects and `rights` allow.
    pub async fn read(
        &self,
        query: JournalQuery,
        rights: ReadRights,
    ) -> Result<JournalPage, JournalReadError> {
        let view = self.current_view().await?;
        self.run_read(view, move |view| read::read_page(view, &query, &rights)).await
    }

    /// Waits until the journal may hold an entry for `query` that is newer than `query.after`.
    pub async fn wait_for_entry(&self, query: &JournalQuery) {
        if matches!(query.selector, JournalSelector::Key { .. }) {
            tokio::time::sleep(KEY_POLL_INTERVAL).await;
        }
        let has_news = |state: &JournalState| {
            state.view.as_ref().map_or(true, |view| match query.selector {
                JournalSelector::Key { .. } => Some(view.last_entry) > query.after,
                JournalSelector::Topics(_) => Some(view.last_entry_with_topic) > query.after,
            })
        };
        // If the writer has ended, the next read reports it.
        let _ = self.state.clone().wait_for(has_news).await;
    }
}

impl Drop for Journal {
    fn drop(&mut self) {
        self.recorder.close();
    }
}
