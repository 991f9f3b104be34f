//! Saves the units that run here, and starts them after a boot if the store is unreachable.

use std::collections::BTreeMap;
use std::pin::pin;

use tokio::time::Instant;

use muster_base::ids::UnitName;
use muster_model::options::conditions::ConditionOptions;
use muster_model::records::unit::{AssignmentRecord, DesiredUnitState};
use muster_model::unitfile;

use super::UnitDriver;
use super::interrupted_starts::resolve_interrupted_starts;
use crate::assignments::valid_records;
use crate::steps::{UnitAssignment, UnitRequest};
use crate::units::saved_units::{SavedUnit, SavedUnits};

impl UnitDriver {
    /// Keeps the unit states current until `until` resolves, without starting or stopping anything. Otherwise the
    /// registration would publish the states of the time when the agent started.
    pub(crate) async fn observe_until<T>(&mut self, until: impl Future<Output = T>) -> T {
        let (mut until, mut retry_at) = (pin!(until), None);
        loop {
            let wake = self.finish_round(retry_at);
            tokio::select! {
                output = &mut until => return output,
                () = self.wait_for_changes(wake) => {}
            }
            self.units.expire_retry_delays(Instant::now());
            retry_at = self.refresh_statuses(None).await;
            self.handle_lease_loss().await;
        }
    }

    /// Starts the units that were running before the reboot, and leaves all other units alone. Does not contact the
    /// store. Keeps reconciling until `until` resolves, because starts may wait for each other or need a retry.
    pub(crate) async fn start_saved_units<T>(
        &mut self,
        saved: &SavedUnits,
        until: impl Future<Output = T>,
    ) -> T {
        resolve_interrupted_starts(&self.context, &mut self.units).await;
        let to_start = |(unit, saved): (&UnitName, &SavedUnit)| {
            Some((unit.clone(), self.offline_assignment(unit, saved)?))
        };
        let mut desired: BTreeMap<_, _> = saved.units.iter().filter_map(to_start).collect();
        if desired.is_empty() {
            return Box::pin(self.observe_until(until)).await;
        }
        tracing::warn!(
            units = desired.len(),
            "store unreachable; starting the units that were running before this machine rebooted"
        );
        for unit in self.units.managed_names() {
            desired.entry(unit.clone()).or_insert(UnitAssignment::Unchanged);
        }
        self.units.mark_stale(desired.keys());
        self.tasks.offline_units = Some(saved.clone());
        let mut until = pin!(until);
        loop {
            self.units.expire_retry_delays(Instant::now());
            let retry_at = self.refresh_statuses(None).await;
            self.apply_assignments(&desired).await;
            let wake = self.finish_round(retry_at);
            tokio::select! {
                output = &mut until => {
                    self.tasks.offline_units = None;
                    return output;
                }
                () = self.wait_for_changes(wake) => {}
            }
        }
    }

    /// Returns the assignment that starts a saved unit. Returns `None` if the agent has handled the unit since the
    /// boot, or if the unit has `OnPartition=stop`, `RunWhile=` or `KeyEnvironment=`.
    fn offline_assignment(&self, unit: &UnitName, saved: &SavedUnit) -> Option<UnitAssignment> {
        let (assigned, installed) = (&saved.assignment, self.units[unit].managed.as_ref());
        if assigned.stop_seconds.is_some()
            || !ConditionOptions::of_unit_file(unit, &saved.text).allows_offline_start()
            || installed.is_some_and(|it| it.completed.is_some() || it.stop_within.is_some())
        {
            return None;
        }
        // A soft-reboot keeps the installed file, which may be newer than the saved one.
        let (hash, generation) = installed
            .and_then(|installed| Some((installed.hash.clone(), installed.generation?)))
            .unwrap_or_else(|| (unitfile::hash(&saved.text), assigned.generation));
        let request = UnitRequest { generation, ..UnitRequest::new(assigned) };
        Some(UnitAssignment::Assigned { hash, request, stop_within: None })
    }

    /// Updates the saved list of running units if their assignments have changed. After a reboot, the agent starts the
    /// units on this list if the store is unreachable.
    pub(super) fn save_running_units(&self) {
        let Some(assigned) =
            self.context.assignments.read(|tree| valid_records(tree).collect::<BTreeMap<_, _>>())
        else {
            return;
        };
        let runs = |unit: &UnitName, assigned: &AssignmentRecord| {
            let written =
                self.units[unit].managed.as_ref().is_some_and(|installed| installed.hash == assigned.hash);
            written && assigned.desired == DesiredUnitState::Launched && assigned.moved_to.is_none()
        };
        let assigned: BTreeMap<_, _> =
            assigned.into_iter().filter(|(unit, assigned)| runs(unit, assigned)).collect();
        self.context.saved_units.send_if_modified(|saved| {
            let entry = saved.units.iter().map(|(unit, entry)| (unit, &entry.assignment));
            if entry.eq(assigned.iter()) {
                return false;
            }
            let read = |(unit, assigned): (UnitName, AssignmentRecord)| {
                let text = self.context.files.read_unit_source(&unit).ok()?;
                let secrets = self.context.files.credentials.sealed_secrets(&unit, &assigned.hash);
                let service = std::fs::read_to_string(self.context.files.unit_path(&unit)).ok()?;
                let image = unitfile::image::pinned_digest(&service);
                Some((unit, SavedUnit { assignment: assigned, text, secrets, image }))
            };
            saved.units = assigned.into_iter().filter_map(read).collect();
            true
        });
    }
}

#[cfg(test)]
#[path = "offline_start_test.rs"]
mod tests;
