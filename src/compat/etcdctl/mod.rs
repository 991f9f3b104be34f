//! Emulates etcdctl 3.4.23 when invoked through a link named `etcdctl`. This is the v2 API; `api` decides if the link
//! runs `v3` instead.
//!
//! The commands share their implementation with `muster kv`, but have etcdctl's syntax, output and exit statuses.
//! `contrib/doc/details/etcdctl.md` and `development/compatibility.md` list the intentional differences.

mod admin;
pub(crate) mod api;
mod commands;
mod context;
mod endpoints;
mod flags;
mod help;
mod keys;
pub(super) mod v3;

use std::ffi::OsString;
use std::path::Path;
use std::process::ExitCode;

use commands::{COMMANDS, EtcdctlCommand, GLOBAL_FLAGS, HELP_FLAGS, VERSION_FLAGS};
use context::EtcdctlContext;
use flags::{EtcdctlArgs, EtcdctlFlag, ParseFlagsError};

use muster_cli::commands::kv::{backup as copy, health};
use muster_cli::{Failure, block_on, exit_code};

const USAGE_EXIT_STATUS: u8 = 1;
const UNKNOWN_COMMAND_EXIT_STATUS: u8 = 3;

/// Entry point of `etcdctl`. Returns etcdctl's exit statuses.
pub(crate) fn main() -> ExitCode {
    exit_code(run(std::env::args_os().skip(1)))
}

fn run(words: impl Iterator<Item = OsString>) -> Result<(), Failure> {
    let words = words
        .map(|word| {
            word.into_string().map_err(|_| Failure::with_code(USAGE_EXIT_STATUS, "an argument is not UTF-8"))
        })
        .collect::<Result<Vec<_>, _>>()?;
    let global = match flags::parse_flags(&[GLOBAL_FLAGS, HELP_FLAGS, VERSION_FLAGS], &words) {
        Ok(global) => global,
        Err(error) => return Err(report_usage_error(error, ".", &help::render_main_page())),
    };
    if global.bool_flag("help") {
        out!("{}", help::render_main_page());
        return Ok(());
    }
    if global.bool_flag("version") {
        out!("{}", help::VERSION_TEXT);
        return Ok(());
    }
    let Some((name, rest)) = global.positional.split_first() else {
        out!("{}", help::render_main_page());
        return Ok(());
    };
    match commands::find_command(COMMANDS, name) {
        Some(group) if !group.subcommands.is_empty() => run_subcommand(group, rest, &global),
        Some(command) => run_command(command, &format!("etcdctl {name}"), rest, &global),
        None if name == "help" || name == "h" => {
            print_help(COMMANDS, "etcdctl", rest.first(), &help::render_main_page())
        }
        None => print_help(COMMANDS, "etcdctl", Some(name), &help::render_main_page()),
    }
}

/// Runs a subcommand of a group, such as `member list`.
fn run_subcommand(
    group: &'static EtcdctlCommand,
    words: &[String],
    global: &EtcdctlArgs,
) -> Result<(), Failure> {
    let path = format!("etcdctl {}", group.name);
    let page = help::render_command_page(&path, group);
    let parsed = match flags::parse_flags(&[HELP_FLAGS], words) {
        Ok(parsed) => parsed,
        Err(error) => return Err(report_usage_error(error, ".", &page)),
    };
    let Some((name, rest)) = parsed.positional.split_first().filter(|_| !parsed.bool_flag("help")) else {
        out!("{page}");
        return Ok(());
    };
    match commands::find_command(group.subcommands, name) {
        Some(command) => run_command(command, &format!("{path} {name}"), rest, global),
        // `etcdctl GROUP help` without further arguments prints the top-level help, as the real etcdctl does.
        None if name == "help" || name == "h" => {
            print_help(group.subcommands, &path, rest.first(), &help::render_main_page())
        }
        None => print_help(group.subcommands, &path, Some(name), &page),
    }
}

/// Prints the help page of the command `name`. Prints `default_page` if no name is given.
fn print_help(
    commands: &'static [EtcdctlCommand],
    parent_path: &str,
    name: Option<&String>,
    default_page: &str,
) -> Result<(), Failure> {
    let Some(name) = name else {
        out!("{default_page}");
        return Ok(());
    };
    match commands::find_command(commands, name) {
        Some(command) => out!("{}", help::render_help_topic(&format!("{parent_path} {name}"), command)),
        None => {
            errln!("No help topic for '{name}'");
            return Err(Failure::with_code(UNKNOWN_COMMAND_EXIT_STATUS, ""));
        }
    }
    Ok(())
}

fn run_command(
    command: &'static EtcdctlCommand,
    path: &str,
    words: &[String],
    global: &EtcdctlArgs,
) -> Result<(), Failure> {
    let known: [&[EtcdctlFlag]; 2] = [command.flags, HELP_FLAGS];
    let page = help::render_command_page(path, command);
    let parsed = match flags::parse_command_arguments(&known, words) {
        Ok(parsed) => parsed,
        // In a command's arguments, giving both a flag and its alias is reported as an ordinary syntax error.
        Err(ParseFlagsError::Syntax(text) | ParseFlagsError::DuplicateAlias(text)) => {
            return Err(report_usage_error(ParseFlagsError::Syntax(text), ":", &page));
        }
    };
    if parsed.bool_flag("help") {
        out!("{page}");
        return Ok(());
    }
    let path = path.strip_prefix("etcdctl ").unwrap_or(path);
    block_on(dispatch_command(path, &parsed, global))
}

/// Reports a usage error as etcdctl does. Standard output gets the error and the help page. Standard error gets only the
/// error.
fn report_usage_error(error: ParseFlagsError, punctuation: &str, page: &str) -> Failure {
    let printed = match &error {
        ParseFlagsError::Syntax(text) => muster_cli::terminal::say::print_text(format_args!(
            "Incorrect Usage{punctuation} {text}\n\n{page}"
        )),
        ParseFlagsError::DuplicateAlias(text) => {
            muster_cli::terminal::say::print_text(format_args!("{text}\n{page}"))
        }
    };
    let (ParseFlagsError::Syntax(text) | ParseFlagsError::DuplicateAlias(text)) = error;
    errln!("{text}");
    printed.err().unwrap_or_else(|| Failure::with_code(USAGE_EXIT_STATUS, ""))
}

async fn dispatch_command(command: &str, args: &EtcdctlArgs, global: &EtcdctlArgs) -> Result<(), Failure> {
    if let Some(outcome) = admin::run_admin_command(command, args, global).await {
        return outcome;
    }
    match command {
        "cluster-health" => {
            let session = EtcdctlContext::with_configured_endpoints(global).await?;
            health::print_cluster_health(args.bool_flag("forever"), &session.client, &session.output).await
        }
        "backup" => run_backup(args).await,
        "import" => keys::run_import(args, global).await,
        _ => {
            keys::run_key_command(command, args, &EtcdctlContext::with_member_endpoints(global).await?).await
        }
    }
}

/// Runs `etcdctl backup`. Rejects the WAL flags, because Muster has no separate WAL directory. Ignores `--with-v3`,
/// because the copy always includes the v3 data.
async fn run_backup(args: &EtcdctlArgs) -> Result<(), Failure> {
    let usage_failure = |message: &str| {
        errln!("{message}");
        Failure::with_code(USAGE_EXIT_STATUS, "")
    };
    let (from, to) = (args.string_flag("data-dir"), args.string_flag("backup-dir"));
    if from.is_empty() || to.is_empty() {
        return Err(usage_failure("--data-dir and --backup-dir are required"));
    }
    if !args.string_flag("wal-dir").is_empty() || !args.string_flag("backup-wal-dir").is_empty() {
        return Err(usage_failure(
            "Muster has no separate WAL directory: omit --wal-dir and --backup-wal-dir",
        ));
    }
    copy::back_up_data_dir(Path::new(from), Path::new(to)).await
}
