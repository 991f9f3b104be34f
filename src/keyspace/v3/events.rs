//! Reads the history as watch events.

use std::collections::BTreeMap;
use std::sync::Arc;

use muster_proto::{Bytes, Event, EventType, KeyValue};

use super::change::{Change, ChangeIndex};
use super::key_range::KeyRange;
use super::list::SharedList;
use super::view::V3View;

/// Number of history items after which [`V3View::events`] returns, even if none of them matched.
const MAX_SCANNED_CHANGES_PER_PAGE: usize = 16_384;

/// A revision that deletes more keys than this is a [`LargeRevision`]. Puts do not count, because the size of a request
/// limits them.
const MAX_BUILT_DELETES_PER_REVISION: usize = 4096;

/// A page of events for a watch, in order. It never ends in the middle of a revision.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EventPage {
    pub events: Vec<Event>,
    /// The page's last revision, if it is large. It follows `events`.
    pub large: Option<LargeRevision>,
    /// Revision from which to continue. If it is above the view's revision, the watcher has caught up.
    pub next_revision: i64,
}

impl EventPage {
    fn new(mut events: Vec<Event>, large: Option<LargeRevision>, next_revision: i64) -> Self {
        let revision_of = |event: &Event| event.kv.as_ref().map(|kv| kv.mod_revision);
        for revision in events.chunk_by_mut(|a, b| revision_of(a) == revision_of(b)) {
            if revision.iter().any(|event| event.kind != revision[0].kind) {
                let puts = revision.iter().filter(|event| event.kind() == EventType::Put);
                let mut first_values =
                    FirstValues::of(puts.filter_map(|put| Some(put.kv.as_ref()?.key.clone())));
                revision.iter_mut().for_each(|event| first_values.correct(event));
            }
        }
        Self { events, large, next_revision }
    }
}

/// If one transaction put a key and then deleted it, the delete event reports the value from before the transaction, as
/// in etcd. This holds, for each key that was put, the previous value of its first event.
struct FirstValues(BTreeMap<Bytes, Option<Option<KeyValue>>>);

impl FirstValues {
    fn of(put_keys: impl Iterator<Item = Bytes>) -> Self {
        Self(put_keys.map(|key| (key, None)).collect())
    }

    /// Call this for the events of the revision, in order.
    fn correct(&mut self, event: &mut Event) {
        let Some(first) = event.kv.as_ref().and_then(|kv| self.0.get_mut(&kv.key)) else { return };
        let first = first.get_or_insert_with(|| event.prev_kv.clone());
        if event.kind() == EventType::Delete {
            event.prev_kv.clone_from(first);
        }
    }
}

/// A revision whose events are built only while they are read. One delete can remove millions of keys, and their events
/// would take several times the memory of the keys. Cloning takes constant time.
#[derive(Clone, Debug)]
pub struct LargeRevision {
    changes: SharedList<Change>,
    index: Arc<ChangeIndex>,
    pub revision: i64,
    compact_revision: i64,
}

impl PartialEq for LargeRevision {
    fn eq(&self, other: &Self) -> bool {
        self.events(super::view::ALL_KEYS).eq(other.events(super::view::ALL_KEYS))
    }
}

impl Eq for LargeRevision {}

impl LargeRevision {
    /// Returns the events for the keys in `range`, with their previous values.
    pub fn events<'a>(&'a self, range: KeyRange<'a>) -> Box<dyn Iterator<Item = Event> + Send + 'a> {
        let positions = self.index.positions(range);
        let put_keys = positions.iter().filter_map(|position| match self.changes.get(*position)? {
            Change::Put { entry, .. } if range.contains(entry.key()) => Some(entry.to_key_value().key),
            _ => None,
        });
        let mut first_values = FirstValues::of(put_keys);
        let changes = positions.into_iter().filter_map(|position| self.changes.get(position));
        Box::new(changes.flat_map(move |change| change.key_changes(range)).map(move |change| {
            let mut event = change.to_event(self.compact_revision);
            first_values.correct(&mut event);
            event
        }))
    }

    /// Returns the lowest and the highest key that the revision changes.
    pub fn key_bounds(&self) -> Option<(&[u8], &[u8])> {
        self.index.key_bounds()
    }

    /// Returns the size of the old keys and values that this keeps in memory.
    pub fn pinned_bytes(&self) -> u64 {
        self.changes.totals().bytes
    }
}

/// The events that a watcher asked for are no longer in the history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EventsCompactedError {
    /// Oldest revision from which a watch can start.
    pub compact_revision: i64,
}

impl V3View {
    /// Returns the events for the keys in `range` from revision `from` on, with their previous values.
    ///
    /// The page holds whole revisions and ends once it reaches `max_bytes`. It also ends after a fixed amount of work,
    /// so it may be empty although the watcher has not caught up.
    pub fn events(
        &self,
        range: KeyRange<'_>,
        from: i64,
        max_bytes: usize,
    ) -> Result<EventPage, EventsCompactedError> {
        // Revision 1 has no events, so none can be missing.
        let is_complete =
            self.compact_revision <= 1 || self.first_history_revision() <= self.compact_revision;
        let oldest = self.compact_revision + i64::from(!is_complete);
        if from < oldest {
            return Err(EventsCompactedError { compact_revision: oldest });
        }
        let (mut events, mut bytes, mut last_revision, mut revision_start) = (Vec::new(), 0, 0, 0);
        let mut deletes = 0;
        for (scanned, change) in self.changes_from(from).enumerate() {
            let revision = change.revision();
            if revision != last_revision {
                if bytes >= max_bytes.max(1) as u64 || scanned >= MAX_SCANNED_CHANGES_PER_PAGE {
                    return Ok(EventPage::new(events, None, revision));
                }
                (last_revision, revision_start, deletes) = (revision, events.len(), 0);
            }
            for key_change in change.key_changes(range) {
                deletes += usize::from(key_change.entry.is_none());
                if deletes > MAX_BUILT_DELETES_PER_REVISION {
                    events.truncate(revision_start);
                    events.shrink_to_fit();
                    return Ok(EventPage::new(events, Some(self.large_revision(revision)), revision + 1));
                }
                bytes += key_change.size_bytes();
                events.push(key_change.to_event(self.compact_revision));
            }
        }
        Ok(EventPage::new(events, None, from.max(self.revision + 1)))
    }

    fn large_revision(&self, revision: i64) -> LargeRevision {
        let changes =
            self.history.slice(self.history_position(revision)..self.history_position(revision + 1));
        let index = Arc::new(ChangeIndex::new(&changes));
        LargeRevision { changes, index, revision, compact_revision: self.compact_revision }
    }
}
