//! `muster heartbeat watch`.

use tokio::process::Command;

use crate::cli::terminal::say;
use crate::cli::{Context, Failure, Format, block_on};
use crate::client::Client;
use crate::clock::wall_time;
use crate::heartbeat::tracker::HeartbeatChange;
use crate::heartbeat::watch::watch;
use crate::model::RecordTime;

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
}

pub(super) fn run(args: Args, context: &Context) -> Result<(), Failure> {
    let client = Client::new(&context.client_settings()?)?;
    let output = context.output;
    block_on(async {
        let command = args.exec.as_deref();
        let on_change = |change: HeartbeatChange| async move {
            say::print_formatted(output, &(format_change(&change, output) + "\n"))?;
            if let Some(command) = command {
                run_exec_command(command, &change).await;
            }
            Ok::<_, Failure>(())
        };
        let trouble = |trouble| errln!("muster: {trouble}; still watching");
        match watch(&client, args.name.as_deref(), on_change, trouble).await? {}
    })
}

fn format_change(change: &HeartbeatChange, output: Format) -> String {
    let at = RecordTime::new(wall_time());
    match output {
        Format::Json => {
            let HeartbeatChange { name, machine, event } = change;
            serde_json::json!({"at": at, "name": name, "machine": machine, "event": event}).to_string()
        }
        Format::Simple | Format::Extended => {
            format!("{at} {} {} {}", change.name, change.machine, change.event)
        }
    }
}

/// Runs the `--exec` command and waits for it. A failure is printed but not retried.
async fn run_exec_command(command: &str, change: &HeartbeatChange) {
    let status = Command::new("/bin/sh")
        .args(["-c", command])
        .env("MUSTER_HEARTBEAT_NAME", change.name.as_str())
        .env("MUSTER_HEARTBEAT_MACHINE", change.machine.as_str())
        .env("MUSTER_HEARTBEAT_EVENT", change.event.to_string())
        .status()
        .await;
    match status {
        Ok(status) if status.success() => {}
        Ok(status) => errln!("muster: `{command}` failed ({status})"),
        Err(error) => errln!("muster: cannot run {command}: {error}"),
    }
}
