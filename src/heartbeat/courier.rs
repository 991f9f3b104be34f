//! Delivers the result of `muster heartbeat -- COMMAND` on a machine without an agent, even if the store is away at that moment.

use std::io::{self, Read};
use std::os::fd::RawFd;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::time::Duration;

use nix::fcntl::OFlag;
use nix::unistd::geteuid;
use tokio::time::{sleep, timeout};

use muster_model::watched_jobs::JobResult;
use muster_systemd::systemctl;

use crate::sender::HeartbeatSender;

/// How long to retry writing a result while the store is unavailable. A lost result makes the heartbeat overdue.
const STORE_OUTAGE_TIMEOUT: Duration = Duration::from_secs(15 * 60);
const RETRY_DELAY: Duration = Duration::from_secs(2);

#[derive(Debug, thiserror::Error)]
#[error("{0}; the result is lost")]
pub struct LostResult(&'static str);

pub struct Courier<'a> {
    pub sender: &'a HeartbeatSender,
    /// Receives a message for the user.
    pub notice: fn(&str),
}

impl Courier<'_> {
    /// Returns whether the result needs no further attempt.
    pub(crate) async fn try_to_deliver(&self, result: JobResult) -> bool {
        match self.sender.report_result(result).await {
            Ok(()) => true,
            Err(error) if error.is_unavailable() => false,
            Err(error) => {
                (self.notice)(&error.to_string());
                true
            }
        }
    }

    pub async fn keep_trying(&self, result: JobResult) -> Result<(), LostResult> {
        let attempts = async {
            while !self.try_to_deliver(result).await {
                sleep(RETRY_DELAY).await;
            }
        };
        timeout(STORE_OUTAGE_TIMEOUT, attempts).await.map_err(|_| LostResult("the store is still away"))
    }

    /// Leaves the result to another process, so that the job's next run need not wait. systemd would end that process with a
    /// job's service, so it then needs a scope of its own. If systemd refuses that, this process stays until `interrupted`.
    pub(crate) async fn deliver_later(&self, result: JobResult, interrupted: impl Future) {
        let needs_scope = runs_as_systemd_job().await;
        let spawned = spawn_courier(result, needs_scope);
        let will_wait = spawned.is_err() && needs_scope && !result.was_stopped;
        if let Some(error) = spawned.err().filter(|_| !will_wait) {
            return (self.notice)(&format!("the store does not respond, and the result is lost: {error}"));
        }
        (self.notice)(&format!(
            "the store does not respond; if the heartbeat is expected, its result follows within {}",
            humantime::format_duration(STORE_OUTAGE_TIMEOUT)
        ));
        if will_wait {
            let outcome = tokio::select! {
                outcome = self.keep_trying(result) => outcome,
                _ = interrupted => Err(LostResult("interrupted")),
            };
            if let Err(error) = outcome {
                (self.notice)(&error.to_string());
            }
        }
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
fn spawn_courier(result: JobResult, needs_scope: bool) -> io::Result<()> {
    let mut arguments: Vec<_> = std::env::args_os().skip(1).collect();
    let end_of_options = arguments.iter().position(|argument| argument == "--").unwrap_or(arguments.len());
    arguments.insert(end_of_options, format!("--result={}", serde_json::json!(result)).into());
    // This link works even after an upgrade has replaced the program's file.
    let program = format!("/proc/{}/exe", std::process::id());
    let mut courier = Command::new(if needs_scope { "systemd-run" } else { &program });
    if needs_scope {
        courier.args([
            "--scope",
            "--quiet",
            "--collect",
            "--no-ask-password",
            "--description=Result of a watched job",
        ]);
        courier.args((!geteuid().is_root()).then_some("--user")).arg(&program);
    } else {
        courier.arg0("muster");
    }
    close_inherited_files()?;
    // cron waits until all processes have closed the job's output.
    courier.args(arguments).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
    let output = courier.process_group(0).spawn()?.stdout;
    let has_started = output.is_some_and(|mut output| output.read_exact(&mut [0]).is_ok());
    has_started.then_some(()).ok_or_else(|| io::Error::other("cannot start a process that keeps it"))
}

/// Closes what the caller has passed on for the job, such as the lock of flock(1). Files that this program has opened itself close
/// on exec.
fn close_inherited_files() -> io::Result<()> {
    for entry in std::fs::read_dir("/proc/self/fdinfo")?.flatten() {
        let descriptor = entry.file_name().to_str().and_then(|name| name.parse::<RawFd>().ok());
        let info = std::fs::read_to_string(entry.path()).unwrap_or_default();
        let flags =
            info.lines().find_map(|line| i32::from_str_radix(line.strip_prefix("flags:")?.trim(), 8).ok());
        if let Some((descriptor @ 3.., flags)) = descriptor.zip(flags)
            && !OFlag::from_bits_truncate(flags).contains(OFlag::O_CLOEXEC)
        {
            nix::unistd::close(descriptor)?;
        }
    }
    Ok(())
}
