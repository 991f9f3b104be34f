//! The command line, with one module per command group. These modules parse arguments, call the other crates and
//! print results.
//!
//! - `commands` has Muster's own commands, and `daemons` the entry points of its services.
//! - `context` holds the global flags and the configuration.
//! - `failure` defines the error type and its exit statuses.
//! - `terminal` provides printing, tables, prompts and signal handling.
//!
//! Apart from [`main`], public items are for the emulated programs in `muster-compat`.

#[macro_use]
pub mod terminal;

pub mod arguments;
pub mod commands;
mod context;
pub mod daemons;
pub mod failure;
mod manual;

pub use context::Context;
pub(crate) use context::GlobalArgs;
pub(crate) use failure::EX_USAGE;
pub use failure::Failure;
pub use terminal::say::Format;

use std::process::ExitCode;

use clap::{Args, CommandFactory, FromArgMatches, Parser, Subcommand, error::ErrorKind};

use muster_config::{ClientApi, ClientFragment};

use commands::{
    backup, budget, cert, cluster, demo, doctor, heartbeat, install, kv, lock, machine, member, reboot,
    restore, run, ssh, status, timeline, token, unit,
};
use daemons::{agent, dns, guard, rebootd, store, ui, watchdog};
use manual::{completion, help_groups};

/// Coordinates a group of Linux machines through systemd: a replicated key-value store with the etcd v2 and v3
/// APIs, a unit scheduler, a reboot lock, heartbeats and a web dashboard.
#[derive(Parser, Debug)]
#[command(
    name = "muster",
    version,
    propagate_version = true,
    subcommand_required = true,
    arg_required_else_help = false,
    max_term_width = 100,
    after_help = "Run `muster help COMMAND` for help on a command, or `muster help topics` to list the manual's pages."
)]
pub struct Cli {
    #[command(flatten)]
    global: GlobalArgs,

    #[command(subcommand)]
    command: Command,
}

// A variant without a doc comment uses the longer help text of its argument type.
#[derive(Subcommand, Debug)]
enum Command {
    Install(install::Args),
    Init(cluster::Init),
    Join(cluster::Join),
    Leave(cluster::Leave),
    Upgrade(cluster::upgrade::Args),
    Store(Box<store::Args>),
    /// Read, write and watch keys
    Kv(kv::Args),
    /// List and change the store's members
    Member(member::Args),
    /// Manage the store's users and their roles
    User(kv::user::UserCommand),
    /// Manage roles and their permissions, including the built-in roles
    Role(kv::role::RoleCommand),
    Agent(agent::Args),
    Guard(guard::Args),
    Watchdog(watchdog::Args),
    Unit(unit::Args),
    Apply(unit::apply::Args),
    Secret(commands::secret::Args),
    Run(run::Args),
    Ssh(ssh::Args),
    /// List and manage the cluster's machines
    Machine(machine::Args),
    /// Limit how many units or machines may be unavailable at once
    Budget(budget::Args),
    /// Run this machine's reboot coordinator
    Rebootd(rebootd::Args),
    /// Request reboots and manage the reboot lock
    Reboot(reboot::Args),
    /// Install operating system updates in waves
    Patch(commands::patch::Args),
    /// Show a machine's effective settings
    Config(commands::config::Args),
    /// Keep a key alive while a service is healthy, and watch such keys
    Heartbeat(Box<heartbeat::Args>),
    Dns(dns::Args),
    Lock(lock::Args),
    Elect(lock::ElectArgs),
    Wait(commands::wait::Args),
    Backup(backup::Args),
    Restore(restore::Args),
    /// Create, list and revoke join tokens
    Token(token::Args),
    /// List, renew and revoke certificates
    Cert(cert::Args),
    Demo(demo::Args),
    Doctor(doctor::Args),
    /// Show the status of the whole cluster
    Status(status::Args),
    Ui(ui::Args),
    Timeline(timeline::TimelineArgs),
    Why(timeline::WhyArgs),
    Notify(commands::notify::Args),
    Completion(completion::Args),
    Manual(manual::Args),
}

/// Parses the command line and runs the command. Returns 0 on success, 64 for invalid usage or configuration, and 1 for
/// other failures unless the command documents further statuses.
pub fn main() -> ExitCode {
    if let Err(error) = muster_lock::continue_invocation() {
        return exit_code(Err(Failure::new(format!("cannot start the holder of a lock: {error}"))));
    }
    if let Some(code) = completion::handle_completion_request().or_else(manual::handle_help_topic) {
        return code;
    }
    if std::env::args_os().len() == 1 {
        let help = help_groups::with_grouped_help(Cli::command()).render_help();
        // Ignore write errors: a reader such as `head` may close the pipe early.
        let _ = terminal::say::print_text(format_args!("{help}"));
        return ExitCode::from(EX_USAGE);
    }
    if kv::v3::native::is_v3_kv_command(std::env::args_os()) {
        return match kv::v3::native::clap_command().try_get_matches() {
            Ok(matches) => exit_code(kv::v3::native::run(&matches)),
            Err(error) => match kv::v3::native::explain_v2_command(&error, &Cli::command()) {
                Some(failure) => exit_code(Err(failure)),
                None => report_parse_error(&error),
            },
        };
    }
    let cli = match parse_arguments() {
        Ok(cli) => cli,
        Err(error) => match kv::v3::native::explain_missing_api_flag(&error, std::env::args_os()) {
            Some(failure) => return exit_code(Err(failure)),
            None => return report_parse_error(&error),
        },
    };
    exit_code(run(cli))
}

fn parse_arguments() -> Result<Cli, clap::Error> {
    let single = std::env::args_os().nth(1).and_then(|name| single_command(name.to_str()?));
    // Help and errors come from the whole command line.
    let matches = match single.map(clap::Command::try_get_matches) {
        Some(Ok(matches)) => matches,
        _ => help_groups::with_grouped_help(Cli::command()).try_get_matches()?,
    };
    Cli::from_arg_matches(&matches)
}

/// Returns the command line with only the subcommand `name`, if that runs on every member or is often polled. Building
/// all subcommands takes milliseconds, and would leave megabytes resident for as long as a service runs.
fn single_command(name: &str) -> Option<clap::Command> {
    let subcommand = match name {
        "store" => store::Args::augment_args(clap::Command::new("store")),
        "agent" => agent::Args::augment_args(clap::Command::new("agent")),
        "rebootd" => rebootd::Args::augment_args(clap::Command::new("rebootd")),
        "notify" => commands::notify::Args::augment_args(clap::Command::new("notify")),
        "status" => status::Args::augment_args(clap::Command::new("status")),
        _ => return None,
    };
    Some(GlobalArgs::augment_args(clap::Command::new("muster")).subcommand(subcommand))
}

pub fn exit_code(outcome: Result<(), Failure>) -> ExitCode {
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            if !failure.message.is_empty() {
                errln!("muster: {}", failure.message.trim_end_matches('\n'));
            }
            ExitCode::from(failure.code)
        }
    }
}

fn run(mut cli: Cli) -> Result<(), Failure> {
    // clap copies the `--timeout` of `muster wait` to the global flag, which limits each request.
    cli.global.timeout.take_if(|_| matches!(cli.command, Command::Wait(_)));
    let context = match (Context::load(cli.global), cli.command) {
        (Err(failure), Command::Heartbeat(args)) if args.reports_a_job() => {
            return heartbeat::run_job(*args, Err(&failure));
        }
        (context, command) => {
            cli.command = command;
            context?
        }
    };
    if context.output == Format::Json {
        terminal::say::hide_progress();
    }
    if context.service_format.is_some()
        && !matches!(&cli.command, Command::Heartbeat(args) if args.is_list_command())
    {
        return Err(Failure::usage(
            "-o env, hosts, haproxy and prometheus are supported only by `muster heartbeat ls`",
        ));
    }
    if context.wants_csv && !matches!(&cli.command, Command::Patch(args) if args.is_history_command()) {
        return Err(Failure::usage("-o csv is supported only by `muster patch history`"));
    }
    // These commands manage Muster's own store. Refuse them if `client.api` is 3, which suggests an external etcd.
    let needs_muster_store = matches!(
        cli.command,
        Command::Init(_)
            | Command::Join(_)
            | Command::Leave(_)
            | Command::Upgrade(_)
            | Command::Token(_)
            | Command::Cert(_)
    );
    if needs_muster_store
        && context.section::<ClientFragment>().is_ok_and(|client| client.api == Some(ClientApi::V3))
    {
        return Err(Failure::new(muster_client::NEEDS_MUSTER_STORE_MESSAGE));
    }
    dispatch(cli.command, &context).map_err(|failure| context.add_hint_to_failure(failure))
}

fn dispatch(command: Command, context: &Context) -> Result<(), Failure> {
    if matches!(command, Command::Store(_) | Command::Agent(_) | Command::Rebootd(_) | Command::Dns(_)) {
        for warning in context.config().ignored_file_warnings() {
            errln!("muster: warning: {warning}");
        }
    }
    match command {
        Command::Install(args) => install::run(&args),
        Command::Init(args) => args.run(context),
        Command::Join(args) => args.run(),
        Command::Leave(args) => args.run(context),
        Command::Upgrade(args) => args.run(context),
        Command::Store(args) => store::run(*args, context),
        Command::Kv(args) => kv::run(args, context),
        Command::Member(args) => member::run(args, context),
        Command::User(command) => kv::run(command.into(), context),
        Command::Role(command) => kv::run(command.into(), context),
        Command::Agent(args) => agent::run(args, context),
        Command::Guard(args) => guard::run(args, context),
        Command::Watchdog(args) => watchdog::run(args, context),
        Command::Unit(args) => unit::run(args, context),
        Command::Apply(args) => unit::apply::run(&args, context),
        Command::Secret(args) => commands::secret::run(args, context),
        Command::Run(args) => run::run(args, context),
        Command::Ssh(args) => ssh::run(&args, context),
        Command::Machine(args) => machine::run(args, context),
        Command::Budget(args) => budget::run(args, context),
        Command::Rebootd(args) => rebootd::run(args, context),
        Command::Patch(args) => commands::patch::run(args, context),
        Command::Config(args) => commands::config::run(args, context),
        Command::Reboot(args) => reboot::run(args, context),
        Command::Heartbeat(args) if args.reports_a_job() => heartbeat::run_job(*args, Ok(context)),
        Command::Heartbeat(args) => heartbeat::run(*args, context),
        Command::Dns(args) => dns::run(args, context),
        Command::Lock(args) => lock::run(args, context),
        Command::Wait(args) => commands::wait::run(args, context),
        Command::Elect(args) => lock::run_election(args, context),
        Command::Backup(args) => backup::run(args, context),
        Command::Restore(args) => restore::run(args, context),
        Command::Token(args) => token::run(args, context),
        Command::Cert(args) => cert::run(args, context),
        Command::Demo(args) => demo::run(args),
        Command::Doctor(args) => doctor::run(args, context),
        Command::Ui(args) => ui::run(args, context),
        Command::Status(args) => status::run(args, context),
        Command::Timeline(args) => args.run(context),
        Command::Why(args) => args.run(context),
        Command::Notify(args) => commands::notify::run(args, context),
        Command::Completion(args) => completion::run(args),
        Command::Manual(args) => manual::run(args),
    }
}

/// Prints clap's help or version output. Prints any other parse error as one line and returns status 64.
fn report_parse_error(error: &clap::Error) -> ExitCode {
    match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayVersion => {
            // Ignore write errors: a reader such as `head` may close the pipe early.
            let _ = terminal::say::print_text(format_args!("{error}"));
            ExitCode::SUCCESS
        }
        _ => {
            let text = error.to_string();
            let line: Vec<&str> = text
                .lines()
                .take_while(|line| !line.starts_with("Usage:") && !line.starts_with("For more"))
                .map(str::trim)
                .filter(|line| !line.is_empty())
                .collect();
            let line = line.join(" ");
            errln!("muster: {} (see --help)", line.strip_prefix("error: ").unwrap_or(&line));
            ExitCode::from(EX_USAGE)
        }
    }
}

/// Runs `work` on a single-threaded runtime, which suffices for I/O-bound commands and daemons.
pub fn block_on<T>(work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    muster_base::util::runtime::block_on(
        &tokio::runtime::Builder::new_current_thread().enable_all().build()?,
        work,
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn a_single_command_parses_its_arguments_as_the_whole_command_line_does() {
        for line in [
            "store --name a --name b",
            "agent --config /x",
            "rebootd --timeout 1s",
            "notify serve -o json",
            "status --watch -o json",
        ] {
            let words: Vec<&str> = ["muster"].into_iter().chain(line.split(' ')).collect();
            let matches = single_command(words[1]).unwrap().try_get_matches_from(&words).unwrap();
            let (alone, whole) =
                (Cli::from_arg_matches(&matches).unwrap(), Cli::try_parse_from(&words).unwrap());
            assert_eq!(format!("{alone:?}"), format!("{whole:?}"));
        }
    }
}
