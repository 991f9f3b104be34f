//! `muster run`.

mod follow;
mod list;

use std::io::{self, IsTerminal, Read};
use std::time::Duration;

use clap::Subcommand;

use muster_client::Client;
use muster_config::ClientSettings;
use muster_model::records::budget::MaxUnavailable;
use muster_model::records::run::MAX_RUN_INPUT_BYTES;
use muster_ops as ops;
use muster_ops::run::{NewRun, RunInput};

use crate::terminal::this_machine;
use crate::{Context, Failure, Format, block_on};

/// Run a command on many machines and show its output and results
///
/// Each machine runs the command as a systemd service, as root by default. Output is streamed with the machine's name as
/// a prefix, followed by one result line per machine. The run continues if you interrupt muster; muster run attach shows
/// the rest.
///
/// All machines start at once unless --max-away or --budget limits them. With a limit, a machine counts as unavailable
/// until the command has finished and its units are running. Reboots, unit moves and other runs share the same budgets,
/// and the store keeps its quorum.
///
/// The command starts at most once per machine, even after crashes. If a result is unknown, muster run attach --again
/// retries.
#[derive(clap::Args, Debug)]
#[command(
    args_conflicts_with_subcommands = true,
    arg_required_else_help = false,
    after_help = "The exit status is the highest among the machines: the command's own status, 124 if it timed out, 125 if it was \
     not started or its result is unknown, or 128 plus the signal number if it was killed.\n\n\
     The command's environment contains MUSTER_RUN and MUSTER_MACHINE. The command is not run through a shell; for \
     shell syntax, use muster run -- sh -c 'a | b'."
)]
pub(crate) struct Args {
    #[command(flatten)]
    new: NewRunArgs,

    #[command(subcommand)]
    action: Option<RunSubcommand>,
}

/// The command to run and the machines to run it on.
#[derive(clap::Args, Debug)]
struct NewRunArgs {
    /// Run only on machines with this metadata; repeatable, all pairs must match [default: all machines]
    #[arg(long, value_name = "KEY=VALUE")]
    on: Vec<String>,

    /// Run only on this machine: host name, machine-id, or a prefix of either; repeatable
    #[arg(short, long = "machine", value_name = "MACHINE", value_delimiter = ',')]
    machines: Vec<String>,

    /// Maximum machines running the command or otherwise unavailable: a number, or a percentage such as 25%
    #[arg(long, value_name = "N")]
    max_away: Option<MaxUnavailable>,

    /// Limit concurrency by this budget, which must cover the machines or their units
    #[arg(long, value_name = "NAME", conflicts_with = "max_away")]
    budget: Option<String>,

    /// Start on no further machines after a failure [default with --max-away or --budget]
    #[arg(long)]
    fail_fast: bool,

    /// Go on to the next machines after a failure
    #[arg(long, conflicts_with = "fail_fast")]
    keep_going: bool,

    /// Time limit per machine, such as 10m [default: none]
    #[arg(long, value_parser = humantime::parse_duration, value_name = "TIME")]
    limit: Option<Duration>,

    /// User to run the command as [default: root]
    #[arg(short, long, value_name = "USER")]
    as_user: Option<String>,

    /// Pass standard input, up to 1 MiB, to the command on each machine. Unlike the arguments, it is not stored
    #[arg(short = 'i', long)]
    stdin: bool,

    /// Print the run's id and exit without waiting
    #[arg(short, long)]
    detach: bool,

    /// Command to run
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<String>,
}

#[derive(Subcommand, Debug)]
enum RunSubcommand {
    /// Show a run's output and follow its progress
    Attach {
        /// Run id or a prefix of it [default: the latest run]
        run: Option<String>,
        /// Retry on machines that failed, have an unknown result or were unreachable
        #[arg(long)]
        again: bool,
        /// Pass standard input again, for a run that was started with --stdin
        #[arg(short = 'i', long, requires = "again")]
        stdin: bool,
    },
    /// List the runs of the last week
    #[command(visible_alias = "list")]
    Ls,
    /// Stop a run: terminate the running commands and start no more
    Stop {
        /// Run id or a prefix of it
        run: String,
    },
}

pub(crate) fn run(args: Args, context: &Context) -> Result<(), Failure> {
    let settings = context.client_settings()?;
    let client = Client::new(&settings)?;
    block_on(async {
        match args.action {
            None if args.new.command.is_empty() => Err(Failure::usage(
                "missing command; usage: muster run [OPTIONS] -- COMMAND, or muster run attach, ls or stop",
            )),
            None => {
                let NewRunArgs {
                    on,
                    machines,
                    max_away,
                    budget,
                    fail_fast,
                    keep_going,
                    limit,
                    as_user,
                    stdin,
                    detach,
                    command,
                } = args.new;
                if !stdin && has_unread_input() {
                    return Err(Failure::new(
                        "nothing was started, because the command would not get the waiting input; pass it with --stdin, or \
                         drop it with </dev/null",
                    ));
                }
                let fail_fast = fail_fast || !keep_going && (max_away.is_some() || budget.is_some());
                let input = stdin.then(|| read_input(&settings)).transpose()?;
                let run =
                    NewRun { command, machines, on, max_away, budget, fail_fast, limit, as_user, input };
                let run = ops::run::create_run(&client, &run).await?;

                if detach {
                    match context.output {
                        Format::Json => jsonln!(serde_json::json!({ "id": run })),
                        Format::Simple | Format::Extended => outln!("{run}"),
                    }
                    return Ok(());
                }
                follow::follow_run(&client, &settings, &run, context.output).await
            }
            Some(RunSubcommand::Attach { run, again, stdin }) => {
                let run = list::find_run(&client, run.as_deref()).await?;
                if again {
                    let input = stdin.then(|| read_input(&settings)).transpose()?;
                    ops::run::retry_unsuccessful_machines(&client, &run, input, |notice| {
                        errln!("muster: {notice}")
                    })
                    .await?;
                }
                follow::follow_run(&client, &settings, &run, context.output).await
            }
            Some(RunSubcommand::Ls) => list::list_runs(&client, context.output).await,
            Some(RunSubcommand::Stop { run }) => {
                let run = list::find_run(&client, Some(&run)).await?;
                ops::run::stop_run(&client, &run).await?;
                outln!("{run}: stopping; `muster run attach {run}` waits for its end");
                Ok(())
            }
        }
    })
}

/// Runs `muster` with `arguments` on every machine, and follows the run.
pub(crate) fn run_everywhere(arguments: &[&str], context: &Context) -> Result<(), Failure> {
    let settings = context.client_settings()?;
    let client = Client::new(&settings)?;
    let command = ["/usr/bin/muster"].iter().chain(arguments).map(ToString::to_string).collect();
    block_on(async {
        let run = ops::run::create_run(&client, &NewRun { command, ..NewRun::default() }).await?;
        follow::follow_run(&client, &settings, &run, context.output).await
    })
}

fn has_unread_input() -> bool {
    !io::stdin().is_terminal()
        && (is_in_pipeline() || rustix::io::ioctl_fionread(io::stdin()).is_ok_and(|bytes| bytes > 0))
}

/// Returns whether standard input is the output of a program that still runs. An open pipe alone is no input: sshd passes one.
fn is_in_pipeline() -> bool {
    let pipe =
        std::fs::read_link("/proc/self/fd/0").ok().filter(|link| link.to_string_lossy().starts_with("pipe:"));
    let mut processes = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    pipe.is_some() && processes.any(|process| std::fs::read_link(process.path().join("fd/1")).ok() == pipe)
}

fn read_input(settings: &ClientSettings) -> Result<RunInput, Failure> {
    if io::stdin().is_terminal() {
        errln!("muster: type the command's input, and end it with Ctrl-D");
    }
    let mut bytes = Vec::new();
    let read = io::stdin().take(MAX_RUN_INPUT_BYTES as u64 + 1).read_to_end(&mut bytes);
    read.map_err(|error| Failure::new(format!("cannot read standard input: {error}")))?;
    if bytes.len() > MAX_RUN_INPUT_BYTES {
        return Err(Failure::new(format!(
            "nothing was started: the input exceeds {} MiB",
            MAX_RUN_INPUT_BYTES >> 20
        )));
    }
    let local_id = this_machine::machine_id_or_local(None).ok();
    Ok(RunInput { bytes: bytes.into(), settings: settings.clone(), local_id })
}
