//! Keeps a sticky unit from starting if its data has vanished from its home, or if the agent cannot read what it knew of that.

use std::collections::BTreeSet;
use std::time::Duration;

use muster_base::ids::UnitName;
use muster_base::process;
use muster_base::util::collect::CollectMap;
use muster_model::homes::{describe_loss, describe_unreadable_file};
use muster_model::options::local_data::DataLocation;
use muster_model::records::unit::DesiredUnitState;
use muster_systemd::transient::TransientCommand;

use super::DriverContext;
use super::dependencies::with_pulling_units;
use super::triggers::started_triggers;
use super::unit_table::UnitTable;
use crate::assignments::valid_records;
use crate::steps::UnitStep;
use crate::units::known_data::{locations, path_of, would_create};

const MOUNT_TIMEOUT: Duration = Duration::from_secs(90);

/// Notes the data that the installed sticky units have now. While a state file is unreadable, postpones their starts among
/// `steps`, and drops the stops that would precede a start.
pub(super) fn observe_data(context: &mut DriverContext, units: &mut UnitTable, steps: &mut Vec<UnitStep>) {
    let saved = || {
        Vec::from_iter(
            context
                .saved_units
                .borrow()
                .units
                .iter()
                .map(|(unit, saved)| (unit.clone(), saved.assignment.clone())),
        )
    };
    let assigned = context.assignments.read(|tree| Vec::from_iter(valid_records(tree))).unwrap_or_else(saved);
    context.known_data.retry_load();
    let read_error = context.known_data.read_error.as_ref().or(context.old_data.read_error.as_ref());
    let read_error = read_error.map(|error| describe_unreadable_file(error));
    let (mut in_use, mut blocked) = (BTreeSet::new(), BTreeSet::new());
    let earlier_errors = std::mem::take(&mut context.known_data.errors);
    let placed = assigned
        .into_iter()
        .filter(|(_, assignment)| {
            assignment.desired > DesiredUnitState::Inactive && assignment.moved_to.is_none()
        })
        .collect_map();
    for (unit, assignment) in &placed {
        if read_error.is_some() && assignment.sticky {
            let is_started = assignment.desired == DesiredUnitState::Launched;
            steps.retain(|step| {
                !(is_started && matches!(step, UnitStep::Stop { unit: stopped, .. } if stopped == unit))
            });
            blocked.insert(unit.clone());
        }
        if (assignment.is_home || context.known_data.units().any(|known| known == unit))
            && units.is_installed(unit)
            && let Ok(text) = context.files.read_unit_source(unit)
        {
            context.known_data.inherit(unit, assignment, &text, |other| !placed.contains_key(other));
            let is_current = units[unit]
                .completed()
                .is_some_and(|completed| completed.request.request == assignment.unit_generation);
            let has_run = is_current
                && units[unit]
                    .status
                    .as_ref()
                    .is_some_and(|status| status.active.is_running() || status.finished);
            context.known_data.observe(unit, assignment, &text, has_run);
            let is_started = assignment.desired == DesiredUnitState::Launched;
            in_use.extend(context.known_data.seen_locations(unit, &text).filter(|_| is_started));
            if units[unit].status.as_ref().is_none_or(|status| !status.active.is_running())
                && let Some(location) = context.known_data.vanished(unit, &text)
                && (is_started || !started_triggers(context, units, unit).is_empty())
            {
                context.known_data.errors.insert(unit.clone(), describe_loss(unit, &location));
            }
        }
    }
    context.known_data.save();
    if let Some(error) = read_error {
        for unit in with_pulling_units(context, units, blocked.clone()).intersection(&starting_units(steps)) {
            units.retry_after_transient_error(unit.clone(), error.clone());
        }
        context.known_data.errors.extend(blocked.into_iter().map(|unit| (unit, error.clone())));
    }
    context.known_data.update_links(&context.files, in_use, units.managed_names());
    for unit in earlier_errors.keys().filter(|unit| !context.known_data.errors.contains_key(*unit)) {
        retry_failed_starts(context, units, unit);
    }
}

/// Repeats the starts that have failed for lack of the data of `unit`: that of its socket, which gives up, and its own, if
/// the data has vanished in the middle of the job.
fn retry_failed_starts(context: &DriverContext, units: &mut UnitTable, unit: &UnitName) {
    let mut triggers = started_triggers(context, units, unit);
    triggers.retain(|trigger| units[trigger].status.as_ref().is_some_and(|status| status.active.is_failed()));
    let has_failed_assertion =
        units[unit].completed().is_some_and(|completed| completed.problem.ends_with("\"assert\""));
    triggers.extend(has_failed_assertion.then(|| unit.clone()));
    units.retry_unit_starts(triggers);
}

fn starting_units(steps: &[UnitStep]) -> BTreeSet<UnitName> {
    let units = steps.iter().filter_map(|step| match step {
        UnitStep::Start { unit, .. } => Some(unit.clone()),
        _ => None,
    });
    units.collect()
}

/// Postpones the starts among `steps` that would run a unit without its data, also through a dependency, or that would
/// create its location empty.
pub(super) fn postpone_starts_without_data(
    context: &DriverContext,
    units: &mut UnitTable,
    steps: &[UnitStep],
) {
    let starting = starting_units(steps);
    for unit in context.known_data.units().filter(|_| !starting.is_empty()) {
        let may_start = starting.contains(unit) || !units[unit].is_alive();
        let text = context.files.read_unit_source(unit).ok().filter(|_| may_start);
        let Some(location) = text.and_then(|text| context.known_data.vanished(unit, &text)) else { continue };
        let problem = describe_loss(unit, &location);
        if starting.contains(unit) && units.problems.error_message(unit) != Some(&problem) {
            request_mounts(context, &location);
        }
        let is_started = context.assignments.read(|tree| {
            valid_records(tree)
                .any(|(name, record)| name == *unit && record.desired == DesiredUnitState::Launched)
        });
        let creates_it = |other: &&UnitName| {
            let text = context.files.read_unit_source(other);
            text.is_ok_and(|text| would_create(other, &text, &location, is_started != Some(false)))
        };
        let users = units.managed_names().filter(creates_it).chain([unit]).cloned().collect();
        for blocked in with_pulling_units(context, units, users).intersection(&starting) {
            units.retry_after_transient_error(blocked.clone(), problem.clone());
        }
    }
}

/// Postpones the starts among `steps` of sticky units whose data a unit that has left this machine still uses, as after a rename.
pub(super) fn postpone_starts_on_busy_data(
    context: &DriverContext,
    units: &mut UnitTable,
    steps: &[UnitStep],
) {
    let mut sticky = starting_units(steps);
    if sticky.is_empty() {
        return;
    }
    let Some(assigned) = context.assignments.read(|tree| valid_records(tree).collect_map()) else { return };
    sticky.retain(|unit| assigned.get(unit).is_some_and(|assignment| assignment.sticky));
    let has_left = |unit: &&UnitName| {
        units[*unit].is_alive()
            && assigned.get(*unit).is_none_or(|it| it.desired == DesiredUnitState::Inactive)
    };
    let leaving = Vec::from_iter(units.managed_names().filter(has_left).cloned());
    let written = |unit: &UnitName| {
        BTreeSet::from_iter(
            context.files.read_unit_source(unit).iter().flat_map(|text| locations(unit, text)),
        )
    };
    for (unit, former) in sticky.iter().flat_map(|unit| leaving.iter().map(move |former| (unit, former))) {
        let Some(location) = written(unit).intersection(&written(former)).next().cloned() else { continue };
        for blocked in
            with_pulling_units(context, units, [unit.clone()].into()).intersection(&starting_units(steps))
        {
            units.retry_after_transient_error(
                blocked.clone(),
                format!("{former} still uses {location}, and is stopping"),
            );
        }
    }
}

/// Makes systemd mount the file system of `location`, as the unit's own start would. `WorkingDirectory=` implies that.
fn request_mounts(context: &DriverContext, location: &DataLocation) {
    let systemd = context.systemd.clone();
    let command = TransientCommand {
        working_dir: Some(path_of(location)),
        ..TransientCommand::new("mount", vec!["/bin/true".into()], MOUNT_TIMEOUT)
    };
    // The unit's next attempt shows whether the data is there.
    process::spawn(async move {
        let outcome = systemd.run_command(&command).await;
        tracing::debug!(path = ?command.working_dir, ?outcome, "asked systemd to mount the data of a unit");
    });
}
