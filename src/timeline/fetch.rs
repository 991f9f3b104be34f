//! Reads and follows the timeline through a client.

use std::collections::BTreeSet;
use std::time::Duration;

use muster_client::{Client, JournalError};
use muster_model::journal::{
    CLUSTER_TOPIC, JournalEntry, JournalPosition, JournalQuery, JournalSelector, MAX_PAGE_ENTRIES,
    MAX_TOPICS, journal_topics_for_unit, machine_topic, machine_units_topic,
};
use muster_model::routine::WITHOUT_ROUTINE;

use super::event::{EventKind, MAX_EVENTS, Severity, Timeline, TimelineEvent, TimelineQuery};
use super::explain::is_template_of;
use super::fold::fold_repeats;
use super::interpret::JournalInterpreter;
use super::lookups::{key_change_of, look_up_context, sort_without_repeats};

/// Number of journal entries that are kept as context for others. Of any further ones, only as many are kept, and only if
/// they yield a selected event.
const MAX_JOURNAL_ENTRIES: usize = 5 * MAX_EVENTS;

const LONG_POLL_SECONDS: u64 = 30;

/// Delay after a long poll that returned no entries. It prevents a busy loop while a store node shuts down.
const EMPTY_POLL_DELAY: Duration = Duration::from_millis(100);

impl TimelineQuery {
    fn to_journal_query(&self) -> JournalQuery {
        let topics = match (&self.unit, &self.machine) {
            (Some(unit), _) => journal_topics_for_unit(unit),
            (None, Some(id)) => vec![machine_topic(id), machine_units_topic(id)],
            (None, None) => vec![CLUSTER_TOPIC.into()],
        };
        JournalQuery {
            since: self.since,
            until: self.until,
            ..JournalQuery::new(JournalSelector::Topics(topics))
        }
    }

    fn matches_event(&self, event: &TimelineEvent) -> bool {
        let has_unit = |wanted: &String| match &event.unit {
            Some(unit) => unit == wanted || is_template_of(unit, wanted) || is_template_of(wanted, unit),
            None => event.kind == EventKind::MachineLost,
        };
        let has_machine = |_| event.machine == self.machine || event.from_machine == self.machine;
        event.kind == EventKind::Gap
            || Some(event.severity) >= self.severity
                && self.unit.as_ref().is_none_or(has_unit)
                && self.machine.as_ref().is_none_or(has_machine)
    }

    fn apply_fold(&self, events: Vec<TimelineEvent>) -> Vec<TimelineEvent> {
        if self.fold { fold_repeats(events) } else { events }
    }

    fn events_of(
        &self,
        interpreter: &mut JournalInterpreter,
        entries: &[JournalEntry],
    ) -> Vec<TimelineEvent> {
        entries
            .iter()
            .flat_map(|entry| interpreter.events_of(entry))
            .filter(|event| self.matches_event(event))
            .collect()
    }
}

/// Returns the newest events that `query` selects.
pub async fn fetch(client: &Client, query: &TimelineQuery) -> Result<Timeline, JournalError> {
    let limit = query.limit.unwrap_or(MAX_EVENTS).min(MAX_EVENTS);
    // Request more entries than `limit`, because many journal entries yield no event.
    let page_limit = (limit * 4 + 16).min(MAX_PAGE_ENTRIES);
    let mut request = JournalQuery { newest_first: true, limit: page_limit, ..query.to_journal_query() };
    let skips_routine = query.severity > Some(Severity::Info);
    if skips_routine && let JournalSelector::Topics(topics) = &mut request.selector {
        topics.push(WITHOUT_ROUTINE.into());
    }
    let mut page = client.read_journal(&request).await?;
    let (position, journal_since) = (page.head, page.begins_at);
    let (mut entries, mut found) = (Vec::new(), 0);
    let is_cut_short = loop {
        page.entries.reverse();
        let events = query.events_of(&mut JournalInterpreter::default(), &page.entries);
        if entries.len() >= MAX_JOURNAL_ENTRIES {
            let selected = BTreeSet::from_iter(events.iter().map(|event| event.index));
            page.entries.retain(|entry| selected.contains(&entry.index));
        }
        found += query.apply_fold(events).len();
        entries.extend(page.entries.drain(..).rev());
        request.limit = (request.limit * 2).min(MAX_PAGE_ENTRIES);
        match page.next {
            Some(next) if found <= limit && entries.len() < 2 * MAX_JOURNAL_ENTRIES => {
                request.continue_from(next)
            }
            next => break next.is_some(),
        }
        page = client.read_journal(&request).await?;
    };
    entries.reverse();
    if skips_routine {
        add_routine_entries(client, &mut entries, position, query).await?;
    }
    let mut interpreter = JournalInterpreter::default();
    look_up_context(client, &mut interpreter, &mut entries, query.severity).await?;
    let mut events = query.apply_fold(query.events_of(&mut interpreter, &entries));
    let excess = events.len().saturating_sub(limit);
    events.drain(..excess);
    Ok(Timeline {
        events,
        truncated: is_cut_short || excess > 0,
        journal_since,
        index: position.index,
        position,
    })
}

/// Returns the topics of the units whose warnings depend on routine entries, and the store index from which they do.
pub(super) fn units_that_need_routine(entries: &[JournalEntry]) -> (BTreeSet<String>, Option<u64>) {
    let mut interpreter = JournalInterpreter::default();
    let mut losses = Vec::from_iter(entries.iter().flat_map(|entry| interpreter.events_of(entry)));
    losses.retain(|event| matches!(event.kind, EventKind::UnitLost | EventKind::HeartbeatLost));
    let topics =
        losses.iter().filter_map(|event| journal_topics_for_unit(event.unit.as_ref()?).into_iter().next());
    (topics.collect(), losses.first().map(|event| event.index))
}

/// Adds the routine entries that tell whether two copies ran at once, and whether a heartbeat was back between two losses.
async fn add_routine_entries(
    client: &Client,
    entries: &mut Vec<JournalEntry>,
    head: JournalPosition,
    query: &TimelineQuery,
) -> Result<(), JournalError> {
    let (topics, first) = units_that_need_routine(entries);
    let mut room = MAX_JOURNAL_ENTRIES;
    for topics in Vec::from_iter(topics).chunks(MAX_TOPICS) {
        let request = JournalQuery {
            after: first.map(JournalPosition::at),
            before: Some(JournalPosition::at(head.index + 1)),
            until: query.until,
            limit: room.max(1),
            ..JournalQuery::new(JournalSelector::Topics(topics.into()))
        };
        let mut found = client.read_journal_pages(&request).await?.entries;
        room = room.saturating_sub(found.len());
        found.retain(|entry| key_change_of(entry).is_some());
        entries.append(&mut found);
    }
    sort_without_repeats(entries);
    Ok(())
}

/// Delivers new timeline events by long-polling the store's journal.
#[derive(Debug)]
pub struct TimelineFeed {
    client: Client,
    query: TimelineQuery,
    position: JournalPosition,
    interpreter: JournalInterpreter,
}

impl TimelineFeed {
    /// Follows the events after store index `after_index`. The query's limit is ignored.
    pub fn new(client: Client, query: TimelineQuery, after_index: u64) -> Self {
        Self::from_position(client, query, JournalPosition { index: after_index, term: u64::MAX })
    }

    /// Like [`Self::new`], but starts after a journal position, such as [`Timeline::position`].
    pub fn from_position(client: Client, query: TimelineQuery, position: JournalPosition) -> Self {
        Self { client, query, position, interpreter: JournalInterpreter::default() }
    }

    /// Waits for at least one event. No event is lost if the call fails or its future is dropped.
    pub async fn next(&mut self) -> Result<Vec<TimelineEvent>, JournalError> {
        loop {
            let (after, wait_seconds) = (Some(self.position), LONG_POLL_SECONDS);
            let request = JournalQuery { after, wait_seconds, ..self.query.to_journal_query() };
            let mut page = self.client.read_journal(&request).await?;
            look_up_context(&self.client, &mut self.interpreter, &mut page.entries, self.query.severity)
                .await?;
            if page.entries.is_empty() && page.next.is_none() {
                tokio::time::sleep(EMPTY_POLL_DELAY).await;
            }
            self.position = self.position.max(page.next.unwrap_or(page.head));
            let events = self.query.events_of(&mut self.interpreter, &page.entries);
            if !events.is_empty() {
                return Ok(events);
            }
        }
    }
}
