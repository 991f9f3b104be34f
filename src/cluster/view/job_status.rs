//! Describes scheduled jobs and their runs, for `muster unit start`, `ls`, `status` and `runs`.

use jiff::Timestamp;

use muster_base::clock::wall_time;
use muster_base::ids::UnitName;
use muster_base::util::duration::format_duration;
use muster_model::RecordTime;
use muster_model::records::job::{FinishedRun, JobState, RunOutcome, RunStartInfo};
use muster_model::records::unit::DesiredUnitState;

use super::ClusterView;

/// A job's run is described as late if it starts this long after its scheduled time.
const LATE_RUN_THRESHOLD_SECONDS: u64 = 10;

pub fn is_job(view: &ClusterView, unit: &UnitName) -> bool {
    view.units.get(unit).is_some_and(|record| record.options.job.is_scheduled()) && !unit.is_template()
}

/// Returns the state of a scheduled job. Returns `None` if `unit` is not a job or the scheduler has not processed it
/// yet.
pub fn job_state<'a>(view: &'a ClusterView, unit: &UnitName) -> Option<&'a JobState> {
    view.placements.get(unit).and_then(|placement| placement.job.as_ref()).filter(|_| is_job(view, unit))
}

/// Returns whether the job's last run has failed, or the scheduler cannot read its schedule.
pub fn has_job_failed(job: &JobState) -> bool {
    job.history.last().is_some_and(|run| run.outcome == RunOutcome::Failed)
        || job.schedule.as_ref().is_some_and(|armed| !armed.problem.is_empty())
}

/// Returns whether `unit` is a healthy scheduled job. A job is healthy if it is running, or if it has not failed and is
/// waiting for its next run on an online machine.
pub fn is_healthy_job(view: &ClusterView, unit: &UnitName) -> bool {
    let state = view.placed_on(unit).and_then(|id| view.state(unit, id));
    state.is_some_and(|state| state.error.is_empty())
        && job_state(view, unit)
            .is_some_and(|job| job.current.is_some() || job.schedule.is_some() && !has_job_failed(job))
}

pub fn run_machine_name(start: &RunStartInfo) -> String {
    format!("{}/{}", start.hostname, start.machine.short())
}

pub fn run_cause_text(start: &RunStartInfo) -> String {
    match (start.cause.retry, start.cause.due.map(|due| due.age_seconds(start.started.into()))) {
        (Some(retry), _) => format!("retry {retry}"),
        (_, Some(delay)) if delay >= LATE_RUN_THRESHOLD_SECONDS => {
            format!("schedule, {} late", format_duration(delay))
        }
        (_, Some(_)) => "schedule".into(),
        (_, None) => "run-now".into(),
    }
}

pub fn result_text(run: &FinishedRun) -> String {
    match (run.outcome, run.exit, run.signal) {
        (RunOutcome::Succeeded, ..) => "succeeded".into(),
        (RunOutcome::Stopped, ..) => "stopped".into(),
        (RunOutcome::Interrupted, ..) => format!("interrupted: {}", run.problem),
        (RunOutcome::Failed, Some(status), _) => format!("failed: exit status {status}"),
        (RunOutcome::Failed, _, Some(signal)) => format!("failed: signal {signal}"),
        (RunOutcome::Failed, ..) => format!("failed: {}", run.problem),
    }
}

/// Describes when the job runs next, or why no run is scheduled.
pub fn next_run_text(view: &ClusterView, unit: &UnitName, now: Timestamp) -> String {
    let job = job_state(view, unit);
    if let Some(reason) = view.placements.get(unit).and_then(|it| it.conditions.as_ref()?.wait_reason()) {
        return format!("no run while {reason}");
    }
    let repeat = job.and_then(|job| job.repeat.as_ref()).map(|repeat| repeat.not_before);
    let next = job.and_then(JobState::next_due).into_iter().chain(repeat).min();
    let is_started = view.units.get(unit).is_some_and(|record| record.desired == DesiredUnitState::Launched);
    match (next, job.and_then(|job| job.schedule.as_ref())) {
        (Some(next), _) if next >= RecordTime::new(now) => {
            format!("next run {next} (in {})", format_duration(RecordTime::new(now).age_seconds(next.into())))
        }
        (Some(_), _) if job.is_some_and(|job| job.current.is_some()) => "next run when this one ends".into(),
        (Some(next), _) => format!("next run due since {next}"),
        (None, Some(armed)) if !armed.problem.is_empty() => format!("no next run: {}", armed.problem),
        (None, Some(_)) => "no next run: Schedule= has no time in the future".into(),
        (None, None) if is_started => "no next run yet: waiting for the scheduler".into(),
        (None, None) => "no next run: the job is not started".into(),
    }
}

/// Returns the message that `muster unit start` prints for a scheduled job. The message is an `Err` if the scheduler
/// reports a problem with the schedule. Returns `None` until the scheduler has processed the schedule.
pub fn job_start_text(view: &ClusterView, unit: &UnitName) -> Option<Result<String, String>> {
    let (job, record) = (job_state(view, unit)?, view.units.get(unit)?);
    let armed = job.schedule.as_ref().filter(|armed| armed.calendars == record.options.job.schedule)?;
    let state = if job.current.is_some() { "running" } else { "scheduled" };
    let machine = view.machine_name(view.placed_on(unit)?);
    let text = format!("{state} on {machine}; {}", next_run_text(view, unit, wall_time()));
    Some(if armed.problem.is_empty() { Ok(text) } else { Err(text) })
}

/// Returns the note of `muster unit ls` for a scheduled job, and `None` for any other unit.
pub fn job_note(view: &ClusterView, unit: &UnitName) -> Option<String> {
    let (job, now) = (job_state(view, unit)?, wall_time());
    let last = job.history.last().filter(|run| run.outcome != RunOutcome::Succeeded);
    let run = match (&job.current, last) {
        (Some(run), _) => format!("running for {}; ", format_duration(run.start.started.age_seconds(now))),
        (None, Some(run)) => format!("last run {}; ", result_text(run)),
        (None, None) => String::new(),
    };
    Some(run + &next_run_text(view, unit, now))
}

/// Returns the labelled lines that `muster unit status` adds for a scheduled job.
pub fn status_lines(view: &ClusterView, unit: &UnitName) -> Vec<(&'static str, String)> {
    let job = job_state(view, unit);
    let place = |start: &RunStartInfo| {
        format!("run {} on {} at {}", start.number, run_machine_name(start), start.started)
    };
    let last = job.and_then(|job| job.history.last()).map(|run| {
        (
            "Last run:",
            format!("{}, took {}, {}", place(&run.start), format_duration(run.seconds), result_text(run)),
        )
    });
    let current = job.and_then(|job| job.current.as_ref()).map(|run| ("Running:", place(&run.start)));
    let next = is_job(view, unit).then(|| ("Schedule:", next_run_text(view, unit, wall_time())));
    [next, current, last].into_iter().flatten().collect()
}
