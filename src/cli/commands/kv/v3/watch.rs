//! The `watch` command, including its interactive mode and running a program for each event.

use std::io::{BufRead, Read};
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::sync::{Notify, mpsc};

use muster_client::{V3ClientError, V3Watch};
use muster_proto::{Bytes, V3Error, WatchCreateRequest, WatchResponse};

use super::arguments::{V3CommandArgs, bytes_to_os_string, lossy_text, os_string_to_bytes};
use super::commands::find_command;
use super::context::{V3Context, header_revision};
use super::go_text::{self, quote};
use super::keys::{MAX_INPUT_BYTES, prefix_range};
use super::output::{
    INTERRUPTED_EXIT_STATUS, OutputBuffer, OutputFormat, ResponsePrinter, bad_arguments, invalid_input, json,
    json_list, print_json,
};
use crate::Failure;

/// A watch and the command to run for each of its events.
struct WatchWithCommand {
    watch: V3Watch,
    command: Vec<Bytes>,
}

pub(super) async fn run(args: &V3CommandArgs, context: &V3Context) -> Result<(), Failure> {
    if let ("", range_end) = (&*lossy_text(&read_watch_env_var("KEY")), read_watch_env_var("RANGE_END"))
        && !range_end.is_empty()
    {
        let range_end = quote(range_end);
        return Err(bad_arguments(format!(
            "ETCDCTL_WATCH_KEY is empty but got ETCDCTL_WATCH_RANGE_END={range_end}"
        )));
    }
    if args.is_flag_enabled("interactive") {
        return run_interactive(context).await;
    }
    let mut started_watch = start_watch(args, context).map_err(bad_arguments)?;
    if !context.is_etcdctl() {
        // `muster kv` fails if no server is reachable, whereas etcdctl waits forever.
        match started_watch.watch.connect().await {
            Err(error) if error.is_unavailable() => return Err(context.to_failure(&error)),
            _ => {}
        }
    }
    print_until_cancelled(started_watch, &Notify::new(), context).await?;
    Err(Failure::with_code(INTERRUPTED_EXIT_STATUS, "watch is canceled by the server"))
}

fn read_watch_env_var(name: &str) -> Bytes {
    os_string_to_bytes(std::env::var_os(format!("ETCDCTL_WATCH_{name}")).unwrap_or_default())
}

fn start_watch(args: &V3CommandArgs, context: &V3Context) -> Result<WatchWithCommand, &'static str> {
    let (range, command) = args.operands.split_at(args.separator.unwrap_or(args.operands.len()));
    if args.separator.is_some() && command.is_empty() {
        return Err("bad number of arguments (found separator --, but no commands)");
    }
    let (key, range_end) = match (range, read_watch_env_var("KEY").is_empty()) {
        ([], true) => return Err("bad number of arguments"),
        ([], false) => (read_watch_env_var("KEY"), read_watch_env_var("RANGE_END")),
        (_, false) => return Err("bad number of arguments (found conflicting environment key)"),
        ([key, range_end], true) => (key.clone(), range_end.clone()),
        ([_, _, ..], true) if !context.is_etcdctl() => {
            return Err("too many arguments; put -- before a command");
        }
        ([key, ..], true) => (key.clone(), Bytes::new()),
    };
    let (key, range_end) = match args.is_flag_enabled("prefix") {
        true if !range_end.is_empty() => return Err("`range_end` and `--prefix` are mutually exclusive"),
        true => prefix_range(&key),
        false => (key, range_end),
    };
    let request = WatchCreateRequest {
        key,
        range_end,
        start_revision: args.integer_flag_value("rev"),
        prev_kv: args.is_flag_enabled("prev-kv"),
        progress_notify: args.is_flag_enabled("progress-notify"),
        ..WatchCreateRequest::default()
    };
    Ok(WatchWithCommand { watch: context.client.watch(request), command: command.to_vec() })
}

async fn run_interactive(context: &V3Context) -> Result<(), Failure> {
    let (sender, mut lines) = mpsc::channel(1);
    // Read stdin on its own thread: a read pending on tokio's blocking pool would keep the process from exiting.
    std::thread::spawn(move || {
        let mut input = std::io::stdin().lock().take(MAX_INPUT_BYTES).split(b'\n');
        while input.next().and_then(Result::ok).is_some_and(|line| sender.blocking_send(line).is_ok()) {}
    });
    let progress = Notify::new();
    let mut running = FuturesUnordered::new();
    loop {
        let line = tokio::select! {
            biased;
            Some(outcome) = running.next() => { outcome?; continue }
            line = lines.recv() => line.ok_or_else(|| invalid_input("Error reading watch request line: EOF"))?,
        };
        let words = go_text::split_words(&line).unwrap_or_default();
        let started_watch = match words.split_first() {
            Some((name, _)) if name == "progress" => {
                progress.notify_waiters();
                continue;
            }
            Some((name, [])) if name == "watch" && read_watch_env_var("KEY").is_empty() => {
                Err("command type or key is not provided".into())
            }
            Some((name, rest)) if name == "watch" => {
                V3CommandArgs::parse(&[find_command("watch").map_or(&[], |watch| watch.flags)], rest)
                    .and_then(|args| Ok(start_watch(&args, context)?))
            }
            Some(_) => Err("only support watch".into()),
            None => Err("watch and progress supported".into()),
        };
        match started_watch {
            Ok(mut started_watch) => {
                // Connect now, because the next line may request progress. The task below retries on failure.
                let _ = started_watch.watch.connect().await;
                running.push(print_until_cancelled(started_watch, &progress, context));
            }
            Err(reason) => errln!("Invalid command {} ({reason})", lossy_text(&line)),
        }
    }
}

/// Prints events until the server cancels the watch.
async fn print_until_cancelled(
    started_watch: WatchWithCommand,
    progress: &Notify,
    context: &V3Context,
) -> Result<(), Failure> {
    let WatchWithCommand { mut watch, command } = started_watch;
    let mut has_warned = false;
    loop {
        let outcome = tokio::select! {
            outcome = watch.next() => outcome,
            () = progress.notified() => { watch.request_progress().await; continue }
        };
        let response = match outcome {
            Ok(response) => response,
            Err(error) if error.is_unavailable() => {
                if !std::mem::replace(&mut has_warned, true) {
                    context.warn(&format!("{error}; trying again"));
                }
                continue;
            }
            Err(error) => return report_cancellation(&watch, &error, context),
        };
        has_warned = false;
        if response.events.is_empty() && !context.is_json_required() {
            outln!("progress notify: {}", header_revision(&response.header));
        }
        print_events(context.printer, &response)?;
        run_for_each_event(&command, &response).await?;
    }
}

fn report_cancellation(watch: &V3Watch, error: &V3ClientError, context: &V3Context) -> Result<(), Failure> {
    let (compact_revision, prefix) = match error {
        V3ClientError::WatchCompacted { compact_revision } => (*compact_revision, ""),
        V3ClientError::Server(V3Error::PermissionDenied) => (0, "rpc error: code = PermissionDenied desc = "),
        V3ClientError::Server(reason) if *reason != V3Error::AuthFailed => (0, ""),
        _ => return Err(context.to_failure(error)),
    };
    match (context.is_etcdctl(), compact_revision) {
        (true, _) => errln!("watch was canceled ({prefix}{error})"),
        (false, 0) => context.warn(&context.error_text(error)),
        (false, oldest) => context.warn(&format!("{error}; the oldest revision is {oldest}")),
    }
    let header = watch.last_header().cloned();
    print_events(
        context.printer,
        &WatchResponse { header, canceled: true, compact_revision, ..Default::default() },
    )
}

fn print_events(printer: ResponsePrinter, response: &WatchResponse) -> Result<(), Failure> {
    if printer.has_format(OutputFormat::Json) {
        return print_json(&format!(
            r#"{{"Header":{},"Events":{},"CompactRevision":{},"Canceled":{},"Created":false}}"#,
            json(&response.header.clone().unwrap_or_default()),
            json_list(response.events.iter().map(json)),
            response.compact_revision,
            response.canceled,
        ));
    }
    let simple = |lines: &mut OutputBuffer| {
        for event in &response.events {
            lines.write_line(event.kind().name());
            lines.write_key_values(event.prev_kv.iter().chain(&event.kv));
        }
    };
    let fields = |lines: &mut OutputBuffer| {
        lines.write_header_fields(&response.header);
        for event in &response.events {
            lines.write_field("Type", event.kind().name());
            lines.write_key_value_fields("Prev", &event.prev_kv);
            lines.write_key_value_fields("", &event.kv);
        }
    };
    printer.print(response, simple, fields)
}

async fn run_for_each_event(command: &[Bytes], response: &WatchResponse) -> Result<(), Failure> {
    let Some((program, operands)) = command.split_first() else { return Ok(()) };
    for event in &response.events {
        let pair = event.kv.clone().unwrap_or_default();
        let status = tokio::process::Command::new(bytes_to_os_string(program))
            .args(operands.iter().map(|operand| bytes_to_os_string(operand)))
            .env("ETCD_WATCH_REVISION", header_revision(&response.header).to_string())
            .env("ETCD_WATCH_EVENT_TYPE", quote(event.kind().name()))
            .env("ETCD_WATCH_KEY", quote(&pair.key))
            .env("ETCD_WATCH_VALUE", quote(&pair.value))
            .stdin(std::process::Stdio::null())
            .status()
            .await;
        let reason = match status {
            Ok(status) if status.success() => continue,
            Ok(status) => describe_exit(status),
            Err(error) => error.to_string(),
        };
        errln!("command [{}] error ({reason})", command.iter().map(quote).collect::<Vec<_>>().join(" "));
        return Err(Failure::new(""));
    }
    Ok(())
}

pub(super) fn describe_exit(status: ExitStatus) -> String {
    match status.code() {
        Some(code) => format!("exit status {code}"),
        None => format!("signal: {}", status.signal().unwrap_or(0)),
    }
}
