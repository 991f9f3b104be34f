//! Resumable watches, and directory mirrors built on them.

mod mirror;
mod stream;

pub(super) use mirror::tree_from_response;
pub use mirror::{ChangeFeed, ChangedMirrorKeys, Mirror};
pub use stream::{KeyWatch, POLL_RENEWAL_INTERVAL};
