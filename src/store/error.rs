//! Errors of store requests.

use muster_keyspace::CommandError;

#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// The keyspace rejected the request; nothing changed.
    #[error("{}", .0.error)]
    Refused(CommandError),
    /// No leader with a quorum answered in time. A write may still take effect.
    #[error("request timed out")]
    TimedOut,
    /// The request is unsafe or unsupported in the cluster's current state.
    #[error("{0}")]
    FailedPrecondition(String),
    /// There was no leader before the deadline; nothing was proposed.
    #[error("no leader")]
    NoLeader,
    /// The request was still queued at its deadline; nothing was proposed.
    #[error("too many requests")]
    Busy,
    #[error("too many watches: this node has reached max_watchers ({0})")]
    TooManyWatches(u64),
    #[error("server stopped")]
    Stopping,
}

impl From<CommandError> for StoreError {
    fn from(refusal: CommandError) -> Self {
        Self::Refused(refusal)
    }
}
