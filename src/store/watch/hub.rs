//! Registers watchers and matches events to them. Each node serves its watchers from its own applied state.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::Waker;

use super::event_queue::{EventQueue, EventText, MAX_QUEUED_EVENTS, QueuedEvent, WatchEndReason};
use crate::keyspace::{AppliedChange, CommandError, History, KeyspaceEvent};

/// Value bytes that a watcher reads from the history at a time. Small, because each watcher holds its own encoded copy.
/// A larger event is queued alone and encoded while it is sent.
const MAX_HISTORY_CHUNK_BYTES: usize = 64 << 10;

/// Determines when a watch ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WatchMode {
    /// Ends after one event.
    One,
    /// Ends after the first event and any that are already queued.
    Burst,
    /// Stays open indefinitely.
    Stream,
}

#[derive(Clone, Debug)]
pub struct WatchRequest {
    pub path: Vec<u8>,
    pub recursive: bool,
    pub mode: WatchMode,
    /// First index to watch; `None` or 0 means the next change.
    pub since: Option<u64>,
}

#[derive(Debug, PartialEq, Eq)]
pub enum SubscribeError {
    /// The requested events have left the history.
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
    /// Lowest index not yet delivered.
    next: u64,
    stage: SubscriptionStage,
    /// False only for a watch that the history satisfied immediately.
    counts_toward_limit: bool,
}

/// Source of a watch's next event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SubscriptionStage {
    /// Reads from the history.
    Behind,
    /// Receives new events, registered under this watcher id.
    Live(u64),
    /// Needs no more events.
    Done,
}

impl Subscription {
    /// Waits for the next event. Must not be called while [`Self::is_behind`].
    ///
    /// # Errors
    /// The reason why the queue ended. After `ContinueFromHistory` the watch is behind and can continue.
    pub async fn next(&mut self) -> Result<QueuedEvent, WatchEndReason> {
        let told = self.queue.next().await;
        match &told {
            Ok(told) => self.next = self.next.max(told.index + 1),
            Err(WatchEndReason::ContinueFromHistory(told)) => {
                self.next = self.next.max(told + 1);
                self.queue = Arc::default();
                self.stage = SubscriptionStage::Behind;
            }
            Err(WatchEndReason::Done | WatchEndReason::Closed) => {}
        }
        told
    }

    /// Whether the caller must fetch more events with [`WatcherHub::advance`].
    pub fn is_behind(&self) -> bool {
        self.stage == SubscriptionStage::Behind && self.queue.is_empty()
    }

    /// Whether the watch's next index lies in the range that this node skipped by installing a snapshot.
    pub fn skipped_by_snapshot(&self) -> bool {
        let [after, until] =
            [&self.hub.snapshot_gap_start, &self.hub.snapshot_gap_end].map(|at| at.load(Ordering::Relaxed));
        self.next > after && self.next <= until
    }

    /// Whether the event just taken completes the watch.
    pub fn is_satisfied(&self) -> bool {
        match self.mode {
            WatchMode::One => true,
            WatchMode::Burst => self.queue.is_empty(),
            WatchMode::Stream => false,
        }
    }

    pub fn path(&self) -> &[u8] {
        &self.path
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        if self.counts_toward_limit {
            self.hub.watches.fetch_sub(1, Ordering::Relaxed);
        }
        let SubscriptionStage::Live(id) = self.stage else { return };
        // If the lock is poisoned the node is stopping; avoid a double panic.
        let Ok(mut state) = self.hub.state.lock() else { return };
        let Some(here) = state.watchers.get_mut(&self.path) else { return };
        // The hub may have removed the watcher after its last event.
        if let Ok(at) = here.binary_search_by_key(&id, |watcher| watcher.id) {
            here.remove(at);
            self.hub.count.fetch_sub(1, Ordering::Relaxed);
        }
        if here.is_empty() {
            state.watchers.remove(&self.path);
        }
    }
}

/// All watchers of this node.
///
/// Lock order: the hub's lock before the state machine's. Registration takes both in this order; publishers must not
/// hold the state machine's lock.
#[derive(Debug)]
pub struct WatcherHub {
    state: Mutex<HubState>,
    /// Number of registered watchers; modified only under the lock.
    count: AtomicU64,
    /// Number of open watches, including those still reading the history.
    watches: AtomicU64,
    /// Maximum number of open watches.
    limit: u64,
    /// Store index of the last published event.
    published_index: AtomicU64,
    /// Exclusive start of the index range that the last installed snapshot skipped. The end is inclusive.
    snapshot_gap_start: AtomicU64,
    snapshot_gap_end: AtomicU64,
}

#[derive(Debug, Default)]
struct HubState {
    /// Watchers by path, each list sorted by id.
    watchers: HashMap<Arc<[u8]>, Vec<Watcher>>,
    next: u64,
}

#[derive(Debug)]
struct Watcher {
    id: u64,
    recursive: bool,
    stream: bool,
    since: u64,
    queue: Arc<EventQueue>,
}

/// Delivery of one event. It is encoded once, when the first matching watcher is found.
struct EventDelivery<'a> {
    event: &'a KeyspaceEvent,
    encoded: Option<QueuedEvent>,
    /// Tasks to wake after the lock is released.
    wake: &'a mut Vec<Waker>,
    /// Number of watchers notified.
    notified: u64,
    /// Number of watchers unregistered.
    removed: u64,
}

impl<'a> EventDelivery<'a> {
    fn new(event: &'a KeyspaceEvent, wake: &'a mut Vec<Waker>) -> Self {
        Self { event, encoded: None, wake, notified: 0, removed: 0 }
    }
}

fn encode_event(event: &KeyspaceEvent) -> QueuedEvent {
    QueuedEvent { index: event.index, line: EventText::Encoded(event.encoded().into()) }
}

impl HubState {
    /// Notifies the watchers at `path` that satisfy `wanted`. Unregisters those that are finished or too slow.
    fn notify(&mut self, path: &[u8], post: &mut EventDelivery<'_>, wanted: impl Fn(&Watcher) -> bool) {
        let Some(here) = self.watchers.get_mut(path) else { return };
        let before = here.len();
        here.retain(|watcher| {
            if post.event.index < watcher.since || !wanted(watcher) {
                return true;
            }
            let told = post.encoded.get_or_insert_with(|| encode_event(post.event));
            let (waker, more) = watcher.queue.push(told, !watcher.stream);
            post.wake.extend(waker);
            post.notified += 1;
            more
        });
        post.removed += (before - here.len()) as u64;
        if here.is_empty() {
            self.watchers.remove(path);
        }
    }

    fn publish(&mut self, change: &AppliedChange, post: &mut EventDelivery<'_>) {
        let key = change.event.key();
        let path = key.as_bytes();
        self.notify(path, post, |_| true);
        if !key.is_root() {
            // Search only once, because a key can have thousands of components.
            let hidden = path.windows(2).rposition(|pair| pair == b"/_");
            for above in std::iter::once(&b""[..]).chain(key.ancestors()) {
                if hidden.is_none_or(|at| at < above.len()) {
                    self.notify(above, post, |watcher| watcher.recursive);
                }
            }
        }
        for gone in &change.removed {
            self.notify(gone.as_bytes(), post, |_| true);
        }
    }
}

impl WatcherHub {
    /// A hub for at most `limit` watches.
    pub fn new(limit: u64) -> Self {
        Self {
            state: Mutex::default(),
            count: AtomicU64::new(0),
            watches: AtomicU64::new(0),
            limit,
            published_index: AtomicU64::new(0),
            snapshot_gap_start: AtomicU64::new(0),
            snapshot_gap_end: AtomicU64::new(0),
        }
    }

    fn state(&self) -> MutexGuard<'_, HubState> {
        self.state.lock().expect("hub lock poisoned")
    }

    /// Returns the number of registered watchers.
    pub fn watchers(&self) -> u64 {
        self.count.load(Ordering::Relaxed)
    }

    /// Starts a watch. It counts toward the limit until dropped, unless the history satisfies it immediately.
    ///
    /// `read` locks the state machine; `view` gets the history and store index from the guard.
    pub fn subscribe<R>(
        self: &Arc<Self>,
        interest: WatchRequest,
        read: impl Fn() -> R,
        view: impl Fn(&R) -> (&History, u64),
    ) -> Result<Subscription, SubscribeError> {
        let WatchRequest { path, recursive, mode: extent, since } = interest;
        let index = view(&read()).1;
        let mut subscription = Subscription {
            index,
            queue: Arc::default(),
            hub: self.clone(),
            path: path.into(),
            recursive,
            mode: extent,
            next: since.filter(|since| *since > 0).unwrap_or(index + 1),
            stage: SubscriptionStage::Behind,
            counts_toward_limit: false,
        };
        self.advance(&mut subscription, read, view)?;
        if subscription.stage != SubscriptionStage::Done {
            let more = |count| Some(count + 1).filter(|count| *count <= self.limit);
            self.watches
                .fetch_update(Ordering::Relaxed, Ordering::Relaxed, more)
                .map_err(SubscribeError::Full)?;
            subscription.counts_toward_limit = true;
        }
        Ok(subscription)
    }

    /// Queues a lagging subscription's next events from the history, or registers it for new events once it has caught
    /// up. Fails if its events have left the history.
    pub fn advance<R>(
        &self,
        subscription: &mut Subscription,
        read: impl Fn() -> R,
        view: impl Fn(&R) -> (&History, u64),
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
            let Subscription { path, recursive, next, .. } = &*subscription;
            if *next > index {
                break (state, replica);
            }
            // Scan only the events applied since the last pass. The next pass queues any match outside the locks.
            let found = history.next_event(path, *recursive, *next, index);
            if found.map_err(|error| CommandError { error, index })?.is_none() {
                subscription.next = index + 1;
                break (state, replica);
            }
        };
        state.next += 1;
        let id = state.next;
        let Subscription { recursive, mode: extent, next: since, .. } = *subscription;
        let stream = extent != WatchMode::One;
        let watcher = Watcher { id, recursive, stream, since, queue: subscription.queue.clone() };
        state.watchers.entry(subscription.path.clone()).or_default().push(watcher);
        self.count.fetch_add(1, Ordering::Relaxed);
        subscription.stage = SubscriptionStage::Live(id);
        Ok(())
    }

    /// Fills a subscription's queue from the history. Scans and encodes events after releasing the state machine's lock.
    fn read_history<R>(
        &self,
        subscription: &mut Subscription,
        read: impl Fn() -> R,
        view: impl Fn(&R) -> (&History, u64),
    ) -> Result<(), CommandError> {
        let (history, index) = {
            let replica = read();
            let (history, index) = view(&replica);
            if subscription.next > index {
                return Ok(());
            }
            (history.since(subscription.next), index)
        };
        let (mut events, mut bytes) = (0, 0);
        while subscription.stage == SubscriptionStage::Behind && subscription.next <= index {
            let Subscription { path, recursive, next, .. } = &*subscription;
            let found = history.next_event(path, *recursive, *next, index);
            let Some(event) = found.map_err(|error| CommandError { error, index })? else {
                subscription.next = index + 1;
                return Ok(());
            };
            events += 1;
            bytes += event.value_bytes();
            if events > MAX_QUEUED_EVENTS || events > 1 && bytes > MAX_HISTORY_CHUNK_BYTES {
                return Ok(());
            }
            let told = match event.value_bytes() > MAX_HISTORY_CHUNK_BYTES {
                true => QueuedEvent { index: event.index, line: EventText::Lazy(event.clone()) },
                false => encode_event(&event),
            };
            let is_last = subscription.mode == WatchMode::One;
            let (_, more) = subscription.queue.push(&told, is_last);
            assert_ne!(more, is_last, "a mailbox took less than a pass may put into it");
            subscription.next = event.index + 1;
            if is_last {
                subscription.stage = SubscriptionStage::Done;
            }
        }
        Ok(())
    }

    /// Delivers applied events to the matching watchers in order. Returns the number of deliveries.
    pub fn publish(&self, changes: &[AppliedChange]) -> u64 {
        let Some(last) = changes.last() else { return 0 };
        // A watcher that registers now has seen these events in the history, because registration blocks applying.
        if self.watchers() == 0 {
            self.published_index.fetch_max(last.event.index, Ordering::Relaxed);
            return 0;
        }
        let mut wake = Vec::new();
        let mut heard = 0;
        let mut state = self.state();
        for change in changes {
            let event = &*change.event;
            self.published_index.fetch_max(event.index, Ordering::Relaxed);
            if event.silent {
                continue;
            }
            let mut post = EventDelivery::new(event, &mut wake);
            state.publish(change, &mut post);
            heard += post.notified;
            self.count.fetch_sub(post.removed, Ordering::Relaxed);
        }
        drop(state);
        wake.into_iter().for_each(Waker::wake);
        heard
    }

    /// Ends all watches after a restore. Clients that resume get a "history cleared" error and must read again.
    pub fn close_all(&self) {
        self.end_all(WatchEndReason::Closed, self.state());
    }

    /// Makes all watchers continue from the history after events were skipped.
    pub fn skipped(&self) {
        let state = self.state();
        self.end_all(
            WatchEndReason::ContinueFromHistory(self.published_index.load(Ordering::Relaxed)),
            state,
        );
    }

    /// Makes all watchers continue from the history of a snapshot installed at `index`.
    pub fn replaced(&self, index: u64) {
        let state = self.state();
        let told = self.published_index.fetch_max(index, Ordering::Relaxed);
        self.snapshot_gap_start.store(told, Ordering::Relaxed);
        self.snapshot_gap_end.store(index, Ordering::Relaxed);
        self.end_all(WatchEndReason::ContinueFromHistory(told), state);
    }

    /// Unregisters all watchers and ends their queues with `end`.
    fn end_all(&self, end: WatchEndReason, mut state: MutexGuard<'_, HubState>) {
        let mut wake = Vec::new();
        for watcher in state.watchers.drain().flat_map(|(_, here)| here) {
            wake.extend(watcher.queue.end(end));
        }
        self.count.store(0, Ordering::Relaxed);
        drop(state);
        wake.into_iter().for_each(Waker::wake);
    }
}

#[cfg(test)]
impl WatcherHub {
    /// Blocks publishing and registration until the guard is dropped.
    pub(super) fn hold(&self) -> impl Drop + '_ {
        self.state()
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;
    use crate::clock::Stamp;
    use crate::keyspace::{Command, Key, Keyspace, WriteContent};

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
            self.keyspace.apply(&command, Stamp::default(), &mut changes).unwrap();
            self.hub.publish(&changes);
        }

        fn set(&mut self, path: &str) {
            let key = Key::parse(path.as_bytes()).unwrap();
            self.apply(Command::Set { key, dir: false, content: WriteContent::default() });
        }

        fn watch(&self, path: &str, recursive: bool, stream: bool, since: Option<u64>) -> Subscription {
            let extent = if stream { WatchMode::Stream } else { WatchMode::One };
            let interest = WatchRequest { path: path.into(), recursive, mode: extent, since };
            let keyspace = &self.keyspace;
            self.hub.subscribe(interest, || keyspace, |k| (k.history(), k.index())).unwrap()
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
        subscription.next().now_or_never().map(|told| told.map(|told| told.index))
    }

    fn indexes(subscription: &mut Subscription) -> Vec<u64> {
        std::iter::from_fn(|| take(subscription)?.ok()).collect()
    }

    #[test]
    fn a_watcher_hears_its_key_and_when_recursive_what_is_below_and_not_hidden() {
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
    fn removing_a_directory_tells_watchers_of_what_was_in_it_and_nobody_else() {
        let mut f = Fixture::new();
        f.set("/d/a");
        let mut inside = f.watch("/d/a", false, false, None);
        let mut nowhere = f.watch("/d/none", false, false, None);
        f.apply(Command::Delete { key: Key::parse(b"/d").unwrap(), dir: true, recursive: true });
        assert_eq!(indexes(&mut inside), [2]);
        assert_eq!(indexes(&mut nowhere), [] as [u64; 0]);
    }

    #[test]
    fn a_watch_in_the_past_is_answered_from_history_and_a_stream_goes_on() {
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
    fn a_watch_in_the_future_skips_what_comes_before() {
        let mut f = Fixture::new();
        let mut later = f.watch("/a", false, false, Some(3));
        for _ in 0..4 {
            f.set("/a");
        }
        assert_eq!(indexes(&mut later), [3]);
    }

    #[test]
    fn a_reader_that_falls_behind_goes_on_from_the_history_and_dropped_watchers_are_forgotten() {
        let mut f = Fixture::new();
        let mut slow = f.watch("/a", false, true, None);
        let other = f.watch("/a", false, true, None);
        drop(other);
        for _ in 0..MAX_QUEUED_EVENTS + 5 {
            f.set("/a");
        }
        assert_eq!(f.hub.watchers(), 0);
        let mut heard = Vec::new();
        while heard.len() < MAX_QUEUED_EVENTS + 5 {
            heard.extend(indexes(&mut slow));
            f.advance(&mut slow);
        }
        assert_eq!(heard, (1..=heard.len() as u64).collect::<Vec<u64>>());
        f.advance(&mut slow);
        f.set("/a");
        assert_eq!(indexes(&mut slow), [MAX_QUEUED_EVENTS as u64 + 6]);
    }

    #[test]
    fn a_long_past_is_told_in_pieces_without_a_gap() {
        let mut f = Fixture::new();
        for _ in 0..MAX_QUEUED_EVENTS * 5 / 2 {
            f.set("/a");
        }
        let mut stream = f.watch("/a", false, true, Some(1));
        let mut heard = Vec::new();
        for _ in 0..4 {
            heard.extend(indexes(&mut stream));
            f.set("/a");
            f.advance(&mut stream);
        }
        heard.extend(indexes(&mut stream));
        let last = f.keyspace.index();
        assert_eq!(heard, (1..=last).collect::<Vec<u64>>());
    }

    #[test]
    fn a_past_of_large_values_is_told_one_by_one_and_small_ones_behind_them_are_not_lost() {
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
        let mut heard = Vec::new();
        loop {
            f.advance(&mut stream);
            let mut bytes = 0;
            let mut events = 0;
            while let Some(told) = stream.next().now_or_never() {
                let told = told.unwrap();
                heard.push(told.index);
                bytes += told.line.size();
                events += 1;
                let is_small = told.line.size() < MAX_HISTORY_CHUNK_BYTES + 1000;
                assert!(is_small || matches!(told.line, EventText::Lazy(_)), "it is in memory once");
            }
            if events == 0 {
                break;
            }
            assert!(
                events == 1 || bytes < 2 * MAX_HISTORY_CHUNK_BYTES,
                "{events} with {bytes} bytes at a time"
            );
        }
        assert_eq!(heard, [1, 2, 3, 4, 5, 6, 7]);
        f.set("/a");
        assert_eq!(indexes(&mut stream), [8]);
    }

    #[test]
    fn a_watch_has_its_place_while_it_is_told_of_the_past_and_until_it_is_dropped() {
        let mut f = Fixture::new();
        f.hub = Arc::new(WatcherHub::new(2));
        f.set("/a");
        let behind = f.watch("/a", false, true, Some(1));
        let mut once = f.watch("/a", false, false, None);
        f.set("/a");
        let interest =
            WatchRequest { path: b"/a".to_vec(), recursive: false, mode: WatchMode::Stream, since: Some(1) };
        let again = || f.hub.subscribe(interest.clone(), || &f.keyspace, |k| (k.history(), k.index()));
        assert_eq!(f.hub.watchers(), 0, "nobody waits");
        assert_eq!(again().unwrap_err(), SubscribeError::Full(2));
        assert_eq!(
            indexes(&mut f.watch("/a", false, false, Some(1))),
            [1],
            "what the past answers needs no place"
        );
        assert_eq!(indexes(&mut once), [2]);
        drop(once);
        assert!(again().is_ok());
        let cleared = WatchRequest { since: Some(1), ..interest.clone() };
        let empty = History::new(5_u64.into());
        assert!(matches!(
            f.hub.subscribe(cleared, || &empty, |empty| (empty, 900)),
            Err(SubscribeError::Cleared(_))
        ));
        assert!(again().is_ok(), "one that was refused has no place");
        drop(behind);
        assert_eq!(f.hub.watches.load(Ordering::Relaxed), 0);
    }

    #[test]
    fn so_many_watchers_and_no_more() {
        let f = Fixture::new();
        let watches: Vec<Subscription> = (0..100).map(|_| f.watch("/a", false, false, None)).collect();
        let interest =
            WatchRequest { path: b"/a".to_vec(), recursive: false, mode: WatchMode::One, since: None };
        let again = || f.hub.subscribe(interest.clone(), || &f.keyspace, |k| (k.history(), k.index()));
        assert_eq!(again().unwrap_err(), SubscribeError::Full(100));
        drop(watches);
        assert!(again().is_ok());
    }

    #[test]
    fn when_all_are_closed_each_gets_what_came_before_and_then_the_end() {
        let mut f = Fixture::new();
        let mut stream = f.watch("/a", false, true, None);
        let mut idle = f.watch("/b", false, false, None);
        f.set("/a");
        f.hub.close_all();
        f.set("/a");
        f.set("/b");
        assert_eq!(take(&mut stream), Some(Ok(1)));
        assert_eq!(take(&mut stream), Some(Err(WatchEndReason::Closed)));
        assert_eq!(take(&mut idle), Some(Err(WatchEndReason::Closed)));
        assert_eq!(f.hub.watchers(), 0);
    }

    #[test]
    fn after_a_replaced_state_watchers_go_on_from_the_history() {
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
        f.keyspace.apply(&set, Stamp::default(), &mut late).unwrap();
        f.hub.replaced(f.keyspace.index());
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
    fn a_watcher_that_misses_something_because_its_node_was_away_is_not_called_slow() {
        let mut f = Fixture::new();
        f.keyspace = Keyspace::new(5);
        f.set("/a");
        let mut good = f.watch("/a", false, true, None);
        let mut slow = f.watch("/a", false, true, None);
        for _ in 0..3 {
            f.set("/a");
        }
        assert_eq!(indexes(&mut good), [2, 3, 4]);
        assert!(!slow.skipped_by_snapshot() && !good.skipped_by_snapshot());
        // The node misses more events than the history holds.
        let key = Key::parse(b"/a").unwrap();
        let set = Command::Set { key, dir: false, content: WriteContent::default() };
        for _ in 0..9 {
            f.keyspace.apply(&set, Stamp::default(), &mut Vec::new()).unwrap();
        }
        f.hub.replaced(f.keyspace.index());
        assert_eq!(take(&mut good), Some(Err(WatchEndReason::ContinueFromHistory(4))));
        assert!(good.skipped_by_snapshot());
        assert_eq!(take(&mut slow), Some(Ok(2)));
        assert!(!slow.skipped_by_snapshot(), "it had not even heard what it could");
    }
}
