//! Resumable watches, and directory mirrors built on them.

mod mirror;
mod stream;

pub(super) use mirror::tree_from_response;
pub use mirror::{ChangeFeed, ChangedMirrorKeys, Mirror};
pub(super) use stream::{LongPollWatch, POLL_RENEWAL_INTERVAL};

use super::backend::BackendWatch;
use super::{ClientError, WatchEvent};

/// A watch on a key; made by [`Client::watch`](super::Client::watch).
pub struct KeyWatch(pub(super) Box<dyn BackendWatch>);

impl KeyWatch {
    /// Opens the watch immediately, trying each endpoint once. After success, the watch reports every later event. This
    /// call is optional: [`KeyWatch::next`] also opens the watch, but retries forever.
    ///
    /// # Errors
    /// [`ClientError::Unavailable`] if no endpoint responds; otherwise as [`KeyWatch::next`].
    pub async fn start(&mut self) -> Result<(), ClientError> {
        self.0.connect().await
    }

    /// Waits for the next event, retrying forever while the store is unreachable. Cancel-safe.
    ///
    /// # Errors
    /// [`ClientError::HistoryCleared`] if events were lost because the history was trimmed or the cluster was replaced:
    /// read the keys again and start a new watch from that index. Any other error means that the server will not serve
    /// this watch.
    pub async fn next(&mut self) -> Result<WatchEvent, ClientError> {
        self.0.next_event().await
    }

    /// Returns the index up to which all events have been reported, or `None` if the watch has no start index yet.
    pub fn index(&self) -> Option<u64> {
        self.0.last_delivered_index()
    }
}
