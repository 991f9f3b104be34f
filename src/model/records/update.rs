//! State of updates, in which a template's replicas get a new unit file in steps.
//!
//! Three records hold that state. The template's record, written by users, lists the versions that may run
//! ([`UpdateRequest`](super::unit::UpdateRequest)). Each replica's placement names the version that it runs.
//! [`UpdateProgress`] names the last healthy version. The scheduler writes the last two, so any scheduler can continue
//! an update.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::unit::{PlacementRecord, UnitRecord, UpdateRequest};
use crate::ids::UnitName;
use crate::model::replicas;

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

/// `/muster/schedule/updates/TEMPLATE`: the progress of a template's latest update.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpdateProgress {
    /// The version that the update installs.
    pub target: u64,
    /// Id of the last template version with which all replicas were healthy. Newly added replicas start with this
    /// version.
    pub stable: u64,
    pub phase: UpdatePhase,
    /// Number of extra replicas that run because of `MaxSurge=`.
    #[serde(default)]
    pub surge: u32,
    /// Human-readable description of what the update waits for; empty once it has ended.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub waiting_for: String,
    /// The update waits for a condition of the unit that will not hold by itself soon.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub blocked: bool,
    /// Human-readable cause of the update's failure.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub failure: String,
}

/// Returns the last version with which all replicas were healthy.
pub fn stable_version(request: &UpdateRequest, progress: Option<&UpdateProgress>) -> u64 {
    let stable = progress.map(|progress| progress.stable).filter(|id| request.has_version(*id));
    stable.unwrap_or(request.oldest_version())
}

/// Returns the number of extra replicas that `MaxSurge=` currently adds. Returns 0 if `progress` is left over from an
/// unrelated earlier update.
pub fn surge_count(request: &UpdateRequest, progress: Option<&UpdateProgress>) -> u32 {
    progress.filter(|progress| request.has_version(progress.stable)).map_or(0, |progress| progress.surge)
}

/// Rewrites each replica's record in `units` to use the unit file version that the replica should run. Also adds the
/// extra replicas of `MaxSurge=`. Call this after [`replicas::expand_templates`], and again whenever a placement
/// changes.
pub fn select_replica_versions(
    units: &mut BTreeMap<UnitName, UnitRecord>,
    placements: &BTreeMap<UnitName, PlacementRecord>,
    updates: &BTreeMap<UnitName, UpdateProgress>,
) {
    let updated = units.iter().filter(|(unit, record)| record.update.is_some() && unit.is_template());
    let templates: Vec<(UnitName, UnitRecord)> = updated.map(|(a, b)| (a.clone(), b.clone())).collect();
    for (template, record) in templates {
        let (Some(request), Some(count)) = (&record.update, replicas::count(&template, &record)) else {
            continue;
        };
        let progress = updates.get(&template);
        let names = replicas::instance_names(&template, count.saturating_add(surge_count(request, progress)));
        for (name, number) in names.zip(1..) {
            // An instance with a stored record of its own is not a replica, so leave it unchanged.
            if units.get(&name).is_some_and(|instance| instance.update.is_none()) {
                continue;
            }
            let placement = placements.get(&name);
            let placed = placement.and_then(|placement| placement.version.as_ref());
            let default = match placement {
                // A placement without a version predates the first update, so the replica runs the oldest version.
                Some(_) => request.oldest_version(),
                None if number > count => request.id,
                None => stable_version(request, progress),
            };
            let id = placed.map(|placed| placed.id).filter(|id| request.has_version(*id)).unwrap_or(default);
            units.insert(name, replica_record(&record, request, id));
        }
    }
}

/// Returns whether `unit` is one of the extra replicas that `MaxSurge=` adds.
pub fn is_surge_replica(units: &BTreeMap<UnitName, UnitRecord>, unit: &UnitName) -> bool {
    let is_beyond_count = || {
        let template = unit.template()?;
        Some(unit.instance()?.parse::<u32>().ok()? > replicas::count(&template, units.get(&template)?)?)
    };
    units.get(unit).is_some_and(|record| record.update.is_some()) && is_beyond_count() == Some(true)
}

/// Derives the record of a replica that runs version `id` of `template`.
fn replica_record(template: &UnitRecord, request: &UpdateRequest, id: u64) -> UnitRecord {
    let mut record = UnitRecord {
        update: Some(Box::new(UpdateRequest { id, ..UpdateRequest::default() })),
        history: Vec::new(),
        ..template.clone()
    };
    if let Some(version) = request.previous.iter().find(|version| version.id == id) {
        record.hash.clone_from(&version.hash);
        record.options.clone_from(&version.options);
        (record.on_partition, record.stop_seconds) = (version.on_partition, version.stop_seconds);
    }
    record
}

/// Returns the hash of the replica's old unit file, if an update has removed the replica from service discovery in
/// order to restart it.
pub fn replaced_file_hash<'a>(replica: &UnitRecord, placement: &'a PlacementRecord) -> Option<&'a String> {
    let version = placement.version.as_ref()?;
    version.withdrawn.as_ref().filter(|_| replica.version_id() == Some(version.id))
}
