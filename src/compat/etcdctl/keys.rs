//! etcdctl's commands that read, write and watch keys.

use std::num::NonZeroUsize;
use std::os::unix::process::CommandExt;
use std::path::Path;

use nix::sys::signal::Signal;

use muster_cli::Failure;
use muster_cli::commands::kv::directory::put_directory;
use muster_cli::commands::kv::exec_watch::run_on_changes;
use muster_cli::commands::kv::input::value_or_stdin;
use muster_cli::commands::kv::output::report_invalid_argument;
use muster_cli::commands::kv::watch::{PrintChangesError, print_changes};
use muster_cli::commands::kv::{import, read, remove, write};
use muster_client::{DeleteOptions, GetOptions, KeyWatch, PutOptions};
use muster_daemon::signals::ShutdownSignals;

use super::context::EtcdctlContext;
use super::flags::EtcdctlArgs;

/// Exit status that shells report for a process killed by SIGTERM.
const SIGTERM_EXIT_STATUS: u8 = 143;
const DEFAULT_IMPORT_CONCURRENCY: i64 = 10;

pub(super) async fn run_key_command(
    command: &str,
    args: &EtcdctlArgs,
    context: &EtcdctlContext,
) -> Result<(), Failure> {
    let EtcdctlContext { client, output } = context;
    if command == "exec-watch" {
        return run_exec_watch(args, context).await;
    }
    let key = match args.positional.first() {
        Some(key) => key,
        None if command == "ls" => "/",
        None => return Err(report_invalid_argument("key required")),
    };
    let read_value = || value_or_stdin(args.positional.get(1).cloned());
    let text = |flag| Some(args.string_flag(flag).to_string()).filter(|text| !text.is_empty());
    match command {
        "get" => read::print_key_value(key, &get_options_from_flags(args), client, output).await,
        "ls" => {
            read::list_keys(key, &get_options_from_flags(args), args.bool_flag("p"), client, output).await
        }
        "set" => {
            let options = PutOptions {
                value: Some(read_value()?),
                ttl: ttl_flag(args),
                prev_value: text("swap-with-value"),
                prev_index: index_flag(args, "swap-with-index"),
                ..PutOptions::default()
            };
            write::put_key(key, &options, client, output).await
        }
        "mk" if args.bool_flag("in-order") => {
            write::create_in_order_key(key, &read_value()?, ttl_flag(args), client, output).await
        }
        "mk" | "update" => {
            let options = PutOptions {
                value: Some(read_value()?),
                ttl: ttl_flag(args),
                prev_exist: Some(command == "update"),
                ..PutOptions::default()
            };
            write::put_key(key, &options, client, output).await
        }
        "mkdir" => put_directory(key, ttl_flag(args), Some(false), client, output).await,
        "setdir" => put_directory(key, ttl_flag(args), None, client, output).await,
        "updatedir" => put_directory(key, ttl_flag(args), Some(true), client, output).await,
        "rm" => {
            let options = DeleteOptions {
                recursive: args.bool_flag("recursive"),
                dir: args.bool_flag("dir"),
                prev_value: text("with-value"),
                prev_index: index_flag(args, "with-index"),
            };
            remove::remove_key(key, &options, client, output).await
        }
        "rmdir" => {
            let options = DeleteOptions { dir: true, ..DeleteOptions::default() };
            remove::remove_key(key, &options, client, output).await
        }
        "watch" => run_watch(key, args, context).await,
        other => Err(Failure::new(format!("command {other} is not implemented"))),
    }
}

/// Builds the options of a read from the flags. Like etcdctl, always sets `recursive`, `sorted` and `quorum` explicitly.
fn get_options_from_flags(args: &EtcdctlArgs) -> GetOptions {
    GetOptions {
        recursive: args.bool_flag("recursive"),
        sorted: args.bool_flag("sort"),
        quorum: Some(args.bool_flag("quorum")),
        contains: Vec::new(),
    }
}

/// Returns `--ttl` in seconds, or `None` if the value is not positive. Imitates etcdctl's overflow: a TTL that does not
/// fit into 64-bit nanoseconds wraps around.
fn ttl_flag(args: &EtcdctlArgs) -> Option<u64> {
    const NANOS_PER_SECOND: i64 = 1_000_000_000;
    u64::try_from(args.int_flag("ttl").wrapping_mul(NANOS_PER_SECOND) / NANOS_PER_SECOND)
        .ok()
        .filter(|ttl| *ttl > 0)
}

/// Returns an index flag's value, or `None` for 0. Negative values wrap around, as in etcdctl.
fn index_flag(args: &EtcdctlArgs, flag: &str) -> Option<u64> {
    Some(args.int_flag(flag).cast_unsigned()).filter(|index| *index != 0)
}

/// Starts watching `key` for changes after the index given by `--after-index`. If that flag is 0 or -1, the watch
/// starts at the current index, as in etcdctl.
async fn start_watch(key: &str, args: &EtcdctlArgs, context: &EtcdctlContext) -> Result<KeyWatch, Failure> {
    let after = index_flag(args, "after-index").filter(|index| *index != u64::MAX);
    let mut watch = context.client.watch(key, args.bool_flag("recursive"), after);
    watch.start().await.map_err(|error| context.output.report_store_error(error))?;
    Ok(watch)
}

async fn run_watch(key: &str, args: &EtcdctlArgs, context: &EtcdctlContext) -> Result<(), Failure> {
    let printed = async {
        let mut watch = start_watch(key, args, context).await?;
        let (recursive, forever) = (args.bool_flag("recursive"), args.bool_flag("forever"));
        print_changes(&mut watch, recursive, forever, &context.output).await.map_err(
            |stopped| match stopped {
                PrintChangesError::Store(error) => context.output.report_store_error(error),
                PrintChangesError::Stdout(failure) => failure,
            },
        )
    };
    tokio::select! {
        outcome = printed => outcome,
        interrupted = tokio::signal::ctrl_c() => interrupted.map_err(Failure::new),
    }
}

async fn run_exec_watch(args: &EtcdctlArgs, context: &EtcdctlContext) -> Result<(), Failure> {
    let words = &args.positional;
    if words.len() < 2 {
        return Err(report_invalid_argument("key and command to exec required"));
    }
    // Always accept the form `KEY -- COMMAND`, although the real etcdctl accepts it only after a boolean flag. Without
    // `--`, the form is `COMMAND KEY`.
    let (key, command) = if words.iter().skip(1).any(|word| word == "--") {
        (&words[0], words.get(2..).unwrap_or_default())
    } else if args.args_before_separator == Some(1) {
        (&words[0], &words[1..])
    } else {
        (&words[words.len() - 1], &words[..words.len() - 1])
    };
    let command: Vec<_> = command.iter().map(Into::into).collect();
    let mut signals = ShutdownSignals::listen()?;
    let ended_by = tokio::select! {
        watch = start_watch(key, args, context) => {
            run_on_changes(&mut watch?, &command, &mut signals, &context.output).await?
        }
        signal = signals.recv() => signal,
    };
    if ended_by == Signal::SIGTERM {
        return Err(raise_sigterm());
    }
    Ok(())
}

/// Terminates this process with SIGTERM, so that its parent sees the same wait status as for a killed etcdctl.
///
/// This process has a SIGTERM handler, so `raise` would not terminate it. The function instead execs a shell that sends
/// SIGTERM to itself.
fn raise_sigterm() -> Failure {
    // `exec` returns only on failure.
    let error = std::process::Command::new("/bin/sh").args(["-c", "kill -TERM $$"]).exec();
    errln!("cannot terminate with SIGTERM: {error}");
    Failure::with_code(SIGTERM_EXIT_STATUS, "")
}

/// Imports the keys of an etcd 0.4 snapshot.
pub(super) async fn run_import(args: &EtcdctlArgs, global: &EtcdctlArgs) -> Result<(), Failure> {
    let path = args.string_flag("snap");
    if path.is_empty() {
        outln!("no snapshot file provided (use --snap)");
        return Err(Failure::with_code(1, ""));
    }
    let clients = if args.has_flag("c") { args.int_flag("c") } else { DEFAULT_IMPORT_CONCURRENCY };
    let clients = usize::try_from(clients).ok().and_then(NonZeroUsize::new);
    let clients = clients.ok_or_else(|| report_invalid_argument("-c must be at least 1"))?;
    let EtcdctlContext { client, output } = EtcdctlContext::with_member_endpoints(global).await?;
    import::import_snapshot(Path::new(path), args.list_flag("hidden"), clients, &client, &output).await
}
