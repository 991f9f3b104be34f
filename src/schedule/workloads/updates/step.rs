//! The changes that an update or restart makes to a replica's placement or assignment.

use std::fmt;

use muster_base::ids::{MachineId, UnitName};
use muster_model::records::unit::{AssignmentRecord, PlacedVersion, PlacementRecord, StartCause};
use muster_model::records::update::is_updated_replica;
use muster_model::replicas;
use muster_model::withdrawal::PlannedStepKind;

use super::copy::StoredCopy;
use crate::budget::PlannedStep;
use crate::cluster::ClusterState;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UpdateStep {
    /// Take the running replica out of service discovery.
    Withdraw,
    /// Return the replica to service discovery.
    Restore,
    /// Give the replica its turn in the restart with this id.
    Restart(u64),
    /// Switch the replica to another version.
    Switch {
        version: u64,
        /// Whether the replica must restart. This is false if both versions have the same unit file.
        restarts: bool,
        /// Whether the replica still runs a version that an earlier step took out of service discovery. If so, it must
        /// stay out.
        keeps_withdrawn: bool,
    },
}

impl UpdateStep {
    /// Returns whether the step takes a running copy out of service, so that disruption budgets apply.
    pub fn is_disruptive(self) -> bool {
        self == Self::Withdraw || self.restarts()
    }

    fn restarts(self) -> bool {
        matches!(self, Self::Restart(_) | Self::Switch { restarts: true, .. })
    }

    fn next_version(self, copy: &StoredCopy<'_>) -> PlacedVersion {
        let (mut version, hash) = (copy.version.clone(), Some(copy.record.hash.clone()));
        match self {
            Self::Withdraw => version.withdrawn = hash,
            Self::Restore => version.withdrawn = None,
            Self::Restart(id) => version.restart = id,
            Self::Switch { version: id, restarts, keeps_withdrawn } => {
                version.id = id;
                // Keep the old version out of service discovery, because it runs until the new one is ready to start.
                version.withdrawn =
                    version.withdrawn.filter(|_| keeps_withdrawn).or(hash.filter(|_| restarts));
            }
        }
        version
    }
}

impl fmt::Display for UpdateStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Withdraw => "taken out of service discovery for an update",
            Self::Restore => "returned to service discovery",
            Self::Restart(_) => "restarted in its turn",
            Self::Switch { .. } => "switched to another version",
        })
    }
}

/// Returns what the gate must admit for `step`, on the machine `global_on` if the unit is global. Returns `None` if the step
/// stops nothing, or if `MaxUnavailable=` lets all copies stop together.
pub(crate) fn step_for_gate(
    cluster: &ClusterState,
    unit: &UnitName,
    global_on: Option<&MachineId>,
    step: UpdateStep,
) -> Option<PlannedStep> {
    let record = cluster.units.get(unit).filter(|_| step.is_disruptive())?;
    let owner = unit.template().filter(|_| is_updated_replica(unit, record)).unwrap_or_else(|| unit.clone());
    let latest = cluster.units.get(&owner).unwrap_or(record).latest();
    let count = match global_on {
        Some(_) => cluster.global_assignments(unit).count().try_into().unwrap_or(u32::MAX),
        None => replicas::count(&owner, latest).unwrap_or(1),
    };
    if count > 1
        && latest.update.as_ref().is_some_and(|request| request.policy.max_unavailable(count) >= count)
    {
        return None;
    }
    let is_restart = cluster.updates.get(&owner).is_some_and(|progress| progress.waiting_for.is_empty());
    let kind = if is_restart { PlannedStepKind::Restart } else { PlannedStepKind::Update };
    Some(match global_on {
        Some(id) => PlannedStep::of_copy(cluster, kind, (unit.clone(), id.clone())),
        None => PlannedStep::of_units(cluster, kind, [unit]),
    })
}

/// Returns the replica's placement record after `step`. If the step restarts the replica, the record gets the new
/// `generation` and the timestamp `since`.
pub(crate) fn apply_step(
    cluster: &ClusterState,
    unit: &UnitName,
    step: UpdateStep,
    generation: u64,
    since: &str,
) -> Option<PlacementRecord> {
    let placement = cluster.placements.get(unit)?.clone();
    let Some(copy) = StoredCopy::placed(cluster, unit) else { return Some(placement) };
    let placement = PlacementRecord { version: Some(step.next_version(&copy)), ..placement };
    Some(match step.restarts() {
        false => placement,
        true => placement.with_new_start(StartCause::Update { since }, generation),
    })
}

/// Returns a global unit's assignment on machine `id` after `step`. The next round derives the rest from its version.
pub(super) fn apply_global_step(
    cluster: &ClusterState,
    unit: &UnitName,
    id: &MachineId,
    step: UpdateStep,
) -> Option<AssignmentRecord> {
    let version = Some(step.next_version(&StoredCopy::global(cluster, unit, id)?));
    Some(AssignmentRecord { version, ..cluster.assignment(id, unit)?.clone() })
}

/// Returns the version to record in a new placement of `unit`.
pub(crate) fn current_version(cluster: &ClusterState, unit: &UnitName) -> Option<PlacedVersion> {
    StoredCopy::placed(cluster, unit).map(|copy| copy.version)
}
