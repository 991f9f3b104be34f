//! Tells which units and machines a budget covers, and which of them are available.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;

use muster_base::ids::{MachineId, UnitName};
use muster_cluster::{ClusterView, CopyKey, Health, StartStage};
use muster_model::records::budget::{Budget, BudgetMembers, copy_member_name};
use muster_model::records::unit::{DesiredUnitState, UnitRecord};
use muster_model::records::update::is_surge_replica;
use muster_model::timer_services::timers_with_services;

use super::services;
use crate::placement::planner::claims;

/// Returns the units and machines that a budget covers, and which of them are down.
pub fn budget_members(cluster: &ClusterView, name: &str, budget: &Budget) -> BudgetMembers {
    let mut coverage = BudgetMembers::default();
    let patterns = budget.unit_patterns();
    let timer_services = LazyCell::new(|| services_with_running_timer(cluster));
    for (unit, record) in cluster.units_to_schedule() {
        if !patterns.matches(unit) && !record.options.budgets.iter().any(|known| known == name) {
            continue;
        }
        if record.options.global {
            add_global_copies(&mut coverage, cluster, unit, record);
            continue;
        }
        // Skip the temporary replicas of `MaxSurge=`. Otherwise the budget could block removing them or reverting the
        // update.
        if is_surge_replica(&cluster.units, unit) {
            continue;
        }
        coverage.members.insert(unit.to_string());
        let availability = availability(cluster, unit);
        if availability != Availability::Available && !is_idle_on_purpose(cluster, unit, &timer_services) {
            coverage.down.insert(unit.to_string());
            coverage
                .unconfirmed
                .extend((availability == Availability::Unconfirmed).then(|| unit.to_string()));
        }
    }
    for adopted in &cluster.adopted {
        let named = adopted.record.iter().flat_map(|record| &record.budgets).any(|known| known == name);
        if named || patterns.matches(&adopted.unit) {
            let member = adopted.budget_member_name();
            coverage.down.extend((!adopted.is_healthy()).then(|| member.clone()));
            coverage.by_machine.entry(adopted.machine.to_string()).or_default().push(member.clone());
            coverage.members.insert(member);
        }
    }
    for (id, machine) in &cluster.machines {
        if budget.covers_machine(id, &machine.metadata) {
            coverage.members.insert(id.to_string());
        }
    }
    for id in &budget.known_machines {
        let machine = cluster.machines.get(id);
        if machine.is_none_or(|machine| budget.covers_machine(id, &machine.metadata)) {
            coverage.members.insert(id.to_string());
        }
        if machine.is_none() {
            coverage.down.insert(id.to_string());
        }
    }
    coverage
}

/// Adds each copy of a started global unit as a member of its own.
fn add_global_copies(
    coverage: &mut BudgetMembers,
    cluster: &ClusterView,
    unit: &UnitName,
    record: &UnitRecord,
) {
    let assignments =
        cluster.global_assignments(unit).filter(|_| record.desired == DesiredUnitState::Launched);
    for (id, assignment) in assignments {
        let member = copy_member_name(unit, id);
        if services::is_copy_idle_on_purpose(record, cluster.copy(unit, id), assignment.conditions.as_deref())
        {
            continue;
        }
        let availability = copy_availability(cluster, unit, record, id);
        coverage.down.extend((availability != Availability::Available).then(|| member.clone()));
        coverage.unconfirmed.extend((availability == Availability::Unconfirmed).then(|| member.clone()));
        coverage.by_machine.entry(id.to_string()).or_default().push(member.clone());
        coverage.global_copies.insert(member.clone(), id.clone());
        coverage.members.insert(member);
    }
}

/// How a unit counts in its budgets, from worst to best.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Availability {
    /// The unit counts against its budgets. It needs no room to be disrupted, so a service that is broken everywhere blocks
    /// no drain.
    Down,
    /// The unit counts against its budgets, but may be serving. Disrupting it needs room, or an outage of the store would
    /// allow every disruption.
    Unconfirmed,
    Available,
}

/// Judges a started unit by the best of its copies.
fn availability(cluster: &ClusterView, unit: &UnitName) -> Availability {
    let Some(record) = cluster.units.get(unit).filter(|it| it.desired == DesiredUnitState::Launched) else {
        return Availability::Down;
    };
    let machines = cluster.copies.get(unit).into_iter().flat_map(BTreeMap::keys);
    machines.map(|id| copy_availability(cluster, unit, record, id)).max().unwrap_or(Availability::Down)
}

fn copy_availability(
    cluster: &ClusterView,
    unit: &UnitName,
    record: &UnitRecord,
    id: &MachineId,
) -> Availability {
    let status = cluster.copy(unit, id);
    let is_being_updated = status.lag.file && record.update.is_some();
    // A machine that reports an error may never catch up, and its old process serves meanwhile.
    let may_restart = (status.lag.request || status.lag.placement) && !status.has_error;
    let is_among =
        |copies: &BTreeSet<CopyKey>| !copies.is_empty() && copies.contains(&(unit.clone(), id.clone()));
    match status.health {
        health if health.is_active() && is_among(&cluster.permitted) => Availability::Down,
        // The copy serves until it has its permit, which takes a slot.
        Health::Serving { .. } if is_among(&cluster.asking) && !status.is_withdrawn => {
            Availability::Available
        }
        _ if cluster.is_stopped_for_transfer(unit) => Availability::Down,
        _ if status.is_withdrawn || is_being_updated || claims::is_preempted_on(cluster, unit, id) => {
            Availability::Down
        }
        Health::Serving { .. } if !may_restart => Availability::Available,
        Health::Serving { .. } | Health::Starting(StartStage::Unchecked) | Health::Unknown => {
            Availability::Unconfirmed
        }
        Health::Starting(_) | Health::Finished | Health::Unhealthy | Health::Down(_) => Availability::Down,
    }
}

/// Returns whether stopping a unit may take it out of service, and therefore needs room in its budgets.
pub fn may_be_serving(cluster: &ClusterView, unit: &UnitName) -> bool {
    availability(cluster, unit) != Availability::Down
}

/// Returns whether a unit is idle on purpose: finished, a loaded job, stopped by a condition, or among `timer_services`.
pub(super) fn is_idle_on_purpose<'a>(
    cluster: &ClusterView,
    unit: &UnitName,
    timer_services: &impl Deref<Target = BTreeSet<&'a UnitName>>,
) -> bool {
    match cluster.units.get(unit).map(|record| record.desired) {
        Some(DesiredUnitState::Launched) => {
            cluster.is_finished(unit)
                || cluster.job_states.get(unit).is_some_and(|(_, state)| !state.refused)
                || cluster.is_stopped_by_condition(unit)
        }
        Some(DesiredUnitState::Loaded) => timer_services.contains(unit),
        Some(DesiredUnitState::Inactive) | None => false,
    }
}

pub(super) fn services_with_running_timer(cluster: &ClusterView) -> BTreeSet<&UnitName> {
    let timers = timers_with_services(&cluster.units);
    let running = timers.filter(|(timer, _)| availability(cluster, timer) == Availability::Available);
    running.map(|(_, service)| service).collect()
}

/// Returns the machines that match a disruption budget but are not in its `known_machines` yet.
pub fn newly_covered_machines(cluster: &ClusterView, budget: &Budget) -> Vec<MachineId> {
    let counted = cluster.machines.iter().filter(|(id, machine)| {
        budget.covers_machine(id, &machine.metadata) && !budget.known_machines.contains(*id)
    });
    counted.map(|(id, _)| id.clone()).collect()
}
