//! The property S9, and the part of L1 that concerns units with conditions. They judge by the models, not by Muster's
//! evaluation.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::Value;

use muster_base::ids::UnitName;
use muster_model as model;
use muster_model::options::conditions::{Condition, ConditionOptions, ConditionSubject, CopySpecifiers};
use muster_model::records::conditions::ConditionState;

use crate::systemd::name;
use crate::world::{World, now};

/// When each flag last got another value or was removed.
pub type FlagChanges = BTreeMap<String, Duration>;

impl World {
    fn conditions_of(&self, unit: &UnitName) -> ConditionOptions {
        let file = self.operator.files.get(&unit.template().unwrap_or(unit.clone()));
        ConditionOptions::of_unit_file(unit, file.map_or("", String::as_str))
    }

    fn holds(&self, condition: &Condition) -> bool {
        let copies = || self.machines.iter().flat_map(|it| &it.manager.units);
        let is_present = match &condition.subject {
            ConditionSubject::Key { path, .. } => self.store.text(path).is_some(),
            ConditionSubject::Heartbeat { name, .. } => {
                copies().any(|(unit, it)| unit.prefix() == name && it.is_healthy)
            }
            ConditionSubject::Unit(unit) => {
                copies().any(|(other, it)| *other == name(unit) && it.state.is_active())
            }
        };
        is_present != condition.is_negated
    }

    pub fn may_run(&self, unit: &UnitName) -> bool {
        self.conditions_of(unit).run_while.iter().all(|it| self.holds(it))
    }

    pub fn has_missed_key_change(&self, unit: &UnitName, began_at: Duration) -> bool {
        let keys = self.conditions_of(unit).restart_on;
        keys.iter()
            .any(|key| self.history.flag_changes.get(key).is_some_and(|changed_at| began_at < *changed_at))
    }

    /// Checks that a write which ends or begins a wait agrees with the keys. `before` is the previous value of `key`.
    pub fn check_condition_write(&mut self, key: &str, before: Option<&str>) -> Option<()> {
        if key.starts_with(model::FLAGS_DIR) && before != self.store.text(key) {
            self.history.flag_changes.insert(key.into(), now());
        }
        let assigned = model::parse_assignment_key(key).map(|(_, unit)| unit);
        let is_global =
            |unit: &UnitName| self.operator.files.get(unit).is_some_and(|it| it.contains("Global="));
        let unit = model::parse_unit_key(key).or(assigned.filter(is_global))?;
        let state = |text: Option<&str>| {
            serde_json::from_value::<ConditionState>(
                serde_json::from_str::<Value>(text?).ok()?["conditions"].take(),
            )
            .ok()
        };
        let (new, old, options) =
            (state(self.store.text(key))?, state(before).unwrap_or_default(), self.conditions_of(&unit));
        let may_be = |condition: &Condition, truth: bool| {
            let condition = &condition.expand(&CopySpecifiers::without_machine(&unit));
            let is_recent =
                |path| self.history.flag_changes.get(path).is_some_and(|at| now() < *at + self.staleness());
            condition.key_path().is_none_or(is_recent) || self.holds(condition) == truth
        };
        if new.permit.is_some() && old.permit.is_none() {
            require!(
                options.start_conditions().all(|it| may_be(it, true)),
                "S9: {unit} may start although a condition is false"
            );
        } else if new.stopped && old.permit.is_some() {
            require!(
                options.start_conditions().any(|it| may_be(it, false)),
                "S9: {unit} must stop although its conditions hold"
            );
        }
        Some(())
    }
}
