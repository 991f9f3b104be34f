//! Runs the command of `lock`, with the protection of `muster lock`: it is ended before the lease can expire. A systemd unit
//! does that even if this process is killed.

use std::ffi::OsString;
use std::io::IsTerminal;
use std::process::ExitStatus;
use std::time::Duration;

use futures_util::future::BoxFuture;
use nix::sys::signal::Signal;
use nix::unistd::Pid;
use tokio::time::Instant;

use muster_client::V3Client;
use muster_client::grpc::NO_TIMEOUT;
use muster_daemon::signals::ShutdownSignals;
use muster_lock::{HeldLock, LockMissingError, LockedCommand, keep_alive, same_surroundings, transient_unit};
use muster_proto::{
    Bytes, LeaseGrantResponse, LeaseKeepAliveRequest, RangeRequest, RangeResponse, WatchCreateRequest,
    WatchFilter,
};
use muster_systemd::notify;

use super::arguments::{V3CommandArgs, bytes_to_os_string, lossy_text};
use super::context::{V3Context, header_revision};
use super::output::bad_arguments;
use super::process_tree::{ProcessTree, reap_orphans};
use super::watch::describe_exit;
use crate::failure::propagate_exit_status;
use crate::terminal::say::print_notice;
use crate::{Failure, block_on};

pub(super) const DEFAULT_TTL_SECONDS: i64 = 60;
const WATCH_RETRY_DELAY: Duration = Duration::from_secs(1);
pub(super) const SESSION_EXPIRED_MESSAGE: &str = "session expired";
/// The store grants no shorter lease.
const MIN_TTL_SECONDS: u64 = 2;

pub(super) fn lock_ttl(args: &V3CommandArgs) -> i64 {
    Some(args.integer_flag_value("ttl")).filter(|ttl| *ttl > 0).unwrap_or(DEFAULT_TTL_SECONDS)
}

/// If the command line is a `lock` whose command can have a transient unit, runs it again in one and returns its outcome.
/// Call this before anything prompts for a password. `is_direct` says that the store is reached without ssh, whose agent
/// a unit cannot use.
pub fn run_in_unit(
    path: &str,
    args: &V3CommandArgs,
    is_direct: impl FnOnce() -> bool,
) -> Option<Result<(), Failure>> {
    let [is_required, is_refused] = ["guarded", "unguarded"].map(|flag| args.is_flag_enabled(flag));
    if path != "lock" || args.is_flag_enabled("inside") {
        return None;
    } else if is_required && is_refused {
        return Some(Err(bad_arguments("--guarded and --unguarded exclude each other")));
    } else if is_refused || args.operands.len() < 2 {
        return is_required.then(|| Err(bad_arguments("--guarded needs a command")));
    }
    // A unit has no controlling terminal.
    let is_wanted = is_required || !std::io::stdin().is_terminal();
    let Some(settings) = same_surroundings().filter(|_| is_wanted && is_direct()) else {
        if !is_required {
            return None;
        }
        return Some(Err(Failure::new(
            "--guarded needs root on a machine of the cluster that runs systemd, outside any sandbox, and no open files \
             besides the standard streams",
        )));
    };
    Some(block_on(async {
        let ttl = Duration::from_secs(lock_ttl(args).unsigned_abs().max(MIN_TTL_SECONDS)).min(NO_TIMEOUT);
        propagate_exit_status(transient_unit::run(&args.operand_text(0), ttl, &settings, print_notice).await?)
    }))
}

/// Runs `command` inside the unit, while this process holds the key in `held`.
pub(super) async fn run_guarded(
    context: &V3Context,
    command: &[Bytes],
    (lease, held): (&LeaseGrantResponse, &RangeResponse),
    signals: &mut ShutdownSignals,
) -> Result<(), Failure> {
    let mut lock = LeasedLock::renew(context, lease, held).await?;
    notify::ready();
    let argv = Vec::from_iter(command.iter().map(|operand| bytes_to_os_string(operand)));
    let command = LockedCommand { variables: lock_variables(held), argv: &argv, notice: print_notice };
    // Without the conversion, a command that cannot be run would have another status than in etcdctl.
    match command.run(&mut lock, signals).await.map_err(Failure::new)? {
        Some(status) => propagate_status(context, status),
        None => Err(Failure::new(SESSION_EXPIRED_MESSAGE)),
    }
}

struct LeasedLock {
    client: V3Client,
    key: Bytes,
    lease: i64,
    ttl: Duration,
    refreshed_at: Instant,
}

impl LeasedLock {
    async fn renew(
        context: &V3Context,
        lease: &LeaseGrantResponse,
        held: &RangeResponse,
    ) -> Result<Self, Failure> {
        let refreshed_at = Instant::now();
        if context.call(LeaseKeepAliveRequest { id: lease.id }).await?.ttl <= 0 {
            return Err(Failure::new(SESSION_EXPIRED_MESSAGE));
        }
        Ok(Self {
            client: context.client.clone(),
            key: held.kvs.first().map(|pair| pair.key.clone()).unwrap_or_default(),
            lease: lease.id,
            ttl: Duration::from_secs(lease.ttl.unsigned_abs()).min(NO_TIMEOUT),
            refreshed_at,
        })
    }
}

impl HeldLock for LeasedLock {
    fn ttl(&self) -> Duration {
        self.ttl
    }

    fn refreshed_at(&self) -> Instant {
        self.refreshed_at
    }

    fn refresh(&mut self) -> BoxFuture<'_, Result<(), LockMissingError>> {
        Box::pin(async {
            let sent_at = Instant::now();
            match self.client.call(LeaseKeepAliveRequest { id: self.lease }).await {
                Ok(response) if response.ttl <= 0 => return Err(LockMissingError),
                Ok(_) => self.refreshed_at = sent_at,
                Err(_) => {}
            }
            Ok(())
        })
    }

    fn removal(&self) -> BoxFuture<'static, ()> {
        let (client, key) = (self.client.clone(), self.key.clone());
        Box::pin(async move { wait_for_deletion(&client, &key).await })
    }
}

/// Waits until `key` no longer exists. Retries after any error, because the lease decides while the key is unreadable.
async fn wait_for_deletion(client: &V3Client, key: &Bytes) {
    loop {
        if let Ok(current) = client.call(RangeRequest { key: key.clone(), ..Default::default() }).await {
            if current.kvs.is_empty() {
                return;
            }
            let (start_revision, filters) =
                (header_revision(&current.header), vec![WatchFilter::NoPut.into()]);
            let request =
                WatchCreateRequest { key: key.clone(), start_revision, filters, ..Default::default() };
            if client.watch(request).next().await.is_ok_and(|response| !response.events.is_empty()) {
                return;
            }
        }
        tokio::time::sleep(WATCH_RETRY_DELAY).await;
    }
}

/// Runs `command` without a systemd unit. Terminates and awaits all its processes if the lock may be lost or this process
/// receives SIGTERM.
pub(super) async fn run_unguarded(
    context: &V3Context,
    command: &[Bytes],
    (lease, held): (&LeaseGrantResponse, &RangeResponse),
    signals: &mut ShutdownSignals,
) -> Result<(), Failure> {
    let mut lock = LeasedLock::renew(context, lease, held).await?;
    let mut processes = ProcessTree::new();
    let mut child = tokio::process::Command::new(bytes_to_os_string(&command[0]))
        .args(command[1..].iter().map(|operand| bytes_to_os_string(operand)))
        .envs(lock_variables(held))
        .spawn()
        .map_err(|error| Failure::new(format!("cannot run {}: {error}", lossy_text(&command[0]))))?;
    let main = child.id().and_then(|id| i32::try_from(id).ok()).map(Pid::from_raw);
    let (mut kill_at, mut is_lost) = (None, false);
    let status = loop {
        let exited = async {
            let status = child.wait().await;
            processes.wait_if_terminated().await;
            status
        };
        let mut stop_signal = Signal::SIGTERM;
        tokio::select! {
            status = exited => break status?,
            loss = keep_alive(&mut lock, || reap_orphans(main)), if !is_lost => {
                print_notice("the lock may be lost; terminating the command");
                (kill_at, is_lost) = (Some(loss.kill_time(&lock)), true);
            }
            () = tokio::time::sleep_until(kill_at.unwrap_or_else(Instant::now)), if kill_at.is_some() => {
                (kill_at, stop_signal) = (None, Signal::SIGKILL);
            }
            // Do not forward SIGINT, because the terminal already sends it to the child.
            signal = signals.recv() => if signal == Signal::SIGINT || is_lost { continue },
        }
        processes.terminate(child.id().and(main), stop_signal);
    };
    if is_lost { Err(Failure::new(SESSION_EXPIRED_MESSAGE)) } else { propagate_status(context, status) }
}

fn lock_variables(held: &RangeResponse) -> [(&'static str, OsString); 2] {
    let key = held.kvs.first().map(|pair| bytes_to_os_string(&pair.key)).unwrap_or_default();
    [("ETCD_LOCK_KEY", key), ("ETCD_LOCK_REV", header_revision(&held.header).to_string().into())]
}

fn propagate_status(context: &V3Context, status: ExitStatus) -> Result<(), Failure> {
    if context.is_etcdctl() && !status.success() {
        return Err(Failure::new(describe_exit(status)));
    }
    propagate_exit_status(status)
}
