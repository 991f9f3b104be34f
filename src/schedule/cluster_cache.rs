//! Caches the parsed cluster state between the engine's rounds.

use std::collections::{BTreeMap, BTreeSet};

use super::changed_units::ChangedUnits;
use super::cluster::{ClusterEntries, ClusterState};
use super::mirrors::StoreMirrors;
use super::writer::{ReadIndexes, index_entry};
use crate::client::{ChangeFeed, ChangedFiles};
use crate::ids::UnitName;
use crate::model::{self, MachineKey};

/// Maximum number of changed units that are parsed individually. Above it, the whole cluster is parsed again.
const MAX_INCREMENTAL_UNITS: usize = 100;

pub(super) struct ClusterCache {
    /// The parsed cluster state, including the placements that the engine has just written.
    pub cluster: ClusterState,
    /// Modified indexes of the placement and assignment keys, as of when `cluster` was read.
    pub indexes: ReadIndexes,
    /// Parse error of each unit with an invalid record.
    pub record_errors: BTreeMap<UnitName, String>,
    /// Change notifications for the store directories whose keys each belong to one unit.
    unit_feeds: [ChangeFeed; 4],
    /// Change notifications for the remaining store directories, in which a change may affect any unit.
    other_feeds: [ChangeFeed; 7],
    /// The cache is incomplete, so the next refresh must parse everything.
    is_partial: bool,
}

/// Extent of the changes since the last refresh.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ChangeScope {
    Units(ChangedUnits),
    Everything,
}

impl ClusterCache {
    pub fn new(mirrors: &StoreMirrors) -> Self {
        let (unit_feeds, other_feeds) = mirrors.change_feeds();
        let (cluster, indexes, record_errors) = Default::default();
        Self { cluster, indexes, record_errors, unit_feeds, other_feeds, is_partial: true }
    }

    /// Updates the cache, completely if `force_full` is set. Returns the scope of the changes and the store index, or `None` if
    /// the mirrors are not usable yet.
    pub fn refresh(&mut self, mirrors: &StoreMirrors, force_full: bool) -> Option<(ChangeScope, u64)> {
        // Drain the feeds first, so that a concurrent change is read twice rather than missed.
        let scope = self.take_changes();
        let scope = if force_full || self.is_partial { ChangeScope::Everything } else { scope };
        self.is_partial = true;
        let (cluster, record_errors) = (&mut self.cluster, &mut self.record_errors);
        let result = mirrors.read_entries(|entries| {
            match &scope {
                ChangeScope::Everything => (*cluster, *record_errors) = ClusterState::read(entries),
                ChangeScope::Units(touched) => cluster.reread_units(entries, touched, record_errors),
            }
            update_indexes(&mut self.indexes, entries, &scope);
        });
        let ((), index) = result?;
        self.is_partial = false;
        Some((scope, index))
    }

    fn take_changes(&self) -> ChangeScope {
        let has_changes = |feed: &ChangeFeed| feed.take() != ChangedFiles::Files(BTreeSet::new());
        // Use `count`, not `any`: every feed must be drained.
        let others = self.other_feeds.iter().filter(|feed| has_changes(feed)).count();
        let files = self.unit_feeds.each_ref().map(ChangeFeed::take);
        let mut touched = ChangedUnits::new();
        for changed in files {
            let ChangedFiles::Files(files) = changed else { return ChangeScope::Everything };
            for key in files {
                let at = match model::parse_machine_key(&key) {
                    Some((_, MachineKey::Info)) => return ChangeScope::Everything,
                    Some((id, MachineKey::Unit(unit))) => Some((unit, Some(id))),
                    None => model::parse_assignment_key(&key).map(|(id, unit)| (unit, Some(id))),
                };
                let at = at.or_else(|| Some((model::parse_unit_key(&key)?, None)));
                // Ignore other keys, such as heartbeats.
                let Some((unit, id)) = at else { continue };
                touched.entry(unit).or_default().extend(id);
            }
        }
        // A changed template may affect many replicas.
        if others > 0 || touched.len() > MAX_INCREMENTAL_UNITS || touched.keys().any(UnitName::is_template) {
            return ChangeScope::Everything;
        }
        ChangeScope::Units(touched)
    }
}

/// Records the modified indexes of the keys in `scope`. Other keys were not parsed again, and their indexes must keep
/// matching the cached values.
fn update_indexes(indexes: &mut ReadIndexes, entries: &ClusterEntries<'_>, scope: &ChangeScope) {
    let ChangeScope::Units(touched) = scope else {
        *indexes = entries.assignments.iter().chain(entries.schedule).map(index_entry).collect();
        return;
    };
    for (unit, machines) in touched {
        let assignments =
            machines.iter().map(|id| (entries.assignments, model::unit_assignment_key(id, unit)));
        for (files, key) in assignments.chain([(entries.schedule, model::placement_key(unit))]) {
            match files.get(&key) {
                Some(file) => indexes.insert(key, file.modified_index),
                None => indexes.remove(&key),
            };
        }
    }
}
