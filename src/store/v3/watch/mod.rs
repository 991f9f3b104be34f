//! The Watch service.
//!
//! - `hub` reads each new revision once and queues its events for the streams whose ranges match (`index`). Other streams
//!   are not woken.
//! - A stream that starts in the past, or whose queue overflowed, reads the history instead (`replay`).
//! - `stream` serves the watches of one call. `key_watch` is a single watch for other handlers.
//!
//! A watch gets every event once and in order, or it is cancelled as compacted. A restore counts as a compaction.

mod hub;
mod index;
mod key_watch;
mod replay;
mod stream;
mod watcher;

pub(crate) use hub::WatchHub;
pub(crate) use key_watch::KeyWatch;
pub(crate) use stream::serve;
