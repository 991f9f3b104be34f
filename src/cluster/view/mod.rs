//! The state of units and machines as `ops` and `status` look it up, derived from a [`Snapshot`].
//!
//! The modules derive one aspect each: of a unit's conditions, job, placement, secrets or update.

pub mod conditions;
pub mod job_status;
pub mod placement_notes;
pub mod secrets;
pub mod update_status;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tokio::time::{Instant, timeout_at};

use muster_base::ids::{MachineId, UnitName};
use muster_base::util::collect::CollectMap;
use muster_client::{Client, ClientError};
use muster_model::homes::transfer::REPORTS_DIR;
use muster_model::lookup::{self, KnownMachine};
use muster_model::records::adoption::{ADOPTED_UNITS_DIR, AdoptedUnit};
use muster_model::records::budget::BUDGETS_DIR;
use muster_model::records::certificate::ADMISSIONS_DIR;
use muster_model::records::expectation::EXPECTED_DIR;
use muster_model::records::machine::{MachineInfo, MachineSettings, RefusedMachineRecord};
use muster_model::records::notify::NOTIFY_DIR;
use muster_model::records::unit::{
    DesiredUnitState, PartitionPolicy, PlacementRecord, UnitRecord, UnitState,
};
use muster_model::records::update::UpdateProgress;
use muster_model::{
    ASSIGNMENTS_DIR, CERTIFICATES_DIR, HEARTBEATS_DIR, MACHINE_SETTINGS_DIR, MACHINES_DIR, PLACEMENTS_DIR,
    REBOOT_DIR, REFUSED_MACHINES_DIR, REVOCATIONS_DIR, UNITS_DIR, timer_services,
};

use crate::{Changes, Directories, EnrolledMachines, Mirrors, Snapshot, SnapshotFeed, set_entry};

/// Every directory whose records count for the cluster's health. The results of runs and the package lists of patch
/// rollouts are too large to read for every status.
pub const ALL_RECORDS: Directories<'static> = Directories {
    required: &[UNITS_DIR, PLACEMENTS_DIR, MACHINES_DIR, ASSIGNMENTS_DIR, MACHINE_SETTINGS_DIR],
    optional: &[
        REFUSED_MACHINES_DIR,
        CERTIFICATES_DIR,
        BUDGETS_DIR,
        REBOOT_DIR,
        HEARTBEATS_DIR,
        EXPECTED_DIR,
        NOTIFY_DIR,
        REPORTS_DIR,
    ],
};

/// The cluster's units and machines. Invalid records are only in `snapshot` and `parse_errors`.
#[derive(Clone, Debug, Default)]
pub struct ClusterView {
    /// The records as stored, from which all other fields are derived.
    pub snapshot: Snapshot,
    /// Unit records with replicas and timer links; see [`crate::expand_units`].
    pub units: BTreeMap<UnitName, UnitRecord>,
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
    /// Settings of each machine, whether it is online or offline; see [`Snapshot::effective_settings`].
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
        Ok(Self::new(Snapshot::load(client, &[UNITS_DIR, MACHINES_DIR]).await?))
    }

    pub async fn load(client: &Client) -> Result<Self, ClientError> {
        let optional = &[REFUSED_MACHINES_DIR, ADMISSIONS_DIR, REVOCATIONS_DIR, REPORTS_DIR];
        Ok(Self::new(Snapshot::load_permitted(client, Directories { optional, ..ALL_RECORDS }).await?))
    }

    /// Loads everything that the list of problems depends on.
    pub async fn load_all(client: &Client) -> Result<Self, ClientError> {
        Ok(Self::new(Snapshot::load_permitted(client, ALL_RECORDS).await?))
    }

    pub fn new(snapshot: Snapshot) -> Self {
        let mut view = Self { snapshot, ..Self::default() };
        view.refresh(&view.snapshot.as_changes());
        view
    }

    /// Derives again what the `changes` of the view's snapshot affect. Returns the affected units.
    pub fn refresh(&mut self, changes: &Changes) -> BTreeSet<UnitName> {
        let units =
            self.snapshot.refresh_units(changes, &mut self.units, &mut self.placements, &mut self.updates);
        units.iter().for_each(|unit| self.refresh_unit(unit));
        if !changes.definitions.is_empty() {
            self.timers_by_service = timer_services::timers_by_service(&self.units);
        }
        if changes.concern_machines() {
            self.refresh_machines(&changes.machines);
        }
        units
    }

    fn refresh_unit(&mut self, unit: &UnitName) {
        let snapshot = &self.snapshot;
        set_entry(&mut self.parse_errors, unit, snapshot.unit_error(unit).map(ToString::to_string));
        let assigned: BTreeSet<_> = snapshot.assignments.of_unit(unit).map(|(id, _)| id.clone()).collect();
        set_entry(&mut self.assigned_machines, unit, Some(assigned).filter(|it| !it.is_empty()));
        let states =
            snapshot.states.of_unit(unit).filter_map(|(id, row)| Some((id.clone(), row.valid()?.clone())));
        let states: BTreeMap<_, _> = states.collect_map();
        for (id, _) in states.iter().filter(|(_, state)| state.active.is_running()) {
            *self.active_unit_counts.entry(id.clone()).or_default() += 1;
        }
        let before = set_entry(&mut self.states, unit, Some(states).filter(|it| !it.is_empty()));
        for (id, _) in before.into_iter().flatten().filter(|(_, state)| state.active.is_running()) {
            self.active_unit_counts.entry(id).and_modify(|count| *count -= 1);
        }
    }

    fn refresh_machines(&mut self, changed: &BTreeSet<MachineId>) {
        let snapshot = &self.snapshot;
        for id in changed {
            set_entry(&mut self.machines, id, snapshot.machines.valid(id).cloned());
            set_entry(&mut self.settings, id, snapshot.effective_settings(id));
            let refused: Vec<_> =
                snapshot.refused_machines.of_machine(id).filter_map(|row| row.valid().cloned()).collect();
            set_entry(&mut self.duplicate_machines, id, Some(refused).filter(|it| !it.is_empty()));
        }
        let present: BTreeSet<_> = self.machines.keys().cloned().collect();
        let name = |id: &MachineId| self.machines.get(id).map(|info| info.hostname.clone());
        self.absent_machines = EnrolledMachines::new(snapshot).absent_machines(&present, name);
        // The scheduler treats a machine with an invalid info record as absent.
        for id in snapshot.machines.names().filter(|id| !present.contains(*id)) {
            self.absent_machines.entry(id.clone()).or_default();
        }
        self.adopted = snapshot.adopted_units();
    }

    /// Returns whether the unit has a record of its own. The replicas of a template do not.
    pub fn is_stored(&self, unit: &UnitName) -> bool {
        self.snapshot.units.row(unit).is_some()
    }

    /// Returns whether a placed unit names `unit` in `OnFailure=` or `OnSuccess=`.
    pub fn is_loaded_handler(&self, unit: &UnitName) -> bool {
        let names_it = |it: &UnitRecord| {
            it.desired > DesiredUnitState::Inactive && it.options.loaded_handlers.contains(unit)
        };
        self.units.values().any(names_it)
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
        self.machines.iter().map(name).collect_map()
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
            Ok(id) => Err(format!("{} is unreachable", self.machine_name(id))),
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

    /// Returns whether the unit has been placed again since the placement that `state` reports.
    pub fn has_newer_placement(&self, unit: &UnitName, state: &UnitState) -> bool {
        self.placements.get(unit).is_some_and(|it| it.machine.is_some() && state.generation < it.generation)
    }
}

/// Keeps a [`ClusterView`] current through watches.
pub struct LiveClusterView {
    feed: SnapshotFeed,
    view: Arc<ClusterView>,
}

/// The current view, and how it differs from the previous one.
pub struct ViewUpdate {
    pub view: Arc<ClusterView>,
    pub changes: Changes,
    pub affected_units: BTreeSet<UnitName>,
}

impl LiveClusterView {
    /// Follows the units. The views omit machine settings, offline machines and machines with duplicate IDs.
    pub fn open(client: &Client) -> Self {
        let required = &[UNITS_DIR, PLACEMENTS_DIR, MACHINES_DIR, ASSIGNMENTS_DIR];
        Self::with_directories(client, Directories { required, optional: &[ADOPTED_UNITS_DIR] })
    }

    pub fn with_directories(client: &Client, directories: Directories<'static>) -> Self {
        Self { feed: SnapshotFeed::open(client, directories), view: Arc::default() }
    }

    pub fn mirrors(&self) -> &Mirrors {
        &self.feed.mirrors
    }

    /// Waits until the view may have changed. Cancel-safe.
    pub async fn changed(&mut self) {
        self.feed.mirrors.changed().await;
    }

    /// Returns `None` while the store has not been read. Copies the whole view if the caller still holds the previous one.
    pub fn update(&mut self) -> Option<ViewUpdate> {
        let view = Arc::make_mut(&mut self.view);
        let changes = self.feed.update(&mut view.snapshot)?;
        Some(ViewUpdate { affected_units: view.refresh(&changes), changes, view: self.view.clone() })
    }

    pub fn view(&mut self) -> Option<Arc<ClusterView>> {
        self.update().map(|update| update.view)
    }

    /// Calls `condition` with the current view and after each change, until it returns a value. Returns `None` at
    /// `deadline`. Cancel-safe.
    pub async fn wait_until<T>(
        &mut self,
        deadline: Instant,
        mut condition: impl FnMut(&ClusterView) -> Option<T>,
    ) -> Option<T> {
        loop {
            let result = self.view().and_then(|view| condition(&view));
            // `timeout_at` alone would never expire while changes keep arriving.
            if result.is_some() || Instant::now() >= deadline {
                return result;
            }
            timeout_at(deadline, self.changed()).await.ok()?;
        }
    }
}

/// The unit state that a command waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AwaitedUnitState {
    /// Wait until the unit is active. The number is the version (generation) of the unit's record that its machine must
    /// have processed.
    Started(u64),
    /// Wait until the unit is loaded. The number is the version (generation) of the unit's record that its machine must
    /// have processed.
    Loaded(u64),
    /// Wait until the unit is inactive. The number is the version (generation) of the unit's record that its machine
    /// must have processed.
    Stopped(u64),
    /// Wait until the unit is removed from all machines. The string is the status to print afterwards, such as
    /// `unloaded`.
    Removed(&'static str),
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
