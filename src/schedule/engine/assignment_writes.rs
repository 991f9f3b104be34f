//! Writes the assignments that a round has planned.

use muster_model as model;
use tokio::time::Instant;

use super::{ActiveScheduler, stop_evidence};
use crate::assignments::{AssignmentChange, AssignmentChanges};

impl ActiveScheduler<'_> {
    /// Writes assignments to the store. Returns whether all writes succeeded. If units are waiting to be stopped on
    /// their previous machines, also returns the time at which the first such wait ends.
    pub(super) async fn write_assignments(&mut self, changes: AssignmentChanges) -> (bool, Option<Instant>) {
        let AssignmentChanges { to_write, waiting_for_stop } = changes;
        for (unit, (machine, time)) in
            waiting_for_stop.iter().filter(|(unit, _)| !self.logged_waiting_units.contains(*unit))
        {
            let max_wait_s = time.map(|time| time.as_secs());
            tracing::info!(%unit, %machine, max_wait_s, "waiting for the previous machine to stop the unit");
        }
        let next =
            waiting_for_stop.values().filter_map(|(_, time)| *time).min().map(|time| Instant::now() + time);
        self.logged_waiting_units = waiting_for_stop.into_keys().collect();
        let planned = to_write.len();
        let verified = stop_evidence::filter_by_confirmed_stops(&self.scheduler.client, to_write).await;
        let all_ok = verified.len() == planned;
        let mut writes = Vec::new();
        for AssignmentChange { machine, unit, record, .. } in verified {
            let value = record.and_then(|record| serde_json::to_string(&record).ok());
            writes.push((model::unit_assignment_key(&machine, &unit), value));
        }
        // Assign sockets first, because systemd refuses a socket whose service is already running.
        let (sockets, rest) = writes.into_iter().partition(|(key, _)| key.ends_with(".socket"));
        (all_ok & self.write_all(sockets).await & self.write_all(rest).await, next)
    }
}
