//! The commands for updates and revisions: `muster unit update`, `pause`, `resume`, `history`, `rollback` and `diff`.

mod control;
mod diff;
mod history;

use std::time::Duration;

use clap::Subcommand;

use muster_client::Client;
use muster_config::ClientSettings;

use super::WaitArgs;
use super::change::Safeguards;
use crate::arguments::shown_unit;
use crate::{Failure, Format};

#[derive(Subcommand, Debug)]
pub(super) enum UpdateCommand {
    /// Roll out a changed unit file or a container's newest image, or show the latest update
    Update(UpdateArgs),
    /// Pause an update; replicas that are being updated finish their step
    Pause(PauseArgs),
    /// Continue a paused update, promote a canary, or retry a failed update
    Resume(ResumeArgs),
    /// List the last ten revisions of a unit file
    History(HistoryArgs),
    /// Return to an earlier revision of a unit file and wait for the result
    Rollback(RollbackArgs),
    /// Compare a local unit file with the stored one, or two revisions; status 0: equal, 2: different
    Diff(DiffArgs),
}

#[derive(clap::Args, Debug)]
pub(super) struct UpdateArgs {
    /// Name or file of a started service, such as web@
    #[arg(value_name = "UNIT")]
    unit: String,

    /// Make a new revision with the image that the container's tag names now
    #[arg(long)]
    pull: bool,

    /// Also follow an update that an earlier command has begun; status 1 if it fails
    #[arg(short, long)]
    watch: bool,

    /// Do not wait for the result
    #[arg(long, conflicts_with = "watch")]
    no_block: bool,
    #[command(flatten)]
    safeguards: Safeguards,
}

#[derive(clap::Args, Debug)]
pub(super) struct PauseArgs {
    /// Name of a started service, such as web@
    #[arg(value_name = "UNIT")]
    unit: String,
}

#[derive(clap::Args, Debug)]
pub(super) struct ResumeArgs {
    /// Name of a started service, such as web@
    #[arg(value_name = "UNIT")]
    unit: String,

    /// Print each step until the update ends; status 1 if it fails
    #[arg(short, long)]
    watch: bool,
}

#[derive(clap::Args, Debug)]
pub(super) struct HistoryArgs {
    /// Name of a unit
    #[arg(value_name = "UNIT")]
    unit: String,

    /// Print the unit file of this revision
    #[arg(long, value_name = "N")]
    revision: Option<u64>,
}

#[derive(clap::Args, Debug)]
pub(super) struct RollbackArgs {
    /// Name of a unit
    #[arg(value_name = "UNIT")]
    unit: String,

    /// Revision to return to [default: the last healthy one before the current one]
    #[arg(long, value_name = "N")]
    to: Option<u64>,

    /// Do not wait for the result
    #[arg(long)]
    no_block: bool,

    /// How long to wait, such as 5m [default: until an update ends; otherwise 90s]
    #[arg(long, value_parser = humantime::parse_duration, value_name = "TIME", conflicts_with = "no_block")]
    wait: Option<Duration>,
    /// Proceed even if a budget would be exceeded
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    safeguards: Safeguards,
}

#[derive(clap::Args, Debug)]
pub(super) struct DiffArgs {
    /// Name or file of a unit
    #[arg(value_name = "UNIT")]
    unit: String,

    /// Old revision [default: the current one if there is a local file, else the one before --to]
    #[arg(long, value_name = "N")]
    from: Option<u64>,

    /// New revision [default: the local file, else the current revision]
    #[arg(long, value_name = "N")]
    to: Option<u64>,
}

pub(super) async fn run(
    store: (&Client, &ClientSettings),
    command: UpdateCommand,
    format: Format,
) -> Result<(), Failure> {
    let client = store.0;
    match command {
        UpdateCommand::Pause(args) => control::pause(client, &args.unit, format).await,
        UpdateCommand::Resume(args) => control::resume(client, &args.unit, args.watch, format).await,
        UpdateCommand::Update(args) => control::update(store, &args, format).await,
        UpdateCommand::History(args) => {
            history::print_history(client, &shown_unit(client, &args.unit).await?, args.revision, format)
                .await
        }
        UpdateCommand::Rollback(args) => {
            let wait_args = WaitArgs { no_block: args.no_block, wait: args.wait, force: args.force };
            history::roll_back(store, &args.unit, args.to, wait_args, args.safeguards).await
        }
        UpdateCommand::Diff(args) => {
            diff::print_diff(client, &shown_unit(client, &args.unit).await?, args.from, args.to, format).await
        }
    }
}
