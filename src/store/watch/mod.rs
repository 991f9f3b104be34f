//! Watches: `fanout` passes applied events to the `hub`, which fills each matching watcher's `event_queue`.

pub mod event_queue;
pub mod fanout;
pub mod hub;
pub(super) mod old_watch;
mod request;
