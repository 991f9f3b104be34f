//! Decisions beyond placement: updates, scheduled jobs, `muster run` commands and retries.

pub(crate) mod jobs;
pub(super) mod retry;
pub(super) mod runs;
pub mod updates;
