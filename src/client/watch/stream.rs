//! Watches keys without missing or repeating an event.
//!
//! A watch is a chain of long polls. Each poll requests the events from `waitIndex` on, so changes between polls or
//! during an outage come from the server's history.
//!
//! That history is finite. An idle watch on a busy store would fall out of it and fail at the next reconnect. An idle
//! poll is therefore replaced periodically by one with a higher index.
//!
//! The safe index is the one in the old poll's response headers, at which the server began to wait. The server sends
//! older matching events right after the headers, so a poll that stayed idle for [`POLL_RENEWAL_INTERVAL`] had none. The
//! old poll stays open until the new one is accepted, which shows that server and network were still working.

use std::collections::VecDeque;
use std::pin::Pin;
use std::time::Duration;

use futures_util::future::BoxFuture;
use reqwest::{Method, Response};
use tokio::time::{Instant, sleep};
use url::Url;

use crate::client::Client;
use crate::client::endpoints::backoff::{Backoff, jitter};
use crate::client::error::{ClientError, EVENT_INDEX_CLEARED, EtcdError};
use crate::client::options::GetOptions;
use crate::client::request::{EndpointRequest, HttpReply, RequestFailure, header_number};
use crate::client::response::WatchEvent;

/// Idle time after which a long poll is replaced.
pub const POLL_RENEWAL_INTERVAL: Duration = Duration::from_secs(60);
/// A poll that fails sooner than this does not reset the backoff.
const MIN_STABLE_DURATION: Duration = Duration::from_secs(1);

/// A watch on a key; made by [`Client::watch`].
pub struct KeyWatch {
    spec: WatchSpec,
    position: WatchPosition,
    /// Poll opened by `start` and not awaited yet.
    accepted_poll: Option<AcceptedPoll>,
    /// Poll in progress, stored here to make [`KeyWatch::next`] cancel-safe.
    pending: Option<BoxFuture<'static, PollResult>>,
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
    /// All matching events up to this index have been reported.
    after: Option<u64>,
    /// Id of the cluster that `after` refers to, once known.
    cluster: Option<String>,
}

impl KeyWatch {
    pub(in crate::client) fn new(client: Client, key: &str, recursive: bool, after: Option<u64>) -> Self {
        let spec = WatchSpec { client, key: key.into(), recursive };
        Self {
            spec,
            position: WatchPosition { after, cluster: None },
            accepted_poll: None,
            pending: None,
            buffered_events: VecDeque::new(),
        }
    }

    /// Opens the watch now, trying each endpoint once. No later event is missed. Without this call, [`KeyWatch::next`]
    /// opens the watch and retries forever.
    ///
    /// # Errors
    /// [`ClientError::Unavailable`] if no endpoint responds; otherwise as [`KeyWatch::next`].
    pub async fn start(&mut self) -> Result<(), ClientError> {
        let endpoints = self.spec.client.endpoints.clone();
        let mut attempts = Vec::new();
        for position in endpoints.order() {
            let endpoint = endpoints.url(position);
            match self.spec.open(self.position.after, &mut self.position.cluster, position).await {
                Ok(poll) => {
                    endpoints.record_success(position);
                    self.position.after = self.position.after.or(Some(poll.accepted_at));
                    self.accepted_poll = Some(poll);
                    return Ok(());
                }
                Err(PollError::Fatal(error)) => return Err(error),
                Err(PollError::Transient(problem)) => {
                    endpoints.record_failure(position);
                    attempts.push(problem.into_attempt(endpoint));
                }
            }
        }
        Err(ClientError::Unavailable { attempts })
    }

    /// Waits for the next event, retrying forever while the store is unreachable. Cancel-safe.
    ///
    /// # Errors
    /// [`ClientError::HistoryCleared`] if events were lost because the history was trimmed or the cluster was replaced:
    /// read the keys again and start a new watch from that index. Any other error means that the server will not serve
    /// this watch.
    pub async fn next(&mut self) -> Result<WatchEvent, ClientError> {
        loop {
            if let Some(event) = self.buffered_events.pop_front() {
                self.position.after = self.position.after.max(Some(event.node.modified_index));
                return Ok(event);
            }
            self.buffered_events = self.poll().await?;
        }
    }

    /// Waits for at least one event.
    async fn poll(&mut self) -> Result<VecDeque<WatchEvent>, ClientError> {
        let (spec, place, begun) = (&self.spec, &self.position, &mut self.accepted_poll);
        let pending = self
            .pending
            .get_or_insert_with(|| Box::pin(next_events(spec.clone(), place.clone(), begun.take())));
        let (place, outcome) = Pin::new(pending).await;
        (self.pending, self.position) = (None, place);
        outcome
    }

    /// Returns the index up to which all events have been reported, or `None` if the watch has no start index yet.
    pub fn index(&self) -> Option<u64> {
        self.position.after
    }
}

enum PollError {
    /// Retry from the same index at another endpoint.
    Transient(RequestFailure),
    /// The server rejected the watch or does not implement the API.
    Fatal(ClientError),
}

impl From<RequestFailure> for PollError {
    fn from(problem: RequestFailure) -> Self {
        Self::Transient(problem)
    }
}

impl From<ClientError> for PollError {
    fn from(error: ClientError) -> Self {
        match error {
            ClientError::Unavailable { .. } | ClientError::UnknownOutcome { .. } => {
                Self::Transient(RequestFailure { text: error.to_string(), sent: false, disconnected: false })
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
    mut place: WatchPosition,
    mut begun: Option<AcceptedPoll>,
) -> PollResult {
    let endpoints = &spec.client.endpoints;
    let mut backoff = Backoff::default();
    let mut position = begun.as_ref().map_or_else(|| endpoints.preferred(), |poll| poll.position);
    let mut failed_in_a_row = 0;
    loop {
        let since = Instant::now();
        match spec.poll(&mut place, position, begun.take()).await {
            Ok(events) => return (place, Ok(events)),
            Err(PollError::Fatal(error)) => return (place, Err(error)),
            Err(PollError::Transient(problem)) => {
                tracing::debug!(key = spec.key, endpoint = %endpoints.url(position), after = place.after,
                    error = %problem.text, "watch interrupted; trying the next endpoint");
                if since.elapsed() >= MIN_STABLE_DURATION {
                    backoff.reset();
                    failed_in_a_row = 0;
                }
                failed_in_a_row += 1;
                // Back off only after every endpoint has been tried.
                if failed_in_a_row % endpoints.len() == 0 {
                    sleep(backoff.next_delay()).await;
                }
                position = (position + 1) % endpoints.len();
            }
        }
    }
}

/// A poll that a server has accepted.
struct AcceptedPoll {
    response: Response,
    /// Position in the endpoint list.
    position: usize,
    /// The server's index when it began to wait.
    accepted_at: u64,
}

impl WatchSpec {
    /// Polls one endpoint until it returns events or fails. Advances `place` whenever an idle poll is renewed.
    async fn poll(
        &self,
        place: &mut WatchPosition,
        position: usize,
        begun: Option<AcceptedPoll>,
    ) -> Result<VecDeque<WatchEvent>, PollError> {
        let endpoint = self.client.endpoints.url(position);
        let mut failures = self.client.endpoints.failures(position);
        let mut after = match place.after {
            Some(after) => after,
            None => self.index_now().await?,
        };
        place.after = Some(after);
        let mut poll = match begun {
            Some(poll) => poll,
            None => self.open(Some(after), &mut place.cluster, position).await?,
        };
        loop {
            let accepted_at = poll.accepted_at;
            let mut told = Box::pin(read_events(poll.response, endpoint));
            poll = loop {
                tokio::select! {
                    outcome = &mut told => return outcome,
                    // Another request failed at this endpoint, so it may never deliver the event.
                    _ = failures.changed() => return Err(RequestFailure::poll_ended().into()),
                    () = sleep(jitter(self.client.poll_renewal_interval)) => {}
                }
                let further = after.max(accepted_at);
                let renewed = tokio::select! {
                    biased;
                    outcome = &mut told => return outcome,
                    renewed = self.open(Some(further), &mut place.cluster, position) => renewed,
                };
                match renewed {
                    Ok(renewed) => {
                        after = further;
                        place.after = Some(after);
                        break renewed;
                    }
                    // The history no longer reaches back to `further`, so keep the old poll.
                    Err(PollError::Fatal(ClientError::HistoryCleared { .. })) => {}
                    Err(setback) => return Err(setback),
                }
            };
        }
    }

    /// Returns the current store index, using a linearizable read.
    async fn index_now(&self) -> Result<u64, PollError> {
        match self.client.get(&self.key, &GetOptions::linearizable()).await {
            Ok(answer) => Ok(answer.index),
            Err(error) => match error.api() {
                Some(api) if error.is_not_found() => Ok(api.index),
                _ => Err(error.into()),
            },
        }
    }

    /// Opens a long poll for the events after index `after`, or for future events if `None`. Returns once the headers
    /// arrive.
    async fn open(
        &self,
        after: Option<u64>,
        cluster: &mut Option<String>,
        position: usize,
    ) -> Result<AcceptedPoll, PollError> {
        let endpoint = self.client.endpoints.url(position);
        let from = after.map_or(0, |after| after.saturating_add(1));
        // With `burst`, Muster returns all available events at once. etcd ignores the parameter.
        let query = format!("burst=true&recursive={}&wait=true&waitIndex={from}", self.recursive);
        let request = EndpointRequest::key(Method::GET, &self.key, query, None);
        let limit = self.client.timeout;
        let response = tokio::time::timeout(limit, request.send(&self.client.watch_http, endpoint))
            .await
            .unwrap_or_else(|_| Err(RequestFailure::timed_out(limit)))?;
        if !response.status().is_success() {
            let reply = HttpReply::read(response).await?;
            if reply.status >= 500 {
                return Err(reply.to_failure().into());
            }
            let (reply, _) = self.client.require_authorized(&request, reply, endpoint)?;
            return Err(reply.to_error(endpoint).into());
        }
        let accepted_at = header_number(response.headers(), "x-etcd-index");
        let id =
            response.headers().get("x-etcd-cluster-id").and_then(|id| id.to_str().ok()).map(str::to_string);
        if let (Some(known), Some(id)) = (&cluster, &id)
            && known != id
        {
            return Err(history_cleared(format!("cluster {id} answers instead of {known}"), accepted_at));
        }
        *cluster = id.or(cluster.take());
        // A lagging server can catch up. If a linearizable read is also behind `after`, the store was recreated, and
        // waiting for that index would skip all events before it.
        if let Some(after) = after
            && accepted_at < after
            && self.index_now().await? < after
        {
            return Err(history_cleared(
                format!("the store's index went back from {after} to {accepted_at}"),
                accepted_at,
            ));
        }
        Ok(AcceptedPoll { response, position, accepted_at })
    }
}

/// Builds etcd's "history cleared" error for other cases in which events are lost.
fn history_cleared(cause: String, index: u64) -> PollError {
    let message = "The event in requested index is outdated and cleared".into();
    PollError::Fatal(ClientError::HistoryCleared {
        refusal: EtcdError { code: EVENT_INDEX_CLEARED, message, cause, index },
    })
}

async fn read_events(response: Response, endpoint: &Url) -> Result<VecDeque<WatchEvent>, PollError> {
    let index = header_number(response.headers(), "x-etcd-index");
    let reply = HttpReply::read(response).await?;
    let events = reply.parse_all::<WatchEvent>(endpoint)?;
    if events.is_empty() {
        // A server that shuts down ends its polls with an empty body.
        return Err(RequestFailure::poll_ended().into());
    }
    Ok(events.into_iter().map(|event| WatchEvent { index, ..event }).collect())
}
