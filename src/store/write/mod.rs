//! The write path: batches, their results, and the leader's own writes.

pub(super) mod applied_feed;
pub(super) mod author;
pub(super) mod batcher;
pub(super) mod compacted_history;
pub(super) mod empty_dir_cleanup;
pub(super) mod expire;
pub(super) mod pending;
pub(super) mod refresh_pacing;
