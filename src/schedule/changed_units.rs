//! Updates a cached cluster state by parsing only the changed units.

use std::collections::{BTreeMap, BTreeSet};

use super::cluster::{ClusterState, MachineState, RawClusterEntries};
use crate::ids::{MachineId, UnitName};
use crate::model;
use crate::model::tree::VersionedValue;

/// Maps each changed unit to the machines on which its reported state or its assignment has changed.
pub type ChangedUnits = BTreeMap<UnitName, BTreeSet<MachineId>>;

impl ClusterState {
    /// Parses the machines and their reboots again. Returns the units that the caller must then pass to
    /// [`Self::reread_units`], because the agent of their machine has started or stopped.
    pub fn reread_machines(&mut self, entries: &RawClusterEntries<'_>) -> Vec<UnitName> {
        let with_agent = |machines: &BTreeMap<MachineId, MachineState>| -> BTreeSet<MachineId> {
            machines.iter().filter(|(_, machine)| !machine.agent_stopped).map(|(id, _)| id.clone()).collect()
        };
        let before = with_agent(&std::mem::take(&mut self.machines));
        self.rebooting.clear();
        self.read_machines(entries);
        let changed = &before ^ &with_agent(&self.machines);
        let placed = self
            .placements
            .iter()
            .filter(|(_, it)| it.machine.as_ref().is_some_and(|id| changed.contains(id)));
        placed.map(|(unit, _)| unit.clone()).collect()
    }

    /// Updates the cluster state by parsing only the store keys of the `changed` units. `changed` must not contain a
    /// template, a timer or a service that a timer activates; those need a full parse.
    pub fn reread_units(
        &mut self,
        entries: &RawClusterEntries<'_>,
        changed: &ChangedUnits,
        errors: &mut BTreeMap<UnitName, String>,
    ) {
        debug_assert!(
            !changed.keys().any(UnitName::is_template),
            "a changed template affects its replicas and requires a full read"
        );
        let (mut units, mut placements) = (BTreeMap::new(), BTreeMap::new());
        let (mut machines, mut assignments) = (BTreeMap::new(), BTreeMap::new());
        let empty = BTreeMap::new();
        let copy = |from: &BTreeMap<String, VersionedValue>,
                    key: String,
                    to: &mut BTreeMap<String, VersionedValue>| {
            if let Some(file) = from.get(&key) {
                to.insert(key, file.clone());
            }
        };
        for (unit, changed_machines) in changed {
            copy(entries.units, model::unit_record_key(unit), &mut units);
            // Also copy the template's keys, because a replica's record is derived from them.
            if let Some(template) = unit.template() {
                copy(entries.units, model::unit_record_key(&template), &mut units);
                copy(entries.placements, model::placement_key(&template), &mut placements);
                copy(entries.placements, model::records::update::progress_key(&template), &mut placements);
            }
            copy(entries.placements, model::placement_key(unit), &mut placements);
            let reporting = self.reported_by.get(unit).into_iter().flatten();
            let assigned =
                self.assignments.iter().filter(|(_, units)| units.contains_key(unit)).map(|(id, _)| id);
            for id in reporting.chain(assigned).chain(changed_machines) {
                copy(entries.machines, model::unit_state_key(id, unit), &mut machines);
                copy(entries.assignments, model::unit_assignment_key(id, unit), &mut assignments);
            }
        }
        let subset = RawClusterEntries {
            units: &units,
            placements: &placements,
            machines: &machines,
            settings: &empty,
            assignments: &assignments,
            reboots: &empty,
        };
        let mut partial = Self { machines: std::mem::take(&mut self.machines), ..Self::default() };
        let mut found = partial.read_units(&subset);
        self.machines = std::mem::take(&mut partial.machines);
        self.starting.retain(|(unit, _)| !changed.contains_key(unit));
        self.starting.extend(partial.starting.iter().filter(|(unit, _)| changed.contains_key(unit)).cloned());
        for unit in changed.keys() {
            self.replace_unit(unit, &mut partial);
            errors.remove(unit);
            errors.extend(found.remove_entry(unit));
        }
    }

    /// Replaces all data about `unit` with the data in the newly parsed state `partial`. The caller must update the
    /// `starting` field itself.
    fn replace_unit(&mut self, unit: &UnitName, partial: &mut Self) {
        fn move_entry<T>(unit: &UnitName, from: &mut BTreeMap<UnitName, T>, to: &mut BTreeMap<UnitName, T>) {
            to.remove(unit);
            to.extend(from.remove_entry(unit));
        }
        self.unreadable_units.remove(unit);
        self.unreadable_units.extend(partial.unreadable_units.take(unit));
        move_entry(unit, &mut partial.units, &mut self.units);
        move_entry(unit, &mut partial.placements, &mut self.placements);
        move_entry(unit, &mut partial.running, &mut self.running);
        move_entry(unit, &mut partial.finished, &mut self.finished);
        move_entry(unit, &mut partial.job_states, &mut self.job_states);
        move_entry(unit, &mut partial.failed, &mut self.failed);
        move_entry(unit, &mut partial.failed_moves, &mut self.failed_moves);
        move_entry(unit, &mut partial.refused, &mut self.refused);
        move_entry(unit, &mut partial.reported_by, &mut self.reported_by);
        self.assignments.retain(|_, units| {
            units.remove(unit);
            !units.is_empty()
        });
        for (id, units) in &mut partial.assignments {
            if let Some((unit, assigned)) = units.remove_entry(unit) {
                self.assignments.entry(id.clone()).or_default().insert(unit, assigned);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::model::{
        ASSIGNMENTS_DIR, MACHINE_SETTINGS_DIR, MACHINES_DIR, PLACEMENTS_DIR, REBOOT_DIR, UNITS_DIR,
    };

    const NAMES: [&str; 5] = ["a.service", "web@1.service", "web@2.service", "web@3.service", "web@.service"];

    type Store = BTreeMap<String, VersionedValue>;

    fn read<T>(store: &Store, with: impl FnOnce(&RawClusterEntries<'_>) -> T) -> T {
        let below = |directory: &str| -> Store {
            let own = store.iter().filter(|(key, _)| key.starts_with(directory));
            own.map(|(key, file)| (key.clone(), file.clone())).collect()
        };
        let all =
            [UNITS_DIR, PLACEMENTS_DIR, MACHINES_DIR, MACHINE_SETTINGS_DIR, ASSIGNMENTS_DIR, REBOOT_DIR]
                .map(below);
        let [units, schedule, machines, settings, assignments, reboots] = &all;
        with(&RawClusterEntries { units, placements: schedule, machines, settings, assignments, reboots })
    }

    #[test]
    fn a_unit_that_the_engine_moved_no_longer_starts_on_its_previous_machine() {
        let unit: UnitName = "a.service".parse().unwrap();
        // The scheduler updates `placements` in place, so nothing else links the unit to m1.
        let mut cluster = ClusterState {
            starting: [(unit.clone(), "m1".parse().unwrap())].into(),
            ..ClusterState::default()
        };
        read(&Store::new(), |entries| {
            cluster.reread_units(entries, &[(unit, BTreeSet::new())].into(), &mut BTreeMap::new())
        });
        assert!(cluster.starting.is_empty());
    }

    prop_compose! {
        /// Generates the key of a unit or machine, and its new value; `None` deletes the key.
        fn some_change()(kind in 0..7, name in 0..NAMES.len(), machine in 1..4, number in 1..4u64, word in 0..6usize) -> (String, Option<String>) {
            let (unit, id): (UnitName, MachineId) = (NAMES[name].parse().unwrap(), format!("m{machine}").parse().unwrap());
            let active = ["active", "failed", "activating", "inactive", "active", "active"][word];
            let (key, value) = match kind {
                0 => (model::unit_record_key(&unit), format!(r#"{{"hash":"h","options":{{"replicas":{number}}},"desired":"launched","generation":{number}}}"#)),
                1 => (model::placement_key(&unit), format!(r#"{{"machine":"{id}","generation":{number},"reason":"","since":"","request":{number}}}"#)),
                2 => (model::unit_assignment_key(&id, &unit), format!(r#"{{"hash":"h","desired":"launched","generation":{number},"request":{number},"earlier":5}}"#)),
                5 => (model::machine_info_key(&id), format!(r#"{{"id":"{id}","hostname":"{id}","boot_id":"b","agent_stopped":{}}}"#, word == 3)),
                6 => (format!("{REBOOT_DIR}/default/holders/{id}"), format!(
                    r#"{{"since":"2026-01-31T12:00:00Z","boot_id":"b","reason":"","drains":true,"phase":"{}"}}"#, ["waiting-for-lock", "draining", "back"][word % 3])),
                _ => (model::unit_state_key(&id, &unit), format!(
                    r#"{{"load":"loaded","active":"{active}","sub":"x","hash":"h","generation":{number},"request":{number},"finished":{}}}"#, word == 3)),
            };
            let value = match word {
                4 => None,
                5 => Some("nonsense".into()),
                _ => Some(value),
            };
            (key, value)
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn incremental_read_equals_a_full_read(changes in prop::collection::vec(some_change(), 1..60)) {
            let mut store = Store::new();
            for id in ["m1", "m2"] {
                let info = format!(r#"{{"id":"{id}","hostname":"{id}","boot_id":"b"}}"#);
                store.insert(model::machine_info_key(&id.parse().unwrap()), VersionedValue { value: info, modified_index: 1 });
            }
            let (mut kept, mut errors) = read(&store, ClusterState::read);
            for (key, value) in changes {
                match value {
                    Some(value) => drop(store.insert(key.clone(), VersionedValue { value, modified_index: 1 })),
                    None => drop(store.remove(&key)),
                }
                let at = match model::parse_machine_key(&key) {
                    Some((id, model::MachineKey::Unit(unit))) => Some((id, unit)),
                    _ => model::parse_assignment_key(&key),
                };
                let changed: ChangedUnits = match (at, model::parse_unit_key(&key)) {
                    (Some((id, unit)), _) => [(unit, BTreeSet::from([id]))].into(),
                    (None, Some(unit)) => [(unit, BTreeSet::new())].into(),
                    (None, None) => {
                        let units = read(&store, |entries| kept.reread_machines(entries));
                        units.into_iter().map(|unit| (unit, BTreeSet::new())).collect()
                    }
                };
                if changed.keys().any(UnitName::is_template) {
                    (kept, errors) = read(&store, ClusterState::read);
                    continue;
                }
                read(&store, |entries| kept.reread_units(entries, &changed, &mut errors));
                let (whole, reporting) = read(&store, ClusterState::read);
                prop_assert_eq!(&kept, &whole);
                prop_assert_eq!(&errors, &reporting);
            }
        }
    }
}
