//! Delivers events to watchers on a dedicated thread, so that many watchers do not delay writes. If the queue overflows,
//! events are skipped and watchers continue from the history.

use std::collections::VecDeque;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};

use muster_keyspace::AppliedChange;

use super::hub::WatcherHub;
use crate::metrics::counters::StoreMetrics;

/// Approximate limit on the total size of the events waiting for delivery to watchers. An empty queue accepts a batch of
/// any size.
const MAX_QUEUED_BYTES: u64 = 64 << 20;

/// Largest event batch that the calling thread frees itself when there are no watchers. Freeing a larger batch is slow,
/// so that work is left to the event delivery thread.
const MAX_INLINE_DROP_BYTES: u64 = 64 << 10;

/// Handle to the thread that delivers events to watchers. Events must be sent in the order in which they were applied.
/// Sending never waits for a watcher.
#[derive(Debug)]
pub(crate) struct WatchEventFanout {
    hub: Arc<WatcherHub>,
    queue: Arc<FanoutQueue>,
}

/// The events of one applied log entry.
#[derive(Debug)]
pub(crate) struct EventBatch {
    pub changes: Vec<AppliedChange>,
    /// If this log entry restored a backup, the number of events in `changes` that happened before the restore.
    pub events_before_restore: Option<usize>,
}

impl EventBatch {
    fn is_empty(&self) -> bool {
        self.changes.is_empty() && self.events_before_restore.is_none()
    }

    fn approx_bytes(&self) -> u64 {
        self.changes.iter().map(AppliedChange::approx_bytes).sum()
    }

    /// Delivers the events in order and returns the number of deliveries.
    fn publish(&self, hub: &WatcherHub) -> u64 {
        let Some(events_before_restore) = self.events_before_restore else {
            return hub.publish(&self.changes);
        };
        let (before, after) = self.changes.split_at(events_before_restore);
        let deliveries = hub.publish(before);
        hub.close_all_watches();
        deliveries + hub.publish(after)
    }
}

#[derive(Debug)]
enum FanoutItem {
    /// Events and their approximate size in bytes.
    Batch(EventBatch, u64),
    /// A snapshot with this store index was installed.
    SnapshotInstalled(u64),
    /// Marks a point at which events were dropped because the queue was full. `includes_restore` is set if a backup
    /// restore was among the dropped events.
    Gap { includes_restore: bool },
}

#[derive(Debug, Default)]
struct FanoutQueue {
    state: Mutex<FanoutState>,
    not_empty: Condvar,
}

#[derive(Debug, Default)]
struct FanoutState {
    items: VecDeque<FanoutItem>,
    bytes: u64,
    is_closed: bool,
    /// The fan-out thread has panicked.
    thread_panicked: bool,
}

impl FanoutState {
    /// Queues a batch of events. If the queue is full, drops the batch and queues a marker for the missing events
    /// instead.
    fn add(&mut self, batch: EventBatch, batch_bytes: u64) {
        // Stop the node, or watchers would silently keep stale data.
        assert!(!self.thread_panicked, "the watch fan-out thread panicked");
        if let Some(FanoutItem::Gap { includes_restore }) = self.items.back_mut() {
            *includes_restore |= batch.events_before_restore.is_some();
        } else if self.bytes > 0 && self.bytes + batch_bytes > MAX_QUEUED_BYTES {
            self.items.push_back(FanoutItem::Gap { includes_restore: batch.events_before_restore.is_some() });
        } else {
            self.bytes += batch_bytes;
            self.items.push_back(FanoutItem::Batch(batch, batch_bytes));
        }
    }
}

impl FanoutQueue {
    fn state(&self) -> MutexGuard<'_, FanoutState> {
        self.state.lock().expect("fan-out lock poisoned")
    }

    /// Blocks until an item is available. Returns `None` once the queue is closed and empty.
    fn next(&self) -> Option<FanoutItem> {
        let mut state = self.state();
        loop {
            if let Some(item) = state.items.pop_front() {
                if let FanoutItem::Batch(_, batch_bytes) = &item {
                    state.bytes -= batch_bytes;
                }
                return Some(item);
            }
            if state.is_closed {
                return None;
            }
            state = self.not_empty.wait(state).expect("fan-out lock poisoned");
        }
    }
}

impl WatchEventFanout {
    /// Starts the thread, which exits when the handle is dropped.
    pub(crate) fn start(hub: Arc<WatcherHub>, metrics: Arc<StoreMetrics>) -> std::io::Result<Self> {
        let queue = Arc::new(FanoutQueue::default());
        let (thread_hub, thread_queue) = (hub.clone(), queue.clone());
        std::thread::Builder::new().name("watch-fanout".into()).spawn(move || {
            let _panic_guard = FanoutPanicGuard(&thread_queue);
            run(&thread_hub, &metrics, &thread_queue);
        })?;
        Ok(Self { hub, queue })
    }

    pub(crate) fn send(&self, batch: EventBatch) {
        if batch.is_empty() {
            return;
        }
        let batch_bytes = batch.approx_bytes();
        if self.hub.watcher_count() == 0
            && batch_bytes <= MAX_INLINE_DROP_BYTES
            && batch.events_before_restore.is_none()
        {
            batch.publish(&self.hub);
            return;
        }
        self.queue.state().add(batch, batch_bytes);
        self.queue.not_empty.notify_one();
    }

    /// Tells the watchers that this node has installed a Raft snapshot at store index `index`. They then read the events
    /// that they missed from the event history.
    pub(crate) fn notify_snapshot_installed(&self, index: u64) {
        self.queue.state().items.push_back(FanoutItem::SnapshotInstalled(index));
        self.queue.not_empty.notify_one();
    }
}

/// Marks the queue as failed if the fan-out thread panics.
struct FanoutPanicGuard<'a>(&'a FanoutQueue);

impl Drop for FanoutPanicGuard<'_> {
    fn drop(&mut self) {
        // If the lock is poisoned, senders notice the panic without the flag.
        if std::thread::panicking()
            && let Ok(mut state) = self.0.state.lock()
        {
            state.thread_panicked = true;
        }
    }
}

impl Drop for WatchEventFanout {
    fn drop(&mut self) {
        // If the lock is poisoned the node is stopping; avoid a double panic.
        let Ok(mut state) = self.queue.state.lock() else { return };
        state.is_closed = true;
        drop(state);
        self.queue.not_empty.notify_one();
    }
}

fn run(hub: &WatcherHub, metrics: &StoreMetrics, queue: &FanoutQueue) {
    while let Some(item) = queue.next() {
        match item {
            FanoutItem::Batch(batch, _) => metrics.events_sent.inc_by(batch.publish(hub)),
            FanoutItem::SnapshotInstalled(index) => hub.resume_after_snapshot(index),
            FanoutItem::Gap { includes_restore } => {
                metrics.fanout_overflows.inc();
                tracing::info!(
                    "watch event queue overflowed; watchers read the missed events from the event history"
                );
                if includes_restore { hub.close_all_watches() } else { hub.resume_after_overflow() }
            }
        }
    }
}

#[cfg(test)]
mod tests {

    use prometheus::Registry;

    use muster_base::clock::LogEntryTimestamp;
    use muster_keyspace::{Command, Key, Keyspace, WriteContent};

    use super::*;
    use crate::{Subscription, WatchEndReason, WatchMode, WatchRequest};

    struct Fixture {
        keyspace: Keyspace,
        hub: Arc<WatcherHub>,
        queue: FanoutQueue,
        metrics: Arc<StoreMetrics>,
    }

    impl Fixture {
        fn new() -> Self {
            let metrics = StoreMetrics::new(&Registry::new()).unwrap();
            let hub = Arc::new(WatcherHub::new(10));
            Self { keyspace: Keyspace::new(1000), hub, queue: FanoutQueue::default(), metrics }
        }

        fn watch(&self) -> Subscription {
            let interest = WatchRequest {
                path: b"/d".into(),
                recursive: true,
                mode: WatchMode::Stream,
                start_index: None,
            };
            let subscribed = self.hub.subscribe(interest, || &self.keyspace, |k| (k.history(), k.index()));
            subscribed.unwrap()
        }

        fn write(&mut self, value: Vec<u8>) -> (EventBatch, u64) {
            let content = WriteContent { value: value.into(), ..WriteContent::default() };
            let command = Command::Set { key: Key::parse(b"/d/x").unwrap(), dir: false, content };
            let mut changes = Vec::new();
            self.keyspace.apply(&command, LogEntryTimestamp::default(), &mut changes).unwrap();
            let batch = EventBatch { changes, events_before_restore: None };
            let batch_bytes = batch.approx_bytes();
            (batch, batch_bytes)
        }

        /// Delivers all queued items on the current thread.
        fn drain(&self) {
            self.queue.state().is_closed = true;
            run(&self.hub, &self.metrics, &self.queue);
            self.queue.state().is_closed = false;
        }
    }

    #[tokio::test]
    async fn overflowed_events_are_delivered_from_history() {
        let mut f = Fixture::new();
        let mut watch = f.watch();
        for n in 0..40 {
            let (batch, batch_bytes) = f.write(vec![b'x'; 2 << 20]);
            f.queue.state().add(batch, batch_bytes);
            assert!(f.queue.state().bytes <= MAX_QUEUED_BYTES, "{n}");
        }
        // Each value counts in two events, as new and as previous value. One gap stands for the remaining batches.
        assert_eq!(f.queue.state().items.len(), 17);
        // A watcher that starts within the gap gets each later event exactly once.
        let mut late = f.watch();
        let (batch, batch_bytes) = f.write(b"last".to_vec());
        f.queue.state().add(batch, batch_bytes);
        f.drain();
        assert_eq!(f.metrics.fanout_overflows.get(), 1);
        let (batch, batch_bytes) = f.write(b"behind".to_vec());
        f.queue.state().add(batch, batch_bytes);
        f.drain();
        for (watch, from) in [(&mut watch, 1), (&mut late, 41)] {
            let mut deliveries = Vec::new();
            while deliveries.last() != Some(&42) {
                if watch.is_behind() {
                    f.hub.advance(watch, || &f.keyspace, |k| (k.history(), k.index())).unwrap();
                }
                match watch.next().await {
                    Ok(thread_hub) => deliveries.push(thread_hub.index),
                    Err(end) => std::assert_matches!(end, WatchEndReason::ContinueFromHistory(_)),
                }
            }
            assert_eq!(deliveries, (from..=42).collect::<Vec<_>>());
        }
    }

    #[tokio::test]
    async fn restore_during_an_overflow_closes_watches() {
        let mut f = Fixture::new();
        let mut watch = f.watch();
        for replaced_after in [None, None, Some(1)] {
            let (batch, batch_bytes) = f.write(vec![b'x'; 40 << 20]);
            f.queue.state().add(EventBatch { events_before_restore: replaced_after, ..batch }, batch_bytes);
        }
        f.drain();
        assert!(watch.next().await.is_ok());
        assert_eq!(watch.next().await, Err(WatchEndReason::Closed));
    }

    #[test]
    fn send_does_not_block_on_delivery() {
        let mut f = Fixture::new();
        let fanout = WatchEventFanout::start(f.hub.clone(), f.metrics.clone()).unwrap();
        let _watch = f.watch();
        // Block the fan-out thread.
        let hub = f.hub.clone();
        let _held = hub.block_event_delivery();
        for _ in 0..3000 {
            fanout.send(f.write(vec![b'x'; 64 << 10]).0);
        }
        fanout.notify_snapshot_installed(5000);
        assert!(fanout.queue.state().bytes <= MAX_QUEUED_BYTES);
    }
}
