//! Runs the lock holder and its command in one transient systemd unit, so that neither outlives the other.

use std::ffi::{OsStr, OsString};
use std::fmt::Display;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use tokio::process::Command;

use muster_daemon::signals::ShutdownSignals;

use crate::RunError;
use crate::unit_processes::UNIT_PREFIX;

/// Directory that exists only if the machine was booted with systemd (sd_booted(3)).
const SYSTEMD_RUNTIME_DIR: &str = "/run/systemd/system";

/// Exit status of `systemctl stop` if the unit does not exist.
const UNIT_NOT_LOADED_EXIT_STATUS: i32 = 5;

const STOP_RETRY_DELAY: Duration = Duration::from_millis(250);
const MAX_STOP_ATTEMPTS: usize = 20;

const MAX_NAME_CHARACTERS: usize = 128;

/// Returns whether a transient unit would run as this process does: as root, with the same files and the same network.
pub fn has_same_surroundings() -> bool {
    let identity = |process: &str, link: &str| {
        std::fs::metadata(format!("/proc/{process}/{link}")).ok().map(|file| (file.dev(), file.ino()))
    };
    let is_shared = |link| identity("self", link).is_some_and(|own| identity("1", link) == Some(own));
    Path::new(SYSTEMD_RUNTIME_DIR).exists()
        && nix::unistd::geteuid().is_root()
        && ["root", "ns/mnt", "ns/net"].into_iter().all(is_shared)
}

/// Runs `program` with this process's arguments in a transient systemd unit, and returns its exit status. The added flag
/// `--inside` tells the new process that it already runs in that unit.
pub async fn run(
    program: &OsStr,
    lock_name: &str,
    ttl: Duration,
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
    for (name, _) in std::env::vars_os() {
        // Pass only the variable's name, which keeps its value out of the process list. Skip names that systemd rejects,
        // such as those of exported shell functions.
        if name.to_str().is_some_and(is_variable_name) {
            command.arg("--setenv").arg(name);
        }
    }
    command.arg("--").arg(program);
    // Insert `--inside` before the first `--`, where the command starts.
    let arguments: Vec<_> = std::env::args_os().skip(1).collect();
    let end = arguments.iter().position(|word| word == "--").unwrap_or(arguments.len());
    command
        .args(arguments[..end].iter().map(escape_dollar))
        .arg("--inside")
        .args(arguments[end..].iter().map(escape_dollar));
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

/// Doubles each `$` so that systemd does not expand variables (systemd.service(5)).
fn escape_dollar(word: &OsString) -> OsString {
    let double = |byte: &u8| std::iter::repeat_n(*byte, if *byte == b'$' { 2 } else { 1 });
    OsString::from_vec(OsStr::as_bytes(word).iter().flat_map(double).collect())
}

/// Whether systemd accepts `name` in `Environment=`.
fn is_variable_name(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'_';
    !name.is_empty()
        && name.bytes().all(is_allowed)
        && !name.starts_with(|first: char| first.is_ascii_digit())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dollar_signs_are_escaped_and_variable_names_checked() {
        assert_eq!(escape_dollar(&"rm ${d}/* $$".into()), "rm $${d}/* $$$$");
        assert!(
            is_variable_name("PATH_2") && !is_variable_name("BASH_FUNC_module%%") && !is_variable_name("2X")
        );
    }
}
