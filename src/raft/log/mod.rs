//! The Raft log on disk.
//!
//! [`store`] implements openraft's log storage on the write-ahead log in `wal`. `watermark` detects a lost log tail.
//! [`compaction`] purges entries according to [`disk_budget`], and [`disk_limit`] blocks writes while the log is full.

pub(crate) mod compaction;
pub(crate) mod disk_budget;
pub(crate) mod disk_limit;
mod entry_cache;
mod erase;
pub(crate) mod faults;
pub(crate) mod filesystem;
#[cfg(any(test, feature = "test-hooks"))]
pub(crate) mod fuzz;
pub(crate) mod purge_holds;
pub(crate) mod store;
mod wal;
mod watermark;

pub(crate) use wal::read_offline;
