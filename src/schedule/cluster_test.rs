//! Compares the cluster state that follows a snapshot's changes with a reference that parses all keys each time.

use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use serde::de::DeserializeOwned;

use muster_cluster::random_test::{apply_writes, some_batches};
use muster_model::records::reboot;
use muster_model::tree::VersionedValue;
use muster_model::{self as model, MachineKey, replicas, timer_services};

use super::*;

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn derived_state_equals_a_parse_of_all_keys(batches in some_batches()) {
        let (mut files, mut snapshot, mut kept) = (BTreeMap::new(), Snapshot::default(), ClusterState::default());
        for batch in batches {
            let changes = apply_writes(&batch, &mut files, &mut snapshot);
            kept.refresh(&snapshot, &changes);
            let mut expected = ClusterState { adopted: snapshot.adopted_units(), ..parse_all_keys(&files) };
            let all = expected.reported_by.keys().chain(expected.placements.keys()).cloned().collect();
            expected.refresh_copies(&snapshot, &all, &BTreeSet::new(), &snapshot.as_changes());
            prop_assert_eq!(&kept, &expected);
            prop_assert_eq!(&ClusterState::new(&snapshot), &expected);
            prop_assert!(files.iter().map(|(key, file)| (key, &file.modified_index)).eq(&snapshot.indexes));
        }
    }
}

fn parse_all_keys(files: &BTreeMap<String, VersionedValue>) -> ClusterState {
    let below = |name| {
        let mut files = files.clone();
        files.retain(|key, _| key.split('/').nth(2) == Some(name));
        files
    };
    let [units, placements, machines, settings, assignments, reboots] =
        &["units", "schedule", "machines", "settings", "assignments", "reboot"].map(below);
    ClusterState::read(&RawClusterEntries { units, placements, machines, settings, assignments, reboots }).0
}

#[derive(Clone, Copy, Debug)]
struct RawClusterEntries<'a> {
    units: &'a BTreeMap<String, VersionedValue>,
    placements: &'a BTreeMap<String, VersionedValue>,
    machines: &'a BTreeMap<String, VersionedValue>,
    settings: &'a BTreeMap<String, VersionedValue>,
    assignments: &'a BTreeMap<String, VersionedValue>,
    reboots: &'a BTreeMap<String, VersionedValue>,
}

impl ClusterState {
    fn read(entries: &RawClusterEntries<'_>) -> (Self, BTreeMap<UnitName, String>) {
        let mut cluster = Self::default();
        cluster.read_machines(entries);
        let errors = cluster.read_units(entries);
        timer_services::colocate_with_timers(&mut cluster.units);
        (cluster, errors)
    }

    fn read_machines(&mut self, entries: &RawClusterEntries<'_>) {
        for key in entries.machines.keys() {
            if let Some((id, MachineKey::Info)) = model::parse_machine_key(key)
                && let Some(machine) = MachineState::read(entries, &id)
            {
                self.machines.insert(id, machine);
            }
        }
        for (key, file) in entries.reboots {
            let Some(RebootingMachine { id, evicts_units, will_shut_down }) =
                RebootingMachine::parse(key, file)
            else {
                continue;
            };
            if let Some(machine) = self.machines.get_mut(&id) {
                machine.will_reboot |= evicts_units;
                machine.will_shut_down |= will_shut_down;
            }
            self.rebooting.insert(id);
        }
    }

    fn read_units(&mut self, entries: &RawClusterEntries<'_>) -> BTreeMap<UnitName, String> {
        let mut errors = BTreeMap::new();
        parse_records(entries.units, &mut self.units, &mut errors);
        parse_records(entries.placements, &mut self.placements, &mut errors);
        self.unreadable_units = errors.keys().cloned().collect();
        self.updates = entries
            .placements
            .iter()
            .filter_map(|(key, file)| {
                Some((update::parse_progress_key(key)?, serde_json::from_str(&file.value).ok()?))
            })
            .collect();
        replicas::expand_templates(&mut self.units);
        update::select_replica_versions(&mut self.units, &self.placements, &self.updates);
        self.mark_unreadable_replicas();
        for (key, file) in entries.machines {
            if let Some((id, MachineKey::Unit(unit))) = model::parse_machine_key(key) {
                self.reported_by.entry(unit.clone()).or_default().insert(id.clone());
                if let Ok(state) = serde_json::from_str::<UnitState>(&file.value) {
                    self.record_unit_state(unit, id, &state);
                }
            }
        }
        for (unit, placement) in &self.placements {
            let Some(id) = &placement.machine else { continue };
            let is_unreported = self.reported_by.get(unit).is_none_or(|machines| !machines.contains(id));
            let is_mid_run = placement.job.as_ref().is_some_and(|job| job.current.is_some());
            if is_mid_run
                || is_unreported && self.machines.get(id).is_some_and(|machine| !machine.agent_stopped)
            {
                self.starting.insert((unit.clone(), id.clone()));
            }
        }
        for (key, file) in entries.assignments {
            if let Some((id, unit)) = model::parse_assignment_key(key) {
                let record = serde_json::from_str(&file.value).ok();
                let record =
                    record.map(|record| clear_previous_stop_time(entries.machines, &id, &unit, record));
                self.assignments.entry(id).or_default().insert(unit, record);
            }
        }
        errors
    }

    fn mark_unreadable_replicas(&mut self) {
        let has_bad_template = |unit: &&UnitName| {
            let template = unit.template().filter(|_| !self.units.contains_key(*unit));
            template.is_some_and(|template| self.unreadable_units.contains(&template))
        };
        let replicas: Vec<UnitName> = self.placements.keys().filter(has_bad_template).cloned().collect();
        self.unreadable_units.extend(replicas);
    }
}

fn clear_previous_stop_time(
    machines: &BTreeMap<String, VersionedValue>,
    id: &MachineId,
    unit: &UnitName,
    assignment: AssignmentRecord,
) -> AssignmentRecord {
    if assignment.previous_stop_seconds.is_none() {
        return assignment;
    }
    let state = machines.get(&model::unit_state_key(id, unit));
    let state = state.and_then(|file| serde_json::from_str::<UnitState>(&file.value).ok());
    let previous_stop_seconds = assignment
        .previous_stop_seconds
        .filter(|_| !state.is_some_and(|state| assignment.is_confirmed_by(&state)));
    AssignmentRecord { previous_stop_seconds, ..assignment }
}

#[derive(Debug, PartialEq, Eq)]
struct RebootingMachine {
    id: MachineId,
    evicts_units: bool,
    will_shut_down: bool,
}

impl RebootingMachine {
    fn parse(key: &str, file: &VersionedValue) -> Option<Self> {
        let id = reboot::parse_reboot_record_key(key)?;
        let record = serde_json::from_str::<RebootRecord>(&file.value).ok();
        let evicts_units = record.as_ref().is_some_and(RebootRecord::evicts_units);
        let will_shut_down = record
            .as_ref()
            .is_some_and(|it| matches!(it.phase, RebootPhase::Draining | RebootPhase::Leaving));
        record.is_none_or(|record| record.phase >= RebootPhase::Draining).then_some(Self {
            id,
            evicts_units,
            will_shut_down,
        })
    }
}

impl MachineState {
    fn read(entries: &RawClusterEntries<'_>, id: &MachineId) -> Option<Self> {
        let info = serde_json::from_str(&entries.machines.get(&model::machine_info_key(id))?.value).ok()?;
        let settings = entries.settings.get(&model::machine_settings_key(id));
        let cordoned = |_| MachineSettings { cordon: true, ..MachineSettings::default() };
        let settings = settings.map(|file| serde_json::from_str(&file.value).unwrap_or_else(cordoned));
        Some(Self::new(&info, &settings.unwrap_or_default(), &Default::default()))
    }
}

fn parse_records<T: DeserializeOwned>(
    files: &BTreeMap<String, VersionedValue>,
    into: &mut BTreeMap<UnitName, T>,
    errors: &mut BTreeMap<UnitName, String>,
) {
    for (key, file) in files {
        let Some(unit) = model::parse_unit_key(key) else { continue };
        match serde_json::from_str(&file.value) {
            Ok(record) => {
                into.insert(unit, record);
            }
            Err(error) => {
                errors.insert(unit, format!("cannot parse {key}: {error}"));
            }
        }
    }
}
