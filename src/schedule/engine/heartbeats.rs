//! Reads the states and heartbeats of replicas, which updates and budget slots wait for.

use std::time::Duration;

use tokio::time::Instant;

use muster_client::Mirror;
use muster_model::{HEARTBEATS_DIR, MACHINES_DIR};

use super::ActiveScheduler;
use crate::budget::{has_healthy_peer, moved_units_needing_heartbeat};
use crate::cluster::ClusterState;
use crate::workloads::updates::ReplicaReport;

/// Time between two checks for the heartbeat of a replica that holds a budget slot.
const SLOT_POLL_INTERVAL: Duration = Duration::from_secs(1);

impl ActiveScheduler<'_> {
    /// Keeps the disruption budget slot of a moved replica reserved until the replica sends a heartbeat. To do so, adds
    /// the replica to `cluster.starting`. Returns the time of the next check.
    pub(super) fn keep_budget_slots_until_heartbeat(
        &mut self,
        cluster: &mut ClusterState,
    ) -> Option<Instant> {
        let mut waiting = moved_units_needing_heartbeat(cluster);
        if waiting.is_empty() {
            self.slot_heartbeats = None;
            return None;
        }
        let open = || Mirror::open(&self.scheduler.client, HEARTBEATS_DIR);
        let heartbeats = self.slot_heartbeats.get_or_insert_with(open);
        let machines = self.cache.mirrors().get(MACHINES_DIR).clone();
        let (machines, heartbeats) = (machines.lock(), heartbeats.lock());
        if let Some((machines, heartbeats)) = machines.tree().zip(heartbeats.tree()) {
            let beats = |unit: &_, id: &_| ReplicaReport::read(machines, heartbeats, unit, id).has_heartbeat;
            // After a store outage, healthy replicas may lack their heartbeats too.
            waiting.retain(|(unit, id)| {
                !beats(unit, id) && (!cluster.may_declare_dead || has_healthy_peer(cluster, unit, beats))
            });
        }
        if waiting.is_empty() {
            return None;
        }
        waiting.retain(|replica| cluster.starting.insert(replica.clone()));
        self.replicas_without_heartbeat = waiting;
        // The cache ignores heartbeats, so the one that ends this wait would not cause a round by itself.
        self.cache.request_full_round();
        Some(Instant::now() + SLOT_POLL_INTERVAL)
    }
}
