//! Keeps compacted v3 history until its events have been dispatched. Otherwise a compaction that closely follows a write
//! would cancel watches that are up to date.

use std::collections::VecDeque;
use std::sync::Mutex;

use crate::keyspace::v3::V3View;
use crate::raft::drop_in_background;

/// Number of compactions that the dispatcher may lag behind before watches are cancelled.
const MAX_KEPT_VIEWS: usize = 16;

#[derive(Debug, Default)]
pub struct CompactedHistory(Mutex<CompactedHistoryState>);

#[derive(Debug, Default)]
struct CompactedHistoryState {
    is_needed: bool,
    /// The state just before each compaction, oldest first.
    views: VecDeque<V3View>,
    compact_revision: i64,
}

impl CompactedHistory {
    /// Records what an applied log entry compacted. Returns whether the compact revision has changed.
    pub fn record(&self, compact_revision: i64, before_compactions: Vec<V3View>) -> bool {
        let mut state = self.0.lock().expect("compacted history lock poisoned");
        state.views.extend(before_compactions);
        let excess = state.views.len().saturating_sub(if state.is_needed { MAX_KEPT_VIEWS } else { 0 });
        if excess > 0 {
            drop_in_background(state.views.drain(..excess).collect::<Vec<_>>());
        }
        std::mem::replace(&mut state.compact_revision, compact_revision) != compact_revision
    }

    /// Sets whether there are watches. Without any, nothing is kept.
    pub fn set_needed(&self, is_needed: bool) {
        self.0.lock().expect("compacted history lock poisoned").is_needed = is_needed;
    }

    /// Takes the kept views. Also returns the compact revision that was recorded last.
    pub fn take(&self) -> (VecDeque<V3View>, i64) {
        let mut state = self.0.lock().expect("compacted history lock poisoned");
        (std::mem::take(&mut state.views), state.compact_revision)
    }
}
