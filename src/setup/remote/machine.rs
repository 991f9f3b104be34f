//! One machine behind its shell: how it is inspected, and the commands that are run there.

use std::io;
use std::path::Path;

use serde::Deserialize;
use url::Url;

use muster_base::clock::wall_time;
use muster_base::util::text::shell_word;

use super::facts::{MachineFacts, PROBE_SCRIPT, values};
use super::preflight::{Candidate, THIS_COMPUTER, TargetCluster};
use super::shell::RootShell;
use super::ssh::{SshConnection, SshDestination};
use crate::host::url_host;
use crate::{SetupError, failed};

/// Time after which a port that does not answer counts as blocked.
const CONNECT_TIMEOUT_SECONDS: u64 = 5;

pub(super) struct RemoteMachine {
    pub shell: RootShell,
    pub candidate: Candidate,
}

/// The result of `muster init` and `muster token create`.
#[derive(Deserialize)]
pub(super) struct TokenDocument {
    pub token: String,
    pub id: String,
}

/// A row of `muster member ls -o json`.
#[derive(Deserialize)]
pub(super) struct MemberDocument {
    #[serde(rename = "peerURLs")]
    peer_urls: Vec<String>,
    #[serde(rename = "clientURLs")]
    pub client_urls: Vec<String>,
    running: Option<bool>,
}

impl RemoteMachine {
    /// Logs in to `destination`, or uses this computer for `None`, and reads the machine's facts. `listen` overrides the address at which ssh arrives.
    pub(super) fn inspect(
        destination: Option<&SshDestination>,
        listen: Option<&str>,
        socket: &Path,
        progress: crate::Progress,
    ) -> Result<Self, SetupError> {
        Self::inspect_over(
            destination.map(|destination| SshConnection::private(destination, socket)),
            listen,
            progress,
        )
    }

    pub(super) fn inspect_over(
        ssh: Option<SshConnection>,
        listen: Option<&str>,
        progress: crate::Progress,
    ) -> Result<Self, SetupError> {
        let label = ssh.as_ref().map_or(THIS_COMPUTER.into(), |ssh| ssh.destination.to_string());
        let shell = RootShell::open(ssh, progress)?;
        let facts = read_facts(&shell)?;
        let connected =
            shell.connected_address.filter(muster_config::is_routable).map(|address| address.to_string());
        let host = match (listen.map(url_host).transpose()?, &facts.advertised_host) {
            (Some(listen), Some(configured)) if listen != *configured => {
                return Err(failed(format!("--listen: it has the address {configured} in its cluster")));
            }
            (listen, configured) => {
                configured.clone().or(listen).or(connected.as_deref().map(url_host).transpose()?)
            }
        };
        Ok(Self { shell, candidate: Candidate { label, facts, host } })
    }

    /// Returns the `--listen` flag of `muster init` and `muster join`.
    pub(super) fn listen_flag(&self) -> String {
        let host = self.candidate.host.as_ref().map(|host| shell_word(host.trim_matches(['[', ']'])));
        host.map(|host| format!("--listen {host}")).unwrap_or_default()
    }

    /// Returns what is known of this machine's cluster, which may not exist yet.
    pub(super) fn cluster(&self) -> Result<TargetCluster, SetupError> {
        let facts = &self.candidate.facts;
        let (authorities, clock_offset_seconds) = (facts.authorities.clone(), facts.clock_offset_seconds);
        let mut cluster = TargetCluster { authorities, clock_offset_seconds, ..TargetCluster::default() };
        if facts.is_store_member && facts.are_daemons_running {
            let host = |member: &MemberDocument| {
                Some(Url::parse(member.peer_urls.first()?).ok()?.host_str()?.to_string())
            };
            let members: Vec<MemberDocument> = self.shell.muster_json("member ls")?;
            cluster.members =
                members.iter().filter_map(|it| Some((host(it)?, it.running == Some(true)))).collect();
            cluster.machines = self.shell.muster_json("machine ls")?;
        }
        Ok(cluster)
    }

    /// Describes the failed units of all hosts in this machine's cluster.
    pub(super) fn host_problems(&self) -> Result<Vec<String>, SetupError> {
        let report: serde_json::Value = self.shell.muster_json("machine monitor --show")?;
        let problems = report["problems"].as_array().into_iter().flatten();
        Ok(problems.filter_map(|problem| Some(problem["text"].as_str()?.into())).collect())
    }

    /// Returns those of the `HOST:PORT` addresses that a firewall or a missing route hides from this machine. Nothing
    /// listens there yet, so a refused connection is a good sign. A machine without bash finds nothing.
    pub(super) fn blocked_addresses(&self, targets: &[(String, u16)]) -> Result<Vec<String>, SetupError> {
        let attempt = |(host, port): &(String, u16)| {
            let [bare, address] = [host.trim_matches(['[', ']']), &format!("{host}:{port}")].map(shell_word);
            format!(
                r#"{{ LC_ALL=C timeout {CONNECT_TIMEOUT_SECONDS} bash -c 'exec 3<>"/dev/tcp/$0/$1" && echo open' {bare} {port} 2>&1 | grep -q -e ^open -e refused || echo muster.blocked={address}; }} & "#
            )
        };
        let script = format!(
            "command -v bash >/dev/null || exit 0; echo; {}wait",
            String::from_iter(targets.iter().map(attempt))
        );
        let mut blocked =
            Vec::from_iter(values(&self.shell.run(&script, io::empty())?, "blocked").map(Into::into));
        blocked.sort();
        Ok(blocked)
    }
}

pub(super) fn read_facts(shell: &RootShell) -> Result<MachineFacts, SetupError> {
    let started_at = wall_time().as_second();
    let output = shell.run("sh -s", PROBE_SCRIPT.as_bytes())?;
    MachineFacts::parse(&output, started_at).ok_or_else(|| failed("its answer is incomplete"))
}
