//! Watches keys without missing or repeating an event.
//!
//! A watch is a sequence of long polls. Each poll requests the events from `waitIndex` on, so the server's event history
//! supplies any changes made between polls or during an outage.
//!
//! The history is finite. On a busy store, an idle watch's index would become too old, and the next reconnect would
//! fail. The client therefore replaces an idle poll periodically with a poll at a higher index:
//!
//! - Muster ends the idle poll itself and reports the index to continue from. The next poll reuses the connection.
//! - etcd keeps the poll open. The client opens a second connection and continues from the index in the
//!   old poll's response headers. This skips no event: the server sends older matching events right after the headers,
//!   and none arrived for [`POLL_RENEWAL_INTERVAL`]. The old poll is closed only after the new poll is accepted, which
//!   proves that the server and the network were still working.

use muster_base::util::backoff::{Backoff, jitter};
use std::collections::VecDeque;
use std::pin::Pin;
use std::time::Duration;

use futures_util::future::BoxFuture;
use reqwest::{Method, Response};
use tokio::time::{Instant, sleep};
use url::Url;

use crate::Client;
use crate::error::{ClientError, EVENT_INDEX_CLEARED, EtcdError, FailureKind};
use crate::options::GetOptions;
use crate::request::{EndpointRequest, HttpReply, RequestFailure, parse_numeric_header};
use crate::response::WatchEvent;

/// Idle time after which a watch replaces its long-poll request with a new one. It is below 60 s, because many proxies
/// close connections that are idle for that long.
pub(crate) const POLL_RENEWAL_INTERVAL: Duration = Duration::from_secs(50);
/// Value of the `action` field in the placeholder event that a Muster server sends when a watch request times out
/// without a change.
const IDLE_TIMEOUT_EVENT_ACTION: &str = "idle";
/// Time for which a long poll must stay open before the retry backoff is reset.
const BACKOFF_RESET_DELAY: Duration = Duration::from_secs(1);
/// The backoff reaches this delay after some seconds without any endpoint.
const LONG_OUTAGE_DELAY: Duration = Duration::from_secs(2);

/// The v2 implementation of [`crate::KeyWatch`].
pub(crate) struct LongPollWatch {
    spec: WatchSpec,
    position: WatchPosition,
    /// Long-poll request that [`LongPollWatch::start`] opened and whose response body has not been read yet.
    accepted_poll: Option<AcceptedLongPoll>,
    /// Poll in progress, stored here to make [`LongPollWatch::next`] cancel-safe.
    pending_poll: Option<BoxFuture<'static, PollResult>>,
    /// Events received but not yet returned to the caller.
    buffered_events: VecDeque<WatchEvent>,
}

type PollResult = (WatchPosition, Result<VecDeque<WatchEvent>, ClientError>);

#[derive(Clone)]
struct WatchSpec {
    client: Client,
    key: String,
    recursive: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct WatchPosition {
    /// Store index up to which the watch has reported all matching events.
    after_index: Option<u64>,
    /// Id of the cluster being watched, used to detect that the cluster was replaced. `None` until a server has reported
    /// its cluster id.
    cluster_id: Option<String>,
}

impl LongPollWatch {
    pub(crate) fn new(client: Client, key: &str, recursive: bool, after: Option<u64>) -> Self {
        let spec = WatchSpec { client, key: key.into(), recursive };
        Self {
            spec,
            position: WatchPosition { after_index: after, cluster_id: None },
            accepted_poll: None,
            pending_poll: None,
            buffered_events: VecDeque::new(),
        }
    }

    pub(crate) async fn start(&mut self) -> Result<(), ClientError> {
        let endpoints = self.spec.client.endpoints.clone();
        let mut attempts = Vec::new();
        for position in endpoints.failover_order() {
            let endpoint = endpoints.url(position);
            match self
                .spec
                .open_poll(self.position.after_index, &mut self.position.cluster_id, position)
                .await
            {
                Ok(poll) => {
                    endpoints.record_success(position);
                    self.position.after_index = self.position.after_index.or(Some(poll.accepted_at_index));
                    self.accepted_poll = Some(poll);
                    return Ok(());
                }
                Err(PollError::Fatal(error)) => return Err(error),
                Err(PollError::Transient(failure)) => {
                    endpoints.record_failure(position);
                    attempts.push(failure.into_attempt(endpoint));
                }
            }
        }
        Err(ClientError::Unavailable { attempts })
    }

    pub(crate) async fn next(&mut self) -> Result<WatchEvent, ClientError> {
        loop {
            if let Some(event) = self.buffered_events.pop_front() {
                self.position.after_index = self.position.after_index.max(Some(event.node.modified_index));
                if event.action == IDLE_TIMEOUT_EVENT_ACTION {
                    continue;
                }
                return Ok(event);
            }
            self.buffered_events = self.poll().await?;
        }
    }

    /// Waits for at least one event.
    async fn poll(&mut self) -> Result<VecDeque<WatchEvent>, ClientError> {
        let (spec, watch_position, accepted_poll) = (&self.spec, &self.position, &mut self.accepted_poll);
        let pending = self.pending_poll.get_or_insert_with(|| {
            Box::pin(next_events(spec.clone(), watch_position.clone(), accepted_poll.take()))
        });
        let (watch_position, outcome) = Pin::new(pending).await;
        (self.pending_poll, self.position) = (None, watch_position);
        outcome
    }

    pub(crate) fn index(&self) -> Option<u64> {
        self.position.after_index
    }
}

enum PollError {
    /// A temporary failure. The watch can continue at another endpoint without losing events.
    Transient(RequestFailure),
    /// The server rejected the watch or does not implement the API.
    Fatal(ClientError),
}

impl From<RequestFailure> for PollError {
    fn from(failure: RequestFailure) -> Self {
        Self::Transient(failure)
    }
}

impl From<ClientError> for PollError {
    fn from(error: ClientError) -> Self {
        match error {
            ClientError::Unavailable { .. } | ClientError::UnknownOutcome { .. } => {
                Self::Transient(RequestFailure {
                    text: error.to_string(),
                    may_be_applied: false,
                    kind: FailureKind::Other,
                })
            }
            ClientError::Api(_)
            | ClientError::HistoryCleared { .. }
            | ClientError::Malformed { .. }
            | ClientError::Http { .. }
            | ClientError::AccessDenied { .. }
            | ClientError::CredentialsUnreadable { .. }
            | ClientError::Setup { .. } => Self::Fatal(error),
        }
    }
}

/// Polls the endpoints in turn until one returns events or a fatal error.
async fn next_events(
    spec: WatchSpec,
    mut watch_position: WatchPosition,
    mut accepted_poll: Option<AcceptedLongPoll>,
) -> PollResult {
    let endpoints = &spec.client.endpoints;
    let mut backoff = Backoff::default();
    let mut position =
        accepted_poll.as_ref().map_or_else(|| endpoints.preferred_index(), |poll| poll.endpoint_index);
    let mut failed_in_a_row = 0;
    loop {
        let since = Instant::now();
        match spec.poll(&mut watch_position, position, accepted_poll.take()).await {
            Ok(events) => return (watch_position, Ok(events)),
            Err(PollError::Fatal(error)) => return (watch_position, Err(error)),
            Err(PollError::Transient(failure)) => {
                tracing::debug!(
                    key = spec.key, endpoint = %endpoints.url(position), after_index = watch_position.after_index,
                    error = %failure.text,
                    "watch interrupted; trying the next endpoint"
                );
                if since.elapsed() >= BACKOFF_RESET_DELAY {
                    backoff.reset();
                    failed_in_a_row = 0;
                }
                failed_in_a_row += 1;
                // Back off only after every endpoint has been tried.
                if failed_in_a_row % endpoints.len() == 0 {
                    let delay = backoff.next_delay();
                    sleep(delay).await;
                    // After a long outage, all clients return at once. Their TTL refreshes get the first handshakes.
                    while delay >= LONG_OUTAGE_DELAY && endpoints.is_outage_observed() {
                        sleep(jitter(delay)).await;
                    }
                }
                position = (position + 1) % endpoints.len();
            }
        }
    }
}

/// A watch request whose response headers have arrived. The events will follow in the response body.
struct AcceptedLongPoll {
    response: Response,
    /// Index, in the client's endpoint list, of the server that handles this request.
    endpoint_index: usize,
    /// Store index at the time when the server accepted the long poll.
    accepted_at_index: u64,
}

impl WatchSpec {
    /// Long-polls one endpoint until it returns events or fails. A request that stays idle is periodically replaced with
    /// one that starts at a newer store index. That index is saved in `watch_position`.
    async fn poll(
        &self,
        watch_position: &mut WatchPosition,
        position: usize,
        accepted_poll: Option<AcceptedLongPoll>,
    ) -> Result<VecDeque<WatchEvent>, PollError> {
        let endpoint = self.client.endpoints.url(position);
        let mut failures = self.client.endpoints.subscribe_to_failures(position);
        let mut after = match watch_position.after_index {
            Some(after) => after,
            None => self.current_index().await?,
        };
        watch_position.after_index = Some(after);
        let mut poll = match accepted_poll {
            Some(poll) => poll,
            None => self.open_poll(Some(after), &mut watch_position.cluster_id, position).await?,
        };
        let interval = self.client.poll_renewal_interval;
        loop {
            let accepted_at = poll.accepted_at_index;
            let mut events = Box::pin(read_events(poll.response, endpoint));
            poll = loop {
                tokio::select! {
                    outcome = &mut events => return outcome,
                    // Another request to this endpoint failed, so end the poll: it may never deliver an event.
                    _ = failures.changed() => return Err(RequestFailure::long_poll_ended().into()),
                    () = sleep(poll_renewal_delay(interval)) => {}
                }
                let next_index = after.max(accepted_at);
                let renewed = tokio::select! {
                    biased;
                    outcome = &mut events => return outcome,
                    renewed = self.open_poll(Some(next_index), &mut watch_position.cluster_id, position) => renewed,
                };
                match renewed {
                    Ok(renewed) => {
                        after = next_index;
                        watch_position.after_index = Some(after);
                        break renewed;
                    }
                    // The history no longer reaches back to `next_index`, so keep the old poll.
                    Err(PollError::Fatal(ClientError::HistoryCleared { .. })) => {}
                    Err(error) => return Err(error),
                }
            };
        }
    }

    /// Returns the current store index, using a linearizable read.
    async fn current_index(&self) -> Result<u64, PollError> {
        match self.client.get(&self.key, &GetOptions::linearizable()).await {
            Ok(response) => Ok(response.index),
            Err(error) => match error.etcd_error() {
                Some(api) if error.is_not_found() => Ok(api.index),
                _ => Err(error.into()),
            },
        }
    }

    /// Opens a long poll for the events after index `after`, or for future events if `None`. Returns once the headers
    /// arrive.
    async fn open_poll(
        &self,
        after: Option<u64>,
        cluster: &mut Option<String>,
        position: usize,
    ) -> Result<AcceptedLongPoll, PollError> {
        let endpoint = self.client.endpoints.url(position);
        let wait_index = after.map_or(0, |after| after.saturating_add(1));
        // The `burst` parameter asks Muster to return all available events in one response. etcd ignores both `burst`
        // and `idleTimeout`.
        let idle_seconds = POLL_RENEWAL_INTERVAL.as_secs();
        let query = format!(
            "burst=true&idleTimeout={idle_seconds}&recursive={}&wait=true&waitIndex={wait_index}",
            self.recursive
        );
        let request = EndpointRequest::for_key(Method::GET, &self.key, query, None);
        let timeout = self.client.timeout;
        let response = tokio::time::timeout(timeout, request.send(&self.client.watch_http, endpoint))
            .await
            .unwrap_or_else(|_| Err(RequestFailure::timed_out(timeout)))?;
        if !response.status().is_success() {
            let reply = HttpReply::read(response).await?;
            if reply.status >= 500 {
                return Err(reply.to_failure().into());
            }
            let (reply, _) = self.client.require_authorized(&request, reply, endpoint)?;
            return Err(reply.to_error(endpoint).into());
        }
        let accepted_at = parse_numeric_header(response.headers(), "x-etcd-index");
        let id =
            response.headers().get("x-etcd-cluster-id").and_then(|id| id.to_str().ok()).map(str::to_string);
        if let (Some(known_id), Some(id)) = (&cluster, &id)
            && known_id != id
        {
            return Err(history_cleared_error(
                format!("the cluster ID changed from {known_id} to {id}"),
                accepted_at,
            ));
        }
        *cluster = id.or(cluster.take());
        // If the server's index is below `after`, the server is either lagging or has been recreated. A linearizable
        // read tells these cases apart. On a recreated store, waiting for index `after` would skip events.
        if let Some(after) = after
            && accepted_at < after
            && self.current_index().await? < after
        {
            return Err(history_cleared_error(
                format!("the store's index went back from {after} to {accepted_at}"),
                accepted_at,
            ));
        }
        Ok(AcceptedLongPoll { response, endpoint_index: position, accepted_at_index: accepted_at })
    }
}

/// Returns the idle time after which the client replaces a long-poll request. A Muster server ends an idle request
/// itself after `interval`. The client waits a random amount longer, so that the server acts first.
fn poll_renewal_delay(interval: Duration) -> Duration {
    interval + jitter(interval / 8)
}

/// Builds etcd's "history cleared" error on the client side. It is used when the client itself detects lost events, for
/// example because the cluster was replaced.
fn history_cleared_error(cause: String, index: u64) -> PollError {
    let message = "The event in requested index is outdated and cleared".into();
    PollError::Fatal(ClientError::HistoryCleared {
        refusal: EtcdError { code: EVENT_INDEX_CLEARED, message, cause, index },
    })
}

async fn read_events(response: Response, endpoint: &Url) -> Result<VecDeque<WatchEvent>, PollError> {
    let index = parse_numeric_header(response.headers(), "x-etcd-index");
    let reply = HttpReply::read(response).await?;
    let events = reply.parse_json_stream::<WatchEvent>(endpoint)?;
    if events.is_empty() {
        // A restore ends polls with an empty body.
        return Err(RequestFailure::long_poll_ended().into());
    }
    Ok(events.into_iter().map(|event| WatchEvent { index, ..event }).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_idle_poll_is_replaced_before_a_proxy_closes_it() {
        let allowed = POLL_RENEWAL_INTERVAL..Duration::from_secs(60);
        assert!((0..100).all(|_| allowed.contains(&poll_renewal_delay(POLL_RENEWAL_INTERVAL))));
    }
}
