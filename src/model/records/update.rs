//! State of updates, in which the copies of a unit get a new unit file in steps, and of restarts in steps.
//!
//! Three records hold that state. The record of the unit or its template, written by users, lists the versions that may
//! run ([`UpdateRequest`]). Each copy's placement, or its assignment if the unit is global, names the version that it
//! runs. [`UpdateProgress`] names the last healthy version. The scheduler writes the last two, so any scheduler can
//! continue an update.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use muster_base::ids::{MachineId, UnitName};

use super::unit::{
    AssignmentRecord, DesiredUnitState, PlacedVersion, PlacementRecord, UnitRecord, UpdateRequest,
    VersionOrigin,
};
use crate::replicas;

/// Store directory of the [`UpdateProgress`] records. It is inside the placements directory, so a single watch sees
/// changes to placements and to update progress in order.
pub const UPDATES_DIR: &str = "/muster/schedule/updates";

pub fn progress_key(template: &UnitName) -> String {
    format!("{UPDATES_DIR}/{template}")
}

pub fn parse_progress_key(key: &str) -> Option<UnitName> {
    key.strip_prefix(UPDATES_DIR)?.strip_prefix('/')?.parse().ok()
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum UpdatePhase {
    Running,
    /// The first replica is healthy, and the update waits for `muster unit resume`.
    Canary,
    Done,
    /// The update has failed, and the replicas are returning to the last healthy version.
    Reverting,
    Reverted,
    /// The update has failed with `AutoRevert=no`, so each replica keeps its version.
    Failed,
}

impl UpdatePhase {
    pub fn has_failed(self) -> bool {
        matches!(self, Self::Reverting | Self::Reverted | Self::Failed)
    }
}

/// `/muster/schedule/updates/UNIT`: the progress of a unit's latest update.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpdateProgress {
    /// The version that the update installs.
    pub target: u64,
    /// Id of the last template version with which all replicas were healthy. Newly added replicas start with this
    /// version.
    pub stable: u64,
    pub phase: UpdatePhase,
    /// Number of extra replicas, which are removed at the end: those of `MaxSurge=` and, once the outcome is known, those
    /// that the remaining version's `Replicas=` lacks.
    #[serde(default)]
    pub surge: u32,
    /// Human-readable description of what the update waits for; empty once it has ended.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub waiting_for: String,
    /// The update waits for a condition of the unit that will not hold by itself soon, or for an absent machine.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub blocked: bool,
    /// A copy accepted clients when the update began, so the new file is to blame if its copies refuse them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub accepted_clients: bool,
    /// Human-readable cause of the update's failure.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub failure: String,
    /// The copy that `failure` is about, if it was on a machine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failed_copy: Option<FailedCopy>,
    /// While the replicas return to the stable file: those that worked with another file, and have yet to stay up with that
    /// one. If one of them fails, the return stops. The set is empty until the first round of a return.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unproven: Option<BTreeSet<String>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restart: Option<RestartProgress>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailedCopy {
    pub unit: UnitName,
    pub machine: MachineId,
}

/// The progress of a unit's latest restart in steps.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RestartProgress {
    /// The [`UpdateRequest::restart`] that this progress is about.
    pub id: u64,
    pub copies: usize,
    /// Number of copies that have restarted and are healthy.
    pub restarted: usize,
    /// Empty once the restart has ended.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub waiting_for: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub failure: String,
}

impl UpdateProgress {
    pub fn has_pending_restart(&self, request: &UpdateRequest) -> bool {
        let has_ended = |it: &RestartProgress| it.id == request.restart && it.waiting_for.is_empty();
        request.restart > 0 && !self.restart.as_ref().is_some_and(has_ended)
    }
}

/// Returns the last version with which all replicas were healthy, or the one that takes its place.
pub fn stable_version(request: &UpdateRequest, progress: Option<&UpdateProgress>) -> u64 {
    let has_begun = progress.is_some_and(|progress| progress.target == request.id);
    let fallback = Some(request.fallback).filter(|id| *id > 0 && !has_begun);
    let stable = fallback.or(progress.map(|progress| progress.stable)).filter(|id| request.has_version(*id));
    stable.unwrap_or(request.oldest_version())
}

/// Returns the number of extra replicas that `MaxSurge=` currently adds. Returns 0 if `progress` is left over from an
/// unrelated earlier update.
pub fn surge_count(request: &UpdateRequest, progress: Option<&UpdateProgress>) -> u32 {
    progress.filter(|progress| request.has_version(progress.stable)).map_or(0, |progress| progress.surge)
}

/// The replicas of a template during an update, in the order of their instance numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicaCounts {
    pub regular: u32,
    /// Replicas that a lower `Replicas=` removes. They keep the last healthy version until the update has succeeded.
    pub outgoing: u32,
    pub surge: u32,
    /// The number of replicas of the last healthy version, to which a revert returns.
    pub stable: u32,
}

impl ReplicaCounts {
    /// Returns `None` unless `record` is that of a template with replicas and an update.
    pub fn new(template: &UnitName, record: &UnitRecord, progress: Option<&UpdateProgress>) -> Option<Self> {
        let record = record.latest();
        let (request, wanted) = (record.update.as_deref()?, replicas::count(template, record)?);
        let stable_id = stable_version(request, progress);
        let stable = request.previous.iter().find(|version| version.id == stable_id);
        let stable = stable.and_then(|it| replicas::count_of_version(record, it)).unwrap_or(wanted);
        let is_reverted = progress.is_some_and(|it| {
            it.target == request.id && matches!(it.phase, UpdatePhase::Reverting | UpdatePhase::Reverted)
        });
        let regular = if is_reverted { stable } else { wanted };
        Some(Self {
            regular,
            outgoing: stable.saturating_sub(regular),
            surge: surge_count(request, progress),
            stable,
        })
    }

    pub fn total(self) -> u32 {
        self.regular.saturating_add(self.outgoing).saturating_add(self.surge)
    }
}

/// Returns whether `record` is the record that a replica has from its updated template.
pub fn is_updated_replica(unit: &UnitName, record: &UnitRecord) -> bool {
    // A sidecar's count is that of its target.
    let count = record.options.replicas.or(record.replicas_override);
    record.update.is_some() && count.is_some() && !unit.is_template()
}

/// Rewrites the records in `units` to describe the version that each unit should run, and adds and removes replicas as
/// their updates require. Call this after [`replicas::expand_templates`], and again whenever a placement changes.
///
/// A global unit gets its last healthy version, which therefore decides where it runs. See [`GlobalCopy`] for its copies.
pub fn select_replica_versions(
    units: &mut BTreeMap<UnitName, UnitRecord>,
    placements: &BTreeMap<UnitName, PlacementRecord>,
    updates: &BTreeMap<UnitName, UpdateProgress>,
) {
    let updated = units.iter().filter(|(unit, it)| it.update.is_some() && !is_updated_replica(unit, it));
    let updated: Vec<(UnitName, UnitRecord)> =
        updated.map(|(a, b)| (a.clone(), b.latest().clone())).collect();
    for (unit, stored) in updated {
        let (Some(request), progress) = (stored.update.as_deref(), updates.get(&unit)) else { continue };
        let stable = stable_version(request, progress);
        let version_of = |copy: &UnitName, if_unplaced| match placements.get(copy) {
            None => if_unplaced,
            // A placement without a version predates the first update, so the copy runs the oldest version.
            Some(PlacementRecord { version, .. }) => {
                let id = version.as_ref().map(|it| it.id).filter(|id| request.has_version(*id));
                id.unwrap_or(request.oldest_version())
            }
        };
        let Some(counts) = ReplicaCounts::new(&unit, &stored, progress) else {
            let id = if stored.options.global { stable } else { version_of(&unit, stable) };
            units.insert(unit, own_record(&stored, request, id));
            continue;
        };
        let wanted = replicas::count(&unit, &stored).unwrap_or_default();
        for (name, number) in replicas::instance_names(&unit, counts.total().max(wanted)).zip(1..) {
            // An instance with a stored record of its own is not a replica, so leave it unchanged.
            if units.get(&name).is_some_and(|instance| !is_updated_replica(&name, instance)) {
                continue;
            }
            if number > counts.total() {
                units.remove(&name);
                continue;
            }
            let is_surge = number > counts.total() - counts.surge;
            let id = version_of(&name, if is_surge { request.id } else { stable });
            units.insert(name, version_record(&stored, request, id));
        }
        let template = match counts.regular == wanted {
            true => stored,
            false => {
                let reverted = UnitRecord { replicas_override: Some(counts.regular), ..stored.clone() };
                with_origin(reverted, VersionOrigin { stored, versions: Vec::new() })
            }
        };
        units.insert(unit, template);
    }
}

/// Returns whether `unit` is a replica that its template's update removes at the end, such as those of `MaxSurge=`.
pub fn is_surge_replica(units: &BTreeMap<UnitName, UnitRecord>, unit: &UnitName) -> bool {
    let is_beyond_count = || {
        let template = unit.template()?;
        Some(unit.instance()?.parse::<u32>().ok()? > replicas::count(&template, units.get(&template)?)?)
    };
    units.get(unit).is_some_and(|record| is_updated_replica(unit, record)) && is_beyond_count() == Some(true)
}

/// Derives the record of a copy that runs version `id` of `stored`.
fn version_record(stored: &UnitRecord, request: &UpdateRequest, id: u64) -> UnitRecord {
    let mut record = UnitRecord {
        update: Some(Box::new(UpdateRequest { id, restart: request.restart, ..UpdateRequest::default() })),
        history: Vec::new(),
        ..stored.clone()
    };
    if let Some(version) = request.previous.iter().find(|version| version.id == id) {
        record.hash.clone_from(&version.hash);
        record.options.clone_from(&version.options);
        (record.on_partition, record.stop_seconds) = (version.on_partition, version.stop_seconds);
    }
    record
}

/// Derives the record that stands for a single or global unit while it runs version `id`.
fn own_record(stored: &UnitRecord, request: &UpdateRequest, id: u64) -> UnitRecord {
    if request.previous.is_empty() {
        return stored.clone();
    }
    let ids = request.previous.iter().map(|version| version.id).chain([request.id]);
    let versions = ids.map(|id| version_record(stored, request, id)).collect();
    with_origin(version_record(stored, request, id), VersionOrigin { stored: stored.clone(), versions })
}

fn with_origin(mut record: UnitRecord, origin: VersionOrigin) -> UnitRecord {
    record.update.get_or_insert_default().origin = Some(Arc::new(origin));
    record
}

/// The version and generation of a global unit for one machine.
pub struct GlobalCopy<'a> {
    pub record: &'a UnitRecord,
    /// Exceeds that of the stored assignment if the copy must restart, because agents act once on each generation.
    pub generation: u64,
    pub version: Option<PlacedVersion>,
}

impl<'a> GlobalCopy<'a> {
    pub fn new(record: &'a UnitRecord, assigned: Option<&AssignmentRecord>) -> Self {
        let generation = assigned.map_or(0, |it| it.generation);
        let (Some(request), Some(stable)) = (record.latest().update.as_deref(), record.version_id()) else {
            return Self { record, generation: generation.max(record.generation), version: None };
        };
        let assigned = assigned.filter(|it| it.desired > DesiredUnitState::Inactive);
        let version = match assigned.map(|it| &it.version) {
            None => PlacedVersion { id: stable, restart: request.restart },
            Some(None) => PlacedVersion { id: request.oldest_version(), ..PlacedVersion::default() },
            Some(Some(version)) if request.has_version(version.id) => version.clone(),
            Some(Some(retired)) => PlacedVersion { id: stable, restart: retired.restart },
        };
        let record = record.versions().find(|it| it.version_id() == Some(version.id)).unwrap_or(record);
        let restarts = assigned.is_some_and(|it| it.hash != record.hash || it.restart != version.restart);
        let generation = generation.saturating_add(restarts.into()).max(record.generation);
        Self { record, generation, version: Some(version) }
    }
}
