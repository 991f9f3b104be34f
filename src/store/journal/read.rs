//! Searches the journal. A search first uses the segment summaries to find a range of segments. It then uses the topic
//! index or the Bloom filters to pick the chunks to read.

use std::collections::BTreeMap;
use std::io;
use std::ops::{ControlFlow, Range};
use std::sync::Arc;
use std::time::{Duration, Instant};

use muster_keyspace::OperationCount;
use muster_keyspace::auth::{AuthState, KeyAccess, Principal};
use muster_model::journal::{
    JournalChange, JournalEntry, JournalKeyChange, JournalPage, JournalPosition, JournalQuery,
    JournalSelector, MAX_PAGE_ENTRIES,
};
use muster_model::routine::WITHOUT_ROUTINE;

use super::bloom;
use super::entry::{StoredChange, StoredEntry, StoredEntryBody, StoredNodeContent, timestamp_from_millis};
use super::part::JournalPart;
use super::segment::{
    GAP_TOPIC, NOTABLE_TOPIC, ROUTINE_TOPIC, decode_chunk_list, is_routine_entry, topics_of,
};
use super::view::JournalView;

/// Time limit for one journal search. At the limit, the search returns partial results and a position to resume from.
const MAX_SEARCH_TIME: Duration = Duration::from_millis(500);

/// A page of journal query results ends once its keys and values total this many bytes.
const TARGET_PAGE_BYTES: usize = 1 << 20;

/// Number of journal segments that a search looks up in the search index in one step.
const SEGMENTS_PER_INDEX_SCAN: u32 = 512;

/// Decides which journal entries a client may read. Holds the client's user name and a snapshot of the users and roles.
#[derive(Clone, Debug, Default)]
pub(crate) struct JournalReadPermissions {
    pub auth: Arc<AuthState>,
    /// Authenticated user name. A name that matches no stored user is treated as a guest.
    pub user: Option<String>,
}

impl JournalReadPermissions {
    fn principal(&self) -> Principal<'_> {
        let user = self.user.as_ref().and_then(|name| self.auth.user(name.as_bytes()));
        user.map_or(Principal::Guest, |(name, _)| Principal::User(name))
    }

    pub(crate) fn is_guest(&self) -> bool {
        self.auth.is_enabled() && self.principal() == Principal::Guest
    }

    pub(crate) fn may_read(&self, path: &[u8]) -> bool {
        let access = KeyAccess { path, recursive: false, write: false };
        !self.auth.is_enabled() || self.auth.allows(self.principal(), access, &mut OperationCount::default())
    }

    fn is_root(&self) -> bool {
        !self.auth.is_enabled() || self.user.as_ref().is_some_and(|name| self.auth.is_root(name))
    }
}

fn is_below(key: &[u8], directory: &[u8]) -> bool {
    key.strip_prefix(directory).is_some_and(|rest| rest.starts_with(b"/"))
}

/// Whether a watch on `path` covers `key`. A recursive watch skips hidden keys.
fn watch_covers_key(path: &[u8], recursive: bool, key: &[u8]) -> bool {
    key == path || recursive && is_below(key, path) && !key[path.len()..].windows(2).any(|pair| pair == b"/_")
}

/// Returns whether a watch on `path` reports `change`. Must agree with the rule for the in-memory event history.
pub(crate) fn matches_watch(change: &StoredChange, path: &[u8], recursive: bool) -> bool {
    watch_covers_key(path, recursive, change.key)
        || change.node.content == StoredNodeContent::RemovedDirectory && is_below(path, change.key)
}

/// Key or topics to search the journal for. The search yields whole chunks, so the caller must filter the entries.
pub(crate) enum SearchTarget<'a> {
    Key(&'a [u8]),
    Topics(&'a [String]),
}

impl SearchTarget<'_> {
    fn skips_routine(&self) -> bool {
        matches!(self, Self::Topics(topics) if topics.iter().any(|it| it == WITHOUT_ROUTINE))
    }

    /// Returns the segments in `range` that may contain a match, each with a bitmap of the chunks to read.
    pub(crate) fn candidate_chunks(
        &self,
        part: &JournalPart,
        range: Range<u32>,
    ) -> io::Result<BTreeMap<u32, u64>> {
        let mut found = BTreeMap::new();
        match self {
            Self::Topics(topics) => {
                for topic in topics.iter().map(String::as_str).chain([GAP_TOPIC]) {
                    for (segment, chunks) in part.segments_with_topic(topic, range.clone())? {
                        *found.entry(segment).or_default() |= chunks;
                    }
                }
                if self.skips_routine() {
                    let notable =
                        BTreeMap::from_iter(part.segments_with_topic(NOTABLE_TOPIC, range.clone())?);
                    for (segment, _) in part.segments_with_topic(ROUTINE_TOPIC, range)? {
                        found
                            .entry(segment)
                            .and_modify(|chunks| *chunks &= notable.get(&segment).unwrap_or(&0));
                    }
                }
            }
            Self::Key(key) => {
                let mut hashes = Vec::new();
                bloom::hash_path(key, |hash| hashes.push(hash));
                let own = hashes.pop();
                let removals = hashes.into_iter().map(bloom::removed_directory_hash);
                let hashes: Vec<u64> = removals.chain(own).chain([bloom::GAP_MARKER_HASH]).collect();
                for segment in range {
                    let list = part.read_chunk_list(segment)?;
                    for (slot, (_, filter)) in decode_chunk_list(&list)?.into_iter().enumerate() {
                        if hashes.iter().any(|hash| bloom::may_contain(filter, *hash)) {
                            *found.entry(segment).or_default() |= 1 << slot;
                        }
                    }
                }
            }
        }
        Ok(found)
    }
}

fn reverse_if<T>(items: impl IntoIterator<Item = T>, newest_first: bool) -> Vec<T> {
    let mut items: Vec<T> = items.into_iter().collect();
    if newest_first {
        items.reverse();
    }
    items
}

/// Returns the smallest position after `position`.
fn next_position(position: JournalPosition) -> JournalPosition {
    JournalPosition { term: position.term.saturating_add(1), ..position }
}

/// Returns the segments of `part` that can hold entries within the bounds of `query`.
fn segment_range(part: &JournalPart, query: &JournalQuery) -> io::Result<Range<u32>> {
    let since = query.since.map_or(i64::MIN, |time| time.as_millisecond());
    let until = query.until.map_or(i64::MAX, |time| time.as_millisecond());
    let start = part.partition_point(|it| Some(it.last) <= query.after || it.max_time < since)?;
    let end = part.partition_point(|it| {
        // A segment's entries come after `it.after`. The exception is the gap entry that starts a recreated journal.
        let first = next_position(it.after).min(it.last);
        query.before.is_none_or(|before| first < before) && it.min_time <= until
    })?;
    Ok(start..end)
}

fn is_within_query_bounds(entry: &StoredEntry, query: &JournalQuery) -> bool {
    let time = timestamp_from_millis(entry.time);
    Some(entry.position) > query.after
        && query.before.is_none_or(|before| entry.position < before)
        && query.since.is_none_or(|since| time >= since)
        && query.until.is_none_or(|until| time <= until)
}

/// Calls `visit` for each journal entry that may match `target`. `query` sets the bounds and the order. Returns the
/// position to resume from if the search stopped early, because `visit` asked for that or time ran out.
pub(crate) fn search(
    view: &JournalView,
    target: &SearchTarget,
    query: &JournalQuery,
    mut visit: impl FnMut(&JournalPart, StoredEntry) -> io::Result<ControlFlow<()>>,
) -> io::Result<Option<JournalPosition>> {
    let (started, newest_first) = (Instant::now(), query.newest_first);
    let continuation = |part: &JournalPart, segment: u32| {
        let summary = part.summary(segment)?;
        Ok(Some(if newest_first { next_position(summary.after) } else { summary.last }))
    };
    for part in reverse_if(&view.parts, newest_first) {
        let range = segment_range(part, query)?;
        for start in reverse_if(range.clone().step_by(SEGMENTS_PER_INDEX_SCAN as usize), newest_first) {
            let step = start..range.end.min(start + SEGMENTS_PER_INDEX_SCAN);
            for (segment, chunks) in reverse_if(target.candidate_chunks(part, step.clone())?, newest_first) {
                let slots = (0..part.summary(segment)?.chunk_count.min(64) as u8)
                    .filter(|slot| chunks >> slot & 1 == 1);
                for slot in reverse_if(slots, newest_first) {
                    let chunk = part.chunk(segment, slot)?;
                    for entry in reverse_if(StoredEntry::decode_chunk(&chunk)?, newest_first) {
                        let position = entry.position;
                        if is_within_query_bounds(&entry, query) && visit(part, entry)?.is_break() {
                            return Ok(Some(position));
                        }
                    }
                }
                if started.elapsed() > MAX_SEARCH_TIME {
                    return continuation(part, segment);
                }
            }
            if started.elapsed() > MAX_SEARCH_TIME {
                return continuation(part, if newest_first { step.start } else { step.end - 1 });
            }
        }
    }
    Ok(None)
}

/// Calls `use_change` with a complete copy of `change`. If the key's previous value is stored only as a reference,
/// first loads that value from the earlier entry.
pub(crate) fn with_previous_value<T>(
    part: &JournalPart,
    change: &StoredChange,
    use_change: impl FnOnce(&StoredChange) -> T,
) -> io::Result<T> {
    let Some(mut prev) = change.prev.filter(|prev| prev.content == StoredNodeContent::Earlier) else {
        return Ok(use_change(change));
    };
    let segment = part.partition_point(|summary| summary.last.index < prev.modified)?;
    let list = part.read_chunk_list(segment)?;
    let slot = decode_chunk_list(&list)?.partition_point(|(last_index, _)| *last_index < prev.modified);
    let chunk = part.chunk(segment, slot as u8)?;
    let earlier = StoredEntry::decode_chunk(&chunk)?.into_iter().find_map(|entry| match entry.body {
        StoredEntryBody::Change(earlier) if entry.position.index == prev.modified => {
            Some(earlier.node.content)
        }
        _ => None,
    });
    // The earlier entry can be missing without corruption. A TTL refresh is never journaled, yet it modifies the key if
    // its TTL overflows: the key becomes permanent.
    prev.content = earlier.unwrap_or(StoredNodeContent::Withheld);
    Ok(use_change(&StoredChange { prev: Some(prev), ..change.clone() }))
}

fn to_string_lossy(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

fn describe_change(change: &StoredChange) -> JournalKeyChange {
    let StoredChange { node, prev, .. } = change;
    JournalKeyChange {
        action: change.action.as_str().into(),
        key: to_string_lossy(change.key),
        dir: matches!(node.content, StoredNodeContent::Directory | StoredNodeContent::RemovedDirectory),
        value: node.value().map(to_string_lossy),
        ttl: node.expiry.map(|(_, ttl)| ttl),
        created_index: node.created,
        prev_index: prev.map(|prev| prev.modified),
        prev_value: prev.and_then(|prev| prev.value()).map(to_string_lossy),
        withheld: prev.iter().chain([node]).any(|node| node.content == StoredNodeContent::Withheld),
        removed: change.removed.iter().map(|key| to_string_lossy(key)).collect(),
        removed_more: change.removed_more,
    }
}

/// Returns `entry` as the client may see it. Returns `None` if it does not match `target` or `rights` forbid reading
/// it.
fn filter_entry_for_client(
    part: &JournalPart,
    entry: StoredEntry,
    (target, recursive): (&SearchTarget, bool),
    rights: &JournalReadPermissions,
) -> io::Result<Option<JournalChange>> {
    let has_topic = |wanted: &[String]| topics_of(&entry).iter().any(|topic| wanted.contains(topic));
    let mut change = match (&entry.body, target) {
        (StoredEntryBody::Note(json), _) => {
            let note: JournalChange = serde_json::from_slice(json)?;
            let is_wanted = matches!(target, SearchTarget::Topics(topics) if has_topic(topics));
            let is_visible = match note {
                JournalChange::Gap { .. } => true,
                JournalChange::Access { .. } => is_wanted && rights.is_root(),
                _ => is_wanted,
            };
            return Ok(is_visible.then_some(note));
        }
        (StoredEntryBody::Change(change), SearchTarget::Key(key))
            if matches_watch(change, key, recursive) =>
        {
            change.clone()
        }
        (StoredEntryBody::Change(change), SearchTarget::Topics(topics)) if has_topic(topics) => {
            change.clone()
        }
        _ => return Ok(None),
    };
    let mut is_own = true;
    if let SearchTarget::Key(key) = target {
        is_own = watch_covers_key(key, recursive, change.key);
        change.removed.retain(|removed| watch_covers_key(key, recursive, removed));
    }
    change.removed.retain(|removed| rights.may_read(removed));
    // If a removed parent directory's key list is truncated, show the removal: the queried key may have been in it.
    let is_visible =
        !change.removed.is_empty() || if is_own { rights.may_read(change.key) } else { change.removed_more };
    if !is_visible {
        return Ok(None);
    }
    with_previous_value(part, &change, |change| Some(JournalChange::Key(describe_change(change))))
}

pub(crate) fn read_page(
    view: &JournalView,
    query: &JournalQuery,
    rights: &JournalReadPermissions,
) -> io::Result<JournalPage> {
    let (target, recursive) = match &query.selector {
        JournalSelector::Key { key, recursive } => (SearchTarget::Key(key.as_bytes()), *recursive),
        JournalSelector::Topics(topics) => (SearchTarget::Topics(topics), false),
    };
    let skips_routine = target.skips_routine();
    let (mut entries, mut bytes) = (Vec::new(), 0);
    let next = search(view, &target, query, |part, entry| {
        if skips_routine && is_routine_entry(&entry) {
            return Ok(ControlFlow::Continue(()));
        }
        let (index, time, user) = (entry.position.index, timestamp_from_millis(entry.time), entry.user);
        if let Some(change) = filter_entry_for_client(part, entry, (&target, recursive), rights)? {
            if let JournalChange::Key(it) = &change {
                bytes += it
                    .value
                    .iter()
                    .chain(&it.prev_value)
                    .chain(&it.removed)
                    .chain([&it.key])
                    .map(String::len)
                    .sum::<usize>();
            }
            entries.push(JournalEntry {
                index,
                time,
                user: (!user.is_empty()).then(|| to_string_lossy(user)),
                change,
            });
        }
        let is_full = entries.len() >= query.limit.min(MAX_PAGE_ENTRIES) || bytes >= TARGET_PAGE_BYTES;
        Ok(if is_full { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
    })?;
    let begins_after = view.parts.first().map_or(0, |part| part.begins_after);
    if let Some(after) = query.after.filter(|after| after.index < begins_after && !query.newest_first) {
        let time = entries.first().map_or_else(muster_base::clock::wall_time, |first| first.time);
        let reason = "they are older than this member's journal".into();
        let change = JournalChange::Gap { after_index: after.index, reason };
        entries.insert(0, JournalEntry { index: begins_after, time, user: None, change });
    }
    let begins_at = view.parts.iter().find_map(|part| part.begins_at).map(timestamp_from_millis);
    Ok(JournalPage { entries, next, head: view.head, begins_after, begins_at, short_reach: view.short_reach })
}
