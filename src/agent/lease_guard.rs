//! The lease guard, which `OnPartition=stop` units are bound to. See [`model::guard`] for the protocol.
//!
//! It refreshes a key and pings systemd's watchdog. If the refreshes keep failing, it exits and systemd stops the bound
//! units.

use std::time::Duration;

use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use crate::client::{Client, ClientError, PutOptions};
use crate::clock::wall_time;
use crate::ids::MachineId;
use crate::model;
use crate::model::partition::{LEASE_TTL, REFRESH_INTERVAL, WATCHDOG_TIMEOUT};
use crate::systemd::notify;

const REFRESH_TIMEOUT: Duration = Duration::from_secs(3);

const RETRY_DELAY: Duration = Duration::from_millis(250);

/// The store has not confirmed the key for too long.
#[derive(Debug, thiserror::Error)]
#[error(
    "the store has not answered for {} s: units that must not run twice are stopped here, because others may start them soon",
    WATCHDOG_TIMEOUT.as_secs()
)]
pub struct LeaseGuardExpired;

/// Refreshes the guard key until `stop`. Calls [`notify::ready`] after the first successful write, for which there is no
/// timeout.
///
/// # Errors
/// A later refresh did not succeed in time.
pub async fn run(
    client: &Client,
    me: &MachineId,
    boot_id: &str,
    stop: CancellationToken,
) -> Result<(), LeaseGuardExpired> {
    let mut confirmed: Option<Instant> = None;
    loop {
        let sent = Instant::now();
        let limit = confirmed.map(|confirmed| confirmed + WATCHDOG_TIMEOUT);
        let refreshed = async {
            let patience = limit
                .map_or(REFRESH_TIMEOUT, |limit| REFRESH_TIMEOUT.min(limit.saturating_duration_since(sent)));
            timeout(patience, refresh(client, me, boot_id, confirmed.is_some())).await.ok()?.ok()
        };
        let Some(refreshed) = stop.run_until_cancelled(refreshed).await else { break };
        let next = match refreshed {
            Some(()) => {
                if confirmed.replace(sent).is_none() {
                    tracing::info!("lease guard is active; OnPartition=stop units can start");
                    notify::ready();
                }
                notify::watchdog();
                sent + REFRESH_INTERVAL
            }
            None => Instant::now() + RETRY_DELAY,
        };
        if confirmed.is_some_and(|confirmed| confirmed.elapsed() >= WATCHDOG_TIMEOUT) {
            return Err(LeaseGuardExpired);
        }
        if stop.run_until_cancelled(sleep_until(next)).await.is_none() {
            break;
        }
    }
    notify::stopping();
    Ok(())
}

/// Creates or refreshes the key. A guard never recreates its expired key, because the engine counts the stop timeout
/// from the expiry.
async fn refresh(client: &Client, me: &MachineId, boot_id: &str, is_ours: bool) -> Result<(), ClientError> {
    let value = serde_json::json!({ "boot_id": boot_id, "since": format!("{:.0}", wall_time()) }).to_string();
    let put = PutOptions {
        value: (!is_ours).then_some(value),
        ttl: Some(LEASE_TTL.as_secs()),
        refresh: is_ours,
        prev_exist: is_ours.then_some(true),
        ..PutOptions::default()
    };
    client.put(&model::lease_guard_key(me), &put).await.map(drop)
}
