//! Builds views for tests.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::Value;

use muster_base::ids::{MachineId, UnitName};
use muster_model::tree::VersionedValue;

use crate::{Changes, ClusterView, CopyStatus, Health};

impl ClusterView {
    /// Each argument is a JSON object of records by name. `states` has an object for each unit, by machine.
    pub fn from_json(machines: &str, units: &str, placements: &str, states: &str) -> Self {
        let parse =
            |text: &str| serde_json::from_str::<BTreeMap<String, Value>>(text).expect("a JSON object");
        let mut view = Self::default();
        parse(machines).into_iter().for_each(|(id, info)| view.write(&format!("machines/{id}/info"), info));
        parse(units).into_iter().for_each(|(unit, record)| view.write(&format!("units/{unit}"), record));
        parse(placements)
            .into_iter()
            .for_each(|(unit, record)| view.write(&format!("schedule/{unit}"), record));
        for (unit, states) in parse(states) {
            for (id, state) in parse(&states.to_string()) {
                view.write(&format!("machines/{id}/units/{unit}"), state);
            }
        }
        view
    }

    /// Sets a key below `/muster`.
    pub fn write(&mut self, key: &str, value: impl ToString) {
        let (file, mut changes) =
            (VersionedValue { value: value.to_string(), modified_index: 1 }, Changes::default());
        Arc::make_mut(&mut self.snapshot).apply(&format!("/muster/{key}"), Some(&file), &mut changes);
        self.refresh(&changes);
    }

    /// Makes `unit` run on the machine `id` alone.
    pub fn set_only_copy(&mut self, unit: &UnitName, id: &MachineId, health: Health) {
        let status = CopyStatus { health, ..CopyStatus::UNKNOWN };
        self.copies.insert(unit.clone(), [(id.clone(), status)].into());
        self.running.insert(unit.clone(), [id.clone()].into());
    }
}
