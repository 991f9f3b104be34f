//! Problems of units, jobs and updates, and their causes.

use jiff::Timestamp;

use muster_base::ids::{MachineId, UnitName};
use muster_base::util::text::shell_word;
use muster_cluster::view::conditions::condition_state;
use muster_cluster::view::job_status::job_state;
use muster_cluster::view::placement_notes::copying_note;
use muster_cluster::view::secrets::restore_command;
use muster_cluster::view::update_status::{UpdateState, UpdateStatus};
use muster_cluster::{ClusterView, Health};
use muster_model::groups::group_members;
use muster_model::options::conditions::ConditionSubject;
use muster_model::records::adoption::AdoptedUnit;
use muster_model::records::unit::{DesiredUnitState, UnitState};

use super::machines::{command_on, explain_command, has_planned_downtime, host_name, is_rebooting};
use super::problem::{Problem, ProblemKind, ProblemSeverity, ProblemSubject};
use super::unit_fault::{UnitFault, adopted_fault, copy_fault};

/// Number of waiting units that are followed to find a first cause. The limit also ends a cycle.
const MAX_DEPENDENCY_DEPTH: usize = 8;
/// Time for which an operator's drain excuses a run that is due. Such a drain has no end of its own.
const MAX_JOB_DELAY_SECONDS: u64 = 600;

/// Returns the problems of a unit or template. Only a global or adopted unit has one for each of its machines.
pub fn unit_problems(view: &ClusterView, unit: &UnitName, now: Timestamp) -> Vec<Problem> {
    own_problems(view, unit, now).map(|problem| trace_wait(view, problem, now)).collect()
}

fn is_global(view: &ClusterView, unit: &UnitName) -> bool {
    view.units.get(unit).is_some_and(|record| record.options.global)
}

fn own_problems<'a>(
    view: &'a ClusterView,
    unit: &'a UnitName,
    now: Timestamp,
) -> impl Iterator<Item = Problem> + 'a {
    let placed = view.placed_on(unit);
    let is_assigned = |id: &MachineId| view.assignments.get(id).is_some_and(|units| units.contains_key(unit));
    // Any machine can report any unit. What it was not given is its own problem, and hides none of the unit's.
    let reporting = view.states_of(unit).map(|(id, _)| id).filter(|id| Some(*id) != placed);
    let (others, strays): (Vec<_>, Vec<_>) = reporting.partition(|id| is_assigned(id));
    let current = (placed.is_some() || others.is_empty()).then_some(placed);
    let problem = move |machine, is_per_machine| {
        let problem =
            describe_fault(view, unit, machine, copy_fault(view, unit, machine, now)?, is_per_machine);
        Some(add_cause(view, unit, problem, now))
    };
    let copies = current.into_iter().chain(others.into_iter().map(Some));
    let copies = copies.filter_map(move |machine| problem(machine, is_global(view, unit)));
    let strays = strays.into_iter().filter_map(move |id| problem(Some(id), true));
    let adopted = view.adoptions_of(unit).filter_map(move |adopted| adopted_problem(view, adopted, now));
    copies
        .take(if is_global(view, unit) { usize::MAX } else { 1 })
        .chain(
            strays
                .filter(|problem| !matches!(problem.kind, ProblemKind::JobFailed | ProblemKind::UnitPending)),
        )
        .chain(adopted)
        .chain(update_problem(view, unit))
        .chain(unparsed_file_problem(view, unit))
        .chain(left_data_problem(view, unit))
}

fn left_data_problem(view: &ClusterView, unit: &UnitName) -> Option<Problem> {
    let home = view.snapshot.homes.valid(unit)?;
    let (old, name) = (home.home_of_uncopied_data()?, shell_word(unit.as_str()));
    view.units
        .get(unit)
        .filter(|record| record.options.is_sticky() && record.desired > DesiredUnitState::Inactive)?;
    let text = format!(
        "{unit} has moved to {} without its data, which is on {1}; return to that with `muster unit move {name} --to {1} \
         --without-data`, or accept the present data with `muster unit forget {name}`",
        home.hostname, old.hostname
    );
    let subject = ProblemSubject::Unit(unit.clone());
    Some(Problem::new(format!("data/{unit}"), ProblemKind::DataLeftBehind, subject, text, "muster unit data"))
}

fn unparsed_file_problem(view: &ClusterView, unit: &UnitName) -> Option<Problem> {
    let error = view.snapshot.units.valid(unit)?.options.parse_error.as_ref()?;
    let text = format!(
        "{unit} keeps the options of an earlier release, because its file is no longer valid: {error}"
    );
    let (subject, command) =
        (ProblemSubject::Unit(unit.clone()), format!("muster unit edit {}", shell_word(unit.as_str())));
    Some(Problem::new(format!("file/{unit}"), ProblemKind::InvalidRecord, subject, text, command))
}

fn describe_fault(
    view: &ClusterView,
    unit: &UnitName,
    machine: Option<&MachineId>,
    fault: UnitFault,
    is_per_machine: bool,
) -> Problem {
    let UnitFault { kind, detail, since } = fault;
    let place = machine.map(|id| format!(" on {}", host_name(view, id))).unwrap_or_default();
    let why = explain_command(view, "unit", unit.as_str());
    let is_running =
        machine.and_then(|id| view.state(unit, id)).is_some_and(|state| state.active.is_running());
    let [logs, runs] =
        ["logs", "runs"].map(|verb| format!("muster unit {verb} {}", shell_word(unit.as_str())));
    let (text, command) = match kind {
        ProblemKind::UnitPending => match unit_with_lost_home(view, unit) {
            Some(sticky) => (
                format!(
                    "{unit} is pending: {detail}; wait for that machine, which has the newest data. If it will not return, first restore the data on another one, and then run `muster unit move {} --to MACHINE --without-data`",
                    shell_word(sticky.as_str())
                ),
                why,
            ),
            None => (format!("{unit} is pending: {detail}"), why),
        },
        ProblemKind::UnitWaiting => {
            let start = |other: &UnitName| format!("muster unit start {}", shell_word(other.as_str()));
            let is_stopped = |other: &&UnitName| {
                view.units.get(*other).is_some_and(|it| it.desired != DesiredUnitState::Launched)
            };
            let stopped = stopped_with(view, unit, machine).iter().find(is_stopped);
            (format!("{unit} is waiting{place}: {detail}"), stopped.map_or(why, start))
        }
        ProblemKind::UnitUnhealthy => (format!("{unit} is unhealthy{place}: {detail}"), logs),
        ProblemKind::UnitRestarting => (format!("{unit} is restarting{place}: {detail}"), logs),
        ProblemKind::AddressRefused => {
            let advice = match view.units.contains_key(unit) {
                true => "compare Port= with where it listens, or set ProbePort=no",
                false => "compare --port with where it listens, or adopt it with --no-probe-port",
            };
            (
                format!("{unit} runs{place}, but {detail} refuses clients; {advice} if that is intended"),
                String::new(),
            )
        }
        ProblemKind::JobFailed => {
            let logs = timer_log_command(view, unit, machine.filter(|_| is_per_machine)).unwrap_or(logs);
            (format!("{unit}: {detail}"), if job_state(view, unit).is_some() { runs } else { logs })
        }
        _ if is_running => {
            (format!("{unit} runs{place}, but its last change cannot be applied: {detail}"), logs)
        }
        _ => (format!("{unit} has failed{place}: {detail}"), logs),
    };
    let id = match machine.filter(|_| is_per_machine) {
        Some(id) => format!("unit/{unit}/{id}"),
        None => format!("unit/{unit}"),
    };
    let problem = Problem::new(id, kind, ProblemSubject::Unit(unit.clone()), text, command);
    let still_serves = is_running
        && matches!(kind, ProblemKind::UnitFailed | ProblemKind::UnitPending | ProblemKind::UnitWaiting);
    let escalation = if still_serves { 0 } else { problem.escalation };
    Problem { since, machine: machine.cloned(), escalation, ..problem }
}

/// Returns the command that shows the latest run of a timer whose service belongs to the host.
fn timer_log_command(view: &ClusterView, timer: &UnitName, only_on: Option<&MachineId>) -> Option<String> {
    let rows =
        view.snapshot.timer_runs.of_unit(timer).filter(|(id, _)| only_on.is_none_or(|only| only == *id));
    let (id, run) = rows.filter_map(|(id, row)| Some((id, row.valid()?))).max_by_key(|(_, run)| run.ended)?;
    Some(command_on(host_name(view, id), &format!("journalctl -u {}", shell_word(run.service.as_str()))))
}

/// Returns a unit in the group of `unit` whose home is unreachable, other than for a reboot.
fn unit_with_lost_home<'a>(view: &'a ClusterView, unit: &'a UnitName) -> Option<&'a UnitName> {
    let is_lost = |id: &MachineId| {
        !view.machines.contains_key(id) && view.snapshot.reboots.of_machine(id).next().is_none()
    };
    let has_lost_home = |member: &&UnitName| {
        view.units.get(*member).is_some_and(|record| record.options.is_sticky())
            && view.snapshot.homes.valid(member).is_some_and(|home| is_lost(&home.machine))
    };
    group_members(&view.units, unit).into_iter().find(has_lost_home)
}

/// Returns the dependencies with which systemd has stopped a unit.
fn stopped_with<'a>(view: &'a ClusterView, unit: &UnitName, machine: Option<&MachineId>) -> &'a [UnitName] {
    machine.and_then(|id| view.state(unit, id)).map_or(&[], |state| &state.stopped_with)
}

fn add_cause(view: &ClusterView, unit: &UnitName, problem: Problem, now: Timestamp) -> Problem {
    if copying_note(view, unit).is_some() {
        return Problem { severity: ProblemSeverity::Planned, ..problem };
    }
    if problem.kind == ProblemKind::UnitPending {
        return match former_machine(view, unit, now) {
            Some(id) if job_state(view, unit).is_some() => {
                let is_forgotten =
                    view.settings.get(id).is_some_and(|it| it.drain) && is_late(view, unit, now);
                problem.caused_by_machine(id, is_in_maintenance(view, id, now) && !is_forgotten)
            }
            Some(id) => problem.caused_by_machine(id, is_rebooting(view, id, now)),
            None => Problem { cause: view.machines.is_empty().then_some(ProblemSubject::Cluster), ..problem },
        };
    }
    let is_stopped = |id: &MachineId| {
        view.state(unit, id)
            .is_some_and(|state| state.active.is_inactive() && is_planned_stop(view, id, Some(state), now))
    };
    let has_ended = problem.kind == ProblemKind::UnitFailed
        || !stopped_with(view, unit, problem.machine.as_ref()).is_empty();
    if let Some(id) = problem.machine.clone().filter(|id| has_ended && is_stopped(id)) {
        return problem.caused_by_machine(&id, true);
    }
    Problem {
        cause: unit.template().filter(|it| has_failed_update(view, it)).map(ProblemSubject::Unit),
        ..problem
    }
}

/// Returns whether planned work explains why a copy does not serve. Such work stops and starts units. Any other fault is
/// real, even on a machine that reboots.
fn is_planned_stop(view: &ClusterView, id: &MachineId, state: Option<&UnitState>, now: Timestamp) -> bool {
    let is_broken = |state: &UnitState| {
        let health = Health::of_report(state);
        health.has_failed() || health == Health::Unhealthy || state.crash_loop.is_some()
    };
    let has_agent = view.machine_info(id).is_some_and(|info| !info.agent_stopped);
    has_planned_downtime(view, id, now) && !(has_agent && state.is_some_and(is_broken))
}

fn is_late(view: &ClusterView, job: &UnitName, now: Timestamp) -> bool {
    let due = job_state(view, job).and_then(|state| state.schedule.as_ref()?.next);
    due.is_some_and(|due| due.age_seconds(now) > MAX_JOB_DELAY_SECONDS)
}

fn is_in_maintenance(view: &ClusterView, id: &MachineId, now: Timestamp) -> bool {
    let is_draining = view.settings.get(id).is_some_and(|it| it.drain)
        || view.snapshot.reboots.of_machine(id).filter_map(|row| row.valid()).any(|it| it.evicts_units());
    is_rebooting(view, id, now) || is_draining && view.machines.contains_key(id)
}

/// Returns the machine whose loss, reboot or drain has left a unit pending.
fn former_machine<'a>(view: &'a ClusterView, unit: &'a UnitName, now: Timestamp) -> Option<&'a MachineId> {
    let is_gone = |id: &&MachineId| !view.machines.contains_key(*id) || is_in_maintenance(view, id, now);
    if let Some(placed) = view.placed_on(unit) {
        return Some(placed).filter(is_gone).or_else(|| view.machine_blocking_start(unit, placed));
    }
    // A machine that was lost earlier keeps the assignment that moved the unit away.
    let mut assignments = view.snapshot.assignments.of_unit(unit).filter(|(id, _)| is_gone(id));
    let last = assignments.find(|(_, row)| {
        row.valid().is_some_and(|it| it.desired > DesiredUnitState::Inactive && it.moved_to.is_none())
    });
    last.map(|(id, _)| id).or_else(|| {
        // A job loses its assignment as soon as it has to move.
        let last_run = job_state(view, unit)?.history.last().map(|run| &run.start.machine);
        let mut rebooting = view.snapshot.reboots.names().map(|(id, _)| id);
        let last = last_run.filter(is_gone).or_else(|| view.absent_assigned_machine(unit));
        last.or_else(|| {
            let pinned = view.units.get(unit)?.options.machine_id.as_deref()?;
            rebooting.find(|id| id.as_str().starts_with(pinned) && is_in_maintenance(view, id, now))
        })
    })
}

/// Gives a waiting unit the cause of the unit that it waits for.
fn trace_wait(view: &ClusterView, problem: Problem, now: Timestamp) -> Problem {
    let first_problem = |unit: &UnitName| {
        let is_meant = |id: &MachineId| {
            view.placed_on(unit) == Some(id)
                || is_global(view, unit)
                || view.adoptions_of(unit).any(|it| it.machine == *id)
        };
        own_problems(view, unit, now)
            .find(|it| it.cause.is_some() || it.machine.as_ref().is_none_or(is_meant))
    };
    let awaited = |waiting: &Problem| {
        let unit = waiting.unit().filter(|_| waiting.kind == ProblemKind::UnitWaiting)?;
        let dependencies = stopped_with(view, unit, waiting.machine.as_ref());
        if !dependencies.is_empty() {
            return dependencies.iter().find_map(first_problem);
        }
        let condition =
            condition_state(view, unit, waiting.machine.as_ref()?)?.waits_for.as_ref()?.parse_condition()?;
        let (ConditionSubject::Unit(name) | ConditionSubject::Heartbeat { name, .. }) = condition.subject
        else {
            return None;
        };
        let service = name.trim_end_matches(".service").trim_end_matches('@');
        let names = [format!("{service}.service"), format!("{service}@1.service"), name.clone()];
        names
            .into_iter()
            .filter_map(|name| name.parse::<UnitName>().ok())
            .find_map(|unit| first_problem(&unit))
    };
    match std::iter::successors(awaited(&problem), awaited).take(MAX_DEPENDENCY_DEPTH).last() {
        Some(cause) => problem.caused_by(&cause),
        None => problem,
    }
}

fn adopted_problem(view: &ClusterView, adopted: &AdoptedUnit, now: Timestamp) -> Option<Problem> {
    let (id, fault) = (&adopted.machine, adopted_fault(view, adopted)?);
    let is_lost = !view.machines.contains_key(id);
    let state = adopted.report.as_ref().map(|report| &report.state);
    let is_planned = !adopted.is_healthy() && is_planned_stop(view, id, state, now);
    let problem = describe_fault(view, &adopted.unit, Some(id), fault, true);
    Some(if is_lost || is_planned { problem.caused_by_machine(id, is_planned) } else { problem })
}

fn has_failed_update(view: &ClusterView, template: &UnitName) -> bool {
    let failed = view.updates.get(template).filter(|progress| progress.phase.has_failed());
    failed.is_some_and(|progress| {
        view.units.get(template).and_then(|it| it.latest().version_id()) == Some(progress.target)
    })
}

fn update_problem(view: &ClusterView, template: &UnitName) -> Option<Problem> {
    let status = has_failed_update(view, template).then(|| UpdateStatus::latest(view, template))??;
    let text = format!("{template}: {}", status.failure_summary());
    let unit_command = |verb: &str| format!("muster unit {verb} {}", shell_word(template.as_str()));
    let command = restore_command(view, template).unwrap_or_else(|| match status.state {
        _ if status.revert_failure.is_some() => unit_command("logs"),
        UpdateState::Failed if status.revision != status.stable_revision => unit_command("rollback"),
        _ => explain_command(view, "unit", template.as_str()),
    });
    let problem = Problem::new(
        format!("update/{template}"),
        ProblemKind::UpdateFailed,
        ProblemSubject::Unit(template.clone()),
        text,
        command,
    );
    Some(Problem {
        since: view.units.get(template)?.latest().history.last().and_then(|revision| revision.since),
        escalation: view.updates.get(template)?.target,
        ..problem
    })
}
