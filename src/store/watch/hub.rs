//! Registers watchers and matches events to them. Each node serves its watchers from its own applied state.

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::Waker;

use muster_keyspace::{AppliedChange, CommandError, KeyspaceEvent, KeyspaceHistory};

use super::event_queue::{EventJson, EventQueue, MAX_QUEUED_EVENTS, QueuedEvent, WatchEndReason};

pub(crate) use super::request::{WatchMode, WatchRequest};

/// Maximum total size of the events that one watcher fetches from the event history at a time. The limit is small
/// because each watcher encodes its own copy of these events. A single event above the limit is still delivered, by
/// encoding it piece by piece.
const MAX_HISTORY_CHUNK_BYTES: usize = 64 << 10;

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum SubscribeError {
    /// The requested events are too old and have been dropped from the event history.
    Cleared(CommandError),
    /// The watch limit is reached. Holds the current number of watches.
    Full(u64),
}

impl From<CommandError> for SubscribeError {
    fn from(refusal: CommandError) -> Self {
        Self::Cleared(refusal)
    }
}

/// A watch that has been accepted. It ends when dropped.
#[derive(Debug)]
pub struct Subscription {
    /// The store's index when the watch was accepted.
    pub index: u64,
    queue: Arc<EventQueue>,
    hub: Arc<WatcherHub>,
    path: Arc<[u8]>,
    recursive: bool,
    mode: WatchMode,
    /// Store index from which this watch still needs events.
    next_index: u64,
    stage: SubscriptionStage,
    /// Whether this watch counts toward the node's limit on open watches. It is `false` if the watch was answered
    /// immediately from the event history.
    counts_toward_limit: bool,
    began_in_journal: bool,
}

/// Source of a watch's next event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SubscriptionStage {
    /// The watch is catching up by reading past events from the event history.
    Behind,
    /// The watch receives new events as they happen. Holds the watcher's id in the [`WatcherHub`].
    Live(u64),
    /// A one-shot watch whose event is already queued.
    Done,
}

impl Subscription {
    /// Waits for the next event. Must not be called while [`Self::is_behind`] is true.
    ///
    /// # Errors
    /// Returns the reason why event delivery stopped. After `ContinueFromHistory`, call [`WatcherHub::advance`] to
    /// resume the watch.
    pub async fn next(&mut self) -> Result<QueuedEvent, WatchEndReason> {
        let received = self.queue.next().await;
        match &received {
            Ok(received) => self.next_index = self.next_index.max(received.index + 1),
            Err(WatchEndReason::ContinueFromHistory(received)) => {
                self.next_index = self.next_index.max(received + 1);
                self.queue = Arc::default();
                self.stage = SubscriptionStage::Behind;
            }
            Err(WatchEndReason::Done | WatchEndReason::Closed) => {}
        }
        received
    }

    /// Whether the caller must fetch more events with [`WatcherHub::advance`].
    pub fn is_behind(&self) -> bool {
        self.stage == SubscriptionStage::Behind && self.queue.is_empty()
    }

    /// Returns whether this node skipped the store index that the watch needs next. A node skips indexes when it catches
    /// up by installing a Raft snapshot instead of applying log entries.
    pub fn is_in_snapshot_gap(&self) -> bool {
        let [after, until] =
            [&self.hub.snapshot_gap_start, &self.hub.snapshot_gap_end].map(|at| at.load(Ordering::Relaxed));
        self.next_index > after && self.next_index <= until
    }

    /// Returns the store index up to which this watch has received all its events. Returns `None` if events are still
    /// waiting to be read.
    pub fn caught_up_index(&self) -> Option<u64> {
        // Hold the lock under which events are published. Otherwise `published_index` could include an event that is not
        // in the queue yet.
        let _state = self.hub.state();
        let is_idle = matches!(self.stage, SubscriptionStage::Live(_)) && self.queue.is_idle();
        is_idle.then(|| self.hub.published_index.load(Ordering::Relaxed).max(self.next_index - 1))
    }

    /// Returns whether the watch should end after the event that [`Self::next`] returned last.
    pub fn should_end(&self) -> bool {
        match self.mode {
            WatchMode::One => true,
            WatchMode::Burst => self.queue.is_empty(),
            WatchMode::Stream => false,
        }
    }

    pub fn path(&self) -> &[u8] {
        &self.path
    }

    /// Returns `(recursive, next_index)` if this watch started by reading the journal, and `None` otherwise.
    pub fn journal_cursor(&self) -> Option<(bool, u64)> {
        self.began_in_journal.then_some((self.recursive, self.next_index))
    }

    /// Queues `events`, which were read from the journal, and sets the watch to continue at `next_index`.
    pub fn queue_replay(&mut self, events: &[Arc<KeyspaceEvent>], next_index: u64) {
        events.iter().for_each(|event| self.queue_past_event(event));
        self.next_index = next_index;
    }

    fn queue_past_event(&mut self, event: &Arc<KeyspaceEvent>) {
        let queued = match event.value_bytes() > MAX_HISTORY_CHUNK_BYTES {
            true => QueuedEvent { index: event.index, json: EventJson::Lazy(event.clone()) },
            false => encode_event(event),
        };
        let is_last = self.mode == WatchMode::One;
        let (_, is_open) = self.queue.push(&queued, is_last);
        assert_ne!(is_open, is_last, "the event queue must hold one pass over the history");
        self.next_index = event.index + 1;
        if is_last {
            self.stage = SubscriptionStage::Done;
        }
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        if self.counts_toward_limit {
            self.hub.open_watch_count.fetch_sub(1, Ordering::Relaxed);
        }
        let SubscriptionStage::Live(id) = self.stage else { return };
        // If the lock is poisoned the node is stopping; avoid a double panic.
        let Ok(mut state) = self.hub.state.lock() else { return };
        let Some(watchers) = state.watchers.get_mut(&self.path) else { return };
        // The hub may have removed the watcher after its last event.
        if watchers.remove(&id).is_some() {
            self.hub.live_watcher_count.fetch_sub(1, Ordering::Relaxed);
        }
        if watchers.is_empty() {
            state.watchers.remove(&self.path);
        }
    }
}

/// Registry of all watchers on this node.
///
/// Code that needs both this registry's lock and the state machine's lock must take the registry's lock first. Events
/// must therefore never be published while the state machine is locked.
#[derive(Debug)]
pub(crate) struct WatcherHub {
    state: Mutex<HubState>,
    /// Number of watchers that receive live events. Modified only while the `state` mutex is held.
    live_watcher_count: AtomicU64,
    /// Number of open watches, including those still reading the history.
    open_watch_count: AtomicU64,
    /// Maximum number of open watches.
    max_watches: u64,
    /// Store index of the last event that was dispatched to the watchers.
    published_index: AtomicU64,
    /// Store index of the last event before the gap that the latest installed Raft snapshot left in the event stream.
    /// The gap ends at `snapshot_gap_end`.
    snapshot_gap_start: AtomicU64,
    /// Store index of the last event that this node skipped by installing a Raft snapshot.
    snapshot_gap_end: AtomicU64,
}

#[derive(Debug, Default)]
struct HubState {
    /// Watchers by path and id. Removing one must be cheap, because all watchers of a path may leave at once.
    watchers: HashMap<Arc<[u8]>, BTreeMap<u64, Watcher>>,
    last_watcher_id: u64,
}

#[derive(Debug)]
struct Watcher {
    recursive: bool,
    stream: bool,
    start_index: u64,
    queue: Arc<EventQueue>,
}

/// State for delivering one event to all matching watchers. The event is encoded only once, when the first match is
/// found.
struct EventDelivery<'a> {
    event: &'a KeyspaceEvent,
    encoded: Option<QueuedEvent>,
    /// Wakers of the watchers that received the event. They are woken after the [`WatcherHub`] is unlocked.
    wakers: &'a mut Vec<Waker>,
    /// Number of watchers notified.
    notified_count: u64,
    /// Number of watchers that were unregistered during this delivery, because they had finished or their queue was
    /// full.
    removed_count: u64,
}

impl<'a> EventDelivery<'a> {
    fn new(event: &'a KeyspaceEvent, wakers: &'a mut Vec<Waker>) -> Self {
        Self { event, encoded: None, wakers, notified_count: 0, removed_count: 0 }
    }
}

fn encode_event(event: &KeyspaceEvent) -> QueuedEvent {
    QueuedEvent { index: event.index, json: EventJson::Encoded(event.to_json_line().into()) }
}

impl HubState {
    /// Notifies the watchers at `path` that satisfy `predicate`. Unregisters those that are finished or too slow.
    fn notify(
        &mut self,
        path: &[u8],
        delivery: &mut EventDelivery<'_>,
        predicate: impl Fn(&Watcher) -> bool,
    ) {
        let Some(watchers) = self.watchers.get_mut(path) else { return };
        let before = watchers.len();
        watchers.retain(|_, watcher| {
            if delivery.event.index < watcher.start_index || !predicate(watcher) {
                return true;
            }
            let queued = delivery.encoded.get_or_insert_with(|| encode_event(delivery.event));
            let (waker, is_open) = watcher.queue.push(queued, !watcher.stream);
            delivery.wakers.extend(waker);
            delivery.notified_count += 1;
            is_open
        });
        delivery.removed_count += (before - watchers.len()) as u64;
        if watchers.is_empty() {
            self.watchers.remove(path);
        }
    }

    fn publish(&mut self, change: &AppliedChange, delivery: &mut EventDelivery<'_>) {
        let key = change.event.key();
        let path = key.as_bytes();
        self.notify(path, delivery, |_| true);
        if !key.is_root() {
            // Find the last hidden component once instead of once per ancestor, because a key can have thousands of
            // components.
            let hidden = path.windows(2).rposition(|pair| pair == b"/_");
            for ancestor in std::iter::once(&b""[..]).chain(key.ancestors()) {
                if hidden.is_none_or(|at| at < ancestor.len()) {
                    self.notify(ancestor, delivery, |watcher| watcher.recursive);
                }
            }
        }
        for removed_key in &change.removed_descendants {
            self.notify(removed_key.as_bytes(), delivery, |_| true);
        }
    }
}

impl WatcherHub {
    /// A hub for at most `limit` watches.
    pub(crate) fn new(limit: u64) -> Self {
        Self {
            state: Mutex::default(),
            live_watcher_count: AtomicU64::new(0),
            open_watch_count: AtomicU64::new(0),
            max_watches: limit,
            published_index: AtomicU64::new(0),
            snapshot_gap_start: AtomicU64::new(0),
            snapshot_gap_end: AtomicU64::new(0),
        }
    }

    fn state(&self) -> MutexGuard<'_, HubState> {
        self.state.lock().expect("hub lock poisoned")
    }

    pub(crate) fn watcher_count(&self) -> u64 {
        self.live_watcher_count.load(Ordering::Relaxed)
    }

    /// Starts a watch. The watch counts toward the limit on open watches until it is dropped, unless it is answered
    /// immediately from the event history.
    ///
    /// `read` must lock the state machine and return the guard. `view` must return the history and the store index from
    /// that guard.
    pub(crate) fn subscribe<R>(
        self: &Arc<Self>,
        request: WatchRequest,
        read: impl Fn() -> R,
        view: impl Fn(&R) -> (&KeyspaceHistory, u64),
    ) -> Result<Subscription, SubscribeError> {
        self.subscribe_after_replay(request, &[], read, view)
    }

    /// Like [`Self::subscribe`], but first delivers `replayed`: earlier events that were read from the journal.
    pub(crate) fn subscribe_after_replay<R>(
        self: &Arc<Self>,
        request: WatchRequest,
        replayed: &[Arc<KeyspaceEvent>],
        read: impl Fn() -> R,
        view: impl Fn(&R) -> (&KeyspaceHistory, u64),
    ) -> Result<Subscription, SubscribeError> {
        let WatchRequest { path, recursive, mode, start_index } = request;
        let index = view(&read()).1;
        let mut subscription = Subscription {
            index,
            queue: Arc::default(),
            hub: self.clone(),
            path: path.into(),
            recursive,
            mode,
            next_index: start_index.filter(|start_index| *start_index > 0).unwrap_or(index + 1),
            stage: SubscriptionStage::Behind,
            counts_toward_limit: false,
            began_in_journal: !replayed.is_empty(),
        };
        match replayed {
            [] => self.advance(&mut subscription, read, view)?,
            _ => subscription.queue_replay(replayed, subscription.next_index),
        }
        if subscription.stage != SubscriptionStage::Done {
            let increment = |count| Some(count + 1).filter(|count| *count <= self.max_watches);
            self.open_watch_count
                .try_update(Ordering::Relaxed, Ordering::Relaxed, increment)
                .map_err(SubscribeError::Full)?;
            subscription.counts_toward_limit = true;
        }
        Ok(subscription)
    }

    /// Helps a watch catch up by queuing its next events from the event history. If there are no more past events,
    /// registers the watch for live events. Fails if the history has already dropped events that the watch needs.
    pub(crate) fn advance<R>(
        &self,
        subscription: &mut Subscription,
        read: impl Fn() -> R,
        view: impl Fn(&R) -> (&KeyspaceHistory, u64),
    ) -> Result<(), CommandError> {
        let (mut state, _replica) = loop {
            self.read_history(subscription, &read, &view)?;
            if !subscription.is_behind() {
                return Ok(());
            }
            let state = self.state();
            // Hold both locks until the watcher is registered, so that no event falls between the history and live
            // delivery.
            let replica = read();
            let (history, index) = view(&replica);
            let Subscription { path, recursive, next_index: next, .. } = &*subscription;
            if *next > index {
                break (state, replica);
            }
            // Check whether a matching event was applied since the history was last read. If so, the next loop iteration
            // queues it without holding the locks.
            let found = history.next_event(path, *recursive, *next, index);
            if found.map_err(|error| CommandError { error, index })?.is_none() {
                subscription.next_index = index + 1;
                break (state, replica);
            }
        };
        state.last_watcher_id += 1;
        let id = state.last_watcher_id;
        let Subscription { recursive, mode, next_index: start_index, .. } = *subscription;
        let stream = mode != WatchMode::One;
        let watcher = Watcher { recursive, stream, start_index, queue: subscription.queue.clone() };
        state.watchers.entry(subscription.path.clone()).or_default().insert(id, watcher);
        self.live_watcher_count.fetch_add(1, Ordering::Relaxed);
        subscription.stage = SubscriptionStage::Live(id);
        Ok(())
    }

    /// Fills a subscription's queue from the history. Scans and encodes events after releasing the state machine's lock.
    fn read_history<R>(
        &self,
        subscription: &mut Subscription,
        read: impl Fn() -> R,
        view: impl Fn(&R) -> (&KeyspaceHistory, u64),
    ) -> Result<(), CommandError> {
        let (history, index) = {
            let replica = read();
            let (history, index) = view(&replica);
            if subscription.next_index > index {
                return Ok(());
            }
            (history.clone_since(subscription.next_index), index)
        };
        let (mut events, mut bytes) = (0, 0);
        while subscription.stage == SubscriptionStage::Behind && subscription.next_index <= index {
            let Subscription { path, recursive, next_index: next, .. } = &*subscription;
            let found = history.next_event(path, *recursive, *next, index);
            let Some(event) = found.map_err(|error| CommandError { error, index })? else {
                subscription.next_index = index + 1;
                return Ok(());
            };
            events += 1;
            bytes += event.value_bytes();
            if events > MAX_QUEUED_EVENTS || events > 1 && bytes > MAX_HISTORY_CHUNK_BYTES {
                return Ok(());
            }
            subscription.queue_past_event(&event);
        }
        Ok(())
    }

    /// Delivers applied events to the matching watchers in order. Returns the number of deliveries.
    pub(crate) fn publish(&self, changes: &[AppliedChange]) -> u64 {
        let Some(last) = changes.last() else { return 0 };
        // Skipping delivery is safe even if a watcher is registering right now. Registration holds the state machine's
        // lock, so that watcher has already seen these events in the history.
        if self.watcher_count() == 0 {
            self.published_index.fetch_max(last.event.index, Ordering::Relaxed);
            return 0;
        }
        let mut wakers = Vec::new();
        let mut deliveries = 0;
        let mut state = self.state();
        for change in changes {
            let event = &*change.event;
            self.published_index.fetch_max(event.index, Ordering::Relaxed);
            if event.is_ttl_refresh {
                continue;
            }
            let mut delivery = EventDelivery::new(event, &mut wakers);
            state.publish(change, &mut delivery);
            deliveries += delivery.notified_count;
            self.live_watcher_count.fetch_sub(delivery.removed_count, Ordering::Relaxed);
        }
        drop(state);
        wakers.into_iter().for_each(Waker::wake);
        deliveries
    }

    /// Ends all watches after a backup has been restored. A client that resumes its watch gets a "history cleared" error
    /// and must read its keys again.
    pub(crate) fn close_all_watches(&self) {
        self.end_all_watches(WatchEndReason::Closed, self.state());
    }

    /// Makes all watchers catch up from the event history. Called after the delivery queue has overflowed and dropped
    /// events.
    pub(crate) fn resume_after_overflow(&self) {
        let state = self.state();
        self.end_all_watches(
            WatchEndReason::ContinueFromHistory(self.published_index.load(Ordering::Relaxed)),
            state,
        );
    }

    /// Makes all watchers catch up from the event history. Called after this node has installed a Raft snapshot at store
    /// index `index`.
    pub(crate) fn resume_after_snapshot(&self, index: u64) {
        let state = self.state();
        let last_published = self.published_index.fetch_max(index, Ordering::Relaxed);
        self.snapshot_gap_start.store(last_published, Ordering::Relaxed);
        self.snapshot_gap_end.store(index, Ordering::Relaxed);
        self.end_all_watches(WatchEndReason::ContinueFromHistory(last_published), state);
    }

    /// Unregisters all watchers and ends their queues with `end`.
    fn end_all_watches(&self, end: WatchEndReason, mut state: MutexGuard<'_, HubState>) {
        let mut wakers = Vec::new();
        for watcher in state.watchers.drain().flat_map(|(_, watchers)| watchers.into_values()) {
            wakers.extend(watcher.queue.end(end));
        }
        self.live_watcher_count.store(0, Ordering::Relaxed);
        drop(state);
        wakers.into_iter().for_each(Waker::wake);
    }
}

#[cfg(test)]
impl WatcherHub {
    /// Blocks publishing and registration until the guard is dropped.
    pub(super) fn block_event_delivery(&self) -> impl Drop + '_ {
        self.state()
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use muster_base::clock::LogEntryTimestamp;
    use muster_keyspace::{Command, Key, Keyspace, WriteContent};

    use super::*;

    struct Fixture {
        hub: Arc<WatcherHub>,
        keyspace: Keyspace,
    }

    impl Fixture {
        fn new() -> Self {
            Self { hub: Arc::new(WatcherHub::new(100)), keyspace: Keyspace::new(1000) }
        }

        fn apply(&mut self, command: Command) {
            let mut changes = Vec::new();
            self.keyspace.apply(&command, LogEntryTimestamp::default(), &mut changes).unwrap();
            self.hub.publish(&changes);
        }

        fn set(&mut self, path: &str) {
            let key = Key::parse(path.as_bytes()).unwrap();
            self.apply(Command::Set { key, dir: false, content: WriteContent::default() });
        }

        fn watch(&self, path: &str, recursive: bool, stream: bool, since: Option<u64>) -> Subscription {
            let mode = if stream { WatchMode::Stream } else { WatchMode::One };
            let request = WatchRequest { path: path.into(), recursive, mode, start_index: since };
            let keyspace = &self.keyspace;
            self.hub.subscribe(request, || keyspace, |k| (k.history(), k.index())).unwrap()
        }
    }

    impl Fixture {
        fn advance(&self, subscription: &mut Subscription) {
            if subscription.is_behind() {
                self.hub.advance(subscription, || &self.keyspace, |k| (k.history(), k.index())).unwrap();
            }
        }
    }

    fn take(subscription: &mut Subscription) -> Option<Result<u64, WatchEndReason>> {
        subscription.next().now_or_never().map(|queued| queued.map(|queued| queued.index))
    }

    fn indexes(subscription: &mut Subscription) -> Vec<u64> {
        std::iter::from_fn(|| take(subscription)?.ok()).collect()
    }

    #[test]
    fn only_recursive_watches_see_visible_descendants() {
        let mut f = Fixture::new();
        let mut plain = f.watch("/d", false, true, None);
        let mut deep = f.watch("/d", true, true, None);
        let mut hidden = f.watch("/d/_h", true, true, None);
        for path in ["/d/a", "/e", "/d/_h/x"] {
            f.set(path);
        }
        assert_eq!(indexes(&mut plain), [] as [u64; 0]);
        assert_eq!(indexes(&mut deep), [1]);
        assert_eq!(indexes(&mut hidden), [3]);
    }

    #[test]
    fn directory_removal_notifies_watchers_of_existing_descendants() {
        let mut f = Fixture::new();
        f.set("/d/a");
        let mut inside = f.watch("/d/a", false, false, None);
        let mut nowhere = f.watch("/d/none", false, false, None);
        f.apply(Command::Delete { key: Key::parse(b"/d").unwrap(), dir: true, recursive: true });
        assert_eq!(indexes(&mut inside), [2]);
        assert_eq!(indexes(&mut nowhere), [] as [u64; 0]);
    }

    #[test]
    fn past_index_is_served_from_history_then_live() {
        let mut f = Fixture::new();
        for path in ["/a", "/b", "/a"] {
            f.set(path);
        }
        assert_eq!(indexes(&mut f.watch("/a", false, false, Some(2))), [3]);
        let mut stream = f.watch("/a", false, true, Some(1));
        f.set("/a");
        assert_eq!(indexes(&mut stream), [1, 3]);
        f.advance(&mut stream);
        f.set("/a");
        assert_eq!(indexes(&mut stream), [4]);
        f.advance(&mut stream);
        f.set("/a");
        assert_eq!(indexes(&mut stream), [5]);
    }

    #[test]
    fn future_index_skips_earlier_events() {
        let mut f = Fixture::new();
        let mut later = f.watch("/a", false, false, Some(3));
        for _ in 0..4 {
            f.set("/a");
        }
        assert_eq!(indexes(&mut later), [3]);
    }

    #[test]
    fn slow_watcher_resumes_from_history_and_dropped_one_is_removed() {
        let mut f = Fixture::new();
        let mut slow = f.watch("/a", false, true, None);
        let other = f.watch("/a", false, true, None);
        drop(other);
        for _ in 0..MAX_QUEUED_EVENTS + 5 {
            f.set("/a");
        }
        assert_eq!(f.hub.watcher_count(), 0);
        let mut deliveries = Vec::new();
        while deliveries.len() < MAX_QUEUED_EVENTS + 5 {
            deliveries.extend(indexes(&mut slow));
            f.advance(&mut slow);
        }
        assert_eq!(deliveries, (1..=deliveries.len() as u64).collect::<Vec<u64>>());
        f.advance(&mut slow);
        f.set("/a");
        assert_eq!(indexes(&mut slow), [MAX_QUEUED_EVENTS as u64 + 6]);
    }

    #[test]
    fn long_history_is_replayed_without_gaps() {
        let mut f = Fixture::new();
        for _ in 0..MAX_QUEUED_EVENTS * 5 / 2 {
            f.set("/a");
        }
        let mut stream = f.watch("/a", false, true, Some(1));
        let mut deliveries = Vec::new();
        for _ in 0..4 {
            deliveries.extend(indexes(&mut stream));
            f.set("/a");
            f.advance(&mut stream);
        }
        deliveries.extend(indexes(&mut stream));
        let last = f.keyspace.index();
        assert_eq!(deliveries, (1..=last).collect::<Vec<u64>>());
    }

    #[test]
    fn history_replay_is_chunked_by_size() {
        let mut f = Fixture::new();
        let mut put = |bytes: usize| {
            let content = WriteContent { value: vec![b'x'; bytes].into(), ..WriteContent::default() };
            let key = Key::parse(b"/a").unwrap();
            f.apply(Command::Set { key, dir: false, content });
        };
        for bytes in [9 << 20, 9 << 20, 1, 1, MAX_HISTORY_CHUNK_BYTES, 1, 9 << 20] {
            put(bytes);
        }
        let mut stream = f.watch("/a", false, true, Some(1));
        let mut deliveries = Vec::new();
        loop {
            f.advance(&mut stream);
            let mut bytes = 0;
            let mut events = 0;
            while let Some(queued) = stream.next().now_or_never() {
                let queued = queued.unwrap();
                deliveries.push(queued.index);
                bytes += queued.json.size();
                events += 1;
                let is_small = queued.json.size() < MAX_HISTORY_CHUNK_BYTES + 1000;
                assert!(is_small || matches!(queued.json, EventJson::Lazy(_)), "it is in memory once");
            }
            if events == 0 {
                break;
            }
            assert!(
                events == 1 || bytes < 2 * MAX_HISTORY_CHUNK_BYTES,
                "{events} with {bytes} bytes at a time"
            );
        }
        assert_eq!(deliveries, [1, 2, 3, 4, 5, 6, 7]);
        f.set("/a");
        assert_eq!(indexes(&mut stream), [8]);
    }

    #[test]
    fn watch_holds_its_slot_until_dropped() {
        let mut f = Fixture::new();
        f.hub = Arc::new(WatcherHub::new(2));
        f.set("/a");
        let behind = f.watch("/a", false, true, Some(1));
        let mut once = f.watch("/a", false, false, None);
        f.set("/a");
        let request = WatchRequest {
            path: b"/a".to_vec(),
            recursive: false,
            mode: WatchMode::Stream,
            start_index: Some(1),
        };
        let again = || f.hub.subscribe(request.clone(), || &f.keyspace, |k| (k.history(), k.index()));
        assert_eq!(f.hub.watcher_count(), 0, "nobody waits");
        assert_eq!(again().unwrap_err(), SubscribeError::Full(2));
        assert_eq!(
            indexes(&mut f.watch("/a", false, false, Some(1))),
            [1],
            "a watch served from history needs no slot"
        );
        assert_eq!(indexes(&mut once), [2]);
        drop(once);
        assert!(again().is_ok());
        let cleared = WatchRequest { start_index: Some(1), ..request.clone() };
        let empty = KeyspaceHistory::new(5_u64.into());
        std::assert_matches!(
            f.hub.subscribe(cleared, || &empty, |empty| (empty, 900)),
            Err(SubscribeError::Cleared(_))
        );
        assert!(again().is_ok(), "a rejected watch holds no slot");
        drop(behind);
        assert_eq!(f.hub.open_watch_count.load(Ordering::Relaxed), 0);
    }

    #[test]
    fn watcher_count_is_limited() {
        let f = Fixture::new();
        let watches: Vec<Subscription> = (0..100).map(|_| f.watch("/a", false, false, None)).collect();
        let request =
            WatchRequest { path: b"/a".to_vec(), recursive: false, mode: WatchMode::One, start_index: None };
        let again = || f.hub.subscribe(request.clone(), || &f.keyspace, |k| (k.history(), k.index()));
        assert_eq!(again().unwrap_err(), SubscribeError::Full(100));
        drop(watches);
        assert!(again().is_ok());
    }

    #[test]
    fn close_all_delivers_queued_events_first() {
        let mut f = Fixture::new();
        let mut stream = f.watch("/a", false, true, None);
        let mut idle = f.watch("/b", false, false, None);
        f.set("/a");
        f.hub.close_all_watches();
        f.set("/a");
        f.set("/b");
        assert_eq!(take(&mut stream), Some(Ok(1)));
        assert_eq!(take(&mut stream), Some(Err(WatchEndReason::Closed)));
        assert_eq!(take(&mut idle), Some(Err(WatchEndReason::Closed)));
        assert_eq!(f.hub.watcher_count(), 0);
    }

    #[test]
    fn watchers_resume_from_history_after_a_snapshot() {
        let mut f = Fixture::new();
        f.keyspace = Keyspace::new(5);
        f.set("/b");
        let mut stream = f.watch("/a", false, true, None);
        let mut idle = f.watch("/c", false, false, None);
        for _ in 0..8 {
            f.set("/a");
        }
        assert_eq!(indexes(&mut stream), (2..=9).collect::<Vec<u64>>());
        // The write arrives in a snapshot, and its event is published only afterwards.
        let key = Key::parse(b"/a").unwrap();
        let set = Command::Set { key, dir: false, content: WriteContent::default() };
        let mut late = Vec::new();
        f.keyspace.apply(&set, LogEntryTimestamp::default(), &mut late).unwrap();
        f.hub.resume_after_snapshot(f.keyspace.index());
        f.hub.publish(&late);
        assert_eq!(take(&mut stream), Some(Err(WatchEndReason::ContinueFromHistory(9))));
        assert_eq!(take(&mut idle), Some(Err(WatchEndReason::ContinueFromHistory(9))));
        f.advance(&mut stream);
        f.advance(&mut idle);
        assert_eq!(indexes(&mut stream), [10]);
        f.advance(&mut stream);
        f.set("/a");
        f.set("/c");
        assert_eq!((indexes(&mut stream), indexes(&mut idle)), (vec![11], vec![12]));
    }

    #[test]
    fn gap_from_a_snapshot_is_distinguished_from_a_slow_watcher() {
        let mut f = Fixture::new();
        f.keyspace = Keyspace::new(5);
        f.set("/a");
        let mut good = f.watch("/a", false, true, None);
        let mut slow = f.watch("/a", false, true, None);
        for _ in 0..3 {
            f.set("/a");
        }
        assert_eq!(indexes(&mut good), [2, 3, 4]);
        assert!(!slow.is_in_snapshot_gap() && !good.is_in_snapshot_gap());
        // The node misses more events than the history holds.
        let key = Key::parse(b"/a").unwrap();
        let set = Command::Set { key, dir: false, content: WriteContent::default() };
        for _ in 0..9 {
            f.keyspace.apply(&set, LogEntryTimestamp::default(), &mut Vec::new()).unwrap();
        }
        f.hub.resume_after_snapshot(f.keyspace.index());
        assert_eq!(take(&mut good), Some(Err(WatchEndReason::ContinueFromHistory(4))));
        assert!(good.is_in_snapshot_gap());
        assert_eq!(take(&mut slow), Some(Ok(2)));
        assert!(!slow.is_in_snapshot_gap(), "the watcher still has queued events");
    }

    #[test]
    fn removing_a_watcher_moves_few_others_in_memory() {
        let f = Fixture { hub: Arc::new(WatcherHub::new(2000)), ..Fixture::new() };
        let mut watches: Vec<_> = (0..2000).map(|_| f.watch("/a", false, false, None)).collect();
        let addresses = || -> Vec<*const Watcher> {
            f.hub.state().watchers[&b"/a"[..]].values().map(std::ptr::from_ref).collect()
        };
        let before = addresses();
        drop(watches.remove(0));
        let moved = before[1..].iter().zip(addresses()).filter(|(old, new)| **old != *new).count();
        assert!(moved < 100, "{moved} watchers moved");
        assert_eq!(f.hub.watcher_count(), 1999);
    }
}
