//! Applies the planned steps: changes unit files inline, starts background tasks and handles their results.

use std::collections::{BTreeMap, BTreeSet};

use muster_base::ids::UnitName;
use muster_base::util::collect::CollectMap;
use muster_model::options::failure::OnHeartbeatLost;
use muster_model::unitfile::trigger::is_trigger_unit;

use super::DriverContext;
use super::UnitDriver;
use super::dependencies::{
    must_wait_for_dependency, must_wait_for_victim, units_awaiting_new_file, units_with_resolved_dependency,
    with_pulling_units,
};
use super::fetch::{handle_fetch_outcome, spawn_fetch};
use super::installer::{daemon_reload, install_units, remove_units};
use super::jobs::{DriverTaskResult, handle_job_end};
use super::recovery_program::run_recovery_program;
use super::triggers::{retry_failed_trigger_units, services_awaiting_sockets, start_trigger_unit};
use super::unit_table::{UnitSlot, UnitTable};
use super::vanished_data::{observe_data, postpone_starts_on_busy_data, postpone_starts_without_data};
use crate::steps::{ObservedUnit, RecoveryAction, UnitAssignment, UnitStep, plan_steps};
use crate::units::files::CompletedRequest;

impl UnitDriver {
    pub(super) async fn apply_steps(&mut self, desired: &BTreeMap<UnitName, UnitAssignment>) {
        let Self { context, units, dependents, pending_moves, fetched_unit_files, .. } = self;
        let with_files = units.names_where(UnitSlot::has_files);
        let observed = desired.keys().chain(&with_files).map(|unit| {
            (unit.clone(), ObservedUnit { recovery: recovery_action(context, unit), ..units.observe(unit) })
        });
        let texts = fetched_unit_files.keys().cloned().collect();
        let mut steps = plan_steps(desired, &observed.collect_map(), &texts);
        // Install all unit files in one batch, because systemd takes as long for many files as for one.
        let writes = steps.iter().filter_map(|step| match step {
            UnitStep::Write { unit, hash, generation, stop_within } => {
                Some((unit, hash, *generation, *stop_within))
            }
            _ => None,
        });
        let written = install_units(context, units, fetched_unit_files, writes.collect()).await;
        retry_failed_trigger_units(context, units, &written);
        let resolved = units_with_resolved_dependency(units);
        units.retry_unit_starts(resolved);
        let removals = steps.iter().filter_map(|step| match step {
            UnitStep::Remove { unit } => Some(unit.clone()),
            _ => None,
        });
        remove_units(context, units, removals.collect()).await;
        observe_data(context, units, &mut steps);
        postpone_starts_without_data(context, units, &steps);
        postpone_starts_on_busy_data(context, units, &steps);
        let deferred = units_with_deferred_start(context, units, desired);
        // Reload systemd only if a file has changed. Otherwise every retry of a failing write would cause a reload.
        let has_new_files =
            !written.is_empty() || units.any(|slot| slot.needs_reload && slot.retry_at.is_none());
        // Some steps end without an event, so request the round in which their dependents can resume.
        let may_resume_dependents = |step: &UnitStep| match step {
            UnitStep::MarkCompleted { unit, request } => request.launched || written.contains(unit),
            step => matches!(step, UnitStep::Remove { .. }),
        };
        if steps.iter().any(may_resume_dependents) {
            units.mark_stale(dependents.names());
        }
        let mut steps = dependents.prepare_stops(context, units, pending_moves, steps).await;
        // A restart that has to wait must leave its copy in service discovery.
        steps.retain(|step| {
            step.stopped_unit().is_none_or(|unit| {
                !self.must_wait(&step.step, &deferred, desired)
                    && (self.units[unit].retry_at.is_none() || matches!(step.step, UnitStep::Stop { .. }))
            })
        });
        let steps = self.hold_stops(steps, desired).await;
        for step in self.dependents.record_stops(&self.units, steps) {
            match step {
                UnitStep::Reload if !has_new_files => {}
                _ if self.must_wait(&step, &deferred, desired) => {}
                UnitStep::Stop { unit, request } if !desired.contains_key(&unit) => {
                    // The same request can return during the stop, and must then start the unit again.
                    self.units.void_start(unit.clone());
                    self.tasks.spawn_job(&self.context, &mut self.units, unit, request, false);
                }
                step => self.apply_step(step).await,
            }
        }
        self.drop_fetched_files(desired);
    }

    /// Returns whether `step` is a start that waits for another unit.
    fn must_wait(
        &self,
        step: &UnitStep,
        deferred: &BTreeSet<UnitName>,
        desired: &BTreeMap<UnitName, UnitAssignment>,
    ) -> bool {
        let Self { context, units, dependents, pending_moves, .. } = self;
        let UnitStep::Start { unit, .. } = step else { return false };
        deferred.contains(unit)
            || dependents.is_dependency_changing(units, unit, desired)
            || must_wait_for_victim(context, units, pending_moves, unit, desired)
            || must_wait_for_dependency(context, units, unit, desired)
    }

    /// Fetched unit files are cached only until they are written, which follows the stop of the old process.
    fn drop_fetched_files(&mut self, desired: &BTreeMap<UnitName, UnitAssignment>) {
        let is_idle = !self.units.any(|slot| slot.job.is_some());
        let is_stopping = |unit: &UnitName| self.context.stops.read(|stops| stops.stop_of(unit).is_some());
        let is_awaited = |fetched: &String| {
            desired.iter().any(|(unit, assignment)| {
                matches!(assignment, UnitAssignment::Assigned { hash, .. } if hash == fetched)
                    && is_stopping(unit)
            })
        };
        self.fetched_unit_files.retain(|hash, _| !is_idle || is_awaited(hash));
        for (unit, slot) in self.units.iter_mut() {
            slot.converted.take_if(|_| is_idle && !is_stopping(unit) || !desired.contains_key(unit));
        }
        self.context.files.credentials.retain(self.units.versions_in_use());
    }

    async fn apply_step(&mut self, step: UnitStep) {
        let Self { context, units, tasks, dependents, .. } = self;
        if let UnitStep::Start { unit, .. } = &step {
            dependents.forget_stopped_dependent(unit);
        }
        match step {
            UnitStep::Fetch { unit, hash } => spawn_fetch(context, units, tasks, unit, hash),
            // `apply_steps` has already run these as a batch.
            UnitStep::Write { .. } | UnitStep::Remove { .. } => {}
            UnitStep::Reload => daemon_reload(context, units).await,
            // Skip a unit whose file write has just failed.
            UnitStep::Start { unit, .. } | UnitStep::MarkCompleted { unit, .. }
                if units[&unit].retry_at.is_some() => {}
            UnitStep::Start { unit, request } if is_trigger_unit(&unit) => {
                start_trigger_unit(context, units, tasks, unit, request).await
            }
            UnitStep::Start { unit, request } => tasks.spawn_job(context, units, unit, Some(request), true),
            UnitStep::Stop { unit, request } => tasks.spawn_job(context, units, unit, request, false),
            UnitStep::RunRecoveryProgram { unit, request } => {
                run_recovery_program(context, units, tasks, unit, request)
            }
            UnitStep::MarkCompleted { unit, request } => {
                // Request a status refresh. The end of a systemd job normally does so, but this step runs no job.
                if units[&unit].status.as_ref().is_none_or(|status| status.load == "not-found") {
                    units.slot(&unit).is_status_stale = true;
                }
                units.mark_completed(&unit, request.into());
            }
        }
    }

    pub(super) fn handle_task_result(&mut self, outcome: Result<DriverTaskResult, tokio::task::JoinError>) {
        let Self { context, units, fetched_unit_files, .. } = self;
        match outcome {
            Ok(DriverTaskResult::Fetched { unit, hash, outcome }) => {
                units.slot(&unit).job = None;
                handle_fetch_outcome(units, fetched_unit_files, unit, hash, outcome);
            }
            Ok(DriverTaskResult::Job { unit, number, request, start, ended }) => {
                units.slot(&unit).is_status_stale = true;
                context.stops.read(|stops| {
                    units.mark_stale(stops.stop_of(&unit).into_iter().flat_map(|stop| stop.copies.keys()))
                });
                // Ignore the result of a start that a stop has superseded.
                if units[&unit].job.as_ref().is_some_and(|job| job.number == number) {
                    let missing_target = units.slot(&unit).job.take().and_then(|job| job.missing_target);
                    handle_job_end(context, units, unit, request, start, &ended, missing_target);
                }
            }
            Ok(DriverTaskResult::FailureOutput { unit, last_exit_id, lines }) => {
                units.slot(&unit).exit_output = Some((last_exit_id, Some(lines)));
            }
            Ok(DriverTaskResult::RecoveryEnded { unit, request, problem }) => {
                units.slot(&unit).is_recovering = false;
                let completed = units[&unit].completed();
                if completed.is_some_and(|completed| completed.request == request) && !problem.is_empty() {
                    units.mark_completed(&unit, CompletedRequest { problem, ..request.into() });
                }
            }
            Ok(DriverTaskResult::Superseded { unit, number }) => {
                units.slot(&unit).job.take_if(|job| job.number == number);
            }
            Ok(DriverTaskResult::Deferred { unit, problem }) => {
                units.slot(&unit).job = None;
                units.mark_request_incomplete(&unit);
                units.retry_after_transient_error(unit, problem);
            }
            // The task was aborted because a newer job replaced it. It cannot be a panic: `spawn_task` catches those.
            Err(_) => {}
        }
    }
}

/// Returns the units that must not start yet, with those whose start would pull one of them in.
fn units_with_deferred_start(
    context: &DriverContext,
    units: &UnitTable,
    desired: &BTreeMap<UnitName, UnitAssignment>,
) -> BTreeSet<UnitName> {
    let mut unready = services_awaiting_sockets(context, units, desired);
    unready.extend(units_awaiting_new_file(units, desired));
    with_pulling_units(context, units, unready)
}

fn recovery_action(context: &DriverContext, unit: &UnitName) -> Option<RecoveryAction> {
    context.health_reports.borrow().lost.get(unit).map(|loss| match loss.on_lost {
        OnHeartbeatLost::Exec(_) | OnHeartbeatLost::Reboot => RecoveryAction::RunProgram,
        _ => RecoveryAction::Restart,
    })
}
