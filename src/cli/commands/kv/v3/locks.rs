//! `lock` and `elect`. They use the key layout of etcd's client library, so they share locks with its users.
//!
//! Each contender creates the key `NAME/LEASE`, attached to its lease. The key with the lowest create revision wins.

use std::pin::pin;

use tokio::time::Instant;

use muster_client::{V3ClientError, V3Watch};
use muster_daemon::signals::ShutdownSignals;
use muster_proto::{
    Bytes, LeaseGrantRequest, LeaseRevokeRequest, PutRequest, RangeRequest, RangeResponse, SortOrder,
    SortTarget, V3Error, WatchCreateRequest, WatchFilter, WatchResponse,
};

use super::arguments::V3CommandArgs;
use super::context::{V3Context, header_revision};
use super::keys::{prefix_range, print_range};
use super::leases::renew_until_lost;
use super::lock_command::{
    DEFAULT_TTL_SECONDS, SESSION_EXPIRED_MESSAGE, lock_ttl, run_guarded, run_unguarded,
};
use super::output::bad_arguments;
use crate::Failure;

pub(super) async fn lock(args: &V3CommandArgs, context: &V3Context) -> Result<(), Failure> {
    args.require_operands(1.., "lock takes a lock name argument and an optional command to execute")?;
    let command = (&args.operands[1..], args.is_flag_enabled("inside"));
    acquire_and_hold_lock(context, &args.operand(0), Bytes::new(), lock_ttl(args), command).await
}

pub(super) async fn elect(args: &V3CommandArgs, context: &V3Context) -> Result<(), Failure> {
    args.require_operands(1..=2, "elect takes one election name argument and an optional proposal argument")?;
    let name = args.operand(0);
    match (args.operands.get(1), args.is_flag_enabled("listen")) {
        (None, false) => Err(bad_arguments("no proposal argument but -l not set")),
        (Some(_), true) => Err(bad_arguments("proposal given but -l is set")),
        (Some(proposal), false) => {
            acquire_and_hold_lock(context, &name, proposal.clone(), DEFAULT_TTL_SECONDS, (&[], false)).await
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
    (command, is_guarded): (&[Bytes], bool),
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
        if is_guarded && !command.is_empty() {
            return Box::pin(run_guarded(context, command, (&lease, &held), &mut signals)).await;
        }
        if !command.is_empty() {
            return Box::pin(run_unguarded(context, command, (&lease, &held), &mut signals)).await;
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
