//! The changes that an update makes to a replica's placement.

use std::fmt;

use crate::ids::UnitName;
use crate::model::records::unit::{PlacedVersion, PlacementRecord};
use crate::schedule::cluster::ClusterState;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UpdateStep {
    /// Take the running replica out of service discovery.
    Withdraw,
    /// Return the replica to service discovery.
    Restore,
    /// Switch the replica to another version of its template.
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
        matches!(self, Self::Withdraw | Self::Switch { restarts: true, .. })
    }
}

impl fmt::Display for UpdateStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Withdraw => "taken out of service discovery for an update",
            Self::Restore => "returned to service discovery",
            Self::Switch { .. } => "switched to another version",
        })
    }
}

/// Returns the replica's placement record after `step`. If the step restarts the replica, the record gets the new
/// `generation` and the timestamp `since`.
pub(in crate::schedule) fn apply_step(
    cluster: &ClusterState,
    unit: &UnitName,
    step: UpdateStep,
    generation: u64,
    since: &str,
) -> Option<PlacementRecord> {
    let placement = cluster.placements.get(unit)?.clone();
    let record = cluster.units.get(unit);
    let Some((id, hash)) = record.and_then(|record| Some((record.version_id()?, record.hash.clone()))) else {
        return Some(placement);
    };
    let version = |id, withdrawn| Some(PlacedVersion { id, withdrawn });
    let withdrawn = cluster.replaced_file_hash(unit).cloned();
    Some(match step {
        UpdateStep::Withdraw => PlacementRecord { version: version(id, Some(hash)), ..placement },
        UpdateStep::Restore => PlacementRecord { version: version(id, None), ..placement },
        UpdateStep::Switch { version: id, restarts: false, keeps_withdrawn } => {
            PlacementRecord { version: version(id, withdrawn.filter(|_| keeps_withdrawn)), ..placement }
        }
        // Keep the old version out of service discovery, because it runs until the new one is ready to start.
        UpdateStep::Switch { version: id, restarts: true, keeps_withdrawn } => PlacementRecord {
            version: version(id, withdrawn.filter(|_| keeps_withdrawn).or(Some(hash))),
            generation: generation.max(placement.generation + 1),
            since: since.into(),
            finished_generation: None,
            is_retry: false,
            failures: Default::default(),
            ..placement
        },
    })
}
