//! Failover between endpoints, by the rules of the v2 client: a slow read also tries the next endpoint, and a write
//! moves on only if it was certainly not applied.

use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, sleep};

use muster_proto::V3Error;

use super::transport::{CallKind, GrpcCall, PROPOSAL_DROPPED_MESSAGE, RawResponseStream};
use super::{V3Client, V3ClientError};

/// Time to wait for an endpoint before also trying the next one.
const HEDGED_REQUEST_DELAY: Duration = Duration::from_secs(1);
/// Delay before all endpoints are tried again.
const RETRY_DELAY: Duration = Duration::from_millis(200);

impl V3Client {
    pub(super) async fn send_with_failover(
        &self,
        call: &GrpcCall,
    ) -> Result<RawResponseStream, V3ClientError> {
        let deadline = Instant::now() + self.timeout;
        let no_leader = V3Error::NoLeader.to_string();
        loop {
            let outcome = self.try_each_endpoint(call, deadline).await;
            let Err(V3ClientError::Unavailable { attempts }) = &outcome else { return outcome };
            let is_electing = attempts
                .iter()
                .any(|attempt| [&*no_leader, PROPOSAL_DROPPED_MESSAGE].contains(&&*attempt.message));
            if !(self.waits_for_server || is_electing) || Instant::now() + 2 * RETRY_DELAY > deadline {
                return outcome;
            }
            sleep(RETRY_DELAY).await;
        }
    }

    async fn try_each_endpoint(
        &self,
        call: &GrpcCall,
        deadline: Instant,
    ) -> Result<RawResponseStream, V3ClientError> {
        let is_write = call.kind == CallKind::Write;
        // Require a leader: on a partitioned member, a watch would get no events and a write would time out.
        let requires_leader = call.kind == CallKind::Bidirectional || (is_write && self.endpoints.len() > 1);
        let mut untried = self.endpoints.failover_order().into_iter();
        let hedge_delay =
            HEDGED_REQUEST_DELAY.min(self.timeout / u32::try_from(untried.len()).unwrap_or(u32::MAX));
        let try_at = |position: usize| async move {
            let left = deadline.saturating_duration_since(Instant::now());
            (position, call.send(&self.http, self.endpoints.url(position), requires_leader, left).await)
        };
        let (mut running, mut attempts) = (FuturesUnordered::new(), Vec::new());
        loop {
            if let Some(position) = untried
                .next()
                .filter(|_| Instant::now() < deadline || (attempts.is_empty() && running.is_empty()))
            {
                running.push(try_at(position));
            }
            let finished = tokio::select! {
                finished = running.next() => finished,
                () = sleep(hedge_delay), if !is_write && untried.len() > 0 => continue,
            };
            let Some((position, outcome)) = finished else {
                return Err(V3ClientError::Unavailable { attempts });
            };
            let failure = match outcome.map_err(|failure| failure.into_server_error()) {
                Ok(stream) => {
                    self.endpoints.record_success(position);
                    return Ok(stream);
                }
                Err(Ok(error)) => return Err(V3ClientError::Server(error)),
                Err(Err(failure)) => failure,
            };
            self.endpoints.record_failure(position);
            let is_unknown = is_write && failure.may_be_applied;
            let attempt = failure.into_attempt(self.endpoints.url(position));
            if is_unknown {
                return Err(V3ClientError::UnknownOutcome { attempt });
            }
            attempts.push(attempt);
        }
    }
}
