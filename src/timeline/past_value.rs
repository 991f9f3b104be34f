//! Finds the value that a key had at an earlier store index or time, from the changes on both sides of that point.

use jiff::{SignedDuration, Timestamp};

use muster_client::{Client, GetOptions, JournalError};
use muster_model::journal::{JournalChange, JournalEntry, JournalPage, JournalPosition, JournalQuery};

/// etcd's errors "Key not found" and "Not a directory".
const MISSING_KEY_CODES: [u32; 2] = [100, 104];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PointInTime {
    /// Just after the change with this store index.
    Index(u64),
    Time(Timestamp),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PastValue {
    Missing,
    Directory,
    /// The key held a value. `created_index` is 0 if it is unknown.
    Value {
        value: String,
        created_index: u64,
        modified_index: u64,
    },
}

/// Returns what `key` held at `point`.
///
/// # Errors
/// Fails with `NoJournal` if the journal lacks the entries needed to determine the value.
pub async fn read_past_value(
    client: &Client,
    key: &str,
    point: PointInTime,
) -> Result<PastValue, JournalError> {
    // Read the current value first. If the journal then shows no change since `point`, it was the value at `point`.
    let present = match client.get(key, &GetOptions::linearizable()).await {
        Ok(response) if response.node.dir => PastValue::Directory,
        Ok(response) => PastValue::Value {
            value: response.node.value.unwrap_or_default(),
            created_index: response.node.created_index,
            modified_index: response.node.modified_index,
        },
        Err(error) if error.etcd_error().is_some_and(|it| MISSING_KEY_CODES.contains(&it.code)) => {
            PastValue::Missing
        }
        Err(error) => return Err(error.into()),
    };
    // Also query the keys below `key`. Writing such a key can create `key` as a directory without a journal entry.
    let mut later = JournalQuery { limit: 1, ..JournalQuery::for_key(key, true) };
    let mut earlier = JournalQuery { newest_first: true, ..later.clone() };
    match point {
        PointInTime::Index(index) => {
            later.after = Some(JournalPosition::at(index));
            earlier.before = Some(JournalPosition { index, term: 1 });
        }
        PointInTime::Time(time) => {
            later.since = Some(time.checked_add(SignedDuration::from_nanos(1)).unwrap_or(time));
            earlier.until = Some(time);
        }
    }
    let (earlier, later) =
        (client.read_journal_pages(&earlier).await?, client.read_journal_pages(&later).await?);
    let is_gap_next = later.entries.first().is_some_and(|it| matches!(it.change, JournalChange::Gap { .. }));
    let point = match point {
        PointInTime::Time(time) if is_gap_next && !earlier.entries.is_empty() => {
            first_change_since(client, time).await?.map_or(point, PointInTime::Index)
        }
        _ => point,
    };
    value_from_adjacent_entries(key, point, earlier.entries.first(), &later, present)
        .map_err(JournalError::NoJournal)
}

/// Returns the store index of the first change to any key since `time`. Such a change proves that `time` lies before
/// the journal's next gap, whose start time is not recorded. Returns `None` if the gap comes first or access is denied.
async fn first_change_since(client: &Client, time: Timestamp) -> Result<Option<u64>, JournalError> {
    let query = JournalQuery { since: Some(time), limit: 1, ..JournalQuery::for_key("/", true) };
    let page = match client.read_journal_pages(&query).await {
        Err(JournalError::Client(error)) if error.is_denied() => return Ok(None),
        result => result?,
    };
    Ok(page.entries.first().filter(|it| matches!(it.change, JournalChange::Key(_))).map(|it| it.index))
}

fn key_depth(key: &str) -> usize {
    key.split('/').filter(|name| !name.is_empty()).count()
}

/// Determines the value that `key` had at `point` from the journal entries that affect the key. `earlier` is the last
/// such entry up to `point`, and `later` holds the entries after `point`. `present` is the key's current value.
fn value_from_adjacent_entries(
    key: &str,
    point: PointInTime,
    earlier: Option<&JournalEntry>,
    later: &JournalPage,
    present: PastValue,
) -> Result<PastValue, String> {
    let JournalPage { head, begins_after, begins_at, .. } = *later;
    match (point, begins_at) {
        (PointInTime::Index(index), _) if index > head.index => {
            return Err(format!("index {index} is in the future: the store is at index {}", head.index));
        }
        (PointInTime::Index(index), _) if index < begins_after => {
            return Err(format!("the journal reaches back only to index {begins_after}"));
        }
        (PointInTime::Time(time), Some(begin)) if time < begin && begins_after > 0 => {
            return Err(format!("the journal reaches back only to {begin:.0}"));
        }
        (PointInTime::Time(_), None) if begins_after > 0 => return Err("the journal is still empty".into()),
        _ if key_depth(key) == 0 => return Ok(PastValue::Directory),
        _ => {}
    }
    let next = later.entries.first().map(|entry| &entry.change);
    let gap_error = |reason: &str| Err(format!("the journal has a gap there: {reason}"));
    if let Some(JournalChange::Gap { after_index, reason }) = next
        && !matches!(point, PointInTime::Index(index) if index <= *after_index)
    {
        return gap_error(reason);
    }
    let withheld =
        || Err("the journal left this value out, because it is secret, erased or too large".into());
    if let Some(JournalEntry { index, change: JournalChange::Key(change), .. }) = earlier {
        match &change.value {
            _ if key_depth(&change.key) > key_depth(key) => return Ok(PastValue::Directory),
            // The directory was removed but exists now. A hidden key, which the query skips, may have recreated it.
            _ if change.is_removal() && next.is_none() && present == PastValue::Directory => {}
            _ if change.is_removal() => return Ok(PastValue::Missing),
            _ if change.dir => return Ok(PastValue::Directory),
            Some(value) => {
                let (value, created_index) = (value.clone(), change.created_index);
                return Ok(PastValue::Value { value, created_index, modified_index: *index });
            }
            None => return withheld(),
        }
    }
    match next {
        None => Ok(present),
        Some(JournalChange::Key(change)) if key_depth(&change.key) > key_depth(key) => {
            match change.prev_index {
                Some(_) => Ok(PastValue::Directory),
                None if earlier.is_none() && begins_after == 0 => Ok(PastValue::Missing),
                None => Err("the journal cannot tell whether this directory existed then".into()),
            }
        }
        Some(JournalChange::Key(change)) if key_depth(&change.key) < key_depth(key) => {
            Err("the key was written before the journal began, and removed with its directory".into())
        }
        Some(JournalChange::Key(change)) => match (change.prev_index, &change.prev_value) {
            (None, _) => Ok(PastValue::Missing),
            (Some(modified_index), Some(value)) => {
                Ok(PastValue::Value { value: value.clone(), created_index: 0, modified_index })
            }
            _ if change.withheld => withheld(),
            _ => Ok(PastValue::Directory),
        },
        Some(JournalChange::Gap { reason, .. }) => gap_error(reason),
        Some(_) => Err("the journal answered with an entry of another kind".into()),
    }
}
