//! The time limits and the failures that all kinds of notification channel share.

use std::time::Duration;

pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
pub(super) const DELIVERY_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChannelError {
    /// Names the receiver by its host, never by its URL.
    pub text: String,
    /// The request will fail again until somebody changes the channel or the receiver.
    pub is_permanent: bool,
    /// The receiver may have acted on the request, although it has not answered.
    pub may_have_arrived: bool,
    pub retry_after_seconds: Option<u64>,
}

impl ChannelError {
    pub fn temporary(text: String) -> Self {
        Self { text, is_permanent: false, may_have_arrived: false, retry_after_seconds: None }
    }

    pub fn permanent(text: String) -> Self {
        Self { is_permanent: true, ..Self::temporary(text) }
    }
}
