//! The read path: local and linearizable reads, and responses that are rendered while they are sent.

pub(super) mod get;
pub(super) mod large_response;
pub(super) mod read_barrier;
pub(super) mod stall_timeout;
