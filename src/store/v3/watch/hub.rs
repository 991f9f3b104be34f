//! Distributes new events to the queues of the subscribed streams. Raft never waits for the hub's lock.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard};

use tokio::sync::Notify;
use tokio_util::task::AbortOnDropHandle;

use super::index::{RangeIndex, WatchedRange};
use super::replay::{ALL_KEYS, PAGE_BYTES, event_bytes, event_key, event_revision};
use crate::keyspace::v3::V3View;
use crate::proto::{Event, V3Error};
use crate::raft::drop_in_background;
use crate::store::{Store, StoreError};

/// Size above which a stream's queued events are discarded; the stream then reads them from the history. A single
/// revision may exceed this size.
const MAX_QUEUED_BYTES: usize = 1 << 20;

/// Bytes of key and range end for which a watch counts as one additional watcher toward `max_watchers`.
const RANGE_BYTES_PER_WATCHER: usize = 1 << 10;

#[derive(Default)]
pub struct WatchHub(Mutex<HubState>);

#[derive(Default)]
struct HubState {
    /// Watched ranges with the ids of their subscriptions.
    index: RangeIndex,
    queues: HashMap<i64, EventQueue>,
    last_id: i64,
    /// Revision up to which all events have been distributed.
    dispatched: i64,
    /// Total weight of all watches, which `max_watchers` limits.
    weight: u64,
    /// Runs only while there are subscriptions.
    dispatcher: Option<AbortOnDropHandle<()>>,
}

#[derive(Default)]
struct EventQueue {
    events: Vec<Arc<Event>>,
    bytes: usize,
    missed_from: Option<i64>,
    wake: Arc<Notify>,
}

/// What happened in a subscription's ranges since the last [`Subscription::take`].
pub struct QueuedEvents {
    /// Events of whole revisions, in order. Empty if `missed_from` is set.
    pub events: Vec<Arc<Event>>,
    /// First revision whose events must be read from the history instead.
    pub missed_from: Option<i64>,
    /// Revision up to which `events` and `missed_from` account for all events.
    pub revision: i64,
}

impl EventQueue {
    /// Adds `event` unless the queue has it already. Returns whether the queue overflowed instead.
    fn push(&mut self, event: &Arc<Event>) -> bool {
        match self.events.last() {
            _ if self.missed_from.is_some() => return false,
            Some(last) if Arc::ptr_eq(last, event) => return false,
            Some(last) if self.bytes > MAX_QUEUED_BYTES && event_revision(last) != event_revision(event) => {
                self.miss(event_revision(event));
                return true;
            }
            Some(_) => {}
            None => self.wake.notify_one(),
        }
        self.bytes += event_bytes(event);
        self.events.push(event.clone());
        false
    }

    /// Records that the events of `revision` were missed. Drops the queued events, so the stream reads all from the
    /// history.
    fn miss(&mut self, revision: i64) {
        let events = std::mem::take(&mut self.events);
        self.missed_from.get_or_insert(events.first().map_or(revision, |first| event_revision(first)));
        self.wake.notify_one();
    }
}

impl HubState {
    /// Distributes the events of all revisions that this node has applied.
    fn catch_up(&mut self, store: &Store) {
        // An aborted dispatcher may still get the lock after the last subscription has reset `dispatched`.
        if self.queues.is_empty() {
            return;
        }
        let current = store.node().state().read().keyspace.v3().view();
        // Take these after `current`, so that they include every recorded compaction that `current` reflects.
        let (before_compactions, recorded_compaction) = store.pending.compacted_history.take();
        for view in &before_compactions {
            self.dispatch(view, store);
        }
        if !before_compactions.is_empty() {
            drop_in_background(before_compactions);
        }
        // `current` reflects a compaction whose earlier view has not arrived yet. Wait for that view, which wakes the
        // dispatcher: only it has the previous values at the compact revision.
        if recorded_compaction.max(self.dispatched) < current.compact_revision() {
            return;
        }
        if !self.dispatch(&current, store) {
            let first_missed = self.dispatched + 1;
            self.queues.values_mut().for_each(|queue| queue.miss(first_missed));
            self.dispatched = current.revision();
        }
    }

    /// Distributes the new events in `view`. Returns `false` if they are compacted.
    fn dispatch(&mut self, view: &V3View, store: &Store) -> bool {
        while self.dispatched < view.revision() {
            let Ok(page) = view.events(ALL_KEYS, self.dispatched + 1, PAGE_BYTES) else { return false };
            for event in page.events.into_iter().map(Arc::new) {
                self.index.for_each_match(event_key(&event), |_, ids| {
                    for id in ids {
                        if self.queues.get_mut(id).is_some_and(|queue| queue.push(&event)) {
                            store.metrics().v3.watch_overflows.inc();
                        }
                    }
                });
            }
            self.dispatched = page.next_revision - 1;
        }
        true
    }
}

fn lock_hub(store: &Store) -> MutexGuard<'_, HubState> {
    store.v3.hub.0.lock().expect("v3 watch hub lock poisoned")
}

async fn run_dispatcher(store: Arc<Store>) {
    let _guard = store.node().state().panic_signal().guard("the v3 watch dispatcher");
    let mut revisions = store.watch_v3_revision();
    loop {
        lock_hub(&store).catch_up(&store);
        if revisions.changed().await.is_err() {
            return;
        }
    }
}

/// The watches of one stream and its queue in the hub. Dropping it removes them.
pub struct Subscription {
    store: Arc<Store>,
    id: i64,
    wake: Arc<Notify>,
    /// Watched ranges with the ids of their watches.
    index: RangeIndex,
    ranges: HashMap<i64, WatchedRange>,
}

impl Subscription {
    pub fn new(store: &Arc<Store>) -> Self {
        let (mut hub, wake) = (lock_hub(store), Arc::new(Notify::new()));
        if hub.dispatcher.is_none() {
            store.pending.compacted_history.set_has_watchers(true);
            hub.dispatched = store.node().state().read().keyspace.v3().revision();
            let dispatcher = store.runtimes().watchers.spawn(run_dispatcher(store.clone()));
            hub.dispatcher = Some(AbortOnDropHandle::new(dispatcher));
        }
        hub.last_id += 1;
        let id = hub.last_id;
        hub.queues.insert(id, EventQueue { wake: wake.clone(), ..EventQueue::default() });
        store.metrics().v3.watch_streams.inc();
        Self { store: store.clone(), id, wake, index: RangeIndex::default(), ranges: HashMap::new() }
    }

    /// Adds a watch with an unused id. Returns the revision after which the hub queues its events.
    pub fn add(&mut self, watch_id: i64, range: WatchedRange) -> Result<i64, V3Error> {
        let (mut hub, limit) = (lock_hub(&self.store), self.store.v3.max_watchers);
        if hub.weight + weight(&range) > limit {
            self.store.metrics().watches_refused.inc();
            return Err(StoreError::TooManyWatches(limit).into());
        }
        hub.weight += weight(&range);
        hub.catch_up(&self.store);
        hub.index.insert(&range, self.id);
        self.index.insert(&range, watch_id);
        self.ranges.insert(watch_id, range);
        self.store.metrics().v3.watchers.inc();
        Ok(hub.dispatched)
    }

    pub fn remove(&mut self, watch_id: i64) {
        let Some(range) = self.ranges.remove(&watch_id) else { return };
        let mut hub = lock_hub(&self.store);
        hub.weight -= weight(&range);
        if self.index.remove(&range, watch_id) {
            hub.index.remove(&range, self.id);
        }
        self.store.metrics().v3.watchers.dec();
    }

    pub fn index(&self) -> &RangeIndex {
        &self.index
    }

    pub fn range(&self, watch_id: i64) -> Option<&WatchedRange> {
        self.ranges.get(&watch_id)
    }

    /// Waits until [`Self::take`] may have something new. Cancel-safe.
    pub async fn changed(&self) {
        self.wake.notified().await;
    }

    /// Queues the events of all revisions that this node has applied, without waiting for the dispatcher.
    pub fn catch_up(&self) {
        lock_hub(&self.store).catch_up(&self.store);
    }

    pub fn take(&self) -> QueuedEvents {
        let mut hub = lock_hub(&self.store);
        let revision = hub.dispatched;
        let queue = hub.queues.get_mut(&self.id).expect("a subscription has a queue");
        queue.bytes = 0;
        QueuedEvents {
            events: std::mem::take(&mut queue.events),
            missed_from: queue.missed_from.take(),
            revision,
        }
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        for watch_id in self.ranges.keys().copied().collect::<Vec<_>>() {
            self.remove(watch_id);
        }
        let mut hub = lock_hub(&self.store);
        hub.queues.remove(&self.id);
        if hub.queues.is_empty() {
            *hub = HubState::default();
            let history = &self.store.pending.compacted_history;
            history.set_has_watchers(false);
            let (views, _) = history.take();
            if !views.is_empty() {
                drop_in_background(views);
            }
        }
        self.store.metrics().v3.watch_streams.dec();
    }
}

fn weight(range: &WatchedRange) -> u64 {
    1 + ((range.start.len() + range.end.len()) / RANGE_BYTES_PER_WATCHER) as u64
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::KeyValue;

    fn event(mod_revision: i64, bytes: usize) -> Arc<Event> {
        let kv = KeyValue { mod_revision, value: vec![0; bytes].into(), ..Default::default() };
        Arc::new(Event { kv: Some(kv), ..Default::default() })
    }

    #[test]
    fn full_queue_keeps_a_revision_whole_and_then_remembers_where_to_continue() {
        let (mut queue, large) = (EventQueue::default(), event(5, MAX_QUEUED_BYTES));
        for event in [&event(4, 0), &large, &large, &event(5, 0)] {
            assert!(!queue.push(event));
        }
        assert_eq!((queue.events.len(), queue.missed_from), (3, None));
        assert!(queue.push(&event(6, 0)) && !queue.push(&event(7, 0)));
        queue.miss(8);
        assert_eq!((queue.events.len(), queue.missed_from), (0, Some(4)));
    }
}
