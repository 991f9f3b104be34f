//! Delivers the result of `muster heartbeat -- COMMAND` to its expectation, even if the store is away at that moment.

use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::time::Duration;

use tokio::time::{sleep, timeout};

use muster_heartbeat::expected::JobResult;
use muster_heartbeat::sender::HeartbeatSender;
use muster_systemd::systemctl;

use crate::Failure;

/// Time for which a result waits for the store. Without it, the heartbeat becomes overdue.
const MAX_WAIT: Duration = Duration::from_secs(15 * 60);
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Returns whether the result needs no further attempt.
pub(super) async fn try_to_deliver(sender: &HeartbeatSender, result: JobResult) -> bool {
    match sender.report_result(result).await {
        Ok(()) => true,
        Err(error) if error.is_unavailable() => false,
        Err(error) => {
            errln!("muster: {error}");
            true
        }
    }
}

pub(super) async fn keep_trying(sender: &HeartbeatSender, result: JobResult) -> Result<(), Failure> {
    let attempts = async {
        while !try_to_deliver(sender, result).await {
            sleep(RETRY_DELAY).await;
        }
    };
    timeout(MAX_WAIT, attempts).await.map_err(|_| Failure::new("the store is still away; the result is lost"))
}

/// Leaves the result to a copy of this process, so that the caller need not wait. systemd would end that copy with a
/// job's service, so this process stays then, until `interrupted`.
pub(super) async fn deliver_later(sender: &HeartbeatSender, result: JobResult, interrupted: impl Future) {
    errln!(
        "muster: the store does not respond; if the heartbeat is expected, its result follows within {}",
        humantime::format_duration(MAX_WAIT)
    );
    let outcome = if runs_as_systemd_job().await {
        tokio::select! {
            outcome = keep_trying(sender, result) => outcome,
            _ = interrupted => Err(Failure::new("interrupted; the result is lost")),
        }
    } else {
        spawn_courier(result).map_err(|error| Failure::new(format!("cannot keep the result: {error}")))
    };
    if let Err(failure) = outcome {
        errln!("muster: {}", failure.message);
    }
}

/// Returns whether a timer has started this process, or a service that systemd does not restart. cron and sshd pass on no
/// `INVOCATION_ID`.
async fn runs_as_systemd_job() -> bool {
    if std::env::var("TRIGGER_UNIT").is_ok_and(|unit| unit.ends_with(".timer")) {
        return true;
    }
    let Ok(invocation) = std::env::var("INVOCATION_ID") else { return false };
    let groups = std::fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let Some(unit) = groups.rsplit(['/', '\n']).find(|name| name.ends_with(".service")) else { return false };
    let properties =
        systemctl::read_properties(unit, &["InvocationID", "Restart", "KillMode"]).await.unwrap_or_default();
    let has = |name: &str, value: &str| properties.get(name).is_some_and(|actual| actual == value);
    has("InvocationID", &invocation) && has("Restart", "no") && !has("KillMode", "process")
}

/// Repeats the command line with `--result`, because its options say how to reach the store.
fn spawn_courier(result: JobResult) -> std::io::Result<()> {
    let mut arguments: Vec<_> = std::env::args_os().skip(1).collect();
    let end_of_options = arguments.iter().position(|argument| argument == "--").unwrap_or(arguments.len());
    arguments.insert(end_of_options, format!("--result={}", serde_json::json!(result)).into());
    let mut courier = Command::new(std::env::current_exe()?);
    // cron waits until all processes have closed the job's output.
    courier.args(arguments).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    courier.process_group(0).spawn().map(drop)
}
