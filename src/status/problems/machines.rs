//! Problems of machines, their certificates and their disks.

use std::collections::BTreeMap;

use jiff::Timestamp;

use muster_base::ids::MachineId;
use muster_base::util::text::shell_word;
use muster_cluster::ClusterView;
use muster_model::RecordTime;
use muster_model::records::certificate::{AdmissionRecord, overdue_admissions, overdue_user_admissions};
use muster_model::records::machine::{DiskResource, DiskShortage, MachineInfo};
use muster_model::records::reboot::{RebootPhase, RebootRecord};
use muster_model::records::timer_run::backup_timer;
use muster_model::records::unit::DesiredUnitState;

use super::problem::{Problem, ProblemKind, ProblemSubject};

/// Time from the shutdown during which a reboot excuses its effects.
const MAX_PLANNED_REBOOT_SECONDS: u64 = 10 * 60;
/// An agent watches two resources of at most three file systems.
const MAX_DISK_SHORTAGES: usize = 32;

/// Returns the record of a reboot that has reached its shutdown.
fn started_reboot<'a>(view: &'a ClusterView, id: &'a MachineId) -> Option<&'a RebootRecord> {
    view.snapshot
        .reboots
        .of_machine(id)
        .filter_map(|row| row.valid())
        .find(|it| it.phase >= RebootPhase::Leaving)
}

pub(super) fn is_reboot_overdue(record: &RebootRecord, now: Timestamp) -> bool {
    !is_recent(record.shutdown_started_at.unwrap_or(record.since), now)
}

fn is_recent(started: RecordTime, now: Timestamp) -> bool {
    // A time far in the future would excuse the machine for ever.
    Timestamp::from(started).as_second().abs_diff(now.as_second()) <= MAX_PLANNED_REBOOT_SECONDS
}

/// Returns whether a reboot, its hooks or an installation of updates may have stopped the services of a machine.
pub(super) fn has_planned_downtime(view: &ClusterView, id: &MachineId, now: Timestamp) -> bool {
    let is_preparing = |record: &RebootRecord| {
        record.phase == RebootPhase::Draining
            && record.preparation_started_at.is_some_and(|started| is_recent(started, now))
    };
    is_rebooting(view, id, now)
        || view.machines.contains_key(id)
            && view.snapshot.reboots.of_machine(id).filter_map(|row| row.valid()).any(is_preparing)
}

/// Returns whether a machine is between the shutdown and the end of a coordinated reboot that goes as planned.
pub(crate) fn is_rebooting(view: &ClusterView, id: &MachineId, now: Timestamp) -> bool {
    started_reboot(view, id).is_some_and(|record| !record.health_timed_out && !is_reboot_overdue(record, now))
}

/// Returns the machine's host name, or its short id if the name is unknown.
pub(super) fn host_name<'a>(view: &'a ClusterView, id: &'a MachineId) -> &'a str {
    let present = view.machine_info(id).map(|info| info.hostname.as_str());
    present.or_else(|| view.absent_machines.get(id)?.as_deref()).unwrap_or(id.short())
}

pub(super) fn machine_problems(view: &ClusterView, now: Timestamp) -> Vec<Problem> {
    let stopped = view.machine_infos().filter(|(_, info)| info.agent_stopped).map(|(id, _)| id);
    let mut problems: Vec<_> =
        view.absent_machines.keys().chain(stopped).map(|id| presence_problem(view, id, now)).collect();
    if let Some(problem) = no_machines_problem(view) {
        problems.push(match problems.as_slice() {
            [only] => problem.caused_by(only),
            _ => problem,
        });
    }
    for id in view.machines.keys() {
        let Some(first) = view.snapshot.refused_machines.of_machine(id).find_map(|row| row.valid()) else {
            continue;
        };
        let text = format!(
            "{} was refused because it has the same machine-id as {}",
            first.hostname,
            view.machine_name(id)
        );
        let (subject, command) =
            (ProblemSubject::Machine(id.clone()), format!("muster machine status {}", id.short()));
        let problem =
            Problem::new(format!("duplicate/{id}"), ProblemKind::DuplicateMachineId, subject, text, command);
        problems.push(Problem { since: Some(first.since), ..problem });
    }
    problems.extend(certificate_problems(view, now));
    problems.extend(backup_problems(view));
    for (id, info) in view.machine_infos() {
        problems.extend(
            info.disk_shortages
                .iter()
                .take(MAX_DISK_SHORTAGES)
                .map(|shortage| disk_problem(info, id, shortage)),
        );
    }
    problems
}

fn backup_problems(view: &ClusterView) -> Vec<Problem> {
    let timer = backup_timer();
    let runs = view.snapshot.timer_runs.of_unit(&timer).filter(|(id, _)| view.machines.contains_key(*id));
    let problems = runs.filter_map(|(id, row)| {
        let (run, name) = (row.valid()?, host_name(view, id));
        let text = format!("the last backup on {name} failed: {}", run.failure.as_ref()?);
        let (subject, command) =
            (ProblemSubject::Machine(id.clone()), command_on(name, "journalctl -u muster-backup"));
        let problem = Problem::new(format!("backup/{id}"), ProblemKind::JobFailed, subject, text, command);
        Some(Problem { since: Some(muster_model::RecordTime::new(run.ended)), ..problem })
    });
    problems.chain(lost_backup_problem(view)).collect()
}

/// Returns a problem if only machines that have left the cluster have taken daily backups.
fn lost_backup_problem(view: &ClusterView) -> Option<Problem> {
    let timer = backup_timer();
    let takers = || view.snapshot.timer_runs.of_unit(&timer).map(|(id, _)| id);
    let is_in_cluster = |id| view.machines.contains_key(id) || view.absent_machines.contains_key(id);
    let id = takers().next().filter(|_| !takers().any(is_in_cluster))?;
    let text = format!("no machine takes daily backups since {} has left", id.short());
    let command = "systemctl start muster-backup.timer muster-backup.service";
    Some(Problem::new("backup".to_string(), ProblemKind::JobFailed, ProblemSubject::Cluster, text, command))
}

fn presence_problem(view: &ClusterView, id: &MachineId, now: Timestamp) -> Problem {
    let (name, reboot) = (host_name(view, id), started_reboot(view, id));
    let why = explain_command(view, "machine", name);
    let (kind, text, command) = match reboot {
        _ if is_rebooting(view, id, now) => {
            (ProblemKind::MachineRebooting, format!("{name} is rebooting"), why)
        }
        _ if view.machines.contains_key(id) => (
            ProblemKind::AgentStopped,
            format!("the agent of {name} is stopped"),
            command_on(name, "systemctl restart muster-agent"),
        ),
        Some(_) => (ProblemKind::MachineUnreachable, format!("{name} is unreachable after its reboot"), why),
        None => (ProblemKind::MachineUnreachable, format!("{name} is unreachable"), why),
    };
    let problem =
        Problem::new(format!("machine/{id}"), kind, ProblemSubject::Machine(id.clone()), text, command);
    Problem { since: reboot.and_then(|record| record.shutdown_started_at), ..problem }
}

/// Returns the command that explains a machine or unit. `muster why` needs the journal of Muster's store, and only the
/// records of the cluster's CA prove that the store is not etcd.
pub(super) fn explain_command(view: &ClusterView, noun: &str, name: &str) -> String {
    let verb = if view.snapshot.admissions.is_empty() { format!("{noun} status") } else { "why".into() };
    format!("muster {verb} {}", shell_word(name))
}

/// Returns the command line that runs `command` as root on another machine.
pub(super) fn command_on(host: &str, command: &str) -> String {
    // The machine's shell would undo the quoting of a word.
    let literal = if command.contains('\'') { "--literal " } else { "" };
    format!("muster ssh {literal}{} sudo {command}", shell_word(host))
}

fn no_machines_problem(view: &ClusterView) -> Option<Problem> {
    if !view.machines.is_empty() {
        return None;
    }
    let started = view.units.iter().filter(|(unit, record)| {
        record.desired == DesiredUnitState::Launched && !unit.is_template() && !view.is_finished(unit)
    });
    let text = match started.count() {
        0 => return None,
        1 => "1 unit is started, but no machine runs an agent".into(),
        count => format!("{count} units are started, but no machine runs an agent"),
    };
    Some(Problem::new(
        "no-machines",
        ProblemKind::NoMachines,
        ProblemSubject::Cluster,
        text,
        "systemctl start muster-agent",
    ))
}

fn certificate_problems(view: &ClusterView, now: Timestamp) -> Vec<Problem> {
    let (snapshot, now) = (&view.snapshot, RecordTime::new(now));
    let admissions = snapshot.admissions.all_valid().filter(|(id, _)| snapshot.revocations.row(id).is_none());
    let admissions = Vec::from_iter(admissions.map(|(_, record)| record));
    let overdue = overdue_admissions(admissions.iter().copied(), now).into_iter();
    let expiries =
        overdue.filter(|(id, _)| view.machines.contains_key(*id)).map(|(id, record)| (id, record.expires_at));
    let problem = |(id, expiry): (&MachineId, RecordTime)| {
        let (name, verb) = (host_name(view, id), if expiry <= now { "expired" } else { "expires" });
        let text = format!("the certificate of {name} is overdue for renewal and {verb} at {expiry}");
        let (subject, command) = (ProblemSubject::Machine(id.clone()), command_on(name, "muster cert renew"));
        Problem::new(format!("certificate/{id}"), ProblemKind::CertificateOverdue, subject, text, command)
    };
    let of_user = |record: &AdmissionRecord| {
        let (name, expiry) = (record.common_names.join(", "), record.expires_at);
        let verb = if expiry <= now { "expired" } else { "expires" };
        let text = format!(
            "the certificate of the user {name} is in use and {verb} at {expiry}; issue and install a new one"
        );
        let (id, command) =
            (format!("certificate/user/{name}"), format!("muster user cert {}", shell_word(&name)));
        (
            id.clone(),
            Problem::new(id, ProblemKind::CertificateOverdue, ProblemSubject::Cluster, text, command),
        )
    };
    let of_users = BTreeMap::from_iter(overdue_user_admissions(&admissions, now).into_iter().map(of_user));
    expiries.map(problem).chain(of_users.into_values()).collect()
}

fn disk_problem(info: &MachineInfo, id: &MachineId, shortage: &DiskShortage) -> Problem {
    let (DiskShortage { mount_point, resource }, host) = (shortage, &info.hostname);
    let option = if *resource == DiskResource::Inodes { "-i" } else { "-h" };
    Problem::new(
        format!("disk/{id}/{}{mount_point}", resource.name()),
        ProblemKind::DiskFilling,
        ProblemSubject::Machine(id.clone()),
        format!("the file system {mount_point} of {host} is running out of {}", resource.name()),
        command_on(host, &format!("df {option}")),
    )
}
