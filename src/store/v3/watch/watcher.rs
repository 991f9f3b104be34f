//! One watch of a stream: which events it gets, and how they are written.

use muster_keyspace::v3::{KeyRange, LargeRevision};
use muster_proto::{Event, EventType, Message, V3Error, WatchCreateRequest, WatchFilter, WatchResponse};

use super::index::{EventsByKey, WatchedRange};
use crate::v3::call::V3Call;
use crate::v3::writer::{MessageField, MessageWriter, repeated_field_encoded_len};

const EVENTS_FIELD: MessageField = MessageField(11, "events");

/// Number of events that are measured before other streams get their turn.
const EVENTS_PER_TURN: usize = 4096;

pub(super) struct Watcher {
    /// First revision whose events this watch still needs.
    pub next_revision: i64,
    wants_puts: bool,
    wants_deletes: bool,
    wants_previous: bool,
    wants_fragments: bool,
    pub wants_progress: bool,
    /// Whether an event was sent since the last round of progress notifications.
    pub has_new_events: bool,
}

impl Watcher {
    pub(super) fn new(request: &WatchCreateRequest, next_revision: i64) -> Self {
        Self {
            next_revision,
            wants_puts: !request.filters.contains(&(WatchFilter::NoPut as i32)),
            wants_deletes: !request.filters.contains(&(WatchFilter::NoDelete as i32)),
            wants_previous: request.prev_kv,
            wants_fragments: request.fragment,
            wants_progress: request.progress_notify,
            has_new_events: false,
        }
    }

    /// Returns the positions of the events in `range` that pass this watch's filters, in order.
    pub(super) fn filter(
        &self,
        range: &WatchedRange,
        puts: &EventsByKey<'_>,
        deletes: &EventsByKey<'_>,
    ) -> Vec<usize> {
        let mut positions = Vec::new();
        for (is_wanted, events) in [(self.wants_puts, puts), (self.wants_deletes, deletes)] {
            if is_wanted {
                positions.extend_from_slice(&events.positions[events.span(range)]);
            }
        }
        positions.sort_unstable();
        positions
    }

    pub(super) fn to_message(&self, event: &Event) -> Event {
        let prev_kv = event.prev_kv.as_ref().filter(|_| self.wants_previous).cloned();
        Event { kind: event.kind, kv: event.kv.clone(), prev_kv }
    }

    /// Returns this watch's messages for the events of `large` in `range`.
    pub(super) fn large_messages<'a>(
        &'a self,
        large: &'a LargeRevision,
        range: &'a WatchedRange,
    ) -> Box<dyn Iterator<Item = Event> + Send + 'a> {
        let is_wanted =
            |event: &Event| if event.kind() == EventType::Put { self.wants_puts } else { self.wants_deletes };
        let events = large.events(KeyRange::new(&range.start, &range.end)).filter(is_wanted);
        Box::new(
            events.map(|event| Event { prev_kv: event.prev_kv.filter(|_| self.wants_previous), ..event }),
        )
    }

    /// Returns the size at which a response is split, if the watch has asked for fragments.
    pub(super) fn fragment_bytes(&self, call: &V3Call) -> Option<usize> {
        self.wants_fragments.then(|| call.max_request_bytes())
    }
}

/// Writes `events` as one response, split into messages of up to `fragment_bytes`. Returns their number. It reads them
/// twice and holds none, because a message begins with its length.
pub(super) async fn write_events<Events: Iterator<Item = Event>>(
    writer: &mut MessageWriter<'_>,
    mut response: WatchResponse,
    events: impl Fn() -> Events,
    fragment_bytes: Option<usize>,
) -> Result<usize, V3Error> {
    let encoded_len = |event| repeated_field_encoded_len(EVENTS_FIELD, std::iter::once(event));
    let (mut lengths, mut unwritten, mut total) = (events().map(encoded_len).peekable(), events(), 0);
    while let Some(mut bytes) = lengths.next() {
        let room = fragment_bytes.map_or(usize::MAX, |limit| limit.saturating_sub(response.encoded_len()));
        let mut count = 1;
        while let Some(length) = lengths.next_if(|length| bytes + length < room) {
            (bytes, count) = (bytes + length, count + 1);
            if count % EVENTS_PER_TURN == 0 {
                tokio::task::yield_now().await;
            }
        }
        response.fragment = lengths.peek().is_some();
        writer.begin_message(|| response.encoded_len() + bytes)?;
        writer.write_fields(&response);
        writer.write_list(EVENTS_FIELD, unwritten.by_ref().take(count)).await?;
        writer.end_message().await?;
        total += count;
    }
    Ok(total)
}
