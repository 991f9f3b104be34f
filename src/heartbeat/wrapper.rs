//! Runs a command and sends heartbeats while it runs, for `muster heartbeat -- COMMAND`.

use std::ffi::OsString;
use std::io::{self, IsTerminal};
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::process::{Child, Command};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior, timeout, timeout_at};
use tokio_util::sync::CancellationToken;

use muster_base::clock::wall_time;
use muster_base::util::exit_status::{CANNOT_RUN_STATUS, shell_status};
use muster_model::records::expectation::Receipt;
use muster_model::watched_jobs::JobResult;

use crate::courier::Courier;
use crate::probe::HealthMonitor;
use crate::sender::HeartbeatSender;
use crate::supervise::{
    FINAL_HEARTBEAT_TIMEOUT, LoggingHeartbeatSender, time_since_healthy, wait_for_health_change,
};

const FORWARDED_SIGNALS: [Signal; 6] =
    [Signal::SIGTERM, Signal::SIGINT, Signal::SIGQUIT, Signal::SIGHUP, Signal::SIGUSR1, Signal::SIGUSR2];

#[derive(Debug, thiserror::Error)]
pub enum WrapperError {
    #[error("cannot run {}: {}", .0.display(), .1)]
    Spawn(OsString, io::Error),
    #[error("cannot wait for the command: {0}")]
    Wait(io::Error),
    #[error("cannot listen for signals: {0}")]
    Signals(io::Error),
}

/// Returns the command's exit status. `spawn_monitor` is called once the command runs, and `notice` receives messages
/// for the user.
pub async fn run(
    command: &[OsString],
    sender: &HeartbeatSender,
    spawn_monitor: impl FnOnce() -> Option<HealthMonitor>,
    notice: fn(&str),
) -> Result<ExitStatus, WrapperError> {
    let courier = Courier { sender, notice };
    let mut signals = listen_for_signals()?;
    let _endpoint_refresh = sender.spawn_endpoint_refresh();
    let mut child = spawn_or_report_failure(command, &courier, &mut signals).await?;
    let mut health = spawn_monitor();
    let mut reporter = LoggingHeartbeatSender::new(sender.clone().with_pid(child.id()));
    let exited = CancellationToken::new();
    let mut sending = Box::pin(send_heartbeats(&mut reporter, &mut health, child.id(), &exited));
    let (status, stop_requested) = tokio::select! {
        ended = forward_signals_until_exit(&mut child, &mut signals) => ended?,
        () = &mut sending => unreachable!("heartbeats end only after the command"),
    };
    exited.cancel();
    let result = job_result(shell_status(status), stop_requested);
    let deadline = Instant::now() + FINAL_HEARTBEAT_TIMEOUT;
    // An abandoned heartbeat could reach the store after the last request, and restore the full TTL.
    let _ = timeout(FINAL_HEARTBEAT_TIMEOUT / 2, sending).await;
    // Delete the heartbeat key only after an intended exit. After a failure, let it expire, so that watchers see
    // `lost`.
    let mut is_delivered = false;
    let last_request = async {
        is_delivered = courier.try_to_deliver(result).await;
        if status.success() || stop_requested {
            reporter.stop().await;
        } else {
            reporter.expire(health.is_none()).await;
        }
    };
    if timeout_at(deadline, last_request).await.is_err() {
        notice("the store does not respond, so the heartbeat may stay alive until its TTL ends");
    }
    if !is_delivered {
        courier.deliver_later(result, signals.recv()).await;
    }
    Ok(status)
}

/// A job that was told to stop has not done its work, even if it has exited with 0.
fn job_result(code: u8, was_stopped: bool) -> JobResult {
    const TERMINATED: u8 = 128 + Signal::SIGTERM as u8;
    let receipt = Receipt::new(wall_time(), if was_stopped && code == 0 { TERMINATED } else { code });
    JobResult { receipt: Receipt { is_retried: true, ..receipt }, was_stopped, is_inferred: false }
}

/// Starts the command. If it cannot start, an expected heartbeat has failed.
async fn spawn_or_report_failure(
    command: &[OsString],
    courier: &Courier<'_>,
    signals: &mut mpsc::UnboundedReceiver<Signal>,
) -> Result<Child, WrapperError> {
    let error = match Command::new(&command[0]).args(&command[1..]).spawn() {
        Ok(child) => return Ok(child),
        Err(error) => error,
    };
    let result = job_result(CANNOT_RUN_STATUS, false);
    if timeout(FINAL_HEARTBEAT_TIMEOUT, courier.try_to_deliver(result)).await != Ok(true) {
        courier.deliver_later(result, signals.recv()).await;
    }
    Err(WrapperError::Spawn(command[0].clone(), error))
}

/// Waits for the child process to exit and forwards signals to it meanwhile. Returns its exit status and whether a
/// signal asked it to terminate.
async fn forward_signals_until_exit(
    child: &mut Child,
    signals: &mut mpsc::UnboundedReceiver<Signal>,
) -> Result<(ExitStatus, bool), WrapperError> {
    let mut stop_requested = false;
    loop {
        tokio::select! {
            status = child.wait() => {
                let status = status.map_err(WrapperError::Wait)?;
                // SIGHUP often means reload, so treat it as a stop request only if it killed the command.
                return Ok((status, stop_requested || status.signal() == Some(Signal::SIGHUP as i32)));
            }
            Some(signal) = signals.recv() => {
                stop_requested |= matches!(signal, Signal::SIGTERM | Signal::SIGINT | Signal::SIGQUIT);
                let by_terminal = matches!(signal, Signal::SIGINT | Signal::SIGQUIT) && std::io::stdin().is_terminal();
                // Do not forward a signal from the terminal: the command has received it too.
                if by_terminal {
                    continue;
                }
                if let Some(pid) = child.id().and_then(|pid| i32::try_from(pid).ok()) {
                    // Fails harmlessly if the command has just exited.
                    let _ = kill(Pid::from_raw(pid), signal);
                }
            }
        }
    }
}

async fn send_heartbeats(
    reporter: &mut LoggingHeartbeatSender,
    health: &mut Option<HealthMonitor>,
    pid: Option<u32>,
    exited: &CancellationToken,
) {
    let mut ticks = tokio::time::interval(reporter.interval());
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            biased;
            () = exited.cancelled() => return,
            _ = ticks.tick() => {}
            () = wait_for_health_change(health) => {}
        }
        match health.as_ref().is_none_or(HealthMonitor::is_healthy) {
            true if pid.is_some_and(is_suspended) => {}
            true => reporter.beat().await,
            false => reporter.shorten_ttl(time_since_healthy(health)).await,
        }
    }
}

/// Returns whether a signal such as SIGSTOP has halted a process. Its state follows its name, which may hold any text.
fn is_suspended(pid: u32) -> bool {
    let stat = std::fs::read(format!("/proc/{pid}/stat")).unwrap_or_default();
    stat.rsplit(|byte| *byte == b')').next().is_some_and(|fields| fields.starts_with(b" T"))
}

/// Installs handlers for [`FORWARDED_SIGNALS`] and returns a channel of received signals.
fn listen_for_signals() -> Result<mpsc::UnboundedReceiver<Signal>, WrapperError> {
    let (sender, receiver) = mpsc::unbounded_channel();
    for number in FORWARDED_SIGNALS {
        let mut arrivals = signal(SignalKind::from_raw(number as i32)).map_err(WrapperError::Signals)?;
        let sender = sender.clone();
        tokio::spawn(async move { while arrivals.recv().await.is_some() && sender.send(number).is_ok() {} });
    }
    Ok(receiver)
}
