//! Reads the events and records from which `muster why` explains a unit or machine.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use jiff::Timestamp;
use serde::Deserialize;

use muster_base::util::collect::CollectMap;
use muster_client::{Client, GetOptions, JournalError};
use muster_cluster::{Directories, Scope, Snapshot, StoredRecords};
use muster_model::journal::{
    JournalChange, JournalEntry, JournalKeyChange, JournalQuery, JournalSelector, STORE_TOPIC, TimelineKey,
    journal_topics_for_key, journal_topics_for_unit, machine_topic,
};
use muster_model::options::conditions::Condition;
use muster_model::providers::Providers;
use muster_model::tree::VersionedValue;
use muster_model::withdrawal::{LAST_COPY_WAITS_DIR, LastCopyWait};
use muster_model::{MACHINE_SETTINGS_DIR, MACHINES_DIR, PLACEMENTS_DIR, SCHEDULER_LEASE_KEY, UNITS_DIR};

use super::event::{Cause, EventKind, Explanation, ExplanationSubject};
use super::explain::{explain, is_template_of};
use super::interpret::{JournalInterpreter, describe_key_change, hostname_or_id};
use super::lookups::{
    key_change_of, look_up_context, machine_ids_in, parse_hostname, read_last_changes, sort_without_repeats,
};

/// Maximum number of journal entries per query when `muster why` explains a unit or machine.
const MAX_EXPLANATION_ENTRIES: usize = 5000;

/// Maximum number of machines whose events `muster why` reads for one unit.
const MAX_EXPLANATION_MACHINES: usize = 32;

/// Maximum length of a chain of waiting units that `muster why` follows.
const MAX_AWAITED_UNITS: usize = 4;

/// Store directories whose current records `muster why` reads to fill in what the journal lacks.
const UNIT_AND_MACHINE_DIRS: [&str; 4] = [UNITS_DIR, PLACEMENTS_DIR, MACHINES_DIR, MACHINE_SETTINGS_DIR];

/// Time for which `muster why` waits for a quorum before it reads a member's own copy.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(3);

/// Reads explanations, from a member's own copy of the store if there is no quorum.
pub struct ExplanationReader {
    client: Client,
    has_quorum: bool,
}

impl ExplanationSubject {
    /// Returns the units whose records [`ExplanationReader::explain`] needs.
    fn scope(&self) -> Scope {
        match self {
            Self::Unit(name) | Self::Heartbeat(name) => Scope::name(name),
            Self::Machine(_) => Scope::MACHINES,
        }
    }
}

impl ExplanationReader {
    pub async fn connect(client: &Client) -> Self {
        let options = GetOptions::linearizable();
        let has_quorum =
            match tokio::time::timeout(QUORUM_TIMEOUT, client.get(SCHEDULER_LEASE_KEY, &options)).await {
                Ok(Err(error)) => error.is_not_found() || error.is_denied(),
                answer => answer.is_ok(),
            };
        Self { client: if has_quorum { client.clone() } else { client.with_stale_reads() }, has_quorum }
    }

    /// Returns a client that can list records in the store's present state.
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// `records` must have the subject in their scope. The directories that they lack are ignored.
    pub async fn explain(
        &self,
        subject: &ExplanationSubject,
        records: &StoredRecords,
    ) -> Result<Explanation, JournalError> {
        let mut explanation = Box::pin(explain_with_conditions(&self.client, subject, records)).await?;
        if !self.has_quorum {
            let note = "no quorum of the store answers, so this is the last known state; run `muster status`";
            explanation.notes.insert(0, note.into());
        }
        Ok(explanation)
    }
}

/// Explains the present state of a unit or machine.
pub async fn fetch_explanation(
    client: &Client,
    subject: &ExplanationSubject,
) -> Result<Explanation, JournalError> {
    let reader = ExplanationReader::connect(client).await;
    let directories = Directories { required: &[], optional: &UNIT_AND_MACHINE_DIRS };
    reader.explain(subject, &StoredRecords::read(reader.client(), directories, subject.scope()).await?).await
}

/// Explains `subject`, and then the key or the units that it waits for.
async fn explain_with_conditions(
    client: &Client,
    subject: &ExplanationSubject,
    stored: &StoredRecords,
) -> Result<Explanation, JournalError> {
    let listed =
        Vec::from_iter(UNIT_AND_MACHINE_DIRS.into_iter().filter(|name| stored.directory(name).is_some()));
    let files = listed.iter().filter_map(|name| stored.directory(name)).flatten();
    let records = Vec::from_iter(files.map(|(key, file)| record_as_entry(key, file)));
    let (mut explanation, mut awaited) = explain_one(client, subject, &records, &listed).await?;
    // After the reason for a wait, a time would read as that of the key or heartbeat.
    explanation.since.take_if(|_| awaited.is_some());
    if let Some(key) = awaited.as_ref().and_then(Condition::key_path) {
        let changes = read_last_changes(client, key.into(), None, 1).await?;
        explanation.causes = changes.iter().filter_map(key_change_cause).collect();
    }
    for depth in 0..MAX_AWAITED_UNITS {
        let Some(unit) = awaited.and_then(|condition| provider_of(&condition, &records)) else { break };
        let (of_provider, next) =
            explain_one(client, &ExplanationSubject::Unit(unit), &records, &listed).await?;
        // The summary already names the wait.
        explanation.causes.retain(|_| depth > 0 || of_provider.causes.is_empty());
        explanation.causes.extend(of_provider.causes);
        awaited = next;
    }
    if let ExplanationSubject::Unit(unit) = subject {
        explanation.notes.extend(waiting_steps(unit, &records));
    }
    Ok(explanation)
}

/// Describes the planned steps of a unit, or of a template's instances, that wait for another copy of their service.
fn waiting_steps(unit: &str, records: &[JournalEntry]) -> Vec<String> {
    let waits =
        records.iter().filter_map(key_change_of).filter(|change| change.key.starts_with(LAST_COPY_WAITS_DIR));
    let waits = waits.filter_map(|change| serde_json::from_str::<LastCopyWait>(change.value.as_ref()?).ok());
    let own = waits.filter(|wait| wait.unit.as_str() == unit || is_template_of(unit, wait.unit.as_str()));
    own.map(|wait| format!("the {} of {} waits for {}", wait.step, wait.unit, wait.reason())).collect()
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
    muster_model::replicas::expand_templates(&mut units);
    Providers::new(&units).of(&condition.subject).first().map(ToString::to_string)
}

/// Explains one subject from its own events. Also returns the condition that it waits for, if any.
async fn explain_one(
    client: &Client,
    subject: &ExplanationSubject,
    records: &[JournalEntry],
    listed: &[&str],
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
        ExplanationSubject::Machine(id) => vec![machine_topic(id), STORE_TOPIC.into()],
        ExplanationSubject::Heartbeat(_) => Vec::new(),
    };
    let page = read(topics.clone()).await?;
    let mut entries = page.entries;
    entries.reverse();
    add_records_missing_from_journal(&mut entries, records, &topics, page.begins_at);
    let mut interpreter = JournalInterpreter::default();
    for change in records.iter().filter_map(key_change_of) {
        if let Some(TimelineKey::MachineInfo(id)) = TimelineKey::parse(&change.key) {
            let name = change.value.as_deref().and_then(parse_hostname);
            interpreter.hostnames.extend(name.map(|name| (id.into(), name)));
        }
    }
    if let ExplanationSubject::Unit(_) = subject {
        topics = related_machines(&interpreter, &entries).iter().map(|id| machine_topic(id)).collect();
        if !topics.is_empty() {
            entries.extend(read(topics.clone()).await?.entries);
            add_records_missing_from_journal(&mut entries, records, &topics, page.begins_at);
        }
    }
    reconstruct_gap_changes(&mut entries, records, listed);
    look_up_context(client, &mut interpreter, &mut entries, None).await?;
    let events: Vec<_> = entries.iter().flat_map(|entry| interpreter.events_of(entry)).collect();
    let name = match subject {
        ExplanationSubject::Unit(name) | ExplanationSubject::Heartbeat(name) => name.clone(),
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

/// Wraps a current record in a synthetic `set` journal entry. The entry's time is taken from the record's `since` field, if
/// there is one.
fn record_as_entry(key: &str, file: &VersionedValue) -> JournalEntry {
    #[derive(Deserialize)]
    struct Dated {
        since: String,
    }
    let since = serde_json::from_str::<Dated>(&file.value).ok();
    let time = since.and_then(|it| it.since.parse().ok()).unwrap_or(Timestamp::MIN);
    let value = Some(file.value.clone());
    let change = JournalKeyChange { action: "set".into(), key: key.into(), value, ..Default::default() };
    JournalEntry { index: file.modified_index, time, user: None, change: JournalChange::Key(change) }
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
    let mut later = journal_since.unwrap_or_else(muster_base::clock::wall_time);
    for record in missing.iter_mut().rev() {
        record.time = if record.time == Timestamp::MIN { later } else { record.time };
        later = record.time;
    }
    entries.append(&mut missing);
    sort_without_repeats(entries);
}

/// Reconstructs the changes that were lost in the journal's last gap, and inserts them into `entries`. A change was
/// lost if a key's current value in `records` differs from its last value before the gap. `entries` must be sorted,
/// oldest first. `listed` are the directories that the user may read.
pub(super) fn reconstruct_gap_changes(
    entries: &mut Vec<JournalEntry>,
    records: &[JournalEntry],
    listed: &[&str],
) {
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
        records.iter().filter_map(|record| Some((key_change_of(record)?.key.as_str(), record))).collect_map();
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
