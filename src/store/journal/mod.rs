//! This node's journal: a record of v2 keyspace changes with their time and user. It is stored in sled and reaches back
//! much further than the in-memory event history. It is not replicated, and the store works without it.
//!
//! - `recorder` queues applied events. Only this step runs on Raft's task, and it only clones pointers.
//! - `writer` is a background thread that encodes (`entry`), indexes (`segment`) and stores (`part`) them.
//! - `parts` splits the journal into several sled databases (parts) and deletes the oldest to limit its size.
//! - `database` closes older parts to limit memory. `erase` leaves values out, or removes them later.
//! - `read` answers queries from the parts that the writer has published; `watch` serves old watches from them.
//! - `members` records the outages of other members and of the quorum.
//! - A gap entry marks changes that were not recorded. Corruption, errors and panics here never stop the store.

mod bloom;
mod database;
mod entry;
mod erase;
mod members;
mod part;
mod parts;
mod problems;
mod read;
mod recorder;
mod segment;
mod view;
mod watch;
mod writer;

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Semaphore, watch as channel};

use muster_config::JournalLimits;
use muster_model::erasure::Erasures;
use muster_model::journal::{JournalPage, JournalQuery, JournalSelector};
use muster_raft::RaftNode;

use view::{JournalState, JournalView};

pub(crate) use read::JournalReadPermissions;
pub(crate) use recorder::JournalRecorder;

/// Name of the journal's directory in the data directory.
pub(crate) const JOURNAL_DIR: &str = "journal";

const MAX_CONCURRENT_READS: usize = 4;

/// Timeout for each of the two waits of a journal read: for queued entries to be written, and for a read permit.
const READ_WAIT_TIMEOUT: Duration = Duration::from_secs(4);

/// Minimum time between two journal reads of one long poll on a key. Every read wakes the other long polls, so without
/// this delay two polls would wake each other in a busy loop.
const MIN_KEY_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Maximum wait for the journal writer before a snapshot and at shutdown.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum JournalReadError {
    #[error("the journal is switched off; set store.journal = true to keep one")]
    Disabled,
    #[error("the journal is unavailable: {0}")]
    Unavailable(String),
    #[error("the journal is busy; try again")]
    Busy,
}

#[derive(Debug)]
pub(crate) struct Journal {
    recorder: Arc<JournalRecorder>,
    state: channel::Receiver<JournalState>,
    read_permits: Arc<Semaphore>,
}

impl Journal {
    /// Starts the journal's writer thread, which opens `directory` in the background. `owner` is the id of the data
    /// directory; an existing journal with a different owner is discarded.
    pub(crate) fn start(
        directory: PathBuf,
        owner: u64,
        limits: JournalLimits,
        omitted_prefixes: Vec<String>,
    ) -> io::Result<Self> {
        let recorder = Arc::new(JournalRecorder::default());
        let (sender, state) = channel::channel(JournalState::default());
        let writer =
            writer::JournalWriter::new(directory, owner, limits, omitted_prefixes, recorder.clone(), sender);
        std::thread::Builder::new().name("journal".into()).spawn(move || writer.run())?;
        Ok(Self { recorder, state, read_permits: Arc::new(Semaphore::new(MAX_CONCURRENT_READS)) })
    }

    pub(crate) fn recorder(&self) -> &Arc<JournalRecorder> {
        &self.recorder
    }

    /// Records the elections, outages and other problems that `node` sees, until Raft stops.
    pub(crate) async fn record_raft_events(&self, node: &RaftNode) {
        tokio::select! {
            () = self.record_elections(node) => {}
            () = members::record_outages(&self.recorder, node) => {}
            () = problems::record_problems(&self.recorder, node) => {}
        }
    }

    /// Adds a journal entry for each new Raft leader that `node` sees. Elections are not keyspace commands, so they
    /// must be recorded separately.
    async fn record_elections(&self, node: &RaftNode) {
        let mut known_term = 0;
        while let Some((leader, term)) = node.wait_for_leader_after_term(known_term).await {
            let mut name = node.state().read().member_name(leader);
            if name.is_empty() {
                // At the first election the keyspace has no member names yet, so use the Raft configuration.
                name = node.members().remove(&leader).map(|peer| peer.name).unwrap_or_default();
            }
            self.recorder.record_leader(if name.is_empty() { format!("{leader:x}") } else { name }, term);
            known_term = term;
        }
    }

    /// Writes the queued entries to the journal's files. Gives up after [`FLUSH_TIMEOUT`], or if the journal is unavailable.
    pub(crate) async fn flush(&self) {
        let flushing = async {
            self.view_after(self.recorder.request_write()).await?;
            // The writer answers a request before it flushes, and takes the next one afterwards.
            self.view_after(self.recorder.request_write()).await
        };
        if tokio::time::timeout(FLUSH_TIMEOUT, flushing).await.is_err() {
            tracing::warn!(
                "the store's change journal is behind a snapshot; a crash now would leave a gap in it"
            );
        }
    }

    /// Writes the queued entries and stops the writer thread.
    pub(crate) async fn stop(&self) {
        self.recorder.close();
        let mut state = self.state.clone();
        // The wait ends with an error when the writer drops its sender.
        if tokio::time::timeout(FLUSH_TIMEOUT, state.wait_for(|_| false)).await.is_err() {
            tracing::warn!(
                "the store's change journal was not flushed before shutdown; it may lack the latest changes"
            );
        }
    }

    /// Waits until all changes that this node has applied are in the journal, and returns a snapshot of the journal.
    async fn current_view(&self) -> Result<Arc<JournalView>, JournalReadError> {
        let view = self.view_after(self.recorder.request_write());
        tokio::time::timeout(READ_WAIT_TIMEOUT, view).await.unwrap_or(Err(JournalReadError::Busy))
    }

    async fn view_after(&self, request: u64) -> Result<Arc<JournalView>, JournalReadError> {
        match self.state.clone().wait_for(|state| state.served_request >= request).await {
            Ok(state) => state.view.clone().map_err(JournalReadError::Unavailable),
            Err(_) => Err(JournalReadError::Unavailable("its writer has ended".into())),
        }
    }

    /// Removes values from the journal's files. The changes stay listed.
    pub(crate) async fn erase(&self, erasures: Erasures) -> Result<(), JournalReadError> {
        let index = erasures.last_index();
        let view = self.view_after(self.recorder.request_erasure(erasures)).await?;
        if view.last_erasure >= index { Ok(()) } else { Err(JournalReadError::Busy) }
    }

    /// Runs `read` on a blocking thread. If the read finds corrupt data, tells the writer to start a new journal.
    async fn spawn_blocking_read<T: Send + 'static>(
        &self,
        view: Arc<JournalView>,
        read: impl FnOnce(&JournalView) -> io::Result<T> + Send + 'static,
    ) -> Result<T, JournalReadError> {
        let permit = tokio::time::timeout(READ_WAIT_TIMEOUT, self.read_permits.clone().acquire_owned()).await;
        let Ok(Ok(permit)) = permit else { return Err(JournalReadError::Busy) };
        let recorder = self.recorder.clone();
        let work = move || {
            let _permit = permit;
            let result = catch_unwind(AssertUnwindSafe(|| {
                let result = read(&view);
                view.parts.iter().rev().skip(1).for_each(part::JournalPart::trim_cache);
                result
            }));
            result.unwrap_or_else(|_| Err(entry::corruption_error("reading it panicked"))).map_err(|error| {
                if view.parts.iter().any(part::JournalPart::is_deleted) {
                    return JournalReadError::Busy;
                }
                if !writer::is_resource_exhaustion(&error) {
                    recorder.report_corruption(view.generation, error.to_string());
                }
                JournalReadError::Unavailable(error.to_string())
            })
        };
        tokio::task::spawn_blocking(work).await.unwrap_or(Err(JournalReadError::Busy))
    }

    /// Returns one page of the entries that `query` selects and `rights` allow.
    pub(crate) async fn read(
        &self,
        query: JournalQuery,
        rights: JournalReadPermissions,
    ) -> Result<JournalPage, JournalReadError> {
        let view = self.current_view().await?;
        self.spawn_blocking_read(view, move |view| read::read_page(view, &query, &rights)).await
    }

    /// Waits until the journal may hold an entry for `query` that is newer than `query.after`.
    pub(crate) async fn wait_for_entry(&self, query: &JournalQuery) {
        if matches!(query.selector, JournalSelector::Key { .. }) {
            tokio::time::sleep(MIN_KEY_POLL_INTERVAL).await;
        }
        let has_news = |state: &JournalState| {
            state.view.as_ref().map_or(true, |view| match query.selector {
                JournalSelector::Key { .. } => Some(view.last_entry) > query.after,
                JournalSelector::Topics(_) => Some(view.last_entry_with_topic) > query.after,
            })
        };
        let _following = self.recorder.follow();
        // If the writer has ended, the next read reports it.
        let _ = self.state.clone().wait_for(has_news).await;
    }
}

impl Drop for Journal {
    fn drop(&mut self) {
        self.recorder.close();
    }
}

#[cfg(test)]
mod tests;
