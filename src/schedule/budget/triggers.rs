//! Keeps budgets from parting a timer, socket or path unit from the service that it starts. Does no I/O.

use std::collections::BTreeSet;

use muster_base::ids::{MachineId, UnitName};
use muster_cluster::ClusterView;
use muster_model::records::budget::{BudgetMembers, BudgetSlot, DisruptionCause};
use muster_model::records::unit::DesiredUnitState;
use muster_model::unitfile::trigger::is_trigger_unit;

/// Returns the service of a timer, or the unit that another trigger follows.
fn service_of<'a>(cluster: &'a ClusterView, trigger: &UnitName) -> Option<&'a UnitName> {
    let options = &cluster.units.get(trigger).filter(|_| is_trigger_unit(trigger))?.options;
    let is_placed =
        |service: &&UnitName| cluster.units.get(*service).is_some_and(|record| !record.options.global);
    options.job.service.as_ref().or(options.machine_of.first()).filter(is_placed)
}

/// Returns a name that is the same for a service and its triggers. For any other unit, it is the unit's own.
pub(super) fn trigger_set_name<'a>(cluster: &'a ClusterView, unit: &'a UnitName) -> &'a UnitName {
    let idle = cluster.units.get(unit).filter(|record| record.desired == DesiredUnitState::Loaded);
    let followed =
        idle.and_then(|record| record.options.machine_of.iter().find(|other| is_trigger_unit(other)));
    let unit = followed.unwrap_or(unit);
    service_of(cluster, unit).unwrap_or(unit)
}

/// Returns whether `unit` is a trigger whose service is already placed on `target`. It is of no use anywhere else.
pub(super) fn joins_its_service(cluster: &ClusterView, unit: &UnitName, target: &MachineId) -> bool {
    let placement = service_of(cluster, unit).and_then(|service| cluster.placements.get(service));
    placement.is_some_and(|placement| placement.machine.as_ref() == Some(target))
}

/// Leaves one slot in a budget for the move of a service and its triggers, because more might never fit.
pub(super) fn share_slots_of_triggers(
    cluster: &ClusterView,
    coverage: &BudgetMembers,
    slots: &[BudgetSlot],
) -> Vec<BudgetSlot> {
    let moved_unit = |slot: &BudgetSlot| {
        let is_counted =
            slot.cause == DisruptionCause::Move && coverage.members.contains(&slot.unit_or_machine);
        slot.unit_or_machine.parse::<UnitName>().ok().filter(|_| is_counted)
    };
    let mut counted: BTreeSet<UnitName> = slots.iter().filter_map(moved_unit).collect();
    let is_needed = |slot: &&BudgetSlot| {
        moved_unit(slot)
            .and_then(|unit| service_of(cluster, &unit))
            .is_none_or(|service| counted.insert(service.clone()))
    };
    slots.iter().filter(is_needed).cloned().collect()
}
