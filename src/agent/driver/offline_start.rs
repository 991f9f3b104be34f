//! Saves the units that run here, and starts them after a boot if the store is unreachable.

use std::collections::BTreeMap;

use crate::agent::containers;
use crate::agent::saved_units::{SavedUnit, SavedUnits};
use crate::agent::steps::{UnitAssignment, UnitRequest};
use crate::ids::UnitName;
use crate::model::unit::{AssignmentRecord, DesiredUnitState};
use crate::model::{self, unitfile};

use super::UnitDriver;
use super::jobs::FetchOutcome;

impl UnitDriver {
    /// Starts the units that were running before the reboot. Does not contact the store, and therefore skips
    /// `OnPartition=stop` units.
    pub async fn start_saved_units(&mut self, saved: &SavedUnits) {
        let is_missing = |unit: &UnitName| !self.managed.contains_key(unit);
        let missing: Vec<_> = saved
            .units
            .iter()
            .filter(|(unit, entry)| is_missing(unit) && entry.assignment.stop_seconds.is_none())
            .collect();
        if missing.is_empty() {
            return;
        }
        tracing::warn!(
            units = missing.len(),
            "store unreachable; starting the units that were running before this machine rebooted"
        );
        let mut desired = BTreeMap::new();
        for (unit, SavedUnit { assignment: assigned, text }) in missing {
            let (hash, generation, request) =
                (unitfile::hash(text), assigned.generation, assigned.unit_generation);
            let outcome = match containers::convert_quadlet(unit, text).await {
                Ok(service) => FetchOutcome::Ready(text.clone(), service),
                Err(error) => FetchOutcome::ConversionFailed(error),
            };
            self.handle_fetch_outcome(unit.clone(), hash.clone(), outcome);
            let unit_request =
                UnitRequest { generation, request, launched: true, job_type: assigned.job_type };
            desired.insert(
                unit.clone(),
                UnitAssignment::Assigned { hash, request: unit_request, stop_within: None },
            );
            self.stale_statuses.insert(unit.clone());
        }
        self.is_offline_start = true;
        self.refresh_statuses(None).await;
        self.apply_assignments(&desired).await;
        self.publish_states();
    }

    /// Updates the saved list of running units if their assignments have changed. After a reboot, the agent starts the
    /// units on this list if the store is unreachable.
    pub(super) fn save_running_units(&self) {
        let Some(assigned) = self.context.assignments.read(|tree| {
            let entry = tree.files.iter().filter_map(|(key, file)| {
                let (_, unit) = model::parse_assignment_key(key)?;
                Some((unit, serde_json::from_str::<AssignmentRecord>(&file.value).ok()?))
            });
            entry.collect::<BTreeMap<_, _>>()
        }) else {
            return;
        };
        let runs = |unit: &UnitName, assigned: &AssignmentRecord| {
            let written = self.managed.get(unit).is_some_and(|installed| installed.hash == assigned.hash);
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
                Some((unit, SavedUnit { assignment: assigned, text }))
            };
            saved.units = assigned.into_iter().filter_map(read).collect();
            true
        });
    }
}
