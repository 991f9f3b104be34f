//! Predicts the scheduler's actions for dry runs.

use std::borrow::Cow;

use muster_cluster::ClusterView;

use super::placement::records::placement_record;
use super::placement::{PlacementAction, new_placements, plan};

/// Maximum number of scheduling rounds that a forecast simulates.
const MAX_ROUNDS: usize = 64;

/// Predicts the scheduler's actions by running [`plan`]. Also simulates the following rounds if they place units:
/// those that have preempted others, and those that follow a moved unit.
pub fn forecast(cluster: &ClusterView) -> Vec<PlacementAction> {
    let (mut cluster, mut all) = (Cow::Borrowed(cluster), Vec::new());
    for _ in 0..MAX_ROUNDS {
        let actions = plan(&cluster);
        all.extend(actions.iter().cloned());
        if !actions.iter().any(PlacementAction::is_preemption) && !leaves_follower_behind(&cluster, &actions)
        {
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

fn leaves_follower_behind(cluster: &ClusterView, actions: &[PlacementAction]) -> bool {
    let moved = new_placements(actions);
    cluster.units_to_schedule().any(|(unit, record)| {
        record.options.machine_of.iter().any(|target| moved.contains_key(target))
            && !moved.contains_key(unit)
            && cluster.placements.get(unit).is_some_and(|it| it.machine.is_some())
    })
}
