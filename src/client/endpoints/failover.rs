//! Failover between endpoints.
//!
//! Idempotent requests try each endpoint in turn within the request timeout. A failure moves on to the next endpoint at
//! once. If an endpoint is only slow, its request stays open while the next one is tried in parallel. A dead network
//! therefore costs one second, and a slow server can still respond.
//!
//! Other writes fail over only if the previous endpoint has certainly not started to apply them.

use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use tokio::sync::SemaphorePermit;
use tokio::time::{Instant, sleep_until, timeout};
use url::Url;

use crate::Client;
use crate::error::{ClientError, FailedAttempt};
use crate::request::{EndpointRequest, HttpReply, RequestFailure};

/// Time to wait for an endpoint before also trying the next one.
const HEDGED_REQUEST_DELAY: Duration = Duration::from_secs(1);

impl Client {
    /// Sends an idempotent request with failover. Returns the reply and the endpoint that sent it.
    ///
    /// The reply to a write may come from a second attempt, so it cannot tell whether the write changed anything.
    pub(crate) fn send_idempotent<'a>(
        &'a self,
        request: &'a EndpointRequest,
    ) -> BoxFuture<'a, Result<(HttpReply, Url), ClientError>> {
        Box::pin(async move {
            self.require_v2()?;
            let _turn = self.wait_for_turn().await;
            let deadline = Instant::now() + self.timeout;
            let mut waiting = self.endpoints.failover_order().into_iter();
            let patience =
                HEDGED_REQUEST_DELAY.min(self.timeout / u32::try_from(waiting.len()).unwrap_or(u32::MAX));
            let try_at = |position: usize| async move {
                let left = deadline.saturating_duration_since(Instant::now());
                (
                    position,
                    request
                        .send_and_read(
                            &self.http,
                            self.endpoints.url(position),
                            left.min(self.attempt_timeout),
                        )
                        .await,
                )
            };
            let mut asked = Vec::new();
            let mut running = FuturesUnordered::new();
            let mut attempts = Vec::new();
            loop {
                if let Some(position) =
                    waiting.next().filter(|_| asked.is_empty() || Instant::now() < deadline)
                {
                    asked.push(position);
                    running.push(try_at(position));
                }
                let more_at = Instant::now() + patience;
                let finished = tokio::select! {
                    finished = running.next() => finished,
                    () = sleep_until(more_at), if waiting.len() > 0 => continue,
                };
                match finished {
                    Some((position, Ok(reply))) => {
                        // Endpoints that were tried earlier and have not responded count as failed.
                        asked
                            .iter()
                            .take_while(|slow| **slow != position)
                            .for_each(|slow| self.endpoints.record_failure(*slow));
                        self.endpoints.record_success(position);
                        return self.require_authorized(request, reply, self.endpoints.url(position));
                    }
                    Some((position, Err(problem))) => attempts.push(self.record_failure(position, problem)),
                    None => {
                        self.endpoints.record_failure_of_all();
                        return Err(ClientError::Unavailable { attempts });
                    }
                }
            }
        })
    }

    /// Goes ahead without a turn if the other reads are slow, as they are without a quorum or on a distant network.
    async fn wait_for_turn(&self) -> Option<SemaphorePermit<'_>> {
        timeout(HEDGED_REQUEST_DELAY, self.read_turns.as_ref()?.acquire()).await.ok()?.ok()
    }

    /// Sends a write that must be applied at most once. Returns the reply and the endpoint that sent it.
    pub(crate) fn send_at_most_once<'a>(
        &'a self,
        request: &'a EndpointRequest,
    ) -> BoxFuture<'a, Result<(HttpReply, Url), ClientError>> {
        Box::pin(async move {
            self.require_v2()?;
            let deadline = Instant::now() + self.timeout;
            let mut attempts = Vec::new();
            for position in self.endpoints.failover_order() {
                let left = deadline.saturating_duration_since(Instant::now());
                if left.is_zero() {
                    break;
                }
                let endpoint = self.endpoints.url(position);
                match request.send_and_read(&self.http, endpoint, left.min(self.attempt_timeout)).await {
                    Ok(reply) => {
                        self.endpoints.record_success(position);
                        return self.require_authorized(request, reply, endpoint);
                    }
                    Err(problem) if problem.may_be_applied => {
                        return Err(ClientError::UnknownOutcome {
                            attempt: self.record_failure(position, problem),
                        });
                    }
                    Err(problem) => attempts.push(self.record_failure(position, problem)),
                }
            }
            Err(ClientError::Unavailable { attempts })
        })
    }

    fn record_failure(&self, position: usize, failure: RequestFailure) -> FailedAttempt {
        self.endpoints.record_failure(position);
        failure.into_attempt(self.endpoints.url(position))
    }
}
