//! Reads past events page by page. No view is held between pages, so a slow client keeps no old data in memory.

use std::sync::Arc;

use muster_keyspace::v3::{EventsCompactedError, KeyRange, LargeRevision, V3View};
use muster_proto::{Event, KeyValue};

/// Approximate size of one page of watch events. A page is read from the history in one step and sent as one message.
pub(crate) const EVENT_PAGE_BYTES: usize = 256 << 10;

pub(crate) const ALL_KEYS: KeyRange<'static> = KeyRange { key: &[], range_end: &[0] };

/// The events of whole revisions, in order.
#[derive(Default)]
pub(crate) struct EventBatch {
    pub events: Vec<Arc<Event>>,
    /// Follows `events`. It may also hold other keys than those asked for.
    pub large: Option<LargeRevision>,
}

impl EventBatch {
    pub(crate) fn first_revision(&self) -> Option<i64> {
        self.events
            .first()
            .map(|first| event_revision(first))
            .or(self.large.as_ref().map(|large| large.revision))
    }

    /// Returns the memory that the batch keeps in use.
    pub(crate) fn bytes(&self) -> usize {
        let large = self.large.as_ref().map_or(0, |large| large.pinned_bytes() as usize);
        large + self.events.iter().map(|event| event_bytes(event)).sum::<usize>()
    }
}

/// Cursor for reading past events from the history. The revisions `next..=last` have not been read yet.
pub(crate) struct ReplayCursor {
    pub next: i64,
    pub last: i64,
}

impl ReplayCursor {
    pub(crate) fn is_finished(&self) -> bool {
        self.next > self.last
    }

    /// Reads the next page of events for the keys in `range` and advances the cursor. The page may be empty.
    pub(crate) fn next_page(
        &mut self,
        view: V3View,
        range: KeyRange<'_>,
    ) -> Result<EventBatch, EventsCompactedError> {
        let page = view.events(range, self.next, EVENT_PAGE_BYTES)?;
        self.next = page.next_revision.min(self.last + 1);
        let events = page.events.into_iter().take_while(|event| event_revision(event) <= self.last);
        let large = page.large.filter(|large| large.revision <= self.last);
        Ok(EventBatch { events: events.map(Arc::new).collect(), large })
    }
}

pub(crate) fn event_key(event: &Event) -> &[u8] {
    event.kv.as_ref().map_or(&[], |kv| &kv.key)
}

pub(crate) fn event_revision(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}

/// Returns the memory that `event` keeps in use.
pub(crate) fn event_bytes(event: &Event) -> usize {
    let bytes = |kv: &KeyValue| kv.key.len() + kv.value.len();
    size_of::<Event>() + event.kv.iter().chain(&event.prev_kv).map(bytes).sum::<usize>()
}
