//! `lock` and `elect`. They use the key layout of etcd's client library, so they share locks with its users.
//!
//! Each contender creates the key `NAME/LEASE`, attached to its lease. The key with the lowest create revision wins.

use std::pin::pin;
use std::time::Duration;

use nix::sys::signal::Signal;
use nix::unistd::Pid;
use tokio::time::Instant;

use muster_client::{V3ClientError, V3Watch};
use muster_daemon::signals::ShutdownSignals;
use muster_proto::{
    Bytes, LeaseGrantRequest, LeaseRevokeRequest, PutRequest, RangeRequest, RangeResponse, SortOrder,
    SortTarget, V3Error, WatchCreateRequest, WatchFilter, WatchResponse,
};

use super::arguments::{V3CommandArgs, bytes_to_os_string, lossy_text};
use super::context::{V3Context, header_revision};
use super::keys::{prefix_range, print_range};
use super::leases::renew_until_lost;
use super::output::bad_arguments;
use super::process_tree::ProcessTree;
use super::watch::describe_exit;
use crate::Failure;
use crate::failure::propagate_exit_status;

const DEFAULT_TTL_SECONDS: i64 = 60;
const WATCH_RETRY_DELAY: Duration = Duration::from_secs(1);
const SESSION_EXPIRED_MESSAGE: &str = "session expired";

pub(super) async fn lock(args: &V3CommandArgs, context: &V3Context) -> Result<(), Failure> {
    args.require_operands(1.., "lock takes a lock name argument and an optional command to execute")?;
    let ttl = Some(args.integer_flag_value("ttl")).filter(|ttl| *ttl > 0).unwrap_or(DEFAULT_TTL_SECONDS);
    acquire_and_hold_lock(context, &args.operand(0), Bytes::new(), ttl, &args.operands[1..]).await
}

pub(super) async fn elect(args: &V3CommandArgs, context: &V3Context) -> Result<(), Failure> {
    args.require_operands(1..=2, "elect takes one election name argument and an optional proposal argument")?;
    let name = args.operand(0);
    match (args.operands.get(1), args.is_flag_enabled("listen")) {
        (None, false) => Err(bad_arguments("no proposal argument but -l not set")),
        (Some(_), true) => Err(bad_arguments("proposal given but -l is set")),
        (Some(proposal), false) => {
            acquire_and_hold_lock(context, &name, proposal.clone(), DEFAULT_TTL_SECONDS, &[]).await
        }
        (None, true) => {
            let mut signals = ShutdownSignals::listen()?;
            tokio::select! {
                outcome = observe_election(context, &name) => outcome,
                _ = signals.recv() => Ok(()),
            }
        }
    }
}

/// Waits for the lock, holds it while `command` runs or until a signal arrives, and releases it.
async fn acquire_and_hold_lock(
    context: &V3Context,
    name: &[u8],
    value: Bytes,
    ttl: i64,
    command: &[Bytes],
) -> Result<(), Failure> {
    let (mut signals, sent_at) = (ShutdownSignals::listen()?, Instant::now());
    let lease = context.call(LeaseGrantRequest { ttl, id: 0 }).await?;
    let mut lost = pin!(async {
        let outcome = renew_until_lost(context, lease.id, sent_at, lease.ttl, |_| Ok(())).await;
        outcome.err().unwrap_or_else(|| Failure::new(SESSION_EXPIRED_MESSAGE))
    });
    let key = Bytes::from([name, format!("/{:x}", lease.id).as_bytes()].concat());
    let put = PutRequest { key, value, lease: lease.id, ..PutRequest::default() };
    let hold = async {
        let held = tokio::select! {
            held = Box::pin(acquire_lock(context, name, put)) => held?,
            failure = &mut lost => return Err(failure),
            _ = signals.recv() => return Err(Failure::new("context canceled")),
        };
        if !command.is_empty() {
            let stop_time = Duration::from_secs(lease.ttl.unsigned_abs()) / 3;
            return run_command(context, command, &held, stop_time, &mut signals, &mut lost).await;
        }
        print_range(context.printer, &held)?;
        tokio::select! {
            failure = &mut lost => Err(failure),
            _ = signals.recv() => Ok(()),
        }
    };
    let outcome = hold.await;
    // Revoking the lease deletes the key.
    match context.client.call_idempotent(LeaseRevokeRequest { id: lease.id }).await {
        Err(error) if !error.is(&V3Error::LeaseNotFound) => {
            outcome.and_then(|()| Err(context.to_failure(&error)))
        }
        _ => outcome,
    }
}

/// Returns a request that reads the oldest (`Ascend`) or newest (`Descend`) key in the queue of the lock `name`.
fn lock_queue_key_request(name: &[u8], order: SortOrder) -> RangeRequest {
    let (key, range_end) = prefix_range(&[name, b"/"].concat());
    let (sort_order, sort_target) = (order.into(), SortTarget::Create.into());
    RangeRequest { key, range_end, limit: 1, sort_order, sort_target, ..RangeRequest::default() }
}

/// Writes this client's key into the queue of the lock `name`, and waits until all older keys are gone. Returns a range
/// response that contains this client's key.
async fn acquire_lock(context: &V3Context, name: &[u8], put: PutRequest) -> Result<RangeResponse, Failure> {
    let own_key = RangeRequest { key: put.key.clone(), ..RangeRequest::default() };
    // Retrying the put is safe: the key keeps its create revision, and therefore its place in the queue.
    context.client.call_idempotent(put).await.map_err(|error| context.to_failure(&error))?;
    loop {
        let own = context.call(own_key.clone()).await?;
        let created = own.kvs.first().ok_or_else(|| Failure::new(SESSION_EXPIRED_MESSAGE))?.create_revision;
        let at = header_revision(&own.header);
        let earlier = RangeRequest {
            max_create_revision: created - 1,
            revision: at,
            ..lock_queue_key_request(name, SortOrder::Descend)
        };
        let earlier = match context.client.call(earlier).await {
            Err(error) if error.is(&V3Error::Compacted) => continue,
            outcome => outcome.map_err(|error| context.to_failure(&error))?,
        };
        let Some(previous) = earlier.kvs.into_iter().next() else { return Ok(own) };
        let filters = vec![WatchFilter::NoPut.into()];
        let request =
            WatchCreateRequest { key: previous.key, start_revision: at, filters, ..Default::default() };
        next_change(&mut context.client.watch(request), context).await?;
    }
}

/// Waits for the watch's next response, retrying while the store is unavailable. Returns `None` if the watched revision
/// has been compacted.
async fn next_change(watch: &mut V3Watch, context: &V3Context) -> Result<Option<WatchResponse>, Failure> {
    loop {
        match watch.next().await {
            Ok(response) => return Ok(Some(response)),
            Err(V3ClientError::WatchCompacted { .. }) => return Ok(None),
            Err(error) if error.is_unavailable() => {}
            Err(error) => return Err(context.to_failure(&error)),
        }
    }
}

/// Waits until `key` no longer exists. Retries after any error, because the lease decides while the key is unreadable.
async fn wait_for_deletion(context: &V3Context, key: &Bytes) {
    loop {
        if let Ok(current) =
            context.client.call(RangeRequest { key: key.clone(), ..Default::default() }).await
        {
            if current.kvs.is_empty() {
                return;
            }
            let (start_revision, filters) =
                (header_revision(&current.header), vec![WatchFilter::NoPut.into()]);
            let request =
                WatchCreateRequest { key: key.clone(), start_revision, filters, ..Default::default() };
            if context.client.watch(request).next().await.is_ok_and(|response| !response.events.is_empty()) {
                return;
            }
        }
        tokio::time::sleep(WATCH_RETRY_DELAY).await;
    }
}

/// Runs `command` to its end. Terminates and awaits all its processes if the lock is lost or this process receives SIGTERM.
/// Kills those that outlast the lock by `stop_time`.
async fn run_command(
    context: &V3Context,
    command: &[Bytes],
    held: &RangeResponse,
    stop_time: Duration,
    signals: &mut ShutdownSignals,
    mut lost: impl Future<Output = Failure> + Unpin,
) -> Result<(), Failure> {
    let key = held.kvs.first().map(|pair| pair.key.clone()).unwrap_or_default();
    let mut processes = ProcessTree::new();
    let mut child = tokio::process::Command::new(bytes_to_os_string(&command[0]))
        .args(command[1..].iter().map(|operand| bytes_to_os_string(operand)))
        .env("ETCD_LOCK_KEY", bytes_to_os_string(&key))
        .env("ETCD_LOCK_REV", header_revision(&held.header).to_string())
        .spawn()
        .map_err(|error| Failure::new(format!("cannot run {}: {error}", lossy_text(&command[0]))))?;
    let (mut failure, mut stop_signal) = (None, Signal::SIGTERM);
    // The time begins with the first poll, which follows the loss.
    let mut overdue = pin!(async { tokio::time::sleep(stop_time).await });
    let mut deleted = Box::pin(wait_for_deletion(context, &key));
    let status = loop {
        let exited = async {
            let status = child.wait().await;
            processes.wait_if_terminated().await;
            status
        };
        tokio::select! {
            status = exited => break status?,
            () = &mut deleted, if failure.is_none() => failure = Some(Failure::new(SESSION_EXPIRED_MESSAGE)),
            reason = &mut lost, if failure.is_none() => failure = Some(reason),
            () = &mut overdue, if failure.is_some() && stop_signal != Signal::SIGKILL => stop_signal = Signal::SIGKILL,
            // Do not forward SIGINT, because the terminal already sends it to the child.
            signal = signals.recv() => if signal == Signal::SIGINT { continue },
        }
        processes.terminate(child.id().and_then(|id| i32::try_from(id).ok()).map(Pid::from_raw), stop_signal);
    };
    match failure {
        Some(failure) => Err(failure),
        None if context.is_etcdctl() && !status.success() => Err(Failure::new(describe_exit(status))),
        None => propagate_exit_status(status),
    }
}

/// Prints the leader's key whenever the leader or its value changes.
async fn observe_election(context: &V3Context, name: &[u8]) -> Result<(), Failure> {
    let leader = lock_queue_key_request(name, SortOrder::Ascend);
    let mut printed = 0;
    let mut print_if_new = |response: RangeResponse| match response.kvs.first() {
        Some(pair) if pair.mod_revision != printed => {
            printed = pair.mod_revision;
            print_range(context.printer, &RangeResponse { more: false, count: 0, ..response })
        }
        _ => Ok(()),
    };
    'read: loop {
        let current = context.call(leader.clone()).await?;
        let (key, range_end, start_revision) =
            (leader.key.clone(), leader.range_end.clone(), header_revision(&current.header) + 1);
        print_if_new(current)?;
        let mut watch =
            context.client.watch(WatchCreateRequest { key, range_end, start_revision, ..Default::default() });
        while let Some(response) = next_change(&mut watch, context).await? {
            for pair in response.events.iter().filter_map(|event| event.kv.as_ref()) {
                match context
                    .client
                    .call(RangeRequest { revision: pair.mod_revision, ..leader.clone() })
                    .await
                {
                    Err(error) if error.is(&V3Error::Compacted) => continue 'read,
                    outcome => print_if_new(outcome.map_err(|error| context.to_failure(&error))?)?,
                }
            }
        }
    }
}
