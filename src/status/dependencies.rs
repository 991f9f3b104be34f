//! Explains why systemd has stopped a started unit together with another one.

use std::collections::BTreeSet;

use super::view::ClusterView;
use crate::ids::{MachineId, UnitName};
use crate::model::records::unit::DesiredUnitState;

/// Returns the stopped cluster unit that `unit` requires, directly or through units that are down too.
pub fn stopped_dependency<'a>(
    view: &'a ClusterView,
    unit: &UnitName,
    machine: &MachineId,
) -> Option<&'a UnitName> {
    let is_down = |name: &UnitName| {
        view.states.get(name).and_then(|it| it.get(machine)).is_none_or(|it| !it.active.is_running())
    };
    let (mut seen, mut open) = (BTreeSet::new(), vec![view.units.get(unit)?]);
    while let Some(record) = open.pop() {
        for name in record.options.ties.requires.iter().filter(|it| !it.is_template() && is_down(it)) {
            match view.units.get(name) {
                Some(other) if other.desired != DesiredUnitState::Launched => return Some(name),
                Some(other) if seen.insert(name) => open.push(other),
                _ => {}
            }
        }
    }
    None
}

pub fn dependency_note(dependency: &UnitName) -> String {
    format!("requires {dependency}, which is stopped")
}
