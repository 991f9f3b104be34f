//! The error type of heartbeat operations.

use muster_client::ClientError;

#[derive(Debug, thiserror::Error)]
pub enum HeartbeatError {
    #[error("cannot {doing}: {cause}")]
    Store {
        /// The failed operation, such as `send the heartbeat`.
        doing: &'static str,
        cause: Box<ClientError>,
    },
    /// The heartbeat key could be neither created nor refreshed, because it kept appearing and disappearing between
    /// requests. Holds the number of attempts.
    #[error("the heartbeat's key vanished {0} times while it was being written; its TTL may be too short")]
    KeyVanished(u32),
    #[error("cannot serialize the heartbeat record: {0}")]
    Value(#[from] serde_json::Error),
}

impl HeartbeatError {
    pub fn is_unavailable(&self) -> bool {
        matches!(self, Self::Store { cause, .. } if cause.is_unavailable())
    }

    /// Returns a closure for `map_err` that wraps a store error. `operation` says what failed, such as `send the
    /// heartbeat`.
    pub(super) fn store(operation: &'static str) -> impl FnOnce(ClientError) -> Self {
        move |cause| Self::Store { doing: operation, cause: Box::new(cause) }
    }
}
