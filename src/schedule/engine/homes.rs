//! Writes the homes of sticky units, and deletes the move requests that have been handled.

use muster_base::ids::UnitName;
use muster_model::homes::{home_key, move_key};

use super::ActiveScheduler;
use crate::cluster::ClusterState;
use crate::plan::{PlacementAction, new_placements};
use crate::planner::homes::plan_homes;

impl ActiveScheduler<'_> {
    /// Returns whether all homes were written. Only then may `actions` be, because they can erase the placement that a
    /// home is derived from.
    pub(super) async fn write_homes(&mut self, cluster: &ClusterState, actions: &[PlacementAction]) -> bool {
        let mut writes = Vec::new();
        for (unit, home) in plan_homes(cluster, &new_placements(actions)) {
            let machine = home.as_ref().map(|home| home.machine.as_str());
            tracing::info!(%unit, machine, "writing the home of a sticky unit");
            writes.push((home_key(&unit), home.and_then(|home| serde_json::to_string(&home).ok())));
        }
        self.write_all(writes).await
    }

    pub(super) async fn delete_move_requests(&mut self, units: &[UnitName]) -> bool {
        self.write_all(units.iter().map(|unit| (move_key(unit), None)).collect()).await
    }

    /// Returns whether all writes succeeded.
    pub(super) async fn write_all(&mut self, writes: Vec<(String, Option<String>)>) -> bool {
        writes.is_empty()
            || !self
                .writer
                .write_if_unchanged(&mut self.cache.modified_indexes, writes)
                .await
                .contains(&false)
    }
}
