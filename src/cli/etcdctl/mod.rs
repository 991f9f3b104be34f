//! Emulates etcdctl 3.4.23 when invoked through a link named `etcdctl`. Always uses the v2 API, regardless of
//! `ETCDCTL_API`.
//!
//! The commands share their implementation with `muster kv`, but have etcdctl's syntax, output and exit statuses.
//! `contrib/doc/etcdctl.md` lists the intentional differences.

mod admin;
mod commands;
mod context;
mod endpoints;
mod flags;
mod help;
mod keys;

use std::ffi::OsString;
use std::path::Path;
use std::process::ExitCode;

use super::kv::{backup as copy, health};
use super::{Failure, block_on, exit_code};
use commands::{COMMANDS, EtcdctlCommand, GLOBAL, HELP, VERSION};
use context::EtcdctlContext;
use flags::{EtcdctlArgs, EtcdctlFlag, ParseFlagsError};

const USAGE_STATUS: u8 = 1;
const UNKNOWN_COMMAND_STATUS: u8 = 3;

/// Entry point of `etcdctl`. Returns etcdctl's exit statuses.
pub(super) fn main() -> ExitCode {
    exit_code(run(std::env::args_os().skip(1)))
}

fn run(words: impl Iterator<Item = OsString>) -> Result<(), Failure> {
    let words = words
        .map(|word| {
            word.into_string().map_err(|_| Failure::with_code(USAGE_STATUS, "an argument is not UTF-8"))
        })
        .collect::<Result<Vec<_>, _>>()?;
    let global = match flags::parse(&[GLOBAL, HELP, VERSION], &words) {
        Ok(global) => global,
        Err(wrong) => return Err(incorrect_usage(wrong, ".", &help::program())),
    };
    if global.is_true("help") {
        out!("{}", help::program());
        return Ok(());
    }
    if global.is_true("version") {
        out!("{}", help::VERSION_TEXT);
        return Ok(());
    }
    let Some((name, rest)) = global.words.split_first() else {
        out!("{}", help::program());
        return Ok(());
    };
    match commands::find(COMMANDS, name) {
        Some(group) if !group.commands.is_empty() => run_group(group, rest, &global),
        Some(command) => run_command(command, &format!("etcdctl {name}"), rest, &global),
        None if name == "help" || name == "h" => {
            print_help(COMMANDS, "etcdctl", rest.first(), &help::program())
        }
        None => print_help(COMMANDS, "etcdctl", Some(name), &help::program()),
    }
}

/// Runs a subcommand of a group, such as `member list`.
fn run_group(group: &'static EtcdctlCommand, words: &[String], global: &EtcdctlArgs) -> Result<(), Failure> {
    let path = format!("etcdctl {}", group.name);
    let page = help::page(&path, group);
    let parsed = match flags::parse(&[HELP], words) {
        Ok(parsed) => parsed,
        Err(wrong) => return Err(incorrect_usage(wrong, ".", &page)),
    };
    let Some((name, rest)) = parsed.words.split_first().filter(|_| !parsed.is_true("help")) else {
        out!("{page}");
        return Ok(());
    };
    match commands::find(group.commands, name) {
        Some(command) => run_command(command, &format!("{path} {name}"), rest, global),
        // Without a command name, this prints the top-level help, as etcdctl does.
        None if name == "help" || name == "h" => {
            print_help(group.commands, &path, rest.first(), &help::program())
        }
        None => print_help(group.commands, &path, Some(name), &page),
    }
}

/// Prints the help of the command `name`, or the page `all` if `name` is `None`.
fn print_help(
    commands: &'static [EtcdctlCommand],
    above: &str,
    name: Option<&String>,
    all: &str,
) -> Result<(), Failure> {
    let Some(name) = name else {
        out!("{all}");
        return Ok(());
    };
    match commands::find(commands, name) {
        Some(command) => out!("{}", help::topic(&format!("{above} {name}"), command)),
        None => {
            errln!("No help topic for '{name}'");
            return Err(Failure::with_code(UNKNOWN_COMMAND_STATUS, ""));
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
    let known: [&[EtcdctlFlag]; 2] = [command.flags, HELP];
    let page = help::page(path, command);
    let parsed = match flags::parse_reordered(&known, words) {
        Ok(parsed) => parsed,
        // After the command name, a duplicate alias is reported like any other syntax error.
        Err(ParseFlagsError::Syntax(text) | ParseFlagsError::DuplicateAlias(text)) => {
            return Err(incorrect_usage(ParseFlagsError::Syntax(text), ":", &page));
        }
    };
    if parsed.is_true("help") {
        out!("{page}");
        return Ok(());
    }
    let path = path.strip_prefix("etcdctl ").unwrap_or(path);
    block_on(execute(path, &parsed, global))
}

/// Prints the error to standard error, and again with the help page to standard output.
fn incorrect_usage(wrong: ParseFlagsError, stop: &str, page: &str) -> Failure {
    let said = match &wrong {
        ParseFlagsError::Syntax(text) => {
            crate::cli::terminal::say::text(format_args!("Incorrect Usage{stop} {text}\n\n{page}"))
        }
        ParseFlagsError::DuplicateAlias(text) => {
            crate::cli::terminal::say::text(format_args!("{text}\n{page}"))
        }
    };
    let (ParseFlagsError::Syntax(text) | ParseFlagsError::DuplicateAlias(text)) = wrong;
    errln!("{text}");
    said.err().unwrap_or_else(|| Failure::with_code(USAGE_STATUS, ""))
}

async fn execute(command: &str, given: &EtcdctlArgs, global: &EtcdctlArgs) -> Result<(), Failure> {
    if let Some(outcome) = admin::execute(command, given, global).await {
        return outcome;
    }
    match command {
        "cluster-health" => {
            let session = EtcdctlContext::unsynced(global).await?;
            health::check(given.is_true("forever"), &session.client, &session.output).await
        }
        "backup" => backup(given).await,
        "import" => keys::import(given, global).await,
        _ => keys::execute(command, given, &EtcdctlContext::synced(global).await?).await,
    }
}

/// Runs `etcdctl backup`. Rejects the WAL flags and ignores `--with-v3`, because Muster has no separate WAL directory
/// and no v3 data.
async fn backup(given: &EtcdctlArgs) -> Result<(), Failure> {
    let refused = |problem: &str| {
        errln!("{problem}");
        Failure::with_code(USAGE_STATUS, "")
    };
    let (from, to) = (given.text("data-dir"), given.text("backup-dir"));
    if from.is_empty() || to.is_empty() {
        return Err(refused("--data-dir and --backup-dir are needed"));
    }
    if !given.text("wal-dir").is_empty() || !given.text("backup-wal-dir").is_empty() {
        return Err(refused(
            "Muster's data has no folder for the log alone: leave --wal-dir and --backup-wal-dir out",
        ));
    }
    copy::copy(Path::new(from), Path::new(to)).await
}
