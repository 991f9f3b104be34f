//! Distributes new events to the queues of the subscribed streams. Raft never waits for the hub's lock.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard};

use tokio::sync::Notify;
use tokio_util::task::AbortOnDropHandle;

use muster_keyspace::v3::{LargeRevision, V3View};
use muster_proto::{Event, V3Error};
use muster_raft::drop_in_background;

use super::index::{EventsByKey, RangeIndex, WatchedRange};
use super::replay::{ALL_KEYS, EVENT_PAGE_BYTES, EventBatch, event_bytes, event_revision};
use crate::limits::MAX_SMALL_RESPONSE_BYTES;
use crate::v3::pools::PINNED_BUDGET_BYTES;
use crate::{Store, StoreError};

/// Size above which a stream's queued events are discarded; the stream then reads them from the history. A single
/// revision may exceed this size.
const MAX_QUEUED_BYTES: usize = 1 << 20;

/// Number of large revisions above which a stream's queue is discarded. Their size does not count, because all queues
/// share them.
const MAX_QUEUED_LARGE_REVISIONS: usize = 16;

/// Limit on the events that one page adds to all queues together. Further streams read the page from the history.
const MAX_QUEUED_EVENTS_PER_PAGE: usize = 16 << 20;

/// A watch with long keys counts as several watches toward `max_watchers`. Its count is
/// `1 + (key bytes + range end bytes) / KEY_BYTES_PER_WATCH_SLOT`.
const KEY_BYTES_PER_WATCH_SLOT: usize = 1 << 10;

#[derive(Default)]
pub(crate) struct WatchHub(Mutex<HubState>);

#[derive(Default)]
struct HubState {
    /// Watched ranges with the ids of their subscriptions.
    index: RangeIndex,
    queues: HashMap<i64, EventQueue>,
    last_id: i64,
    /// Revision up to which all events have been distributed.
    dispatched: i64,
    /// The keyspace's count of overwritten bytes and its revision at the last [`Self::release_stale_queues`].
    last_release: (u64, i64),
    /// Number of watches that count toward `max_watchers`. A watch with long keys counts more than once.
    weight: u64,
    /// Task that distributes new events to the queues. It runs only while there are subscriptions.
    dispatcher: Option<AbortOnDropHandle<()>>,
}

#[derive(Default)]
struct EventQueue {
    /// Batches that end with a large revision. They come before `events`.
    batches: Vec<EventBatch>,
    events: Vec<Arc<Event>>,
    /// Size of all events, without the large revisions.
    bytes: usize,
    missed_from: Option<i64>,
    wake: Arc<Notify>,
}

/// Events in a subscription's watched ranges since the last [`Subscription::take`].
pub(crate) struct QueuedEvents {
    /// Empty if `missed_from` is set.
    pub batches: Vec<EventBatch>,
    /// Set if events were dropped from the queue. The stream must read the history from this revision on.
    pub missed_from: Option<i64>,
    /// Latest revision that this result covers. Every event up to it is in `batches` or, if `missed_from` is set, must
    /// be read from the history.
    pub revision: i64,
}

impl EventQueue {
    /// Queues `event`. Returns `true` if the queue has just overflowed and was emptied.
    fn push(&mut self, event: &Arc<Event>) -> bool {
        let was_behind = self.missed_from.is_some();
        if !self.has_room_for(event_revision(event)) {
            return !was_behind;
        }
        self.bytes += event_bytes(event);
        self.events.push(event.clone());
        false
    }

    fn push_large(&mut self, large: &LargeRevision) {
        if self.has_room_for(large.revision) {
            self.batches
                .push(EventBatch { events: std::mem::take(&mut self.events), large: Some(large.clone()) });
        }
    }

    /// Wakes the stream, and returns whether the queue takes events of `revision`. If not, the stream reads the history.
    fn has_room_for(&mut self, revision: i64) -> bool {
        if self.missed_from.is_some() {
            return false;
        }
        if self.first_revision().is_none() {
            self.wake.notify_one();
        }
        let continues_revision = self.events.last().is_some_and(|last| event_revision(last) == revision);
        let is_full = !continues_revision
            && (self.bytes > MAX_QUEUED_BYTES || self.batches.len() > MAX_QUEUED_LARGE_REVISIONS);
        if is_full {
            self.fall_back_to_history(revision);
        }
        !is_full
    }

    /// Drops the queued events and makes the stream read from the history instead. The stream starts at the first
    /// dropped event, or at `revision` if the queue was empty.
    fn fall_back_to_history(&mut self, revision: i64) {
        self.missed_from.get_or_insert(self.first_revision().unwrap_or(revision));
        self.take_batches();
        self.wake.notify_one();
    }

    fn first_revision(&self) -> Option<i64> {
        let first_event = || self.events.first().map(|event| event_revision(event));
        self.batches.first().map_or_else(first_event, EventBatch::first_revision)
    }

    fn take_batches(&mut self) -> Vec<EventBatch> {
        self.bytes = 0;
        self.batches.push(EventBatch { events: std::mem::take(&mut self.events), large: None });
        std::mem::take(&mut self.batches)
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
        let (before_compactions, recorded_compaction) = store.feed.compacted_history.take();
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
        self.release_stale_queues(current.overwritten_bytes(), current.revision());
        if !self.dispatch(&current, store) {
            let first_missed = self.dispatched + 1;
            self.queues.values_mut().for_each(|queue| queue.fall_back_to_history(first_missed));
            self.dispatched = current.revision();
        }
    }

    /// Distributes the events in `view` that have not been distributed yet. Returns `false` if a compaction has already
    /// removed some of them.
    fn dispatch(&mut self, view: &V3View, store: &Store) -> bool {
        while self.dispatched < view.revision() {
            let Ok(page) = view.events(ALL_KEYS, self.dispatched + 1, EVENT_PAGE_BYTES) else { return false };
            let overflows = self.queue_page(&page.events.into_iter().map(Arc::new).collect::<Vec<_>>());
            store.metrics().v3.watch_overflows.inc_by(overflows);
            if let Some(large) = &page.large {
                for id in self.index.candidates_for(large) {
                    self.queues.entry(id).and_modify(|queue| queue.push_large(large));
                }
            }
            self.dispatched = page.next_revision - 1;
        }
        true
    }

    /// Queues `events` for the matching streams. Returns how many of them must read the history instead.
    fn queue_page(&mut self, events: &[Arc<Event>]) -> u64 {
        let sorted = EventsByKey::new(events, |_| true);
        let mut spans = Vec::new();
        for (range, ids) in self.index.matches(&sorted) {
            let span = sorted.span(range);
            spans.extend(ids.iter().map(|id| (*id, span.start, span.end)));
        }
        spans.sort_unstable();
        let (mut positions, mut queued, mut overflows) = (Vec::new(), 0, 0);
        for stream_spans in spans.chunk_by(|a, b| a.0 == b.0) {
            let Some(queue) = self.queues.get_mut(&stream_spans[0].0) else { continue };
            if queue.missed_from.is_some() {
                continue;
            }
            if queued >= MAX_QUEUED_EVENTS_PER_PAGE {
                queue.fall_back_to_history(self.dispatched + 1);
                overflows += 1;
                continue;
            }
            // A stream gets each event once, however many of its ranges overlap.
            let mut covered = 0;
            for &(_, start, end) in stream_spans {
                positions.extend_from_slice(&sorted.positions[start.max(covered)..end.max(covered)]);
                covered = covered.max(end);
            }
            positions.sort_unstable();
            queued += positions.len();
            if positions.drain(..).any(|position| queue.push(&events[position])) {
                overflows += 1;
            }
        }
        overflows
    }

    /// Empties the large queues that were not read while [`PINNED_BUDGET_BYTES`] were overwritten.
    fn release_stale_queues(&mut self, overwritten_bytes: u64, current_revision: i64) {
        let (overwritten_before, revision) = self.last_release;
        if overwritten_bytes.abs_diff(overwritten_before) <= PINNED_BUDGET_BYTES {
            return;
        }
        self.last_release = (overwritten_bytes, current_revision);
        for queue in self.queues.values_mut() {
            let is_large = queue.bytes > MAX_SMALL_RESPONSE_BYTES || !queue.batches.is_empty();
            if is_large && queue.first_revision().is_some_and(|first| first <= revision) {
                queue.fall_back_to_history(revision);
            }
        }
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
        tokio::task::yield_now().await;
        if revisions.changed().await.is_err() {
            return;
        }
    }
}

/// Registration of one `Watch` stream in the hub, with its watches and its event queue. Dropping it unregisters the
/// stream.
pub(crate) struct Subscription {
    store: Arc<Store>,
    id: i64,
    wake: Arc<Notify>,
    /// Watched ranges with the ids of their watches.
    index: RangeIndex,
    ranges: HashMap<i64, WatchedRange>,
}

impl Subscription {
    pub(crate) fn new(store: &Arc<Store>) -> Self {
        let (mut hub, wake) = (lock_hub(store), Arc::new(Notify::new()));
        if hub.dispatcher.is_none() {
            store.feed.compacted_history.set_has_watchers(true);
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

    /// Adds a watch; `watch_id` must not be in use. Returns the last revision that the hub has already distributed.
    /// Only later events are queued for the new watch.
    pub(crate) fn add(&mut self, watch_id: i64, range: WatchedRange) -> Result<i64, V3Error> {
        let (mut hub, limit) = (lock_hub(&self.store), self.store.v3.max_watchers);
        if hub.weight + required_watch_slots(&range) > limit {
            self.store.metrics().watches_refused.inc();
            return Err(StoreError::TooManyWatches(limit).into());
        }
        hub.weight += required_watch_slots(&range);
        hub.catch_up(&self.store);
        hub.index.insert(&range, self.id);
        self.index.insert(&range, watch_id);
        self.ranges.insert(watch_id, range);
        self.store.metrics().v3.watchers.inc();
        Ok(hub.dispatched)
    }

    pub(crate) fn remove(&mut self, watch_id: i64) {
        let Some(range) = self.ranges.remove(&watch_id) else { return };
        let mut hub = lock_hub(&self.store);
        hub.weight -= required_watch_slots(&range);
        if self.index.remove(&range, watch_id) {
            hub.index.remove(&range, self.id);
        }
        self.store.metrics().v3.watchers.dec();
    }

    pub(crate) fn index(&self) -> &RangeIndex {
        &self.index
    }

    pub(crate) fn range(&self, watch_id: i64) -> Option<&WatchedRange> {
        self.ranges.get(&watch_id)
    }

    /// Waits until [`Self::take`] has new events to return. May wake spuriously. Cancel-safe.
    pub(crate) async fn changed(&self) {
        self.wake.notified().await;
    }

    /// Queues the events of all revisions that this node has applied, without waiting for the dispatcher.
    pub(crate) fn catch_up(&self) {
        lock_hub(&self.store).catch_up(&self.store);
    }

    pub(crate) fn take(&self) -> QueuedEvents {
        let mut hub = lock_hub(&self.store);
        let revision = hub.dispatched;
        let queue = hub.queues.get_mut(&self.id).expect("a subscription has a queue");
        QueuedEvents { batches: queue.take_batches(), missed_from: queue.missed_from.take(), revision }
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
            let history = &self.store.feed.compacted_history;
            history.set_has_watchers(false);
            let (views, _) = history.take();
            if !views.is_empty() {
                drop_in_background(views);
            }
        }
        self.store.metrics().v3.watch_streams.dec();
    }
}

fn required_watch_slots(range: &WatchedRange) -> u64 {
    1 + ((range.start.len() + range.end.len()) / KEY_BYTES_PER_WATCH_SLOT) as u64
}

#[cfg(test)]
mod tests {
    use muster_proto::KeyValue;

    use super::*;

    fn event(mod_revision: i64, bytes: usize) -> Arc<Event> {
        let kv =
            KeyValue { key: "a".into(), mod_revision, value: vec![0; bytes].into(), ..Default::default() };
        Arc::new(Event { kv: Some(kv), ..Default::default() })
    }

    #[test]
    fn full_queue_keeps_a_revision_whole_and_then_remembers_where_to_continue() {
        let (mut queue, large) = (EventQueue::default(), event(5, MAX_QUEUED_BYTES));
        for event in [&event(4, 0), &large, &event(5, 0)] {
            assert!(!queue.push(event));
        }
        assert_eq!((queue.events.len(), queue.missed_from), (3, None));
        assert!(queue.push(&event(6, 0)) && !queue.push(&event(7, 0)));
        queue.fall_back_to_history(8);
        assert_eq!((queue.events.len(), queue.missed_from), (0, Some(4)));
    }

    fn hub_with_streams(count: usize) -> HubState {
        let mut hub = HubState { dispatched: 4, ..HubState::default() };
        for id in 0..count as i64 {
            hub.queues.insert(id, EventQueue::default());
            hub.index.insert(&WatchedRange { start: "a".into(), end: "b".into() }, id);
        }
        hub
    }

    #[test]
    fn streams_beyond_the_limit_of_a_page_read_it_from_the_history() {
        let events = vec![event(5, 0); 4096];
        let fitting = MAX_QUEUED_EVENTS_PER_PAGE / events.len();
        let mut hub = hub_with_streams(fitting + 1);
        assert_eq!(hub.queue_page(&events), 1);
        assert_eq!(
            hub.queues.values().map(|queue| queue.events.len()).sum::<usize>(),
            MAX_QUEUED_EVENTS_PER_PAGE
        );
        assert_eq!(hub.queues[&(fitting as i64)].missed_from, Some(5));
    }

    #[test]
    fn large_queue_is_released_once_the_pinned_budget_is_overwritten() {
        let small = MAX_SMALL_RESPONSE_BYTES - 2 * event_bytes(&event(5, 0));
        for (bytes, missed_from) in [(small, None), (small + 1, Some(5))] {
            let mut hub = hub_with_streams(1);
            hub.queue_page(&[event(5, bytes)]);
            hub.release_stale_queues(PINNED_BUDGET_BYTES + 1, 5);
            hub.queue_page(&[event(6, 0)]);
            hub.release_stale_queues(2 * PINNED_BUDGET_BYTES + 1, 7);
            assert_eq!(hub.queues[&0].events.len(), 2);
            hub.release_stale_queues(2 * PINNED_BUDGET_BYTES + 2, 8);
            assert_eq!(hub.queues[&0].missed_from, missed_from);
        }
    }
}
