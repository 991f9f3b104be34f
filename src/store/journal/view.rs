//! State that the journal's writer thread publishes to readers.

use std::sync::Arc;

use muster_model::journal::JournalPosition;

use super::part::JournalPart;

#[derive(Debug)]
pub(crate) struct JournalState {
    /// Sequence number of the last write request that the journal's writer thread has handled. A reader requests a
    /// write and waits until this number reaches that of its request.
    pub served_request: u64,
    /// Current snapshot of the journal, or the reason why the journal is unavailable.
    pub view: Result<Arc<JournalView>, String>,
}

impl Default for JournalState {
    fn default() -> Self {
        Self { served_request: 0, view: Err("it is being opened".into()) }
    }
}

/// The journal at one moment. Later writes do not change it.
#[derive(Debug)]
pub(crate) struct JournalView {
    /// Number of times the journal has been opened. A reader includes it when reporting corruption, so that the writer
    /// can ignore reports about a journal that it has since reopened.
    pub generation: u64,
    /// The journal's databases, oldest first; never empty.
    pub parts: Vec<JournalPart>,
    /// Position of the latest change that the journal has processed. It can be later than `last_entry`, because TTL
    /// refreshes are not recorded.
    pub head: JournalPosition,
    pub last_entry: JournalPosition,
    /// No entry after this position has a search topic.
    pub last_entry_with_topic: JournalPosition,
    /// Store index after which the journal has no gaps.
    pub complete_after: u64,
    /// Store index of the last erasure request that this process has carried out.
    pub last_erasure: Option<u64>,
    pub short_reach: Option<muster_model::journal::JournalReach>,
}
