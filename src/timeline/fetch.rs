//! Reads and follows the timeline through a client.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::try_join_all;
use jiff::Timestamp;
use serde_json::Value;

use super::event::{
    Cause, EventKind, Explanation, ExplanationSubject, MAX_EVENTS, Timeline, TimelineEvent, TimelineQuery,
};
use super::explain::{explain, is_template_of};
use super::interpret::{JournalInterpreter, describe_key_change, hostname_or_id};
use crate::client::{Client, ClientError, GetOptions, JournalError};
use crate::cluster::Snapshot;
use crate::model::journal::{
    CLUSTER_TOPIC, JournalChange, JournalEntry, JournalKeyChange, JournalPosition, JournalQuery,
    JournalSelector, MAX_PAGE_ENTRIES, TimelineKey, journal_topics_for_key, journal_topics_for_unit,
    machine_topic, machine_units_topic,
};
use crate::model::options::conditions::Condition;
use crate::model::providers::Providers;
use crate::model::tree::DirectoryTree;
use crate::model::{MACHINE_SETTINGS_DIR, MACHINES_DIR, PLACEMENTS_DIR, UNITS_DIR};

/// Maximum number of journal entries that one timeline is made from.
const MAX_JOURNAL_ENTRIES: usize = 5 * MAX_EVENTS;

/// Maximum number of journal entries per query when `muster why` explains a unit or machine.
const MAX_EXPLANATION_ENTRIES: usize = 5000;

/// Maximum number of machines whose events `muster why` reads for one unit.
const MAX_EXPLANATION_MACHINES: usize = 32;

/// Maximum length of a chain of waiting units that `muster why` follows.
const MAX_AWAITED_UNITS: usize = 4;
/// Maximum number of host names to look up one by one. For more, all machines are listed in one request.
const MAX_HOSTNAME_LOOKUPS: usize = 32;

/// Store directories whose current records `muster why` reads to fill in what the journal lacks.
const UNIT_AND_MACHINE_DIRS: [&str; 4] = [UNITS_DIR, PLACEMENTS_DIR, MACHINES_DIR, MACHINE_SETTINGS_DIR];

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
            || self.unit.as_ref().is_none_or(has_unit) && self.machine.as_ref().is_none_or(has_machine)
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
    let mut page = client.read_journal(&request).await?;
    let (position, journal_since) = (page.head, page.begins_at);
    let (mut entries, mut found) = (Vec::new(), 0);
    let is_cut_short = loop {
        found += query.events_of(&mut JournalInterpreter::default(), &page.entries).len();
        entries.append(&mut page.entries);
        match page.next {
            Some(next) if found <= limit && entries.len() < MAX_JOURNAL_ENTRIES => {
                request.continue_from(next)
            }
            next => break next.is_some(),
        }
        page = client.read_journal(&request).await?;
    };
    entries.reverse();
    let mut interpreter = JournalInterpreter::default();
    look_up_hostnames(client, &mut interpreter, &entries).await?;
    let mut events = query.events_of(&mut interpreter, &entries);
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
            let page = self.client.read_journal(&request).await?;
            look_up_hostnames(&self.client, &mut self.interpreter, &page.entries).await?;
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

fn machine_ids_in(events: &[TimelineEvent]) -> impl DoubleEndedIterator<Item = &String> {
    events.iter().flat_map(|event| event.machine.iter().chain(&event.from_machine))
}

fn parse_hostname(info: &str) -> Option<String> {
    serde_json::from_str::<Value>(info).ok()?["hostname"].as_str().map(String::from)
}

/// Reads a store directory. Returns an empty tree instead of an error if access is denied.
async fn read_tree_if_allowed(client: &Client, directory: &str) -> Result<DirectoryTree, ClientError> {
    match client.read_tree(directory).await {
        Err(error) if error.is_denied() => Ok(DirectoryTree::default()),
        result => result,
    }
}

/// Looks up the host names of the machines mentioned in `entries`, and stores them in `interpreter`.
async fn look_up_hostnames(
    client: &Client,
    interpreter: &mut JournalInterpreter,
    entries: &[JournalEntry],
) -> Result<(), JournalError> {
    let mut trial = JournalInterpreter::default();
    let events: Vec<_> = entries.iter().flat_map(|entry| trial.events_of(entry)).collect();
    let names = &mut interpreter.hostnames;
    names.append(&mut trial.hostnames);
    let mut unknown: BTreeSet<&String> =
        machine_ids_in(&events).filter(|id| !names.contains_key(*id)).collect();
    if unknown.len() > MAX_HOSTNAME_LOOKUPS {
        for (key, file) in read_tree_if_allowed(client, MACHINES_DIR).await?.files {
            if let Some(TimelineKey::MachineInfo(id)) = TimelineKey::parse(&key) {
                names.extend(parse_hostname(&file.value).map(|name| (id.to_string(), name)));
            }
        }
        unknown.retain(|id| !names.contains_key(*id));
    }
    let lookups = unknown.iter().take(MAX_HOSTNAME_LOOKUPS).map(|id| read_hostname(client, id));
    let found = try_join_all(lookups.collect::<Vec<_>>()).await?;
    names.extend(unknown.into_iter().zip(found).filter_map(|(id, name)| Some((id.clone(), name?))));
    Ok(())
}

/// Returns a machine's host name from its info record or, if the machine is offline, from the journal.
async fn read_hostname(client: &Client, id: &str) -> Result<Option<String>, JournalError> {
    let key = format!("{MACHINES_DIR}/{id}/info");
    // Read without a quorum, so that the timeline also works while the store has no leader.
    match client.get(&key, &GetOptions { quorum: Some(false), ..GetOptions::default() }).await {
        Ok(response) => return Ok(response.node.value.as_deref().and_then(parse_hostname)),
        Err(error) if error.is_denied() => return Ok(None),
        Err(ClientError::Api(_)) => {}
        Err(error) => return Err(error.into()),
    }
    let query = JournalQuery { newest_first: true, limit: 3, ..JournalQuery::for_key(&key, false) };
    Ok(client.read_journal(&query).await?.entries.iter().find_map(|entry| match &entry.change {
        JournalChange::Key(change) => parse_hostname(change.value.as_ref()?),
        _ => None,
    }))
}

/// Explains the present state of a unit or machine.
pub async fn fetch_explanation(
    client: &Client,
    subject: &ExplanationSubject,
) -> Result<Explanation, JournalError> {
    let records = Box::pin(read_records_as_entries(client)).await?;
    let (mut explanation, mut awaited) = explain_one(client, subject, &records).await?;
    // After the reason for a wait, a time would read as that of the key or heartbeat.
    explanation.since.take_if(|_| awaited.is_some());
    if let Some(key) = awaited.as_ref().and_then(Condition::key_path) {
        match client
            .read_journal(&JournalQuery { newest_first: true, limit: 1, ..JournalQuery::for_key(key, true) })
            .await
        {
            Err(JournalError::Client(error)) if error.is_denied() => {}
            page => explanation.causes = page?.entries.iter().filter_map(key_change_cause).collect(),
        }
    }
    for depth in 0..MAX_AWAITED_UNITS {
        let Some(unit) = awaited.and_then(|condition| provider_of(&condition, &records)) else { break };
        let (of_provider, next) = explain_one(client, &ExplanationSubject::Unit(unit), &records).await?;
        // The summary already names the wait.
        explanation.causes.retain(|_| depth > 0 || of_provider.causes.is_empty());
        explanation.causes.extend(of_provider.causes);
        awaited = next;
    }
    Ok(explanation)
}

fn key_change_cause(entry: &JournalEntry) -> Option<Cause> {
    let by = entry.user.as_ref().map(|user| format!(" by {user}")).unwrap_or_default();
    let text = describe_key_change(key_change_of(entry)?) + &by;
    Some(Cause {
        index: entry.index,
        time: entry.time,
        kind: EventKind::RecordChanged,
        user: entry.user.clone(),
        text,
    })
}

/// Returns the unit or template that a heartbeat or unit condition is about.
fn provider_of(condition: &Condition, records: &[JournalEntry]) -> Option<String> {
    let values = records.iter().filter_map(key_change_of).filter(|it| it.key.starts_with(UNITS_DIR));
    let mut units =
        Snapshot::from_values(values.filter_map(|it| Some((&it.key, it.value.as_ref()?)))).units.to_map();
    crate::model::replicas::expand_templates(&mut units);
    Providers::new(&units).of(&condition.subject).first().map(ToString::to_string)
}

/// Explains one subject from its own events. Also returns the condition that it waits for, if any.
async fn explain_one(
    client: &Client,
    subject: &ExplanationSubject,
    records: &[JournalEntry],
) -> Result<(Explanation, Option<Condition>), JournalError> {
    let read = |topics: Vec<String>| async move {
        let selector = JournalSelector::Topics(topics);
        let query = JournalQuery {
            newest_first: true,
            limit: MAX_EXPLANATION_ENTRIES,
            ..JournalQuery::new(selector)
        };
        client.read_journal_pages(&query).await
    };
    let mut topics = match subject {
        ExplanationSubject::Unit(unit) => journal_topics_for_unit(unit),
        ExplanationSubject::Machine(id) => vec![machine_topic(id)],
    };
    let page = read(topics.clone()).await?;
    let mut entries = page.entries;
    entries.reverse();
    add_records_missing_from_journal(&mut entries, records, &topics, page.begins_at);
    let mut interpreter = JournalInterpreter::default();
    for entry in records {
        if matches!(&entry.change, JournalChange::Key(change) if change.key.ends_with("/info")) {
            interpreter.events_of(entry);
        }
    }
    if let ExplanationSubject::Unit(_) = subject {
        topics = related_machines(&interpreter, &entries).iter().map(|id| machine_topic(id)).collect();
        if !topics.is_empty() {
            entries.extend(read(topics.clone()).await?.entries);
            add_records_missing_from_journal(&mut entries, records, &topics, page.begins_at);
        }
    }
    reconstruct_gap_changes(&mut entries, records);
    look_up_hostnames(client, &mut interpreter, &entries).await?;
    let events: Vec<_> = entries.iter().flat_map(|entry| interpreter.events_of(entry)).collect();
    let name = match subject {
        ExplanationSubject::Unit(unit) => unit.clone(),
        ExplanationSubject::Machine(id) => hostname_or_id(&interpreter.hostnames, id),
    };
    let mut explanation = explain(subject, &name, &events);
    if explanation.state.is_some()
        && explanation.causes.last().is_some_and(|it| it.index <= page.begins_after)
    {
        explanation.notes.push("the journal begins later; this answer comes from the present records".into());
    }
    let wait = explanation.causes.first().filter(|cause| cause.kind == EventKind::UnitWaiting);
    let wait =
        wait.and_then(|cause| events.iter().rfind(|it| (it.index, it.kind) == (cause.index, cause.kind)));
    Ok((explanation, wait.and_then(|event| event.condition.as_ref()?.parse().ok())))
}

/// Returns the machines that matter for explaining a unit, given the unit's journal `entries`. These are its recent
/// hosts and the machines named in the scheduler's reasons for leaving it pending.
fn related_machines(known: &JournalInterpreter, entries: &[JournalEntry]) -> BTreeSet<String> {
    let mut trial = JournalInterpreter::default();
    let events: Vec<_> = entries.iter().flat_map(|entry| trial.events_of(entry)).collect();
    let reasons = events.iter().rev().filter(|event| event.kind == EventKind::UnitPending).take(2);
    let words: BTreeSet<&str> = reasons.flat_map(|event| event.text.split([' ', ',', ';', '('])).collect();
    let named = known.hostnames.iter().filter(|(_, name)| words.contains(name.as_str())).map(|(id, _)| id);
    let mut machines = BTreeSet::new();
    for id in named.chain(machine_ids_in(&events).rev()) {
        if machines.len() < MAX_EXPLANATION_MACHINES {
            machines.insert(id.clone());
        }
    }
    machines
}

/// Reads the current unit and machine records, and wraps each in a synthetic `set` journal entry. The entry's time is
/// taken from the record's `since` field, if there is one.
async fn read_records_as_entries(client: &Client) -> Result<Vec<JournalEntry>, JournalError> {
    let trees =
        try_join_all(UNIT_AND_MACHINE_DIRS.map(|directory| read_tree_if_allowed(client, directory))).await?;
    let entries = trees.into_iter().flat_map(|tree| tree.files).map(|(key, file)| {
        let record: Value = serde_json::from_str(&file.value).unwrap_or_default();
        let time = record["since"].as_str().and_then(|since| since.parse().ok()).unwrap_or(Timestamp::MIN);
        let change =
            JournalKeyChange { action: "set".into(), key, value: Some(file.value), ..Default::default() };
        JournalEntry { index: file.modified_index, time, user: None, change: JournalChange::Key(change) }
    });
    Ok(entries.collect())
}

fn key_change_of(entry: &JournalEntry) -> Option<&JournalKeyChange> {
    if let JournalChange::Key(change) = &entry.change { Some(change) } else { None }
}

/// Adds synthetic entries from `records` for keys that have not changed since the journal began, then sorts `entries`.
/// Only keys that belong to one of the journal `topics` are added.
fn add_records_missing_from_journal(
    entries: &mut Vec<JournalEntry>,
    records: &[JournalEntry],
    topics: &[String],
    journal_since: Option<Timestamp>,
) {
    let recorded: BTreeSet<&str> =
        entries.iter().filter_map(key_change_of).map(|it| it.key.as_str()).collect();
    let is_missing = |change: &JournalKeyChange| {
        !recorded.contains(change.key.as_str())
            && journal_topics_for_key(&change.key, [b"", b""]).iter().any(|topic| topics.contains(topic))
    };
    let mut missing: Vec<JournalEntry> =
        records.iter().filter(|record| key_change_of(record).is_some_and(is_missing)).cloned().collect();
    // A record without a timestamp takes the timestamp of the next newer record, as an upper bound.
    missing.sort_by_key(|record| record.index);
    let mut later = journal_since.unwrap_or_else(crate::clock::wall_time);
    for record in missing.iter_mut().rev() {
        record.time = if record.time == Timestamp::MIN { later } else { record.time };
        later = record.time;
    }
    entries.append(&mut missing);
    entries.sort_by_key(JournalEntry::position);
    entries.dedup_by_key(|entry| entry.position());
}

/// Reconstructs the changes that were lost in the journal's last gap, and inserts them into `entries`. A change was
/// lost if a key's current value in `records` differs from its last value before the gap. `entries` must be sorted,
/// oldest first.
pub(super) fn reconstruct_gap_changes(entries: &mut Vec<JournalEntry>, records: &[JournalEntry]) {
    let is_gap = |entry: &JournalEntry| matches!(entry.change, JournalChange::Gap { .. });
    let Some(gap) = entries.iter().rposition(is_gap) else { return };
    let mut last_values: BTreeMap<&str, Option<&String>> = BTreeMap::new();
    for (position, entry) in entries.iter().enumerate() {
        let Some(change) = key_change_of(entry) else { continue };
        let removed = change.removed.iter().map(|key| (key, None));
        for (key, value) in removed.chain([(&change.key, change.value.as_ref())]) {
            if position < gap && !change.withheld {
                last_values.insert(key.as_str(), value);
            } else {
                last_values.remove(key.as_str());
            }
        }
    }
    let present: BTreeMap<&str, &JournalEntry> =
        records.iter().filter_map(|record| Some((key_change_of(record)?.key.as_str(), record))).collect();
    // Skip directories without records: they may only look empty because the user cannot read them.
    let listed: Vec<&str> = UNIT_AND_MACHINE_DIRS
        .into_iter()
        .filter(|dir| present.keys().any(|key| key.starts_with(*dir)))
        .collect();
    let mut missed = Vec::new();
    for (key, old) in last_values {
        let record = present.get(key).copied();
        let new = record.and_then(key_change_of).and_then(|change| change.value.as_ref());
        if new == old || !listed.iter().any(|dir| key.starts_with(*dir)) {
            continue;
        }
        // Report a missing info record as the deletion of the machine's directory, which is how machines go offline.
        let (key, dir) = match TimelineKey::parse(key) {
            Some(TimelineKey::MachineInfo(id)) if new.is_none() => (format!("{MACHINES_DIR}/{id}"), true),
            _ => (key.to_string(), false),
        };
        let action = if new.is_some() { "set" } else { "delete" };
        let change = JournalChange::Key(JournalKeyChange {
            action: action.into(),
            key,
            dir,
            value: new.cloned(),
            prev_index: old.map(|_| 0),
            prev_value: old.cloned(),
            ..Default::default()
        });
        let own_time = record.map(|record| record.time).filter(|time| *time != Timestamp::MIN);
        let time = own_time.unwrap_or(entries[gap].time);
        let entry = JournalEntry { index: entries[gap].index, time, user: None, change };
        missed.push((record.map_or(0, |record| record.index), entry));
    }
    missed.sort_by_key(|(record_index, _)| *record_index);
    let mut rest = entries.split_off(gap);
    entries.extend(missed.into_iter().map(|(_, entry)| entry));
    entries.append(&mut rest);
}
