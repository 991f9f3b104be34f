//! Times the copies that are leaving service discovery, and writes the withdrawal records of rebooting machines.

use std::collections::BTreeMap;
use std::time::Duration;

use muster_model::REBOOT_DIR;
use muster_model::withdrawal::{DrainTimer, withdrawal_key};

use super::ActiveScheduler;
use crate::assignments::machine_withdrawals;
use crate::cluster::{ClusterState, CopyKey};

/// The timers of all withdrawn copies. They restart with the scheduler, which never hastens a stop.
#[derive(Default)]
pub(super) struct DrainTimers(BTreeMap<CopyKey, DrainTimer>);

impl DrainTimers {
    /// Sets [`ClusterState::unlisted_for`]. Must be called in every round.
    pub(super) fn observe(&mut self, cluster: &mut ClusterState, now: Duration) {
        let mut earlier = std::mem::take(&mut self.0);
        cluster.unlisted_for.clear();
        for (unit, copies) in &cluster.copies {
            for (id, _) in copies.iter().filter(|(_, status)| status.is_withdrawn) {
                let copy = (unit.clone(), id.clone());
                let mut timer = earlier.remove(&copy).unwrap_or_default();
                let time = timer.observe(cluster.services.contains_key(&copy), now);
                cluster.unlisted_for.extend(time.map(|time| (copy.clone(), time)));
                self.0.insert(copy, timer);
            }
        }
    }
}

impl ActiveScheduler<'_> {
    /// Returns whether all writes succeeded.
    pub(super) async fn write_machine_withdrawals(&mut self, cluster: &ClusterState) -> bool {
        let snapshot = &self.cache.snapshot;
        let has_ended =
            |id: &&_| snapshot.has_loaded(REBOOT_DIR) && !cluster.leaving_discovery.contains_key(*id);
        let deletions = snapshot.withdrawals.names().filter(has_ended).map(|id| (withdrawal_key(id), None));
        let new = machine_withdrawals(cluster)
            .into_iter()
            .filter(|(id, it)| cluster.withdrawals.get(*id) != Some(it));
        let writes: Vec<_> = new
            .map(|(id, it)| (withdrawal_key(id), serde_json::to_string(&it).ok()))
            .chain(deletions)
            .collect();
        self.write_all(writes).await
    }
}
