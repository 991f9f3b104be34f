//! The command line: one file per command group. Parses, calls, prints; decides nothing.

#[macro_use]
mod terminal;

mod agent;
mod audit_lines;
mod backup;
mod budget;
mod cert;
mod cluster;
mod completion;
mod context;
mod demo;
mod dns;
mod doctor;
mod etcd;
mod etcdctl;
mod failure;
mod fleetctl;
mod guard;
mod heartbeat;
mod install;
mod instance;
mod journal;
mod journal_lines;
mod kv;
mod links;
mod lock;
mod locksmithctl;
mod logging;
mod machine;
mod machine_id;
mod manual;
mod member;
mod reboot;
mod rebootd;
mod restore;
mod run;
mod ssh;
mod status;
mod store;
mod store_tls;
mod token;
mod unit;
mod watchdog;

pub use context::{Context, Global};
pub use failure::{Failure, USAGE};
pub use terminal::say::Format;

use std::process::ExitCode;

use clap::{Parser, Subcommand, error::ErrorKind};

/// Coordinates a group of Linux machines through systemd: a replicated key-value store that speaks the etcd v2
/// API, a unit scheduler, a reboot lock and heartbeats.
#[derive(Parser, Debug)]
#[command(
    name = "muster",
    version,
    propagate_version = true,
    subcommand_required = true,
    arg_required_else_help = false,
    max_term_width = 100,
    after_help = "muster help COMMAND says more of a command, muster help topics lists what else there is to read."
)]
pub struct Cli {
    #[command(flatten)]
    global: Global,

    #[command(subcommand)]
    command: Command,
}

// A variant without a comment shows its arguments' own, which is longer than one line.
#[derive(Subcommand, Debug)]
enum Command {
    Install(install::Args),
    Init(cluster::Init),
    Join(cluster::Join),
    Leave(cluster::Leave),
    Store(Box<store::Args>),
    /// Read, write and watch keys
    Kv(kv::Args),
    /// Look at the members of the store's cluster and change them
    Member(member::Args),
    /// Manage the store's users and their roles
    User(kv::user::UserCommand),
    /// Manage roles and their rights, those among them that Muster itself needs
    Role(kv::role::RoleCommand),
    Agent(agent::Args),
    Guard(guard::Args),
    Watchdog(watchdog::Args),
    Unit(unit::Args),
    Run(run::Args),
    Ssh(ssh::Args),
    /// Look at the cluster's machines
    Machine(machine::Args),
    /// Say how many of some units or machines may be away at a time
    Budget(budget::Args),
    /// Run this machine's reboot coordinator
    Rebootd(rebootd::Args),
    /// Ask for reboots, look at and change the reboot lock
    Reboot(reboot::Args),
    /// Keep a key alive while a service is healthy, and watch such keys
    Heartbeat(heartbeat::Args),
    Dns(dns::Args),
    Lock(lock::Args),
    Elect(lock::ElectArgs),
    Backup(backup::Args),
    Restore(restore::Args),
    /// Make, list and revoke the tokens with which machines join
    Token(token::Args),
    /// Look at certificates and renew them
    Cert(cert::Args),
    Demo(demo::Args),
    Doctor(doctor::Args),
    /// The whole cluster on one screen
    Status(status::Args),
    Completion(completion::Args),
    Manual(manual::Args),
}

/// Parses the command line, runs the command and turns its result into an exit status: 0, 64 for wrong use or
/// configuration, 1 otherwise unless a command documents more. Called through a link with another program's name, it
/// takes that program's command line and ends with its statuses.
pub fn main() -> ExitCode {
    if let Some(code) = links::run().or_else(completion::answer).or_else(manual::help) {
        return code;
    }
    let cli = match Cli::try_parse() {
        Ok(cli) => cli,
        Err(error) => return usage(&error),
    };
    ended(run(cli))
}

fn ended(outcome: Result<(), Failure>) -> ExitCode {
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

fn run(cli: Cli) -> Result<(), Failure> {
    let context = Context::load(cli.global)?;
    if context.form.is_some() && !matches!(&cli.command, Command::Heartbeat(args) if args.lists()) {
        return Err(Failure::usage("-o env, hosts, haproxy and prometheus are for muster heartbeat ls"));
    }
    dispatch(cli.command, &context).map_err(|failure| context.advised(failure))
}

fn dispatch(command: Command, context: &Context) -> Result<(), Failure> {
    match command {
        Command::Install(args) => install::run(&args),
        Command::Init(args) => args.run(context),
        Command::Join(args) => args.run(context),
        Command::Leave(args) => args.run(context),
        Command::Store(args) => store::run(*args, context)
            .map_err(|failure| instance::explain_port_conflict("muster-store", failure)),
        Command::Kv(args) => kv::run(args, context),
        Command::Member(args) => member::run(args, context),
        Command::User(command) => kv::run(command.into(), context),
        Command::Role(command) => kv::run(command.into(), context),
        Command::Agent(args) => agent::run(args, context),
        Command::Guard(args) => guard::run(args, context),
        Command::Watchdog(args) => watchdog::run(args, context),
        Command::Unit(args) => unit::run(args, context),
        Command::Run(args) => run::run(args, context),
        Command::Ssh(args) => ssh::run(&args, context),
        Command::Machine(args) => machine::run(args, context),
        Command::Budget(args) => budget::run(args, context),
        Command::Rebootd(args) => rebootd::run(args, context),
        Command::Reboot(args) => reboot::run(args, context),
        Command::Heartbeat(args) => heartbeat::run(args, context),
        Command::Dns(args) => {
            dns::run(args, context).map_err(|failure| instance::explain_port_conflict("muster-dns", failure))
        }
        Command::Lock(args) => lock::run(args, context),
        Command::Elect(args) => lock::elect(args, context),
        Command::Backup(args) => backup::run(args, context),
        Command::Restore(args) => restore::run(args, context),
        Command::Token(args) => token::run(args, context),
        Command::Cert(args) => cert::run(args, context),
        Command::Demo(args) => demo::run(args),
        Command::Doctor(args) => doctor::run(args, context),
        Command::Status(args) => status::run(args, context),
        Command::Completion(args) => completion::run(args),
        Command::Manual(args) => manual::run(args),
    }
}

/// Prints help and version as clap has them, and anything else as one line with exit status 64.
fn usage(error: &clap::Error) -> ExitCode {
    match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayVersion => {
            // A reader that has seen enough, such as head, has gone by now.
            let _ = terminal::say::text(format_args!("{error}"));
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
            ExitCode::from(USAGE)
        }
    }
}

/// Runs `work` on a small runtime of one thread: enough for commands and helpers, whose work is waiting.
fn block_on<T>(work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(Failure::new)?.block_on(work)
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }
}
