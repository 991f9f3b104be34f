//! Watches: `fanout` passes applied events to the `hub`, which fills each matching watcher's `event_queue`.

pub(crate) mod event_queue;
pub(crate) mod fanout;
pub(crate) mod hub;
pub(super) mod old_watch;
mod request;
