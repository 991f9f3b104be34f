//! History of recent events, so that a watch can start at a past index.

use std::collections::VecDeque;
use std::mem;
use std::sync::Arc;

use crate::{KeyError, KeyspaceEvent, NodeKind};

/// Limits on the event history. Exceeding either one drops the oldest events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HistoryLimits {
    /// Number of events to keep. TTL refreshes are not kept and do not count.
    pub events: u64,
    /// Approximate size limit. The newest event is kept regardless of its size.
    pub bytes: u64,
    /// Size of the v3 history that this member keeps for reads, if that is more than the replicated history holds.
    pub v3_bytes: u64,
}

/// Converts a number of events into history limits that have no size limit.
impl From<u64> for HistoryLimits {
    fn from(events: u64) -> Self {
        Self { events, bytes: u64::MAX, v3_bytes: 0 }
    }
}

/// Number of events in one chunk of the history. Chunks are reference-counted, so cloning the history copies only one
/// pointer per chunk.
const EVENTS_PER_CHUNK: usize = 256;

pub(crate) type EventChunks = VecDeque<Arc<VecDeque<Arc<KeyspaceEvent>>>>;

/// The most recent events. A clone is cheap and unaffected by later changes.
#[derive(Clone, Debug)]
pub struct KeyspaceHistory {
    /// The events, oldest first, in chunks that clones share. Every chunk holds at least one event.
    chunks: EventChunks,
    count: usize,
    pub(crate) limits: HistoryLimits,
    /// Approximate total size of the events.
    bytes: u64,
    /// Store index up to which events have been discarded from the history.
    last_dropped_index: u64,
}

impl KeyspaceHistory {
    pub fn new(limits: HistoryLimits) -> Self {
        Self { chunks: VecDeque::new(), count: 0, limits, bytes: 0, last_dropped_index: 0 }
    }

    /// Returns the index of the newest event, or 0 if there is none.
    pub fn newest_index(&self) -> u64 {
        self.chunks.back().and_then(|chunk| chunk.back()).map_or(0, |event| event.index)
    }

    /// Appends an event and drops the oldest ones that exceed the limits. Ignores TTL refreshes, which no watch reports.
    pub fn push(&mut self, event: Arc<KeyspaceEvent>) {
        let last = self.newest_index();
        assert!(event.index > last, "history went from index {last} to {}", event.index);
        if event.is_ttl_refresh {
            return;
        }
        self.bytes += event.approx_bytes();
        self.count += 1;
        match self.chunks.back_mut().filter(|chunk| chunk.len() < EVENTS_PER_CHUNK) {
            Some(chunk) => Arc::make_mut(chunk).push_back(event),
            None => self.chunks.push_back(Arc::new(VecDeque::from([event]))),
        }
        self.drop_oldest_while(|it, _| {
            it.count > 1 && (it.count as u64 > it.limits.events || it.bytes > it.limits.bytes)
        });
    }

    /// Drops the oldest events until the rest fit in about `bytes`.
    pub(crate) fn shrink_to_bytes(&mut self, bytes: u64) {
        self.drop_oldest_while(|history, _| history.bytes > bytes);
    }

    /// Drops the events up to store index `index`.
    pub(crate) fn drop_until(&mut self, index: u64) {
        self.drop_oldest_while(|_, oldest| oldest.index <= index);
    }

    /// Like [`Self::drop_until`], but a watch from `index` or earlier fails even if no event was that old.
    pub(crate) fn refuse_watches_until(&mut self, index: u64) {
        self.drop_until(index);
        self.last_dropped_index = self.last_dropped_index.max(index);
    }

    fn drop_oldest_while(&mut self, is_due: impl Fn(&Self, &KeyspaceEvent) -> bool) {
        while let Some(front) = self.chunks.front().and_then(|chunk| chunk.front())
            && is_due(self, front)
        {
            self.bytes -= front.approx_bytes();
            self.last_dropped_index = front.index;
            self.pop();
        }
    }

    fn pop(&mut self) {
        self.count -= 1;
        if self.chunks.front().is_some_and(|chunk| chunk.len() == 1) {
            self.chunks.pop_front();
        } else if let Some(chunk) = self.chunks.front_mut() {
            Arc::make_mut(chunk).pop_front();
        }
    }

    /// Removes and returns all events. Afterwards, a watch that starts at or before store index `index` fails with
    /// `HistoryCleared`.
    pub(crate) fn clear(&mut self, index: u64) -> EventChunks {
        self.count = 0;
        self.bytes = 0;
        self.last_dropped_index = self.last_dropped_index.max(index);
        mem::take(&mut self.chunks)
    }

    /// Returns a copy of the history that contains all events from store index `since` onward. Older events may be
    /// omitted, which makes it cheaper than a full clone. Use the copy only to call [`Self::next_event`].
    pub fn clone_since(&self, since: u64) -> Self {
        // Also keep the preceding chunk. `oldest_index` needs an event before `since` to tell that the history covers
        // `since`.
        let chunks = self.chunks.range(self.first_chunk_since(since).saturating_sub(1)..).cloned().collect();
        let &Self { count, limits, bytes, last_dropped_index: dropped, .. } = self;
        Self { chunks, count, limits, bytes, last_dropped_index: dropped }
    }

    /// Returns the position of the first chunk with an event at or after `since`.
    fn first_chunk_since(&self, since: u64) -> usize {
        self.chunks.partition_point(|chunk| chunk.back().is_some_and(|event| event.index < since))
    }

    /// Returns the highest index whose event was dropped, or 0 if none was.
    pub fn last_dropped_index(&self) -> u64 {
        self.last_dropped_index
    }

    pub fn len(&self) -> usize {
        self.count
    }

    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Returns the approximate size of all events. A value shared by two events counts twice.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the oldest index that can be watched, given the current store `index`.
    pub fn oldest_index(&self, index: u64) -> u64 {
        // `last_dropped_index` can be too low in snapshots from older releases. So also limit watches to the last
        // `limits.events` indexes, or to the oldest stored event if that is older.
        let window_start = (index + 1).saturating_sub(self.limits.events.max(1));
        let first_kept = self.iter().next().map_or(u64::MAX, |event| event.index);
        window_start.min(first_kept).max(self.last_dropped_index + 1)
    }

    /// Returns the first event at or after `since` that matches a watch on `path`, if any. `index` is the current store
    /// index.
    ///
    /// # Errors
    /// `HistoryCleared` if the history does not reach back to `since`.
    pub fn next_event(
        &self,
        path: &[u8],
        recursive: bool,
        since: u64,
        index: u64,
    ) -> Result<Option<Arc<KeyspaceEvent>>, KeyError> {
        let oldest = self.oldest_index(index);
        if since < oldest {
            return Err(KeyError::HistoryCleared { oldest, asked: since });
        }
        let mut later = self.chunks.range(self.first_chunk_since(since)..).flat_map(|chunk| {
            let start = chunk.partition_point(|event| event.index < since);
            chunk.range(start..)
        });
        Ok(later.find(|event| matches_watch(event, path, recursive)).cloned())
    }

    /// Returns the events, oldest first.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<KeyspaceEvent>> {
        self.chunks.iter().flat_map(|chunk| chunk.iter())
    }
}

/// Returns whether a watch on `path` should report `event`. It should in three cases:
///
/// - The event changes `path` itself.
/// - The event removes a directory that contains `path`.
/// - The watch is `recursive`, and the event changes a non-hidden key below `path`.
fn matches_watch(event: &KeyspaceEvent, path: &[u8], recursive: bool) -> bool {
    let key = event.key();
    // After an outage, thousands of watches search the history. Keys often begin alike, so one late byte rules out most.
    if path.len().checked_sub(1).is_none_or(|last| key.as_bytes().get(last) == path.last()) {
        if key.as_bytes() == path {
            return true;
        }
        if recursive && key.is_below(path) {
            return !key.is_hidden_from(path);
        }
    }
    event.node.node.kind == NodeKind::RemovedDir && is_descendant(path, key.as_bytes())
}

fn is_descendant(path: &[u8], dir: &[u8]) -> bool {
    path.strip_prefix(dir).is_some_and(|rest| rest.starts_with(b"/"))
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use crate::{EventAction, Key, NodeWithTtl, TreeNode};

    fn event(
        index: u64,
        path: &str,
        action: EventAction,
        dir: bool,
        value: usize,
        silent: bool,
    ) -> Arc<KeyspaceEvent> {
        let kind = match (action.is_removal(), dir) {
            (true, true) => NodeKind::RemovedDir,
            (true, false) => NodeKind::RemovedFile,
            (false, true) => NodeKind::Dir,
            (false, false) => NodeKind::File(vec![b'x'; value].into()),
        };
        let key = Key::parse(path.as_bytes()).expect("a key");
        let node = |kind| {
            Arc::new(TreeNode { key: key.clone(), kind, created: index, modified: index, deadline: None })
        };
        let before = if dir { NodeKind::Dir } else { NodeKind::File("before".into()) };
        let prev = action.is_removal().then(|| NodeWithTtl { node: node(before), ttl: 0 });
        Arc::new(KeyspaceEvent::new(action, index, NodeWithTtl { node: node(kind), ttl: 0 }, prev, silent))
    }

    /// Parameters of one generated event. The first is the amount by which its store index exceeds that of the previous
    /// event.
    type Step = (u64, &'static str, EventAction, bool, usize, bool);

    fn steps() -> impl Strategy<Value = Vec<Step>> {
        let path = prop::sample::select(vec!["/a", "/a/b", "/a/_b", "/a/_b/c", "/ab", "/b"]);
        let action = prop::sample::select(vec![
            EventAction::Set,
            EventAction::Create,
            EventAction::Update,
            EventAction::Delete,
            EventAction::Expire,
        ]);
        vec((1u64..4, path, action, any::<bool>(), 0usize..2000, prop::bool::weighted(0.2)), 0..40)
    }

    struct Fixture {
        history: KeyspaceHistory,
        /// All events except refreshes.
        list: Vec<Arc<KeyspaceEvent>>,
        index: u64,
    }

    fn history(limits: HistoryLimits, steps: &[Step]) -> Fixture {
        let (mut history, mut list, mut index) = (KeyspaceHistory::new(limits), Vec::new(), 0);
        for (gap, path, action, dir, value, silent) in steps {
            index += gap;
            let event = event(index, path, *action, *dir, *value, *silent);
            list.extend((!silent).then(|| event.clone()));
            history.push(event);
        }
        Fixture { history, list, index }
    }

    proptest! {
        #[test]
        fn history_keeps_the_newest_events_within_its_limits(steps in steps(), events in 1u64..30, kilobytes in 1u64..30) {
            let limits = HistoryLimits { events, bytes: kilobytes << 10, v3_bytes: 0 };
            let Fixture { history, list, .. } = history(limits, &steps);
            let kept: Vec<_> = history.iter().cloned().collect();
            prop_assert!(list.ends_with(&kept));
            prop_assert_eq!(history.is_empty(), list.is_empty(), "the newest is always kept");
            prop_assert_eq!(history.len(), kept.len());
            // The history keeps as many events as fit in its limits, and no more.
            let weight = |events: &[Arc<KeyspaceEvent>]| events.iter().map(|event| event.approx_bytes()).sum::<u64>();
            prop_assert_eq!(history.bytes(), weight(&kept));
            let fits = |events: &[Arc<KeyspaceEvent>]| {
                weight(events) <= limits.bytes && events.len() as u64 <= limits.events
            };
            prop_assert!(kept.len() <= 1 || fits(&kept));
            let more = &list[list.len() - (kept.len() + 1).min(list.len())..];
            prop_assert!(more.len() == kept.len() || !fits(more), "{} of {} are kept", kept.len(), list.len());
            prop_assert_eq!(history.last_dropped_index(), list[..list.len() - kept.len()].last().map_or(0, |event| event.index));
        }

        #[test]
        fn next_event_returns_the_first_match(
            steps in steps(),
            path in prop::sample::select(vec!["", "/a", "/a/b", "/a/_b", "/a/b/c/d", "/b", "/none"]),
            recursive in any::<bool>(),
            since in 0u64..80,
        ) {
            let Fixture { history, list, index } = history(HistoryLimits::from(20), &steps);
            let oldest = history.oldest_index(index);
            let found = history.next_event(path.as_bytes(), recursive, since, index);
            if since < oldest {
                prop_assert_eq!(found, Err(KeyError::HistoryCleared { oldest, asked: since }));
                return Ok(());
            }
            let parts = |path: &str| path.split('/').filter(|part| !part.is_empty()).map(String::from).collect::<Vec<_>>();
            let wanted = parts(path);
            let expected = list.iter().filter(|event| event.index >= since && !event.is_ttl_refresh).find(|event| {
                let at = parts(std::str::from_utf8(event.key().as_bytes()).expect("text"));
                let below = at.len() > wanted.len() && at.starts_with(&wanted);
                let hidden = below && at[wanted.len()..].iter().any(|part| part.starts_with('_'));
                let above = wanted.starts_with(&at) && event.node.node.kind == NodeKind::RemovedDir;
                at == wanted || above || recursive && below && !hidden
            });
            prop_assert_eq!(found, Ok(expected.cloned()));
        }

        #[test]
        fn cleared_events_are_unavailable(steps in steps(), at in 0u64..60) {
            let Fixture { mut history, index, .. } = history(HistoryLimits::from(20), &steps);
            history.clear(at);
            prop_assert!(history.is_empty() && history.bytes() == 0);
            prop_assert!(history.oldest_index(index.max(at)) > at);
            prop_assert!(history.next_event(b"/a", true, at, index.max(at)).is_err());
            let next = index.max(at) + 1;
            history.push(event(next, "/a", EventAction::Set, false, 1, false));
            let found = history.next_event(b"/a", false, next, next).expect("the index is in the history").expect("a matching event");
            prop_assert_eq!(found.index, next);
        }
    }

    #[test]
    #[should_panic(expected = "history went from index 5 to 5")]
    fn duplicate_index_panics() {
        let mut history = KeyspaceHistory::new(HistoryLimits::from(10));
        history.push(event(5, "/a", EventAction::Set, false, 1, false));
        history.push(event(5, "/a", EventAction::Set, false, 1, false));
    }

    #[test]
    fn refreshes_do_not_displace_events() {
        let mut history = KeyspaceHistory::new(HistoryLimits::from(300));
        for index in 1..=3000 {
            history.push(event(index, "/a", EventAction::Set, false, 1, index % 10 != 0));
        }
        assert_eq!(history.len(), 300);
        for since in 10..=3000 {
            let found = history.clone_since(since).next_event(b"/a", false, since, 3000).unwrap();
            assert_eq!(found.unwrap().index, since.next_multiple_of(10));
        }
    }

    #[test]
    fn events_that_an_older_release_omitted_count_as_cleared() {
        let mut history = KeyspaceHistory::new(HistoryLimits::from(10));
        history.push(event(91, "/a", EventAction::Set, false, 1, false));
        assert_eq!(
            history.next_event(b"/a", false, 90, 200),
            Err(KeyError::HistoryCleared { oldest: 91, asked: 90 })
        );
    }
}
