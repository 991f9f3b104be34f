//! Dependencies between cluster units, which can arrive on a machine in any order.

use std::collections::{BTreeMap, BTreeSet};

use muster_base::ids::UnitName;
use muster_model::options::UnitOptions;
use muster_model::options::ties::Ties;
use muster_model::unitfile::specifiers::{HostSpecifiers, expand};
use muster_model::unitfile::{self, UnitFileEntry};

use super::DriverContext;
use super::unit_table::UnitTable;
use crate::handover::PendingMoves;
use crate::steps::UnitAssignment;

/// The options by which the start of a unit also starts other units.
const PULLING_KEYS: [&str; 4] = ["Requires", "Wants", "BindsTo", "Upholds"];

/// The options by which a unit stops together with other units.
const STOP_FOLLOWING_KEYS: [&str; 5] = ["Requires", "Requisite", "BindsTo", "PartOf", "StopPropagatedFrom"];

/// Returns the units that the options `keys` of `[Unit]` name.
fn listed_units<'a>(
    unit: &'a UnitName,
    entries: &'a [UnitFileEntry],
    keys: &'a [&str],
) -> impl Iterator<Item = UnitName> + 'a {
    let lists = entries.iter().filter(|it| &*it.section == "Unit" && keys.contains(&it.key.as_str()));
    let words = lists.flat_map(|entry| entry.value.split_whitespace());
    words.filter_map(|word| expand(word, unit, &HostSpecifiers::new()).ok()?.parse().ok())
}

/// Installed units, each with the other units that its file names.
pub(super) struct ListedUnits(Vec<(UnitName, BTreeSet<UnitName>)>);

impl ListedUnits {
    fn read<'a>(context: &DriverContext, units: impl Iterator<Item = &'a UnitName>, keys: &[&str]) -> Self {
        let read_file = |unit: &UnitName| {
            let text = std::fs::read_to_string(context.files.unit_path(unit)).ok()?;
            Some((unit.clone(), listed_units(unit, &unitfile::parse(&text).ok()?, keys).collect()))
        };
        Self(units.filter_map(read_file).collect())
    }

    /// Reads the dependencies that would stop each unit whose start is on its way. systemd may not have loaded that unit yet.
    pub(super) fn of_starting_units(context: &DriverContext, units: &UnitTable) -> Self {
        let starting = units.iter().filter(|(_, slot)| slot.is_starting() && !slot.is_alive());
        Self::read(context, starting.map(|(unit, _)| unit), &STOP_FOLLOWING_KEYS)
    }

    /// Reads the dependencies that would stop each installed unit.
    pub(super) fn of_managed_units(context: &DriverContext, units: &UnitTable) -> Self {
        Self::read(context, units.managed_names(), &STOP_FOLLOWING_KEYS)
    }

    /// Adds to `found` the units that name one of them, directly or through other units.
    pub(super) fn add_referrers(&self, found: &mut BTreeSet<UnitName>) {
        while let Some((unit, _)) =
            self.0.iter().find(|(unit, listed)| !found.contains(unit) && !listed.is_disjoint(found))
        {
            found.insert(unit.clone());
        }
    }
}

/// Adds to `services` the units whose start would start one of them, directly or through other units. Sockets are left
/// out, because the services wait for them.
pub(super) fn with_pulling_units(
    context: &DriverContext,
    units: &UnitTable,
    mut services: BTreeSet<UnitName>,
) -> BTreeSet<UnitName> {
    let candidates = units.managed_names().filter(|unit| !services.is_empty() && unit.suffix() != "socket");
    ListedUnits::read(context, candidates, &PULLING_KEYS).add_referrers(&mut services);
    services
}

/// Returns the units that are down and about to get another file. A start that pulls one in would run its old file.
pub(super) fn units_awaiting_new_file<'a>(
    units: &'a UnitTable,
    desired: &'a BTreeMap<UnitName, UnitAssignment>,
) -> impl Iterator<Item = UnitName> + 'a {
    let outdated = units.managed().filter(|(unit, installed)| {
        matches!(desired.get(*unit), Some(UnitAssignment::Assigned { hash, .. }) if *hash != installed.hash)
    });
    outdated
        .map(|(unit, _)| unit)
        .filter(|unit| !units[*unit].is_alive() && can_be_installed(units, unit))
        .cloned()
}

/// Returns whether nothing known keeps the agent from writing a unit's file now.
fn can_be_installed(units: &UnitTable, unit: &UnitName) -> bool {
    units[unit].retry_at.is_none()
        && !units.may_have_name_conflict(unit)
        && units.problems.error_message(unit).is_none()
}

/// Returns the units that failed to start because of a missing dependency that has since been installed.
pub(super) fn units_with_resolved_dependency(units: &UnitTable) -> Vec<UnitName> {
    let names = units.managed().filter_map(|(unit, installed)| {
        let completed = installed.completed.as_ref().filter(|completed| completed.refused)?;
        let missing = parse_missing_dependency(&completed.problem).filter(|missing| missing != unit)?;
        let has_arrived = units.is_installed(&missing) && units[&missing].status.as_ref()?.load == "loaded";
        (has_arrived && units[unit].job.is_none()).then(|| unit.clone())
    });
    names.collect()
}

/// Returns whether the start of a unit must be delayed until the units that it pulls in and its handlers are installed.
/// A service with ties or `MachineOf=` also waits for the start of those in `After=`, because systemd applies that
/// option only to jobs that are already queued.
pub(super) fn must_wait_for_dependency(
    context: &DriverContext,
    units: &UnitTable,
    unit: &UnitName,
    desired: &BTreeMap<UnitName, UnitAssignment>,
) -> bool {
    let Ok(text) = std::fs::read_to_string(context.files.unit_path(unit)) else { return false };
    let Ok(entries) = unitfile::parse(&text) else { return false };
    let ties = Ties::parse(unit, &entries);
    let mut needed = ties.requires.iter().chain(&ties.wants).chain(&ties.handlers);
    if needed
        .any(|other| other.template().iter().chain([other]).any(|it| is_load_pending(units, it, desired)))
    {
        return true;
    }
    let machine_of = UnitOptions::parse(unit, &text).unwrap_or_default().machine_of;
    let is_listed_in = |keys, other: &UnitName| listed_units(unit, &entries, keys).any(|it| it == *other);
    let must_wait = |other: &UnitName| {
        let is_pulled_in = units.is_installed(other) && is_listed_in(&PULLING_KEYS, other);
        other != unit
            && is_listed_in(&["After"], other)
            && !is_pulled_in
            && is_start_pending(units, other, desired)
    };
    let is_tied = ties.tied_units().any(|other| desired.contains_key(other));
    let others = desired.keys().filter(|_| is_tied);
    unit.suffix() == "service" && machine_of.iter().chain(others).any(must_wait)
}

/// Returns whether an assigned unit is about to be installed, or about to be stopped for a request that only loads it.
fn is_load_pending(units: &UnitTable, unit: &UnitName, desired: &BTreeMap<UnitName, UnitAssignment>) -> bool {
    let Some(UnitAssignment::Assigned { request, .. }) = desired.get(unit) else { return false };
    let is_loaded =
        units.is_installed(unit) && (request.launched || units.completed_request(unit) == Some(*request));
    !is_loaded && can_be_installed(units, unit)
}

/// Returns whether a unit with `Preempt=yes` must wait for a unit that it may have preempted. The scheduler waits too,
/// but cannot see a unit that has started and is not reported yet.
pub(super) fn must_wait_for_victim(
    context: &DriverContext,
    units: &UnitTable,
    pending_moves: &PendingMoves,
    unit: &UnitName,
    desired: &BTreeMap<UnitName, UnitAssignment>,
) -> bool {
    let resources = |unit: &UnitName| {
        Some(UnitOptions::parse(unit, &context.files.read_unit_source(unit).ok()?).ok()?.resources)
    };
    let Some(own) = resources(unit).filter(|it| it.preempt) else { return false };
    units.managed_names().any(|other| {
        let observed = units.observe(other);
        !matches!(desired.get(other), Some(UnitAssignment::Assigned { .. }))
            && (observed.has_job || observed.is_running != Some(false))
            && pending_moves.incomplete().all(|moving| moving != other)
            && resources(other).is_some_and(|it| it.priority < own.priority && !it.claim.is_zero())
    })
}

fn is_start_pending(
    units: &UnitTable,
    unit: &UnitName,
    desired: &BTreeMap<UnitName, UnitAssignment>,
) -> bool {
    let Some(UnitAssignment::Assigned { request, .. }) = desired.get(unit) else { return false };
    let completed = units[unit].completed();
    request.launched
        && completed.is_none_or(|completed| completed.request != *request)
        && units[unit].retry_at.is_none()
        && !units.may_have_name_conflict(unit)
        && !units[unit].is_alive()
}

/// Extracts the unit name from systemd's error message "Unit NAME not found." The missing unit may be an indirect
/// dependency.
fn parse_missing_dependency(problem: &str) -> Option<UnitName> {
    problem.rsplit_once(" not found")?.0.rsplit(' ').next()?.parse().ok()
}
