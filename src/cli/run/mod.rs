//! `muster run`.

mod begin;
mod follow;
mod list;

use std::time::Duration;

use clap::Subcommand;

use super::{Context, Failure, Format, block_on};
use crate::client::Client;
use crate::model::budget::Limit;

/// Run a command on many machines, and see what it says and how it ends
///
/// Each machine runs it as a systemd service of its own, as root if nobody else is named. What it prints comes at once, with the machine's name in
/// front, and in the end a line for each machine. The command goes on when this one is interrupted: muster run attach shows the rest.
///
/// All machines begin at once unless --max-away or --budget says how many may be at it. Those count as away then, as machines do that reboot: reboots,
/// moves of units and commands of others share the same budgets, and the store keeps its quorum. A machine that has done is back once its units run.
///
/// No machine begins twice, whoever crashes in between. Where nobody knows what came of it, --again says so and begins anew.
#[derive(clap::Args, Debug)]
#[command(
    args_conflicts_with_subcommands = true,
    arg_required_else_help = false,
    after_help = "The exit status is that of the worst machine: 124 if it took too long there, 125 if it was not started or nobody knows what came of \
        it, 128 and the signal's number if one has ended it.\n\n\
        The command finds MUSTER_RUN and MUSTER_MACHINE in its environment. No shell looks at it: muster run -- sh -c 'a | b' has one."
)]
pub struct Args {
    #[command(flatten)]
    new: New,

    #[command(subcommand)]
    action: Option<Action>,
}

/// What is to be run, and where.
#[derive(clap::Args, Debug)]
struct New {
    /// Only on machines with this metadata; may be given several times, and all of it counts [default: on all machines]
    #[arg(long, value_name = "KEY=VALUE")]
    on: Vec<String>,

    /// Only on this machine, by host name, machine-id or the beginning of either; may be given several times
    #[arg(short, long = "machine", value_name = "MACHINE", value_delimiter = ',')]
    machines: Vec<String>,

    /// How many of the machines may be at it, or away for other reasons, at a time: a number, or a part such as 25%
    #[arg(long, value_name = "N")]
    max_away: Option<Limit>,

    /// As many at a time as this budget allows, which counts machines or units on them
    #[arg(long, value_name = "NAME", conflicts_with = "max_away")]
    budget: Option<String>,

    /// Let nobody else begin after a failure
    #[arg(long)]
    fail_fast: bool,

    /// How long it may take on a machine, such as 10m [default: for ever]
    #[arg(long, value_parser = humantime::parse_duration, value_name = "TIME")]
    limit: Option<Duration>,

    /// Whom it runs as [default: root]
    #[arg(short, long, value_name = "USER")]
    as_user: Option<String>,

    /// Do not wait: print the run's name
    #[arg(short, long)]
    detach: bool,

    /// The command
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<String>,
}

#[derive(Subcommand, Debug)]
enum Action {
    /// Show what a run has printed and how it goes on
    Attach {
        /// The run's name, or its beginning [default: the last run]
        run: Option<String>,
        /// Begin anew where it has failed, where nobody knows what came of it, and where the machine was absent
        #[arg(long)]
        again: bool,
    },
    /// List the runs of the last week
    #[command(visible_alias = "list")]
    Ls,
    /// End a run: nobody else begins, and where it runs it is stopped
    Stop {
        /// The run's name, or its beginning
        run: String,
    },
}

pub(super) fn run(args: Args, context: &Context) -> Result<(), Failure> {
    let settings = context.client_settings()?;
    let client = Client::new(&settings).map_err(Failure::new)?;
    block_on(async {
        match args.action {
            None if args.new.command.is_empty() => {
                Err(Failure::usage("say muster run [OPTIONS] -- COMMAND, or muster run attach, ls or stop"))
            }
            None => {
                let run = begin::begin(&client, &args.new).await?;
                if args.new.detach {
                    match context.output {
                        Format::Json => jsonln!(serde_json::json!({ "id": run })),
                        Format::Simple | Format::Extended => outln!("{run}"),
                    }
                    return Ok(());
                }
                follow::follow(&client, &settings, &run, context.output).await
            }
            Some(Action::Attach { run, again }) => {
                let run = list::find(&client, run.as_deref()).await?;
                if again {
                    begin::again(&client, &run).await?;
                }
                follow::follow(&client, &settings, &run, context.output).await
            }
            Some(Action::Ls) => list::ls(&client, context.output).await,
            Some(Action::Stop { run }) => {
                let run = list::find(&client, Some(&run)).await?;
                begin::stop(&client, &run).await?;
                outln!("{run}: is stopped");
                Ok(())
            }
        }
    })
}
