//! Lets a page read an event stream through short requests.
//!
//! A browser has six HTTP/1.1 connections per server for all its windows, and each open stream occupies one. A page that
//! cannot spare a connection opens the stream with `poll=true`. The server then keeps the stream, and the page collects
//! its events from `/ui/api/poll`.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use hyper::Response;
use serde_json::json;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout};
use tokio_util::bytes::Bytes;

use muster_base::process;
use muster_daemon::http::HttpBody;

use super::error::ApiError;
use super::sessions::TokenHash;
use super::sign_in::{Session, random_token};
use super::{ApiCall, ApiResult, MAX_EVENT_STREAMS, MAX_LOG_STREAMS, json_response};

/// Time without a poll after which a stream is closed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for which a poll waits for one more event.
const NEXT_EVENT_TIMEOUT: Duration = Duration::from_millis(10);
/// A poll takes no further event after this time or size.
const MAX_POLL_DURATION: Duration = Duration::from_millis(200);
const MAX_POLL_BYTES: usize = 2 << 20;

/// The session that opened a stream, and the stream's random id.
type PolledStreamId = (Option<TokenHash>, String);
type PollQueues = BTreeMap<PolledStreamId, mpsc::Sender<oneshot::Sender<Vec<u8>>>>;

#[derive(Clone, Default)]
pub(crate) struct PolledStreams(Arc<Mutex<PollQueues>>);

impl PolledStreams {
    fn queues(&self) -> MutexGuard<'_, PollQueues> {
        self.0.lock().expect("polled streams lock poisoned")
    }
}

/// Returns `response` unchanged unless the page has asked to poll. In that case, keeps the stream and returns its id.
pub(crate) fn keep_if_polled(call: &ApiCall, session: &Session, response: Response<HttpBody>) -> ApiResult {
    let (parts, body) = response.into_parts();
    let mut events = match (body, call.optional_param("poll")?) {
        (HttpBody::Stream(events), Some(true)) => events,
        (body, _) => return Ok(Response::from_parts(parts, body)),
    };
    let streams = call.dashboard.polled_streams.clone();
    if streams.queues().len() >= MAX_EVENT_STREAMS + MAX_LOG_STREAMS {
        return Err(ApiError::too_many_requests(
            "too many pages and logs are open; use another member's dashboard",
        ));
    }
    let id = (session.token, random_token().map_err(ApiError::unavailable)?);
    let (response, (queue, mut polls)) = (json_response(json!({ "id": id.1 })), mpsc::channel(1));
    streams.queues().insert(id.clone(), queue);
    process::spawn(async move {
        while let Ok(Some(reply)) = timeout(IDLE_TIMEOUT, polls.recv()).await {
            // After a lost reply, the page must start over with a new stream.
            if take_events(&mut events).await.is_none_or(|bytes| reply.send(bytes).is_err()) {
                break;
            }
        }
        streams.queues().remove(&id);
    });
    response
}

/// Returns the events that are ready, or `None` once the stream has ended.
async fn take_events(events: &mut mpsc::Receiver<Bytes>) -> Option<Vec<u8>> {
    let (mut bytes, began) = (Vec::new(), Instant::now());
    while bytes.len() < MAX_POLL_BYTES && began.elapsed() < MAX_POLL_DURATION {
        match timeout(NEXT_EVENT_TIMEOUT, events.recv()).await {
            Ok(Some(event)) => bytes.extend_from_slice(&event),
            Ok(None) if bytes.is_empty() => return None,
            _ => break,
        }
    }
    Some(bytes)
}

pub(crate) async fn poll(call: &ApiCall, session: &Session) -> ApiResult {
    let id = (session.token, call.required_param("id")?);
    let queue = call.dashboard.polled_streams.queues().get(&id).cloned();
    let (reply, events) = oneshot::channel();
    let ended = || ApiError::not_found("the stream has ended");
    queue.ok_or_else(ended)?.send(reply).await.map_err(|_| ended())?;
    json_response(json!({ "events": String::from_utf8_lossy(&events.await.map_err(|_| ended())?) }))
}
