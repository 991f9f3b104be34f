//! Decides from the machines' facts what stands in the way of a cluster. Does no I/O.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use muster_base::ids::MachineId;
use muster_enrollment::{AGENT_PORT, CLIENT_PORT, PEER_PORT, is_generated_config};
use muster_format::{MIN_PEER_VERSION, Version};
use muster_model::records::token::{DEFAULT_STORE_MEMBER_COUNT, MAX_JOIN_CLOCK_SKEW};
use muster_trust::fingerprint::Fingerprint;

use super::facts::{GlibcVersion, MachineFacts};
use super::software::Software;

const MIN_SYSTEMD_VERSION: u32 = 252;

pub(super) const THIS_COMPUTER: &str = "this computer";

/// A reason not to begin.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct PreflightError {
    /// The machine's ssh destination, or "this computer".
    pub machine: String,
    pub text: String,
}

/// A machine that has answered.
#[derive(Clone, Debug, Default)]
pub(super) struct Candidate {
    /// The ssh destination, or [`THIS_COMPUTER`].
    pub label: String,
    pub facts: MachineFacts,
    /// Host in the URLs at which the others will reach the machine; `None` if there is none to choose.
    pub host: Option<String>,
}

/// A row of `muster machine ls -o json`.
#[derive(Clone, Debug, Deserialize)]
pub(super) struct ClusterMachine {
    pub id: String,
    pub hostname: Option<String>,
    pub present: bool,
}

/// The cluster that the machines are to be in. It is empty before its creation.
#[derive(Clone, Debug, Default)]
pub(super) struct TargetCluster {
    pub authorities: Vec<Fingerprint>,
    pub machines: Vec<ClusterMachine>,
    /// Hosts of the store members, each with whether the member runs.
    pub members: Vec<(String, bool)>,
    /// Seconds by which the first machine's clock is ahead of this computer's.
    pub clock_offset_seconds: i64,
}

/// Returns for each machine whether it is or will become a store member.
pub(super) fn store_members(machines: &[&Candidate], cluster: &TargetCluster) -> Vec<bool> {
    let is_listed =
        |machine: &Candidate| cluster.members.iter().any(|(host, _)| Some(host) == machine.host.as_ref());
    let unlisted = machines.iter().filter(|machine| machine.facts.is_store_member && !is_listed(machine));
    let mut count = cluster.members.len() + unlisted.count();
    let is_member = |machine: &&Candidate| {
        let is_new = !machine.facts.is_store_member
            && !machine.facts.are_daemons_running
            && count < DEFAULT_STORE_MEMBER_COUNT;
        count += usize::from(is_new);
        is_new || machine.facts.is_store_member
    };
    machines.iter().map(is_member).collect()
}

pub(super) fn find_preflight_errors(
    machines: &[&Candidate],
    cluster: &TargetCluster,
    software: &Software,
) -> Vec<PreflightError> {
    let mut preflight_errors = Vec::new();
    for ((position, machine), is_member) in machines.iter().enumerate().zip(store_members(machines, cluster))
    {
        let texts = [
            check_system(&machine.facts, cluster),
            check_software(&machine.facts, software),
            check_network(machine, is_member),
            check_identity(machine, &machines[..position], cluster),
        ];
        preflight_errors.extend(
            texts.concat().into_iter().map(|text| PreflightError { machine: machine.label.clone(), text }),
        );
    }
    preflight_errors
}

fn check_system(facts: &MachineFacts, cluster: &TargetCluster) -> Vec<String> {
    let mut texts = Vec::new();
    match facts.systemd_version {
        None => texts.push("it was not booted with systemd".into()),
        Some(version @ ..MIN_SYSTEMD_VERSION) => {
            texts.push(format!("it has systemd {version}, and Muster needs {MIN_SYSTEMD_VERSION} or later"));
        }
        Some(_) if !facts.has_dbus => texts.push("D-Bus is not running; install and start dbus".into()),
        Some(_) => {}
    }
    texts.extend(check_clock(facts.clock_offset_seconds - cluster.clock_offset_seconds));
    if facts.is_enrolled() && !facts.trusts_any(&cluster.authorities) {
        texts.push("it belongs to another cluster; to take it out, run `muster leave` there".into());
    } else if facts.are_daemons_running && !facts.is_enrolled() {
        texts.push("its muster-agent uses another store; stop it, and remove its settings".into());
    } else if facts
        .config_header
        .as_ref()
        .is_some_and(|header| !facts.is_enrolled() || !is_generated_config(header))
    {
        texts.push("/etc/muster/muster.toml is not from this cluster; move your settings to muster.toml.d, and remove it".into());
    }
    texts
}

/// Checks a clock that is `seconds` ahead of the first machine's. Certificates would not be valid on both.
pub(super) fn check_clock(seconds: i64) -> Option<String> {
    let (distance, limit) = (seconds.unsigned_abs(), MAX_JOIN_CLOCK_SKEW.as_secs());
    let direction = if seconds > 0 { "ahead of" } else { "behind" };
    (distance > limit).then(|| {
        format!("its clock is {distance} s {direction} the first machine's, and the limit is {limit} s; synchronize both")
    })
}

/// Returns whether a release such as `0.3.1`, or a series such as `0.3`, is older than [`MIN_PEER_VERSION`].
pub(super) fn is_before_last_release(version: &str) -> bool {
    let series = Vec::from_iter(version.split('.').take(2)).join(".");
    Version::parse(&series).is_some_and(|series| series < MIN_PEER_VERSION)
}

fn check_software(facts: &MachineFacts, software: &Software) -> Vec<String> {
    let mut texts = Vec::new();
    if let Some(version) = &facts.muster_version {
        if is_before_last_release(version) {
            texts.push(format!("its Muster {version} is older than {MIN_PEER_VERSION}; upgrade it"));
        }
        return texts;
    }
    if !facts.is_usr_writable {
        texts.push("/usr is read-only; install the system extension first (muster help install)".into());
    }
    if let Software::OwnBinary { glibc } = software {
        let advice = "; use a static binary for it, or pass --package";
        texts.extend(check_own_binary(facts, *glibc).into_iter().map(|text| text + advice));
    }
    texts
}

/// Returns the reasons why this binary, which needs `glibc`, would not run on a machine.
pub(super) fn check_own_binary(facts: &MachineFacts, glibc: Option<GlibcVersion>) -> Vec<String> {
    let mut texts = Vec::new();
    let (theirs, ours) = (&facts.architecture, std::env::consts::ARCH);
    if theirs != ours {
        texts.push(format!("it is {theirs}, and this binary is for {ours}"));
    }
    if let Some((major, minor)) = glibc.filter(|_| facts.glibc < glibc) {
        let found =
            facts.glibc.map_or("another C library".into(), |(major, minor)| format!("glibc {major}.{minor}"));
        texts.push(format!("it has {found}, and this binary needs glibc {major}.{minor}"));
    }
    texts
}

fn check_network(machine: &Candidate, is_member: bool) -> Vec<String> {
    let Candidate { facts, host, .. } = machine;
    // Muster's own services may be listening already.
    if facts.is_enrolled() && (host.is_some() || facts.are_daemons_running) {
        return Vec::new();
    }
    let ports: &[u16] = if is_member { &[CLIENT_PORT, PEER_PORT, AGENT_PORT] } else { &[AGENT_PORT] };
    let used = ports.iter().filter(|port| facts.listening_ports.contains(port));
    let mut texts =
        Vec::from_iter(used.map(|port| format!("port {port} is in use; `ss -tlpn` there shows by what")));
    let address = host.as_ref().and_then(|host| host.trim_matches(['[', ']']).parse::<IpAddr>().ok());
    if host.is_none() {
        texts.push("ssh arrives at no address that other machines can reach; pass --listen".into());
    } else if let Some(address) = address.filter(IpAddr::is_loopback) {
        texts.push(format!("--listen: other machines cannot reach {address}"));
    } else if let Some(address) =
        address.filter(|it| !facts.addresses.is_empty() && !facts.addresses.contains(it))
    {
        texts.push(format!(
            "--listen: {address} is not one of its addresses. Behind address translation, name the private address \
             or none: this computer reaches the cluster through ssh"
        ));
    }
    texts
}

fn check_identity(machine: &Candidate, earlier: &[&Candidate], cluster: &TargetCluster) -> Vec<String> {
    const NEW_ID_ADVICE: &str = "on a clone, empty /etc/machine-id and reboot";
    let MachineFacts { hostname, machine_id, .. } = &machine.facts;
    let mut texts = Vec::new();
    if machine_id.len() != 32 || machine_id.parse::<MachineId>().is_err() {
        texts.push("it has no valid /etc/machine-id; run systemd-machine-id-setup".into());
    }
    for Candidate { label, facts, host } in earlier {
        let has_same_host = host.is_some() && *host == machine.host;
        if has_same_host && facts.machine_id == *machine_id {
            return vec![format!("it is the same machine as {label}")];
        }
        let conflicts = [
            (facts.machine_id == *machine_id, format!("machine ID as {label}; {NEW_ID_ADVICE}")),
            (
                facts.hostname.eq_ignore_ascii_case(hostname),
                format!("host name as {label}; run hostnamectl set-hostname"),
            ),
            (has_same_host, format!("address as {label}; pass --listen")),
        ];
        texts.extend(
            conflicts
                .into_iter()
                .filter(|(is_same, _)| *is_same)
                .map(|(_, what)| format!("it has the same {what}")),
        );
    }
    let is_reported =
        |other: &&ClusterMachine| earlier.iter().any(|machine| machine.facts.machine_id == other.id);
    for other in cluster.machines.iter().filter(|other| !is_reported(other)) {
        let name = other.hostname.as_deref().unwrap_or(&other.id);
        // An interrupted join leaves a machine on record that has no certificates yet.
        let is_clone = other.present
            && (!machine.facts.is_enrolled() || !machine.facts.are_daemons_running && name != hostname);
        if other.id == *machine_id && is_clone {
            texts.push(format!("it has the same machine ID as {name} in the cluster; {NEW_ID_ADVICE}"));
        } else if other.id != *machine_id
            && name.eq_ignore_ascii_case(hostname)
            && !machine.facts.is_enrolled()
        {
            texts.push(format!(
                "the cluster has another machine named {name}; if this one replaces it, run `muster machine remove {}` on a store member",
                other.id
            ));
        }
    }
    texts
}

#[cfg(test)]
mod tests {
    use super::*;

    const OURS: Fingerprint = Fingerprint([1; 32]);
    const BINARY: Software = Software::OwnBinary { glibc: Some((2, 34)) };

    fn bare(number: u8) -> Candidate {
        let facts = MachineFacts {
            hostname: format!("m{number}"),
            machine_id: format!("{number:032x}"),
            architecture: std::env::consts::ARCH.into(),
            glibc: Some((2, 36)),
            systemd_version: Some(252),
            has_dbus: true,
            is_usr_writable: true,
            addresses: vec![[10, 0, 0, number].into()],
            ..MachineFacts::default()
        };
        Candidate { label: format!("root@m{number}"), facts, host: Some(format!("10.0.0.{number}")) }
    }

    fn cluster() -> TargetCluster {
        let machine =
            ClusterMachine { id: format!("{:032x}", 9), hostname: Some("m9".into()), present: true };
        let members = vec![("10.0.0.9".into(), true)];
        TargetCluster { authorities: vec![OURS], machines: vec![machine], members, clock_offset_seconds: 0 }
    }

    /// Returns the preflight errors of the second of two machines after `change`.
    fn preflight_errors(change: impl Fn(&mut Candidate)) -> Vec<String> {
        let mut second = bare(2);
        change(&mut second);
        let found = find_preflight_errors(&[&bare(1), &second], &cluster(), &BINARY);
        assert!(found.iter().all(|preflight_error| preflight_error.machine == "root@m2"), "{found:?}");
        found.into_iter().map(|preflight_error| preflight_error.text).collect()
    }

    #[test]
    fn each_fault_is_one_error_and_all_are_reported_at_once() {
        type Fault = fn(&mut Candidate);
        let independent: [(Fault, &str); 10] = [
            (|it| it.facts.systemd_version = Some(247), "systemd 247"),
            (|it| it.facts.architecture = "riscv64".into(), "it is riscv64"),
            (|it| it.facts.glibc = Some((2, 31)), "glibc 2.31"),
            (|it| it.facts.clock_offset_seconds = -151, "151 s behind"),
            (|it| it.facts.listening_ports = [22, 2380].into(), "port 2380"),
            (|it| it.facts.hostname = "M1".into(), "same host name as root@m1"),
            (|it| it.facts.machine_id = bare(1).facts.machine_id, "same machine ID as root@m1"),
            (|it| it.facts.is_usr_writable = false, "/usr is read-only"),
            (|it| it.facts.config_header = Some("[store]".into()), "muster.toml is not from"),
            (|it| it.host = Some("10.9.9.9".into()), "not one of its addresses"),
        ];
        let others: [(Fault, &str); 12] = [
            (|it| it.facts.are_daemons_running = true, "uses another store"),
            (|it| it.facts.systemd_version = None, "not booted with systemd"),
            (|it| it.facts.has_dbus = false, "D-Bus"),
            (|it| it.facts.glibc = None, "another C library"),
            (|it| it.facts.machine_id = "uninitialized".into(), "no valid /etc/machine-id"),
            (|it| it.facts.hostname = "m9".into(), "another machine named m9"),
            (|it| it.facts.machine_id = bare(9).facts.machine_id, "same machine ID as m9"),
            (|it| it.facts.authorities = vec![Fingerprint([2; 32])], "another cluster"),
            (|it| it.facts.muster_version = Some("0.3.0".into()), "is older than 0.4"),
            (|it| it.host = None, "pass --listen"),
            (|it| it.host = Some("127.0.0.1".into()), "cannot reach 127.0.0.1"),
            (|it| (it.facts, it.host) = (bare(1).facts, bare(1).host), "same machine as root@m1"),
        ];
        assert_eq!(preflight_errors(|_| {}), [""; 0]);
        for (fault, words) in independent.iter().chain(&others) {
            let found = preflight_errors(fault);
            assert!(found.len() == 1 && found[0].contains(words), "{words}: {found:?}");
        }
        let all = preflight_errors(|machine| independent.iter().for_each(|(fault, _)| fault(machine)));
        assert_eq!(all.len(), independent.len(), "{all:?}");
    }

    #[test]
    fn an_installed_muster_and_its_ports_are_no_preflight_error() {
        let found = preflight_errors(|machine| {
            let facts = &mut machine.facts;
            facts.muster_version = Some("0.4.0".into());
            (facts.architecture, facts.glibc) = ("riscv64".into(), None);
            (facts.authorities, facts.listening_ports) = (vec![Fingerprint([2; 32]), OURS], [2379].into());
        });
        assert_eq!(found, [""; 0]);
    }

    #[test]
    fn only_the_first_three_machines_need_the_ports_of_the_store() {
        let mut machines = [bare(1), bare(2), bare(3)];
        machines[2].facts.listening_ports = [CLIENT_PORT].into();
        assert_eq!(store_members(&machines.each_ref(), &cluster()), [true, true, false]);
        assert_eq!(find_preflight_errors(&machines.each_ref(), &cluster(), &BINARY), []);
        assert_eq!(find_preflight_errors(&machines.each_ref(), &TargetCluster::default(), &BINARY).len(), 1);
    }
}
