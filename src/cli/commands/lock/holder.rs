//! Acquires the lock, runs the command, and terminates it if the lock is lost.

use std::process::ExitStatus;
use std::time::Duration;

use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use tokio::process::{Child, Command};
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use muster_base::clock::wall_time;
use muster_client::Client;
use muster_daemon::logging;
use muster_lock::queue::{LockQueueEntry, LockTicket};
use muster_lock::{LockLossReason, LockSession, LockSessionError};
use muster_model::RecordTime;
use muster_systemd::notify;

use super::{LOCK_NOT_HELD_EXIT_STATUS, LockRequest};
use crate::failure::propagate_exit_status;
use crate::terminal::foreground::ForegroundGroup;
use crate::terminal::signals::ShutdownSignals;
use crate::terminal::this_machine;
use crate::{Context, Failure, block_on};

const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Time to wait for killed processes to disappear.
const REAP_TIMEOUT: Duration = Duration::from_millis(500);

/// Minimum time to wait for a response from the store, even if `--wait` is shorter.
const MIN_STORE_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout for releasing the lock. An unreleased lock expires with its TTL.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) fn run(request: LockRequest, context: &Context) -> Result<(), Failure> {
    let client = Client::new(&context.client_settings()?)?;
    logging::init()?;
    block_on(acquire_and_run(&request, client))
}

async fn acquire_and_run(request: &LockRequest, client: Client) -> Result<(), Failure> {
    let mut signals = ShutdownSignals::listen_with_hup_and_quit()?;
    let ttl = request.options.ttl.as_secs();
    let ticket = new_lock_ticket(request.slots, request.value.clone())?;
    let mut last_reported = String::new();
    let report_holders = |holders: &[LockQueueEntry]| {
        let names: Vec<String> = holders
            .iter()
            .map(|entry| format!("{} (pid {})", entry.ticket.hostname, entry.ticket.pid))
            .collect();
        let names = names.join(", ");
        if last_reported != names {
            errln!("muster: waiting for {names}");
            last_reported = names;
        }
    };
    let timeout_failure = || lock_failure(LockSessionError::Timeout);
    // `--wait` also limits the wait for the store, but not below `MIN_STORE_TIMEOUT`.
    let started_at = Instant::now();
    let deadline = request.options.wait.map(|wait| started_at + wait);
    let wait_for_deadline = async || match deadline {
        Some(deadline) => sleep_until(deadline.max(started_at + MIN_STORE_TIMEOUT)).await,
        None => std::future::pending().await,
    };
    let mut joining = std::pin::pin!(LockSession::enqueue(client, &request.name, ticket, ttl));
    let joined = tokio::select! {
        joined = &mut joining => Some(joined),
        () = wait_for_deadline() => None,
        _ = signals.recv() => None,
    };
    let Some(joined) = joined else {
        // The request may already have added this process to the lock's queue. Remove the entry, which would block other
        // waiters.
        if let Ok(Ok(session)) = timeout(RELEASE_TIMEOUT, joining).await {
            release_lock(session).await;
        }
        return Err(timeout_failure());
    };
    let mut session = joined.map_err(lock_failure)?;
    let acquired = tokio::select! {
        acquired = session.acquire(deadline, report_holders) => acquired,
        () = wait_for_deadline() => Err(LockSessionError::Timeout),
        _ = signals.recv() => Err(LockSessionError::Timeout),
    };
    let token = match acquired {
        Ok(token) => token,
        Err(error) => {
            release_lock(session).await;
            return Err(lock_failure(error));
        }
    };
    notify::ready();
    let outcome = match run_command_under_lock(request, token, &mut session, &mut signals).await {
        Ok(None) => {
            return Err(Failure::with_code(
                LOCK_NOT_HELD_EXIT_STATUS,
                "the lock was lost; the command was terminated",
            ));
        }
        Ok(Some(status)) => propagate_exit_status(status),
        Err(failure) => Err(failure),
    };
    release_lock(session).await;
    outcome
}

/// Releases the lock or leaves its queue, and reports a failure on standard error.
pub(crate) async fn release_lock(session: LockSession) {
    let reason = match timeout(RELEASE_TIMEOUT, session.release()).await {
        Ok(Ok(())) => return,
        Ok(Err(error)) => error.to_string(),
        Err(_) => "no response from the store".into(),
    };
    errln!("muster: cannot release the lock: {reason}; it stays held until its TTL expires");
}

pub(crate) fn new_lock_ticket(slots: u32, value: Option<String>) -> Result<LockTicket, Failure> {
    Ok(LockTicket {
        machine: this_machine::machine_id_or_local(None).ok(),
        hostname: nix::unistd::gethostname()
            .ok()
            .and_then(|name| name.into_string().ok())
            .unwrap_or_default(),
        pid: std::process::id(),
        since: RecordTime::new(wall_time()),
        slots,
        value,
        nonce: format!("{:016x}", muster_base::util::random::u64()?),
    })
}

fn lock_failure(error: LockSessionError) -> Failure {
    match error {
        LockSessionError::Timeout => Failure::with_code(LOCK_NOT_HELD_EXIT_STATUS, error),
        _ => error.into(),
    }
}

/// Runs the command while the lock is held. Returns `None` if the lock was lost and the command was terminated.
async fn run_command_under_lock(
    request: &LockRequest,
    token: u64,
    session: &mut LockSession,
    signals: &mut ShutdownSignals,
) -> Result<Option<ExitStatus>, Failure> {
    let argv = &request.options.command;
    let mut command = Command::new(&argv[0]);
    command.args(&argv[1..]).process_group(0).kill_on_drop(true);
    command.env("MUSTER_LOCK", &request.name).env("MUSTER_FENCING_TOKEN", token.to_string());
    // Hide systemd's notification variables from the command: only this process may notify systemd.
    for variable in ["NOTIFY_SOCKET", "WATCHDOG_USEC", "WATCHDOG_PID"] {
        command.env_remove(variable);
    }
    let mut child = command
        .spawn()
        .map_err(|error| Failure::with_code(127, format!("cannot run {}: {error}", argv[0].display())))?;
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
        group.wait_or_kill(Instant::now() + request.options.ttl / 3).await;
        Ok::<(), Failure>(())
    };
    let loss = tokio::select! {
        done = work => {
            done?;
            return Ok(status);
        }
        loss = session.keep_alive(notify::ping_watchdog) => loss,
        never = resume_loop => match never {},
    };
    // From here on, systemd's stop timeout applies.
    notify::stopping();
    errln!("muster: the lock may be lost; terminating the command");
    group.signal(Signal::SIGTERM);
    // Send SIGKILL immediately if the lock is already lost. Otherwise wait until only a third of the lock's TTL
    // remains.
    let kill_at = match loss {
        LockLossReason::MayExpire => session.earliest_expiry() - request.options.ttl / 3,
        LockLossReason::Lost => Instant::now(),
    };
    // Reap the child concurrently: a zombie would keep the process group alive.
    let _ = tokio::join!(timeout_at(kill_at + REAP_TIMEOUT, child.wait()), group.wait_or_kill(kill_at));
    Ok(None)
}

/// The command's process group.
struct ProcessGroup(Option<Pid>);

impl ProcessGroup {
    fn from_child(child: &Child) -> Self {
        Self(child.id().and_then(|pid| i32::try_from(pid).ok()).map(Pid::from_raw))
    }

    fn signal(&self, signal: Signal) {
        if let Some(group) = self.0 {
            let _ = killpg(group, signal);
        }
    }

    /// Waits until all processes in the group have exited. Sends SIGKILL once `kill_at` has passed.
    async fn wait_or_kill(&self, kill_at: Instant) {
        let Some(group) = self.0 else { return };
        // Give up after `REAP_TIMEOUT`: unreaped zombies stay in the group but are harmless.
        while killpg(group, None).is_ok() && Instant::now() < kill_at + REAP_TIMEOUT {
            if Instant::now() >= kill_at {
                self.signal(Signal::SIGKILL);
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}
