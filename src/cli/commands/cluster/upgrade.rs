//! `muster upgrade`.

use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;

use serde_json::json;

use muster_base::clock::wall_time;
use muster_base::util::private_temp_dir;
use muster_client::Client;
use muster_ops::read_behaviour_changes;
use muster_setup::remote::access::AccessDirectory;
use muster_setup::remote::upgrade::{MachineUpgrade, TARGET_VERSION, Upgrade, UpgradeRequest, UpgradeState};

use super::remote::require_no_obstacles;
use crate::commands::backup::back_up_cluster;
use crate::terminal::host_problems::report_host_problems;
use crate::terminal::say::print_progress;
use crate::terminal::table;
use crate::{Context, Failure, Format};

/// Bring all machines to this binary's version, one at a time, over ssh
///
/// Checks all machines, saves a backup on this computer, and waits after each machine until it is healthy. Units keep
/// running. The command stops at the first failure; run it again to continue. It never downgrades.
#[derive(clap::Args, Debug)]
#[command(after_help = "Run it on the computer that ran `muster init HOST...`.\n\n\
    Exit status: 0 all machines have this version, or with --dry-run can get it; 1 otherwise.")]
pub(crate) struct Args {
    /// Debian or RPM package of this version, for machines that have a package; the others get a copy of this binary
    #[arg(long, value_name = "FILE")]
    package: Option<PathBuf>,

    /// Only check the machines, and name the units that will behave differently
    #[arg(long)]
    dry_run: bool,
}

impl Args {
    pub(crate) fn run(self, context: &Context) -> Result<(), Failure> {
        let Some(access) = context.cluster_access()? else {
            return Err(Failure::usage(
                "this computer knows no machine's ssh destination. On a computer outside the cluster, run `muster init \
                 [USER@]HOST...` with all machines, a store member first; that changes none of them",
            ));
        };
        let sockets = private_temp_dir()?;
        let client = Client::new(&context.client_settings()?)?;
        let request = UpgradeRequest {
            client: client.clone(),
            directory: access.directory(),
            package: self.package.as_deref(),
            socket_directory: sockets.path(),
            progress: print_progress,
        };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let mut upgrade = runtime.block_on(Upgrade::plan(request))?;
        let changes = runtime.block_on(read_behaviour_changes(&client))?;
        if context.output != Format::Json && !changes.is_empty() {
            outln!("These units keep running, and behave differently after the upgrade (see the changelog):");
            for (unit, changes) in &changes {
                outln!("  {unit}: {}", changes.join("; "));
            }
        }
        let may_begin = upgrade.obstacles.is_empty() && !self.dry_run;
        let backup =
            (may_begin && upgrade.has_work()).then(|| back_up(access.directory(), context)).transpose()?;
        let result = may_begin.then(|| runtime.block_on(upgrade.run()).map_err(Failure::from)).transpose();
        let cluster_version = result.as_ref().ok().and_then(Option::as_deref);
        if context.output == Format::Json {
            jsonln!(serde_json::to_string_pretty(&json!({
                "version": TARGET_VERSION, "obstacles": upgrade.obstacles, "machines": upgrade.machines, "backup": backup,
                "cluster_version": cluster_version, "unit_changes": changes,
            }))?);
        } else if upgrade.obstacles.is_empty() {
            let rows = Vec::from_iter(upgrade.machines.iter().map(table_row));
            out!("{}", table::render(&["MACHINE", "FROM", "TO", "STATE"], &rows));
            match cluster_version {
                Some(version) => outln!("Cluster version: {version}"),
                None if self.dry_run => outln!("no obstacles; nothing was changed"),
                None => {}
            }
        }
        require_no_obstacles(&upgrade.obstacles)?;
        if result?.is_some() {
            runtime.block_on(report_host_problems(&client));
        }
        require_all_reached(&upgrade.machines)
    }
}

/// Saves a backup under a new name, and returns its path.
fn back_up(directory: &AccessDirectory, context: &Context) -> Result<PathBuf, Failure> {
    let folder = directory.0.join("backups");
    let path = folder.join(format!("upgrade-{}", wall_time().strftime("%Y%m%dT%H%M%S%.3fZ")));
    print_progress(&format!("this computer: saving a backup as {}", path.display()));
    let created = std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&folder);
    created.map_err(|error| Failure::new(format!("cannot create {}: {error}", folder.display())))?;
    back_up_cluster(&path, context)?;
    Ok(path)
}

fn table_row(machine: &MachineUpgrade) -> Vec<String> {
    let (target, state) = match machine.state {
        UpgradeState::Pending => (TARGET_VERSION, "pending"),
        UpgradeState::Upgraded => (TARGET_VERSION, "upgraded"),
        UpgradeState::UpToDate => ("", "up to date"),
        UpgradeState::Unreachable => ("", "unreachable"),
        UpgradeState::Blocked => ("", "blocked"),
    };
    vec![
        machine.hostname.clone(),
        machine.installed_version.clone().unwrap_or_default(),
        target.into(),
        state.into(),
    ]
}

fn require_all_reached(machines: &[MachineUpgrade]) -> Result<(), Failure> {
    let line =
        |machine: &MachineUpgrade| Some(format!("\n  {}: {}", machine.hostname, machine.reason.as_ref()?));
    match String::from_iter(machines.iter().filter_map(line)) {
        lines if lines.is_empty() => Ok(()),
        lines => Err(Failure::new(format!(
            "these machines are left out; run the command again when they answer:{lines}"
        ))),
    }
}
