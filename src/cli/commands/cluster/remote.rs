//! `muster init DESTINATION...` and `muster machine add`: set up machines over ssh.

use std::path::PathBuf;

use muster_base::util::private_temp_dir;
use muster_setup::remote::{
    self, MachineOutcome, PreflightError, RemoteGoal, RemoteOutcome, RemoteRequest, SshDestination,
    Workstation,
};

use crate::terminal::host_problems::print_host_problems;
use crate::terminal::say::print_progress;
use crate::terminal::table;
use crate::{Context, Failure, Format};

#[derive(clap::Args, Debug)]
pub(crate) struct RemoteArgs {
    /// Machines to set up over ssh, as root or as a user with sudo
    #[arg(value_name = "[USER@]HOST")]
    pub(super) destinations: Vec<SshDestination>,

    /// Address or host name at which the others reach each machine, in the same order [default: where ssh arrives, or
    /// for this machine the source address of the default route]
    #[arg(long, value_name = "ADDRESS", value_delimiter = ',')]
    pub(super) listen: Vec<String>,

    /// Make names such as db.service.muster resolve on the machines, like `muster dns enable`; later machines inherit that
    #[arg(long)]
    pub(super) dns: bool,

    /// Debian or RPM package for machines that have no Muster [default: copy this binary]
    #[arg(long, value_name = "FILE", requires = "destinations")]
    package: Option<PathBuf>,

    /// Only check the machines
    #[arg(long, requires = "destinations")]
    dry_run: bool,
}

/// Add machines to the cluster over ssh
///
/// Checks all machines before it changes one. Then installs Muster where it is missing, and joins the machines. After an
/// interruption, run the same command again.
#[derive(clap::Args, Debug)]
#[command(mut_arg("destinations", |argument| argument.required(true)))]
pub(crate) struct AddArgs {
    #[command(flatten)]
    machines: RemoteArgs,

    /// Store member that admits the machines [default: this machine, or one that was set up from here]
    #[arg(long, value_name = "[USER@]HOST")]
    via: Option<SshDestination>,

    /// Leave the machines' resolvers alone, although the cluster uses its DNS names
    #[arg(long, conflicts_with = "dns")]
    no_dns: bool,
}

impl AddArgs {
    pub(crate) fn run(self, context: &Context) -> Result<(), Failure> {
        self.machines.run(RemoteGoal::Add { via: self.via }, self.no_dns, context)
    }
}

impl RemoteArgs {
    pub(super) fn run(&self, goal: RemoteGoal, no_dns: bool, context: &Context) -> Result<(), Failure> {
        if context.has_endpoints_flag() {
            return Err(Failure::usage(
                "this command finds the cluster over ssh: omit --endpoints and MUSTER_ENDPOINTS",
            ));
        }
        let workstation = Workstation::new(context.access_directory.clone(), &context.section()?)?;
        let sockets = private_temp_dir()?;
        let request = RemoteRequest {
            goal,
            destinations: &self.destinations,
            listen: &self.listen,
            package: self.package.as_deref(),
            dns: (self.dns || no_dns).then_some(self.dns),
            is_dry_run: self.dry_run,
            socket_directory: sockets.path(),
            progress: print_progress,
        };
        let outcome = remote::set_up(&request, workstation)?;
        if context.output == Format::Json {
            jsonln!(serde_json::to_string_pretty(&outcome)?);
        } else if outcome.preflight_errors.is_empty() {
            self.print_outcome(&outcome, &request.goal)?;
        }
        require_no_obstacles(&outcome.preflight_errors)
    }

    fn print_outcome(&self, outcome: &RemoteOutcome, goal: &RemoteGoal) -> Result<(), Failure> {
        let row = |machine: &MachineOutcome| {
            let store = match machine {
                MachineOutcome { read_replica: true, .. } => "read replica",
                MachineOutcome { store_member: true, .. } => "member",
                _ => "no",
            };
            vec![machine.hostname.clone(), machine.address.clone().unwrap_or_default(), store.into()]
        };
        out!(
            "{}",
            table::render(
                &["MACHINE", "ADDRESS", "STORE"],
                &Vec::from_iter(outcome.machines.iter().map(row))
            )
        );
        if outcome.machines.iter().any(|machine| machine.read_replica) {
            errln!(
                "the read replica votes once a third machine joins; until then, the store is down whenever the first machine is"
            );
        }
        print_host_problems(&outcome.host_problems);
        if *goal == RemoteGoal::Init && !self.dry_run {
            errln!("{}", super::BACKUP_NOTICE);
        }
        match (&outcome.user, &outcome.config_file) {
            _ if self.dry_run => outln!("no obstacles; nothing was changed"),
            (Some(user), Some(file)) => {
                let route = if outcome.through_ssh { "through ssh" } else { "directly" };
                outln!(
                    "wrote {} for the operator {user}, who reaches the cluster {route}; next: muster status",
                    file.display()
                );
            }
            _ if *goal == RemoteGoal::Init => {
                outln!("this computer keeps its settings, and has no new certificate")
            }
            _ => {}
        }
        Ok(())
    }
}

pub(super) fn require_no_obstacles(obstacles: &[PreflightError]) -> Result<(), Failure> {
    let lines = String::from_iter(
        obstacles.iter().map(|obstacle| format!("\n  {}: {}", obstacle.machine, obstacle.text)),
    );
    match obstacles {
        [] => Ok(()),
        _ => Err(Failure::new(format!("nothing was changed, because of these obstacles:{lines}"))),
    }
}
