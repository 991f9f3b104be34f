//! Resumable watches, and directory mirrors built on them.

mod mirror;
mod stream;

pub(super) use mirror::tree;
pub use mirror::{ChangeFeed, ChangedFiles, Mirror};
pub use stream::{KeyWatch, POLL_RENEWAL_INTERVAL};
