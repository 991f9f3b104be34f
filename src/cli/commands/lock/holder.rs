//! Waits for the lock, runs the command, and releases the lock.

use std::time::Duration;

use tokio::time::{Instant, sleep_until, timeout};

use muster_base::clock::wall_time;
use muster_client::Client;
use muster_daemon::logging;
use muster_daemon::signals::ShutdownSignals;
use muster_lock::queue::{LockQueueEntry, LockTicket};
use muster_lock::{LockSession, LockSessionError, LockedCommand};
use muster_model::RecordTime;
use muster_setup::remote::access::RequiredAccess;
use muster_systemd::notify;

use super::{LOCK_NOT_HELD_EXIT_STATUS, LockRequest};
use crate::failure::propagate_exit_status;
use crate::terminal::say::print_notice;
use crate::terminal::this_machine;
use crate::{Context, Failure, block_on};

/// Minimum time to wait for a response from the store, even if `--wait` is shorter.
const MIN_STORE_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout for releasing the lock. An unreleased lock expires with its TTL.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) fn run(request: LockRequest, context: &Context) -> Result<(), Failure> {
    let client = Client::new(
        &context.client_settings_for(RequiredAccess::Write(&muster_model::lock_dir(&request.name)))?,
    )?;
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
    let command = LockedCommand {
        variables: [
            ("MUSTER_LOCK", (&request.name).into()),
            ("MUSTER_FENCING_TOKEN", token.to_string().into()),
        ],
        argv: &request.options.command,
        notice: print_notice,
    };
    let outcome = command.run(&mut session, &mut signals).await.transpose().ok_or_else(|| {
        Failure::with_code(LOCK_NOT_HELD_EXIT_STATUS, "the lock was lost; the command was terminated")
    })?;
    release_lock(session).await;
    propagate_exit_status(outcome?)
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
