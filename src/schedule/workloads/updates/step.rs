//! The changes that an update or restart makes to a replica's placement or assignment.

use std::fmt;

use muster_base::ids::{MachineId, UnitName};
use muster_cluster::ClusterView;
use muster_model::records::unit::{AssignmentRecord, PlacedVersion, PlacementRecord, StartCause};

use super::copy::StoredCopy;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UpdateStep {
    /// Give the replica its turn in the restart with this id.
    Restart(u64),
    /// Switch the replica to another version.
    Switch {
        version: u64,
        /// Whether the replica must restart. This is false if both versions have the same unit file.
        restarts: bool,
    },
}

impl UpdateStep {
    /// Returns whether the step takes a running copy out of service, so that disruption budgets apply.
    pub fn restarts(self) -> bool {
        matches!(self, Self::Restart(_) | Self::Switch { restarts: true, .. })
    }

    fn next_version(self, copy: &StoredCopy<'_>) -> PlacedVersion {
        match self {
            Self::Restart(restart) => PlacedVersion { restart, ..copy.version },
            Self::Switch { version: id, .. } => PlacedVersion { id, ..copy.version },
        }
    }
}

impl fmt::Display for UpdateStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Restart(_) => "restarted in its turn",
            Self::Switch { .. } => "switched to another version",
        })
    }
}

/// Returns the replica's placement record after `step`. If the step restarts the replica, the record gets the new
/// `generation` and the timestamp `since`.
pub(crate) fn apply_step(
    cluster: &ClusterView,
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
    cluster: &ClusterView,
    unit: &UnitName,
    id: &MachineId,
    step: UpdateStep,
) -> Option<AssignmentRecord> {
    let version = Some(step.next_version(&StoredCopy::global(cluster, unit, id)?));
    Some(AssignmentRecord { version, ..cluster.assignment(id, unit)?.clone() })
}

/// Returns the version to record in a new placement of `unit`.
pub(crate) fn current_version(cluster: &ClusterView, unit: &UnitName) -> Option<PlacedVersion> {
    StoredCopy::placed(cluster, unit).map(|copy| copy.version)
}
