//! Problems of expected heartbeats and of notification channels.

use jiff::Timestamp;

use muster_base::ids::{MachineId, UnitName};
use muster_base::util::duration::format_duration;
use muster_base::util::text::shell_word;
use muster_cluster::ClusterView;
use muster_heartbeat::expected::{ExpectationState, ExpectationStatus, expectation_statuses};
use muster_model::RecordTime;
use muster_model::providers::heartbeat_aliases;
use muster_model::records::expectation::ReceiptSource;
use muster_model::records::heartbeat::HeartbeatName;
use muster_model::records::notify::SENDER_ALIVE_KEY;
use muster_model::records::unit::DesiredUnitState;

use super::machines::{has_planned_downtime, host_name};
use super::problem::{Problem, ProblemKind, ProblemSubject};

pub(super) fn heartbeat_problems(view: &ClusterView, now: Timestamp) -> impl Iterator<Item = Problem> {
    let statuses = expectation_statuses(&view.snapshot).into_iter();
    statuses.filter(ExpectationStatus::is_problem).map(move |status| heartbeat_problem(view, status, now))
}

fn problem_of_heartbeat(name: &HeartbeatName, kind: ProblemKind, text: &str) -> Problem {
    let (subject, command) = (
        ProblemSubject::Heartbeat(name.to_string()),
        format!("muster heartbeat ls {}", shell_word(name.as_str())),
    );
    Problem::new(format!("heartbeat/{name}"), kind, subject, format!("heartbeat {name} {text}"), command)
}

/// Describes a failed run of an expected heartbeat's job.
pub fn failed_run_problem(
    view: &ClusterView,
    name: &HeartbeatName,
    source: &ReceiptSource,
    at: RecordTime,
    status: u8,
) -> Problem {
    let machine = if let ReceiptSource::Machine(id) = source { Some(id.clone()) } else { None };
    let place = machine.as_ref().map(|id| format!(" on {}", host_name(view, id))).unwrap_or_default();
    let text = format!("failed{place}: exit status {status}");
    Problem { machine, since: Some(at), ..problem_of_heartbeat(name, ProblemKind::HeartbeatFailed, &text) }
}

pub(super) fn heartbeat_problem(view: &ClusterView, status: ExpectationStatus, now: Timestamp) -> Problem {
    let ExpectationStatus { name, expectation, instances, state, last, overdue, .. } = status;
    if let Some((source, receipt)) = last.filter(|_| state == ExpectationState::Failed) {
        return failed_run_problem(view, &name, &source, receipt.at, receipt.status);
    }
    let beats = match instances {
        0 => "no beat".into(),
        _ => format!("beats from only {instances} of {} instances", expectation.min),
    };
    let [period, every] =
        [expectation.receipt_ttl_seconds(), expectation.every_seconds.into()].map(format_duration);
    let text = format!("is overdue: {beats} within {period}, expected every {every}");
    let problem = Problem {
        since: overdue.map(|mark| mark.since),
        ..problem_of_heartbeat(&name, ProblemKind::HeartbeatOverdue, &text)
    };
    let is_planned = |id: &MachineId| has_planned_downtime(view, id, now);
    let (unavailable, available): (Vec<_>, Vec<_>) = sending_machines(view, &name)
        .into_iter()
        .partition(|id| !view.machines.contains_key(*id) || is_planned(id));
    // A machine is the cause only if the copies on all others beat.
    match unavailable.into_iter().min_by_key(|id| is_planned(id)) {
        Some(id) if instances >= available.len() => problem.caused_by_machine(id, is_planned(id)),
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
