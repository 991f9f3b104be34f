//! Brings a cluster's machines to this binary's version, one at a time, over ssh.
//!
//! [`Upgrade::plan`] inspects every machine and changes none. All progress is read from the machines, so a repeated upgrade
//! continues where an interrupted one has stopped. The installation itself restarts the services, and waits with a store
//! node until the other members are healthy.

mod decision;

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use semver::Version;
use serde::Serialize;
use tokio::time::{Instant, sleep};

use muster_base::ids::MachineId;
use muster_client::Client;
use muster_cluster::ClusterView;
use muster_format::CURRENT_VERSION;
use muster_ops::removal::store_member_record;
use muster_reboot::member_probe::probe_members;

use super::access::AccessDirectory;
use super::machine::{RemoteMachine, read_facts};
use super::preflight::{PreflightError, THIS_COMPUTER};
use super::software::Software;
use super::ssh::RememberedMachine;
use super::step_error;
use crate::install::POSTINST;
use crate::{Progress, SetupError, failed};
use decision::{Method, Offer, choose_method, require_last_release, unfinished_service};

pub const TARGET_VERSION: &str = env!("CARGO_PKG_VERSION");

/// Time that a machine has to become healthy, and the cluster version to rise.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(180);

/// Time after which a wait says what it is waiting for.
const WAIT_REPORT_DELAY: Duration = Duration::from_secs(10);

const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub struct UpgradeRequest<'a> {
    pub client: Client,
    pub directory: &'a AccessDirectory,
    pub package: Option<&'a Path>,
    /// A private directory for ssh's control sockets.
    pub socket_directory: &'a Path,
    pub progress: Progress,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum UpgradeState {
    Pending,
    Upgraded,
    UpToDate,
    /// The machine is left as it is, because ssh does not reach it or its agent is down.
    Unreachable,
    /// The machine has an obstacle.
    Blocked,
}

#[derive(Serialize)]
pub struct MachineUpgrade {
    pub hostname: String,
    pub id: MachineId,
    /// Version of Muster before the upgrade, if it is known.
    pub installed_version: Option<String>,
    pub state: UpgradeState,
    /// Why the machine is unreachable or blocked.
    pub reason: Option<String>,
    #[serde(skip)]
    work: Option<(RemoteMachine, Software)>,
}

pub struct Upgrade<'a> {
    request: UpgradeRequest<'a>,
    /// Reasons not to begin.
    pub obstacles: Vec<PreflightError>,
    pub machines: Vec<MachineUpgrade>,
}

impl<'a> Upgrade<'a> {
    pub async fn plan(request: UpgradeRequest<'a>) -> Result<Self, SetupError> {
        let package = request.package.map(|path| Software::select(Some(path))).transpose()?;
        let view = ClusterView::load_all(&request.client).await?;
        let present =
            view.machine_infos().map(|(id, info)| (id, Some(&info.hostname), Some(info.version.clone())));
        let absent = view.absent_machines.iter().map(|(id, hostname)| (id, hostname.as_ref(), None));
        let mut machines =
            Vec::from_iter(present.chain(absent).map(|(id, hostname, installed_version)| MachineUpgrade {
                hostname: hostname.map_or(id.short(), String::as_str).into(),
                id: id.clone(),
                installed_version,
                state: UpgradeState::Pending,
                reason: None,
                work: None,
            }));
        machines.sort_by(|left, right| left.hostname.cmp(&right.hostname));
        let (mut remembered, mut obstacles) = (request.directory.machines(), Vec::new());
        for machine in &mut machines {
            (request.progress)(&format!("{}: checking", machine.hostname));
            let access = remembered.iter_mut().find(|remembered| remembered.id == machine.id.as_str());
            if let Err((state, reason)) = machine.check(&request, access, package.as_ref()) {
                (machine.state, machine.reason) = (state, Some(reason));
            }
            // Without this member, the cluster version cannot rise.
            if machine.state == UpgradeState::Unreachable
                && store_member_record(&request.client, &machine.id).await.map_err(failed)?.is_some()
            {
                machine.state = UpgradeState::Blocked;
            }
            let text = machine.reason.clone().filter(|_| machine.state == UpgradeState::Blocked);
            obstacles.extend(text.map(|text| PreflightError { machine: machine.hostname.clone(), text }));
        }
        let mut upgrade = Self { request, obstacles, machines };
        upgrade.obstacles.extend(
            upgrade.check_cluster().await.map(|text| PreflightError { machine: THIS_COMPUTER.into(), text }),
        );
        if upgrade.obstacles.is_empty() {
            upgrade.request.directory.write_machines(&remembered)?;
        }
        Ok(upgrade)
    }

    /// Returns an obstacle that is no single machine's.
    async fn check_cluster(&self) -> Option<String> {
        let mut software =
            self.machines.iter().flat_map(|machine| &machine.work).map(|(_, software)| software);
        if !self.obstacles.is_empty() || !self.has_work() {
            return None;
        }
        // A member need not be one of the machines.
        let statuses = self.request.client.member_statuses().await.ok().flatten();
        for status in statuses.iter().flat_map(|statuses| &statuses.members) {
            if let Some(Err(reason)) = status.version.as_deref().map(require_last_release) {
                return Some(format!("the store member {}: {reason}", status.member.name));
            }
        }
        if self.request.package.is_some()
            && !software.any(|software| matches!(software, Software::Package(..)))
        {
            (self.request.progress)("the remaining machines have no package, and get a copy of this binary");
        }
        // A node that an interrupted upgrade is restarting comes back by itself.
        let is_resumed = self.machines.iter().any(|machine| {
            machine.state == UpgradeState::Pending
                && machine.installed_version.as_deref() == Some(TARGET_VERSION)
        });
        self.require_healthy_members().await.err().filter(|_| !is_resumed)
    }

    pub fn has_work(&self) -> bool {
        self.machines.iter().any(|machine| machine.state == UpgradeState::Pending)
    }

    /// Upgrades the pending machines, and stops at the first failure. Returns the cluster version.
    pub async fn run(&mut self) -> Result<String, SetupError> {
        let pending = self.machines.iter().enumerate().filter(|(_, machine)| machine.work.is_some());
        let pending = Vec::from_iter(pending.map(|(index, _)| index));
        for (number, &index) in (1..).zip(&pending) {
            let (remote, software) = self.machines[index].work.take().expect("it is pending");
            let MachineUpgrade { hostname, id, .. } = &self.machines[index];
            let name = format!("{hostname} ({number} of {})", pending.len());
            self.upgrade_machine(&name, id, &remote, &software)
                .await
                .map_err(|error| step_error(&remote, &error))?;
            self.machines[index].state = UpgradeState::Upgraded;
        }
        let has_risen = async || {
            let statuses = self.request.client.member_statuses().await.map_err(|error| error.to_string())?;
            match statuses.and_then(|statuses| statuses.version) {
                Some(version) if version == CURRENT_VERSION.to_string() => Ok(version),
                _ => Err(format!(
                    "the cluster version is not {CURRENT_VERSION}; `muster member ls` names the reason"
                )),
            }
        };
        self.wait_until("the cluster", has_risen).await
    }

    async fn upgrade_machine(
        &self,
        name: &str,
        id: &MachineId,
        remote: &RemoteMachine,
        software: &Software,
    ) -> Result<(), SetupError> {
        (self.request.progress)(&format!("{name}: installing {}", software.description()));
        software.install(&remote.shell)?;
        // `muster install` restarts nothing if an interrupted upgrade has left it no file to change.
        if matches!(software, Software::OwnBinary { .. })
            && remote.candidate.facts.muster_version.as_deref() == Some(TARGET_VERSION)
        {
            remote.shell.run_step("sh -s configure earlier", POSTINST.as_bytes())?;
        }
        (self.request.progress)(&format!("{name}: waiting until it is healthy"));
        self.wait_until(name, async || self.require_healthy_machine(id, remote).await).await?;
        (self.request.progress)(&format!("{name}: healthy"));
        Ok(())
    }

    async fn require_healthy_machine(&self, id: &MachineId, remote: &RemoteMachine) -> Result<(), String> {
        let facts = read_facts(&remote.shell).map_err(|error| error.to_string())?;
        if let Some(reason) = unfinished_service(&facts) {
            let members = self.require_healthy_members().await.err().map(|members| format!("; {members}"));
            return Err(reason + &members.unwrap_or_default());
        }
        let view = ClusterView::load(&self.request.client).await.map_err(|error| error.to_string())?;
        match view.machine_info(id) {
            Some(info) if info.version == TARGET_VERSION && !info.registering && !info.agent_stopped => {
                self.require_healthy_members().await
            }
            _ => Err("its new agent has not registered".into()),
        }
    }

    async fn require_healthy_members(&self) -> Result<(), String> {
        let members =
            probe_members(&self.request.client, &BTreeSet::new()).await.map_err(|error| error.to_string())?;
        match members.iter().find(|member| !member.healthy) {
            Some(member) => {
                Err(format!("the store member {} is not healthy; see `muster status`", member.name))
            }
            None => Ok(()),
        }
    }

    /// Polls `condition`, whose error says what is missing.
    async fn wait_until<T>(
        &self,
        subject: &str,
        condition: impl AsyncFn() -> Result<T, String>,
    ) -> Result<T, SetupError> {
        let (started, mut reported) = (Instant::now(), String::new());
        loop {
            let reason = match condition().await {
                Ok(value) => return Ok(value),
                Err(reason) => reason,
            };
            if started.elapsed() > HEALTH_TIMEOUT {
                return Err(failed(format!("after {} s, {reason}", HEALTH_TIMEOUT.as_secs())));
            }
            if started.elapsed() > WAIT_REPORT_DELAY && reason != reported {
                (self.request.progress)(&format!("{subject}: {reason}"));
                reported = reason;
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

impl MachineUpgrade {
    /// Inspects the machine and finds its work. An error has the state in which the machine stays, and the reason.
    fn check(
        &mut self,
        request: &UpgradeRequest,
        access: Option<&mut RememberedMachine>,
        package: Option<&Software>,
    ) -> Result<(), (UpgradeState, String)> {
        let (is_present, blocked) =
            (self.installed_version.is_some(), |reason| (UpgradeState::Blocked, reason));
        // An older agent must not be left out, even if ssh does not reach it.
        self.installed_version.as_deref().map_or(Ok(()), require_last_release).map_err(blocked)?;
        let remote = match self.log_in(request, access) {
            Err(_) if self.installed_version.as_deref() == Some(TARGET_VERSION) => {
                self.state = UpgradeState::UpToDate;
                return Ok(());
            }
            remote => remote.map_err(|reason| (UpgradeState::Unreachable, reason))?,
        };
        let facts = &remote.candidate.facts;
        self.installed_version = facts.muster_version.clone();
        if !is_present
            && !facts.are_daemons_running
            && self.installed_version.as_deref() != Some(TARGET_VERSION)
        {
            return Err((UpgradeState::Unreachable, "muster-agent is not running".into()));
        }
        let own_binary = Software::select(None).map_err(|error| blocked(error.to_string()))?;
        let offer = Offer {
            version: Version::parse(TARGET_VERSION).expect("Cargo checks the version"),
            glibc: if let Software::OwnBinary { glibc } = own_binary { glibc } else { None },
            package_format: if let Some(Software::Package(format, _)) = package {
                Some(*format)
            } else {
                None
            },
        };
        let software = match choose_method(facts, &offer).map_err(blocked)? {
            Some(Method::CopyBinary) => own_binary,
            Some(Method::InstallPackage) => package.expect("the method needs one").clone(),
            None => {
                self.state = UpgradeState::UpToDate;
                return Ok(());
            }
        };
        let version = software
            .try_package(&remote.shell)
            .map_err(|error| blocked(format!("it refuses the package: {error}")))?;
        if let Some(version) = version.filter(|version| version != TARGET_VERSION) {
            return Err(blocked(format!(
                "the package has Muster {version}, and this binary is {TARGET_VERSION}; use both of one release"
            )));
        }
        self.work = Some((remote, software));
        Ok(())
    }

    /// Also notes the machine's host in `access`, which version 0.3.1 did not.
    fn log_in(
        &self,
        request: &UpgradeRequest,
        access: Option<&mut RememberedMachine>,
    ) -> Result<RemoteMachine, String> {
        let access = access.ok_or(
            "this computer has no ssh destination for it; name one with `muster machine add [USER@]HOST`",
        )?;
        let (destination, socket) = (&access.destination, request.socket_directory.join(self.id.as_str()));
        let remote = RemoteMachine::inspect(Some(destination), None, &socket, request.progress)
            .map_err(|error| format!("{destination}: {error}"))?;
        if remote.candidate.facts.machine_id != access.id {
            return Err(format!(
                "{destination} is another machine now; name the right one with `muster machine add [USER@]HOST`"
            ));
        }
        access.host = access.host.take().or(remote
            .candidate
            .host
            .as_ref()
            .map(|host| host.trim_matches(['[', ']']).into()));
        Ok(remote)
    }
}
