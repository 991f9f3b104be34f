//! Writes the homes of sticky units, tells machines of their old copies, and deletes the move requests that have been handled.

use muster_base::ids::UnitName;
use muster_cluster::{ClusterView, set_entry};
use muster_model::REBALANCE_DIR;
use muster_model::homes::{home_key, move_key, old_data_notice_key};

use super::ActiveScheduler;
use crate::placement::planner::homes::plan_homes;
use crate::placement::planner::old_data::old_data_notices;
use crate::placement::{PlacementAction, new_placements};

impl ActiveScheduler<'_> {
    /// Writes the homes to the store and to `cluster`, and returns whether all were written. Only then may `actions` be, because they can erase the placement that a
    /// home is derived from.
    pub(super) async fn write_homes(
        &mut self,
        cluster: &mut ClusterView,
        actions: &[PlacementAction],
    ) -> bool {
        let (changes, mut writes) = (plan_homes(cluster, &new_placements(actions)), Vec::new());
        // A machine that still reports a forgotten home would bring it back.
        if cluster.snapshot.has_loaded(REBALANCE_DIR) {
            let notices = old_data_notices(cluster, &changes);
            if !self
                .write_all(cluster.snapshot.old_data_notices.writes_for(&notices, old_data_notice_key))
                .await
            {
                return false;
            }
        }
        for (unit, home) in &changes {
            let machine = home.as_ref().map(|home| home.machine.as_str());
            tracing::info!(%unit, machine, "writing the home of a sticky unit");
            writes.push((home_key(unit), home.as_ref().and_then(|home| serde_json::to_string(home).ok())));
        }
        let is_written = self.write_all(writes).await;
        // A machine forgets what data it has had if the assignment of a returning unit does not name it as the home.
        for (unit, home) in changes.into_iter().filter(|_| is_written) {
            set_entry(&mut cluster.homes, &unit, home);
        }
        is_written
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
