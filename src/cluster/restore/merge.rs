//! Merges the records of a backup with those of the running cluster, by their [`KeyClass`]. Does no I/O.

use std::collections::BTreeSet;

use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use muster_base::ids::UnitName;
use muster_model::homes::transfer::REPORTS_DIR;
use muster_model::homes::{Home, OldDataReport, home_key, parse_home_key, parse_old_data_report_key};
use muster_model::records::unit::{DesiredUnitState, PlacementRecord, UnitRecord};
use muster_model::tree::{NodeEdits, StoredNode, StoredNodes};
use muster_model::{self as model, replicas};

use super::classes::KeyClass;

/// The nodes in the [`MERGED_DIRS`](super::MERGED_DIRS) of a backup and of the cluster that it is restored into.
#[derive(Debug, Default)]
pub struct RestoreMerge {
    pub backup: StoredNodes,
    pub live: StoredNodes,
    /// The store index of `live`.
    pub live_index: u64,
    /// The backup is of this cluster, so `live` shows all that has happened since.
    pub is_same_cluster: bool,
}

/// The effects of a restore on the units of the running cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize)]
pub struct RestoreEffects {
    /// The sticky units that have moved since the backup, each with the host name of the home that it keeps.
    pub keeps: Vec<(UnitName, String)>,
    pub stops: Vec<UnitName>,
    pub starts: Vec<UnitName>,
    /// Started units that get another file or another number of replicas.
    pub changes: Vec<UnitName>,
    /// Sticky units whose file in the backup is not sticky, so that Muster forgets where their data is.
    pub loses_home: Vec<UnitName>,
}

fn record<T: DeserializeOwned>(nodes: &StoredNodes, key: &str) -> Option<T> {
    serde_json::from_str(nodes.get(key)?.value.as_ref()?).ok()
}

fn files(nodes: &StoredNodes) -> impl Iterator<Item = &String> {
    nodes.iter().filter(|(_, node)| node.value.is_some()).map(|(key, _)| key)
}

/// Returns the directories above `key` that belong to one machine, run or group.
fn own_directories(key: &str) -> impl Iterator<Item = &str> {
    key.match_indices('/').skip(3).map(|(end, _)| &key[..end])
}

impl RestoreMerge {
    /// Returns the changes that turn the backup into the state to restore.
    pub fn edits(&self) -> NodeEdits {
        let (mut edits, mut needed, mut emptied) = (NodeEdits::new(), BTreeSet::new(), BTreeSet::new());
        for key in BTreeSet::from_iter(files(&self.backup).chain(files(&self.live))) {
            let merged = self.merged(key);
            if merged.is_some() { &mut needed } else { &mut emptied }.extend(own_directories(key));
            if merged.as_ref() == self.backup.get(key) {
                continue;
            }
            // A machine's presence and a run expire with their directory.
            for directory in own_directories(key).filter(|_| merged.is_some()) {
                let expiring = self.live.get(directory).filter(|node| node.ttl.is_some());
                edits.extend(expiring.map(|node| (directory.into(), Some(node.clone()))));
            }
            edits.insert(key.clone(), merged);
        }
        for directory in emptied.difference(&needed).filter(|directory| self.backup.contains_key(**directory))
        {
            edits.entry(directory.to_string()).or_insert(None);
        }
        edits
    }

    pub fn effects(&self) -> RestoreEffects {
        let mut effects = RestoreEffects::default();
        let is_started = |record: &UnitRecord| record.desired == DesiredUnitState::Launched;
        for key in BTreeSet::from_iter(files(&self.backup).chain(files(&self.live))) {
            if let Some(unit) = parse_home_key(key) {
                let then = record::<Home>(&self.backup, key);
                let newest = then.and_then(|then| self.newer_home(&unit, &then));
                effects.keeps.extend(newest.map(|hostname| (unit, hostname)));
            } else if let KeyClass::Unit(unit) = KeyClass::of(key) {
                let [now, then] = [&self.live, &self.backup].map(|nodes| record::<UnitRecord>(nodes, key));
                let is_sticky =
                    |record: &Option<UnitRecord>| record.as_ref().map(|record| record.options.is_sticky());
                if (is_sticky(&now), is_sticky(&then)) == (Some(true), Some(false)) {
                    effects.loses_home.push(unit.clone());
                }
                let [now, then] = [now, then].map(|record| record.filter(is_started));
                let version = |record: &UnitRecord| (record.hash.clone(), replicas::count(&unit, record));
                match (now.as_ref().map(version), then.as_ref().map(version)) {
                    (Some(now), Some(then)) if now != then => effects.changes.push(unit),
                    // The scheduler takes a missing directory for damage, and stops nothing.
                    (Some(_), None) if self.backup.contains_key(model::UNITS_DIR) => effects.stops.push(unit),
                    (None, Some(_)) => effects.starts.push(unit),
                    _ => {}
                }
            }
        }
        effects
    }

    /// Returns the host name of the machine to which a unit has moved since it had the home `then`. After the loss of a store,
    /// only the reports of its former homes know that.
    fn newer_home(&self, unit: &UnitName, then: &Home) -> Option<String> {
        let recorded = record::<Home>(&self.live, &home_key(unit)).map(|home| (home.machine, home.hostname));
        let remembered = || {
            let below = self
                .live
                .range(REPORTS_DIR.to_string()..)
                .take_while(|(key, _)| key.starts_with(REPORTS_DIR));
            let reports = below.filter(|(key, _)| parse_old_data_report_key(key).is_some());
            let homes = reports.filter_map(|(key, _)| record::<OldDataReport>(&self.live, key)?.remove(unit));
            let newest = homes.filter(|home| home.moves > then.moves).max_by_key(|home| home.moves)?;
            Some((newest.machine, newest.hostname))
        };
        recorded.or_else(remembered).filter(|(id, _)| *id != then.machine).map(|(_, hostname)| hostname)
    }

    fn merged(&self, key: &str) -> Option<StoredNode> {
        let (backup, live) = (self.backup.get(key), self.live.get(key));
        let live_or_backup = |may_return: bool| live.or(backup.filter(|_| may_return)).cloned();
        let is_new_here = |unit: &UnitName| !self.is_same_cluster && !self.knows(unit);
        match KeyClass::of(key) {
            KeyClass::Wanted => backup.cloned(),
            KeyClass::Momentary => live.cloned(),
            KeyClass::Happened => live_or_backup(!self.is_same_cluster),
            KeyClass::HappenedTo(unit) => live_or_backup(is_new_here(&unit)),
            KeyClass::Home(unit) => live_or_backup(!self.is_same_cluster || has_unit(&self.backup, &unit)),
            KeyClass::Placement(unit) if !self.is_same_cluster || self.knows(&unit) => {
                live_or_backup(is_new_here(&unit))
            }
            KeyClass::Placement(unit) => {
                let placement: PlacementRecord = record(&self.backup, key)?;
                // The unit may have had higher generations since, and those never fall.
                let generation = json!(placement.generation.max(self.live_index));
                // A scheduler that has read the unit but not yet its home then fails to place it elsewhere.
                let has_home = has_unit(&self.backup, &unit) && self.backup.contains_key(&home_key(&unit));
                backup
                    .filter(|_| has_home || placement.finished_generation.is_some())
                    .map(|node| edit(node, |placement| placement["generation"] = generation))
            }
            KeyClass::Assignment(unit) if live.is_none() && is_new_here(&unit) => {
                Some(edit(backup?, |assignment| {
                    // An agent takes a missing count for that of a scheduler which counts no moves.
                    if assignment["sticky"] == true
                        && assignment["moves"].is_null()
                        && self.backup.contains_key(&home_key(&unit))
                    {
                        assignment["moves"] = json!(0);
                    }
                }))
            }
            KeyClass::Assignment(_) => live.cloned(),
            KeyClass::OfFile(unit) => if self.has_same_version(&unit) { live } else { backup }.cloned(),
            KeyClass::Unit(unit) => Some(self.merged_unit(&unit, key, backup?)),
            KeyClass::Limit if key.starts_with(model::ROOT) => Some(self.with_live_holders(key, backup?)),
            KeyClass::Limit => backup.map(|node| self.with_live_holders(key, node)).or(live.cloned()),
        }
    }

    fn knows(&self, unit: &UnitName) -> bool {
        has_unit(&self.live, unit)
            || [model::placement_key(unit), home_key(unit)].iter().any(|key| self.live.contains_key(key))
    }

    /// Returns whether the cluster has the backup's file of a unit, from the same update.
    fn has_same_version(&self, unit: &UnitName) -> bool {
        let key = model::unit_record_key(unit);
        let [now, then] = [&self.live, &self.backup]
            .map(|nodes| record(nodes, &key).map(|it: UnitRecord| (it.version_id(), it.hash)));
        now.is_some() && now == then
    }

    /// Agents act once on each generation. An unchanged unit therefore keeps its generation, and a changed one gets the next.
    fn merged_unit(&self, unit: &UnitName, key: &str, node: &StoredNode) -> StoredNode {
        let Some(mut wanted) = record::<UnitRecord>(&self.backup, key) else { return node.clone() };
        let before = wanted.clone();
        match record::<UnitRecord>(&self.live, key) {
            Some(now) if (&now.hash, now.desired) == (&wanted.hash, wanted.desired) => {
                (wanted.generation, wanted.job_type, wanted.run_now) =
                    (now.generation, now.job_type, now.run_now);
                if self.has_same_version(unit) {
                    wanted.update = now.update;
                }
            }
            Some(now) => {
                wanted.generation = now.generation.max(wanted.generation).saturating_add(1);
                (wanted.job_type, wanted.run_now) = (Default::default(), now.run_now);
            }
            None => wanted.run_now = wanted.run_now.filter(|_| !self.is_same_cluster),
        }
        if wanted == before {
            return node.clone();
        }
        StoredNode {
            value: serde_json::to_string(&wanted).ok(),
            modified_index: self.live_index.max(node.modified_index),
            ..node.clone()
        }
    }

    fn with_live_holders(&self, key: &str, node: &StoredNode) -> StoredNode {
        let live = record::<Value>(&self.live, key);
        if live.is_none() && !self.is_same_cluster {
            return node.clone();
        }
        let holders = live.and_then(|limit| limit["holders"].as_array().cloned()).unwrap_or_default();
        edit(node, |limit| {
            if limit["holders"].as_array().map_or(&[][..], Vec::as_slice) != holders {
                if let Some(max) = limit["max"].as_i64() {
                    limit["semaphore"] = json!(max.saturating_sub_unsigned(holders.len() as u64));
                }
                limit["holders"] = json!(holders);
            }
        })
    }
}

fn has_unit(nodes: &StoredNodes, unit: &UnitName) -> bool {
    std::iter::once(unit.clone())
        .chain(unit.template())
        .any(|name| nodes.contains_key(&model::unit_record_key(&name)))
}

/// Changes a node that holds a JSON object. Any other node, and one that `change` leaves alone, keeps its bytes.
fn edit(node: &StoredNode, change: impl FnOnce(&mut Value)) -> StoredNode {
    let before =
        node.value.as_ref().and_then(|text| serde_json::from_str(text).ok()).filter(Value::is_object);
    let mut after = before.clone();
    if let Some(object) = &mut after {
        change(object);
    }
    StoredNode {
        value: after
            .filter(|after| Some(after) != before.as_ref())
            .map(|after| after.to_string())
            .or(node.value.clone()),
        ..node.clone()
    }
}

#[cfg(test)]
#[path = "merge_test.rs"]
mod tests;
