//! Orders the start of timers, path units and sockets against the units that they trigger.
//!
//! systemd refuses a trigger whose target is not loaded, and a socket whose service already runs. A trigger and its
//! target can arrive on a machine in either order.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use muster_base::ids::UnitName;
use muster_base::util::error_chain::format_error_chain;
use muster_model::parse_assignment_key;
use muster_model::records::unit::{AssignmentRecord, UnitJobType};
use muster_model::unitfile::trigger;
use muster_systemd::transient::{TransientCommand, TransientUnitOutcome};

use super::DriverContext;
use super::drop_ins::reset_first_run;
use super::jobs::DriverTasks;
use super::unit_table::UnitTable;
use crate::steps::{UnitAssignment, UnitRequest};
use crate::units::host_specifiers::read_host_specifiers;

const STAMP_REMOVAL_TIMEOUT: Duration = Duration::from_secs(5);

fn unit_activated_by(context: &DriverContext, unit: &UnitName) -> Option<UnitName> {
    let text = std::fs::read_to_string(context.files.unit_path(unit)).ok()?;
    trigger::triggered_unit(unit, &text, &read_host_specifiers(&text))
}

/// Returns the started timers, path units and sockets that activate `unit`.
pub(super) fn started_triggers(context: &DriverContext, units: &UnitTable, unit: &UnitName) -> Vec<UnitName> {
    let triggers = units.managed_names().filter(|other| {
        trigger::is_trigger_unit(other)
            && units.completed_request(other).is_some_and(|request| request.launched)
            && unit_activated_by(context, other).as_ref() == Some(unit)
    });
    triggers.cloned().collect()
}

/// Starts a timer, path or socket unit. Does nothing while the file of the unit that it activates is still being
/// fetched.
pub(super) async fn start_trigger_unit(
    context: &DriverContext,
    units: &mut UnitTable,
    tasks: &mut DriverTasks,
    unit: UnitName,
    request: UnitRequest,
) {
    let mut missing = None;
    if let Some(target) = unit_activated_by(context, &unit) {
        let is_installed = units.is_installed(&target);
        if !is_installed && units[&target].job.is_some() {
            return;
        }
        // The query also makes systemd load a file that was linked after its last reload.
        match context.systemd.brief_status(std::slice::from_ref(&target)).await {
            Ok(found) if target.is_template() || found.iter().any(|it| it.load == "not-found") => {
                missing = (!is_installed).then_some(target);
            }
            Ok(_) => {}
            Err(error) => return units.retry_after_transient_error(unit, format_error_chain(&error)),
        }
    }
    let starts_anew = !units[&unit].is_alive() || units.job_type_for(&unit, request) == UnitJobType::Restart;
    if let Some(installed) = units[&unit].managed.as_ref().filter(|_| starts_anew)
        && let Err(problem) = reset_first_run(context, &unit, installed).await
    {
        return units.retry_after_transient_error(unit, problem);
    }
    // Try the start even if the target is missing, because a drop-in on the host may name another target.
    tasks.spawn_job(context, units, unit.clone(), Some(request), true);
    if let Some(job) = &mut units.slot(&unit).job {
        job.missing_target = missing;
    }
}

/// Deletes the stamps that `Persistent=true` has left of timers that have moved away. Such a timer would otherwise repeat,
/// on its return, a run that another machine has made.
pub(super) async fn remove_stamps_of_moved_timers(
    context: &DriverContext,
    units: &UnitTable,
    search_path: &[PathBuf],
) {
    let moved = context.assignments.read(|tree| {
        let timers = tree.files.iter().filter(|(key, _)| key.ends_with(".timer"));
        Vec::from_iter(timers.filter_map(|(key, file)| {
            serde_json::from_str::<AssignmentRecord>(&file.value).ok()?.moved_to?;
            Some(parse_assignment_key(key)?.1)
        }))
    });
    for timer in moved.into_iter().flatten().filter(|timer| units[timer].managed.is_none()) {
        let stamp = trigger::timer_stamp_path(&timer);
        let may_be_local =
            || search_path.is_empty() || !context.files.find_local_unit_files(&timer, search_path).is_empty();
        if Path::new(&stamp).exists() && !may_be_local() {
            remove_stamp(context, &timer).await;
        }
    }
}

/// Makes a timer with `Persistent=true` count from its next start.
pub(super) async fn remove_stamp(context: &DriverContext, timer: &UnitName) {
    let stamp = trigger::timer_stamp_path(timer);
    if !Path::new(&stamp).exists() {
        return;
    }
    // The agent's sandbox has the directory only for reading.
    let command =
        TransientCommand::new("stamp", vec!["/bin/rm".into(), "-f".into(), stamp], STAMP_REMOVAL_TIMEOUT);
    let outcome = context.systemd.run_command(&command).await;
    if !matches!(outcome, Ok(TransientUnitOutcome::Exited(0))) {
        tracing::warn!(%timer, ?outcome, "cannot delete the stamp of a timer; it may run off schedule at its next start");
    }
}

/// Starts failed timer, path and socket units again once their target unit is installed. `written` lists the units
/// whose files were just written.
pub(super) fn retry_failed_trigger_units(
    context: &DriverContext,
    units: &mut UnitTable,
    written: &BTreeSet<UnitName>,
) {
    let should_retry = |unit: &&UnitName| {
        let completed = units[*unit].completed();
        let Some(completed) = completed.filter(|completed| completed.failed && completed.request.launched)
        else {
            return false;
        };
        match trigger::parse_missing_target(&completed.problem) {
            Some(target) => units.is_installed(&target),
            None => {
                !written.is_empty()
                    && unit_activated_by(context, unit).is_some_and(|it| written.contains(&it))
            }
        }
    };
    let triggers = units.managed_names().filter(|unit| trigger::is_trigger_unit(unit));
    let triggers: Vec<UnitName> = triggers.filter(should_retry).cloned().collect();
    units.retry_unit_starts(triggers);
}

/// Returns the services that must wait until their socket unit has started.
pub(super) fn services_awaiting_sockets(
    context: &DriverContext,
    units: &UnitTable,
    desired: &BTreeMap<UnitName, UnitAssignment>,
) -> BTreeSet<UnitName> {
    let sockets = desired.iter().filter(|(unit, _)| unit.suffix() == "socket");
    // Until a socket's unit file is fetched, its `Service=` is unknown, so all services must wait.
    let is_unfetched = |(socket, assignment): (&UnitName, &UnitAssignment)| {
        matches!(assignment, UnitAssignment::Assigned { request, .. } if request.launched)
            && units[socket].managed.is_none()
            && !units.may_have_name_conflict(socket)
            && units.problems.error_message(socket).is_none()
    };
    if sockets.clone().any(is_unfetched) {
        return desired.keys().filter(|unit| unit.suffix() == "service").cloned().collect();
    }
    let services = sockets.filter_map(|(socket, assignment)| {
        let UnitAssignment::Assigned { hash, request, .. } = assignment else { return None };
        let installed = units[socket].managed.as_ref()?;
        let completed = installed.completed.as_ref();
        // A running socket still has a start pending if its installed file is outdated.
        let keeps_running = installed.hash == *hash && units[socket].is_alive();
        let is_pending = request.launched
            && completed.is_none_or(|completed| completed.request != *request)
            && units[socket].retry_at.is_none()
            && !keeps_running;
        if is_pending { unit_activated_by(context, socket) } else { None }
    });
    services.collect()
}
