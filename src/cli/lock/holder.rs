//! Acquires the lock, runs the command, and terminates it if the lock is lost.

use std::process::ExitStatus;
use std::time::Duration;

use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use tokio::process::{Child, Command};
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use super::{LockRequest, NOT_HELD_STATUS};
use crate::cli::failure::propagate_status;
use crate::cli::terminal::foreground::ForegroundGroup;
use crate::cli::terminal::signals::ShutdownSignals;
use crate::cli::terminal::this_machine;
use crate::cli::{Context, Failure, block_on, logging};
use crate::client::Client;
use crate::clock::wall_time;
use crate::model::RecordTime;
use crate::session::queue::{LockQueueEntry, LockTicket};
use crate::session::{LockLoss, LockSession, LockSessionError};
use crate::systemd::notify;

const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Time to wait for killed processes to disappear.
const REAP_TIMEOUT: Duration = Duration::from_millis(500);

/// Time the store gets to respond even if `--wait` is shorter.
const MIN_STORE_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout for releasing the lock. An unreleased lock expires with its TTL.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) fn run(wanted: LockRequest, context: &Context) -> Result<(), Failure> {
    let client = Client::new(&context.client_settings()?).map_err(Failure::new)?;
    logging::init()?;
    block_on(acquire_and_run(&wanted, client))
}

async fn acquire_and_run(wanted: &LockRequest, client: Client) -> Result<(), Failure> {
    let mut ending = ShutdownSignals::with_terminal_signals()?;
    let ttl = wanted.options.ttl.as_secs();
    let ticket = new_ticket(wanted.slots, wanted.value.clone())?;
    let mut said = String::new();
    let waits = |holders: &[LockQueueEntry]| {
        let names: Vec<String> = holders
            .iter()
            .map(|place| format!("{} (pid {})", place.ticket.hostname, place.ticket.pid))
            .collect();
        let names = names.join(", ");
        if said != names {
            errln!("muster: waiting for {names}");
            said = names;
        }
    };
    let late = || to_failure(LockSessionError::Timeout);
    // `--wait` also limits the wait for the store, but not below `MIN_STORE_TIMEOUT`.
    let began = Instant::now();
    let until = wanted.options.wait.map(|wait| began + wait);
    let patience = async || match until {
        Some(until) => sleep_until(until.max(began + MIN_STORE_TIMEOUT)).await,
        None => std::future::pending().await,
    };
    let mut joining = std::pin::pin!(LockSession::enqueue(client, &wanted.name, ticket, ttl));
    let joined = tokio::select! {
        joined = &mut joining => Some(joined),
        () = patience() => None,
        _ = ending.recv() => None,
    };
    let Some(joined) = joined else {
        // The ticket may already be queued. Remove it, or it would block other waiters.
        if let Ok(Ok(session)) = timeout(RELEASE_TIMEOUT, joining).await {
            let _ = timeout(RELEASE_TIMEOUT, session.release()).await;
        }
        return Err(late());
    };
    let mut session = joined.map_err(to_failure)?;
    let taken = tokio::select! {
        taken = session.acquire(until, waits) => taken,
        () = patience() => Err(LockSessionError::Timeout),
        _ = ending.recv() => Err(LockSessionError::Timeout),
    };
    let token = match taken {
        Ok(token) => token,
        Err(error) => {
            let _ = timeout(RELEASE_TIMEOUT, session.release()).await;
            return Err(to_failure(error));
        }
    };
    notify::ready();
    let ended = match run_while_held(wanted, token, &mut session, &mut ending).await {
        Ok(None) => {
            return Err(Failure::with_code(NOT_HELD_STATUS, "the lock was lost, and the command ended"));
        }
        Ok(Some(status)) => propagate_status(status),
        Err(failure) => Err(failure),
    };
    if timeout(RELEASE_TIMEOUT, session.release()).await.is_err() {
        errln!("muster: the store does not answer: others get the lock when it has expired");
    }
    ended
}

pub(in crate::cli) fn new_ticket(slots: u32, value: Option<String>) -> Result<LockTicket, Failure> {
    Ok(LockTicket {
        machine: this_machine::or_local_id(None).ok(),
        hostname: nix::unistd::gethostname()
            .ok()
            .and_then(|name| name.into_string().ok())
            .unwrap_or_default(),
        pid: std::process::id(),
        since: RecordTime::new(wall_time()),
        slots,
        value,
        nonce: format!("{:016x}", getrandom::u64().map_err(Failure::new)?),
    })
}

fn to_failure(error: LockSessionError) -> Failure {
    Failure::with_code(
        if matches!(error, LockSessionError::Timeout) { NOT_HELD_STATUS } else { 1 },
        error.to_string(),
    )
}

/// Runs the command while the lock is held. Returns `None` if the lock was lost and the command was terminated.
async fn run_while_held(
    wanted: &LockRequest,
    token: u64,
    session: &mut LockSession,
    ending: &mut ShutdownSignals,
) -> Result<Option<ExitStatus>, Failure> {
    let words = &wanted.options.command;
    let mut command = Command::new(&words[0]);
    command.args(&words[1..]).process_group(0).kill_on_drop(true);
    command.env("MUSTER_LOCK", &wanted.name).env("MUSTER_FENCING_TOKEN", token.to_string());
    // Only this process may notify systemd.
    for own in ["NOTIFY_SOCKET", "WATCHDOG_USEC", "WATCHDOG_PID"] {
        command.env_remove(own);
    }
    let mut child = command
        .spawn()
        .map_err(|error| Failure::with_code(127, format!("cannot run {}: {error}", words[0].display())))?;
    let group = ProcessGroup::of(&child);
    // Move the command to the foreground so that it gets terminal input and Ctrl-C.
    let foreground = group.0.and_then(ForegroundGroup::give);
    let going = async {
        match &foreground {
            Some(foreground) => foreground.resume_when_stopped().await,
            None => std::future::pending().await,
        }
    };
    let mut status = None;
    // Keep the lock until the command's leftover processes have exited too.
    let work = async {
        loop {
            tokio::select! {
                ended = child.wait() => {
                    status = Some(ended.map_err(Failure::new)?);
                    break;
                }
                _ = ending.recv() => group.signal(Signal::SIGTERM),
            }
        }
        group.signal(Signal::SIGTERM);
        group.wait_or_kill(Instant::now() + wanted.options.ttl / 3).await;
        Ok::<(), Failure>(())
    };
    let loss = tokio::select! {
        done = work => {
            done?;
            return Ok(status);
        }
        loss = session.keep_alive(notify::watchdog) => loss,
        never = going => match never {},
    };
    // From here on, systemd's stop timeout applies.
    notify::stopping();
    errln!("muster: the lock may be lost: ending the command");
    group.signal(Signal::SIGTERM);
    // Kill the command a third of the TTL before the lock can expire, or at once if it is already lost.
    let last = match loss {
        LockLoss::MayExpire => session.safe_until() - wanted.options.ttl / 3,
        LockLoss::Lost => Instant::now(),
    };
    // Reap the child concurrently: a zombie would keep the process group alive.
    let _ = tokio::join!(timeout_at(last + REAP_TIMEOUT, child.wait()), group.wait_or_kill(last));
    Ok(None)
}

/// The command's process group.
struct ProcessGroup(Option<Pid>);

impl ProcessGroup {
    fn of(child: &Child) -> Self {
        Self(child.id().and_then(|pid| i32::try_from(pid).ok()).map(Pid::from_raw))
    }

    fn signal(&self, signal: Signal) {
        if let Some(group) = self.0 {
            let _ = killpg(group, signal);
        }
    }

    /// Waits until the group is empty. Sends SIGKILL from `last` on.
    async fn wait_or_kill(&self, last: Instant) {
        let Some(group) = self.0 else { return };
        // Give up after `REAP_TIMEOUT`: unreaped zombies stay in the group but are harmless.
        while killpg(group, None).is_ok() && Instant::now() < last + REAP_TIMEOUT {
            if Instant::now() >= last {
                self.signal(Signal::SIGKILL);
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}
