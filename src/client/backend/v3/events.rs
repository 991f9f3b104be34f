//! Translates the v3 events of one revision to v2 events.

use std::collections::BTreeSet;

use muster_proto::{Event, EventType};

use super::path::{self, KeyPath, TOMBSTONE_SUFFIX};
use super::state::to_v2_node;
use crate::response::{KeyNode, WatchEvent};

/// Converts all v3 `events` of one revision to the v2 events for a watch on the path `watched`.
///
/// Removing a directory yields a single v2 event. Removing a key that has a lease counts as an expiry, unless the same
/// revision writes a tombstone key to mark an explicit deletion.
pub(super) fn to_v2_events(watched: &KeyPath, recursive: bool, events: &[Event]) -> Vec<WatchEvent> {
    let changes = events.iter().filter_map(|event| {
        let entry = event.kv.as_ref()?;
        Some((std::str::from_utf8(&entry.key).ok()?, entry, event))
    });
    let is_removal = |event: &Event| event.kind == EventType::Delete as i32;
    let keys = |removed: bool| {
        changes.clone().filter(move |change| is_removal(change.2) == removed).map(|change| change.0)
    };
    let deleted: BTreeSet<&str> = keys(false).filter_map(|key| key.strip_suffix(TOMBSTONE_SUFFIX)).collect();
    let removed_dirs: BTreeSet<&str> = keys(true).filter_map(|key| key.strip_suffix('/')).collect();
    let written_dirs: BTreeSet<&str> = keys(false).filter_map(|key| key.strip_suffix('/')).collect();
    let mut translated = Vec::new();
    for (key, entry, event) in changes.clone() {
        let changed = key.strip_suffix('/').unwrap_or(key);
        let is_watched = changed == watched.as_str()
            || recursive
                && path::relative_path(changed, watched.as_str()).is_some_and(|rest| !path::is_hidden(rest));
        if !is_watched || path::is_tombstone(&entry.key) {
            continue;
        }
        let (action, node) = if is_removal(event) {
            let mut parents = changed.match_indices('/').map(|(position, _)| &changed[..position]);
            if written_dirs.contains(changed) || parents.clone().any(|parent| removed_dirs.contains(parent)) {
                continue;
            }
            // If compaction has removed `prev_kv`, the key's lease is unknown. Assume that it had one.
            let was_permanent = event.prev_kv.as_ref().is_some_and(|previous| previous.lease == 0);
            let is_deleted =
                was_permanent || deleted.contains(changed) || parents.any(|parent| deleted.contains(parent));
            (if is_deleted { "delete" } else { "expire" }, KeyNode { value: None, ..to_v2_node(entry) })
        } else if changed != key && entry.value.is_empty() {
            continue;
        } else {
            ("set", to_v2_node(entry))
        };
        let (prev_node, index) = (event.prev_kv.as_ref().map(to_v2_node), node.modified_index);
        translated.push(WatchEvent { action: action.into(), node, prev_node, index });
    }
    translated
}
