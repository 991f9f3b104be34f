//! Compacts the v3 history, either on request or when the history exceeds its size limit.

use std::collections::BTreeSet;

use muster_proto::V3Error;

use super::V3State;
use super::change::Change;
use super::entry::{EntryMetadata, KeyEntry};
use super::list::SharedList;
use super::view::{ALL_KEYS, V3View};

/// Size of the replicated history above which its oldest revisions are compacted. It is not configurable, because all
/// members must compact at the same log entry.
pub const MAX_HISTORY_BYTES: u64 = 128 << 20;

/// Automatic compaction frees an extra 1/64 of the history's size limit, so that it does not run after every write.
const COMPACTION_HEADROOM_DIVISOR: u64 = 64;

/// Compacting at revision N keeps the watch events of revision N, unless their number exceeds this limit.
pub(super) const MAX_EVENTS_AT_COMPACT_REVISION: usize = 1024;

/// History that one member keeps beyond [`MAX_HISTORY_BYTES`], for reads and watches. It differs between members, so
/// snapshots omit it and no change of the replicated state may depend on it.
#[derive(Clone, Debug, Default)]
pub(super) struct ExtendedHistory {
    max_bytes: u64,
    /// The whole history, without the keys; `None` while the replicated history reaches equally far back.
    view: Option<V3View>,
    /// Revision before which this member last dropped readable history because of its size; 0 if it never did.
    trimmed_revision: i64,
}

impl V3State {
    pub(crate) fn set_extended_history_limit(&mut self, bytes: u64) {
        self.extended_history.max_bytes = bytes;
    }

    /// Like [`Self::view`], but with all the history that this member keeps. Writes must not use it.
    pub fn view_for_reads(&self) -> V3View {
        let V3View { history, compact_revision, .. } = self.longest_history();
        V3View { history: history.clone(), compact_revision: *compact_revision, ..self.view() }
    }

    /// Returns the compact revision and the size of the history of [`Self::view_for_reads`].
    pub fn readable_history(&self) -> (i64, u64) {
        let view = self.longest_history();
        (view.compact_revision, view.history.totals().bytes)
    }

    /// Returns the revision before which the size limit last dropped readable history; 0 if it never did.
    pub fn trimmed_revision(&self) -> i64 {
        self.extended_history.trimmed_revision
    }

    fn longest_history(&self) -> &V3View {
        self.extended_history.view.as_ref().unwrap_or(&self.current)
    }

    pub(super) fn compact(&mut self, revision: i64) -> Result<(), V3Error> {
        if revision > self.revision() {
            return Err(V3Error::FutureRevision);
        }
        if revision > self.compact_revision() {
            self.before_compactions.extend(self.extended_history.view.take());
            self.before_compactions.push(self.current.drop_history_before(revision));
            return Ok(());
        }
        let extended = self.extended_history.view.as_mut().filter(|view| revision > view.compact_revision);
        self.before_compactions.push(extended.ok_or(V3Error::Compacted)?.drop_history_before(revision));
        Ok(())
    }

    /// Raises the revision above `past`, and compacts so that a watch that has seen `past` cannot resume. Open watches
    /// continue, because they read the view from before the compaction, which has the new revision.
    pub(crate) fn raise_revision(&mut self, past: i64) {
        let first_readable = past + 2;
        self.current.revision = self.current.revision.max(first_readable);
        // The only possible error says that the history is already that short.
        let _ = self.compact(first_readable);
    }

    /// Drops the oldest revisions if the history exceeds its size limit. Must run after every change of the keys,
    /// because it also copies the new changes to the extended history.
    pub(super) fn trim_history(&mut self) {
        let (current, extended) = (&mut self.current, &mut self.extended_history);
        let due = current.compaction_for_size(self.max_history_bytes);
        if due.is_some() && extended.view.is_none() && extended.max_bytes > self.max_history_bytes {
            extended.view = Some(V3View { keys: SharedList::default(), ..current.clone() });
        }
        if let Some(view) = &mut extended.view {
            let added = current.history_position(view.revision + 1)..current.history.len();
            current.history.range(added).for_each(|change| view.history.push(change.clone()));
            view.revision = current.revision;
            if let Some(revision) = view.compaction_for_size(extended.max_bytes) {
                self.before_compactions.push(view.drop_history_before(revision));
                extended.trimmed_revision = revision;
            }
        }
        if let Some(revision) = due {
            self.before_compactions.push(current.drop_history_before(revision));
            if extended.view.is_none() {
                extended.trimmed_revision = revision;
            }
        }
    }
}

impl V3View {
    /// Returns the revision to compact to if the history exceeds `limit` bytes. A revision that is only partly over the
    /// limit is kept, so that watchers have time to receive even a very large delete.
    pub fn compaction_for_size(&self, limit: u64) -> Option<i64> {
        let excess = self.history.totals().bytes.checked_sub(limit)?;
        let oldest_kept = self.history.item_at_byte_offset(excess + limit / COMPACTION_HEADROOM_DIVISOR)?;
        Some(oldest_kept.revision() - 1).filter(|revision| *revision > self.compact_revision)
    }

    /// Makes `revision` the oldest readable revision. The changes made at `revision` are kept, but lose their previous
    /// values. Only the last such change of each key is kept, because loading a snapshot would need the previous values
    /// to replay several changes of one key. Returns the view as it was before.
    fn drop_history_before(&mut self, revision: i64) -> Self {
        let (start, end) = (self.history_position(revision), self.history_position(revision + 1));
        let before = self.clone();
        let changes = before.history.range(start..end).flat_map(|change| change.key_changes(ALL_KEYS));
        let changes: Vec<_> = changes.take(MAX_EVENTS_AT_COMPACT_REVISION + 1).collect();
        self.history.remove(0..end);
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
                self.history.insert(0, stripped);
            }
        }
        self.compact_revision = revision;
        before
    }
}
