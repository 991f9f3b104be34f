//! Runs the lock holder and its command in one transient systemd unit, so that neither outlives the other.

use std::fmt::Display;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use tokio::process::Command;

use muster_daemon::signals::ShutdownSignals;

use crate::unit_processes::UNIT_PREFIX;
use crate::{RunError, invocation};

/// Directory that exists only if the machine was booted with systemd (sd_booted(3)).
pub(crate) const SYSTEMD_RUNTIME_DIR: &str = "/run/systemd/system";

/// Exit status of `systemctl stop` if the unit does not exist.
const UNIT_NOT_LOADED_EXIT_STATUS: i32 = 5;

const STOP_RETRY_DELAY: Duration = Duration::from_millis(250);
const MAX_STOP_ATTEMPTS: usize = 20;

const MAX_NAME_CHARACTERS: usize = 128;

/// Runs this program again in a transient systemd unit with the further `settings`, and returns its exit status.
pub async fn run(
    lock_name: &str,
    ttl: Duration,
    settings: &[String],
    notice: fn(&str),
) -> Result<ExitStatus, RunError> {
    if !Path::new(SYSTEMD_RUNTIME_DIR).exists() {
        return Err(RunError::NoSystemd);
    }
    let name = String::from_iter(lock_name.chars().take(MAX_NAME_CHARACTERS));
    let name = name.replace(|it: char| !it.is_ascii_alphanumeric() && !"_.".contains(it), "-");
    let unit = format!("{UNIT_PREFIX}{name}-{}.service", std::process::id());
    let timeout = format!("{}ms", ttl.as_millis() / 3);
    let mut command = Command::new("systemd-run");
    command.args(["--quiet", "--pipe", "--wait", "--collect", "--same-dir", "--service-type=notify"]);
    command
        .arg(format!("--unit={unit}"))
        .arg(format!("--description=muster lock {}", lock_name.escape_debug()));
    for property in [
        "NotifyAccess=main".to_string(),
        // The lock holder pings the watchdog only after refreshing the lock, so systemd ends the unit if the refreshes
        // stop.
        format!("WatchdogSec={timeout}"),
        "WatchdogSignal=SIGTERM".into(),
        format!("TimeoutAbortSec={timeout}"),
        format!("TimeoutStopSec={timeout}"),
        // The unit is ready once it holds the lock, which can take arbitrarily long.
        "TimeoutStartSec=infinity".into(),
    ] {
        command.args(["--property", &property]);
    }
    command.args(settings.iter().map(|setting| format!("--property={setting}")));
    let saved = invocation::save().map_err(RunError::SaveInvocation)?;
    command.arg("--").arg(std::env::current_exe()?).arg(invocation::FLAG).arg(saved.path());
    // Put systemd-run in its own process group, so that Ctrl-C reaches only this process, which then stops the unit. Do
    // this only for root: for other users, systemd-run may need the terminal for a password prompt.
    if nix::unistd::geteuid().is_root() {
        command.process_group(0);
    }
    run_unit(command, &unit, notice).await
}

/// Runs `systemd-run` until `unit` ends, and stops the unit on a signal.
async fn run_unit(mut command: Command, unit: &str, notice: fn(&str)) -> Result<ExitStatus, RunError> {
    let mut signals = ShutdownSignals::listen_with_hup_and_quit()?;
    let mut child = command
        .stdin(Stdio::inherit())
        .spawn()
        .map_err(|error| RunError::Spawn("systemd-run".into(), error))?;
    let mut is_stop_pending = false;
    loop {
        tokio::select! {
            status = child.wait() => {
                let status = status?;
                // The unit keeps running if systemd-run is killed.
                if status.signal().is_some() {
                    stop_unit(unit, notice).await?;
                }
                return Ok(status);
            }
            _ = signals.recv() => {}
            () = tokio::time::sleep(STOP_RETRY_DELAY), if is_stop_pending => {}
        }
        // A signal can arrive before systemd-run has created the unit.
        is_stop_pending = stop_unit(unit, notice).await? == StopOutcome::NoSuchUnit;
    }
}

#[derive(PartialEq)]
enum StopOutcome {
    /// The unit has stopped, or systemctl's error has been reported.
    Done,
    NoSuchUnit,
}

/// Runs `systemctl stop`.
///
/// Runs it again if a signal kills it. When systemd stops the service that this process belongs to, it also signals the
/// processes that start at that moment.
async fn stop_unit(unit: &str, notice: fn(&str)) -> Result<StopOutcome, RunError> {
    let failure = |reason: &dyn Display| RunError::Stop { unit: unit.into(), reason: reason.to_string() };
    for _ in 0..MAX_STOP_ATTEMPTS {
        // systemctl may need the terminal for a password prompt.
        let output = Command::new("systemctl").args(["stop", unit]).stdin(Stdio::inherit()).output().await;
        let output = output.map_err(|error| failure(&error))?;
        match output.status.code() {
            Some(0) => return Ok(StopOutcome::Done),
            Some(UNIT_NOT_LOADED_EXIT_STATUS) => return Ok(StopOutcome::NoSuchUnit),
            Some(_) => {
                notice(String::from_utf8_lossy(&output.stderr).trim_end());
                return Ok(StopOutcome::Done);
            }
            None => tokio::time::sleep(STOP_RETRY_DELAY).await,
        }
    }
    Err(failure(&"signals keep killing systemctl"))
}
