//! Tells the former homes of a sticky unit where its newer data is.

use std::collections::BTreeMap;

use muster_base::ids::{MachineId, UnitName};
use muster_cluster::ClusterView;
use muster_model::homes::{Home, NewerHome, OldDataNotice};

use super::homes::{count_moves, home_after_transfer};

/// Returns what each machine has yet to remember or forget about its old copies. `changes` are those of
/// [`plan_homes`](super::homes::plan_homes).
pub(crate) fn old_data_notices(
    cluster: &ClusterView,
    changes: &[(UnitName, Option<Home>)],
) -> BTreeMap<MachineId, OldDataNotice> {
    let mut notices: BTreeMap<MachineId, OldDataNotice> = BTreeMap::new();
    let changed: BTreeMap<_, _> = changes.iter().map(|(unit, home)| (unit, home.as_ref())).collect();
    for (id, report) in cluster.snapshot.old_data_reports.all_valid() {
        let is_forgotten = |unit: &&UnitName| {
            changed.get(*unit) == Some(&None)
                || cluster.data_to_forget.get(*unit) == Some(id)
                || !cluster.old_data.get(id).is_some_and(|remembered| remembered.contains_key(*unit))
        };
        // A home lists itself for as long as it is one.
        let is_home = |unit: &UnitName| {
            let home = changed.get(unit).copied().unwrap_or(cluster.homes.get(unit));
            report[unit].machine == *id && home.is_some_and(|home| home.machine == *id)
        };
        for unit in report.keys().filter(is_forgotten).filter(|unit| !is_home(unit)) {
            notices.entry(id.clone()).or_default().insert(unit.clone(), None);
        }
    }
    for (unit, stored) in &cluster.homes {
        let Some(home) = changed.get(unit).copied().unwrap_or(Some(stored)) else { continue };
        let recorded = || NewerHome {
            machine: home.machine.clone(),
            hostname: home.hostname.clone(),
            moves: count_moves(home),
        };
        let newer = home_after_transfer(cluster, unit).unwrap_or_else(recorded);
        for id in
            home.earlier.iter().chain([home]).map(|place| &place.machine).filter(|id| **id != newer.machine)
        {
            let known = cluster.old_data.get(id).and_then(|report| report.get(unit));
            if cluster.machines.contains_key(id) && known.is_none_or(|known| known.moves < newer.moves) {
                notices.entry(id.clone()).or_default().insert(unit.clone(), Some(newer.clone()));
            }
        }
    }
    notices
}
