//! Problems of the units and package sources that belong to the machines, and not to the cluster.

use std::collections::BTreeMap;

use muster_base::ids::{MachineId, UnitName};
use muster_base::util::text::shell_word;
use muster_cluster::ClusterView;
use muster_model::records::host::{HostFault, LossCause, LostUnit, MAX_HOST_FAULTS};
use muster_model::records::host_containers::{HostContainer, host_unit_label};
use muster_model::records::reboot::{
    RebootGroup, RebootdInfo, group_flag, parse_group_from_key, parse_rebootd_info_key,
};

use super::machines::{command_on, explain_command};
use super::problem::{Problem, ProblemKind, ProblemSubject};

const SHOW_VERBS: [&str; 2] = ["status", "logs --tail 50"];

/// Returns the host units that have failed while monitoring is on, and those that a reboot or an update has left down. An adopted
/// unit has the same problem id, and reports for itself.
pub fn host_unit_problems(view: &ClusterView) -> Vec<Problem> {
    let settings = view.snapshot.monitor_settings();
    let ignored = settings.ignored_units();
    let mut problems = BTreeMap::new();
    for (_, id, info) in rebootd_infos(view) {
        let lost =
            info.host.lost_units.iter().take(MAX_HOST_FAULTS).filter(|(unit, _)| !ignored.contains(unit));
        for (unit, lost) in lost {
            problems.insert((id.clone(), unit.clone()), lost_problem(&id, &info.hostname, unit, *lost));
        }
    }
    let mut overflows = Vec::new();
    for (id, info) in view.machine_infos().filter(|_| settings.enabled) {
        let Some(report) = &info.host_units else { continue };
        for (unit, fault) in report.faults.iter().take(MAX_HOST_FAULTS) {
            let is_timer_adopted = fault.timer.as_ref().is_some_and(|timer| is_adopted(view, id, timer));
            if !ignored.contains_run(unit, fault.timer.as_ref()) && !is_timer_adopted {
                problems
                    .insert((id.clone(), unit.clone()), fault_problem(view, id, &info.hostname, unit, fault));
            }
        }
        overflows.extend(report.has_more.then(|| {
            Problem::new(
                format!("host-units/{id}"),
                ProblemKind::UnitFailed,
                ProblemSubject::Machine(id.clone()),
                format!("more than {MAX_HOST_FAULTS} units have failed on {}", info.hostname),
                command_on(&info.hostname, "systemctl --failed"),
            )
        }));
    }
    problems.retain(|(id, unit), _| !is_adopted(view, id, unit));
    problems.into_values().chain(overflows).collect()
}

pub fn source_problems(view: &ClusterView) -> Vec<Problem> {
    let mut problems = Vec::new();
    for (group, id, info) in rebootd_infos(view) {
        for (source, reason) in info.host.failed_sources.iter().take(MAX_HOST_FAULTS) {
            let problem = Problem::new(
                format!("source/{id}/{source}"),
                ProblemKind::SourceFailed,
                ProblemSubject::RebootGroup(group.to_string()),
                format!(
                    "{} gets no updates from {source}: {reason}; repair or remove that source",
                    info.hostname
                ),
                format!("muster patch plan{}", group_flag(group.as_str())),
            );
            problems.push(Problem { machine: Some(id.clone()), ..problem });
        }
    }
    problems
}

fn rebootd_infos(view: &ClusterView) -> impl Iterator<Item = (RebootGroup, MachineId, &RebootdInfo)> {
    let infos = view.snapshot.rebootd_infos.all_valid().filter(|(_, info)| !info.host.is_empty());
    infos.filter_map(|(key, info)| Some((parse_group_from_key(key)?, parse_rebootd_info_key(key)?, info)))
}

fn is_adopted(view: &ClusterView, id: &MachineId, unit: &UnitName) -> bool {
    view.snapshot.adoptions.row(&(id.clone(), unit.clone())).is_some()
}

fn unit_problem(
    id: &MachineId,
    unit: &UnitName,
    kind: ProblemKind,
    text: String,
    command: String,
) -> Problem {
    let problem =
        Problem::new(format!("unit/{unit}/{id}"), kind, ProblemSubject::Unit(unit.clone()), text, command);
    Problem { machine: Some(id.clone()), ..problem }
}

fn fault_problem(
    view: &ClusterView,
    id: &MachineId,
    host: &str,
    unit: &UnitName,
    fault: &HostFault,
) -> Problem {
    let kind = match fault {
        HostFault { timer: Some(_), .. } => ProblemKind::JobFailed,
        HostFault { is_restarting: true, .. } => ProblemKind::UnitRestarting,
        _ => ProblemKind::UnitFailed,
    };
    let text =
        format!("{} {} on {host}: {}", host_unit_label(unit.as_str()), fault.predicate(), fault.detail);
    let command = Some(explain_command(view, "unit", unit.as_str()))
        .filter(|command| {
            command.starts_with("muster why ") && HostContainer::of_unit(unit.as_str()).is_none()
        })
        .unwrap_or_else(|| host_command(host, unit, SHOW_VERBS));
    Problem { since: Some(fault.since), ..unit_problem(id, unit, kind, text, command) }
}

fn lost_problem(id: &MachineId, host: &str, unit: &UnitName, lost: LostUnit) -> Problem {
    let verbs = if lost.cause == LossCause::NotEnabled { ["enable --now", "start"] } else { SHOW_VERBS };
    let text = format!("{} is down on {host}: {}", host_unit_label(unit.as_str()), lost.cause.describe());
    let command = host_command(host, unit, verbs);
    Problem { since: Some(lost.since), ..unit_problem(id, unit, ProblemKind::UnitFailed, text, command) }
}

/// The first of `verbs` is for systemctl, and the second for a container's engine.
fn host_command(host: &str, unit: &UnitName, verbs: [&str; 2]) -> String {
    let of_unit = || format!("systemctl {} {}", verbs[0], shell_word(unit.as_str()));
    command_on(host, &HostContainer::of_unit(unit.as_str()).map_or_else(of_unit, |it| it.command(verbs[1])))
}
