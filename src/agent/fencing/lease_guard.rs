//! The lease guard: a service that stops `OnPartition=stop` units when this machine loses contact with the store. See
//! [`model::options::partition`] for the protocol.
//!
//! The guard refreshes a key and pings systemd's watchdog. If the key is gone or the refreshes keep failing, it exits
//! and systemd stops the units that are bound to it.

use std::time::Duration;

use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use muster_base::clock::wall_time;
use muster_base::ids::MachineId;
use muster_base::util::backoff::Backoff;
use muster_client::{Client, ClientError, PutOptions};
use muster_model as model;
use muster_model::options::partition::{LEASE_REFRESH_INTERVAL, LEASE_TTL, WATCHDOG_TIMEOUT};
use muster_systemd::notify;

const REFRESH_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for creating the lease key, which takes five requests with the v3 API. It leaves time for the first refresh.
const CREATE_TIMEOUT: Duration = WATCHDOG_TIMEOUT.saturating_sub(REFRESH_TIMEOUT);
/// Timeout of a lease refresh at a single store endpoint. It is shorter than `REFRESH_TIMEOUT`, so that the client
/// switches to another endpoint before the whole refresh is cancelled.
const PER_ENDPOINT_TIMEOUT: Duration = REFRESH_TIMEOUT.saturating_sub(Duration::from_millis(100));

/// Maximum delay before a failed lease refresh is retried. The delay is short, because units are stopped if no refresh
/// succeeds within `WATCHDOG_TIMEOUT`.
const MAX_RETRY_DELAY: Duration = Duration::from_millis(250);

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum LeaseGuardError {
    #[error(
        "cannot renew the lease in the store within {}s; stopping OnPartition=stop units, because other machines may \
         start them soon",
        WATCHDOG_TIMEOUT.as_secs()
    )]
    TimedOut,
    #[error(
        "the lease is no longer in the store; stopping OnPartition=stop units, because other machines may start them \
         soon"
    )]
    LeaseLost,
}

/// Keeps refreshing this machine's lease key until `stop` is cancelled. Waits without a timeout for the first successful
/// write, and then calls [`notify::ready`].
///
/// # Errors
/// Fails if a later refresh does not succeed in time, or finds the key missing.
pub async fn run(
    client: &Client,
    me: &MachineId,
    boot_id: &str,
    stop: CancellationToken,
) -> Result<(), LeaseGuardError> {
    let client = &client.clone().with_attempt_timeout(PER_ENDPOINT_TIMEOUT);
    let mut confirmed: Option<Instant> = None;
    let mut backoff = Backoff::for_ttl_refresh(WATCHDOG_TIMEOUT);
    loop {
        let sent = Instant::now();
        let deadline = confirmed.map(|confirmed| confirmed + WATCHDOG_TIMEOUT);
        let refreshed = async {
            let time_left = deadline.map_or(CREATE_TIMEOUT, |deadline| {
                REFRESH_TIMEOUT.min(deadline.saturating_duration_since(sent))
            });
            timeout(time_left, refresh_key(client, me, boot_id, confirmed.is_some())).await
        };
        let Some(refreshed) = stop.run_until_cancelled(refreshed).await else { break };
        let next = match refreshed {
            Ok(Ok(())) => {
                if confirmed.replace(sent).is_none() {
                    tracing::info!("lease guard is active; units with OnPartition=stop can start");
                    notify::ready();
                }
                notify::ping_watchdog();
                backoff = Backoff::with_max_delay(MAX_RETRY_DELAY);
                sent + LEASE_REFRESH_INTERVAL
            }
            // The scheduler counts the stop deadline from the key's removal, even if the store removed it early.
            Ok(Err(error)) if confirmed.is_some() && error.is_not_found() => {
                return Err(LeaseGuardError::LeaseLost);
            }
            Ok(Err(_)) | Err(_) => Instant::now() + backoff.next_delay(),
        };
        if confirmed.is_some_and(|confirmed| confirmed.elapsed() >= WATCHDOG_TIMEOUT) {
            return Err(LeaseGuardError::TimedOut);
        }
        if stop.run_until_cancelled(sleep_until(next)).await.is_none() {
            break;
        }
    }
    notify::stopping();
    Ok(())
}

/// Creates this machine's lease key on the first call, and refreshes it afterwards. Fails if the key has expired,
/// because the scheduler is then already preparing to move this machine's units.
async fn refresh_key(
    client: &Client,
    me: &MachineId,
    boot_id: &str,
    key_created: bool,
) -> Result<(), ClientError> {
    let value = serde_json::json!({ "boot_id": boot_id, "since": format!("{:.0}", wall_time()) }).to_string();
    let put = PutOptions {
        value: (!key_created).then_some(value),
        ttl: Some(LEASE_TTL.as_secs()),
        refresh: key_created,
        prev_exist: key_created.then_some(true),
        ..PutOptions::default()
    };
    client.put(&model::lease_guard_key(me), &put).await.map(drop)
}

#[cfg(test)]
mod tests {
    use muster_config::{ClientFragment, ClientSettings};

    use super::*;

    #[tokio::test]
    async fn a_starting_guard_leaves_a_member_that_does_not_respond() {
        let listen = async || tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (frozen, other) = (listen().await, listen().await);
        let urls = [&frozen, &other].map(|listener| format!("http://{}", listener.local_addr().unwrap()));
        let fragment = ClientFragment { endpoints: Some(urls.into()), ..ClientFragment::default() };
        let client = Client::new(&ClientSettings::try_from(fragment).unwrap()).unwrap();
        let machine: MachineId = "m1".parse().unwrap();
        tokio::select! {
            ended = run(&client, &machine, "boot", CancellationToken::new()) => panic!("{ended:?}"),
            accepted = timeout(20 * REFRESH_TIMEOUT, other.accept()) => assert!(accepted.is_ok()),
        }
    }
}
