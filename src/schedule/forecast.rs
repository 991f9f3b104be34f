//! Predicts the scheduler's actions for dry runs.

use std::borrow::Cow;

use super::cluster::ClusterState;
use super::placement::placement_record;
use super::plan::{PlacementAction, plan};

/// Maximum number of scheduling rounds that a forecast simulates.
const MAX_ROUNDS: usize = 64;

/// Predicts the scheduler's actions by running [`plan`]. If the plan preempts units, also simulates the following
/// rounds, because the preempting units are placed only then.
pub fn forecast(cluster: &ClusterState) -> Vec<PlacementAction> {
    let (mut cluster, mut all) = (Cow::Borrowed(cluster), Vec::new());
    for _ in 0..MAX_ROUNDS {
        let actions = plan(&cluster);
        all.extend(actions.iter().cloned());
        if !actions.iter().any(PlacementAction::is_preemption) {
            break;
        }
        let cluster = cluster.to_mut();
        for action in actions {
            match placement_record(action, cluster, u64::MAX, "") {
                (unit, Some(record)) => cluster.placements.insert(unit, record),
                (unit, None) => cluster.placements.remove(&unit),
            };
        }
    }
    all
}
