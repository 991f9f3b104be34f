//! Merges the records of a backup with those of the running cluster, by their [`KeyClass`]. Does no I/O.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use muster_base::ids::{SecretName, UnitName};
use muster_base::util::collect::CollectMap;
use muster_model::homes::transfer::REPORTS_DIR;
use muster_model::homes::{Home, OldDataReport, home_key, parse_home_key, parse_old_data_report_key};
use muster_model::options::local_data::dropped_locations;
use muster_model::records::secret::{self, SecretRecord};
use muster_model::records::unit::{DesiredUnitState, PlacementRecord, UnitRecord};
use muster_model::tree::{NodeEdits, StoredNode, StoredNodes};
use muster_model::{self as model, replicas};

use super::classes::KeyClass;
use super::data::{missed_after_moves, missed_at_homes};
use super::records::{files, record, record_in_effect, records};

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
    /// Sticky units, each with a volume or directory that its file in the backup does not use.
    pub leaves_data: Vec<(UnitName, String)>,
    /// Units, each with a location of its file in the backup, and the host name of another machine that has that data.
    pub lacks_data: Vec<(UnitName, String, String)>,
    /// Secrets of which the cluster has another version under the same number. Machines tell values apart only by that.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub clashing_secrets: BTreeSet<SecretName>,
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
            // A machine's presence and a run expire with their directory, which keeps the time that it has left.
            for directory in own_directories(key).filter(|_| merged.is_some()) {
                let expiring = self
                    .live
                    .get(directory)
                    .filter(|node| node.ttl.is_some() && self.backup.get(directory) != Some(node));
                edits.extend(expiring.map(|node| (directory.into(), Some(node.clone()))));
            }
            if merged.as_ref() != self.backup.get(key) {
                edits.insert(key.clone(), merged);
            }
        }
        for directory in emptied.difference(&needed).filter(|directory| self.backup.contains_key(**directory))
        {
            edits.entry(directory.to_string()).or_insert(None);
        }
        edits
    }

    pub fn effects(&self) -> RestoreEffects {
        let mut effects = RestoreEffects::default();
        let homes = records(&self.live, parse_home_key).collect_map();
        let has = |nodes: &StoredNodes, unit: &UnitName| {
            unit.template()
                .iter()
                .chain([unit])
                .any(|owner| nodes.contains_key(&model::unit_record_key(owner)))
        };
        let removed =
            Vec::from_iter(homes.keys().filter(|unit| has(&self.live, unit) && !has(&self.backup, unit)));
        let is_started = |record: &UnitRecord| record.desired == DesiredUnitState::Launched;
        for key in BTreeSet::from_iter(files(&self.backup).chain(files(&self.live))) {
            if let Some(unit) = parse_home_key(key)
                && let Some((_, then)) = self.unrelated_homes(key)
            {
                let data = then.all_data().next().map_or("the data", String::as_str);
                effects.lacks_data.push((unit, data.into(), then.hostname.clone()));
            } else if let Some(unit) = parse_home_key(key) {
                let then = record::<Home>(&self.backup, key);
                let newest = then.and_then(|then| self.newer_home(&unit, &then));
                effects.keeps.extend(newest.map(|hostname| (unit, hostname)));
            } else if let KeyClass::Ciphertext(name, version) = KeyClass::of(key) {
                effects
                    .clashing_secrets
                    .extend((self.is_same_secret(&name, version) == Some(false)).then_some(name));
            } else if let KeyClass::Unit(unit) = KeyClass::of(key) {
                let [now, then] = [&self.live, &self.backup].map(|nodes| record_in_effect(nodes, &unit));
                let is_sticky =
                    |record: &Option<UnitRecord>| record.as_ref().map(|record| record.options.is_sticky());
                if (is_sticky(&now), is_sticky(&then)) == (Some(true), Some(false)) {
                    effects.loses_home.push(unit.clone());
                }
                let successors = if now.is_none() { &removed[..] } else { &[] };
                effects
                    .lacks_data
                    .extend(then.iter().flat_map(|then| missed_at_homes(&homes, (&unit, then), successors)));
                if let Some((now, then)) = now.as_ref().zip(then.as_ref())
                    && then.options.is_sticky() == now.options.is_sticky()
                {
                    let unused = dropped_locations(&now.options.data, &then.options.data);
                    effects.leaves_data.extend(unused.into_iter().map(|location| (unit.clone(), location)));
                }
                let [now, then] = [now, then].map(|record| record.filter(is_started));
                let version = |record: &UnitRecord| (record.hash.clone(), replicas::count(&unit, record));
                match (now.as_ref().map(version), then.as_ref().map(version)) {
                    (Some(now), Some(then)) if now != then => effects.changes.push(unit),
                    // The scheduler takes a missing directory for damage, and stops nothing.
                    (Some(_), None) if self.backup.contains_key(model::UNITS_DIR) => effects.stops.push(unit),
                    (None, Some(_)) if !self.is_finished_in_backup(&unit) => effects.starts.push(unit),
                    _ => {}
                }
            }
        }
        for row in missed_after_moves(&homes, &self.backup, &self.live) {
            if !effects.lacks_data.contains(&row) {
                effects.lacks_data.push(row);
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
            KeyClass::WantedOf(id) => {
                backup.or(live.filter(|_| !has_machine(&self.backup, id.as_str()))).cloned()
            }
            KeyClass::Secret => self.with_newer_machines(key).or(backup.cloned()),
            KeyClass::Ciphertext(name, version) => live
                .filter(|_| self.is_same_cluster && self.is_same_secret(&name, version) == Some(true))
                .or(backup)
                .cloned(),
            KeyClass::Happened => live_or_backup(!self.is_same_cluster),
            KeyClass::HappenedTo(unit) => live_or_backup(is_new_here(&unit)),
            KeyClass::Home(unit) => match self.unrelated_homes(key) {
                Some((mut now, mut then)) => {
                    now.not_copied_from = Some(then.machine.clone());
                    let older = std::mem::take(&mut then.earlier)
                        .into_iter()
                        .filter(|old| old.machine != now.machine);
                    now.set_aside.append(&mut then.set_aside);
                    now.earlier = older.chain([then]).collect();
                    Some(self.with_record(live?, &now))
                }
                None => live_or_backup(!self.is_same_cluster || has_unit(&self.backup, &unit)),
            },
            KeyClass::Placement(unit)
                if self.is_finished_in_backup(&unit) && self.new_generation(&unit).is_some() =>
            {
                let node = live.or(backup)?;
                let mut placement: PlacementRecord = serde_json::from_str(node.value.as_ref()?).ok()?;
                placement.finished_generation = self.new_generation(&unit);
                placement.generation = placement.generation.max(self.live_index);
                Some(self.with_record(node, &placement))
            }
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
            KeyClass::Momentary | KeyClass::Assignment(_) => live.cloned(),
            KeyClass::OfFile(unit) => if self.has_same_version(&unit) { live } else { backup }.cloned(),
            KeyClass::Unit(unit) => Some(self.merged_unit(&unit, key, backup?)),
            KeyClass::Limit if key.starts_with(model::ROOT) => {
                Some(self.without_former_machines(&self.with_live_holders(key, backup?)))
            }
            KeyClass::Limit => backup.map(|node| self.with_live_holders(key, node)).or(live.cloned()),
        }
    }

    /// Returns the present home and that of the backup, if a new cluster has started the unit away from its data.
    fn unrelated_homes(&self, key: &str) -> Option<(Home, Home)> {
        let (now, then): (Home, Home) = (record(&self.live, key)?, record(&self.backup, key)?);
        let has_moved = now.moves > 0 || !now.earlier.is_empty();
        (!self.is_same_cluster && !has_moved && now.machine != then.machine).then_some((now, then))
    }

    /// Returns the backup's record of a secret with the newer machines that it selects now, if there are any.
    fn with_newer_machines(&self, key: &str) -> Option<StoredNode> {
        let (now, mut then): (SecretRecord, SecretRecord) =
            (record(&self.live, key)?, record(&self.backup, key)?);
        let mut newer = now.selection.machines;
        newer.retain(|id| !has_machine(&self.backup, id.as_str()));
        if newer.is_empty() || then.selection.is_all() {
            return None;
        }
        then.selection.machines.append(&mut newer);
        Some(self.with_record(self.backup.get(key)?, &then))
    }

    /// Returns whether a version of a secret is the same in the cluster and the backup, if both can read one of that number.
    fn is_same_secret(&self, name: &SecretName, version: u64) -> Option<bool> {
        let [now, then] = [&self.live, &self.backup].map(|nodes| {
            record::<SecretRecord>(nodes, &secret::record_key(name))?
                .versions
                .remove(&version)
                .filter(|stored| !stored.is_lost)
        });
        Some(now? == then?)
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
        match (record::<UnitRecord>(&self.live, key), self.new_generation(unit)) {
            (Some(now), None) => {
                (wanted.generation, wanted.job_type, wanted.run_now) =
                    (now.generation, now.job_type, now.run_now);
                if self.has_same_version(unit) {
                    wanted.update = now.update;
                }
            }
            (Some(now), Some(generation)) => {
                wanted.generation = generation;
                (wanted.job_type, wanted.run_now) = (Default::default(), now.run_now);
            }
            (None, _) => wanted.run_now = wanted.run_now.filter(|_| !self.is_same_cluster),
        }
        if wanted == before {
            return node.clone();
        }
        self.with_record(node, &wanted)
    }

    /// The new index makes a conditional write fail that was prepared before the restore.
    fn with_record(&self, node: &StoredNode, record: &impl serde::Serialize) -> StoredNode {
        StoredNode {
            value: serde_json::to_string(record).ok(),
            modified_index: self.live_index.max(node.modified_index),
            ..node.clone()
        }
    }

    /// Returns the generation of a unit whose file or desired state the restore changes.
    fn new_generation(&self, unit: &UnitName) -> Option<u64> {
        let (now, wanted) = (unit_record(&self.live, unit)?, unit_record(&self.backup, unit)?);
        ((&now.hash, now.desired) != (&wanted.hash, wanted.desired))
            .then(|| now.generation.max(wanted.generation).saturating_add(1))
    }

    fn is_finished_in_backup(&self, unit: &UnitName) -> bool {
        let placement = record::<PlacementRecord>(&self.backup, &model::placement_key(unit));
        placement
            .zip(unit_record(&self.backup, unit))
            .is_some_and(|(placement, record)| placement.finished_generation == Some(record.generation))
    }

    /// A budget counts each machine that it knows and misses as down.
    fn without_former_machines(&self, node: &StoredNode) -> StoredNode {
        edit(node, |budget| {
            if let Some(known) = budget.get_mut("known").and_then(Value::as_array_mut) {
                known.retain(|id| id.as_str().is_some_and(|id| has_machine(&self.live, id)));
            }
        })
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

/// Returns the record of a unit, or else that of its template.
fn unit_record(nodes: &StoredNodes, unit: &UnitName) -> Option<UnitRecord> {
    record(nodes, &model::unit_record_key(unit))
        .or_else(|| record(nodes, &model::unit_record_key(&unit.template()?)))
}

/// Returns whether a machine is present, or has left a record that only its removal deletes.
fn has_machine(nodes: &StoredNodes, id: &str) -> bool {
    let mut of_reboots = nodes
        .range(model::REBOOT_DIR.to_string()..)
        .map(|(key, _)| key)
        .take_while(|key| key.starts_with(model::REBOOT_DIR));
    [model::MACHINES_DIR, model::MACHINE_SETTINGS_DIR]
        .iter()
        .any(|directory| nodes.contains_key(&format!("{directory}/{id}")))
        || of_reboots.any(|key| key.rsplit('/').next() == Some(id))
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
mod tests {
    use super::super::MERGED_DIRS;
    use super::*;

    fn nodes(values: &[(&str, Value)]) -> StoredNodes {
        let mut nodes = StoredNodes::new();
        for (key, value) in values {
            let key = if key.starts_with('/') { key.to_string() } else { format!("/muster/{key}") };
            nodes.extend(
                key.match_indices('/')
                    .skip(2)
                    .map(|(end, _)| (key[..end].to_string(), StoredNode::default())),
            );
            nodes.insert(key, StoredNode { value: Some(value.to_string()), ..StoredNode::default() });
        }
        nodes
    }

    fn merge(backup: &[(&str, Value)], live: &[(&str, Value)], is_same_cluster: bool) -> RestoreMerge {
        RestoreMerge { backup: nodes(backup), live: nodes(live), live_index: 9, is_same_cluster }
    }

    fn restored(merge: &RestoreMerge, key: &str) -> Value {
        let key = if key.starts_with('/') { key.to_string() } else { format!("/muster/{key}") };
        let node = merge.edits().remove(&key).unwrap_or(merge.backup.get(&key).cloned());
        node.and_then(|node| node.value).map_or(Value::Null, |text| serde_json::from_str(&text).unwrap())
    }

    fn unit(hash: &str, desired: &str, generation: u64) -> Value {
        json!({"hash": hash, "options": {}, "desired": desired, "generation": generation})
    }

    fn home(name: &str) -> Value {
        json!({"machine": name, "hostname": name, "moves": u8::from(name != "m1")})
    }

    #[test]
    fn orders_never_return_and_facts_only_from_another_cluster() {
        let orders = [
            "balance/moves/db.service",
            "balance/orders/db.service",
            "balance/request",
            "reboot/default/requests/m1",
            "runs/0000002a/run",
            "machines/m1/info",
        ];
        let facts = [
            "patch/default/progress",
            "reboot/default/answered/m1",
            "notify/sent",
            "schedule/homes/gone.service",
            "assignments/m1/db.service",
        ];
        for (keys, may_return) in [(&orders[..], false), (&facts, true)] {
            for (key, is_same) in keys.iter().flat_map(|key| [(*key, true), (*key, false)]) {
                assert!(
                    MERGED_DIRS.iter().any(|directory| format!("/muster/{key}").starts_with(directory)),
                    "{key}"
                );
                let expected = if may_return && !is_same { json!(1) } else { Value::Null };
                assert_eq!(restored(&merge(&[(key, json!(1))], &[], is_same), key), expected, "{key}");
                assert_eq!(
                    restored(&merge(&[(key, json!(1))], &[(key, json!(2))], is_same), key),
                    json!(2),
                    "{key}"
                );
            }
        }
        for key in
            ["reboot/default/policy", "patch/default/schedule", "expected/backup", "notify/channels/ops"]
        {
            assert_eq!(
                restored(&merge(&[(key, json!(1))], &[(key, json!(2))], true), key),
                json!(1),
                "{key}"
            );
        }
    }

    #[test]
    fn a_unit_stays_where_it_has_moved_in_any_cluster_that_knows_it() {
        for is_same in [true, false] {
            let state = |id: &'static str, assignment| {
                [
                    ("units/db.service", unit("h", "launched", 1)),
                    ("schedule/homes/db.service", home(id)),
                    (assignment, json!({})),
                ]
            };
            let merge = merge(
                &state("m1", "assignments/m1/db.service"),
                &state("m2", "assignments/m2/db.service"),
                is_same,
            );
            assert_eq!(restored(&merge, "schedule/homes/db.service"), home("m2"));
            assert_eq!(restored(&merge, "assignments/m1/db.service"), Value::Null);
            assert_eq!(merge.edits().get("/muster/assignments/m1"), Some(&None));
            assert_eq!(merge.effects().keeps, [("db.service".parse().unwrap(), "m2".to_string())]);
        }
    }

    #[test]
    fn the_summary_of_a_new_cluster_names_the_home_that_machines_remember() {
        let backup = [("schedule/homes/db.service", json!({"machine": "m1", "hostname": "m1", "moves": 2}))];
        let keeps = |moves: u64| {
            let report = json!({"db.service": {"machine": "m2", "hostname": "m2", "moves": moves}});
            merge(&backup, &[("balance/reports/m1/old-data", report)], false).effects().keeps
        };
        assert_eq!(keeps(3), [("db.service".parse().unwrap(), "m2".to_string())]);
        assert_eq!(keeps(1), []);
    }

    #[test]
    fn the_summary_names_a_unit_that_was_not_sticky_yet() {
        let (plain, mut sticky) = (unit("old", "launched", 1), unit("new", "launched", 2));
        sticky["options"] = json!({"sticky": true});
        let loses_home = |then: &Value, now: &Value| {
            let [backup, live] = [then, now].map(|record| [("units/db.service", record.clone())]);
            merge(&backup, &live, true).effects().loses_home.len()
        };
        assert_eq!(
            [loses_home(&plain, &sticky), loses_home(&sticky, &plain), loses_home(&sticky, &sticky)],
            [1, 0, 0]
        );
    }

    #[test]
    fn the_summary_names_the_data_that_a_unit_stops_using() {
        let left = |then: Value, now: Value| {
            let [backup, live] = [then, now].map(|data| {
                let mut record = unit("h", "loaded", 1);
                record["options"] = json!({"sticky": true, "data": data});
                [("units/db.service", record)]
            });
            Vec::from_iter(
                merge(&backup, &live, true).effects().leaves_data.into_iter().map(|(_, data)| data),
            )
        };
        assert_eq!(left(json!(["/var/lib/old", "log"]), json!(["/var/lib/new", "log"])), ["/var/lib/new"]);
        assert_eq!(left(json!([]), json!(["log"])), ["log"]);
    }

    #[test]
    fn a_unit_that_returns_finds_its_home_and_is_checked_against_old_data() {
        let backup = [
            ("units/db.service", unit("h", "launched", 1)),
            ("schedule/homes/db.service", home("m1")),
            ("assignments/m1/db.service", json!({"sticky": true})),
        ];
        assert_eq!(restored(&merge(&backup, &[], true), "schedule/homes/db.service"), home("m1"));
        assert_eq!(restored(&merge(&backup, &[], false), "assignments/m1/db.service")["moves"], 0);
    }

    #[test]
    fn only_a_changed_unit_gets_a_new_generation() {
        let names = ["same", "file", "stopped", "started"].map(|name| format!("units/{name}.service"));
        let [same, file, stopped, started] = names.each_ref().map(String::as_str);
        let old = |desired| unit("old", desired, 3);
        let merge = merge(
            &[
                (same, old("launched")),
                (file, old("launched")),
                (stopped, old("loaded")),
                (started, old("launched")),
            ],
            &[
                (same, unit("old", "launched", 7)),
                (file, unit("new", "launched", 7)),
                (stopped, old("launched")),
            ],
            true,
        );
        assert_eq!(
            [same, file, stopped, started].map(|key| restored(&merge, key)["generation"].clone()),
            [7, 8, 4, 3]
        );
        let RestoreEffects { stops, starts, changes, .. } = merge.effects();
        assert_eq!(
            [stops, starts, changes].map(|units| Vec::from_iter(units.iter().map(UnitName::stem)).concat()),
            ["stopped", "started", "file"]
        );
    }

    #[test]
    fn a_limit_returns_with_the_present_holders() {
        let lock = "/coreos.com/updateengine/rebootlock/semaphore";
        let merge = merge(
            &[
                (lock, json!({"semaphore": 2, "max": 3, "holders": ["m1"]})),
                ("budgets/db", json!({"max_unavailable": 1, "holders": [1]})),
            ],
            &[(lock, json!({"semaphore": 0, "max": 2, "holders": ["m2", "m3"]}))],
            true,
        );
        assert_eq!(restored(&merge, lock), json!({"semaphore": 1, "max": 3, "holders": ["m2", "m3"]}));
        assert_eq!(restored(&merge, "budgets/db"), json!({"max_unavailable": 1, "holders": []}));
    }

    #[test]
    fn the_summary_names_the_data_that_has_stayed_on_an_earlier_home() {
        let mut record = unit("h", "launched", 1);
        record["options"] = json!({"sticky": true, "data": ["copied", "left"]});
        let earlier = json!({"machine": "m1", "hostname": "one", "data": ["copied", "left"]});
        let home = json!({"machine": "m2", "hostname": "two", "data": ["copied"], "earlier": [earlier]});
        let effects =
            merge(&[("units/db.service", record)], &[("schedule/homes/db.service", home)], true).effects();
        assert_eq!(effects.lacks_data, [("db.service".parse().unwrap(), "left".into(), "one".into())]);
    }

    #[test]
    fn the_summary_names_the_data_that_a_pending_move_leaves_behind() {
        let with_data = |data: &[&str]| {
            let mut record = unit("h", "launched", 1);
            record["options"] = json!({"sticky": true, "data": data});
            ("units/db.service", record)
        };
        let mut app = unit("h", "launched", 1);
        app["options"] = json!({"machine_of": ["db.service"]});
        let backup = [with_data(&["present", "earlier"]), ("units/app.service", app)];
        let home = json!({"machine": "m1", "hostname": "one", "data": ["present", "earlier"]});
        let order = json!({
            "id": 1, "units": {"db.service": "h"}, "from": "m1", "to": "m2", "data": [], "bytes": 0,
            "force": false, "drain": false, "since": "2026-01-01T00:00:00Z",
        });
        for (key, pending, is_missed) in [
            ("balance/moves/db.service", json!({"machine": "m2"}), true),
            ("balance/moves/app.service", json!({"machine": "m2"}), true),
            ("balance/moves/other.service", json!({"machine": "m2"}), false),
            ("balance/moves/db.service", json!({"machine": "m1"}), false),
            ("balance/moves/db.service", json!({"machine": "m2", "forget": true}), false),
            ("schedule/transfers/db.service", json!({"order": order, "phase": "copying"}), true),
            ("schedule/transfers/db.service", json!({"order": order, "phase": "failed"}), false),
        ] {
            let live = [
                with_data(&["present"]),
                backup[1].clone(),
                ("schedule/homes/db.service", home.clone()),
                (key, pending.clone()),
            ];
            let expected = is_missed.then(|| ("db.service".parse().unwrap(), "earlier".into(), "one".into()));
            assert_eq!(
                merge(&backup, &live, true).effects().lacks_data,
                Vec::from_iter(expected),
                "{key} {pending}"
            );
        }
    }

    #[test]
    fn the_summary_names_the_data_that_has_moved_on_under_a_later_name() {
        let mut record = unit("h", "launched", 1);
        record["options"] = json!({"sticky": true, "data": ["db"]});
        let at = |machine| json!({"machine": machine, "hostname": machine, "data": ["db"]});
        for (machine, missed) in [("m1", 0), ("m2", 1)] {
            let live = [
                ("units/new.service", record.clone()),
                ("schedule/homes/old.service", at("m1")),
                ("schedule/homes/new.service", at(machine)),
            ];
            assert_eq!(
                merge(&[("units/old.service", record.clone())], &live, true).effects().lacks_data.len(),
                missed
            );
        }
    }

    #[test]
    fn a_unit_that_a_new_cluster_has_started_elsewhere_has_not_moved() {
        let key = "schedule/homes/db.service";
        let merge = merge(&[(key, home("m1"))], &[(key, json!({"machine": "m2", "hostname": "m2"}))], false);
        let restored: Home = serde_json::from_value(restored(&merge, key)).unwrap();
        assert_eq!(restored.home_of_uncopied_data().unwrap().hostname, "m1");
        assert_eq!((merge.effects().keeps.len(), merge.effects().lacks_data.len()), (0, 1));
    }

    #[test]
    fn a_machine_that_has_joined_since_the_backup_keeps_its_settings() {
        for key in ["settings/m2", "settings/adopted/m2/a.service"] {
            let after = |known| restored(&merge(&[(known, json!({}))], &[(key, json!(1))], true), key);
            assert_eq!(["machines/m1/info", "machines/m2/info"].map(after), [json!(1), Value::Null]);
        }
    }

    #[test]
    fn a_budget_forgets_the_machines_that_are_gone() {
        let then = [("budgets/a", json!({"known": ["up", "down", "gone"]}))];
        let now = [("machines/up/info", json!({})), ("reboot/default/members/down", json!({}))];
        assert_eq!(restored(&merge(&then, &now, true), "budgets/a"), json!({"known": ["up", "down"]}));
    }

    #[test]
    fn a_secret_keeps_its_present_ciphertext_only_if_it_is_the_same() {
        let state = |user: &str, text: u8| {
            let version = json!({"shape": secret::SecretValue(vec![1]).public_shape(), "since": "2030-01-01T00:00:00Z", "by": user});
            [
                ("settings/secrets/pw", json!({"version": 1, "versions": {"1": version}, "selection": {}})),
                ("secrets/pw/1", json!(text)),
            ]
        };
        for (user, text, clashes) in [("a", 2, 0), ("b", 1, 1)] {
            let merge = merge(&state("a", 1), &state(user, 2), true);
            assert_eq!(
                (restored(&merge, "secrets/pw/1"), merge.effects().clashing_secrets.len()),
                (json!(text), clashes)
            );
        }
    }

    #[test]
    fn a_secret_still_selects_a_machine_that_has_joined_since_the_backup() {
        let key = "settings/secrets/pw";
        let secret =
            |machines| (key, json!({"version": 1, "versions": {}, "selection": {"machines": machines}}));
        for (then, expected) in [(json!(["m1"]), json!(["m1", "m3"])), (json!([]), json!([]))] {
            let merge =
                merge(&[secret(then), ("machines/m2/info", json!({}))], &[secret(json!(["m2", "m3"]))], true);
            assert_eq!(restored(&merge, key)["selection"]["machines"], expected);
        }
    }

    #[test]
    fn the_summary_compares_the_file_to_which_an_update_has_reverted() {
        let mut record = unit("h", "launched", 2);
        record["options"] = json!({"sticky": true, "data": ["new"]});
        let live = [("units/db.service", record.clone())];
        let previous =
            json!({"id": 1, "hash": "g", "partition": "keep", "options": {"sticky": true, "data": ["old"]}});
        record["update"] = json!({"id": 2, "previous": [previous]});
        for (phase, count) in [("reverted", 1), ("running", 0)] {
            let backup = [
                ("units/db.service", record.clone()),
                ("schedule/updates/db.service", json!({"target": 2, "stable": 1, "phase": phase})),
            ];
            assert_eq!(merge(&backup, &live, true).effects().leaves_data.len(), count);
        }
    }
}
