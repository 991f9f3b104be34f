//! Errors of the v3 client.

use muster_proto::V3Error;

use crate::error::{FailedAttempt, format_attempts};

#[derive(Clone, Debug, thiserror::Error)]
pub enum V3ClientError {
    /// The server rejected the request.
    #[error("{0}")]
    Server(V3Error),

    /// No endpoint served the request. A write was certainly not applied, so it is safe to retry.
    #[error("no store endpoint is available: {}", format_attempts(.attempts))]
    Unavailable { attempts: Vec<FailedAttempt> },

    /// A write got no response, or the server gave up waiting for it. It may have been applied, or may be applied later.
    #[error("the write may or may not have been applied: {attempt}")]
    UnknownOutcome { attempt: FailedAttempt },

    /// The events that a watch needs are compacted. Read the keys again and watch from the new revision.
    #[error("{}", V3Error::Compacted)]
    WatchCompacted { compact_revision: i64 },

    #[error("not an etcd v3 API response: {attempt}")]
    Malformed { attempt: FailedAttempt },

    #[error("{problem}")]
    Setup { problem: String },
}

impl V3ClientError {
    /// Returns whether the server rejected the request with `error`.
    pub fn is(&self, error: &V3Error) -> bool {
        matches!(self, Self::Server(reported) if reported == error)
    }

    pub fn is_unavailable(&self) -> bool {
        matches!(self, Self::Unavailable { .. })
    }
}
