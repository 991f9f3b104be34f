//! Keeps compacted v3 history until its events have been sent to watchers. Otherwise a compaction right after a write
//! would cancel watches that are only waiting for that write's event.

use std::collections::VecDeque;
use std::sync::Mutex;

use muster_keyspace::v3::V3View;
use muster_raft::drop_in_background;

/// Maximum number of keyspace views that are kept for watches, one from before each compaction. A watch that lags by
/// more compactions than this is cancelled.
const MAX_PRE_COMPACTION_VIEWS: usize = 16;

#[derive(Debug, Default)]
pub(crate) struct CompactedHistory(Mutex<CompactedHistoryState>);

#[derive(Debug, Default)]
struct CompactedHistoryState {
    is_needed: bool,
    /// Views of the v3 keyspace, each taken just before a compaction, oldest first.
    views: VecDeque<V3View>,
    compact_revision: i64,
}

impl CompactedHistory {
    /// Stores the latest compact revision. Also stores `before_compactions`, which holds one view of the v3 keyspace
    /// from just before each new compaction. Returns whether the compact revision has changed.
    pub(crate) fn record(&self, compact_revision: i64, before_compactions: Vec<V3View>) -> bool {
        let mut state = self.0.lock().expect("compacted history lock poisoned");
        state.views.extend(before_compactions);
        let excess =
            state.views.len().saturating_sub(if state.is_needed { MAX_PRE_COMPACTION_VIEWS } else { 0 });
        if excess > 0 {
            drop_in_background(state.views.drain(..excess).collect::<Vec<_>>());
        }
        std::mem::replace(&mut state.compact_revision, compact_revision) != compact_revision
    }

    /// Sets whether any v3 watch is open. Compacted history is kept only while one is.
    pub(crate) fn set_has_watchers(&self, is_needed: bool) {
        self.0.lock().expect("compacted history lock poisoned").is_needed = is_needed;
    }

    /// Removes and returns the stored pre-compaction views, together with the latest compact revision.
    pub(crate) fn take(&self) -> (VecDeque<V3View>, i64) {
        let mut state = self.0.lock().expect("compacted history lock poisoned");
        (std::mem::take(&mut state.views), state.compact_revision)
    }
}
