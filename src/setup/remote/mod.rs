//! Creates or extends a cluster from another computer, over ssh. [`access`] then lets that computer's commands use the
//! cluster, through the [`tunnel`] if they must, and [`upgrade`] replaces the machines' Muster.
//!
//! [`survey`] inspects every machine before one is changed. Then Muster is installed where it is missing, and each machine
//! runs its own `muster init` or `muster join`. Progress is read from the machines, and every step can be repeated, so the
//! same request continues after an interruption. Tokens and keys travel on standard input and output.

pub mod access;
mod facts;
mod machine;
mod preflight;
mod shell;
mod software;
mod ssh;
mod survey;
mod tunnel;
pub mod upgrade;
mod workstation;

#[cfg(any(test, feature = "test-hooks"))]
pub use facts::fuzz_probe_output;
pub use preflight::PreflightError;
pub use ssh::{RememberedMachine, SshDestination, login_shell_line};
#[cfg(any(test, feature = "test-hooks"))]
pub use tunnel::fuzz_socks_request;
pub use workstation::Workstation;

use std::path::{Path, PathBuf};

use serde::Serialize;

use muster_model::records::token::DEFAULT_STORE_MEMBER_COUNT;

use crate::{Progress, SetupError, failed, usage};
use access::ClusterAccess;
use machine::{RemoteMachine, TokenDocument};
use preflight::THIS_COMPUTER;
use software::Software;
use survey::Survey;

/// Number of machines that are worked on at once.
const MAX_PARALLEL_MACHINES: usize = 8;

#[derive(Debug, PartialEq, Eq)]
pub enum RemoteGoal {
    /// Creates a cluster on the first machine, adds the others, and gives this computer access.
    Init,
    /// Adds the machines to the cluster of the store member `via`, or to this computer's.
    Add { via: Option<SshDestination> },
}

pub struct RemoteRequest<'a> {
    pub goal: RemoteGoal,
    pub destinations: &'a [SshDestination],
    /// One address for each destination, or none.
    pub listen: &'a [String],
    pub package: Option<&'a Path>,
    /// `None` gives the machines the DNS names if the cluster uses them.
    pub dns: Option<bool>,
    pub is_dry_run: bool,
    /// A private directory for ssh's control sockets.
    pub socket_directory: &'a Path,
    pub progress: Progress,
}

#[derive(Debug, Default, Serialize)]
pub struct RemoteOutcome {
    /// Reasons not to begin. If there are any, no machine was changed.
    #[serde(rename = "obstacles")]
    pub preflight_errors: Vec<PreflightError>,
    pub machines: Vec<MachineOutcome>,
    /// The user whose certificate this computer has received.
    pub user: Option<String>,
    /// This computer's settings, if they were written.
    pub config_file: Option<PathBuf>,
    /// Whether this computer reaches the store only through ssh.
    pub through_ssh: bool,
    /// Descriptions of the units that have failed on the hosts already.
    pub host_problems: Vec<String>,
}

#[derive(Debug, Serialize)]
pub struct MachineOutcome {
    pub destination: String,
    pub hostname: String,
    pub id: String,
    pub address: Option<String>,
    pub store_member: bool,
    /// The member has no vote until a third one joins.
    pub read_replica: bool,
    /// Version of the Muster that the machine had before.
    pub installed_version: Option<String>,
}

pub fn set_up(request: &RemoteRequest, mut workstation: Workstation) -> Result<RemoteOutcome, SetupError> {
    if ![0, request.destinations.len()].contains(&request.listen.len()) {
        return Err(usage("--listen needs one address for each machine, in the same order"));
    }
    request.listen.iter().try_for_each(|address| crate::host::url_host(address).map(drop))?;
    let software = Software::select(request.package)?;
    let Survey { machines, is_member, member_count, preflight_errors } =
        survey::survey(request, &workstation, &software);
    if !preflight_errors.is_empty() {
        return Ok(RemoteOutcome { preflight_errors, ..RemoteOutcome::default() });
    }
    let described = machines.iter().zip(is_member).enumerate().map(|(position, (machine, is_member))| {
        describe(machine, is_member, position > 0 && member_count < DEFAULT_STORE_MEMBER_COUNT)
    });
    let named = described.skip(machines.len() - request.destinations.len());
    let mut outcome = RemoteOutcome { machines: named.collect(), ..RemoteOutcome::default() };
    if request.is_dry_run {
        return Ok(outcome);
    }
    let own_id = crate::host::LocalMachine::detect().map(|host| host.id.to_string()).ok();
    // Saved first, so that a repeated `muster init` recognizes the cluster as its own.
    let remember = |(machine, destination): (&MachineOutcome, &SshDestination)| RememberedMachine {
        id: machine.id.clone(),
        destination: destination.clone(),
        host: machine.address.as_ref().map(|host| host.trim_matches(['[', ']']).into()),
    };
    workstation
        .remember_machines(outcome.machines.iter().zip(request.destinations).map(remember).collect())?;
    if outcome.machines.iter().any(|machine| Some(&machine.id) == own_id.as_ref()) {
        workstation.use_machine_settings();
    }
    let steps = SetupSteps { request, first: &machines[0] };
    for batch in machines.chunks(MAX_PARALLEL_MACHINES) {
        in_parallel(batch, |machine| steps.install(machine, &software))
            .into_iter()
            .collect::<Result<(), _>>()?;
    }
    steps.create_cluster()?;
    steps.join(&machines[1..])?;
    if request.dns == Some(true) {
        for machine in &machines[machines.len() - request.destinations.len()..] {
            steps.run(machine, "enabling the cluster's DNS names", || {
                machine.shell.muster("dns enable", "")
            })?;
        }
    }
    outcome.host_problems = steps.first.host_problems().unwrap_or_else(|error| {
        (request.progress)(&format!("warning: cannot list the failed units of the hosts: {error}"));
        Vec::new()
    });
    if request.goal == RemoteGoal::Init {
        outcome.user = steps
            .run(steps.first, "granting access", || workstation.obtain_certificate(&steps.first.shell))?;
    }
    if let Some(directory) = workstation.directory_with_certificate() {
        let endpoints =
            directory.write_settings(&steps.first.shell).map_err(|error| step_error(steps.first, &error))?;
        outcome.config_file = Some(directory.config_file());
        if request.goal == RemoteGoal::Init {
            (request.progress)(&format!("{THIS_COMPUTER}: trying the access"));
            outcome.through_ssh = ClusterAccess::try_new_access(directory, endpoints, request.progress)?;
        }
    }
    Ok(outcome)
}

fn describe(machine: &RemoteMachine, store_member: bool, lacks_vote: bool) -> MachineOutcome {
    let preflight::Candidate { label, facts, host } = machine.candidate.clone();
    MachineOutcome {
        destination: label,
        hostname: facts.hostname,
        id: facts.machine_id,
        address: host,
        store_member,
        read_replica: store_member && lacks_vote,
        installed_version: facts.muster_version,
    }
}

/// The steps that change machines.
struct SetupSteps<'a> {
    request: &'a RemoteRequest<'a>,
    /// The store member that admits the others.
    first: &'a RemoteMachine,
}

impl SetupSteps<'_> {
    fn run<T>(
        &self,
        machine: &RemoteMachine,
        title: &str,
        step: impl FnOnce() -> Result<T, SetupError>,
    ) -> Result<T, SetupError> {
        (self.request.progress)(&format!("{}: {title}", machine.candidate.label));
        step().map_err(|error| step_error(machine, &error))
    }

    fn install(&self, machine: &RemoteMachine, software: &Software) -> Result<(), SetupError> {
        if machine.candidate.facts.muster_version.is_some() {
            return Ok(());
        }
        self.run(machine, &format!("installing {}", software.description()), || {
            software.install(&machine.shell)
        })
    }

    fn create_cluster(&self) -> Result<(), SetupError> {
        if self.first.candidate.facts.are_daemons_running {
            return Ok(());
        }
        self.run(self.first, "creating the cluster", || {
            self.revoke(&self.first.shell.muster_json(&format!("init {}", self.first.listen_flag()))?)
        })
    }

    /// Joins the machines in turn, each with a token of its own. A machine that has joined only checks that.
    fn join(&self, machines: &[RemoteMachine]) -> Result<(), SetupError> {
        let dns_flag = if self.request.dns == Some(false) { " --no-dns" } else { "" };
        machines.iter().try_for_each(|machine| {
            let title =
                if machine.candidate.facts.are_daemons_running { "has joined already" } else { "joining" };
            self.run(machine, title, || {
                let token: TokenDocument = self.first.shell.muster_json("token create --ttl 10m")?;
                let joined = machine
                    .shell
                    .muster(&format!("join {}{dns_flag} -", machine.listen_flag()), &token.token);
                // An interrupted or needless join leaves the token unused.
                let revoked = self.revoke(&token);
                joined.and(revoked)
            })
        })
    }

    fn revoke(&self, token: &TokenDocument) -> Result<(), SetupError> {
        self.first
            .shell
            .muster(&format!("token revoke {}", muster_base::util::text::shell_word(&token.id)), "")
            .map(drop)
    }
}

fn step_error(machine: &RemoteMachine, error: &SetupError) -> SetupError {
    const ADVICE: &str = "run the same command again";
    let text = format!("{}: {error}", machine.candidate.label);
    failed(if text.contains(ADVICE) {
        text
    } else {
        format!("{text}\nWhen that is fixed, {ADVICE} to resume")
    })
}

/// Returns the results of `work` for all items, in their order.
fn in_parallel<T: Sync, R: Send>(items: &[T], work: impl Fn(&T) -> R + Sync) -> Vec<R> {
    let run_batch = |batch: &[T]| {
        std::thread::scope(|scope| {
            let threads = Vec::from_iter(batch.iter().map(|item| scope.spawn(|| work(item))));
            Vec::from_iter(threads.into_iter().map(|thread| thread.join().expect("the work does not panic")))
        })
    };
    items.chunks(MAX_PARALLEL_MACHINES).flat_map(run_batch).collect()
}
