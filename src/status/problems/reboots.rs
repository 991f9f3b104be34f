//! Problems of reboots.

use jiff::Timestamp;

use muster_cluster::ClusterView;
use muster_model::records::reboot::{BlockerKind, RebootPhase, RebootRecord, group_flag};
use muster_reboot::overview::{MachineRebootStatus, RebootGroupStatus};

use super::machines::{command_on, host_name, is_reboot_overdue, is_rebooting};
use super::problem::{Problem, ProblemKind, ProblemSubject};

/// Exceeds the wait for a monthly window.
const MAX_PENDING_DAYS: u64 = 36;

/// The command line that requests a reboot of `machine`.
pub fn reboot_request_command_line(group: &str, machine: &str) -> String {
    format!("muster reboot request{} --machine {machine}", group_flag(group))
}

pub(super) fn reboot_problems(
    status: &RebootGroupStatus,
    view: &ClusterView,
    now: Timestamp,
) -> Vec<Problem> {
    status.machines.iter().filter_map(|machine| machine_problem(&status.group, machine, view, now)).collect()
}

fn machine_problem(
    group: &str,
    status: &MachineRebootStatus,
    view: &ClusterView,
    now: Timestamp,
) -> Option<Problem> {
    let id = &status.machine;
    let name = status.hostname.as_deref().unwrap_or_else(|| host_name(view, id));
    let problem = |kind, text: String, command: String, since| {
        let problem = Problem::new(
            format!("reboot/{group}/{id}"),
            kind,
            ProblemSubject::RebootGroup(group.into()),
            text,
            command,
        );
        Some(Problem { since, ..problem.caused_by_machine(id, false) })
    };
    let show_status = format!("muster reboot status{}", group_flag(group));
    if status.is_request_ignored(now) {
        let (reason, command) = match view.absent_machines.contains_key(id) {
            true => ("the machine is unreachable", show_status),
            false => (
                "its rebootd is not running, or is in another group",
                command_on(name, "systemctl status muster-rebootd"),
            ),
        };
        let text = format!("the reboot request for {name} is not picked up: {reason}");
        return problem(ProblemKind::RebootRequestIgnored, text, command, status.since);
    }
    let record =
        view.snapshot.reboots.of_machine(id).find_map(|row| row.valid()).filter(|_| status.is_pending());
    let reason = status.wait_reason.as_ref().map(|reason| format!(": {reason}")).unwrap_or_default();
    let is_lost = view.absent_machines.contains_key(id) && !is_rebooting(view, id, now);
    if let Some(obstacle) = record.and_then(|record| lasting_obstacle(record, &reason, is_lost)) {
        let text = format!("the reboot of {name} is blocked{obstacle}");
        return problem(ProblemKind::StepBlocked, text, show_status, None);
    }
    let is_only_patched =
        record.is_some_and(|record| record.patch.is_some() && record.shutdown_started_at.is_none());
    let step = if is_only_patched { "updates" } else { "reboot" };
    let text = match record {
        _ if status.stuck => format!("{name} is unhealthy after its {step} and blocks the rollout{reason}"),
        Some(it) if it.health_timed_out => {
            format!("{name} is still unhealthy after its {step}, and holds no slot{reason}")
        }
        Some(record)
            if record.phase < RebootPhase::Leaving
                && record.since.age_seconds(now) > MAX_PENDING_DAYS * 24 * 60 * 60
                && !view.absent_machines.contains_key(id) =>
        {
            format!("{name} has waited for its reboot for more than {MAX_PENDING_DAYS} days{reason}")
        }
        _ if !status.holds_lock => return None,
        Some(it)
            if it.phase == RebootPhase::Leaving
                && it.shutdown_started_at.is_some()
                && is_reboot_overdue(it, now) =>
        {
            format!("{name} has not finished its reboot and blocks the rollout{reason}")
        }
        Some(_) if is_lost => format!("{name} is unreachable and blocks the rollout with its slot"),
        _ => return None,
    };
    problem(ProblemKind::RebootStuck, text, show_status, record.and_then(|it| it.shutdown_started_at))
}

/// Returns what keeps a reboot from starting until an operator acts. Like `wait_reason`, the text begins with a colon.
fn lasting_obstacle(record: &RebootRecord, wait_reason: &str, is_lost: bool) -> Option<String> {
    if matches!(record.blocker_kind, Some(BlockerKind::LastCopy | BlockerKind::Lasting)) {
        return Some(wait_reason.into());
    }
    let is_retrying = record.phase < RebootPhase::Leaving && !record.health_timed_out && !is_lost;
    record.pre_hook_failure.as_ref().filter(|_| is_retrying).map(|failure| format!(": {failure}"))
}
