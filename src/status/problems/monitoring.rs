//! Problems of expected heartbeats and of notification channels.

use std::collections::BTreeMap;

use jiff::Timestamp;

use muster_base::ids::{MachineId, UnitName};
use muster_base::util::duration::format_duration;
use muster_base::util::text::shell_word;
use muster_cluster::ClusterView;
use muster_heartbeat::expected::{ExpectationStatus, expectation_statuses};
use muster_model::providers::heartbeat_aliases;
use muster_model::records::expectation::{FailedRun, ReceiptSource};
use muster_model::records::heartbeat::HeartbeatName;
use muster_model::records::notify::SENDER_ALIVE_KEY;
use muster_model::records::unit::DesiredUnitState;

use super::machines::{has_planned_downtime, host_name};
use super::problem::{Problem, ProblemKind, ProblemSubject};

/// Limit on the failures that one problem lists.
const MAX_LISTED_FAILURES: usize = 3;

pub(super) fn heartbeat_problems(view: &ClusterView, now: Timestamp) -> impl Iterator<Item = Problem> {
    let statuses = expectation_statuses(&view.snapshot).into_iter();
    statuses.filter(ExpectationStatus::is_problem).flat_map(move |status| {
        let mut problems = failure_problems(view, &status);
        problems.extend(status.overdue_machines().map(|id| overdue_problem(view, &status, Some(id), now)));
        if problems.is_empty() {
            problems.push(overdue_problem(view, &status, None, now));
        }
        problems
    })
}

/// Each expected machine has a problem of its own. All other sources share one.
fn problem_of_heartbeat(
    name: &HeartbeatName,
    machine: Option<&MachineId>,
    kind: ProblemKind,
    text: &str,
) -> Problem {
    let (subject, command) = (
        ProblemSubject::Heartbeat(name.to_string()),
        format!("muster heartbeat ls {}", shell_word(name.as_str())),
    );
    let id = format!("heartbeat/{name}{}", machine.map(|id| format!("/{id}")).unwrap_or_default());
    Problem {
        machine: machine.cloned(),
        ..Problem::new(id, kind, subject, format!("heartbeat {name} {text}"), command)
    }
}

fn describe_place(view: &ClusterView, machine: Option<&MachineId>) -> String {
    machine.map(|id| format!(" on {}", host_name(view, id))).unwrap_or_default()
}

/// Describes a failed run of an expected heartbeat's job.
pub fn failed_run_problem(
    view: &ClusterView,
    name: &HeartbeatName,
    source: &ReceiptSource,
    run: &FailedRun,
) -> Problem {
    let is_expected =
        |id: &&MachineId| view.snapshot.expectations.valid(name).is_some_and(|it| it.machines.contains(id));
    let text = format!("failed{}: {}", describe_place(view, source.machine()), run.reason());
    let problem =
        problem_of_heartbeat(name, source.machine().filter(is_expected), ProblemKind::HeartbeatFailed, &text);
    Problem { machine: source.machine().cloned(), since: Some(run.at), ..problem }
}

/// A source that begins to fail escalates its problem, so that it is reported although that problem is open.
fn failure_problems(view: &ClusterView, status: &ExpectationStatus) -> Vec<Problem> {
    let mut problems = BTreeMap::<String, (Problem, usize)>::new();
    for (source, receipt) in &status.failures {
        let Some(run) = receipt.failure() else { continue };
        let own = failed_run_problem(view, &status.name, source, &run);
        let (problem, count) = problems.entry(own.id.clone()).or_insert((own, 0));
        *count += 1;
        problem.escalation = problem.escalation.max(receipt.failing_since_ms.unwrap_or(0));
        // A mute of one machine must not hide the failures of others.
        problem.machine.take_if(|_| *count > 1);
        match *count {
            2..=MAX_LISTED_FAILURES => {
                problem.text +=
                    &format!("; also{}: {}", describe_place(view, source.machine()), run.reason());
            }
            count if count == MAX_LISTED_FAILURES + 1 => problem.text += "; and on further machines",
            _ => {}
        }
    }
    problems.into_values().map(|(problem, _)| problem).collect()
}

/// Describes an overdue heartbeat, or one of its expected machines.
pub(super) fn overdue_problem(
    view: &ClusterView,
    ExpectationStatus { name, expectation, instances, overdue, .. }: &ExpectationStatus,
    machine: Option<&MachineId>,
    now: Timestamp,
) -> Problem {
    let beats = match instances {
        1.. if machine.is_none() => format!("beats from only {instances} of {} instances", expectation.min),
        _ => "no beat".into(),
    };
    let (schedule, grace) = (expectation.schedule_text(), format_duration(expectation.grace_seconds.into()));
    let period = format_duration(u64::from(expectation.every_seconds) + u64::from(expectation.grace_seconds));
    let mut text = match expectation.calendar {
        Some(_) => format!("{beats} within {grace} of a run that was due {schedule}"),
        None => format!("{beats} within {period}, expected {schedule}"),
    };
    if expectation.token_hash.is_some() && machine.is_none() {
        text += &format!("; or a run has not ended within {grace} of its ping to /start");
    }
    let text = format!("is overdue{}: {text}", describe_place(view, machine));
    let problem = Problem {
        since: overdue.map(|mark| mark.since),
        ..problem_of_heartbeat(name, machine, ProblemKind::HeartbeatOverdue, &text)
    };
    let is_planned = |id: &MachineId| has_planned_downtime(view, id, now);
    let (unavailable, available): (Vec<_>, Vec<_>) = match machine {
        Some(id) => [id].into_iter().partition(|id| view.absent_machines.contains_key(*id) || is_planned(id)),
        None => sending_machines(view, name)
            .into_iter()
            .partition(|id| !view.machines.contains_key(*id) || is_planned(id)),
    };
    // A machine is the cause only if the copies on all others beat.
    match unavailable.into_iter().min_by_key(|id| is_planned(id)) {
        Some(id) if *instances >= available.len() => problem.caused_by_machine(id, is_planned(id)),
        _ => problem,
    }
}

/// Returns the machine of each started or adopted copy whose heartbeat has this name.
fn sending_machines<'a>(view: &'a ClusterView, name: &HeartbeatName) -> Vec<&'a MachineId> {
    let is_sender =
        |unit: &UnitName| heartbeat_aliases(unit.as_str(), None).any(|alias| alias == name.as_str());
    let senders = view.units.keys().filter(|unit| is_sender(unit));
    let started = senders.flat_map(|unit| view.snapshot.assignments.of_unit(unit)).filter_map(|(id, row)| {
        let assignment = row.valid()?;
        (assignment.desired == DesiredUnitState::Launched && assignment.moved_to.is_none()).then_some(id)
    });
    let adopted = view.adopted.iter().filter(|adopted| is_sender(&adopted.unit));
    started.chain(adopted.map(|adopted| &adopted.machine)).collect()
}

pub(super) fn channel_problems(view: &ClusterView) -> impl Iterator<Item = Problem> {
    view.snapshot.channels.all_valid().filter_map(|(name, channel)| {
        let status =
            view.snapshot.deliveries.valid(name).filter(|status| status.revision == channel.revision)?;
        let since = Some(status.retry.filter(|retry| retry.is_problem)?.failing_since);
        let text = format!("notification channel {name} is failing: {}", status.last_error.as_ref()?.text);
        let (subject, command) =
            (ProblemSubject::Channel(name.to_string()), format!("muster notify test {name}"));
        Some(Problem {
            since,
            ..Problem::new(format!("channel/{name}"), ProblemKind::ChannelFailing, subject, text, command)
        })
    })
}

pub(super) fn sender_problem(view: &ClusterView) -> Option<Problem> {
    (!view.snapshot.channels.is_empty() && !view.snapshot.indexes.contains_key(SENDER_ALIVE_KEY)).then(|| {
        let text = "notifications are not sent: no muster-notify.service is working";
        Problem::new(
            "notification-sender",
            ProblemKind::ChannelFailing,
            ProblemSubject::Cluster,
            text,
            "systemctl status muster-notify",
        )
    })
}
