//! Everything a decision is made from.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::de::DeserializeOwned;

use crate::ids::{MachineId, UnitName};
use crate::model::machine::{self, MachineInfo, MachineSettings};
use crate::model::reboot::{self, Holder, Phase};
use crate::model::tree::File;
use crate::model::unit::{AssignmentRecord, Desired, ScheduleRecord, UnitRecord, UnitState};
use crate::model::{self, MachineKey, replicas};

/// The cluster at one moment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Cluster {
    /// The machines that are present.
    pub machines: BTreeMap<MachineId, Machine>,
    /// What users want.
    pub units: BTreeMap<UnitName, UnitRecord>,
    /// Where units are placed now.
    pub schedule: BTreeMap<UnitName, ScheduleRecord>,
    /// Units whose record or placement cannot be read: they stay as they are.
    pub unreadable: BTreeSet<UnitName>,
    /// Where units run, whatever the schedule says.
    pub running: BTreeMap<UnitName, BTreeSet<MachineId>>,
    /// Where units are starting, or about to; for a service of the type `oneshot` that is all of its work.
    pub starting: BTreeSet<(UnitName, MachineId)>,
    /// The request that a unit has done with, by where that was: a service of the type `oneshot` that has ended successfully.
    pub finished: BTreeMap<UnitName, (MachineId, u64)>,
    /// Units that have failed where they are placed.
    pub failed: BTreeMap<UnitName, Failure>,
    /// Units that the machine of their placement refuses, with that machine and its reason.
    pub refused: BTreeMap<UnitName, (MachineId, String)>,
    /// Which machines have anything of a unit, running or not.
    pub reported: BTreeMap<UnitName, BTreeSet<MachineId>>,
    /// How long machines have been without a guard, as far as somebody has looked: those that have one are not in it.
    pub unguarded: BTreeMap<MachineId, Duration>,
    /// Machines that are away for a reboot, or about to be: not those that wait for their turn.
    pub rebooting: BTreeSet<MachineId>,
    /// Machines that hold a reboot lock, whoever has taken it for them; `None` while it is not known who reboots.
    pub locked: Option<BTreeSet<MachineId>>,
    /// What machines were told; `None` where that cannot be read.
    pub assignments: BTreeMap<MachineId, BTreeMap<UnitName, Option<AssignmentRecord>>>,
    /// Whether an absent machine may be taken for dead. False for a while after the store could not be reached:
    /// then it may well be that the machines could not reach it either.
    pub may_bury: bool,
}

/// A unit that has failed by its latest placement, or that nobody finds well there.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// Where it is placed.
    pub machine: MachineId,
    /// The placement's generation.
    pub generation: u64,
    /// Its heartbeat was lost.
    pub is_silent: bool,
    /// How long it was there before it failed, by two machines' clocks: a rough measure.
    pub lasted: Duration,
    /// For how long the engine has known.
    pub known: Duration,
}

/// A machine that is present.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Machine {
    /// For people: its host name.
    pub hostname: String,
    /// Its metadata, settings included.
    pub metadata: BTreeMap<String, String>,
    /// Where it is reached.
    pub addresses: Vec<String>,
    /// Takes no new units.
    pub cordon: bool,
    /// Nobody would start units there at the moment: its agent has ended, or does not know its units yet.
    pub agent_stopped: bool,
    /// It leaves the cluster: nothing stays.
    pub leaving: bool,
    /// Somebody wants to work on it: nothing stays.
    pub drained: bool,
    /// It is about to reboot: nothing stays.
    pub reboots: bool,
}

impl Cluster {
    /// Whether a unit has done what was asked of it last, and need not run any more.
    pub fn is_finished(&self, unit: &UnitName) -> bool {
        let (Some(record), Some(placement)) = (self.units.get(unit), self.schedule.get(unit)) else {
            return false;
        };
        // Noted, or to be noted.
        let says_so = self.finished.get(unit).is_some_and(|(machine, request)| {
            *request == record.generation && placement.machine.as_ref() == Some(machine)
        });
        says_so || placement.finished == Some(record.generation)
    }

    /// Returns whether `machine` has refused or failed the unit's current request.
    pub fn has_failed_on(&self, unit: &UnitName, machine: &MachineId) -> bool {
        let known = self.units.get(unit).zip(self.schedule.get(unit));
        known.is_some_and(|(record, placement)| placement.failures.has(record.generation, machine))
    }

    /// The units that are to be placed somewhere, or everywhere if they are global.
    pub fn wanted(&self) -> impl Iterator<Item = (&UnitName, &UnitRecord)> {
        self.units.iter().filter(|(name, record)| {
            record.desired > Desired::Inactive && !name.is_template() && !self.unreadable.contains(*name)
        })
    }
}

/// The files of the store that a decision is made from, by key.
#[derive(Clone, Copy, Debug)]
pub struct Trees<'a> {
    /// Below `/muster/units`.
    pub units: &'a BTreeMap<String, File>,
    /// Below `/muster/schedule`.
    pub schedule: &'a BTreeMap<String, File>,
    /// Below `/muster/machines`.
    pub machines: &'a BTreeMap<String, File>,
    /// Below `/muster/settings`.
    pub settings: &'a BTreeMap<String, File>,
    /// Below `/muster/assignments`.
    pub assignments: &'a BTreeMap<String, File>,
    /// Below `/muster/reboot`.
    pub reboots: &'a BTreeMap<String, File>,
}

impl Cluster {
    /// Reads the cluster, and says which units have records that cannot be read. A key whose last part is no unit's
    /// name is none of ours. A machine counts as present once it has said who it is.
    pub fn read(trees: &Trees<'_>) -> (Self, BTreeMap<UnitName, String>) {
        let mut cluster = Self::default();
        cluster.read_machines(trees);
        let complaints = cluster.read_units(trees);
        (cluster, complaints)
    }

    /// Reads what there is to be known of machines by themselves.
    fn read_machines(&mut self, trees: &Trees<'_>) {
        for (key, file) in trees.machines {
            if let Some((id, MachineKey::Info)) = model::machine_key(key)
                && let Ok(info) = serde_json::from_str::<MachineInfo>(&file.value)
            {
                let settings = trees.settings.get(&model::settings(&id));
                // Invalid settings may have been meant as a cordon or a drain.
                let cordoned = |_| MachineSettings { cordon: true, ..MachineSettings::default() };
                let settings =
                    settings.map(|file| serde_json::from_str(&file.value).unwrap_or_else(cordoned));
                self.machines.insert(id, Machine::new(&info, &settings.unwrap_or_default()));
            }
        }
        for (key, file) in trees.reboots {
            let Some(id) = reboot::holder_key(key) else { continue };
            let holder = serde_json::from_str::<Holder>(&file.value).ok();
            if let Some(machine) = self.machines.get_mut(&id) {
                machine.reboots |= holder.as_ref().is_some_and(Holder::empties);
            }
            if holder.is_none_or(|holder| holder.phase >= Phase::Draining) {
                self.rebooting.insert(id);
            }
        }
    }

    /// Reads everything else: each unit's part follows from that unit's files, its template's record and the machines.
    pub(super) fn read_units(&mut self, trees: &Trees<'_>) -> BTreeMap<UnitName, String> {
        let mut complaints = BTreeMap::new();
        records(trees.units, &mut self.units, &mut complaints);
        records(trees.schedule, &mut self.schedule, &mut complaints);
        self.unreadable = complaints.keys().cloned().collect();
        replicas::add(&mut self.units);
        self.spare_lost_replicas();
        for (key, file) in trees.machines {
            if let Some((id, MachineKey::Unit(unit))) = model::machine_key(key) {
                self.reported.entry(unit.clone()).or_default().insert(id.clone());
                if let Ok(state) = serde_json::from_str::<UnitState>(&file.value) {
                    self.note(unit, id, &state);
                }
            }
        }
        // A machine that was just told of a unit may be at it, and not have said so yet.
        for (unit, placement) in &self.schedule {
            let Some(id) = &placement.machine else { continue };
            let says_nothing = self.reported.get(unit).is_none_or(|machines| !machines.contains(id));
            if says_nothing && self.machines.get(id).is_some_and(|machine| !machine.agent_stopped) {
                self.starting.insert((unit.clone(), id.clone()));
            }
        }
        for (key, file) in trees.assignments {
            if let Some((id, unit)) = model::assignment_key(key) {
                let record = serde_json::from_str(&file.value).ok();
                let record = record.map(|record| settled(trees.machines, &id, &unit, record));
                self.assignments.entry(id).or_default().insert(unit, record);
            }
        }
        complaints
    }

    /// Notes how a unit is on a machine.
    fn note(&mut self, unit: UnitName, id: MachineId, state: &UnitState) {
        let asked = self.units.get(&unit).map_or(0, |record| record.generation);
        if state.active == "activating" || state.request < asked && state.problem.is_empty() {
            self.starting.insert((unit.clone(), id.clone()));
        }
        let is_latest = self.is_latest(&unit, &id, state);
        match state.active.as_str() {
            _ if state.refused && is_latest => drop(self.refused.insert(unit, (id, state.problem.clone()))),
            _ if state.lost.is_some() && is_latest => self.fail(unit, id, state),
            "active" | "reloading" | "activating" => {
                self.running.entry(unit).or_default().insert(id);
            }
            "failed" if is_latest => self.fail(unit, id, state),
            // By an earlier placement it has ended before it was started again.
            _ if state.finished && is_latest => {
                self.finished.insert(unit, (id, state.request));
            }
            _ => {}
        }
    }

    /// What a template stands for that cannot be read is left alone with it.
    fn spare_lost_replicas(&mut self) {
        let is_lost = |unit: &&UnitName| {
            let template = unit.template().filter(|_| !self.units.contains_key(*unit));
            template.is_some_and(|template| self.unreadable.contains(&template))
        };
        let replicas: Vec<UnitName> = self.schedule.keys().filter(is_lost).cloned().collect();
        self.unreadable.extend(replicas);
    }

    /// Whether what a machine says of a unit is about its latest placement, there, and the latest request.
    fn is_latest(&self, unit: &UnitName, machine: &MachineId, state: &UnitState) -> bool {
        let (Some(record), Some(placement)) = (self.units.get(unit), self.schedule.get(unit)) else {
            return false;
        };
        placement.machine.as_ref() == Some(machine)
            && (state.generation, state.request) == (placement.generation, record.generation)
    }

    /// Notes a unit's failure, which is of the latest placement and request.
    fn fail(&mut self, unit: UnitName, machine: MachineId, state: &UnitState) {
        let Some(placement) = self.schedule.get(&unit) else { return };
        let generation = placement.generation;
        let seconds = |time: &str| time.parse::<jiff::Timestamp>().ok().map(jiff::Timestamp::as_second);
        let ended = state.lost.map(|lost| jiff::Timestamp::from(lost).as_second()).or(seconds(&state.since));
        let lasted = ended.zip(seconds(&placement.since)).map(|(end, start)| end - start);
        let lasted = Duration::from_secs(lasted.and_then(|time| time.try_into().ok()).unwrap_or_default());
        let is_silent = state.lost.is_some();
        self.failed.insert(unit, Failure { machine, generation, is_silent, lasted, known: Duration::ZERO });
    }
}

/// What a machine was told of a unit, without what it was told before if it has acted on this.
fn settled(
    machines: &BTreeMap<String, File>,
    id: &MachineId,
    unit: &UnitName,
    told: AssignmentRecord,
) -> AssignmentRecord {
    if told.earlier.is_none() {
        return told;
    }
    let state = machines.get(&model::machine_unit(id, unit));
    let state = state.and_then(|file| serde_json::from_str::<UnitState>(&file.value).ok());
    let earlier = told.earlier.filter(|_| !state.is_some_and(|state| told.is_done(&state)));
    AssignmentRecord { earlier, ..told }
}

impl Machine {
    /// A machine as it describes itself, under what users set on it.
    pub fn new(info: &MachineInfo, settings: &MachineSettings) -> Self {
        Self {
            hostname: info.hostname.clone(),
            metadata: machine::metadata(info, settings),
            addresses: info.addresses.clone(),
            cordon: settings.cordon,
            agent_stopped: info.agent_stopped || info.registering,
            leaving: info.leaving,
            drained: settings.drain,
            reboots: false,
        }
    }
}

fn records<T: DeserializeOwned>(
    files: &BTreeMap<String, File>,
    into: &mut BTreeMap<UnitName, T>,
    complaints: &mut BTreeMap<UnitName, String>,
) {
    for (key, file) in files {
        let Some(unit) = model::unit_key(key) else { continue };
        match serde_json::from_str(&file.value) {
            Ok(record) => {
                into.insert(unit, record);
            }
            Err(error) => {
                complaints.insert(unit, format!("{key} cannot be read: {error}"));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn files(list: &[(&str, &str)]) -> BTreeMap<String, File> {
        let file = |value: &str| File { value: value.into(), modified_index: 1 };
        list.iter().map(|(key, value)| (key.to_string(), file(value))).collect()
    }

    #[test]
    fn a_machine_whose_agent_does_not_know_its_units_yet_or_has_ended_gets_no_new_ones() {
        for (word, stopped) in
            [("", false), (r#","registering":true"#, true), (r#","agent_stopped":true"#, true)]
        {
            let text = format!(r#"{{"id":"m1","hostname":"one","boot_id":"b"{word}}}"#);
            let machine = Machine::new(&serde_json::from_str(&text).unwrap(), &MachineSettings::default());
            assert_eq!(machine.agent_stopped, stopped, "{text}");
        }
    }

    /// The cluster by what the store has, all of its folders in one list.
    fn read(store: &[(&str, &str)]) -> (Cluster, BTreeMap<UnitName, String>) {
        let below = |folder: &str| {
            files(&store.iter().filter(|(key, _)| key.starts_with(folder)).copied().collect::<Vec<_>>())
        };
        let (units, schedule, machines) =
            (below(model::UNITS), below(model::SCHEDULE), below(model::MACHINES));
        let (settings, assignments, reboots) =
            (below(model::SETTINGS), below(model::ASSIGNMENTS), below(model::REBOOT));
        Cluster::read(&Trees {
            units: &units,
            schedule: &schedule,
            machines: &machines,
            settings: &settings,
            assignments: &assignments,
            reboots: &reboots,
        })
    }

    #[test]
    fn a_machine_that_is_about_to_reboot_keeps_nothing_until_it_is_back() {
        for (phase, drains, empties) in [
            ("draining", true, true),
            ("leaving", true, true),
            ("back", true, false),
            ("waiting-for-lock", false, false),
            ("draining", false, false),
        ] {
            let holder = format!(
                r#"{{"since":"2026-01-31T12:00:00Z","boot_id":"b","reason":"r","phase":"{phase}","drains":{drains}}}"#
            );
            let (cluster, _) = read(&[
                ("/muster/machines/m1/info", r#"{"id":"m1","hostname":"one","boot_id":"b"}"#),
                ("/muster/reboot/default/holders/m1", &holder),
            ]);
            assert_eq!(cluster.machines.values().next().unwrap().reboots, empties, "{phase} {drains}");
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
                (
                    "/muster/units/a.service",
                    r#"{"hash":"x","options":{},"desired":"launched","generation":1}"#,
                ),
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
    fn what_a_machine_was_told_before_matters_until_it_has_acted_on_the_latest() {
        let told =
            r#"{"hash":"new","desired":"launched","generation":7,"request":3,"stop_within":4,"earlier":160}"#;
        for (hash, request, bound) in [("old", 2, 160), ("new", 2, 160), ("new", 3, 4)] {
            let state = format!(
                r#"{{"load":"loaded","active":"active","sub":"running","hash":"{hash}","generation":7,"request":{request}}}"#
            );
            let (cluster, _) = read(&[
                ("/muster/assignments/m1/a.service", told),
                ("/muster/machines/m1/units/a.service", &state),
            ]);
            let told = cluster.assignments.values().flat_map(BTreeMap::values).flatten().next().unwrap();
            assert_eq!(told.bound(), Some(bound), "{hash} {request}");
        }
    }

    #[test]
    fn replicas_are_units_until_their_template_cannot_be_read() {
        let template = r#"{"hash":"x","options":{"replicas":2},"desired":"launched","generation":4}"#;
        let placed = r#"{"machine":"m1","generation":7,"reason":"","since":"","request":4}"#;
        let with = |template: &str| {
            read(&[("/muster/units/web@.service", template), ("/muster/schedule/web@2.service", placed)]).0
        };
        let all = with(template);
        let wanted: Vec<&str> = all.wanted().map(|(unit, _)| unit.as_str()).collect();
        assert_eq!(wanted, ["web@1.service", "web@2.service"]);
        let broken = with("nonsense");
        assert!(broken.unreadable.contains(&"web@2.service".parse().unwrap()), "{:?}", broken.unreadable);
    }

    #[test]
    fn records_are_read_and_broken_ones_are_named_without_harm_to_others() {
        let (cluster, complaints) = read(&[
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
        assert_eq!(complaints.keys().collect::<Vec<_>>(), [&unit("a.service"), &unit("b.service")]);
        assert!(complaints[&unit("b.service")].starts_with("/muster/units/b.service cannot be read"));
        assert_eq!(cluster.units.len(), 1);
        let m1: MachineId = "m1".parse().unwrap();
        assert_eq!(cluster.machines.keys().collect::<Vec<_>>(), [&m1]);
        assert!(cluster.machines[&m1].cordon);
        assert_eq!(cluster.running, BTreeMap::from([(unit("a.service"), BTreeSet::from([m1.clone()]))]));
        assert_eq!(cluster.reported[&unit("a.service")].len(), 2);
        assert_eq!(cluster.assignments[&m1][&unit("a.service")], None);
    }

    #[test]
    fn a_machine_with_invalid_settings_counts_as_cordoned() {
        let info = ("/muster/machines/m1/info", r#"{"id":"m1","hostname":"one","boot_id":"b"}"#);
        let is_cordoned = |store: &[(&str, &str)]| read(store).0.machines.values().next().unwrap().cordon;
        assert!(!is_cordoned(&[info]));
        assert!(is_cordoned(&[info, ("/muster/settings/m1", r#"{"cordon":tru"#)]));
    }
}
