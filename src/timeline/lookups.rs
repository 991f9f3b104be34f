//! Looks up the facts that a range of journal entries lacks: host names, earlier boots and the authors of key changes.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::try_join_all;
use serde_json::Value;

use muster_base::util::collect::CollectMap;
use muster_client::{Client, ClientError, GetOptions, JournalError};
use muster_cluster::read_machine_infos;
use muster_model::MACHINES_DIR;
use muster_model::journal::{
    JournalChange, JournalEntry, JournalKeyChange, JournalPosition, JournalQuery, TimelineKey,
};
use muster_model::options::conditions::Condition;
use muster_model::tree::DirectoryTree;

use super::event::{EventKind, Severity, TimelineEvent};
use super::interpret::JournalInterpreter;
use super::interpret::parse_record;

/// Maximum number of single lookups of each kind. For more host names, all machines are listed in one request.
const MAX_LOOKUPS: usize = 32;

/// Number of a key's last changes that are searched for a value. The others may be removals.
const MAX_EARLIER_CHANGES: usize = 3;

/// Prepares `interpreter` and `entries`, which are oldest first, for the events of at least `severity`.
pub(super) async fn look_up_context(
    client: &Client,
    interpreter: &mut JournalInterpreter,
    entries: &mut [JournalEntry],
    severity: Option<Severity>,
) -> Result<(), JournalError> {
    let mut trial = JournalInterpreter::default();
    let mut events: Vec<_> = entries.iter().flat_map(|entry| trial.events_of(entry)).collect();
    events.retain(|event| Some(event.severity) >= severity);
    interpreter.hostnames.append(&mut trial.hostnames);
    Box::pin(look_up_hostnames(client, &mut interpreter.hostnames, &events)).await?;
    look_up_earlier_agents(client, interpreter, &events).await?;
    add_missing_authors(client, entries, &events).await
}

pub(super) fn key_change_of(entry: &JournalEntry) -> Option<&JournalKeyChange> {
    if let JournalChange::Key(change) = &entry.change { Some(change) } else { None }
}

/// Sorts the answers of several queries, oldest first.
pub(super) fn sort_without_repeats(entries: &mut Vec<JournalEntry>) {
    entries.sort_by_key(|entry| (entry.index, entry.change.is_local()));
    entries.dedup_by(|later, earlier| later.index == earlier.index && !later.change.is_local());
}

/// Returns the last changes at or below `key` before the store index `before`, newest first; none if access is denied.
pub(super) async fn read_last_changes(
    client: &Client,
    key: String,
    before: Option<u64>,
    limit: usize,
) -> Result<Vec<JournalEntry>, JournalError> {
    let before = before.map(JournalPosition::at);
    let query = JournalQuery { newest_first: true, before, limit, ..JournalQuery::for_key(&key, true) };
    match client.read_journal(&query).await {
        Err(JournalError::Client(error)) if error.is_denied() => Ok(Vec::new()),
        page => Ok(page?.entries),
    }
}

/// Reads the info record that each machine had before it first comes online in `events`.
async fn look_up_earlier_agents(
    client: &Client,
    interpreter: &mut JournalInterpreter,
    events: &[TimelineEvent],
) -> Result<(), JournalError> {
    let arrivals = events.iter().rev().filter(|event| event.kind == EventKind::MachineUp);
    let mut first: BTreeMap<&String, u64> =
        arrivals.filter_map(|it| Some((it.machine.as_ref()?, it.index))).collect_map();
    first.retain(|id, _| !interpreter.knows_agent(id));
    let mut reads = Vec::new();
    for (id, index) in first.iter().take(MAX_LOOKUPS) {
        reads.push(read_last_changes(
            client,
            format!("{MACHINES_DIR}/{id}/info"),
            Some(*index),
            MAX_EARLIER_CHANGES,
        ));
    }
    let found = try_join_all(reads).await?;
    for (id, changes) in first.keys().zip(found) {
        // A record from before a gap may not be the last one.
        if let Some(info) = changes.iter().map_while(key_change_of).find_map(|change| change.value.as_ref()) {
            interpreter.note_machine_info(id, &parse_record(info));
        }
    }
    Ok(())
}

/// Returns the keys whose change has caused an event of a unit with conditions.
fn causing_keys(event: &TimelineEvent) -> Option<Vec<String>> {
    let about_keys = event.reason.as_ref()?.strip_prefix("key ")?;
    match event.kind {
        EventKind::ConditionMet | EventKind::UnitWaiting => {
            Some(vec![event.condition.as_ref()?.parse::<Condition>().ok()?.key_path()?.into()])
        }
        EventKind::RestartRequested | EventKind::ReloadRequested => {
            Some(about_keys.strip_suffix(" has changed")?.split(" or ").map(Into::into).collect())
        }
        _ => None,
    }
}

/// Adds `changed_by` to the newest steps of conditions that lack it. The scheduler does not delay a step for a slow
/// journal, so it cannot always record the author.
async fn add_missing_authors(
    client: &Client,
    entries: &mut [JournalEntry],
    events: &[TimelineEvent],
) -> Result<(), JournalError> {
    let (mut indexes, mut reads) = (Vec::new(), Vec::new());
    for event in events.iter().rev().filter(|event| event.user.is_none()) {
        for key in causing_keys(event).into_iter().flatten().take(MAX_LOOKUPS - reads.len()) {
            indexes.push(event.index);
            reads.push(read_last_changes(client, key, Some(event.index), 1));
        }
    }
    let found = try_join_all(reads).await?;
    let mut changes: Vec<_> =
        indexes.into_iter().zip(found).filter_map(|(at, mut it)| Some((at, it.pop()?))).collect();
    changes.sort_by_key(|(_, change)| change.index);
    let newest = changes.collect_map();
    for entry in entries {
        if let Some(user) = newest.get(&entry.index).and_then(|change| change.user.as_deref())
            && let JournalChange::Key(JournalKeyChange { value: Some(text), .. }) = &mut entry.change
            && let Ok(mut record) = serde_json::from_str::<Value>(text)
            && let Some(Value::Object(conditions)) = record.get_mut("conditions")
        {
            conditions.insert("changed_by".into(), user.into());
            *text = record.to_string();
        }
    }
    Ok(())
}

pub(super) fn machine_ids_in(events: &[TimelineEvent]) -> impl DoubleEndedIterator<Item = &String> {
    events.iter().flat_map(|event| event.machine.iter().chain(&event.from_machine))
}

pub(super) fn parse_hostname(info: &str) -> Option<String> {
    parse_record(info)["hostname"].as_str().map(String::from)
}

/// Adds the host names of the machines in `events` to `names`.
async fn look_up_hostnames(
    client: &Client,
    names: &mut BTreeMap<String, String>,
    events: &[TimelineEvent],
) -> Result<(), JournalError> {
    let mut unknown: BTreeSet<&String> =
        machine_ids_in(events).filter(|id| !names.contains_key(*id)).collect();
    if unknown.len() > MAX_LOOKUPS {
        let infos = match read_machine_infos(&client.with_stale_reads()).await {
            Err(error) if error.is_denied() => DirectoryTree::default(),
            tree => tree?,
        };
        for (key, file) in infos.files {
            if let Some(TimelineKey::MachineInfo(id)) = TimelineKey::parse(&key) {
                names.extend(parse_hostname(&file.value).map(|name| (id.to_string(), name)));
            }
        }
        unknown.retain(|id| !names.contains_key(*id));
    }
    let lookups = unknown.iter().take(MAX_LOOKUPS).map(|id| read_hostname(client, id));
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
    let changes = read_last_changes(client, key, None, MAX_EARLIER_CHANGES).await?;
    Ok(changes.iter().find_map(|entry| parse_hostname(key_change_of(entry)?.value.as_ref()?)))
}
