//! The replicated state machine, batch deduplication and snapshot files.

pub mod background;
pub mod batch_dedup;
#[cfg(any(test, feature = "test-hooks"))]
pub mod fuzz_test;
pub mod machine;
mod signals;
pub mod snapshot;
