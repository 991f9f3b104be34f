//! Inspects all machines and collects every preflight error. Changes nothing.

use std::path::Path;

use muster_enrollment::{AGENT_PORT, CLIENT_PORT, PEER_PORT};

use super::machine::RemoteMachine;
use super::preflight::{self, Candidate, PreflightError, THIS_COMPUTER, TargetCluster};
use super::software::Software;
use super::ssh::{SshConnection, SshDestination};
use super::workstation::Workstation;
use super::{RemoteGoal, RemoteRequest, in_parallel};
use crate::{SetupError, failed};

pub(super) struct Survey {
    /// The machines that have answered. Without preflight errors, the first is the store member that admits the others.
    pub machines: Vec<RemoteMachine>,
    /// Whether each of the machines is or becomes a store member.
    pub is_member: Vec<bool>,
    /// Number of the store's members afterwards.
    pub member_count: usize,
    pub preflight_errors: Vec<PreflightError>,
}

fn preflight_error(machine: &impl ToString, text: impl ToString) -> PreflightError {
    PreflightError { machine: machine.to_string(), text: text.to_string() }
}

pub(super) fn survey(request: &RemoteRequest, workstation: &Workstation, software: &Software) -> Survey {
    let (mut machines, mut preflight_errors) = (Vec::new(), Vec::new());
    if let RemoteGoal::Add { via } = &request.goal {
        match find_member(via.as_ref(), workstation, request) {
            Ok(member) => machines.push(member),
            Err(error) => preflight_errors.push(preflight_error(&THIS_COMPUTER, error)),
        }
    }
    let mut has_first = preflight_errors.is_empty();
    // One at a time, because ssh may ask for a password or about a host key.
    for (position, destination) in request.destinations.iter().enumerate() {
        (request.progress)(&format!("{destination}: checking"));
        let socket = request.socket_directory.join(position.to_string());
        match RemoteMachine::inspect(
            Some(destination),
            request.listen.get(position).map(String::as_str),
            &socket,
            request.progress,
        ) {
            Ok(machine) => machines.push(machine),
            Err(error) => {
                has_first &= !machines.is_empty();
                preflight_errors.push(preflight_error(destination, error));
            }
        }
    }
    let candidates = Vec::from_iter(machines.iter().map(|machine| &machine.candidate));
    let mut cluster = TargetCluster::default();
    if let Some(first) = machines.first() {
        cluster = first.cluster().unwrap_or_else(|error| {
            preflight_errors
                .push(preflight_error(&first.candidate.label, format!("cannot read its cluster: {error}")));
            TargetCluster {
                authorities: first.candidate.facts.authorities.clone(),
                ..TargetCluster::default()
            }
        });
    }
    if has_first && request.goal == RemoteGoal::Init {
        preflight_errors.extend(check_access(&candidates, workstation));
        // If the first machine was rebuilt, the others hold this computer's cluster, and must not be told to leave it.
        cluster.authorities.extend(workstation.authorities.iter().flatten().cloned());
    }
    preflight_errors.extend(preflight::find_preflight_errors(&candidates, &cluster, software));
    let is_member = preflight::store_members(&candidates, &cluster);
    let members = member_hosts(&cluster, &candidates, &is_member);
    let pairs = Vec::from_iter(machines.iter().zip(is_member.iter().copied()));
    preflight_errors.extend(
        in_parallel(&pairs, |(machine, is_member)| try_machine(machine, *is_member, &members, software))
            .concat(),
    );
    warn_of_blocked_agents(&machines, request);
    preflight_errors.sort_by_key(|it| {
        request.destinations.iter().position(|destination| destination.to_string() == it.machine)
    });
    let member_count = members.len() + cluster.members.iter().filter(|(_, runs)| !runs).count();
    Survey { machines, is_member, member_count, preflight_errors }
}

/// Tries the agents' port from the first machine to the others, and back from the second. A cluster works without it.
fn warn_of_blocked_agents(machines: &[RemoteMachine], request: &RemoteRequest) {
    let [first, second, ..] = machines else { return };
    let attempts = [(first, &machines[1..]), (second, &machines[..1])];
    let blocked = in_parallel(&attempts, |(from, others)| {
        let targets = others.iter().filter_map(|machine| Some((machine.candidate.host.clone()?, AGENT_PORT)));
        // The check of the store's ports reports a machine that cannot try.
        from.blocked_addresses(&Vec::from_iter(targets)).unwrap_or_default()
    });
    for address in blocked.concat() {
        (request.progress)(&format!(
            "warning: other machines cannot reach {address}, which they need for logs and moves with data"
        ));
    }
}

/// Returns the hosts of the running and the future store members.
fn member_hosts(cluster: &TargetCluster, candidates: &[&Candidate], is_member: &[bool]) -> Vec<String> {
    let mut members =
        Vec::from_iter(cluster.members.iter().filter(|(_, runs)| *runs).map(|(host, _)| host.clone()));
    members.extend(
        candidates
            .iter()
            .zip(is_member)
            .filter(|(_, is_member)| **is_member)
            .filter_map(|(it, _)| it.host.clone()),
    );
    members.sort();
    members.dedup();
    members
}

/// Returns a running store member of this computer's cluster: `via`, or else this computer or a remembered machine.
fn find_member(
    via: Option<&SshDestination>,
    workstation: &Workstation,
    request: &RemoteRequest,
) -> Result<RemoteMachine, SetupError> {
    let mut choices =
        Vec::from_iter(workstation.machines().into_iter().map(|machine| Some(machine.destination)));
    // A machine cannot admit itself.
    choices.sort_by_key(|choice| choice.as_ref().is_some_and(|choice| request.destinations.contains(choice)));
    if via.is_some() || Path::new("/etc/muster/tls/store.crt").exists() {
        choices = vec![via.cloned()];
    }
    let mut errors = String::new();
    for (position, destination) in choices.iter().enumerate() {
        let socket = request.socket_directory.join(format!("via{position}"));
        let ssh = destination.as_ref().map(|destination| SshConnection {
            has_alternative: position + 1 < choices.len(),
            ..SshConnection::private(destination, &socket)
        });
        let inspected = RemoteMachine::inspect_over(ssh, None, request.progress);
        let checked =
            inspected.and_then(|machine| match (&machine.candidate.facts, &workstation.authorities) {
                (facts, _) if !facts.is_store_member || !facts.are_daemons_running => {
                    Err(failed("it is no running store member"))
                }
                (facts, Some(ours)) if !facts.trusts_any(ours) => {
                    Err(failed("it is in another cluster than this computer's"))
                }
                // A removed member cannot read the cluster.
                _ => machine.cluster().map(|_| machine),
            });
        match checked {
            Ok(machine) => return Ok(machine),
            Err(error) => {
                let name = destination.as_ref().map_or(THIS_COMPUTER.into(), ToString::to_string);
                if position + 1 < choices.len() {
                    (request.progress)(&format!("{name}: cannot admit the machines; trying the next one"));
                }
                errors += &format!("\n    {name}: {error}");
            }
        }
    }
    Err(failed(format!("a store member must admit the machines; name one with --via [USER@]HOST{errors}")))
}

/// Checks that `muster init` continues this computer's own cluster, or only fetches access to an existing one.
fn check_access(machines: &[&Candidate], workstation: &Workstation) -> Vec<PreflightError> {
    let Candidate { label, facts, .. } = machines[0];
    let has_begun = workstation.machines().first().is_some_and(|first| first.id == facts.machine_id);
    let adds_machines = machines.iter().any(|machine| !machine.facts.trusts_any(&facts.authorities));
    let found = match &workstation.authorities {
        Some(ours) if !facts.trusts_any(ours) => Some(preflight_error(
            &THIS_COMPUTER,
            format!(
                "it is set up for a cluster that {label} is not in (see `muster config show client`). To extend that \
                 cluster, run `muster machine add {label}`; for a second one, pass --config with an empty directory. If \
                 it is lost, remove the muster.toml that the command names"
            ),
        )),
        _ if facts.are_daemons_running && !facts.is_store_member => {
            Some(preflight_error(label, "it is no store member; name one first"))
        }
        None if facts.is_enrolled() && !has_begun && adds_machines => Some(preflight_error(
            label,
            format!(
                "it belongs to another cluster. To extend that one, run `muster init {label}`, then `muster machine add`"
            ),
        )),
        _ => None,
    };
    let clock =
        preflight::check_clock(-facts.clock_offset_seconds).map(|text| preflight_error(&THIS_COMPUTER, text));
    found.into_iter().chain(clock).collect()
}

/// Returns the preflight errors that only an attempt shows: a package that does not fit, and ports of `members` that are blocked.
fn try_machine(
    machine: &RemoteMachine,
    is_member: bool,
    members: &[String],
    software: &Software,
) -> Vec<PreflightError> {
    let Candidate { label, facts, host } = &machine.candidate;
    let mut preflight_errors = Vec::new();
    if facts.muster_version.is_none()
        && let Err(error) = software.try_package(&machine.shell)
    {
        preflight_errors.push(preflight_error(label, format!("it refuses the package: {error}")));
    }
    let ports: &[u16] = if is_member { &[CLIENT_PORT, PEER_PORT] } else { &[CLIENT_PORT] };
    let others = members.iter().filter(|member| Some(*member) != host.as_ref());
    let targets = Vec::from_iter(others.flat_map(|member| ports.iter().map(|port| (member.clone(), *port))));
    match machine.blocked_addresses(&targets) {
        Ok(blocked) if blocked.is_empty() => {}
        Ok(blocked) => preflight_errors.push(preflight_error(
            label,
            format!("it cannot reach {}; check firewalls and routes", blocked.join(", ")),
        )),
        Err(error) => preflight_errors.push(preflight_error(label, error)),
    }
    preflight_errors
}
