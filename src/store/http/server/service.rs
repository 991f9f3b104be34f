//! The hyper service: passes requests to the router, tracks their progress and records metrics.

use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Instant;

use futures_util::future::BoxFuture;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use hyper::header::{CONNECTION, HeaderValue};
use hyper::{Method, Request, Response};
use tokio_util::bytes::Bytes;

use super::framing::BodyFraming;
use super::target::BodyLength;
use crate::http::deferred_body::{DeferredBody, DeferredBodySlot};
use crate::http::router::Router;
use crate::http::v3::grpc::GrpcBody;
use crate::http::v3::{V3Connection, gateway};
use crate::metrics::http::RouteLabel;
use crate::v3::DisconnectFlag;

/// Warp's body type, which warp does not export.
type WarpBody = <warp::reply::Response as HasBody>::Body;

/// Extracts the body type from a response type.
pub(crate) trait HasBody {
    type Body;
}

impl<B> HasBody for Response<B> {
    type Body = B;
}

pub(crate) struct DeferredResponse {
    pub body: DeferredBody,
    pub framing: BodyFraming,
}

/// State of the current request and response on a connection. Only the connection's task uses it.
#[derive(Default)]
pub(crate) struct HttpExchangeState {
    /// A request is being answered.
    is_handling_request: AtomicBool,
    /// Whether the current request is a streaming, blocking or expensive v3 call, which a disconnect cancels.
    ends_on_disconnect: DisconnectFlag,
    /// Part of the next request head has arrived.
    is_receiving_headers: AtomicBool,
    /// Whether hyper has buffered the headers of a response whose body will be written directly to the socket.
    headers_buffered: AtomicBool,
    /// Whether hyper has flushed the headers of a response whose body will be written directly to the socket.
    headers_flushed: AtomicBool,
    /// Body length of the most recently parsed request. [`Self::take_body_length`] clears it.
    request_body_length: Mutex<Option<BodyLength>>,
    deferred_response: Mutex<Option<DeferredResponse>>,
}

impl HttpExchangeState {
    pub(crate) fn record_bytes_received(&self) {
        if !self.is_handling_request.load(Ordering::Relaxed) {
            self.is_receiving_headers.store(true, Ordering::Relaxed);
        }
    }

    /// Records that hyper has flushed its output.
    pub(crate) fn record_flush(&self) {
        self.headers_flushed.store(self.headers_buffered.load(Ordering::Relaxed), Ordering::Relaxed);
    }

    pub(crate) fn ends_on_disconnect(&self) -> bool {
        self.ends_on_disconnect.0.load(Ordering::Relaxed)
    }

    pub(crate) fn is_receiving_request_head(&self) -> bool {
        self.is_receiving_headers.load(Ordering::Relaxed)
    }

    /// Returns whether hyper has flushed the response headers, so that the body can now be written directly to the
    /// socket.
    pub(crate) fn can_send_deferred_body(&self) -> bool {
        self.headers_flushed.load(Ordering::Relaxed)
    }

    pub(crate) fn has_deferred_response(&self) -> bool {
        self.deferred_response.lock().expect("deferred response lock poisoned").is_some()
    }

    pub(crate) fn take_deferred_response(&self) -> Option<DeferredResponse> {
        self.deferred_response.lock().expect("deferred response lock poisoned").take()
    }

    /// Takes the body length of the request that hyper parsed last. Returns `None` if hyper has parsed no request since
    /// the previous call.
    pub(crate) fn take_body_length(&self) -> Option<BodyLength> {
        self.request_body_length.lock().expect("body length lock poisoned").take()
    }

    fn begin_request(&self, body: BodyLength) {
        *self.request_body_length.lock().expect("body length lock poisoned") = Some(body);
        self.is_handling_request.store(true, Ordering::Relaxed);
        self.is_receiving_headers.store(false, Ordering::Relaxed);
    }

    fn set_deferred_response(&self, response: DeferredResponse) {
        *self.deferred_response.lock().expect("deferred response lock poisoned") = Some(response);
    }
}

/// Hyper service for one connection.
pub(crate) struct RouterService {
    router: Arc<Router>,
    connection: Arc<V3Connection>,
    progress: Arc<HttpExchangeState>,
}

impl RouterService {
    pub(crate) fn new(
        router: Arc<Router>,
        connection: V3Connection,
        progress: Arc<HttpExchangeState>,
    ) -> Self {
        Self { router, connection: Arc::new(connection), progress }
    }
}

impl hyper::service::Service<Request<Incoming>> for RouterService {
    type Response = Response<StoreResponseBody>;
    type Error = !;
    type Future = BoxFuture<'static, Result<Self::Response, !>>;

    fn call(&self, mut request: Request<Incoming>) -> Self::Future {
        self.progress.begin_request(request.body().size_hint().exact());
        let began = Instant::now();
        let framing = BodyFraming::for_request(&request);
        let route = RouteLabel::from_path(request.uri().path());
        let method = request.method().clone();
        let v3_method = gateway::requested_method(&request).filter(|_| self.router.serves_gateway());
        let is_long_running = v3_method.is_some_and(|method| method.is_long_running());
        self.progress.ends_on_disconnect.0.store(is_long_running, Ordering::Relaxed);
        let (router, connection, progress) =
            (self.router.clone(), self.connection.clone(), self.progress.clone());
        Box::pin(async move {
            let origin = &connection.client;
            let mut response = match v3_method {
                // Boxed, to keep the future of v2 requests small.
                Some(method) => {
                    request.extensions_mut().insert(progress.ends_on_disconnect.clone());
                    let connection = V3Connection::clone(&connection);
                    Box::pin(gateway::handle(connection, method, request, router.gateway_streams())).await
                }
                None => router.handle(request, origin).await,
            };
            let deferred =
                response.extensions_mut().remove::<DeferredBodySlot>().and_then(DeferredBodySlot::take);
            let route = if is_long_running || matches!(deferred, Some(DeferredBody::Watch(..))) {
                RouteLabel::Watch
            } else {
                route
            };
            router.store().metrics().http.record_response(route, &method, response.status(), began.elapsed());
            let is_deferred = deferred.is_some();
            // Make the client reconnect, so that it presents its new certificate.
            if !is_deferred
                && router.store().node().revocations().is_from_previous_ca(origin.certificate.as_deref())
            {
                response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
            }
            // A response to HEAD has no body to defer.
            if let Some(deferred) = deferred.filter(|_| method != Method::HEAD) {
                let framing = framing.with_response_headers(response.headers());
                progress.set_deferred_response(DeferredResponse { body: deferred, framing });
            }
            Ok(response.map(|body| match is_deferred {
                true => StoreResponseBody::Deferred { progress },
                false => StoreResponseBody::Inline { body, progress: Some(progress) },
            }))
        })
    }
}

pub(crate) enum StoreResponseBody {
    /// A body that hyper sends.
    Inline {
        body: WarpBody,
        /// State of the connection, which is marked idle when this body is dropped. `None` for HTTP/2.
        progress: Option<Arc<HttpExchangeState>>,
    },
    Grpc(GrpcBody),
    /// Placeholder body for a watch or large response. Hyper sends only the headers, and the real body is then written
    /// directly to the socket.
    Deferred {
        /// State of the connection. The `headers_buffered` flag is set when hyper polls this body, because hyper does
        /// so only after it has buffered the response headers.
        progress: Arc<HttpExchangeState>,
    },
}

impl Body for StoreResponseBody {
    type Data = Bytes;
    type Error = warp::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, warp::Error>>> {
        match &mut *self {
            Self::Inline { body, .. } => Pin::new(body).poll_frame(cx),
            Self::Grpc(body) => Pin::new(body).poll_frame(cx),
            Self::Deferred { progress } => {
                progress.headers_buffered.store(true, Ordering::Relaxed);
                Poll::Pending
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Inline { body, .. } => body.is_end_stream(),
            Self::Grpc(body) => body.is_end_stream(),
            Self::Deferred { .. } => false,
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Inline { body, .. } => body.size_hint(),
            Self::Grpc(_) | Self::Deferred { .. } => SizeHint::default(),
        }
    }
}

impl Drop for StoreResponseBody {
    fn drop(&mut self) {
        if let Self::Inline { progress: Some(progress), .. } | Self::Deferred { progress } = self {
            progress.is_handling_request.store(false, Ordering::Relaxed);
            progress.ends_on_disconnect.0.store(false, Ordering::Relaxed);
        }
    }
}
