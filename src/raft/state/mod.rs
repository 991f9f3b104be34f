//! The replicated state machine, batch deduplication and snapshot files.

pub(crate) mod background;
pub(crate) mod batch_dedup;
#[cfg(any(test, feature = "test-hooks"))]
pub(crate) mod fuzz;
pub(crate) mod machine;
mod signals;
pub(crate) mod snapshot;
