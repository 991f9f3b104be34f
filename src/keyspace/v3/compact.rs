//! Compacts the v3 history, either on request or when the history exceeds its size limit.

use std::collections::BTreeSet;

use super::V3State;
use super::change::Change;
use super::entry::{EntryMetadata, KeyEntry};
use super::view::ALL_KEYS;
use crate::proto::V3Error;

/// History size above which the oldest revisions are compacted automatically. It is not configurable, because all
/// members must compact at the same log entry.
pub const MAX_HISTORY_BYTES: u64 = 128 << 20;

/// Automatic compaction frees an extra 1/64 of the history's size limit, so that it does not run after every write.
const COMPACTION_HEADROOM_DIVISOR: u64 = 64;

/// Compacting at revision N keeps the watch events of revision N, unless their number exceeds this limit.
pub(super) const MAX_EVENTS_AT_COMPACT_REVISION: usize = 1024;

impl V3State {
    pub(super) fn compact(&mut self, revision: i64) -> Result<(), V3Error> {
        if revision <= self.compact_revision() {
            return Err(V3Error::Compacted);
        }
        if revision > self.revision() {
            return Err(V3Error::FutureRevision);
        }
        self.drop_history_before(revision);
        Ok(())
    }

    /// Drops the oldest revisions if the history exceeds its size limit. A revision that is only partly over the limit
    /// is kept, so that watchers have time to receive even a very large delete.
    pub(super) fn trim_history(&mut self) {
        let (history, limit) = (&self.current.history, self.max_history_bytes);
        let Some(excess) = history.totals().bytes.checked_sub(limit) else { return };
        let oldest_kept = history
            .item_at_byte_offset(excess + limit / COMPACTION_HEADROOM_DIVISOR)
            .map_or(0, Change::revision);
        if oldest_kept - 1 > self.compact_revision() {
            self.drop_history_before(oldest_kept - 1);
        }
    }

    /// Makes `revision` the oldest readable revision. The changes made at `revision` are kept, but lose their previous
    /// values. Only the last such change of each key is kept, because loading a snapshot would need the previous values
    /// to replay several changes of one key.
    fn drop_history_before(&mut self, revision: i64) {
        let view = &mut self.current;
        let (start, end) = (view.history_position(revision), view.history_position(revision + 1));
        let before = view.clone();
        let changes = before.history.range(start..end).flat_map(|change| change.key_changes(ALL_KEYS));
        let changes: Vec<_> = changes.take(MAX_EVENTS_AT_COMPACT_REVISION + 1).collect();
        view.history.remove(0..end);
        if changes.len() <= MAX_EVENTS_AT_COMPACT_REVISION {
            let mut seen = BTreeSet::new();
            for change in changes.into_iter().rev().filter(|change| seen.insert(change.key)) {
                let stripped = match change.entry {
                    Some(entry) => Change::Put { entry: entry.clone(), previous: None },
                    None => Change::Delete {
                        revision,
                        previous: KeyEntry::new(change.key, EntryMetadata::default(), &[]),
                    },
                };
                view.history.insert(0, stripped);
            }
        }
        view.compact_revision = revision;
        self.before_compactions.push(before);
    }
}
