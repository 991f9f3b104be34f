//! `muster unit`.

mod adopt;
pub(crate) mod apply;
mod change;
mod drain;
mod drift;
mod edit;
mod failures;
mod first_checks;
mod jobs;
mod list;
mod logs;
mod names;
mod preview;
mod rebalance;
mod relocate;
pub(super) mod require_data;
mod show;
mod update;
mod update_watch;
mod wait;

pub(crate) use drain::{DrainResult, drain};
pub(crate) use list::{COLUMNS, row_cells, simple_table as table};
pub(crate) use preview::DryRunArgs;
pub(crate) use relocate::transfer::Transfers;
pub(super) use update_watch::wait_for_states_and_updates;
pub(super) use wait::DEFAULT_TIMEOUT;

use std::time::Duration;

use clap::Subcommand;

use muster_base::ids::UnitName;
use muster_client::Client;
use muster_loader::unit_name;
use muster_model::options::MAX_REPLICAS;
use muster_ops::{ChangeRequest, UnitCommand};

use self::change::{Changes, Safeguards, change_units, offer_units};
use crate::arguments::shown_units;
use crate::terminal::consent::Consent;
use crate::{Context, Failure, block_on};

/// Submit, start, stop and inspect units.
///
/// A name without a suffix is a service. A unit is looked up in this order: the store, a local file, a template in the
/// store, a local template file. A Quadlet file such as web.container is the unit web.service, and app.pod is
/// app-pod.service; see `muster help containers`. Drop-in directories next to a file are stored with it.
#[derive(clap::Args, Debug)]
#[command(subcommand_required = true, arg_required_else_help = false)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: UnitSubcommand,
}

#[derive(Subcommand, Debug)]
enum UnitSubcommand {
    /// Store units in the cluster without starting them
    Submit(SubmitUnitsArgs),
    /// Start units on eligible machines and wait until they are active
    Start(StartUnitsArgs),
    /// Stop units and wait until they are inactive; they keep their placement
    Stop(DisruptiveArgs),
    /// Restart units, or start them if they do not run
    ///
    /// Replicas and global units restart in steps, unless they have Update=replace and no budget. The command then
    /// waits without a time limit by default. --force restarts all copies at once.
    Restart(DisruptiveArgs),
    /// Reload the configuration of running units
    Reload(UnitActionArgs),
    /// Place units and load them into systemd without starting them
    Load {
        #[command(flatten)]
        args: UnitActionArgs,
        #[command(flatten)]
        safeguards: Safeguards,
    },
    /// Stop units and remove them from their machines; they stay in the store
    Unload(DisruptiveArgs),
    /// Edit a unit file; a running unit is restarted
    Edit(EditUnitArgs),
    #[command(flatten)]
    Update(update::UpdateCommand),
    /// Set a template's number of replicas and wait for them
    Scale(ScaleArgs),
    /// Run a scheduled job now, wait for it and exit with its status
    RunNow(jobs::RunNowArgs),
    /// List the last runs of a scheduled job and its next due time
    Runs(jobs::ListJobRunsArgs),
    /// Stop units and delete them from the store
    #[command(visible_alias = "rm")]
    Destroy(DisruptiveArgs),
    Adopt(adopt::AdoptArgs),
    Release(adopt::ReleaseArgs),
    /// List units with their machine, state and problems
    #[command(visible_alias = "list")]
    Ls(ListUnitsArgs),
    /// List units masked, edited or extended locally on a machine; status 0: none, 2: some
    Drift(DriftArgs),
    /// Spread units evenly across machines, one move at a time
    Rebalance(RebalanceArgs),
    Move(relocate::MoveArgs),
    /// List the data that destroyed, scaled-down and moved sticky units have left on machines
    Data,
    Forget(relocate::left_behind::ForgetArgs),
    /// Print stored unit files
    Cat(UnitNamesArgs),
    /// Show the cluster state and systemd status of units
    Status {
        #[command(flatten)]
        names: UnitNamesArgs,
        /// Show every replica; on a terminal, a template with more than 5 is otherwise summarized
        #[arg(short, long)]
        all: bool,
    },
    #[command(visible_alias = "journal")]
    Logs(logs::Args),
    Exec(crate::commands::ssh::exec::ExecArgs),
}

#[derive(clap::Args, Debug)]
struct SubmitUnitsArgs {
    /// Unit files, or names of instances of a template
    #[arg(required = true, value_name = "UNIT")]
    units: Vec<String>,

    /// Replace the stored unit file; a running unit is restarted
    #[arg(long)]
    replace: bool,
    /// Proceed even if a budget would be exceeded
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    safeguards: Safeguards,
}

#[derive(clap::Args, Debug)]
struct StartUnitsArgs {
    /// Names or files of units
    #[arg(required = true, value_name = "UNIT")]
    units: Vec<String>,

    /// Replace the stored unit file first
    #[arg(long)]
    replace: bool,

    #[command(flatten)]
    caution: DryRunArgs,

    /// Do not wait for the result
    #[arg(long)]
    no_block: bool,

    /// How long to wait, such as 5m, including for an eligible machine [default: 90s; fail at once if there is none]
    #[arg(long, value_parser = humantime::parse_duration, value_name = "TIME", conflicts_with = "no_block")]
    wait: Option<Duration>,
    /// Proceed even if a budget would be exceeded
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    safeguards: Safeguards,
}

#[derive(clap::Args, Debug)]
struct ScaleArgs {
    /// Name of a template with Replicas=, such as web@
    #[arg(value_name = "TEMPLATE")]
    template: String,

    /// Number of replicas
    #[arg(value_name = "N", value_parser = clap::value_parser!(u32).range(..=i64::from(MAX_REPLICAS)))]
    count: u32,

    #[command(flatten)]
    caution: DryRunArgs,

    #[command(flatten)]
    how: WaitArgs,
    #[command(flatten)]
    consent: Consent,
}

#[derive(clap::Args, Debug)]
struct EditUnitArgs {
    /// Name of a unit
    #[arg(value_name = "UNIT")]
    unit: String,

    /// Do not wait for the restart
    #[arg(long)]
    no_block: bool,
    /// Proceed even if a budget would be exceeded
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    safeguards: Safeguards,
}

#[derive(clap::Args, Debug)]
struct UnitActionArgs {
    /// Names of units, or patterns such as 'web@*'
    #[arg(required = true, value_name = "UNIT")]
    units: Vec<String>,

    #[command(flatten)]
    how: WaitArgs,
}

#[derive(clap::Args, Debug)]
struct DisruptiveArgs {
    #[command(flatten)]
    args: UnitActionArgs,
    #[command(flatten)]
    consent: Consent,
}

// Without `--wait`, a command uses the default timeout and fails at once if a unit cannot be placed.
#[derive(clap::Args, Clone, Copy, Debug)]
pub(super) struct WaitArgs {
    /// Do not wait for the result
    #[arg(long)]
    pub no_block: bool,

    /// How long to wait, such as 5m [default: 90s]
    #[arg(long, value_parser = humantime::parse_duration, value_name = "TIME", conflicts_with = "no_block")]
    pub wait: Option<Duration>,

    /// Proceed even if a budget would be exceeded
    #[arg(long)]
    pub force: bool,
}

#[derive(clap::Args, Debug)]
struct ListUnitsArgs {
    /// Only these units, or those that match a pattern such as 'web@*'
    #[arg(value_name = "UNIT")]
    units: Vec<String>,

    /// Include templates and units that are not started
    #[arg(short, long)]
    all: bool,

    /// Refresh the list on every change until interrupted
    #[arg(short, long)]
    watch: bool,
}

#[derive(clap::Args, Debug)]
struct RebalanceArgs {
    #[command(flatten)]
    caution: DryRunArgs,

    /// Do not wait for the result
    #[arg(long)]
    no_block: bool,

    /// How long to wait, such as 5m [default: 90s]
    #[arg(long, value_parser = humantime::parse_duration, value_name = "TIME", conflicts_with = "no_block")]
    wait: Option<Duration>,
}

#[derive(clap::Args, Debug)]
struct DriftArgs {
    /// Only these units, or those that match a pattern such as 'web@*'
    #[arg(value_name = "UNIT")]
    units: Vec<String>,
}

#[derive(clap::Args, Debug)]
struct UnitNamesArgs {
    /// Names of units, or patterns such as 'web@*'
    #[arg(required = true, value_name = "UNIT")]
    units: Vec<String>,
}

pub(crate) fn run(args: Args, context: &Context) -> Result<(), Failure> {
    let settings = context.client_settings()?;
    let client = Client::new(&settings)?;
    block_on(async {
        let (store, no_dry_run) = ((&client, &settings), &DryRunArgs::default());
        let change = async |verb, it: DisruptiveArgs| change_units(&client, verb, &it.args, it.consent).await;
        match args.command {
            UnitSubcommand::Adopt(args) => adopt::adopt_units(&client, args, context.output).await,
            UnitSubcommand::Release(args) => adopt::release_units(&client, args, context.output).await,
            UnitSubcommand::Submit(SubmitUnitsArgs { units, replace, force, safeguards }) => {
                let how = WaitArgs { no_block: true, wait: None, force };
                offer_units(store, UnitCommand::Submit, &units, replace, no_dry_run, how, safeguards).await
            }
            UnitSubcommand::Start(it) => {
                let how = WaitArgs { no_block: it.no_block, wait: it.wait, force: it.force };
                offer_units(store, UnitCommand::Start, &it.units, it.replace, &it.caution, how, it.safeguards)
                    .await
            }
            UnitSubcommand::Load { args, safeguards } => {
                offer_units(store, UnitCommand::Load, &args.units, false, no_dry_run, args.how, safeguards)
                    .await
            }
            UnitSubcommand::Stop(it) => change(UnitCommand::Stop, it).await,
            UnitSubcommand::Restart(it) => change(UnitCommand::Restart, it).await,
            UnitSubcommand::Unload(it) => change(UnitCommand::Unload, it).await,
            UnitSubcommand::Destroy(it) => change(UnitCommand::Destroy, it).await,
            UnitSubcommand::Reload(args) => {
                change_units(&client, UnitCommand::Reload, &args, Consent::default()).await
            }
            UnitSubcommand::Edit(args) => edit::edit(&client, &settings, &args).await,
            UnitSubcommand::Update(command) => update::run(store, command, context.output).await,
            UnitSubcommand::Scale(args) => {
                let scale = ChangeRequest::new(unit_name(&args.template)?, UnitCommand::Scale(args.count));
                Changes::new([scale], args.consent.into()).run(&client, &args.caution, args.how).await
            }
            UnitSubcommand::RunNow(args) => jobs::run_now(&client, &args, context.output).await,
            UnitSubcommand::Runs(args) => jobs::list_runs(&client, &args, context.output).await,
            UnitSubcommand::Ls(args) => {
                let filter = list::UnitFilter::new(&shown_units(&client, &args.units).await?, args.all)?;
                list::list_units(&client, &filter, args.watch, context.output).await
            }
            UnitSubcommand::Drift(args) => {
                let filter = list::UnitFilter::new(&shown_units(&client, &args.units).await?, true)?;
                drift::list_drift(&client, &filter, context.output).await
            }
            UnitSubcommand::Rebalance(args) => {
                let wait_args = WaitArgs { no_block: args.no_block, wait: args.wait, force: false };
                rebalance::rebalance(&client, &args.caution, wait_args).await
            }
            UnitSubcommand::Move(args) => relocate::move_unit(&client, &settings, &args).await,
            UnitSubcommand::Data => relocate::left_behind::list(&client, context.output).await,
            UnitSubcommand::Forget(args) => relocate::left_behind::forget(&client, &args).await,
            UnitSubcommand::Cat(args) => {
                let units = shown_units(&client, &args.units).await?;
                adopt::refuse_adopted_units(&client, &units).await?;
                show::print_unit_files(&client, &units).await
            }
            UnitSubcommand::Status { names, all } => {
                let units = shown_units(&client, &names.units).await?;
                show::print_unit_status(&client, &settings, &units, all, context.output).await
            }
            UnitSubcommand::Logs(args) => logs::print_logs(&client, &settings, &args, context.output).await,
            UnitSubcommand::Exec(args) => args.run(&client, context).await,
        }
    })
}

fn unit_names(arguments: &[String]) -> Result<Vec<UnitName>, Failure> {
    let mut names = Vec::new();
    for argument in arguments {
        let name = unit_name(argument)?;
        if !names.contains(&name) {
            names.push(name);
        }
    }
    Ok(names)
}

/// Joins failures into one with the highest exit status. Returns `Ok` if there are none.
pub(super) fn combine_failures(failures: Vec<Failure>) -> Result<(), Failure> {
    let Some(code) = failures.iter().map(|failure| failure.code).max() else { return Ok(()) };
    let lines: Vec<&str> = failures.iter().map(|failure| failure.message.as_str()).collect();
    Err(Failure { code, message: lines.join("\nmuster: "), fault: failures.iter().find_map(|it| it.fault) })
}
