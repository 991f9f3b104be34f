//! The event stream `/ui/api/stream`, and the server-sent event helpers that the log stream uses too.

use std::sync::Arc;
use std::time::Duration;

use hyper::Response;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use serde_json::json;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::time::{sleep, timeout};
use tokio_util::bytes::Bytes;

use muster_base::process;
use muster_daemon::http::HttpBody;

use super::error::ApiError;
use super::live::{LiveClusterState, encode_event};
use super::sign_in::Session;
use super::{ApiCall, ApiResult};

/// Interval between ping events. They tell the page that the stream is alive, and a failed write reveals a closed page.
const PING_INTERVAL: Duration = Duration::from_secs(5);
/// Interval at which an open stream checks that the user is still signed in and still has permission to read it.
pub(crate) const ACCESS_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for sending the final `end` event, which tells the page why its stream is closing.
pub(crate) const END_EVENT_SEND_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns a response that streams the server-sent events from `produce`. The stream ends when the browser disconnects
/// or when `produce` returns. The error that `produce` returns is sent as the final event.
pub(crate) fn event_stream<F>(
    permit: OwnedSemaphorePermit,
    produce: impl FnOnce(mpsc::Sender<Bytes>) -> F,
) -> ApiResult
where
    F: Future<Output = ApiError> + Send + 'static,
{
    let (events, receiver) = mpsc::channel(1);
    let producing = Box::pin(produce(events.clone()));
    process::spawn(async move {
        let pinging = async {
            while timeout(PING_INTERVAL, events.closed()).await.is_err() {
                // Skip the ping if the queue is full: the queued events serve the same purpose.
                let _ = events.try_send(encode_event("ping", &json!({})));
            }
        };
        tokio::select! {
            () = pinging => {}
            reason = producing => drop(timeout(END_EVENT_SEND_TIMEOUT, events.send(encode_event("end", &reason))).await),
        }
        drop(permit);
    });
    Ok(streamed_response(receiver, "text/event-stream"))
}

pub(crate) fn streamed_response(
    chunks: mpsc::Receiver<Bytes>,
    content_type: &'static str,
) -> Response<HttpBody> {
    let mut response = Response::new(HttpBody::Stream(chunks));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    // nginx holds a response back until its buffer is full, unless the response has this header.
    response.headers_mut().insert("x-accel-buffering", HeaderValue::from_static("no"));
    response
}

fn cluster_read_denied_error(session: &Session) -> ApiError {
    let user = session.account.name().unwrap_or("guest");
    ApiError::forbidden(format!(
        "user {user} may not read the cluster's units and machines; that needs the role viewer"
    ))
}

async fn require_access(session: &Session) -> Result<(), ApiError> {
    session.require_active()?;
    if session.account.may_read_cluster().await { Ok(()) } else { Err(cluster_read_denied_error(session)) }
}

pub(crate) async fn open_cluster_stream(call: &ApiCall, session: Session) -> ApiResult {
    require_access(&session).await?;
    let permit = call.dashboard.event_stream_permits.clone().try_acquire_owned();
    let permit = permit.map_err(|_| {
        ApiError::too_many_requests("too many pages are open; use another member's dashboard")
    })?;
    let mut shared = call.dashboard.live.lock().await;
    let live = match shared.upgrade() {
        Some(live) => live,
        None => {
            let connection = call.backend.open_shared_connection().await?;
            Arc::new(LiveClusterState::start(connection, call.dashboard.options.agent_settings.clone()))
        }
    };
    *shared = Arc::downgrade(&live);
    event_stream(permit, |events| async move {
        let access_lost = async {
            loop {
                sleep(ACCESS_CHECK_INTERVAL).await;
                if let Err(error) = require_access(&session).await {
                    return error;
                }
            }
        };
        tokio::select! {
            error = access_lost => error,
            error = send_changes(&live, &session, &events) => error,
        }
    })
}

async fn send_changes(live: &LiveClusterState, session: &Session, events: &mpsc::Sender<Bytes>) -> ApiError {
    let (mut event, mut deltas) = live.subscribe().await;
    loop {
        if let Err(error) = session.require_active() {
            return error;
        }
        if !session.account.may_read_event_stream() {
            return cluster_read_denied_error(session);
        }
        // Send errors can be ignored: if the page has closed, `event_stream` drops this future.
        let _ = events.send(event).await;
        event = match deltas.recv().await {
            Ok(delta) => delta,
            Err(_) => {
                let (snapshot, following) = live.subscribe().await;
                deltas = following;
                snapshot
            }
        };
    }
}
