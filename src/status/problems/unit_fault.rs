//! Decides whether one copy of a unit has a problem.

use jiff::Timestamp;

use muster_base::ids::{MachineId, UnitName};
use muster_cluster::view::conditions::{condition_state, is_wait_a_problem, waits_as_intended};
use muster_cluster::view::job_status::{job_state, result_text};
use muster_cluster::view::placement_notes::copying_note;
use muster_cluster::{ClusterView, DownCause, Health, StartStage};
use muster_model::RecordTime;
use muster_model::records::adoption::AdoptedUnit;
use muster_model::records::health::MIN_CRASH_LOOP_RESTARTS;
use muster_model::records::job::{JobState, RunOutcome, RunStartInfo, max_run_delay_seconds};
use muster_model::records::reboot::RebootPhase;
use muster_model::records::unit::{DesiredUnitState, PlacementCause, PlacementRecord, UnitState};
use muster_model::records::unit_event::describe_exit;

use super::machines::host_name;
use super::problem::ProblemKind;

/// Time for which a unit must run before repeated restarts by the scheduler are over.
const STABLE_RUN_SECONDS: u64 = 60;

/// Time for which a unit may stay in one stage of its start or stop, unless its start period is longer.
const MAX_STAGE_SECONDS: u64 = 600;

/// The status with which a shell or a JVM exits when it is stopped.
const SIGTERM_EXIT_STATUS: i32 = 143;

/// The part of a unit's problem that does not depend on its cause.
pub(crate) struct UnitFault {
    pub kind: ProblemKind,
    pub detail: String,
    pub since: Option<RecordTime>,
}

fn fault(kind: ProblemKind, detail: impl Into<String>, since: Option<RecordTime>) -> Option<UnitFault> {
    Some(UnitFault { kind, detail: detail.into(), since })
}

fn parse_time(text: &str) -> Option<RecordTime> {
    text.parse().ok().map(RecordTime::new)
}

/// Judges the copy of a cluster unit on `machine`, or the unplaced unit for `None`.
pub(crate) fn copy_fault(
    view: &ClusterView,
    unit: &UnitName,
    machine: Option<&MachineId>,
    now: Timestamp,
) -> Option<UnitFault> {
    let failed_run = || {
        let timer = view.timers_by_service.get(unit).or((unit.suffix() == "timer").then_some(unit))?;
        let record = view.units.get(timer).filter(|record| record.desired == DesiredUnitState::Launched)?;
        let only_on = if record.options.global { Some(machine?) } else { None };
        // The timer has the problem only if its service is no cluster unit.
        let has_own_record = |service: &UnitName| view.units.contains_key(service);
        let is_judged = timer != unit || !record.options.job.service.as_ref().is_some_and(has_own_record);
        timer_run_fault(view, timer, only_on).filter(|_| is_judged)
    };
    present_fault(view, unit, machine, now)
        .or_else(|| address_fault(view.state(unit, machine?)?))
        .or_else(failed_run)
        .or_else(|| unplaced_fault(view, unit, machine?))
}

/// Judges a copy that runs on although its unit has no placement. No change reaches it, and nothing would start it again.
fn unplaced_fault(view: &ClusterView, unit: &UnitName, id: &MachineId) -> Option<UnitFault> {
    let placement = view.placements.get(unit).filter(|placement| {
        placement.machine.is_none() && placement.job.is_none() && !placement.reason.is_empty()
    })?;
    let record = view
        .units
        .get(unit)
        .filter(|record| record.desired == DesiredUnitState::Launched && !record.options.global)?;
    let state = view.state(unit, id).filter(|state| state.active.is_running())?;
    let is_outdated = state.hash != record.hash;
    if copying_note(view, unit).is_some() || !is_outdated && waits_for_end_of_drain(view, placement, id) {
        return None;
    }
    let version = if is_outdated { " with an outdated file or secret" } else { "" };
    let detail = format!("{}; it still runs on {}{version}", placement.reason, host_name(view, id));
    fault(ProblemKind::UnitPending, detail, parse_time(&placement.since))
}

/// Returns whether a drain or reboot of machine `id` explains why a unit that runs there has no placement.
fn waits_for_end_of_drain(view: &ClusterView, placement: &PlacementRecord, id: &MachineId) -> bool {
    let is_closed = view.settings.get(id).is_some_and(|settings| settings.drain || settings.cordon);
    let would_fit =
        !placement.cordoned.is_empty() || matches!(placement.cause, None | Some(PlacementCause::Drain));
    let mut reboots = view.snapshot.reboots.of_machine(id).filter_map(|row| row.valid());
    is_closed && would_fit || reboots.any(|reboot| reboot.phase >= RebootPhase::Draining)
}

/// Judges the latest run that `timer` has started on any machine, or `only_on` one.
fn timer_run_fault(view: &ClusterView, timer: &UnitName, only_on: Option<&MachineId>) -> Option<UnitFault> {
    let runs = &view.snapshot.timer_runs;
    let (id, run) = match only_on {
        Some(id) => (id, runs.valid(&(timer.clone(), id.clone()))?),
        None => runs
            .of_unit(timer)
            .filter_map(|(id, row)| Some((id, row.valid()?)))
            .max_by_key(|(_, run)| run.ended)?,
    };
    let reason = run.failure.as_ref()?;
    let detail = format!("the last run of {} on {} failed: {reason}", run.service, host_name(view, id));
    fault(ProblemKind::JobFailed, detail, Some(RecordTime::new(run.ended)))
}

fn address_fault(state: &UnitState) -> Option<UnitFault> {
    fault(ProblemKind::AddressRefused, state.refusing_address?.to_string(), None)
}

fn present_fault(
    view: &ClusterView,
    unit: &UnitName,
    machine: Option<&MachineId>,
    now: Timestamp,
) -> Option<UnitFault> {
    let record = view.units.get(unit);
    let state = machine.and_then(|id| view.state(unit, id));
    let should_run = record.is_some_and(|it| it.desired == DesiredUnitState::Launched)
        && !unit.is_template()
        && !view.is_finished(unit);
    if let Some(note) = copying_note(view, unit) {
        let is_down = state.is_none_or(|it| !it.active.is_running());
        return fault(ProblemKind::UnitPending, note, None).filter(|_| should_run && is_down);
    }
    let error = || {
        let state = state.filter(|it| !it.error.is_empty())?;
        let is_waiting = !state.stopped_with.is_empty() && !state.active.is_failed();
        if is_waiting && machine.is_some_and(|id| waits_as_intended(view, unit, id, 0)) {
            return None;
        }
        let kind = if is_waiting { ProblemKind::UnitWaiting } else { ProblemKind::UnitFailed };
        // A unit that still runs has been in its state since before the error.
        fault(kind, &state.error, parse_time(&state.since).filter(|_| !state.active.is_running()))
    };
    if let Some(id) = machine.filter(|id| should_run && view.machines.contains_key(*id))
        && let Some(is_problem) = is_wait_a_problem(view, unit, id, now)
    {
        let wait =
            condition_state(view, unit, id).filter(|_| is_problem).and_then(|it| match &it.waits_for {
                Some(wait) => fault(ProblemKind::UnitWaiting, &wait.reason, Some(wait.since)),
                None => fault(ProblemKind::UnitWaiting, &it.obstacle, None),
            });
        return wait.or_else(error);
    }
    let job = job_state(view, unit);
    let failed_run = || job.filter(|_| should_run).and_then(|job| job_fault(job, now));
    let Some((id, state)) = machine.zip(state) else {
        return should_run.then(|| pending_fault(view, unit, machine)).flatten().or_else(failed_run);
    };
    if job.is_some() {
        return failed_run().or_else(error);
    }
    let failed = |detail: String| fault(ProblemKind::UnitFailed, detail, parse_time(&state.since));
    if state.active.is_failed() {
        return match &state.crash_loop {
            None if !should_run && state.exit_status == Some(SIGTERM_EXIT_STATUS) => None,
            Some(crashes) => failed(crashes.to_string()),
            None => error().or_else(|| failed(last_exit(state))),
        };
    }
    let is_here = record.is_some_and(|record| record.options.global) || view.placed_on(unit) == machine;
    let is_up_to_date = record.is_some_and(|record| state.unit_generation >= record.generation);
    let has_ended = should_run && is_here && is_up_to_date && state.active.is_inactive() && !state.finished;
    // The agent stops a unit before it starts it under a new placement, as for an update.
    if has_ended && view.has_newer_placement(unit, state) {
        return error()
            .or_else(|| fault(ProblemKind::UnitRestarting, &retry_placement(view, unit)?.reason, None));
    }
    health_fault(view, unit, id, now)
        .or_else(error)
        .or_else(|| has_ended.then(|| failed("exited or stopped by hand".into()))?)
}

pub(crate) fn adopted_fault(view: &ClusterView, adopted: &AdoptedUnit) -> Option<UnitFault> {
    let state = adopted.report.as_ref().map(|report| &report.state);
    if let Some(crashes) =
        state.filter(|state| !state.active.is_stopped()).and_then(|state| state.crash_loop.as_ref())
    {
        return fault(ProblemKind::UnitRestarting, crashes.to_string(), Some(crashes.since));
    }
    let Some(reason) = adopted.unhealthy_reason() else {
        let failed_run = || timer_run_fault(view, &adopted.unit, Some(&adopted.machine));
        return address_fault(state?).or_else(failed_run);
    };
    match state {
        Some(state) if state.active.is_stopped() => {
            fault(ProblemKind::UnitFailed, reason, parse_time(&state.since))
        }
        Some(state) => {
            fault(ProblemKind::UnitUnhealthy, reason, state.failing_check.as_ref().map(|it| it.since))
        }
        None if view.machines.contains_key(&adopted.machine) => {
            fault(ProblemKind::UnitUnhealthy, reason, None)
        }
        None => fault(ProblemKind::UnitUnhealthy, "its machine is unreachable", None),
    }
}

fn last_exit(state: &UnitState) -> String {
    let exit = state.exit_status.and_then(|status| describe_exit(&state.result, status.into()));
    exit.unwrap_or_else(|| {
        format!("result {}", if state.result.is_empty() { "unknown" } else { &state.result })
    })
}

/// Returns the note of `muster unit ls` for a copy that is unhealthy or restarting.
pub(crate) fn health_note(
    view: &ClusterView,
    unit: &UnitName,
    id: &MachineId,
    now: Timestamp,
) -> Option<String> {
    let UnitFault { kind, detail, since } = health_fault(view, unit, id, now)?;
    let word = if kind == ProblemKind::UnitRestarting { "restarting" } else { "unhealthy" };
    Some(format!("{word}{}: {detail}", since.map(|since| format!(" since {since}")).unwrap_or_default()))
}

/// Finds the faults of a copy that systemd reports as running or starting.
fn health_fault(view: &ClusterView, unit: &UnitName, id: &MachineId, now: Timestamp) -> Option<UnitFault> {
    let state = view.state(unit, id).filter(|state| !state.active.is_stopped())?;
    if let Some(crashes) = &state.crash_loop {
        return fault(ProblemKind::UnitRestarting, crashes.to_string(), Some(crashes.since));
    }
    match (view.copies.get(unit)?.get(id)?.health, state.unhealthy_check()) {
        (Health::Down(DownCause::Restarting), _) => {
            return fault(ProblemKind::UnitRestarting, last_exit(state), parse_time(&state.since));
        }
        // A failed check or a lost heartbeat stays a problem while the unit restarts, and while its agent does.
        (_, Some(check)) => {
            return fault(ProblemKind::UnitUnhealthy, format!("check {}", check.error), Some(check.since));
        }
        _ if state.heartbeat_lost_at.is_some() => {
            return fault(ProblemKind::UnitUnhealthy, "its heartbeat is lost", state.heartbeat_lost_at);
        }
        (Health::Starting(StartStage::Activating), None) if is_start_overdue(view, unit, state, now) => {
            return fault(ProblemKind::UnitUnhealthy, "its start has not finished", parse_time(&state.since));
        }
        (Health::Down(DownCause::Stopping), None) if is_stop_overdue(state, now) => {
            return fault(ProblemKind::UnitUnhealthy, "its stop has not finished", parse_time(&state.since));
        }
        (
            Health::Serving { .. }
            | Health::Finished
            | Health::Starting(_)
            | Health::Unhealthy
            | Health::Down(_)
            | Health::Unknown,
            None,
        ) => {}
    }
    let placement = retry_placement(view, unit).filter(|it| it.machine.as_ref() == Some(id))?;
    // The start period that follows a recovery action does not end the problem, even on another machine.
    if let Some(check) = &state.failing_check {
        return fault(ProblemKind::UnitUnhealthy, format!("check {}", check.error), Some(check.since));
    }
    let is_recent = parse_time(&placement.since)?.age_seconds(now) < STABLE_RUN_SECONDS;
    let detail = format!("{} restarts by the scheduler: {}", placement.failures.count, placement.reason);
    fault(ProblemKind::UnitRestarting, detail, None)
        .filter(|_| is_recent && placement.failures.count >= MIN_CRASH_LOOP_RESTARTS)
}

/// A oneshot service is `activating` for all its run. A unit with a heartbeat is
/// meant to stay active, and no run has begun in `ExecStartPre=`.
fn is_start_overdue(view: &ClusterView, unit: &UnitName, state: &UnitState, now: Timestamp) -> bool {
    view.units.get(unit).is_some_and(|record| {
        let limit = record.options.start_period_seconds.unwrap_or(0).max(MAX_STAGE_SECONDS);
        record.desired == DesiredUnitState::Launched
            && (state.awaits_readiness || record.options.has_heartbeat || state.sub == "start-pre")
            && parse_time(&state.since).is_some_and(|since| since.age_seconds(now) > limit)
    })
}

/// The sub state tells a stop that has begun from one that is queued, whose `since` is the time of the start.
fn is_stop_overdue(state: &UnitState, now: Timestamp) -> bool {
    (state.sub.starts_with("stop") || state.sub.starts_with("final"))
        && parse_time(&state.since).is_some_and(|since| since.age_seconds(now) > MAX_STAGE_SECONDS)
}

/// Returns the unit's placement if a failure since the last user request has caused it.
fn retry_placement<'a>(view: &'a ClusterView, unit: &UnitName) -> Option<&'a PlacementRecord> {
    let placement = view.placements.get(unit).filter(|it| it.is_retry)?;
    (placement.failures.unit_generation == view.units.get(unit)?.generation).then_some(placement)
}

fn job_fault(job: &JobState, now: Timestamp) -> Option<UnitFault> {
    if let Some(schedule) = job.schedule.as_ref().filter(|it| !it.problem.is_empty()) {
        return fault(ProblemKind::JobFailed, format!("no next run: {}", schedule.problem), None);
    }
    if let Some((run, due)) = job.current.as_ref().zip(job.next_due()) {
        let succeeded = job.history.iter().filter(|run| run.outcome == RunOutcome::Succeeded);
        let limit = max_run_delay_seconds(succeeded.map(|run| run.seconds).max().unwrap_or(0));
        if due.max(run.start.started).age_seconds(now) > limit {
            let RunStartInfo { number, hostname, .. } = &run.start;
            let detail = format!("run {number} on {hostname} has not ended, and holds up the run of {due}");
            return fault(ProblemKind::JobFailed, detail, Some(due));
        }
    }
    // An interrupted run has no result, and the scheduler repeats it.
    let ended = || job.history.iter().rev().filter(|run| run.outcome != RunOutcome::Interrupted);
    let failed = || ended().take_while(|run| run.outcome == RunOutcome::Failed);
    let (last, first) = (failed().next()?, failed().last()?);
    let detail = format!("run {} on {} {}", last.start.number, last.start.hostname, result_text(last));
    fault(ProblemKind::JobFailed, detail, Some(first.start.started))
}

/// Judges a started unit that no machine reports. The moment between a request and its placement is no fault.
fn pending_fault(view: &ClusterView, unit: &UnitName, machine: Option<&MachineId>) -> Option<UnitFault> {
    let placement = view.placements.get(unit);
    let since = placement.and_then(|it| parse_time(&it.since));
    let is_present = |id: &MachineId| view.machines.contains_key(id);
    let (reason, since) = match (machine, placement) {
        (Some(id), _) if !is_present(id) => {
            (format!("its machine {} is unreachable", host_name(view, id)), None)
        }
        (Some(id), _) => {
            let other = view.machine_blocking_start(unit, id).filter(|other| !is_present(other))?;
            (format!("it is not known to have stopped on {}", host_name(view, other)), since)
        }
        (None, Some(placement)) if !placement.reason.is_empty() => {
            let lost = view.assigned_machines(unit).filter(|id| !is_present(id));
            let name = |text: String, id: &MachineId| {
                text.replace(&format!("machine {} ", id.short()), &format!("{} ", host_name(view, id)))
            };
            (lost.fold(placement.reason.clone(), name), since)
        }
        _ if view.machines.is_empty() => ("no machine is present".into(), None),
        _ if view.assigned_machines(unit).any(is_present) => {
            return None;
        }
        _ if view.units.get(unit)?.options.global => ("no eligible machine has it".into(), None),
        _ => return None,
    };
    fault(ProblemKind::UnitPending, reason, since)
}
