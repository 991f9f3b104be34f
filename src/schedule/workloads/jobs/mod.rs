//! Decides when the runs of scheduled jobs start, and records how they end. Does no I/O.
//!
//! A job is placed like any other unit, but its assignment is `launched` only during a run. A run starts with one
//! conditional write of the placement, which raises its generation and advances the next due time. Two schedulers
//! therefore cannot both start it, and the agent, which acts once on each generation, cannot repeat it.

use std::collections::BTreeSet;
use std::time::Duration;

use jiff::Timestamp;

use muster_base::ids::{MachineId, UnitName};
use muster_cluster::ClusterView;
use muster_model::RecordTime;
use muster_model::options::failure::FailureHistory;
use muster_model::records::job::{
    ActiveJobSchedule, CurrentRun, FinishedRun, JobState, MAX_OUTPUT_BYTES, MAX_RUNS_IN_HISTORY,
    PendingRerun, RunCause, RunOutcome, RunStartInfo,
};
use muster_model::records::unit::{
    AssignmentRecord, DesiredUnitState, PartitionPolicy, PlacementRecord, StartCause, UnitJobType,
    UnitRecord, UnitState,
};

use crate::placement::planner::constraints;
use crate::round::Round;

/// Longest time between two checks of the jobs. It bounds how late a run is after the wall clock has jumped.
const MAX_CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// Time after which a run fails if its machine still reports that it cannot start the service.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// A change of a job's state. The variants hold the new state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JobStep {
    /// Start the run that `JobState::current` describes. The run's generation is set when the placement is written.
    Start(Box<JobState>),
    Update(Box<JobState>),
    /// Delete the state, because the unit no longer has a schedule.
    Clear,
}

impl std::fmt::Display for JobStep {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.pad(match self {
            Self::Start(_) => "run started",
            Self::Update(_) => "job state updated",
            Self::Clear => "schedule removed",
        })
    }
}

#[derive(Debug, Default)]
pub(crate) struct JobPlan {
    pub steps: Vec<(UnitName, JobStep)>,
    /// Time after which the jobs must be planned again even if nothing changes.
    pub recheck_after: Option<Duration>,
}

/// Plans the next step of each job. Skips the units in `replanned`, whose placements change in this round.
pub(crate) fn plan_jobs(
    cluster: &ClusterView,
    round: &Round,
    replanned: &BTreeSet<UnitName>,
    now: Timestamp,
) -> JobPlan {
    let mut plan = JobPlan::default();
    for (unit, placement) in &cluster.placements {
        let Some(record) = cluster.units.get(unit) else { continue };
        let is_job = record.options.job.is_scheduled();
        if !is_job && placement.job.is_none()
            || replanned.contains(unit)
            || !cluster.should_schedule(unit, record)
        {
            continue;
        }
        if !is_job {
            plan.steps.push((unit.clone(), JobStep::Clear));
            continue;
        }
        let job = JobPlanner { cluster, round, unit, record, placement, now }.next_state();
        plan.recheck_after = plan.recheck_after.into_iter().chain(time_to_next_check(&job, now)).min();
        if placement.job.as_ref() != Some(&job) {
            let starts = job.current.is_some() && current_run(placement).is_none();
            let step = if starts { JobStep::Start(Box::new(job)) } else { JobStep::Update(Box::new(job)) };
            plan.steps.push((unit.clone(), step));
        }
    }
    plan
}

/// Returns a copy of `previous` with `step` applied. If the step starts a run, the copy's generation is raised to at
/// least `generation`.
pub(crate) fn apply_step(previous: &PlacementRecord, step: JobStep, generation: u64) -> PlacementRecord {
    match step {
        JobStep::Clear => PlacementRecord { job: None, ..previous.clone() },
        JobStep::Update(job) => PlacementRecord { job: Some(*job), ..previous.clone() },
        JobStep::Start(mut job) => {
            let next = previous.clone().with_new_start(StartCause::JobRun, generation);
            job.current.iter_mut().for_each(|run| run.generation = next.generation);
            PlacementRecord { job: Some(*job), ..next }
        }
    }
}

/// Sets the desired state in a scheduled job's assignment: `launched` during a run, and `loaded` otherwise.
pub(crate) fn assignment_for_scheduled_job(
    placement: &PlacementRecord,
    assigned: AssignmentRecord,
) -> AssignmentRecord {
    let idle =
        AssignmentRecord { desired: DesiredUnitState::Loaded, job_type: UnitJobType::Start, ..assigned };
    match current_run(placement).filter(|run| run.generation == placement.generation) {
        Some(run) => AssignmentRecord {
            desired: DesiredUnitState::Launched,
            hash: run.hash.clone(),
            unit_generation: run.unit_generation,
            stop_seconds: run.stop_seconds,
            ..idle
        },
        None => idle,
    }
}

/// Logs the start or end of a run, or a new due time.
pub(crate) fn log_job_change(unit: &UnitName, before: &PlacementRecord, after: &JobState) {
    match (current_run(before), &after.current, after.history.last()) {
        (None, Some(run), _) => {
            tracing::info!(%unit, run = run.start.number, machine = %run.start.machine, "starting a run of a scheduled job");
        }
        (Some(_), None, Some(run)) => {
            tracing::info!(%unit, run = run.start.number, outcome = ?run.outcome, exit = run.exit, "scheduled job finished a run");
        }
        _ => {
            tracing::info!(%unit, next = after.next_due().map(|due| due.to_string()), "updated the job's schedule")
        }
    }
}

/// Returns the time until the job must be checked again even if nothing changes in the store. An overdue run needs no
/// timer, because only a change in the store can unblock it.
fn time_to_next_check(job: &JobState, now: Timestamp) -> Option<Duration> {
    let times = job.next_due().into_iter().chain(job.repeat.as_ref().map(|repeat| repeat.not_before));
    let waits = times.filter_map(|time| Duration::try_from(now.duration_until(time.into())).ok());
    let timeout = job.current.as_ref().map(|_| MAX_CHECK_INTERVAL);
    waits.filter(|wait| !wait.is_zero()).chain(timeout).min().map(|wait| wait.min(MAX_CHECK_INTERVAL))
}

/// One job, with everything that its next step depends on.
struct JobPlanner<'a> {
    cluster: &'a ClusterView,
    round: &'a Round,
    unit: &'a UnitName,
    record: &'a UnitRecord,
    placement: &'a PlacementRecord,
    now: Timestamp,
}

impl JobPlanner<'_> {
    fn next_state(&self) -> JobState {
        let mut job = self.placement.job.clone().unwrap_or_default();
        let calendars = &self.record.options.job.schedule;
        let armed =
            job.schedule.take().filter(|armed| armed.calendars == *calendars && armed.problem.is_empty());
        job.schedule = (self.record.desired == DesiredUnitState::Launched)
            .then(|| armed.unwrap_or_else(|| ActiveJobSchedule::after(calendars, self.now)));
        job.repeat.take_if(|repeat| self.was_stopped_after(repeat.unit_generation));
        let Some(run) = &job.current else {
            self.start_if_due(&mut job);
            return job;
        };
        if let Some(finished) = self.result_if_finished(run) {
            job.current = None;
            job.repeat = self.plan_rerun(&finished);
            job.history.push(finished);
            job.history.drain(..job.history.len().saturating_sub(MAX_RUNS_IN_HISTORY));
        }
        job
    }

    /// Returns whether a user has stopped the job since the unit record had the generation `unit_generation`. The
    /// record keeps no request history, so this is inferred: the job is not `launched`, and the generation has changed
    /// for a reason other than `run-now`.
    fn was_stopped_after(&self, unit_generation: u64) -> bool {
        self.record.desired < DesiredUnitState::Launched
            && self.record.generation != unit_generation
            && self.record.run_now != Some(self.record.generation)
    }

    /// Returns the state that the job's machine reports.
    fn reported_state(&self) -> Option<&UnitState> {
        let (machine, state) = self.cluster.job_states.get(self.unit)?;
        (self.placement.machine.as_ref() == Some(machine)).then_some(state)
    }

    /// Returns the job's machine if a run can start there at once: the machine has loaded the current unit file, and no
    /// other machine still has the job.
    fn machine_ready_to_run_job(&self) -> Option<(&MachineId, &str)> {
        let (id, state) = (self.placement.machine.as_ref()?, self.reported_state()?);
        let machine = self.cluster.machines.get(id)?;
        let is_loaded = !state.refused
            && state.generation == self.placement.generation
            && state.unit_generation == self.record.generation;
        let is_alone = self.cluster.reported_by.get(self.unit).is_none_or(|machines| machines.len() == 1);
        let stays = !machine.agent_stopped && constraints::eviction_reason(machine).is_none();
        (is_loaded
            && is_idle(state)
            && is_alone
            && stays
            && !self.round.blocked_starts.contains_key(self.unit))
        .then_some((id, &machine.hostname))
    }

    fn start_if_due(&self, job: &mut JobState) {
        let Some((machine, hostname)) = self.machine_ready_to_run_job() else { return };
        let now = RecordTime::new(self.now);
        let due = job.next_due().filter(|due| *due <= now);
        // Honor `run-now` only while it is the unit's latest request. Otherwise an old request would run again after an
        // unload, which deletes the job's state.
        let run_now =
            self.record.run_now.filter(|at| *at == self.record.generation && job.run_now != Some(*at));
        let cause = match &job.repeat {
            repeat if due.is_some() || run_now.is_some() => {
                let repeated = repeat.as_ref().map(|repeat| repeat.cause).unwrap_or_default();
                RunCause { due: repeated.due.or(due), run_now: run_now.or(repeated.run_now), retry: None }
            }
            Some(repeat) if repeat.not_before <= now => repeat.cause,
            _ => return,
        };
        if due.is_some() {
            job.schedule = Some(ActiveJobSchedule::after(&self.record.options.job.schedule, self.now));
        }
        let number = job.history.last().map_or(0, |run| run.start.number).saturating_add(1);
        (job.run_now, job.repeat) = (run_now.or(job.run_now), None);
        job.current = Some(CurrentRun {
            start: RunStartInfo {
                number,
                machine: machine.clone(),
                hostname: hostname.into(),
                started: now,
                cause,
            },
            generation: 0,
            unit_generation: self.record.generation,
            hash: self.record.hash.clone(),
            stop_seconds: self
                .record
                .stop_seconds
                .filter(|_| self.record.on_partition == PartitionPolicy::Stop),
        });
    }

    /// Returns the result of `run`, or `None` while it is in progress.
    fn result_if_finished(&self, run: &CurrentRun) -> Option<FinishedRun> {
        let elapsed = run.start.started.age_seconds(self.now);
        let ended = |outcome, problem: &str| FinishedRun {
            start: run.start.clone(),
            seconds: elapsed,
            outcome,
            exit: None,
            signal: None,
            problem: problem.into(),
            log: Vec::new(),
        };
        let idle = self.reported_state().filter(|state| is_idle(state));
        if let Some(state) = idle.filter(|state| state.generation == run.generation) {
            return Some(with_reported_result(ended(RunOutcome::Failed, &state.error), state));
        }
        if self.was_stopped_after(run.unit_generation) {
            return Some(ended(RunOutcome::Stopped, ""));
        }
        if self.placement.generation != run.generation {
            let is_absent = !self.cluster.machines.contains_key(&run.start.machine);
            let reason =
                self.round.blocked_starts.get(self.unit).map_or(&self.placement.reason, |(_, reason)| reason);
            let problem = if is_absent { "its machine was lost" } else { reason };
            return Some(ended(RunOutcome::Interrupted, problem));
        }
        // The machine has not started the run. The run can no longer start if its unit file has been replaced.
        let state = idle?;
        if run.hash != self.record.hash {
            return Some(ended(RunOutcome::Interrupted, "its unit file was replaced before it started"));
        }
        // Skip the start timeout if the machine reports generation 0. It is then starting the run again after a reboot
        // or an outage, and `elapsed` includes the earlier attempt.
        let is_stuck = !state.error.is_empty() && state.generation != 0 && elapsed >= START_TIMEOUT.as_secs();
        // After a store outage, the machine needs time to retry.
        (is_stuck && self.cluster.may_declare_dead).then(|| ended(RunOutcome::Failed, &state.error))
    }

    /// Returns when and why `run` must be repeated, or `None` if it must not. An interrupted run is repeated at once. A
    /// failed run is repeated with backoff, if `OnFailure=restart` allows another retry.
    fn plan_rerun(&self, run: &FinishedRun) -> Option<PendingRerun> {
        let (options, cause) = (&self.record.options, run.start.cause);
        let retries = cause.retry.unwrap_or_default();
        let (cause, delay) = match run.outcome {
            RunOutcome::Interrupted => (cause, Duration::ZERO),
            RunOutcome::Failed
                if !options.on_failure.leaves_unit_failed() && retries < options.failure_limit() =>
            {
                let failures = FailureHistory { count: retries + 1, ..FailureHistory::default() };
                (RunCause { retry: Some(failures.count), ..cause }, failures.restart_delay())
            }
            _ => return None,
        };
        let was_stopped =
            current_run(self.placement).is_some_and(|run| self.was_stopped_after(run.unit_generation));
        let not_before = RecordTime::new(self.now.checked_add(delay).ok()?);
        (!was_stopped).then_some(PendingRerun { cause, not_before, unit_generation: self.record.generation })
    }
}

fn current_run(placement: &PlacementRecord) -> Option<&CurrentRun> {
    placement.job.as_ref()?.current.as_ref()
}

fn is_idle(state: &UnitState) -> bool {
    state.active.is_stopped()
}

/// Fills in the outcome, duration and output of `run` from the final `state` that its machine has reported. The caller
/// passes `run` with the outcome `Failed` as the default.
fn with_reported_result(mut run: FinishedRun, state: &UnitState) -> FinishedRun {
    // Prefer the end time that the machine reports, because an agent or scheduler outage may have delayed the report.
    let reported_end = state.since.parse::<Timestamp>().ok().filter(|end| *end >= run.start.started.into());
    run.seconds = reported_end.map_or(run.seconds, |end| run.start.started.age_seconds(end).min(run.seconds));
    let mut bytes = 0;
    let fitting = state.log.iter().rev().take_while(|line| {
        bytes += line.len();
        bytes <= MAX_OUTPUT_BYTES
    });
    run.log = state.log[state.log.len() - fitting.count()..].to_vec();
    let status = state.exit_status.filter(|status| *status != 0);
    match state.result.as_str() {
        _ if !state.error.is_empty() => {}
        _ if state.finished => (run.outcome, run.exit) = (RunOutcome::Succeeded, Some(0)),
        "exit-code" if status.is_some() => run.exit = status,
        "signal" | "core-dump" if status.is_some() => run.signal = status,
        "exit-code" => run.problem = "a command other than ExecStart= failed".into(),
        "" | "success" => run.problem = "systemd did not run the service".into(),
        result => run.problem = result.into(),
    }
    run
}

#[cfg(test)]
mod tests;
