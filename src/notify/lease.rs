//! Elects the sender. Every candidate polls the lease, which also tells it whether the store has a quorum.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use muster_client::{Client, ClientError, DeleteOptions, GetOptions, PutOptions};
use muster_enrollment::certificates::is_rejected_by_members;
use muster_model::records::notify::{NOTIFY_LEASE_KEY, SENDER_ALIVE_KEY, SENDER_ALIVE_TTL_SECONDS};

pub(super) const LEASE_TTL: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct LeaseState {
    /// Counted from the request, so that the holder stops before the key can expire.
    held_until: Option<Instant>,
    /// Start of the current series of requests that the store has not served.
    pub unavailable_since: Option<Instant>,
}

impl LeaseState {
    pub(crate) fn is_held(&self) -> bool {
        self.held_until.is_some_and(|until| Instant::now() < until)
    }
}

/// Acquires the lease whenever it is free and renews it. `value` must be unique to this process.
pub(super) async fn maintain(client: Client, value: String, state: watch::Sender<LeaseState>) {
    let mut announced_at: Option<Instant> = None;
    loop {
        let (started, before) = (Instant::now(), *state.borrow());
        let outcome = acquire_or_renew(&client, &value).await;
        if matches!(outcome, Ok(true)) && announced_at.is_none_or(|at| at.elapsed() >= LEASE_TTL) {
            announced_at = announce(&client).await.is_ok().then_some(started);
        }
        state.send_replace(match outcome {
            Ok(is_held) => {
                LeaseState { held_until: is_held.then_some(started + LEASE_TTL), unavailable_since: None }
            }
            // The client logs denials. A removed member must not report that the others have no quorum.
            Err(error)
                if error.is_conflict() || error.is_denied() || is_rejected_by_members(&client).await =>
            {
                LeaseState::default()
            }
            Err(_) => LeaseState { unavailable_since: before.unavailable_since.or(Some(started)), ..before },
        });
        sleep(POLL_INTERVAL).await;
    }
}

async fn acquire_or_renew(client: &Client, value: &str) -> Result<bool, ClientError> {
    let write =
        PutOptions { value: Some(value.into()), ttl: Some(LEASE_TTL.as_secs()), ..PutOptions::default() };
    let options =
        match client.get(NOTIFY_LEASE_KEY, &GetOptions::linearizable()).await.map(|response| response.node) {
            Ok(node) if node.value.as_deref() == Some(value) => {
                PutOptions { value: None, refresh: true, prev_index: Some(node.modified_index), ..write }
            }
            // A key without a TTL would block all senders for ever.
            Ok(node) if node.expiration.is_none() && !node.dir => {
                PutOptions { prev_index: Some(node.modified_index), ..write }
            }
            Ok(_) => return Ok(false),
            Err(error) if error.is_not_found() => PutOptions { prev_exist: Some(false), ..write },
            Err(error) => return Err(error),
        };
    client.put(NOTIFY_LEASE_KEY, &options).await.map(|_| true)
}

async fn announce(client: &Client) -> Result<(), ClientError> {
    let create = PutOptions { ttl: Some(SENDER_ALIVE_TTL_SECONDS), ..PutOptions::default() };
    let refresh = PutOptions { refresh: true, prev_exist: Some(true), ..create.clone() };
    match client.put(SENDER_ALIVE_KEY, &refresh).await {
        Err(error) if error.is_not_found() => client.put(SENDER_ALIVE_KEY, &create).await.map(drop),
        refreshed => refreshed.map(drop),
    }
}

pub(super) async fn release(client: &Client, value: String) {
    let options = DeleteOptions { prev_value: Some(value), ..DeleteOptions::default() };
    if let Err(error) = client.delete(NOTIFY_LEASE_KEY, &options).await {
        tracing::debug!(%error, "cannot release the sender's lease; it will expire");
    }
}
