//! Raft's log on disk.

pub mod budget;
pub mod compaction;
pub mod faults;
#[cfg(any(test, fuzzing))]
pub mod fuzz_test;
pub mod medium;
pub mod purge_holds;
pub mod room;
pub mod store;
mod wal;
mod watermark;

pub use wal::read_offline;
