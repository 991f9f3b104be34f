//! In-memory cache of the most recent log entries.

use std::collections::BTreeMap;
use std::ops::Bound;

use openraft::EntryPayload;
use openraft::entry::RaftPayload;

use crate::types::RaftEntry;

/// Size limit of the in-memory cache from which recent entries are replicated. It covers the entries in flight
/// to a member; one that lags further is served from the log's files.
const MAX_CACHE_BYTES: usize = 8 << 20;

/// Maximum number of log entries in the in-memory cache. Without this limit, small entries would accumulate up to the
/// byte limit when snapshots are rare.
const MAX_CACHE_ENTRIES: usize = 10_000;

#[derive(Default)]
pub(super) struct EntryCache {
    pub(super) entries: BTreeMap<u64, RaftEntry>,
    bytes: usize,
}

impl EntryCache {
    pub(super) fn push(&mut self, entry: RaftEntry) {
        self.bytes += approximate_bytes(&entry);
        if let Some(old) = self.entries.insert(entry.log_id.index, entry) {
            self.bytes -= approximate_bytes(&old);
        }
    }

    /// Evicts the oldest entries until the cache is within its size limits. Entries at or after index `first_unflushed_index`
    /// are never evicted, because they are not on disk yet.
    pub(super) fn shrink(&mut self, first_unflushed_index: u64) {
        while (self.bytes > MAX_CACHE_BYTES || self.entries.len() > MAX_CACHE_ENTRIES)
            && let Some(first) = self.entries.first_entry()
            && *first.key() < first_unflushed_index
        {
            self.bytes -= approximate_bytes(&first.remove());
        }
    }

    pub(super) fn retain(&mut self, keep: impl Fn(u64) -> bool) {
        self.entries.retain(|index, _| keep(*index));
        self.bytes = self.entries.values().map(approximate_bytes).sum();
    }

    /// Returns the cached entries from index `start` on, or `None` if `start` is not cached. Stops at `limit` bytes, but
    /// always includes the first entry.
    pub(super) fn range(&self, start: u64, end: Bound<u64>, limit: usize) -> Option<Vec<RaftEntry>> {
        self.entries.contains_key(&start).then(|| {
            let mut bytes = 0;
            let fits = |entry: &&RaftEntry| {
                bytes += approximate_bytes(entry);
                bytes == approximate_bytes(entry) || bytes <= limit
            };
            self.entries
                .range((Bound::Included(start), end))
                .map(|(_, e)| e)
                .take_while(fits)
                .cloned()
                .collect()
        })
    }
}

pub(super) fn approximate_bytes(entry: &RaftEntry) -> usize {
    let payload = match &entry.payload {
        EntryPayload::Normal(proposal) => proposal.commands.len(),
        _ => entry.payload.get_membership().map_or(0, |_| 256),
    };
    payload + 128
}
