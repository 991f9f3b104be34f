//! The one model of the cluster, and its lookups. `derive` fills it from a [`Snapshot`].
//!
//! `scheduling` has the lookups of planners. The other modules derive one aspect each, for people: of a unit's conditions, job,
//! placement, secrets or update.

pub mod conditions;
pub mod job_status;
pub mod placement_notes;
mod scheduling;
pub mod secrets;
pub mod update_status;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use muster_base::ids::{MachineId, UnitName};
use muster_base::util::collect::CollectMap;
use muster_model::homes::transfer::{TransferOrder, TransferProgress};
use muster_model::homes::{Home, OldDataReport};
use muster_model::lookup::{self, KnownMachine};
use muster_model::records::adoption::AdoptedUnit;
use muster_model::records::budget::Budget;
use muster_model::records::machine::{MachineInfo, MachineSettings};
use muster_model::records::unit::{
    AssignmentRecord, DesiredUnitState, FailedMoves, PartitionPolicy, PlacementRecord, UnitRecord, UnitState,
};
use muster_model::records::update::UpdateProgress;
use muster_model::stops::{StopPermit, StopRequest};
use muster_model::withdrawal::{LastCopyWait, MachineWithdrawal};

use crate::{CopyStatus, MachineState, SecretRecords, Snapshot};

/// A unit on a machine.
pub type CopyKey = (UnitName, MachineId);

/// The cluster as the scheduler, the commands and the dashboard see it. A planner or a preview may change the derived fields,
/// but never the snapshot.
#[derive(Clone, Debug, Default)]
pub struct ClusterView {
    /// The records as stored, from which the other fields are derived.
    pub snapshot: Arc<Snapshot>,
    /// The registered machines. One without a valid info record counts as absent.
    pub machines: BTreeMap<MachineId, MachineState>,
    /// Machines that have joined the cluster but are not registered, with their host names if known.
    pub absent_machines: BTreeMap<MachineId, Option<String>>,
    /// Settings of present and absent machines; see [`Snapshot::effective_settings`].
    pub settings: BTreeMap<MachineId, MachineSettings>,
    /// Unit records with replicas and timer links; see [`crate::expand_units`].
    pub units: BTreeMap<UnitName, UnitRecord>,
    /// Maps each service to the first loaded or started timer that starts it.
    pub timers_by_service: BTreeMap<UnitName, UnitName>,
    /// Adopted units, which the cluster only observes. They count in disruption budgets, but do not affect placement.
    pub adopted: Vec<AdoptedUnit>,
    pub secrets: SecretRecords,
    /// The current placements.
    pub placements: BTreeMap<UnitName, PlacementRecord>,
    pub homes: BTreeMap<UnitName, Home>,
    /// The old copies that each machine reports, without those that it has been told to forget.
    pub old_data: BTreeMap<MachineId, OldDataReport>,
    /// The moves with data whose target has begun to set aside what it has, by the unit in their key.
    pub installing_transfers: BTreeSet<UnitName>,
    /// The moves with data that have failed although their target has installed the copy, by the unit in their key.
    pub abandoned_copies: BTreeMap<UnitName, TransferOrder>,
    /// The machine to which a user has asked to move each unit.
    pub moves: BTreeMap<UnitName, MachineId>,
    /// The machine on which a user has asked to forget each unit's data.
    pub data_to_forget: BTreeMap<UnitName, MachineId>,
    /// The [active](TransferPhase::is_active) moves with data, by the unit in their key.
    pub transfers: BTreeMap<UnitName, TransferProgress>,
    /// Progress of each template's latest update.
    pub updates: BTreeMap<UnitName, UpdateProgress>,
    /// Units with an invalid record or placement. The scheduler leaves them unchanged.
    pub unreadable_units: BTreeSet<UnitName>,
    /// For each unit, the machines that report it as running. These can differ from the machine that the scheduler
    /// chose.
    pub running: BTreeMap<UnitName, BTreeSet<MachineId>>,
    /// Units that are starting or about to start, each with its machine. A `oneshot` service counts as starting until it
    /// exits.
    pub starting: BTreeSet<(UnitName, MachineId)>,
    /// The status of each copy that is placed or reported.
    pub copies: BTreeMap<UnitName, BTreeMap<MachineId, CopyStatus>>,
    /// The copies whose unit file differs from the assigned one.
    pub outdated_files: BTreeSet<CopyKey>,
    /// The service under which each copy is in service discovery, adopted and local units included.
    pub services: BTreeMap<CopyKey, String>,
    /// The agents' requests to stop a unit, each with its index.
    pub stop_requests: BTreeMap<CopyKey, (u64, StopRequest)>,
    /// The stored permits that name one of `stop_requests`.
    pub stop_permits: BTreeMap<CopyKey, StopPermit>,
    /// The units and copies of `stop_requests`.
    pub asking: BTreeSet<CopyKey>,
    /// The copies that have a permit to stop.
    pub permitted: BTreeSet<CopyKey>,
    /// Machines whose copies must leave service discovery for a reboot, with the id of the boot that ends.
    pub leaving_discovery: BTreeMap<MachineId, String>,
    pub withdrawals: BTreeMap<MachineId, MachineWithdrawal>,
    /// Machines that are shutting down or installing updates.
    pub shutting_down: BTreeSet<MachineId>,
    /// The steps that the last round has refused, because they would stop the last serving copy of a service.
    pub last_copy_waits: BTreeMap<UnitName, LastCopyWait>,
    /// The `oneshot` services that have succeeded. Each value has the machine that ran the service and the generation of
    /// the unit record at that time.
    pub finished: BTreeMap<UnitName, (MachineId, u64)>,
    /// For each scheduled job, the machine that it is placed on and the state that this machine reports. Jobs never
    /// appear in `finished` or `failed`.
    pub job_states: BTreeMap<UnitName, (MachineId, UnitState)>,
    /// Units that have failed on the machine that the scheduler chose for them.
    pub failed: BTreeMap<UnitName, UnitFailure>,
    /// Units that their assigned machine refused to load. Each value has that machine and the reason that it gave.
    pub refused: BTreeMap<UnitName, (MachineId, String)>,
    /// Failed new copies of moving units, as reported by the machines that still run an old copy, or found in a trial.
    pub failed_moves: BTreeMap<UnitName, FailedMoves>,
    /// For each unit, the machines that report a state for it.
    pub reported_by: BTreeMap<UnitName, BTreeSet<MachineId>>,
    /// Machines whose reboot has reached the draining phase or a later one.
    pub rebooting: BTreeSet<MachineId>,
    /// Disruption budgets by name, which limit preemption. `None` if they are unknown; no unit is preempted then.
    pub budgets: Option<BTreeMap<String, Budget>>,
    /// Stored assignments; `None` for an invalid record.
    pub assignments: BTreeMap<MachineId, BTreeMap<UnitName, Option<AssignmentRecord>>>,
    /// Whether the scheduler may treat a machine without a registration as dead. This is false for a while after a store
    /// outage, because healthy machines could not refresh their registrations during the outage.
    pub may_declare_dead: bool,
}

/// A failure or a lost heartbeat of a unit, which occurred after the unit was last placed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnitFailure {
    pub machine: MachineId,
    /// Generation number of the placement during which the unit failed.
    pub generation: u64,
    pub is_heartbeat_lost: bool,
    /// Time from placement to failure. Approximate, because it compares two machines' clocks.
    pub ran_for: Duration,
    /// Time since the scheduler first saw the failure.
    pub age: Duration,
}

impl ClusterView {
    pub fn machine_info(&self, id: &MachineId) -> Option<&MachineInfo> {
        self.snapshot.machines.valid(id)
    }

    pub fn machine_infos(&self) -> impl Iterator<Item = (&MachineId, &MachineInfo)> {
        self.snapshot.machines.all_valid()
    }

    /// Returns the state that machine `id` reports for `unit`.
    pub fn state(&self, unit: &UnitName, id: &MachineId) -> Option<&UnitState> {
        self.snapshot.states.valid(&(unit.clone(), id.clone()))
    }

    pub fn states_of(&self, unit: &UnitName) -> impl Iterator<Item = (&MachineId, &UnitState)> + use<'_> {
        self.snapshot.states.of_unit(unit).filter_map(|(id, row)| Some((id, row.valid()?)))
    }

    /// Returns the machines that `unit` is assigned to. A machine stays listed until it confirms that it has removed the unit.
    pub fn assigned_machines(&self, unit: &UnitName) -> impl Iterator<Item = &MachineId> + use<'_> {
        self.snapshot.assignments.of_unit(unit).map(|(id, _)| id)
    }

    /// Returns whether the store has a valid state of the unit, or any record.
    pub fn is_cluster_unit(&self, unit: &UnitName) -> bool {
        self.units.contains_key(unit)
            || self.states_of(unit).next().is_some()
            || self.unreadable_units.contains(unit)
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
        let name = |(id, info): (&MachineId, &MachineState)| {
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
        let global = self.units.get(unit).is_some_and(|record| record.options.global);
        if global || self.states_of(unit).any(|(_, state)| !state.is_name_refused()) {
            return None;
        }
        let (id, state) = self.states_of(unit).next()?;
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
        self.assigned_machines(unit).find(|id| !self.machines.contains_key(*id))
    }

    /// Returns another machine that must stop the unit before machine `id` may start it. Applies only to units with
    /// `OnPartition=stop`.
    pub fn machine_blocking_start(&self, unit: &UnitName, id: &MachineId) -> Option<&MachineId> {
        self.units.get(unit).filter(|record| record.on_partition == PartitionPolicy::Stop)?;
        self.assigned_machines(unit).find(|other| *other != id)
    }

    /// Returns a machine on which the unit is running, if any.
    pub fn machine_running_unit(&self, unit: &UnitName) -> Option<&MachineId> {
        self.states_of(unit).find(|(_, state)| state.active.is_running()).map(|(id, _)| id)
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

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal(options: &str, states: &str) -> Option<String> {
        let record = format!(
            r#"{{"a.service":{{"hash":"h","options":{options},"desired":"launched","generation":3}}}}"#
        );
        let view = ClusterView::from_json("{}", &record, "{}", &format!("{{\"a.service\":{states}}}"));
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
