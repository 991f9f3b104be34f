//! Event queue of one watcher. An empty queue holds no buffer, because thousands of watchers can be idle.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Poll, Waker};

use tokio_util::bytes::Bytes;

use muster_keyspace::KeyspaceEvent;

/// Maximum number of events queued per watcher, which bounds the memory used by slow readers. A watcher that lags
/// further continues from the history.
pub(crate) const MAX_QUEUED_EVENTS: usize = 100;

/// Maximum size of the events queued per watcher. An empty queue accepts an event of any size.
pub(crate) const MAX_QUEUED_BYTES: usize = 16 << 20;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueuedEvent {
    /// Store index of the event.
    pub index: u64,
    pub json: EventJson,
}

/// An event as a line of JSON.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EventJson {
    /// JSON text that was encoded once and is shared by all watchers that receive the event.
    Encoded(Bytes),
    /// A large event from the history. It is encoded while it is sent, to avoid one copy per watcher.
    Lazy(Arc<KeyspaceEvent>),
}

impl EventJson {
    /// Returns the approximate size in bytes.
    pub fn size(&self) -> usize {
        match self {
            Self::Encoded(text) => text.len(),
            Self::Lazy(event) => event.value_bytes(),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WatchEndReason {
    /// A one-shot watch has received its event.
    Done,
    /// Live delivery was interrupted by a queue overflow or a Raft snapshot. The watcher must read the events after this
    /// store index from the event history.
    ContinueFromHistory(u64),
    /// The watch was closed because a backup was restored over the keyspace.
    Closed,
}

/// The events that one watcher has not taken yet.
#[derive(Debug, Default)]
pub(crate) struct EventQueue(Mutex<EventQueueState>);

#[derive(Debug, Default)]
struct EventQueueState {
    queue: VecDeque<QueuedEvent>,
    bytes: usize,
    end_reason: Option<WatchEndReason>,
    waker: Option<Waker>,
}

impl EventQueue {
    fn state(&self) -> MutexGuard<'_, EventQueueState> {
        self.0.lock().expect("event queue lock poisoned")
    }

    /// Queues an event. If `is_last` is set, the queue is closed afterwards. If the queue is full, the event is dropped
    /// and the queue is closed with `ContinueFromHistory`.
    ///
    /// Returns the task to wake and whether the queue is still open.
    pub(crate) fn push(&self, event: &QueuedEvent, is_last: bool) -> (Option<Waker>, bool) {
        let mut state = self.state();
        if state.end_reason.is_some() {
            return (None, false);
        }
        let full =
            state.queue.len() >= MAX_QUEUED_EVENTS || state.bytes + event.json.size() > MAX_QUEUED_BYTES;
        match state.queue.back().filter(|_| full) {
            Some(newest) => state.end_reason = Some(WatchEndReason::ContinueFromHistory(newest.index)),
            None => {
                state.bytes += event.json.size();
                state.queue.push_back(event.clone());
                state.end_reason = is_last.then_some(WatchEndReason::Done);
            }
        }
        (state.waker.take(), state.end_reason.is_none())
    }

    /// Closes the queue with the reason `end`. Returns the waker of the task that waits on the queue, if there is one.
    pub(crate) fn end(&self, end: WatchEndReason) -> Option<Waker> {
        let mut state = self.state();
        state.end_reason.get_or_insert(end);
        state.waker.take()
    }

    /// Waits for the next event. Returns the end reason once the queue has ended and is empty.
    pub(crate) async fn next(&self) -> Result<QueuedEvent, WatchEndReason> {
        poll_fn(|cx| {
            let mut state = self.state();
            if let Some(event) = state.queue.pop_front() {
                state.bytes -= event.json.size();
                if state.queue.is_empty() {
                    state.queue = VecDeque::new();
                }
                return Poll::Ready(Ok(event));
            }
            if let Some(end) = state.end_reason {
                return Poll::Ready(Err(end));
            }
            if !state.waker.as_ref().is_some_and(|waker| waker.will_wake(cx.waker())) {
                state.waker = Some(cx.waker().clone());
            }
            Poll::Pending
        })
        .await
    }

    /// Returns whether the queue is empty and still open, so that [`Self::next`] would wait.
    pub(crate) fn is_idle(&self) -> bool {
        let state = self.state();
        state.queue.is_empty() && state.end_reason.is_none()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.state().queue.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn queued_event(index: u64, bytes: usize) -> QueuedEvent {
        QueuedEvent { index, json: EventJson::Encoded(vec![b'x'; bytes].into()) }
    }

    #[tokio::test]
    async fn overflow_delivers_queued_events_then_a_resume_index() {
        let queue = EventQueue::default();
        let kept = (0..=MAX_QUEUED_EVENTS as u64)
            .filter(|index| queue.push(&queued_event(*index, 10), false).1)
            .count();
        assert_eq!(kept, MAX_QUEUED_EVENTS);
        for index in 0..MAX_QUEUED_EVENTS as u64 {
            assert_eq!(queue.next().await.map(|event| event.index), Ok(index));
        }
        assert_eq!(
            queue.next().await,
            Err(WatchEndReason::ContinueFromHistory(MAX_QUEUED_EVENTS as u64 - 1))
        );
    }

    #[tokio::test]
    async fn byte_limit_always_admits_one_event() {
        let queue = EventQueue::default();
        assert!(queue.push(&queued_event(1, MAX_QUEUED_BYTES + 1), false).1);
        assert!(!queue.push(&queued_event(2, 1), false).1);
        assert!(!queue.push(&queued_event(3, 1), false).1, "nothing comes behind a gap");
        assert_eq!(queue.next().await.map(|event| event.index), Ok(1));
        assert_eq!(queue.next().await, Err(WatchEndReason::ContinueFromHistory(1)));
    }

    #[tokio::test]
    async fn last_event_ends_the_watch() {
        let queue = EventQueue::default();
        queue.push(&queued_event(1, 1), true);
        assert_eq!(queue.next().await.map(|event| event.index), Ok(1));
        assert_eq!(queue.next().await, Err(WatchEndReason::Done));
    }
}
