//! The parsed records of the cluster, as stored.

use std::collections::{BTreeMap, BTreeSet};

use serde::de::DeserializeOwned;

use muster_base::ids::{AdmissionId, MachineId, SecretName, UnitName};
use muster_base::util::collect::CollectMap;
use muster_config::{ClientApi, RebootPolicy};
use muster_model::homes::transfer::{self, TransferNotice, TransferOrder, TransferProgress, TransferReport};
use muster_model::homes::{Home, MoveRequest, OldDataNotice, OldDataReport};
use muster_model::images::ImageDigests;
use muster_model::records::adoption::{AdoptedUnit, AdoptedUnitReport, AdoptionRecord};
use muster_model::records::budget::{Budget, MaxUnavailable};
use muster_model::records::certificate::{AdmissionRecord, AuthorityRecord, RevocationRecord};
use muster_model::records::expectation::{Expectation, OverdueMark, Receipt, ReceiptSource};
use muster_model::records::heartbeat::{HeartbeatName, HeartbeatRecord};
use muster_model::records::host::HostMonitorSettings;
use muster_model::records::machine::{MachineInfo, MachineSettings, RefusedMachineRecord};
use muster_model::records::notify::{Channel, ChannelName, DeliveryStatus, Mute};
use muster_model::records::patch;
use muster_model::records::reboot::{HandledTriggers, RebootPause, RebootRecord, RebootRequest, RebootdInfo};
use muster_model::records::run::{ExecutionRecord, RunAssignment, RunId, RunRecord};
use muster_model::records::secret::SecretRecord;
use muster_model::records::store_nodes::StoreNodes;
use muster_model::records::timer_run::TimerRun;
use muster_model::records::unit::{AssignmentRecord, PlacementRecord, UnitRecord, UnitState};
use muster_model::records::update::{UpdateProgress, parse_progress_key};
use muster_model::stops::{StopPermit, StopRequest};
use muster_model::tree::{VersionedValue, is_at_or_below};
use muster_model::withdrawal::{LastCopyWait, MachineWithdrawal, parse_withdrawal_key};

use super::record_key::RecordKey;
use super::table::{Invalid, Row, Table, set_entry};

/// The tables of directories that were not read are empty; see [`Self::has_loaded`].
#[derive(Clone, Debug, Default)]
pub struct Snapshot {
    /// Unit records as submitted, without replicas and timer links.
    pub units: Table<UnitName, UnitRecord>,
    pub placements: Table<UnitName, PlacementRecord>,
    pub updates: Table<UnitName, UpdateProgress>,
    pub last_copy_waits: Table<UnitName, LastCopyWait>,
    pub homes: Table<UnitName, Home>,
    pub old_data_reports: Table<MachineId, OldDataReport>,
    pub old_data_notices: Table<MachineId, OldDataNotice>,
    pub moves: Table<UnitName, MoveRequest>,
    pub transfer_orders: Table<UnitName, TransferOrder>,
    pub transfers: Table<UnitName, TransferProgress>,
    pub transfer_reports: Table<(UnitName, MachineId), TransferReport>,
    pub transfer_notices: Table<MachineId, TransferNotice>,
    /// By timer and machine.
    pub timer_runs: Table<(UnitName, MachineId), TimerRun>,
    pub states: Table<(UnitName, MachineId), UnitState>,
    pub assignments: Table<(UnitName, MachineId), AssignmentRecord>,
    pub withdrawals: Table<MachineId, MachineWithdrawal>,
    pub stop_requests: Table<(UnitName, MachineId), StopRequest>,
    pub stop_permits: Table<(UnitName, MachineId), StopPermit>,
    pub adoptions: Table<(MachineId, UnitName), AdoptionRecord>,
    pub adoption_reports: Table<(MachineId, UnitName), AdoptedUnitReport>,
    pub machines: Table<MachineId, MachineInfo>,
    pub settings: Table<MachineId, MachineSettings>,
    pub host_monitor: Table<(), HostMonitorSettings>,
    pub secrets: Table<SecretName, SecretRecord>,
    /// Machines that were refused for a duplicate id, by that id and their key.
    pub refused_machines: Table<(MachineId, String), RefusedMachineRecord>,
    /// Reboots of all groups, by machine and key.
    pub reboots: Table<(MachineId, String), RebootRecord>,
    /// Published settings of each rebootd, by key.
    pub rebootd_infos: Table<String, RebootdInfo>,
    pub budgets: Table<String, Budget>,
    pub run_assignments: Table<(MachineId, RunId), RunAssignment>,
    pub admissions: Table<AdmissionId, AdmissionRecord>,
    pub revocations: Table<AdmissionId, RevocationRecord>,
    /// Heartbeats below `/muster/heartbeats`.
    pub heartbeats: Table<(HeartbeatName, MachineId), HeartbeatRecord>,
    /// Heartbeats in the directories of their machines.
    pub machine_heartbeats: Table<(HeartbeatName, MachineId), HeartbeatRecord>,
    pub expectations: Table<HeartbeatName, Expectation>,
    pub receipts: Table<(HeartbeatName, ReceiptSource), Receipt>,
    pub overdue: Table<HeartbeatName, OverdueMark>,
    pub channels: Table<ChannelName, Channel>,
    pub deliveries: Table<ChannelName, DeliveryStatus>,
    pub mutes: Table<String, Mute>,
    pub run_failure_notices: BTreeSet<(MachineId, RunId)>,
    /// Machines that hold a guard lease.
    pub lease_guards: BTreeSet<MachineId>,
    /// Number of running units among the `states` of each machine.
    pub active_unit_counts: BTreeMap<MachineId, usize>,
    /// Every invalid record by key, including the kinds that have no table.
    pub invalid: BTreeMap<String, Invalid>,
    /// Modified index of every key that was read.
    pub indexes: BTreeMap<String, u64>,
    /// The API whose keyspace the records are from.
    pub api: ClientApi,
    pub(super) loaded_directories: BTreeSet<String>,
}

/// The parts of a [`Snapshot`] that have changed, so that its readers derive only those again.
#[derive(Clone, Debug, Default)]
pub struct Changes {
    /// Keys that were written or deleted.
    pub keys: Vec<String>,
    /// A directory was read for the first time, or again after its watch failed.
    pub has_reloaded: bool,
    /// Units with a change of their record, placement, home or update, which can alter the records that are derived.
    pub definitions: BTreeSet<UnitName>,
    /// Templates with any change of their update's progress, even of its status text.
    pub updates: BTreeSet<UnitName>,
    /// Units with a changed state, assignment or withdrawal, each with the machine.
    pub copies: BTreeSet<(UnitName, MachineId)>,
    pub heartbeats: BTreeSet<(HeartbeatName, MachineId)>,
    /// Machines with a changed info, settings or duplicate.
    pub machines: BTreeSet<MachineId>,
    /// Machines with a changed reboot or withdrawal record.
    pub reboots: BTreeSet<MachineId>,
    pub has_adoptions: bool,
    /// The list of [`EnrolledMachines`](super::EnrolledMachines) may have changed.
    pub has_certificates: bool,
    pub has_secrets: bool,
}

impl Changes {
    /// Returns whether the list of machines, their settings or their adopted units may have changed.
    pub fn concern_machines(&self) -> bool {
        self.has_reloaded || self.has_certificates || self.has_adoptions || !self.machines.is_empty()
    }
}

impl Snapshot {
    /// Invalid settings count as the defaults, and are a problem of their own.
    pub fn monitor_settings(&self) -> HostMonitorSettings {
        self.host_monitor.valid(&()).cloned().unwrap_or_default()
    }

    /// Parses keys that the caller has read.
    pub fn from_files<'a>(files: impl IntoIterator<Item = (&'a String, &'a VersionedValue)>) -> Self {
        let mut snapshot = Self::default();
        for (key, file) in files {
            snapshot.set(key, Some(file));
        }
        snapshot
    }

    /// Parses keys and values without indexes, for tests.
    pub fn from_values(values: impl IntoIterator<Item = (impl ToString, impl ToString)>) -> Self {
        let file = |value: String| VersionedValue { value, modified_index: 1 };
        let files: BTreeMap<_, _> =
            values.into_iter().map(|(key, value)| (key.to_string(), file(value.to_string()))).collect_map();
        Self::from_files(&files)
    }

    /// Stores the new value of `key`; `None` deletes it. Returns which record the key holds.
    pub fn set(&mut self, key: &str, file: Option<&VersionedValue>) -> Option<RecordKey> {
        let path = key.to_string();
        set_entry(&mut self.indexes, &path, file.map(|file| file.modified_index));
        let record = RecordKey::parse(key)?;
        let invalid = self.set_row(&record, key, file);
        set_entry(&mut self.invalid, &path, invalid);
        Some(record)
    }

    fn set_state(
        &mut self,
        copy: &(UnitName, MachineId),
        key: &str,
        file: Option<&VersionedValue>,
    ) -> Option<Invalid> {
        let running =
            |all: &Self| usize::from(all.states.valid(copy).is_some_and(|it| it.active.is_running()));
        let (before, invalid, after) = (running(self), self.states.set(copy, key, file), running(self));
        let count = self.active_unit_counts.entry(copy.1.clone()).or_default();
        *count = *count + after - before;
        invalid
    }

    /// Puts a record into its table. Returns why it is invalid, if it is.
    fn set_row(&mut self, record: &RecordKey, key: &str, file: Option<&VersionedValue>) -> Option<Invalid> {
        match record {
            RecordKey::Unit(unit) => self.units.set(unit, key, file),
            RecordKey::Placement(unit) => self.placements.set(unit, key, file),
            RecordKey::Update(unit) => self.updates.set(unit, key, file),
            RecordKey::LastCopyWait(unit) => self.last_copy_waits.set(unit, key, file),
            RecordKey::Home(unit) => self.homes.set(unit, key, file),
            RecordKey::OldDataReport(id) => self.old_data_reports.set(id, key, file),
            RecordKey::OldDataNotice(id) => self.old_data_notices.set(id, key, file),
            RecordKey::Move(unit) => self.moves.set(unit, key, file),
            RecordKey::TransferOrder(unit) => self.transfer_orders.set(unit, key, file),
            RecordKey::Transfer(unit) => self.transfers.set(unit, key, file),
            RecordKey::TransferReport(name) => self.transfer_reports.set(name, key, file),
            RecordKey::TransferNotice(id) => self.transfer_notices.set(id, key, file),
            RecordKey::TimerRun(name) => self.timer_runs.set(name, key, file),
            RecordKey::State(copy) => self.set_state(copy, key, file),
            RecordKey::Assignment(copy) => self.assignments.set(copy, key, file),
            RecordKey::Withdrawal(id) => self.withdrawals.set(id, key, file),
            RecordKey::StopRequest(copy) => self.stop_requests.set(copy, key, file),
            RecordKey::StopPermit(copy) => self.stop_permits.set(copy, key, file),
            RecordKey::Adoption(name) => self.adoptions.set(name, key, file),
            RecordKey::AdoptionReport(name) => self.adoption_reports.set(name, key, file),
            RecordKey::Machine(id) => self.machines.set_checked(id, key, file, |info| {
                (info.id != *id).then_some("the record names another machine")
            }),
            RecordKey::Settings(id) => self.settings.set(id, key, file),
            RecordKey::HostMonitor => self.host_monitor.set(&(), key, file),
            RecordKey::RefusedMachine(id) => self.refused_machines.set(&(id.clone(), key.into()), key, file),
            RecordKey::Reboot(id) => self.reboots.set(&(id.clone(), key.into()), key, file),
            RecordKey::Secret(name) => self.secrets.set(name, key, file),
            RecordKey::Budget(name) => self.budgets.set(name, key, file),
            RecordKey::RunAssignment(name) => self.run_assignments.set(name, key, file),
            RecordKey::Admission(id) => self.admissions.set(id, key, file),
            RecordKey::Revocation(id) => self.revocations.set(id, key, file),
            // The value of a heartbeat may be any text.
            RecordKey::Heartbeat(name) => self.heartbeats.set(name, key, file).and(None),
            RecordKey::MachineHeartbeat(name) => self.machine_heartbeats.set(name, key, file).and(None),
            RecordKey::Expectation(name) => self.expectations.set(name, key, file),
            RecordKey::Receipt(name) => self.receipts.set(name, key, file),
            RecordKey::Overdue(name) => self.overdue.set(name, key, file),
            RecordKey::Channel(name) => self.channels.set(name, key, file),
            RecordKey::Delivery(name) => self.deliveries.set(name, key, file),
            RecordKey::Mute(id) => self.mutes.set(id, key, file),
            RecordKey::RunFailureNotice(name) => set_marker(&mut self.run_failure_notices, name, file),
            RecordKey::LeaseGuard(id) => set_marker(&mut self.lease_guards, id, file),
            RecordKey::RebalanceRequest => None,
            RecordKey::RebootRequest => {
                file.and_then(|file| Some(Invalid::new(key, &RebootRequest::parse(&file.value).err()?)))
            }
            RecordKey::RebootShare => file.and_then(|file| {
                Some(Invalid::new(key, &file.value.trim().parse::<MaxUnavailable>().err()?))
            }),
            RecordKey::RebootPause => validate::<RebootPause>(key, file),
            RecordKey::RebootdInfo => self.rebootd_infos.set(&key.to_string(), key, file),
            RecordKey::HandledTriggers => validate::<HandledTriggers>(key, file),
            RecordKey::RebootPolicy => {
                file.and_then(|file| Some(Invalid::new(key, &RebootPolicy::from_json(&file.value).err()?)))
            }
            RecordKey::PatchOrder => validate::<patch::RolloutOrder>(key, file),
            RecordKey::PatchSchedule => validate::<patch::PatchSchedules>(key, file),
            RecordKey::PatchProgress => validate::<patch::RolloutProgress>(key, file),
            RecordKey::PatchReport => validate::<patch::PatchReport>(key, file),
            RecordKey::PatchPackages => validate::<patch::FrozenPackages>(key, file),
            RecordKey::ImageDigests => validate::<ImageDigests>(key, file),
            RecordKey::Run => validate::<RunRecord>(key, file),
            RecordKey::RunExecution => validate::<ExecutionRecord>(key, file),
            RecordKey::Authority => validate::<AuthorityRecord>(key, file),
            RecordKey::StoreNodes => validate::<StoreNodes>(key, file),
        }
    }

    /// Like [`Self::set`], and adds the change to `changes`.
    pub fn apply(&mut self, key: &str, file: Option<&VersionedValue>, changes: &mut Changes) {
        let template = parse_progress_key(key);
        let stage = |snapshot: &Self| {
            let progress = snapshot.updates.valid(template.as_ref()?)?;
            Some((
                progress.target,
                progress.stable,
                progress.phase,
                progress.surge,
                progress.waiting_for.is_empty(),
            ))
        };
        let stage_before = stage(self);
        let withdrawn = |snapshot: &Self| {
            let id = parse_withdrawal_key(key)?;
            let units = snapshot.withdrawals.valid(&id)?.units.keys();
            Some(Vec::from_iter(units.map(|unit| (unit.clone(), id.clone()))))
        };
        let transferred = |snapshot: &Self| {
            let unit = transfer::parse_progress_key(key)?;
            let group =
                snapshot.transfers.valid(&unit).into_iter().flat_map(|it| it.order.units.keys().cloned());
            Some(Vec::from_iter(group.chain([unit])))
        };
        changes.definitions.extend(transferred(self).into_iter().flatten());
        changes.copies.extend(withdrawn(self).into_iter().flatten());
        changes.keys.push(key.into());
        let record = self.set(key, file);
        changes.definitions.extend(transferred(self).into_iter().flatten());
        changes.copies.extend(withdrawn(self).into_iter().flatten());
        match record {
            Some(RecordKey::Unit(unit) | RecordKey::Placement(unit) | RecordKey::Home(unit)) => {
                changes.definitions.extend([unit])
            }
            Some(RecordKey::Update(unit)) => {
                changes.definitions.extend((stage(self) != stage_before).then(|| unit.clone()));
                changes.updates.insert(unit);
            }
            Some(RecordKey::State(copy) | RecordKey::Assignment(copy)) => changes.copies.extend([copy]),
            Some(RecordKey::TimerRun((timer, id))) => {
                let copy = (timer, id.clone());
                let service = self.timer_runs.valid(&copy).map(|run| (run.service.clone(), id));
                changes.copies.extend(service.into_iter().chain([copy]));
                changes.has_adoptions = true;
            }
            Some(RecordKey::Machine(id) | RecordKey::Settings(id) | RecordKey::RefusedMachine(id)) => {
                changes.machines.extend([id])
            }
            Some(RecordKey::RebootdInfo) if self.admissions.is_empty() => changes.has_certificates = true,
            Some(RecordKey::Secret(_)) => changes.has_secrets = true,
            Some(RecordKey::Reboot(id) | RecordKey::Withdrawal(id)) => changes.reboots.extend([id]),
            Some(RecordKey::Heartbeat(name) | RecordKey::MachineHeartbeat(name)) => {
                changes.heartbeats.extend([name])
            }
            Some(RecordKey::Adoption(_) | RecordKey::AdoptionReport(_)) => changes.has_adoptions = true,
            Some(RecordKey::Admission(_) | RecordKey::Revocation(_)) => changes.has_certificates = true,
            _ => {}
        }
    }

    /// Returns the changes that lead from an empty snapshot to this one, without [`Changes::keys`].
    pub fn as_changes(&self) -> Changes {
        let refused = self.refused_machines.names().map(|(id, _)| id);
        Changes {
            keys: Vec::new(),
            has_reloaded: true,
            definitions: self
                .units
                .names()
                .chain(self.placements.names())
                .chain(self.homes.names())
                .cloned()
                .collect(),
            updates: self.updates.names().cloned().collect(),
            copies: self.states.names().chain(self.assignments.names()).cloned().collect(),
            machines: self.machines.names().chain(self.settings.names()).chain(refused).cloned().collect(),
            reboots: self
                .reboots
                .names()
                .map(|(id, _)| id)
                .chain(self.withdrawals.names())
                .cloned()
                .collect(),
            heartbeats: self.all_heartbeats().map(|(name, _)| name.clone()).collect(),
            has_adoptions: true,
            has_certificates: true,
            has_secrets: true,
        }
    }

    /// Returns the heartbeats of both directories. The record is `None` if the key holds other text.
    pub fn all_heartbeats(
        &self,
    ) -> impl Iterator<Item = (&(HeartbeatName, MachineId), Option<&HeartbeatRecord>)> {
        self.heartbeats.rows().chain(self.machine_heartbeats.rows()).map(|(name, row)| (name, row.valid()))
    }

    /// Returns whether `directory` was read from the store, even if it does not exist there.
    pub fn has_loaded(&self, directory: &str) -> bool {
        self.loaded_directories.iter().any(|loaded| is_at_or_below(directory, loaded))
    }

    pub fn keys_below(&self, directory: &str) -> impl Iterator<Item = &String> + use<'_> {
        self.indexes.range(format!("{directory}/")..format!("{directory}0")).map(|(key, _)| key)
    }

    /// Returns the error in a unit's placement, home, transfer or record. The scheduler leaves such a unit unchanged.
    pub fn unit_error(&self, unit: &UnitName) -> Option<&Invalid> {
        if self.invalid.is_empty() {
            return None;
        }
        self.placements
            .invalid(unit)
            .or_else(|| self.homes.invalid(unit))
            .or_else(|| self.transfers.invalid(unit))
            .or_else(|| self.units.invalid(unit))
    }

    /// Returns the latest move with data of the unit's group.
    pub fn transfer_of(&self, unit: &UnitName) -> Option<&TransferProgress> {
        let all = self.transfers.all_valid().map(|(_, progress)| progress);
        all.filter(|it| it.order.units.contains_key(unit))
            .max_by_key(|it| (it.phase.is_active(), it.order.since))
    }

    /// Returns the settings that apply to a machine, if it has any. Invalid settings count as a cordon, because the user
    /// may have intended a cordon or a drain.
    pub fn effective_settings(&self, id: &MachineId) -> Option<MachineSettings> {
        let cordoned = MachineSettings { cordon: true, ..MachineSettings::default() };
        Some(self.settings.row(id)?.valid().cloned().unwrap_or(cordoned))
    }

    /// Joins the adoption records with the machines' current reports. The result is sorted by machine and unit.
    pub fn adopted_units(&self) -> Vec<AdoptedUnit> {
        let adopted = self.adoptions.rows().map(|(name, row)| {
            let (machine, unit) = name.clone();
            let report = self.adoption_reports.valid(name).filter(|report| {
                report.state.unit_generation == row.index
                    && self.machines.valid(&machine).is_some_and(|info| info.since == report.agent_since)
            });
            AdoptedUnit { unit, machine, record: row.valid().cloned(), report: report.cloned() }
        });
        adopted.collect()
    }
}

/// Parses only the machine infos among `files`, for readers that have no use for the far more numerous unit states.
pub fn machine_infos(files: &BTreeMap<String, VersionedValue>) -> Table<MachineId, MachineInfo> {
    Snapshot::from_files(files.iter().filter(|(key, _)| key.ends_with("/info"))).machines
}

fn validate<V: DeserializeOwned>(key: &str, file: Option<&VersionedValue>) -> Option<Invalid> {
    Row::<V>::parse(key, file?).record.err()
}

/// Records whether a key exists whose value has no meaning, and so is never invalid.
fn set_marker<K: Ord + Clone>(
    set: &mut BTreeSet<K>,
    name: &K,
    file: Option<&VersionedValue>,
) -> Option<Invalid> {
    set.remove(name);
    set.extend(file.map(|_| name.clone()));
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    fn problem(agent_since: &str, request: u64, state: &str) -> Option<String> {
        let file = |key: &str, value: &str| {
            (key.to_string(), VersionedValue { value: value.into(), modified_index: 7 })
        };
        let report = format!(
            r#"{{"agent_since":"{agent_since}","state":{{"load":"loaded","sub":"x","generation":0,"request":{request},{state}}}"#
        );
        let files = BTreeMap::from([
            file("/muster/settings/m1", "{}"),
            file("/muster/settings/adopted/m1/a.service", r#"{"since":"2026-01-31T12:00:00Z"}"#),
            file("/muster/machines/m1/info", r#"{"id":"m1","hostname":"one","boot_id":"b","since":"now"}"#),
            file("/muster/machines/m1/adopted/a.service", &report),
        ]);
        let all = Snapshot::from_files(&files).adopted_units();
        assert_eq!(all.len(), 1);
        all[0].unhealthy_reason()
    }

    #[test]
    fn only_a_current_report_makes_a_unit_healthy() {
        let healthy = r#""active":"active"},"healthy":true"#;
        assert_eq!(problem("now", 7, healthy), None);
        assert_eq!(problem("before the reboot", 7, healthy).unwrap(), "not reported by the machine");
        assert_eq!(problem("now", 6, healthy).unwrap(), "not reported by the machine");
        let unhealthy = r#""active":"active"},"healthy":false"#;
        assert_eq!(problem("now", 7, unhealthy).unwrap(), "health check not passing");
        assert_eq!(problem("now", 7, r#""active":"inactive"},"healthy":false"#).unwrap(), "inactive");
    }
}
