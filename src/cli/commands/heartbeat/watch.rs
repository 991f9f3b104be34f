//! `muster heartbeat watch`.

use std::io::IsTerminal;

use tokio::process::Command;

use muster_base::clock::wall_time;
use muster_client::Client;
use muster_cluster::MachineLookup;
use muster_heartbeat::list::HeartbeatStatus;
use muster_heartbeat::tracker::{HeartbeatChange, HeartbeatEvent};
use muster_heartbeat::watch::watch;
use muster_model::RecordTime;

use crate::terminal::say;
use crate::{Context, Failure, Format, block_on};

/// Report when a heartbeat is lost, comes back or stops.
#[derive(clap::Args, Debug)]
#[command(after_help = "Runs until interrupted, and resumes after store outages.")]
pub(super) struct Args {
    /// Filter by heartbeat, template or service name
    name: Option<String>,

    /// Shell command to run for each change, sequentially, with MUSTER_HEARTBEAT_NAME, MUSTER_HEARTBEAT_MACHINE and
    /// MUSTER_HEARTBEAT_EVENT (lost, back or stopped)
    #[arg(long, value_name = "COMMAND")]
    exec: Option<String>,
    /// Also report "alive" for each heartbeat that exists or starts later, and "missing" once if none exists
    #[arg(long)]
    initial: bool,
}

pub(super) fn run(args: Args, context: &Context) -> Result<(), Failure> {
    let client = Client::new(&context.discovery_client_settings()?)?;
    let output = context.output;
    block_on(async {
        let command = args.exec.as_deref();
        let report = async |name: &str, machine: &str, event: &str| {
            // Scripts read the id from the third column.
            let shown = match output != Format::Json && std::io::stdout().is_terminal() {
                true => machine_name(&client, machine).await,
                false => None,
            };
            let line = format_event(name, shown.as_deref().unwrap_or(machine), event, output);
            say::print_formatted(output, &(line + "\n"))?;
            if let Some(command) = command {
                run_exec_command(command, name, machine, event).await;
            }
            Ok::<_, Failure>(())
        };
        let report = &report;
        let on_change = |it: HeartbeatChange| async move {
            if it.event == HeartbeatEvent::Alive && !args.initial {
                return Ok(());
            }
            report(it.name.as_str(), it.machine.as_str(), &it.event.to_string()).await
        };
        let initial = async |all: Vec<HeartbeatStatus>| {
            if !args.initial {
                return Ok(());
            }
            let alive: Vec<_> =
                all.iter().filter(|it| args.name.as_ref().is_none_or(|name| it.matches_name(name))).collect();
            for heartbeat in &alive {
                report(heartbeat.name.as_str(), heartbeat.machine.as_str(), "alive").await?;
            }
            if alive.is_empty() {
                report(args.name.as_deref().unwrap_or("-"), "-", "missing").await
            } else {
                Ok(())
            }
        };
        let trouble = |trouble| errln!("muster: {trouble}; still watching");
        watch(&client, args.name.as_deref(), initial, on_change, trouble).await?
    })
}

async fn machine_name(client: &Client, id: &str) -> Option<String> {
    let id = id.parse().ok()?;
    Some(MachineLookup::load(&client.with_stale_reads(), []).await.ok()?.display_name(&id))
}

fn format_event(name: &str, machine: &str, event: &str, output: Format) -> String {
    let at = RecordTime::new(wall_time());
    match output {
        Format::Json => {
            serde_json::json!({"at": at, "name": name, "machine": machine, "event": event}).to_string()
        }
        Format::Simple | Format::Extended => {
            format!("{at} {name} {machine} {event}")
        }
    }
}

/// Runs the `--exec` command and waits for it. A failure is printed but not retried.
async fn run_exec_command(command: &str, name: &str, machine: &str, event: &str) {
    let status = Command::new("/bin/sh")
        .args(["-c", command])
        .env("MUSTER_HEARTBEAT_NAME", name)
        .env("MUSTER_HEARTBEAT_MACHINE", machine)
        .env("MUSTER_HEARTBEAT_EVENT", event)
        .status()
        .await;
    match status {
        Ok(status) if status.success() => {}
        Ok(status) => errln!("muster: `{command}` failed ({status})"),
        Err(error) => errln!("muster: cannot run {command}: {error}"),
    }
}
