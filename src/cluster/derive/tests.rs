use std::collections::BTreeMap;

use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use serde::de::DeserializeOwned;

use crate::random_writes::{apply_writes, some_batches};
use muster_model::records::machine::MachineSettings;
use muster_model::records::unit::AssignmentRecord;
use muster_model::records::{reboot, update};
use muster_model::tree::VersionedValue;
use muster_model::{self as model, MachineKey, replicas};

use super::*;
use crate::secret_access::SecretRecords;

#[test]
fn registering_agent_counts_as_stopped() {
    for (word, stopped) in [("", false), (r#","registering":true"#, true), (r#","agent_stopped":true"#, true)]
    {
        let text = format!(r#"{{"id":"m1","hostname":"one","boot_id":"b"{word}}}"#);
        let machine = MachineState::new(
            &serde_json::from_str(&text).unwrap(),
            &MachineSettings::default(),
            &SecretRecords::default(),
        );
        assert_eq!(machine.agent_stopped, stopped, "{text}");
        assert_eq!(machine.is_registering, word.contains("registering"), "{text}");
    }
}

/// Parses a cluster from a flat list of keys and values.
fn read(store: &[(&str, &str)]) -> (ClusterView, BTreeMap<UnitName, String>) {
    let snapshot = Snapshot::from_values(store.iter().copied());
    let errors = snapshot
        .units
        .names()
        .filter_map(|unit| Some((unit.clone(), snapshot.unit_error(unit)?.to_string())));
    let errors = errors.collect();
    (ClusterView::new(snapshot), errors)
}

#[test]
fn reboot_drains_a_machine_only_while_draining_or_leaving() {
    for (phase, drains, empties) in [
        ("draining", true, true),
        ("leaving", true, true),
        ("back", true, false),
        ("waiting-for-lock", false, false),
        ("draining", false, false),
    ] {
        let record = format!(
            r#"{{"since":"2026-01-31T12:00:00Z","boot_id":"b","reason":"r","phase":"{phase}","drains":{drains}}}"#
        );
        let (cluster, _) = read(&[
            ("/muster/machines/m1/info", r#"{"id":"m1","hostname":"one","boot_id":"b"}"#),
            ("/muster/reboot/default/holders/m1", &record),
        ]);
        assert_eq!(cluster.machines.values().next().unwrap().will_reboot, empties, "{phase} {drains}");
        assert_eq!(cluster.rebooting.len(), usize::from(phase != "waiting-for-lock"), "{phase}");
    }
}

#[test]
fn work_is_finished_only_by_the_latest_placement() {
    for (generation, finished) in [(6, 0), (7, 1)] {
        let state = format!(
            r#"{{"load":"loaded","active":"inactive","sub":"dead","generation":{generation},"request":1,"finished":true}}"#
        );
        let (cluster, _) = read(&[
            ("/muster/units/a.service", r#"{"hash":"x","options":{},"desired":"launched","generation":1}"#),
            (
                "/muster/schedule/a.service",
                r#"{"machine":"m1","generation":7,"reason":"","since":"","request":1}"#,
            ),
            ("/muster/machines/m1/units/a.service", &state),
        ]);
        assert_eq!(cluster.finished.len(), finished, "{generation}");
    }
}

#[test]
fn earlier_stop_deadline_applies_until_the_update_is_handled() {
    let assignment =
        r#"{"hash":"new","desired":"launched","generation":7,"request":3,"stop_within":4,"earlier":160}"#;
    for (hash, request, bound) in [("old", 2, 160), ("new", 2, 160), ("new", 3, 4)] {
        let state = format!(
            r#"{{"load":"loaded","active":"active","sub":"running","hash":"{hash}","generation":7,"request":{request}}}"#
        );
        let (cluster, _) = read(&[
            ("/muster/assignments/m1/a.service", assignment),
            ("/muster/machines/m1/units/a.service", &state),
        ]);
        let assignment = cluster.assignments.values().flat_map(BTreeMap::values).flatten().next().unwrap();
        assert_eq!(assignment.max_stop_seconds(), Some(bound), "{hash} {request}");
    }
}

#[test]
fn unreadable_template_makes_its_replicas_unreadable() {
    let template = r#"{"hash":"x","options":{"replicas":2},"desired":"launched","generation":4}"#;
    let placed = r#"{"machine":"m1","generation":7,"reason":"","since":"","request":4}"#;
    let with = |template: &str| {
        read(&[("/muster/units/web@.service", template), ("/muster/schedule/web@2.service", placed)]).0
    };
    let all = with(template);
    let wanted: Vec<&str> = all.units_to_schedule().map(|(unit, _)| unit.as_str()).collect();
    assert_eq!(wanted, ["web@1.service", "web@2.service"]);
    let broken = with("nonsense");
    assert!(
        broken.unreadable_units.contains(&"web@2.service".parse().unwrap()),
        "{:?}",
        broken.unreadable_units
    );
}

#[test]
fn invalid_records_are_reported_and_valid_ones_kept() {
    let (cluster, errors) = read(&[
        ("/muster/units/a.service", r#"{"hash":"x","options":{},"desired":"launched","generation":1}"#),
        ("/muster/units/b.service", "nonsense"),
        ("/muster/units/readme", "no unit"),
        ("/muster/schedule/a.service", "{}"),
        ("/muster/machines/m1/info", r#"{"id":"m1","hostname":"one","boot_id":"b"}"#),
        (
            "/muster/machines/m1/units/a.service",
            r#"{"load":"loaded","active":"active","sub":"running","generation":1}"#,
        ),
        (
            "/muster/machines/m2/units/a.service",
            r#"{"load":"loaded","active":"failed","sub":"failed","generation":1}"#,
        ),
        ("/muster/settings/m1", r#"{"cordon":true}"#),
        ("/muster/assignments/m1/a.service", "nonsense"),
    ]);
    let unit = |name: &str| name.parse::<UnitName>().unwrap();
    assert_eq!(errors.keys().collect::<Vec<_>>(), [&unit("a.service"), &unit("b.service")]);
    assert!(errors[&unit("b.service")].starts_with("cannot parse /muster/units/b.service"));
    assert_eq!(cluster.units.len(), 1);
    let m1: MachineId = "m1".parse().unwrap();
    assert_eq!(cluster.machines.keys().collect::<Vec<_>>(), [&m1]);
    assert!(cluster.machines[&m1].cordon);
    assert_eq!(cluster.running, BTreeMap::from([(unit("a.service"), BTreeSet::from([m1.clone()]))]));
    assert_eq!(cluster.reported_by[&unit("a.service")].len(), 2);
    assert_eq!(cluster.assignments[&m1][&unit("a.service")], None);
}

#[test]
fn a_replica_keeps_the_link_to_its_timer_when_versions_are_selected_again() {
    let (mut cluster, _) = read(&[
        (
            "/muster/units/web@.service",
            r#"{"hash":"h","options":{"replicas":2},"desired":"launched","generation":1,"update":{"id":1}}"#,
        ),
        (
            "/muster/units/poke.timer",
            r#"{"hash":"h","options":{"machine_id":"m1","job":{"service":"web@1.service"}},"desired":"launched","generation":1}"#,
        ),
    ]);
    let parsed = cluster.clone();
    assert_eq!(parsed.units[&"web@1.service".parse::<UnitName>().unwrap()].options.machine_of.len(), 1);
    cluster.expand_units();
    assert_eq!(cluster.units, parsed.units);
}

#[test]
fn a_machine_with_invalid_settings_counts_as_cordoned() {
    let info = ("/muster/machines/m1/info", r#"{"id":"m1","hostname":"one","boot_id":"b"}"#);
    let is_cordoned = |store: &[(&str, &str)]| read(store).0.machines.values().next().unwrap().cordon;
    assert!(!is_cordoned(&[info]));
    assert!(is_cordoned(&[info, ("/muster/settings/m1", r#"{"cordon":tru"#)]));
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn derived_state_equals_a_parse_of_all_keys(batches in some_batches()) {
        let (mut files, mut kept) = (BTreeMap::new(), ClusterView::default());
        for batch in batches {
            let changes = apply_writes(&batch, &mut files, Arc::make_mut(&mut kept.snapshot));
            kept.refresh(&changes);
            let (snapshot, new) = (&*kept.snapshot, ClusterView::new(kept.snapshot.clone()));
            let ClusterView { timers_by_service, absent_machines, settings, adopted, .. } = new.clone();
            let mut expected = ClusterView { timers_by_service, absent_machines, settings, adopted, ..parse_all_keys(&files) };
            let all = expected.reported_by.keys().chain(expected.placements.keys()).cloned().collect();
            expected.refresh_copies(snapshot, &all, &BTreeSet::new(), &snapshot.as_changes());
            let derived = |view: &ClusterView| format!("{:?}", ClusterView { snapshot: Arc::default(), ..view.clone() });
            prop_assert_eq!(derived(&kept), derived(&expected));
            prop_assert_eq!(derived(&new), derived(&expected));
            prop_assert!(files.iter().map(|(key, file)| (key, &file.modified_index)).eq(&snapshot.indexes));
        }
    }
}

fn parse_all_keys(files: &BTreeMap<String, VersionedValue>) -> ClusterView {
    let below = |name| {
        let mut files = files.clone();
        files.retain(|key, _| key.split('/').nth(2) == Some(name));
        files
    };
    let [units, placements, machines, settings, assignments, reboots] =
        &["units", "schedule", "machines", "settings", "assignments", "reboot"].map(below);
    ClusterView::read(&RawClusterEntries { units, placements, machines, settings, assignments, reboots }).0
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

impl ClusterView {
    fn read(entries: &RawClusterEntries<'_>) -> (Self, BTreeMap<UnitName, String>) {
        let mut cluster = Self::default();
        cluster.read_machines(entries);
        let errors = cluster.read_units(entries);
        timer_services::colocate_with_timers(&mut cluster.units);
        muster_model::groups::link_units(&mut cluster.units);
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
