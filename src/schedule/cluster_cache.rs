//! Caches the parsed cluster state between scheduling rounds.

use std::collections::{BTreeMap, BTreeSet};

use super::changed_units::ChangedUnits;
use super::cluster::{ClusterState, MachineState, RawClusterEntries, RebootingMachine};
use super::engine::writer::{ModifiedIndexByKey, key_and_modified_index};
use super::mirrors::StoreMirrors;
use crate::client::{ChangeFeed, ChangedMirrorKeys, Mirror};
use crate::ids::{MachineId, UnitName};
use crate::model::records::adoption::{adopted_units, is_adoption_key};
use crate::model::records::run::parse_run_assignment_key;
use crate::model::timer_services::timers_with_services;
use crate::model::{self, MachineKey};

/// Maximum number of changed units that are parsed individually. Above it, the whole cluster is parsed again.
const MAX_INCREMENTAL_UNITS: usize = 100;

pub(super) struct ClusterCache {
    /// The parsed cluster state, including the placements that the scheduler has just written.
    pub cluster: ClusterState,
    /// Store index at which each cached placement and assignment was last modified. The scheduler uses it for
    /// compare-and-swap.
    pub modified_indexes: ModifiedIndexByKey,
    /// Parse error of each unit with an invalid record.
    pub record_errors: BTreeMap<UnitName, String>,
    /// The reboots in progress when `cluster` was parsed, by store key.
    reboots: BTreeMap<String, RebootingMachine>,
    /// Queues of changed keys for the store directories from which `cluster` is parsed.
    cluster_feeds: Vec<ChangeFeed>,
    /// Change notifications for store directories that this cache does not hold, such as the budgets. Any change in them
    /// makes the scheduler plan all units again.
    uncached_dir_feeds: [ChangeFeed; 5],
    /// The next refresh must parse everything.
    is_stale: bool,
    /// The next refresh must report [`ChangeScope::Everything`], even if it parses nothing.
    needs_full_round: bool,
}

/// The part of the cluster state that has changed since the cache was last refreshed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ChangeScope {
    Nothing,
    Units(ChangedUnits),
    Everything,
}

impl ClusterCache {
    pub fn new(mirrors: &StoreMirrors) -> Self {
        let StoreMirrors { units, settings, guards, balance, reboots, budgets, locks, runs } = mirrors;
        let cluster_feeds =
            units.all().into_iter().chain([settings, reboots]).map(Mirror::change_feed).collect();
        let other_feeds = [guards, balance, budgets, locks, runs].map(Mirror::change_feed);
        let (cluster, indexes, record_errors, reboots) = Default::default();
        Self {
            cluster,
            modified_indexes: indexes,
            record_errors,
            reboots,
            cluster_feeds,
            uncached_dir_feeds: other_feeds,
            is_stale: true,
            needs_full_round: false,
        }
    }

    /// Makes the next refresh parse everything.
    pub fn invalidate(&mut self) {
        self.is_stale = true;
    }

    /// Makes the scheduler plan all units in its next round, without parsing the unchanged ones again.
    pub fn request_full_round(&mut self) {
        self.needs_full_round = true;
    }

    /// Updates the cached cluster state from `mirrors`, the local copies of the store directories. Returns which parts
    /// have changed and the store index. Returns `None` if a required directory has not loaded or is missing.
    pub fn refresh(&mut self, mirrors: &StoreMirrors) -> Option<(ChangeScope, u64)> {
        // Drain the feeds first, so that a concurrent change is read twice rather than missed.
        let keys = take_changed_keys(&self.cluster_feeds).filter(|_| !self.is_stale);
        let was_requested = std::mem::take(&mut self.needs_full_round);
        let needs_full_round = take_changed_keys(&self.uncached_dir_feeds)
            .is_none_or(|keys| !keys.is_empty())
            || was_requested
            || keys.iter().flatten().any(|key| parse_run_assignment_key(key).is_some());
        let result =
            mirrors.read_entries(|entries| match keys.and_then(|keys| self.reread(entries, &keys)) {
                Some(_) if needs_full_round => ChangeScope::Everything,
                Some(scope) => scope,
                None => {
                    self.rebuild_cluster_state(entries);
                    ChangeScope::Everything
                }
            });
        self.is_stale = result.is_none();
        result
    }

    fn rebuild_cluster_state(&mut self, entries: &RawClusterEntries<'_>) {
        (self.cluster, self.record_errors) = ClusterState::read(entries);
        self.modified_indexes =
            entries.assignments.iter().chain(entries.placements).map(key_and_modified_index).collect();
        self.reboots = reboots_in_progress(entries);
    }

    /// Parses only what the changed `keys` affect. Returns `None` if the whole cluster must be parsed instead.
    fn reread(&mut self, entries: &RawClusterEntries<'_>, keys: &BTreeSet<String>) -> Option<ChangeScope> {
        if keys.iter().any(|key| model::records::update::parse_progress_key(key).is_some()) {
            return None;
        }
        let mut touched = units_of_keys(keys);
        let have_machines_changed = keys.iter().any(|key| self.changes_a_machine(entries, key));
        if have_machines_changed {
            self.reboots = reboots_in_progress(entries);
            for unit in self.cluster.reread_machines(entries) {
                touched.entry(unit).or_default();
            }
        }
        // A changed template may affect many replicas, and a timer and its service affect each other's records.
        let affects_others = touched.keys().any(|unit| unit.is_template() || unit.suffix() == "timer")
            || !touched.is_empty()
                && timers_with_services(&self.cluster.units)
                    .any(|(_, service)| touched.contains_key(service));
        if affects_others || touched.len() > MAX_INCREMENTAL_UNITS {
            return None;
        }
        self.cluster.reread_units(entries, &touched, &mut self.record_errors);
        update_modified_indexes(&mut self.modified_indexes, entries, &touched);
        // Machines and adoptions need a full round. A machine change can also invalidate its reports on adopted units.
        if have_machines_changed || keys.iter().any(|key| is_adoption_key(key)) {
            self.cluster.adopted = adopted_units(entries.settings, entries.machines);
            return Some(ChangeScope::Everything);
        }
        Some(if touched.is_empty() { ChangeScope::Nothing } else { ChangeScope::Units(touched) })
    }

    /// Returns whether `key` alters a cached machine or reboot. Heartbeats and the status texts of reboots do not.
    fn changes_a_machine(&self, entries: &RawClusterEntries<'_>, key: &str) -> bool {
        let machine = match model::parse_machine_key(key) {
            Some((id, MachineKey::Info)) => Some(id),
            _ => model::parse_machine_settings_key(key),
        };
        let reboot = entries.reboots.get(key).and_then(|file| RebootingMachine::parse(key, file));
        reboot.as_ref() != self.reboots.get(key)
            || machine.is_some_and(|id| self.has_machine_changed(entries, &id))
    }

    fn has_machine_changed(&self, entries: &RawClusterEntries<'_>, id: &MachineId) -> bool {
        let cached = self.cluster.machines.get(id);
        cached.map(|machine| MachineState { will_reboot: false, will_shut_down: false, ..machine.clone() })
            != MachineState::read(entries, id)
    }
}

fn reboots_in_progress(entries: &RawClusterEntries<'_>) -> BTreeMap<String, RebootingMachine> {
    let reboots = entries.reboots.iter();
    reboots.filter_map(|(key, file)| Some((key.clone(), RebootingMachine::parse(key, file)?))).collect()
}

/// Returns the units whose record, placement, assignment or state is among `keys`.
fn units_of_keys(keys: &BTreeSet<String>) -> ChangedUnits {
    let mut units = ChangedUnits::new();
    for key in keys {
        let unit_on_machine = match model::parse_machine_key(key) {
            Some((id, MachineKey::Unit(unit))) => Some((id, unit)),
            _ => model::parse_assignment_key(key),
        };
        if let Some((id, unit)) = unit_on_machine {
            units.entry(unit).or_default().insert(id);
        } else if let Some(unit) = model::parse_unit_key(key) {
            units.entry(unit).or_default();
        }
    }
    units
}

/// Takes all pending change notifications from `feeds` and returns the changed store keys. Returns `None` if a whole
/// directory was reloaded, so that any key may have changed.
fn take_changed_keys(feeds: &[ChangeFeed]) -> Option<BTreeSet<String>> {
    let (mut keys, mut is_complete) = (BTreeSet::new(), true);
    for feed in feeds {
        match feed.take() {
            ChangedMirrorKeys::Files(files) => keys.extend(files),
            ChangedMirrorKeys::Everything => is_complete = false,
        }
    }
    is_complete.then_some(keys)
}

/// Updates the cached `modifiedIndex` for the placements and assignments of the `touched` units. Other units keep their
/// old indexes along with their old cached values, so that a compare-and-swap based on a stale value fails.
fn update_modified_indexes(
    indexes: &mut ModifiedIndexByKey,
    entries: &RawClusterEntries<'_>,
    touched: &ChangedUnits,
) {
    for (unit, machines) in touched {
        let assignments =
            machines.iter().map(|id| (entries.assignments, model::unit_assignment_key(id, unit)));
        for (files, key) in assignments.chain([(entries.placements, model::placement_key(unit))]) {
            match files.get(&key) {
                Some(file) => indexes.insert(key, file.modified_index),
                None => indexes.remove(&key),
            };
        }
    }
}
