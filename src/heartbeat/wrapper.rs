//! Runs a command and sends heartbeats while it runs, for `muster heartbeat -- COMMAND`.
//!
//! The command runs whether or not it can be reported. Reports go through the machine's agent. If none runs or it refuses, they
//! go straight to the store.

use std::ffi::{OsStr, OsString};
use std::io::{self, IsTerminal};
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::time::Duration;

use nix::errno::Errno;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::process::{Child, Command};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior, timeout};
use tokio_util::sync::CancellationToken;

use muster_base::process;
use muster_base::util::exit_status::{CANNOT_RUN_STATUS, shell_status};
use muster_systemd::Bus;

use crate::courier::Courier;
use crate::probe::HealthMonitor;
use crate::relay::{AgentLink, RelayError, RunEnd};
use crate::sender::HeartbeatSender;
use crate::supervise::{
    FINAL_HEARTBEAT_TIMEOUT, LoggingHeartbeatSender, Pulse, time_since_healthy, wait_for_health_change,
};

const SYSTEM_STATE_TIMEOUT: Duration = Duration::from_secs(1);

const FORWARDED_SIGNALS: [Signal; 6] =
    [Signal::SIGTERM, Signal::SIGINT, Signal::SIGQUIT, Signal::SIGHUP, Signal::SIGUSR1, Signal::SIGUSR2];

#[derive(Debug, thiserror::Error)]
pub enum WrapperError {
    #[error("cannot run {}: {}{}", .0.display(), .1, shell_advice(.0))]
    Spawn(OsString, io::Error),
    #[error("cannot wait for the command: {0}")]
    Wait(io::Error),
    #[error("cannot listen for signals: {0}")]
    Signals(io::Error),
}

/// Returns advice for a crontab line that begins with a shell's syntax.
fn shell_advice(program: &OsStr) -> &'static str {
    let is_shell_syntax = ["cd", ".", "source", "umask", "ulimit"].iter().any(|word| program == *word)
        || program.as_encoded_bytes().iter().any(|byte| b"= ".contains(byte));
    if is_shell_syntax { "; to wrap a shell's command line, use -- bash -o pipefail -c '…'" } else { "" }
}

/// The two ways from a wrapper to the store.
pub struct Reporter {
    pub agent: AgentLink,
    /// The error says why this process cannot use the store itself.
    pub sender: Result<HeartbeatSender, String>,
    /// Receives a message for the user.
    pub notice: fn(&str),
}

/// Returns the command's exit status. `spawn_monitor` is called once the command runs.
pub async fn run(
    command: &[OsString],
    mut reporter: Reporter,
    spawn_monitor: impl FnOnce() -> Option<HealthMonitor>,
) -> Result<ExitStatus, WrapperError> {
    let (mut signals, started) = (listen_for_signals()?, Instant::now());
    let spawned = spawn(command);
    reporter.agent.introduction.pid = spawned.as_ref().ok().and_then(Child::id);
    let sender = reporter.sender.clone().ok().map(|sender| sender.with_pid(reporter.agent.introduction.pid));
    let mut direct = sender.map(LoggingHeartbeatSender::new);
    let mut child = match spawned {
        Ok(child) => child,
        Err(error) => {
            let end = RunEnd { status: CANNOT_RUN_STATUS, has_checks: true, ..RunEnd::default() };
            reporter.report_end(end, direct, &mut signals).await;
            return Err(WrapperError::Spawn(command[0].clone(), error));
        }
    };
    let (mut health, exited) = (spawn_monitor(), CancellationToken::new());
    let mut sending = Box::pin(reporter.send_pulses(&mut direct, &mut health, &exited));
    let (status, was_stopped) = tokio::select! {
        ended = forward_signals_until_exit(&mut child, &mut signals) => ended?,
        () = &mut sending => unreachable!("heartbeats end only after the command"),
    };
    exited.cancel();
    let duration_seconds = started.elapsed().as_secs().try_into().ok();
    // An abandoned heartbeat could reach the store after the last request, and restore the full TTL.
    let _ = timeout(FINAL_HEARTBEAT_TIMEOUT / 2, sending).await;
    let end = RunEnd {
        status: shell_status(status),
        was_stopped,
        duration_seconds,
        has_checks: health.is_some(),
        ..RunEnd::default()
    };
    reporter.report_end(end, direct, &mut signals).await;
    Ok(status)
}

/// Starts the command as a shell would, which also runs a script without `#!`.
fn spawn(command: &[OsString]) -> io::Result<Child> {
    match Command::new(&command[0]).args(&command[1..]).spawn() {
        Err(error) if error.raw_os_error() == Some(Errno::ENOEXEC as i32) => {
            Command::new("/bin/sh").args(["-c", r#"exec "$@""#, "sh"]).args(command).spawn()
        }
        spawned => spawned,
    }
}

impl Reporter {
    async fn send_pulses(
        &mut self,
        direct: &mut Option<LoggingHeartbeatSender>,
        health: &mut Option<HealthMonitor>,
        exited: &CancellationToken,
    ) {
        let mut ticks = tokio::time::interval(Duration::from_secs(self.agent.introduction.ttl) / 3);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut endpoint_refresh = None;
        loop {
            tokio::select! {
                biased;
                () = exited.cancelled() => return,
                _ = ticks.tick() => {}
                () = wait_for_health_change(health) => {}
            }
            let pulse = match health.as_ref().is_none_or(HealthMonitor::is_healthy) {
                true if self.agent.introduction.pid.is_some_and(is_suspended) => Pulse::Suspended,
                true => Pulse::Healthy,
                false => Pulse::Unhealthy(time_since_healthy(health)),
            };
            if self.agent.send_pulse(pulse).await.is_err()
                && let (Some(direct), Ok(sender)) = (direct.as_mut(), &self.sender)
            {
                endpoint_refresh.get_or_insert_with(|| sender.spawn_endpoint_refresh());
                direct.send_pulse(pulse).await;
            }
        }
    }

    async fn report_end(
        &mut self,
        mut end: RunEnd,
        direct: Option<LoggingHeartbeatSender>,
        signals: &mut mpsc::UnboundedReceiver<Signal>,
    ) {
        let is_stopping = if end.is_success() { Some(false) } else { is_system_stopping().await };
        end.is_shutting_down = is_stopping == Some(true);
        let Err(error) = self.agent.send_end(end).await else { return };
        // cron leaves its jobs running, so a shutdown ends them only after the agent and the bus.
        let has_lost_agent = self.agent.was_accepted && matches!(error, RelayError::NoAgent(_));
        end.is_shutting_down |= is_stopping.is_none() && has_lost_agent && end.was_stopped;
        let (Some(mut direct), Ok(sender)) = (direct, &self.sender) else {
            let cause = self.sender.as_ref().err().filter(|_| matches!(error, RelayError::NoAgent(_)));
            let cause = cause.map(|cause| format!("; without one: {cause}")).unwrap_or_default();
            return (self.notice)(&format!("this run is not reported: {error}{cause}"));
        };
        let (courier, result) = (Courier { sender, notice: self.notice }, end.to_result());
        let mut is_delivered = false;
        let last_request = async {
            is_delivered = courier.try_to_deliver(result).await;
            end.finish_heartbeat(&mut direct).await;
        };
        if timeout(FINAL_HEARTBEAT_TIMEOUT, last_request).await.is_err() {
            (self.notice)("the store does not respond, so the heartbeat may stay alive until its TTL ends");
        }
        if !is_delivered {
            courier.deliver_later(result, signals.recv()).await;
        }
    }
}

/// Returns `None` if systemd does not answer.
async fn is_system_stopping() -> Option<bool> {
    Some(timeout(SYSTEM_STATE_TIMEOUT, Bus::system().system_state()).await.ok()?.ok()? == "stopping")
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

/// Returns whether a signal such as SIGSTOP has halted a process. Its state follows its name, which may hold any text.
fn is_suspended(pid: u32) -> bool {
    let stat = std::fs::read(format!("/proc/{pid}/stat")).unwrap_or_default();
    stat.rsplit(|byte| *byte == b')').next().is_some_and(|fields| fields.starts_with(b" T"))
}

/// Returns whether this process ignores SIGHUP, as under nohup(1). A handler would take that from the command.
fn ignores_hangup() -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let ignored =
        status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok());
    ignored.is_some_and(|mask| mask & 1 << (Signal::SIGHUP as i32 - 1) != 0)
}

/// Installs handlers for [`FORWARDED_SIGNALS`] and returns a channel of received signals.
fn listen_for_signals() -> Result<mpsc::UnboundedReceiver<Signal>, WrapperError> {
    let (sender, receiver) = mpsc::unbounded_channel();
    for number in
        FORWARDED_SIGNALS.into_iter().filter(|number| *number != Signal::SIGHUP || !ignores_hangup())
    {
        let mut arrivals = signal(SignalKind::from_raw(number as i32)).map_err(WrapperError::Signals)?;
        let sender = sender.clone();
        process::spawn(
            async move { while arrivals.recv().await.is_some() && sender.send(number).is_ok() {} },
        );
    }
    Ok(receiver)
}
