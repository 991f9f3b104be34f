//! Serves an HTTP/2 connection: gRPC, the JSON gateway, and all other routes except those that need HTTP/1 for
//! streaming.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::Notify;

use muster_config::MAX_HTTP2_STREAMS;

use super::authority::AuthorityHeaderRewriter;
use super::service::StoreResponseBody;
use super::streams::ConnectionStreams;
use crate::http::deferred_body::DeferredBodySlot;
use crate::http::go_compat::path::percent_decode;
use crate::http::response::message_response;
use crate::http::router::Router;
use crate::http::v3::{V3Connection, gateway, grpc};

/// HTTP/2 flow control window for the request data of one stream.
///
/// The HTTP/2 library closes a connection that has too many unread small frames. It allows one such frame per 512 bytes
/// of [`CONNECTION_WINDOW_BYTES`]. The two window sizes are chosen so that neither of these cases reaches that limit:
///
/// - One stream fills its window with small messages.
/// - Each of [`MAX_HTTP2_STREAMS`] streams sends one request.
const STREAM_WINDOW_BYTES: u32 = 192 << 10;
const CONNECTION_WINDOW_BYTES: u32 = 16 << 20;

/// Maximum unsent response data per HTTP/2 stream. At this limit, the stream stops polling its response body.
const MAX_SEND_BUFFER_BYTES: usize = 64 << 10;

/// Limit on the headers of a request, as for HTTP/1.
const MAX_HEADER_BYTES: u32 = 32 << 10;

/// Idle time after which the server sends an HTTP/2 ping; `PING_TIMEOUT` limits the wait for the reply. Both are etcd's
/// defaults. TCP keepalive detects a dead host much sooner.
const PING_INTERVAL: Duration = Duration::from_secs(2 * 3600);
const PING_TIMEOUT: Duration = Duration::from_secs(20);

/// Serves HTTP/2 requests until the client disconnects. After `connection.stop` is cancelled, accepts no new requests
/// and returns once the open requests have finished. Dropping the future aborts all open requests.
pub(crate) async fn serve(
    socket: impl AsyncRead + AsyncWrite + Unpin,
    connection: V3Connection,
    router: Arc<Router>,
) {
    let (stop, should_reconnect) = (connection.stop.clone(), Notify::new());
    let service = service_fn(|request| {
        // Make the client reconnect, so that it presents its new certificate.
        if router.store().node().revocations().is_from_previous_ca(connection.client.certificate.as_deref()) {
            should_reconnect.notify_one();
        }
        respond(connection.clone(), &router, request)
    });
    let mut streams = ConnectionStreams::default();
    let mut serving = pin!(
        http2::Builder::new(streams.executor())
            .timer(TokioTimer::new())
            .auto_date_header(false)
            .max_concurrent_streams(router.store().client_api.max_streams)
            // A client that closes thousands of watches at once must not lose its connection.
            .max_pending_accept_reset_streams(MAX_HTTP2_STREAMS as usize)
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .max_send_buf_size(MAX_SEND_BUFFER_BYTES)
            .max_header_list_size(MAX_HEADER_BYTES)
            .keep_alive_interval(PING_INTERVAL)
            .keep_alive_timeout(PING_TIMEOUT)
            .serve_connection(TokioIo::new(AuthorityHeaderRewriter::new(socket)), service)
    );
    let ended = tokio::select! {
        biased;
        result = poll_fn(|context| streams.poll(serving.as_mut(), context)) => Some(result),
        () = stop.cancelled() => None,
        () = should_reconnect.notified() => None,
    };
    let result = match ended {
        Some(result) => result,
        None => {
            serving.as_mut().graceful_shutdown();
            poll_fn(|context| streams.poll(serving.as_mut(), context)).await
        }
    };
    if let Err(error) = result {
        tracing::debug!(%error, "HTTP/2 connection ended");
    }
}

fn respond(
    connection: V3Connection,
    router: &Arc<Router>,
    request: Request<Incoming>,
) -> BoxFuture<'static, Result<Response<StoreResponseBody>, !>> {
    if grpc::is_grpc_request(&request) {
        if !router.scope().serves_grpc() {
            return Box::pin(async { Ok(grpc::wrong_port_response().map(StoreResponseBody::Grpc)) });
        }
        return Box::pin(async { Ok(grpc::handle(connection, request).await.map(StoreResponseBody::Grpc)) });
    }
    let router = router.clone();
    Box::pin(async move {
        let serves_keys = || router.refusal(b"/v2/keys", &connection.client).is_none();
        let response = match gateway::requested_method(&request).filter(|_| router.serves_gateway()) {
            Some(method) => gateway::handle(connection, method, request, router.gateway_streams()).await,
            None if needs_http1(request.uri().path()) && serves_keys() => http1_required(),
            None => router.handle(request, &connection.client).await,
        };
        let is_deferred = response.extensions().get::<DeferredBodySlot>().is_some();
        let response = if is_deferred { http1_required() } else { response };
        Ok(response.map(|body| StoreResponseBody::Inline { body, progress: None }))
    })
}

/// Returns whether `path` may respond with a v2 watch or listing. Those responses need HTTP/1, because they are written
/// directly to the socket.
fn needs_http1(path: &str) -> bool {
    percent_decode(path.as_bytes()).is_some_and(|path| path.starts_with(b"/v2/keys"))
}

fn http1_required() -> warp::reply::Response {
    message_response(StatusCode::HTTP_VERSION_NOT_SUPPORTED, b"the v2 keys API needs HTTP/1.1")
}
