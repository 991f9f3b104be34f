//! The error type of heartbeat operations.

use crate::client::ClientError;

#[derive(Debug, thiserror::Error)]
pub enum HeartbeatError {
    #[error("cannot {doing}: {cause}")]
    Store {
        /// The failed operation, such as `send the heartbeat`.
        doing: &'static str,
        cause: Box<ClientError>,
    },
    /// The key repeatedly appeared and disappeared between the requests of one beat.
    #[error("the heartbeat's key vanished {0} times while it was being written; its TTL may be too short")]
    KeyVanished(u32),
    #[error("cannot serialize the heartbeat record: {0}")]
    Value(#[from] serde_json::Error),
}

impl HeartbeatError {
    /// Returns a `map_err` closure for the store operation `doing`.
    pub(super) fn store(doing: &'static str) -> impl FnOnce(ClientError) -> Self {
        move |cause| Self::Store { doing, cause: Box::new(cause) }
    }
}
