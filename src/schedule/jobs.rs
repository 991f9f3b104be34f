//! Starts and ends the runs of scheduled jobs.

use super::cluster::ClusterState;
use crate::ids::UnitName;
use crate::model::unit::PlacementRecord;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JobStep {}

impl std::fmt::Display for JobStep {
    fn fmt(&self, _: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match *self {}
    }
}

/// Returns the placement after `step`. `generation` and `since` are for a step that counts as a new placement.
pub(super) fn apply_step(
    _cluster: &ClusterState,
    _unit: &UnitName,
    step: JobStep,
    _generation: u64,
    _since: &str,
) -> Option<PlacementRecord> {
    match step {}
}
