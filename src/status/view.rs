//! Reads the state of units and machines from the store.

use std::collections::{BTreeMap, BTreeSet};

use crate::client::{Client, ClientError, Mirror};
use crate::cluster::EnrolledMachines;
use crate::ids::{MachineId, UnitName};
use crate::model::lookup::{self, KnownMachine};
use crate::model::records::adoption::{self, ADOPTED_UNITS_DIR, AdoptedUnit};
use crate::model::records::machine::{MachineInfo, MachineSettings, RefusedMachineRecord};
use crate::model::records::unit::{PartitionPolicy, PlacementRecord, UnitRecord, UnitState};
use crate::model::records::update::{self, UpdateProgress};
use crate::model::tree::{DirectoryTree, VersionedValue};
use crate::model::{
    self, ASSIGNMENTS_DIR, MACHINE_SETTINGS_DIR, MACHINES_DIR, MachineKey, PLACEMENTS_DIR,
    REFUSED_MACHINES_DIR, UNITS_DIR, replicas, timer_services,
};
use crate::schedule::UnitMirrors;
use crate::schedule::cluster::parse_records;

/// Snapshot of the cluster's units and machines.
#[derive(Debug, Default)]
pub struct ClusterView {
    pub units: BTreeMap<UnitName, UnitRecord>,
    /// Store index at which each unit's record was last modified, used for compare-and-swap. Replicas of a template are
    /// not listed, because they have no records of their own.
    pub unit_modified_indexes: BTreeMap<UnitName, u64>,
    /// Records of timers and their services, exactly as stored. The copies in `units` differ: [`timer_services`] adds
    /// constraints that place a timer and its service on the same machine.
    pub unlinked_records: BTreeMap<UnitName, UnitRecord>,
    /// Maps each service to the first loaded or started timer that starts it.
    pub timers_by_service: BTreeMap<UnitName, UnitName>,
    /// Locally installed units that the cluster observes but never starts, stops or moves.
    pub adopted: Vec<AdoptedUnit>,
    /// Placements chosen by the scheduler.
    pub placements: BTreeMap<UnitName, PlacementRecord>,
    /// Progress of each template's latest update.
    pub updates: BTreeMap<UnitName, UpdateProgress>,
    /// Machines that are currently registered in the cluster.
    pub machines: BTreeMap<MachineId, MachineInfo>,
    /// Machines that have joined the cluster but are currently offline, with their host names if known.
    pub absent_machines: BTreeMap<MachineId, Option<String>>,
    /// Settings of each machine, whether it is online or offline.
    pub settings: BTreeMap<MachineId, MachineSettings>,
    /// Unit states reported by the machines.
    pub states: BTreeMap<UnitName, BTreeMap<MachineId, UnitState>>,
    /// Number of active units on each machine.
    pub active_unit_counts: BTreeMap<MachineId, usize>,
    /// For each unit, the machines that it is assigned to. A machine stays listed until it confirms that it has removed
    /// the unit.
    pub assigned_machines: BTreeMap<UnitName, BTreeSet<MachineId>>,
    /// Machines that were refused because another machine already uses their machine ID, keyed by that ID.
    pub duplicate_machines: BTreeMap<MachineId, Vec<RefusedMachineRecord>>,
    /// Units whose unit record or placement record cannot be parsed, each with the error message.
    pub parse_errors: BTreeMap<UnitName, String>,
}

impl ClusterView {
    /// Loads a partial view: only unit records, online machines and unit states.
    pub async fn load_units(client: &Client) -> Result<Self, ClientError> {
        let (units, machines) =
            tokio::try_join!(client.read_tree(UNITS_DIR), client.read_tree(MACHINES_DIR))?;
        let none = DirectoryTree::default();
        Ok(Self::from_trees(&units, &none, &machines, &none, &none))
    }

    pub async fn load(client: &Client) -> Result<Self, ClientError> {
        let (units, schedule, machines, settings, assignments, duplicates, enrolled) = tokio::try_join!(
            client.read_tree(UNITS_DIR),
            client.read_tree(PLACEMENTS_DIR),
            client.read_tree(MACHINES_DIR),
            client.read_tree(MACHINE_SETTINGS_DIR),
            client.read_tree(ASSIGNMENTS_DIR),
            client.read_tree(REFUSED_MACHINES_DIR),
            EnrolledMachines::load(client)
        )?;
        let mut view = Self::from_trees(&units, &schedule, &machines, &settings, &assignments);
        view.add_unregistered_machines(&enrolled, &duplicates);
        Ok(view)
    }

    /// Builds a view from local copies of the store's directories. Returns `None` until all copies have loaded. The view
    /// omits offline machines and machines with duplicate IDs.
    pub fn from_mirrors(mirrors: &UnitMirrors, settings: &DirectoryTree) -> Option<Self> {
        let [units, schedule, machines, assignments] = mirrors.all().map(Mirror::lock);
        Some(Self::from_trees(
            units.tree()?,
            schedule.tree()?,
            machines.tree()?,
            settings,
            assignments.tree()?,
        ))
    }

    /// Adds two kinds of unregistered machines to the view: offline machines, and machines that were rejected because
    /// their machine ID is already in use.
    pub fn add_unregistered_machines(&mut self, enrolled: &EnrolledMachines, duplicates: &DirectoryTree) {
        let present = self.machines.keys().cloned().collect();
        let name = |id: &MachineId| self.machines.get(id).map(|info| info.hostname.clone());
        self.absent_machines = enrolled.absent_machines(&present, name);
        for (key, file) in &duplicates.files {
            if let (Some(id), Ok(note)) =
                (model::parse_refused_machine_key(key), serde_json::from_str(&file.value))
            {
                self.duplicate_machines.entry(id).or_default().push(note);
            }
        }
    }

    fn from_trees(
        units: &DirectoryTree,
        schedule: &DirectoryTree,
        machines: &DirectoryTree,
        settings: &DirectoryTree,
        assignments: &DirectoryTree,
    ) -> Self {
        let mut view =
            Self { adopted: adoption::adopted_units(&settings.files, &machines.files), ..Self::default() };
        parse_records(&units.files, &mut view.units, &mut view.parse_errors);
        replicas::expand_templates(&mut view.units);
        let index = |(key, file): (&String, &VersionedValue)| {
            Some((model::parse_unit_key(key)?, file.modified_index))
        };
        view.unit_modified_indexes = units.files.iter().filter_map(index).collect();
        parse_records(&schedule.files, &mut view.placements, &mut view.parse_errors);
        view.updates = update::parse_progress(&schedule.files);
        update::select_replica_versions(&mut view.units, &view.placements, &view.updates);
        view.unlinked_records = timer_services::colocate_with_timers(&mut view.units);
        view.timers_by_service = timer_services::timers_by_service(&view.units);
        for (key, file) in &machines.files {
            match model::parse_machine_key(key) {
                Some((id, MachineKey::Info)) => {
                    if let Ok(info) = serde_json::from_str(&file.value) {
                        view.machines.insert(id, info);
                    }
                }
                Some((id, MachineKey::Unit(unit))) => {
                    if let Ok(state) = serde_json::from_str::<UnitState>(&file.value) {
                        *view.active_unit_counts.entry(id.clone()).or_default() +=
                            usize::from(state.active.is_running());
                        view.states.entry(unit).or_default().insert(id, state);
                    }
                }
                None => {}
            }
        }
        for (key, file) in &settings.files {
            if let (Some(id), Ok(settings)) =
                (model::parse_machine_settings_key(key), serde_json::from_str(&file.value))
            {
                view.settings.insert(id, settings);
            }
        }
        for (id, unit) in assignments.files.keys().filter_map(|key| model::parse_assignment_key(key)) {
            view.assigned_machines.entry(unit).or_default().insert(id);
        }
        view
    }

    /// Returns a machine's display name: `hostname/short-id`.
    pub fn machine_name(&self, id: &MachineId) -> String {
        let present = self.machines.get(id).map(|info| &info.hostname);
        match present.or_else(|| self.absent_machines.get(id)?.as_ref()) {
            Some(hostname) => format!("{hostname}/{}", id.short()),
            None => id.short().into(),
        }
    }

    /// Returns the log line prefix of each online machine: its host name if that is unique, otherwise
    /// `hostname/short-id`.
    pub fn log_prefixes(&self) -> BTreeMap<MachineId, String> {
        let mut count: BTreeMap<&str, usize> = BTreeMap::new();
        for info in self.machines.values() {
            *count.entry(&info.hostname).or_default() += 1;
        }
        let name = |(id, info): (&MachineId, &MachineInfo)| {
            let is_unique = count[info.hostname.as_str()] == 1;
            (id.clone(), if is_unique { info.hostname.clone() } else { self.machine_name(id) })
        };
        self.machines.iter().map(name).collect()
    }

    /// Finds the online machine whose host name or ID matches `text`.
    ///
    /// # Errors
    /// Fails if the name is unknown or ambiguous, or if the machine is offline.
    pub fn find_machine(&self, text: &str) -> Result<MachineId, String> {
        let present = self
            .machines
            .iter()
            .map(|(id, info)| KnownMachine { id: id.clone(), hostname: Some(info.hostname.clone()) });
        let lookup_error = match lookup::find(&present.collect::<Vec<_>>(), text) {
            Ok(machine) => return Ok(machine.clone()),
            Err(lookup_error) => lookup_error.to_string(),
        };
        let absent = self
            .absent_machines
            .iter()
            .map(|(id, name)| KnownMachine { id: id.clone(), hostname: name.clone() });
        match lookup::find(&absent.collect::<Vec<_>>(), text) {
            Ok(id) => Err(format!("{} is absent", self.machine_name(id))),
            Err(_) => Err(lookup_error),
        }
    }

    /// Returns an error message if every machine that reports on the unit has rejected its name. A machine rejects a
    /// name that is reserved or clashes with a locally installed unit. Global units are not checked.
    pub fn name_conflict(&self, unit: &UnitName) -> Option<String> {
        let states = self.states.get(unit)?;
        let global = self.units.get(unit).is_some_and(|record| record.options.global);
        if global || states.values().any(|state| !state.is_name_refused()) {
            return None;
        }
        let (id, state) = states.iter().next()?;
        Some(self.rejection_text(id, state))
    }

    /// Formats a machine's reason for rejecting a unit.
    pub fn rejection_text(&self, id: &MachineId, state: &UnitState) -> String {
        if !state.is_name_refused() {
            return format!("refused by {}: {}", self.machine_name(id), state.error);
        }
        format!("unit name refused by {}: {}", self.machine_name(id), state.error)
    }

    /// Returns an offline machine to which the unit is still assigned, and which may therefore still run it.
    pub fn absent_assigned_machine(&self, unit: &UnitName) -> Option<&MachineId> {
        self.assigned_machines.get(unit)?.iter().find(|id| !self.machines.contains_key(*id))
    }

    /// Returns another machine that must stop the unit before machine `id` may start it. Applies only to units with
    /// `OnPartition=stop`.
    pub fn machine_blocking_start(&self, unit: &UnitName, id: &MachineId) -> Option<&MachineId> {
        let record = self.units.get(unit).filter(|record| record.on_partition == PartitionPolicy::Stop);
        record.and(self.assigned_machines.get(unit))?.iter().find(|other| *other != id)
    }

    /// Returns whether the unit has run to completion since it was last started or restarted.
    pub fn is_finished(&self, unit: &UnitName) -> bool {
        let generation = self.units.get(unit).map(|record| record.generation);
        generation.is_some()
            && self.placements.get(unit).is_some_and(|placement| placement.finished_generation == generation)
    }

    /// Returns a machine on which the unit is running, if any.
    pub fn machine_running_unit(&self, unit: &UnitName) -> Option<&MachineId> {
        let is_running = |(_, state): &(&MachineId, &UnitState)| state.active.is_running();
        self.states.get(unit)?.iter().find(is_running).map(|(id, _)| id)
    }

    pub fn adoptions_of<'a>(&'a self, unit: &'a UnitName) -> impl Iterator<Item = &'a AdoptedUnit> {
        self.adopted.iter().filter(move |adopted| adopted.unit == *unit)
    }

    pub fn placed_on(&self, unit: &UnitName) -> Option<&MachineId> {
        self.placements.get(unit)?.machine.as_ref()
    }
}

/// Watches the store and provides current [`ClusterView`] snapshots. The snapshots omit machine settings, offline
/// machines and machines with duplicate IDs.
pub struct LiveClusterView {
    units: UnitMirrors,
    adoptions: Mirror,
}

impl LiveClusterView {
    pub fn open(client: &Client) -> Self {
        Self { units: UnitMirrors::open(client), adoptions: Mirror::open(client, ADOPTED_UNITS_DIR) }
    }

    pub async fn changed(&mut self) {
        tokio::select! {
            () = self.units.changed() => {}
            () = self.adoptions.changed() => {}
        }
    }

    /// Returns the current snapshot, or `None` while the store has not been read.
    pub fn view(&self) -> Option<ClusterView> {
        // Do not wait for the adoption records: a role may lack permission to read them.
        ClusterView::from_mirrors(&self.units, &self.adoptions.read(DirectoryTree::clone).unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal(options: &str, states: &str) -> Option<String> {
        let record = format!(
            r#"{{"a.service":{{"hash":"h","options":{options},"desired":"launched","generation":3}}}}"#
        );
        let view = ClusterView {
            units: serde_json::from_str(&record).unwrap(),
            states: serde_json::from_str(&format!("{{\"a.service\":{states}}}")).unwrap(),
            ..ClusterView::default()
        };
        view.name_conflict(&"a.service".parse().unwrap())
    }

    #[test]
    fn name_conflict_is_final_only_without_another_candidate_machine() {
        let taken = r#""m1":{"load":"not-found","active":"inactive","sub":"dead","generation":1,"refused":true,"problem":"it is taken"}"#;
        let stopped = r#""m2":{"load":"loaded","active":"inactive","sub":"dead","generation":1}"#;
        assert_eq!(
            refusal("{}", &format!("{{{taken}}}")).as_deref(),
            Some("unit name refused by m1: it is taken")
        );
        assert_eq!(refusal("{}", &format!("{{{taken},{stopped}}}")), None);
        assert_eq!(refusal(r#"{"global":true}"#, &format!("{{{taken}}}")), None);
        assert_eq!(refusal("{}", "{}"), None);
    }
}
