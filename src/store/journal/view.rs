//! What the journal's writer publishes to readers.

use std::sync::Arc;

use super::part::Part;
use crate::model::journal::JournalPosition;

#[derive(Debug)]
pub struct JournalState {
    /// Number of the last write request that the view satisfies.
    pub served_request: u64,
    /// The error says why there is no journal at present.
    pub view: Result<Arc<JournalView>, String>,
}

impl Default for JournalState {
    fn default() -> Self {
        Self { served_request: 0, view: Err("it is being opened".into()) }
    }
}

/// The journal at one moment. Later writes do not change it.
#[derive(Debug)]
pub struct JournalView {
    /// Counts how often the journal was opened, so that damage in a discarded journal does not cost the new one.
    pub generation: u64,
    /// Oldest first; never empty.
    pub parts: Vec<Part>,
    /// Position up to which the journal is written. It passes the last entry if only TTL refreshes followed.
    pub head: JournalPosition,
    pub last_entry: JournalPosition,
    /// No entry with a topic follows this position.
    pub last_entry_with_topic: JournalPosition,
    /// Every change after this store index is recorded.
    pub complete_after: u64,
}
