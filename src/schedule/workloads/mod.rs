//! Decisions beyond placement: updates, scheduled jobs, `muster run` commands, retries and moves with data.

pub(crate) mod jobs;
pub(crate) mod move_trials;
pub(super) mod retry;
pub(super) mod runs;
pub(super) mod transfers;
pub mod updates;
