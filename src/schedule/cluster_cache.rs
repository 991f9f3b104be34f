//! Caches the parsed cluster state between the engine's rounds.

use std::collections::{BTreeMap, BTreeSet};

use super::changed_units::ChangedUnits;
use super::cluster::{ClusterEntries, ClusterState};
use super::mirrors::StoreMirrors;
use super::writer::{ReadIndexes, index_entry};
use crate::client::{ChangeFeed, ChangedFiles};
use crate::ids::UnitName;
use crate::model::{self, MachineKey};

/// If more units have changed, the whole cluster is parsed again.
const MAX_INCREMENTAL_UNITS: usize = 100;

pub(super) struct ClusterCache {
    /// The engine also applies its own placement writes to this state.
    pub cluster: ClusterState,
    /// Indexes of the placements and assignments in `cluster`.
    pub indexes: ReadIndexes,
    /// Parse error of each unit with an invalid record.
    pub record_errors: BTreeMap<UnitName, String>,
    /// Feeds of the mirrors with per-unit keys.
    unit_feeds: [ChangeFeed; 4],
    /// Feeds of the other mirrors, where a change may affect any unit.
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
    pub fn new(copies: &StoreMirrors) -> Self {
        let (of_units, others) = copies.feeds();
        let (cluster, indexes, complaints) = Default::default();
        Self {
            cluster,
            indexes,
            record_errors: complaints,
            unit_feeds: of_units,
            other_feeds: others,
            is_partial: true,
        }
    }

    /// Updates the cache, completely if `all` is set. Returns the scope of the changes and the store index, or `None` if
    /// the mirrors are not usable yet.
    pub fn refresh(&mut self, copies: &StoreMirrors, all: bool) -> Option<(ChangeScope, u64)> {
        // Drain the feeds first, so that a concurrent change is read twice rather than missed.
        let scope = self.scope();
        let scope = if all || self.is_partial { ChangeScope::Everything } else { scope };
        self.is_partial = true;
        let (cluster, complaints) = (&mut self.cluster, &mut self.record_errors);
        let looked = copies.read_entries(|trees| {
            match &scope {
                ChangeScope::Everything => (*cluster, *complaints) = ClusterState::read(trees),
                ChangeScope::Units(touched) => cluster.reread_units(trees, touched, complaints),
            }
            update_indexes(&mut self.indexes, trees, &scope);
        });
        let ((), index) = looked?;
        self.is_partial = false;
        Some((scope, index))
    }

    fn scope(&self) -> ChangeScope {
        let is_other = |feed: &ChangeFeed| feed.take() != ChangedFiles::Files(BTreeSet::new());
        // Use `count`, not `any`: every feed must be drained.
        let others = self.other_feeds.iter().filter(|feed| is_other(feed)).count();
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

/// Updates only the keys in `scope`: an index must never be newer than the value in the cluster.
fn update_indexes(indexes: &mut ReadIndexes, trees: &ClusterEntries<'_>, scope: &ChangeScope) {
    let ChangeScope::Units(touched) = scope else {
        *indexes = trees.assignments.iter().chain(trees.schedule).map(index_entry).collect();
        return;
    };
    for (unit, machines) in touched {
        let assignments = machines.iter().map(|id| (trees.assignments, model::unit_assignment_key(id, unit)));
        for (files, key) in assignments.chain([(trees.schedule, model::placement_key(unit))]) {
            match files.get(&key) {
                Some(file) => indexes.insert(key, file.modified_index),
                None => indexes.remove(&key),
            };
        }
    }
}
