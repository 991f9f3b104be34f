//! Starts units again that systemd stopped because a unit that they depend on was stopped by Muster, or has crashed.
//!
//! systemd propagates a stop along `Requires=`, `PartOf=` and their relatives, but not the start that follows. The
//! driver therefore records the running dependents on disk before each stop or restart, and those that a crash has
//! taken down once it sees that.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::join_all;

use muster_base::ids::UnitName;
use muster_base::process;
use muster_base::util::error_chain::format_error_chain;
use muster_model::records::unit::UnitJobType;
use muster_systemd::{BusError, JobResult, Systemd, UnitStatus};

use super::DriverContext;
use super::dependencies::ListedUnits;
use super::unit_table::{UnitSlot, UnitTable};
use crate::handover::PendingMoves;
use crate::steps::{UnitAssignment, UnitStep};
use crate::units::files::{AgentFiles, ResumeCondition, StoppedDependent, StoppedDependents};

/// The units that systemd stopped together with a dependency. Every change is saved to disk.
pub(super) struct DependentTracker {
    stopped: StoppedDependents,
    /// The units that were running or starting in the last round.
    were_up: BTreeSet<UnitName>,
    files: AgentFiles,
}

pub(super) struct PreparedStep {
    pub step: UnitStep,
    /// Set if the step stops or restarts its unit.
    pub stop: Option<PreparedStop>,
}

pub(super) struct PreparedStop {
    unit: UnitName,
    condition: ResumeCondition,
    pub dependents: Vec<UnitStatus>,
}

impl PreparedStep {
    pub(crate) fn stopped_unit(&self) -> Option<&UnitName> {
        self.stop.as_ref().map(|stop| &stop.unit)
    }
}

impl DependentTracker {
    pub(crate) fn load(files: AgentFiles) -> Self {
        Self { stopped: files.read_stopped_dependents(), were_up: BTreeSet::new(), files }
    }

    pub(crate) fn names(&self) -> impl Iterator<Item = &UnitName> {
        self.stopped.keys()
    }

    /// Finds the dependents that `steps` will stop. Returns the steps that need not wait for another unit.
    pub(crate) async fn prepare_stops(
        &self,
        context: &DriverContext,
        units: &mut UnitTable,
        pending_moves: &PendingMoves,
        steps: Vec<UnitStep>,
    ) -> Vec<PreparedStep> {
        let stops: Vec<_> = steps.iter().map(|step| unit_stopped_by(units, step)).collect();
        let has_stops = stops.iter().any(Option::is_some);
        let starting = has_stops.then(|| ListedUnits::of_starting_units(context, units));
        let (systemd, starting) = (&context.systemd, starting.as_ref());
        let queries = stops.into_iter().map(|stop| async move {
            let (unit, condition) = stop?;
            Some((read_dependents(systemd, &unit, starting).await, unit, condition))
        });
        let is_start_planned = |name: &UnitName| {
            steps.iter().any(|step| matches!(step, UnitStep::Start { unit, .. } if unit == name))
        };
        let mut allowed = Vec::new();
        for (step, stop) in steps.iter().zip(join_all(queries).await) {
            let stop = match stop {
                Some((Err(error), unit, _)) => {
                    units.retry_after_transient_error(unit, format_error_chain(&error));
                    continue;
                }
                Some((Ok(dependents), unit, _))
                    if is_needed_by_moving_unit(pending_moves, &unit, &dependents) =>
                {
                    continue;
                }
                Some((Ok(mut dependents), unit, condition)) => {
                    // systemd stops the dependents before an automatic restart, and this stop cancels their starts.
                    let is_restarting = units[&unit].status.as_ref().is_some_and(awaits_restart);
                    dependents.retain(|it| {
                        it.is_alive() && (!it.active.is_stopping() || is_restarting)
                            || self.stopped.contains_key(&it.name)
                            || units[&it.name].job.is_some()
                            || is_start_planned(&it.name)
                    });
                    Some(PreparedStop { unit, condition, dependents })
                }
                None => None,
            };
            allowed.push(PreparedStep { step: step.clone(), stop });
        }
        allowed
    }

    /// Records the dependents that `prepared` stop now. Returns the steps in the order in which they must run.
    pub(crate) fn record_stops(&mut self, units: &UnitTable, prepared: Vec<PreparedStep>) -> Vec<UnitStep> {
        let mut steps = Vec::new();
        for PreparedStep { step, stop } in prepared {
            if let Some(PreparedStop { unit, condition, dependents }) = stop {
                self.record_stopped_dependents(units, &unit, condition, dependents);
            }
            steps.push(step);
        }
        // Starts come last, so that `is_dependency_changing` sees the stops of this round.
        steps.sort_by_key(|step| matches!(step, UnitStep::Start { .. }));
        steps
    }

    /// Records the units that systemd has just stopped while a unit that they depend on is down after a crash. An automatic
    /// restart stops the dependents, and gives their starts up if its own start fails.
    pub(crate) fn record_crashes(&mut self, context: &DriverContext, units: &UnitTable) {
        let were_up = std::mem::replace(
            &mut self.were_up,
            units.names_where(UnitSlot::may_be_running).into_iter().collect(),
        );
        let (unknown, ended): (BTreeSet<_>, BTreeSet<_>) =
            (&were_up - &self.were_up).into_iter().partition(|unit| units[unit].is_status_stale);
        self.were_up.extend(unknown);
        let is_dropped = |status: &&UnitStatus| {
            status.active.is_inactive()
                && context.events.was_stopped(&status.name)
                && units.completed_request(&status.name).is_some_and(|request| request.launched)
                && !self.stopped.contains_key(&status.name)
        };
        let dropped =
            Vec::from_iter(ended.iter().filter_map(|unit| units[unit].status.as_ref()).filter(is_dropped));
        let crashed =
            units.names_where(|slot| slot.managed.is_some() && slot.status.as_ref().is_some_and(has_crashed));
        if dropped.is_empty() || crashed.is_empty() {
            return;
        }
        let listed = ListedUnits::of_managed_units(context, units);
        for cause in crashed {
            let mut affected = BTreeSet::from([cause.clone()]);
            listed.add_referrers(&mut affected);
            let dependents = dropped.iter().filter(|it| affected.contains(&it.name)).map(|&it| it.clone());
            self.record_stopped_dependents(units, &cause, ResumeCondition::Running, dependents.collect());
        }
    }

    pub(crate) fn record_stopped_dependents(
        &mut self,
        units: &UnitTable,
        cause: &UnitName,
        condition: ResumeCondition,
        dependents: Vec<UnitStatus>,
    ) {
        if dependents.is_empty() {
            return;
        }
        for UnitStatus { name, .. } in dependents {
            let (is_local, request) = (units[&name].managed.is_none(), units.completed_request(&name));
            let new = StoppedDependent { is_local, request, causes: BTreeMap::new() };
            self.stopped.entry(name).or_insert(new).causes.insert(cause.clone(), condition);
        }
        self.save_stopped_dependents();
    }

    pub(crate) fn forget_stopped_dependent(&mut self, unit: &UnitName) {
        if self.stopped.remove(unit).is_some() {
            self.save_stopped_dependents();
        }
    }

    fn save_stopped_dependents(&self) {
        if let Err(error) = self.files.write_stopped_dependents(&self.stopped) {
            tracing::warn!(
                error = %format_error_chain(&error),
                "cannot record the dependents of a stopped unit; a restarted agent may leave them stopped"
            );
        }
    }

    /// Returns whether a start of `unit` would cancel the stop of one of its dependencies, or run its outdated file.
    pub(crate) fn is_dependency_changing(
        &self,
        units: &UnitTable,
        unit: &UnitName,
        desired: &BTreeMap<UnitName, UnitAssignment>,
    ) -> bool {
        let is_outdated = |cause: &UnitName| match (desired.get(cause), units[cause].managed.as_ref()) {
            (Some(UnitAssignment::Assigned { hash, .. }), Some(installed)) => installed.hash != *hash,
            _ => false,
        };
        let mut causes = self.stopped.get(unit).into_iter().flat_map(|it| it.causes.keys());
        causes.any(|cause| is_outdated(cause) || units[cause].job.as_ref().is_some_and(|job| !job.is_start))
    }

    /// Returns the dependencies for which a started unit that is down waits, and the message to publish.
    pub(crate) fn awaited_units(
        &self,
        units: &UnitTable,
        status: &UnitStatus,
    ) -> Option<(Vec<UnitName>, String)> {
        let dependent = self.stopped.get(&status.name).filter(|_| !status.is_alive())?;
        let causes: Vec<&str> = dependent.causes.keys().map(UnitName::as_str).collect();
        let message = format!("stopped until {} runs again", causes.join(" and "));
        units
            .completed_request(&status.name)?
            .launched
            .then(|| (dependent.causes.keys().cloned().collect(), message))
    }

    /// Starts the stopped dependents whose dependencies are back, and forgets those that should no longer run.
    pub(crate) fn resume_dependents(
        &mut self,
        context: &DriverContext,
        units: &mut UnitTable,
        desired: &BTreeMap<UnitName, UnitAssignment>,
    ) {
        for (unit, dependent) in self.stopped.clone() {
            let start_request = match desired.get(&unit) {
                _ if dependent.is_local => None,
                Some(UnitAssignment::Unchanged) => continue,
                Some(UnitAssignment::Assigned { request, .. }) if request.launched => Some(*request),
                Some(UnitAssignment::Assigned { request, .. }) if dependent.request == Some(*request) => None,
                _ => {
                    self.forget_stopped_dependent(&unit);
                    continue;
                }
            };
            let is_back = |(cause, condition): (&UnitName, &ResumeCondition)| match desired.get(cause) {
                Some(assignment) => is_dependency_back(units, &unit, cause, *condition, assignment),
                // If the unit needs the removed one, systemd refuses the start and the scheduler tries other machines.
                None => start_request.is_some() && units[cause].managed.is_none(),
            };
            if units[&unit].job.is_some() || !dependent.causes.iter().all(is_back) {
                continue;
            }
            tracing::info!(%unit, "resuming a unit that was stopped together with a dependency");
            // Request the start at once if it has to replace a queued stop job, or to precede a socket's service.
            let is_urgent =
                |it: &UnitStatus| it.active.is_running() || it.is_alive() && unit.suffix() == "socket";
            if start_request.is_none() || units[&unit].status.as_ref().is_some_and(is_urgent) {
                process::spawn(start_without_request(context.systemd.clone(), unit.clone()));
            } else {
                units.forget_start(unit.clone());
            }
            self.forget_stopped_dependent(&unit);
        }
    }
}

fn awaits_restart(status: &UnitStatus) -> bool {
    status.sub.starts_with("auto-restart")
}

/// Returns whether a unit has failed, or does not run yet after an automatic restart.
fn has_crashed(status: &UnitStatus) -> bool {
    status.active.is_failed() || awaits_restart(status) || status.restarts > 0 && status.active.is_starting()
}

/// Returns whether `unit` has moved, but must keep running for an old copy that still awaits its own successor.
fn is_needed_by_moving_unit(
    pending_moves: &PendingMoves,
    unit: &UnitName,
    dependents: &[UnitStatus],
) -> bool {
    pending_moves.is_complete(unit)
        && pending_moves.incomplete().any(|other| dependents.iter().any(|it| it.name == *other))
}

fn unit_stopped_by(units: &UnitTable, step: &UnitStep) -> Option<(UnitName, ResumeCondition)> {
    match step {
        UnitStep::Stop { unit, request: None }
            if units.completed_request(unit).is_some_and(|it| !it.launched) =>
        {
            Some((unit.clone(), ResumeCondition::Installed))
        }
        UnitStep::Stop { unit, .. } => Some((unit.clone(), ResumeCondition::Running)),
        // systemd restarts the dependents itself, but only if the restart succeeds.
        UnitStep::Start { unit, request } if units.job_type_for(unit, *request) == UnitJobType::Restart => {
            Some((unit.clone(), ResumeCondition::Running))
        }
        _ => None,
    }
}

fn is_dependency_back(
    units: &UnitTable,
    dependent: &UnitName,
    cause: &UnitName,
    condition: ResumeCondition,
    assignment: &UnitAssignment,
) -> bool {
    let UnitAssignment::Assigned { hash, request, .. } = assignment else { return false };
    let observed = units.observe(cause);
    if observed.busy || observed.is_running.is_none() {
        return false;
    }
    // systemd refuses to start a socket once its service runs.
    if dependent.suffix() == "socket"
        && dependent.stem() == cause.stem()
        && request.launched
        && observed.completed != Some(*request)
    {
        return observed.is_running == Some(false);
    }
    let has_run = |status: &UnitStatus| status.active.is_running() || status.finished && request.launched;
    observed.file_hash.as_ref() == Some(hash)
        && observed.completed == Some(*request)
        && (condition == ResumeCondition::Installed || units[cause].status.as_ref().is_some_and(has_run))
}

/// Reads the status of the units that stop together with `unit`: those that systemd knows of, and those among `unloaded`.
pub(super) async fn read_dependents(
    systemd: &Systemd,
    unit: &UnitName,
    unloaded: Option<&ListedUnits>,
) -> Result<Vec<UnitStatus>, BusError> {
    let mut stopping = BTreeSet::from_iter(systemd.dependents(unit).await?);
    stopping.insert(unit.clone());
    if let Some(unloaded) = unloaded {
        unloaded.add_referrers(&mut stopping);
    }
    let dependents = Vec::from_iter(stopping.into_iter().filter(|other| other != unit));
    if dependents.is_empty() { Ok(Vec::new()) } else { systemd.status(&dependents).await }
}

async fn start_without_request(systemd: Systemd, unit: UnitName) {
    let error = match systemd.start(&unit, &|| {}).await {
        Ok(JobResult::Done | JobResult::Skipped) => return,
        Ok(result) => result.as_str().into(),
        Err(error) => format_error_chain(&error),
    };
    tracing::warn!(%unit, %error, "cannot start a unit that was stopped together with a dependency");
}
