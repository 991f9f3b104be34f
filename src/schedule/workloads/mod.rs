//! Decisions beyond placement: updates, scheduled jobs, `muster run` commands, retries and moves with data.

pub(crate) mod jobs;
pub(super) mod retry;
pub(super) mod runs;
pub(super) mod transfers;
pub mod updates;
