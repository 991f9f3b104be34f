//! Runs a command while a lock is held, and terminates it if the lock is lost.

use std::ffi::OsString;
use std::io;
use std::process::ExitStatus;
use std::time::Duration;

use nix::sys::signal::{Signal, kill, killpg};
use nix::unistd::{Pid, getpgid};
use tokio::process::{Child, Command};
use tokio::time::{Instant, sleep, timeout_at};

use muster_daemon::signals::ShutdownSignals;
use muster_systemd::notify;

use crate::foreground::ForegroundGroup;
use crate::unit_processes::other_processes;
use crate::{HeldLock, keep_alive};

const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Time to wait for killed processes to disappear.
const REAP_TIMEOUT: Duration = Duration::from_millis(500);

#[derive(Debug, thiserror::Error)]
pub enum RunError {
    #[error("cannot run {}: {}", .0.display(), .1)]
    Spawn(OsString, io::Error),
    #[error("cannot stop {unit}: {reason}")]
    Stop { unit: String, reason: String },
    #[error(
        "systemd is not running, so the command is not guaranteed to stop if the lock is lost; use --unguarded to \
         run it anyway"
    )]
    NoSystemd,
    #[error("cannot write the command's environment to {}: {}", crate::invocation::DIRECTORY, .0)]
    SaveInvocation(io::Error),
    #[error(transparent)]
    Io(#[from] io::Error),
}

pub struct LockedCommand<'a> {
    /// Environment variables that name the lock and its fencing token.
    pub variables: [(&'a str, OsString); 2],
    /// The program and its arguments.
    pub argv: &'a [OsString],
    /// Receives a message for the user.
    pub notice: fn(&str),
}

impl LockedCommand<'_> {
    /// Runs the command while the lock is held. Returns `None` if the lock was lost and the command was terminated.
    pub async fn run(
        &self,
        lock: &mut impl HeldLock,
        signals: &mut ShutdownSignals,
    ) -> Result<Option<ExitStatus>, RunError> {
        let (argv, stop_timeout) = (self.argv, lock.ttl() / 3);
        let mut command = Command::new(&argv[0]);
        command.args(&argv[1..]).process_group(0).kill_on_drop(true);
        command.envs(self.variables.clone());
        // Hide systemd's notification variables from the command: only this process may notify systemd.
        for variable in notify::VARIABLES {
            command.env_remove(variable);
        }
        let mut child = command.spawn().map_err(|error| RunError::Spawn(argv[0].clone(), error))?;
        let group = ProcessGroup::from_child(&child);
        // Move the command to the foreground so that it gets terminal input and Ctrl-C.
        let foreground = group.0.and_then(ForegroundGroup::give_terminal_to_group);
        let resume_loop = async {
            match &foreground {
                Some(foreground) => foreground.resume_whenever_suspended().await,
                None => std::future::pending().await,
            }
        };
        let mut status = None;
        // Keep the lock until the command's leftover processes have exited too.
        let work = async {
            loop {
                tokio::select! {
                    outcome = child.wait() => {
                        status = Some(outcome?);
                        break;
                    }
                    _ = signals.recv() => group.signal(Signal::SIGTERM),
                }
            }
            group.signal(Signal::SIGTERM);
            group.wait_or_kill(Instant::now() + stop_timeout).await;
            Ok::<(), io::Error>(())
        };
        let loss = tokio::select! {
            done = work => {
                done?;
                return Ok(status);
            }
            loss = keep_alive(lock, notify::ping_watchdog) => loss,
            never = resume_loop => never,
        };
        // From here on, systemd's stop timeout applies.
        notify::stopping();
        (self.notice)("the lock may be lost; terminating the command");
        group.signal(Signal::SIGTERM);
        let kill_at = loss.kill_time(lock);
        // Reap the child concurrently: a zombie would keep the process group alive.
        let _ = tokio::join!(timeout_at(kill_at + REAP_TIMEOUT, child.wait()), group.wait_or_kill(kill_at));
        Ok(None)
    }
}

/// The command's process group. In a transient unit, it stands also for the processes that have left it.
struct ProcessGroup(Option<Pid>);

impl ProcessGroup {
    fn from_child(child: &Child) -> Self {
        Self(child.id().and_then(|pid| i32::try_from(pid).ok()).map(Pid::from_raw))
    }

    fn signal(&self, signal: Signal) {
        if let Some(group) = self.0 {
            let _ = killpg(group, signal);
        }
        for detached in other_processes().filter(|pid| getpgid(Some(*pid)).ok() != self.0) {
            let _ = kill(detached, signal);
        }
    }

    /// Waits until all processes in the group have exited. Sends SIGKILL once `kill_at` has passed.
    async fn wait_or_kill(&self, kill_at: Instant) {
        let Some(group) = self.0 else { return };
        // Give up after `REAP_TIMEOUT`: unreaped zombies stay in the group but are harmless.
        let has_processes = || killpg(group, None).is_ok() || other_processes().next().is_some();
        while has_processes() && Instant::now() < kill_at + REAP_TIMEOUT {
            if Instant::now() >= kill_at {
                self.signal(Signal::SIGKILL);
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}
