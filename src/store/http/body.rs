//! Reads request bodies within size, memory and time limits, and drains unread ones.

use std::error::Error;
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::{Stream, StreamExt, stream};
use hyper::body::{Body, Frame, Incoming};
use tokio::time::{Instant, Sleep};
use tokio_util::bytes::{Buf, Bytes};
use warp::http::header::{CONNECTION, CONTENT_LENGTH, EXPECT, HeaderValue};
use warp::http::{HeaderMap, StatusCode};
use warp::reply::Response;

use super::response::KeysApiError;
use crate::limits::{ClientClass, ClientLimits, MAX_SMALL_BODY_BYTES, ResourcePermit};
use crate::read::stall_timeout::StallTimeout;

/// Largest accepted request body. Equals Go's size limit for forms.
pub(crate) const MAX_BODY_BYTES: usize = 10 << 20;

/// Maximum number of unread request body bytes that the server discards in order to reuse a connection. If more remain,
/// the connection is closed, as in Go's server.
const MAX_DRAINED_BYTES: usize = 256 << 10;

/// Maximum time that a client may stall while it sends a request body. The request also fails if the client falls this
/// far behind the minimum transfer rate.
const BODY_STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// Memory first reserved for a large body. The reservation doubles as data arrives.
const INITIAL_BODY_MEMORY_BYTES: usize = 64 << 10;

/// A request body as a stream of chunks.
pub(crate) trait BodyStream: Stream<Item = Result<Self::Chunk, Self::ReadError>> + Send {
    type Chunk: Buf + Send;
    type ReadError: Error + Send + 'static;
}

impl<S, B: Buf + Send, E: Error + Send + 'static> BodyStream for S
where
    S: Stream<Item = Result<B, E>> + Send,
{
    type Chunk = B;
    type ReadError = E;
}

/// Adapts a hyper body to a stream of its data chunks.
pub(crate) fn data_stream<B>(mut body: B) -> impl BodyStream + Unpin
where
    B: Body<Data = Bytes> + Send + Unpin,
    B::Error: Error + Send + 'static,
{
    stream::poll_fn(move |context| {
        loop {
            let frame = ready!(Pin::new(&mut body).poll_frame(context));
            // Frames without data are trailers, which are ignored.
            match frame.map(|frame| frame.map(|frame| frame.into_data())) {
                None => return Poll::Ready(None),
                Some(Err(error)) => return Poll::Ready(Some(Err(error))),
                Some(Ok(Ok(data))) => return Poll::Ready(Some(Ok(data))),
                Some(Ok(Err(_))) => {}
            }
        }
    })
}

/// A fully read request body with its memory reservation. Dropping the struct releases the reservation, so keep it while
/// the bytes are in use.
#[derive(Debug, Default)]
pub(crate) struct BufferedBody {
    pub bytes: Vec<u8>,
    permit: Option<ResourcePermit>,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum BodyError {
    TooLarge,
    Truncated,
    TimedOut,
    /// The memory budget for bodies is exhausted.
    Busy,
}

impl BodyError {
    /// Returns the HTTP status for this error. Also returns an error message for `TimedOut` and `Busy`; for the other
    /// errors the caller chooses the message.
    pub(crate) fn status_and_message(&self) -> (StatusCode, Option<&'static str>) {
        match self {
            Self::TooLarge | Self::Truncated => (StatusCode::BAD_REQUEST, None),
            Self::TimedOut => (StatusCode::REQUEST_TIMEOUT, Some("timed out reading the request body")),
            Self::Busy => (StatusCode::SERVICE_UNAVAILABLE, Some("too many large requests are in progress")),
        }
    }
}

enum BodyOrAccessError<D> {
    Body(BodyError),
    Denied(D),
}

impl<D> From<BodyError> for BodyOrAccessError<D> {
    fn from(error: BodyError) -> Self {
        Self::Body(error)
    }
}

/// Authorization check that runs before a large body is buffered. Boxed, because most bodies are small and skip it.
type AccessCheck<'a, D> = BoxFuture<'a, Result<ClientClass, D>>;

/// Reads a body of up to [`MAX_BODY_BYTES`].
pub(crate) async fn read(
    body: impl BodyStream,
    headers: &HeaderMap,
    limits: &ClientLimits,
) -> Result<BufferedBody, BodyError> {
    read_limited(body, MAX_BODY_BYTES, headers, limits).await
}

/// Reads a body of up to [`MAX_BODY_BYTES`]. Calls `authorize` only for a large body, before reserving memory for it.
///
/// # Errors
/// etcd error 210 if the body is too large, truncated or too slow; 300 on overload; or the error of `authorize`.
pub(crate) async fn read_with_access_check<'a>(
    body: impl BodyStream,
    headers: &HeaderMap,
    limits: &ClientLimits,
    authorize: impl FnOnce() -> AccessCheck<'a, KeysApiError> + Send,
) -> Result<BufferedBody, KeysApiError> {
    let budget = Some((expected_length(headers, MAX_BODY_BYTES), limits));
    read_and_drain_on_error(body, MAX_BODY_BYTES, budget, Some(authorize)).await.map_err(|failure| {
        match failure {
            BodyOrAccessError::Body(BodyError::TooLarge) => KeysApiError::new(210, "http: POST too large"),
            BodyOrAccessError::Body(BodyError::Truncated | BodyError::TimedOut) => {
                KeysApiError::new(210, "unexpected EOF")
            }
            BodyOrAccessError::Body(BodyError::Busy) => KeysApiError::busy(),
            BodyOrAccessError::Denied(reason) => reason,
        }
    })
}

/// Reads a body of up to `limit` bytes from a client that is not authorized yet. Awaits `class` only for a large body.
pub(crate) async fn read_before_authorization<'a>(
    body: impl BodyStream,
    limit: usize,
    headers: &HeaderMap,
    limits: &ClientLimits,
    class: BoxFuture<'a, ClientClass>,
) -> Result<BufferedBody, BodyError> {
    let classify = move || -> AccessCheck<'a, !> { Box::pin(async move { Ok(class.await) }) };
    let budget = Some((expected_length(headers, limit), limits));
    into_body_result(read_and_drain_on_error(body, limit, budget, Some(classify)).await)
}

/// Reads a body of up to `limit` bytes. The caller must have required the root role.
pub(crate) async fn read_limited(
    body: impl BodyStream,
    limit: usize,
    headers: &HeaderMap,
    limits: &ClientLimits,
) -> Result<BufferedBody, BodyError> {
    into_body_result(
        read_and_drain_on_error(
            body,
            limit,
            Some((expected_length(headers, limit), limits)),
            NO_ACCESS_CHECK,
        )
        .await,
    )
}

/// Returns `Content-Length` capped at `limit`, or `limit` if the header is missing.
fn expected_length(headers: &HeaderMap, limit: usize) -> usize {
    let length = headers.get(CONTENT_LENGTH).and_then(|value| value.to_str().ok()?.parse().ok());
    length.unwrap_or(limit).min(limit)
}

/// Argument that skips the access check, for callers that authorize the request themselves.
const NO_ACCESS_CHECK: Option<fn() -> AccessCheck<'static, !>> = None;

fn into_body_result(result: Result<BufferedBody, BodyOrAccessError<!>>) -> Result<BufferedBody, BodyError> {
    result.map_err(|failure| match failure {
        BodyOrAccessError::Body(error) => error,
        BodyOrAccessError::Denied(never) => never,
    })
}

/// Reads a body of up to `limit` bytes without reserving memory, so `limit` must be small.
pub(crate) async fn read_small_body(body: impl BodyStream, limit: usize) -> Result<Vec<u8>, BodyError> {
    into_body_result(read_and_drain_on_error(body, limit, None, NO_ACCESS_CHECK).await)
        .map(|buffered| buffered.bytes)
}

/// Reads a request body. If the body is rejected partway, reads and discards up to [`MAX_BODY_BYTES`] of the rest. This
/// lets the client finish sending and then read the error response.
async fn read_and_drain_on_error<'a, D>(
    body: impl BodyStream,
    limit: usize,
    budget: Option<(usize, &ClientLimits)>,
    authorize: Option<impl FnOnce() -> AccessCheck<'a, D> + Send>,
) -> Result<BufferedBody, BodyOrAccessError<D>> {
    let mut body = std::pin::pin!(body);
    let result = read_to_buffer(&mut body, limit, budget, authorize).await;
    if !matches!(result, Ok(_) | Err(BodyOrAccessError::Body(BodyError::Truncated | BodyError::TimedOut))) {
        let mut discarded = 0;
        while discarded < MAX_BODY_BYTES
            && let Some(Ok(data)) = body.next().await
        {
            discarded += data.remaining();
        }
    }
    result
}

/// Reads a request body into memory. Memory is reserved in steps as data arrives, so a large `Content-Length` alone
/// reserves nothing.
///
/// Only the first step waits for free memory. Later steps fail with `Busy` instead, because requests that wait while
/// they hold memory could deadlock each other.
async fn read_to_buffer<'a, D>(
    body: &mut (impl BodyStream + Unpin),
    limit: usize,
    budget: Option<(usize, &ClientLimits)>,
    authorize: Option<impl FnOnce() -> AccessCheck<'a, D> + Send>,
) -> Result<BufferedBody, BodyOrAccessError<D>> {
    let mut buffered = BufferedBody::default();
    let (mut authorize, mut reserved, mut class) = (authorize, 0, ClientClass::Root);
    while let Some(data) = body.next().await {
        let mut data = data
            .map_err(|error| if is_timeout(&error) { BodyError::TimedOut } else { BodyError::Truncated })?;
        let size = buffered.bytes.len() + data.remaining();
        if size > limit {
            return Err(BodyError::TooLarge.into());
        }
        if let Some((length, limits)) = budget
            && size > MAX_SMALL_BODY_BYTES.max(reserved)
        {
            let capacity = INITIAL_BODY_MEMORY_BYTES.max(2 * reserved).min(length).max(size);
            match &mut buffered.permit {
                Some(budget) => budget.merge(
                    limits.try_reserve_body_memory(class, capacity - reserved).ok_or(BodyError::Busy)?,
                ),
                None => {
                    if let Some(authorize) = authorize.take() {
                        class = authorize().await.map_err(BodyOrAccessError::Denied)?;
                    }
                    buffered.permit =
                        Some(limits.reserve_body_memory(class, capacity).await.ok_or(BodyError::Busy)?);
                }
            }
            reserved = capacity;
            buffered.bytes.reserve_exact(capacity - buffered.bytes.len());
        }
        while data.has_remaining() {
            let chunk = data.chunk();
            buffered.bytes.extend_from_slice(chunk);
            let length = chunk.len();
            data.advance(length);
        }
    }
    Ok(buffered)
}

/// A request body that tracks its read state and fails if the client is too slow.
pub(crate) struct StallTimeoutBody<'a, S> {
    stream: Pin<&'a mut S>,
    has_started_reading: bool,
    ended: bool,
    stall_timer: StallTimer,
}

/// Enforces the minimum transfer rate of a body.
struct StallTimer {
    budget: StallTimeout,
    /// Start time and timeout timer of the current wait for body data. The timer is created on demand, because most
    /// bodies arrive without a wait.
    timer: Option<(Instant, Pin<Box<Sleep>>)>,
}

impl StallTimer {
    fn new() -> Self {
        Self { budget: StallTimeout::new(BODY_STALL_TIMEOUT), timer: None }
    }

    fn record_bytes(&mut self, bytes: usize) {
        if let Some((since, _)) = self.timer.take() {
            self.budget.record_wait(since.elapsed());
        }
        self.budget.record_bytes(bytes);
    }

    /// Resolves when the client has stalled for too long. Call it while no data is available.
    fn poll_timeout(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let begin = || (Instant::now(), Box::pin(tokio::time::sleep(self.budget.remaining())));
        let (_, timer) = self.timer.get_or_insert_with(begin);
        timer.as_mut().poll(context)
    }
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum BodyStreamError<E> {
    #[error("the request body is truncated")]
    Truncated(#[source] E),
    #[error("the request body stalled")]
    TimedOut(#[source] BodyTimeout),
}

#[derive(Debug, thiserror::Error)]
#[error("timed out reading the request body")]
pub(crate) struct BodyTimeout;

/// Whether any error in the source chain is a [`BodyTimeout`].
fn is_timeout(error: &(dyn Error + 'static)) -> bool {
    std::iter::successors(Some(error), |error: &&(dyn Error + 'static)| (*error).source())
        .any(|error| error.is::<BodyTimeout>())
}

impl<'a, S> StallTimeoutBody<'a, S> {
    pub(crate) fn new(stream: Pin<&'a mut S>) -> Self {
        Self { stream, has_started_reading: false, ended: false, stall_timer: StallTimer::new() }
    }
}

impl<S: BodyStream> Stream for StallTimeoutBody<'_, S> {
    type Item = Result<S::Chunk, BodyStreamError<S::ReadError>>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.ended {
            return Poll::Ready(None);
        }
        self.has_started_reading = true;
        if let Poll::Ready(next) = self.stream.as_mut().poll_next(context) {
            self.ended = matches!(next, None | Some(Err(_)));
            let received = next.as_ref().and_then(|data| data.as_ref().ok()).map_or(0, Buf::remaining);
            self.stall_timer.record_bytes(received);
            return Poll::Ready(next.map(|data| data.map_err(BodyStreamError::Truncated)));
        }
        ready!(self.stall_timer.poll_timeout(context));
        Poll::Ready(Some(Err(BodyStreamError::TimedOut(BodyTimeout))))
    }
}

/// Whether the connection can serve another request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ConnectionReuse {
    /// The request body was fully consumed.
    KeepAlive,
    /// The connection must be closed, because part of the request body is unread.
    Close,
}

impl ConnectionReuse {
    /// Adds `Connection: close` if the connection cannot be reused.
    pub(crate) fn set_header(self, response: &mut Response) {
        if self == Self::Close {
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
    }
}

impl<S: BodyStream> StallTimeoutBody<'_, S> {
    /// Discards the rest of the body. Returns `Close` if the rest is too large or too slow, or if the client still waits
    /// for `100 Continue`.
    pub(crate) async fn drain(&mut self, headers: &HeaderMap) -> ConnectionReuse {
        let empty = headers.get(CONTENT_LENGTH).is_some_and(|length| length == "0");
        let expects_continue = !self.has_started_reading && !empty && headers.contains_key(EXPECT);
        let mut remaining = MAX_DRAINED_BYTES;
        while !expects_continue && remaining > 0 {
            match self.next().await {
                None => return ConnectionReuse::KeepAlive,
                Some(Ok(data)) => remaining = remaining.saturating_sub(data.remaining()),
                Some(Err(_)) => break,
            }
        }
        ConnectionReuse::Close
    }
}

/// A request body that the router shares with a warp handler. After the handler returns, the router uses its own clone
/// to discard any unread bytes.
#[derive(Clone)]
pub(crate) struct SharedBody(Arc<Mutex<SharedBodyState>>);

struct SharedBodyState {
    body: Incoming,
    has_started_reading: bool,
    ended: bool,
    stall_timer: StallTimer,
}

impl SharedBody {
    pub(crate) fn new(body: Incoming) -> Self {
        Self(Arc::new(Mutex::new(SharedBodyState {
            body,
            has_started_reading: false,
            ended: false,
            stall_timer: StallTimer::new(),
        })))
    }

    /// Discards the unread rest of the body and returns whether the connection can be reused. See [`StallTimeoutBody::drain`].
    pub(crate) async fn drain(self, headers: &HeaderMap) -> ConnectionReuse {
        let (begun, ended) = {
            let state = self.0.lock().expect("request body lock poisoned");
            (state.has_started_reading, state.ended)
        };
        let mut rest = pin!(data_stream(self));
        let mut rest = StallTimeoutBody {
            stream: rest.as_mut(),
            has_started_reading: begun,
            ended,
            stall_timer: StallTimer::new(),
        };
        rest.drain(headers).await
    }
}

impl Body for SharedBody {
    type Data = Bytes;
    type Error = BodyStreamError<hyper::Error>;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let mut state = self.0.lock().expect("request body lock poisoned");
        if state.ended {
            return Poll::Ready(None);
        }
        state.has_started_reading = true;
        if let Poll::Ready(next) = Pin::new(&mut state.body).poll_frame(context) {
            state.ended = matches!(next, None | Some(Err(_)));
            let data = next.as_ref().and_then(|frame| frame.as_ref().ok()?.data_ref());
            let received = data.map_or(0, Bytes::len);
            state.stall_timer.record_bytes(received);
            return Poll::Ready(next.map(|frame| frame.map_err(BodyStreamError::Truncated)));
        }
        ready!(state.stall_timer.poll_timeout(context));
        Poll::Ready(Some(Err(BodyStreamError::TimedOut(BodyTimeout))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;

    fn chunked_body(pieces: usize, bytes: usize) -> impl BodyStream + Unpin {
        stream::iter((0..pieces).map(move |_| Ok::<_, !>(Bytes::from(vec![0; bytes]))))
    }

    /// Returns a body that yields `bytes` bytes and then stalls forever.
    fn stalled_body(bytes: usize) -> impl BodyStream + Unpin {
        stream::iter([Ok::<_, !>(Bytes::from(vec![0; bytes]))]).chain(stream::pending())
    }

    fn limits() -> ClientLimits {
        ClientLimits::new(1000, 1).unwrap()
    }

    async fn is_kept_alive(pieces: usize, expect: bool, read_all: bool) -> bool {
        let mut body = std::pin::pin!(chunked_body(pieces, 1 << 10));
        let mut body = StallTimeoutBody::new(body.as_mut());
        if read_all {
            read(&mut body, &HeaderMap::new(), &limits()).await.unwrap();
        }
        let headers =
            HeaderMap::from_iter(expect.then(|| (EXPECT, HeaderValue::from_static("100-continue"))));
        body.drain(&headers).await == ConnectionReuse::KeepAlive
    }

    #[tokio::test]
    async fn connection_is_reused_after_a_consumed_or_small_body() {
        assert!(is_kept_alive(0, false, false).await);
        assert!(is_kept_alive(200, false, false).await);
        assert!(is_kept_alive(1000, true, true).await);
        assert!(!is_kept_alive(300, false, false).await, "too large to drain");
        assert!(!is_kept_alive(1, true, false).await, "the client does not send it unless it is asked");
    }

    #[tokio::test]
    async fn body_budget_is_charged_only_for_received_bytes() {
        let (limits, headers) = (limits(), HeaderMap::new());
        let mut slow: Vec<_> = (0..100)
            .map(|_| Box::pin(read_limited(stalled_body(100 << 10), MAX_BODY_BYTES, &headers, &limits)))
            .collect();
        for body in &mut slow {
            assert!(body.now_or_never().is_none());
        }
        let large =
            read_limited(chunked_body(160, 64 << 10), MAX_BODY_BYTES, &headers, &limits).now_or_never();
        assert_eq!(
            large.expect("the read does not block").expect("there is room").bytes.len(),
            MAX_BODY_BYTES
        );
    }

    #[tokio::test]
    async fn exhausted_budget_fails_partial_bodies_and_queues_new_ones() {
        let (limits, headers) = (limits(), HeaderMap::new());
        let whole = || read_limited(chunked_body(160, 64 << 10), MAX_BODY_BYTES, &headers, &limits);
        let mut held = Vec::new();
        let refused = loop {
            match whole().now_or_never().expect("the first permit is available") {
                Ok(body) => held.push(body),
                Err(broken) => break broken,
            }
        };
        assert_eq!((refused, held.len()), (BodyError::Busy, 6));
        // Use up the remaining budget with smaller bodies.
        let mut small = Vec::new();
        while let Some(body) =
            read_limited(chunked_body(1, 17 << 10), 17 << 10, &headers, &limits).now_or_never()
        {
            small.push(body.expect("it fits"));
        }
        let mut waits = Box::pin(read_limited(chunked_body(1, 17 << 10), 17 << 10, &headers, &limits));
        assert!((&mut waits).now_or_never().is_none());
        held.pop();
        assert!(waits.await.is_ok());
    }

    #[tokio::test]
    async fn timeout_and_truncation_give_distinct_errors() {
        let mut body = std::pin::pin!(stalled_body(100));
        let watch = StallTimer { budget: StallTimeout::new(Duration::ZERO), timer: None };
        let impatient = StallTimeoutBody {
            stream: body.as_mut(),
            has_started_reading: false,
            ended: false,
            stall_timer: watch,
        };
        let late = read(impatient, &HeaderMap::new(), &limits()).await.unwrap_err();
        assert_eq!((late.status_and_message().0, &late), (StatusCode::REQUEST_TIMEOUT, &BodyError::TimedOut));
        let cut = stream::iter([Err::<Bytes, _>(std::io::Error::other("gone"))]);
        let mut cut = std::pin::pin!(cut);
        let cut = read(StallTimeoutBody::new(cut.as_mut()), &HeaderMap::new(), &limits()).await.unwrap_err();
        assert_eq!((cut.status_and_message().0, &cut), (StatusCode::BAD_REQUEST, &BodyError::Truncated));
        assert_eq!(BodyError::Busy.status_and_message().0, StatusCode::SERVICE_UNAVAILABLE);
    }
}
