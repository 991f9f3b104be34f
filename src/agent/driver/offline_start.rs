//! Saves the units that run here, and starts them after a boot if the store is unreachable.

use std::collections::BTreeMap;

use crate::agent::saved_units::{SavedUnit, SavedUnits};
use crate::agent::steps::{UnitAssignment, UnitRequest};
use crate::ids::UnitName;
use crate::model::unit::{AssignmentRecord, DesiredUnitState};
use crate::model::{self, unitfile};

use super::UnitDriver;

impl UnitDriver {
    /// Starts the units that ran before the boot without asking the store. Skips `OnPartition=stop` units.
    pub async fn start_saved_units(&mut self, memory: &SavedUnits) {
        let is_lost = |unit: &UnitName| !self.managed.contains_key(unit);
        let lost: Vec<_> = memory
            .units
            .iter()
            .filter(|(unit, known)| is_lost(unit) && known.told.stop_within.is_none())
            .collect();
        if lost.is_empty() {
            return;
        }
        tracing::warn!(units = lost.len(), "store unreachable; starting the units that ran before the boot");
        let mut desired = BTreeMap::new();
        for (unit, SavedUnit { told, text }) in lost {
            let (hash, generation, request) = (unitfile::hash(text), told.generation, told.request);
            self.texts.insert(hash.clone(), text.clone());
            let ticket = UnitRequest { generation, request, launched: true, verb: told.verb };
            desired.insert(unit.clone(), UnitAssignment::Assigned { hash, ticket, stop_within: None });
            self.stale_statuses.insert(unit.clone());
        }
        self.is_offline_start = true;
        self.refresh_statuses(None).await;
        self.apply(&desired).await;
        self.publish();
    }

    /// Updates the saved units if the launched assignments have changed.
    pub(super) fn save_running_units(&self) {
        let Some(told) = self.context.assignments.read(|tree| {
            let known = tree.files.iter().filter_map(|(key, file)| {
                let (_, unit) = model::parse_assignment_key(key)?;
                Some((unit, serde_json::from_str::<AssignmentRecord>(&file.value).ok()?))
            });
            known.collect::<BTreeMap<_, _>>()
        }) else {
            return;
        };
        let runs = |unit: &UnitName, told: &AssignmentRecord| {
            let written = self.managed.get(unit).is_some_and(|disk| disk.hash == told.hash);
            written && told.desired == DesiredUnitState::Launched && told.moved_to.is_none()
        };
        let told: BTreeMap<_, _> = told.into_iter().filter(|(unit, told)| runs(unit, told)).collect();
        self.context.saved_units.send_if_modified(|memory| {
            let known = memory.units.iter().map(|(unit, known)| (unit, &known.told));
            if known.eq(told.iter()) {
                return false;
            }
            let read = |(unit, told): (UnitName, AssignmentRecord)| {
                let text = std::fs::read_to_string(self.context.files.unit_path(&unit)).ok()?;
                Some((unit, SavedUnit { told, text }))
            };
            memory.units = told.into_iter().filter_map(read).collect();
            true
        });
    }
}
