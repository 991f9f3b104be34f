//! The Raft log on disk.
//!
//! [`store`] implements openraft's log storage on the write-ahead log in `wal`. `watermark` detects a lost log tail.
//! [`compaction`] purges entries according to [`disk_budget`], and [`disk_limit`] blocks writes while the log is full.

pub mod compaction;
pub mod disk_budget;
pub mod disk_limit;
mod entry_cache;
mod erase;
pub mod faults;
pub mod filesystem;
#[cfg(any(test, feature = "test-hooks"))]
pub mod fuzz_test;
pub mod purge_holds;
pub mod store;
mod wal;
mod watermark;

pub use wal::read_offline;
