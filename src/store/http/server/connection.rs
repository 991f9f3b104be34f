//! Serves one client connection.
//!
//! Hyper handles ordinary requests. For a watch or a large body, hyper and its buffers are dropped once the headers are
//! sent, and the body is written directly to the socket. The next request gets a new hyper connection. A
//! connection that begins with HTTP/2's preface is handed to `http2`, whatever ALPN selected.

use std::net::{IpAddr, SocketAddr};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::poll_fn;
use hyper::server::conn::http1;
use hyper_util::rt::TokioIo;
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio_util::bytes::Bytes;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use muster_base::clock::wall_time;
use muster_base::util::log_throttle::LogThrottle;
use muster_trust::{self as trust, Certificate, MaybeTlsStream};

use super::open::{ClientSchemes, open};
use super::service::{DeferredResponse, HttpExchangeState, RouterService};
use super::socket::HyperSocket;
use super::target::HTTP2_PREFACE;
use super::{http2, refusals, response_stream, watch_stream};
use crate::ResourcePermit;
use crate::Store;
use crate::http::deferred_body::DeferredBody;
use crate::http::origin::ClientConnectionInfo;
use crate::http::router::Router;
use crate::http::v3::V3Connection;

/// Limit on the request line plus headers.
const MAX_REQUEST_HEAD_BYTES: usize = 32 << 10;

/// Buffer size for the first read on a connection, which detects HTTP/2. A typical request fits, so the detection costs
/// no extra system call.
const FIRST_READ_BUFFER_BYTES: usize = 2 << 10;

/// Maximum time to receive the request line and headers, measured from the first byte of the request. Idle connections
/// do not time out.
const REQUEST_HEADER_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum time to send the headers of a watch or large response, including earlier output that is still buffered.
/// Without it, a client that stops reading could keep the response body in memory forever.
const RESPONSE_HEADER_FLUSH_TIMEOUT: Duration = Duration::from_secs(10);

/// Time that a client has to finish its current request once its certificate has expired or the issuing CA is no longer
/// trusted. The connection is then closed.
const CERTIFICATE_GRACE_PERIOD: Duration = Duration::from_secs(5);

/// Rate-limits the "certificate revoked" log line per client IP address, because such clients keep reconnecting.
static REVOKED_CERTIFICATE_LOG_THROTTLE: LogThrottle<IpAddr> = LogThrottle::new();

/// Serves one client connection until the client disconnects or exceeds a limit. After `stop` is cancelled, finishes the
/// current request and returns. `_permit` counts the connection toward the connection limit.
pub(crate) async fn serve_connection(
    stream: TcpStream,
    peer: SocketAddr,
    _permit: ResourcePermit,
    schemes: ClientSchemes,
    router: Arc<Router>,
    stop: CancellationToken,
) {
    // Boxed, so that the handshake state is freed afterwards.
    let opened = Box::pin(open(stream, peer, &schemes, router.store()));
    let Some(Some((stream, origin))) = stop.run_until_cancelled(opened).await else { return };
    let peer = origin.address;
    drop(schemes);
    let revocations = router.store().node().revocations();
    if revocations.is_rejected(origin.certificate.as_deref()) {
        // Boxed, to keep the connection's future small.
        Box::pin(trust::send_and_close(stream, refusals::CERTIFICATE_REVOKED_RESPONSE)).await;
        return;
    }
    // Anonymous clients have a lower limit, so that they cannot lock out the cluster's machines.
    let is_anonymous = origin.uses_tls && origin.certificate.is_none() && revocations.has_cluster_ca();
    let anonymous_permit = is_anonymous.then(|| router.store().limits().try_acquire_anonymous_connection());
    if let Some(None) = anonymous_permit {
        router.store().metrics().http.connections_refused.inc();
        Box::pin(trust::send_and_close(stream, refusals::TOO_MANY_CONNECTIONS_RESPONSE)).await;
        return;
    }
    // Revoking the certificate closes the connection at once, including long-running requests such as watches.
    let presented = origin.certificate.as_deref();
    let revoked = revocations.wait_until_revoked(presented);
    let shutdown = stop.child_token();
    // If the certificate expires or its CA is removed, close gracefully: the client will reconnect with a new one.
    let invalidated = async {
        tokio::select! {
            () = revocations.wait_until_ca_removed(presented) => {}
            () = wait_for_certificate_expiry(router.store(), presented) => {}
        }
        shutdown.cancel();
        tokio::time::sleep(CERTIFICATE_GRACE_PERIOD).await;
    };
    tokio::select! {
        () = revoked => {
            if let Some(before) = REVOKED_CERTIFICATE_LOG_THROTTLE.should_log(&peer.ip()) {
                tracing::info!(%peer, repeats = before, "closing a client connection: certificate revoked");
            }
        }
        () = invalidated => tracing::info!(%peer, "closing a client connection: certificate expired or CA removed"),
        () = serve_requests(stream, peer, &origin, &router, &shutdown) => {}
    }
}

/// Resolves when the client's certificate expires, so that the caller can close the connection. Never resolves for a
/// certificate that has already expired: its client needs the connection to request a renewal.
async fn wait_for_certificate_expiry(store: &Arc<Store>, certificate: Option<&Certificate>) {
    let now = wall_time().as_second();
    match certificate.map(|presented| (presented, u64::try_from(presented.not_after.saturating_sub(now)))) {
        // A certificate is valid through its last second.
        Some((presented, Ok(remaining))) => {
            let Err(_elapsed) = Box::pin(tokio::time::timeout(
                Duration::from_secs(remaining + 1),
                store.note_late_uses(presented),
            ))
            .await;
        }
        _ => std::future::pending().await,
    }
}

/// Reads enough of the connection's first bytes to tell whether they are the HTTP/2 preface. Returns `None` if the
/// connection ends first.
async fn read_first_bytes(stream: &mut MaybeTlsStream, router: &Router) -> Option<Bytes> {
    stream.readable().await.ok()?;
    let mut bytes = Vec::with_capacity(FIRST_READ_BUFFER_BYTES);
    while bytes.len() < HTTP2_PREFACE.len() && HTTP2_PREFACE.starts_with(&bytes) {
        let timeout = if bytes.is_empty() { Duration::MAX } else { REQUEST_HEADER_TIMEOUT };
        // Boxed, to keep the connection's future small.
        match Box::pin(tokio::time::timeout(timeout, stream.read_buf(&mut bytes))).await {
            Ok(Ok(1..)) => {}
            Ok(_) => return None,
            Err(_) => {
                router.store().metrics().http.request_header_timeouts.inc();
                return None;
            }
        }
    }
    Some(bytes.into())
}

fn v3_connection(
    origin: &Arc<ClientConnectionInfo>,
    router: &Router,
    stop: &CancellationToken,
) -> V3Connection {
    V3Connection { store: router.store().clone(), client: origin.clone(), stop: stop.clone() }
}

pub(crate) async fn serve_requests(
    mut stream: MaybeTlsStream,
    peer: SocketAddr,
    origin: &Arc<ClientConnectionInfo>,
    router: &Arc<Router>,
    stop: &CancellationToken,
) {
    let Some(Some(mut read_ahead)) = stop.run_until_cancelled(read_first_bytes(&mut stream, router)).await
    else {
        return;
    };
    if read_ahead.starts_with(HTTP2_PREFACE) {
        let socket = HyperSocket::for_http2(&mut stream, read_ahead);
        return Box::pin(http2::serve(socket, v3_connection(origin, router, stop), router.clone())).await;
    }
    loop {
        if read_ahead.is_empty() {
            // Allocate hyper's buffers only when data arrives.
            tokio::select! {
                () = stop.cancelled() => return,
                ready = stream.readable() => if ready.is_err() { return },
            }
        }
        // Boxed, so that an idle watch does not hold memory for hyper's state.
        let Some((deferred, rest)) = Box::pin(run_hyper(&mut stream, read_ahead, origin, router, stop)).await
        else {
            return;
        };
        let (store, DeferredResponse { body, framing }) = (router.store(), deferred);
        let result = match body {
            DeferredBody::Watch(subscription, authorization, idle_timeout) => {
                let watch =
                    watch_stream::WatchResponse { subscription, authorization, idle_timeout, framing };
                let writing =
                    watch_stream::stream_events(stream, peer, watch, rest, store.clone(), stop.clone());
                AbortOnDropHandle::new(store.runtimes().watchers.spawn(writing)).await
            }
            DeferredBody::Large(response) => {
                let sending =
                    response_stream::send_large_response(stream, peer, response, framing, store.clone());
                let sent = AbortOnDropHandle::new(store.runtimes().responses.spawn(sending)).await;
                sent.map(|reusable| reusable.map(|stream| (stream, rest.into())))
            }
        };
        match result {
            Ok(Some((reusable, rest))) => (stream, read_ahead) = (reusable, rest),
            Ok(None) => return,
            Err(error) => {
                tracing::debug!(%peer, %error, "the task that sends a watch or large response failed; closing the connection");
                return;
            }
        }
    }
}

/// Serves requests with hyper. Returns `None` when the connection ends.
///
/// Returns early if a response body must bypass hyper, which is the case for watches and large responses. The result
/// then holds that response and any client input that hyper has not parsed yet.
async fn run_hyper(
    stream: &mut MaybeTlsStream,
    read_ahead: Bytes,
    origin: &Arc<ClientConnectionInfo>,
    router: &Arc<Router>,
    stop: &CancellationToken,
) -> Option<(DeferredResponse, Vec<u8>)> {
    let exchange_state = Arc::new(HttpExchangeState::default());
    let socket = HyperSocket::new(stream, read_ahead, exchange_state.clone());
    let service =
        RouterService::new(router.clone(), v3_connection(origin, router, stop), exchange_state.clone());
    // Some etcd clients expect Go's capitalization of header names.
    let mut connection = http1::Builder::new()
        .title_case_headers(true)
        // As with etcd, a client may shut down its write side and still get the response.
        .half_close(true)
        .max_buf_size(MAX_REQUEST_HEAD_BYTES)
        .serve_connection(TokioIo::new(socket), service);
    let mut cancelled = pin!(stop.cancelled());
    let mut stopping = false;
    let (mut head, mut deferred) = (ResettableTimeout::default(), ResettableTimeout::default());
    let ended = poll_fn(|cx| {
        if !stopping && cancelled.as_mut().poll(cx).is_ready() {
            stopping = true;
            Pin::new(&mut connection).graceful_shutdown();
        }
        if let Poll::Ready(result) = Pin::new(&mut connection).poll(cx) {
            return Poll::Ready(Some(result));
        }
        if exchange_state.can_send_deferred_body() {
            return Poll::Ready(None);
        }
        if head.poll(exchange_state.is_receiving_request_head(), REQUEST_HEADER_TIMEOUT, cx).is_ready() {
            router.store().metrics().http.request_header_timeouts.inc();
            tracing::debug!("closing a client connection: request headers timed out");
            return Poll::Ready(Some(Ok(())));
        }
        if deferred.poll(exchange_state.has_deferred_response(), RESPONSE_HEADER_FLUSH_TIMEOUT, cx).is_ready()
        {
            router.store().metrics().http.slow_reader_disconnects.inc();
            tracing::debug!(
                "closing a client connection: the client did not read the response headers in time"
            );
            return Poll::Ready(Some(Ok(())));
        }
        Poll::Pending
    })
    .await;
    if let Some(result) = ended {
        if let Err(error) = result {
            tracing::debug!(%error, "client connection ended");
        }
        return None;
    }
    // Copy, because even an empty slice of hyper's buffer would keep the allocation alive.
    let parts = connection.into_parts();
    let rest = parts.io.into_inner().into_unparsed_input(&parts.read_buf);
    exchange_state.take_deferred_response().map(|deferred| (deferred, rest))
}

/// A timer that runs while a condition holds and resets otherwise.
#[derive(Default)]
struct ResettableTimeout(Option<Pin<Box<tokio::time::Sleep>>>);

impl ResettableTimeout {
    /// Resolves once `condition` has been true continuously for `limit`.
    fn poll(&mut self, condition: bool, limit: Duration, cx: &mut Context<'_>) -> Poll<()> {
        if !condition {
            self.0 = None;
            return Poll::Pending;
        }
        self.0.get_or_insert_with(|| Box::pin(tokio::time::sleep(limit))).as_mut().poll(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn timer_resets_when_its_condition_is_false() {
        let (mut countdown, limit) = (ResettableTimeout::default(), Duration::from_millis(20));
        poll_fn(|cx| {
            assert!(countdown.poll(false, Duration::ZERO, cx).is_pending());
            assert!(countdown.poll(true, Duration::from_secs(3600), cx).is_pending());
            // A false condition resets the timer.
            assert!(countdown.poll(false, limit, cx).is_pending());
            assert!(countdown.poll(true, limit, cx).is_pending());
            Poll::Ready(())
        })
        .await;
        poll_fn(|cx| countdown.poll(true, limit, cx)).await;
    }
}
