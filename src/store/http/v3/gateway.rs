//! etcd's JSON gateway: each v3 method as a POST below `/v3`, `/v3beta` or `/v3alpha`.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, ready};
use std::time::Duration;

use futures_util::{Stream, stream};
use hyper::Request;
use hyper::body::Incoming;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use warp::Reply as _;
use warp::http::header::{CONTENT_TYPE, HeaderValue};
use warp::http::{self, StatusCode};
use warp::reply::Response;

use muster_proto::{Bytes, Code, V3Error};

use super::call::V3Connection;
use crate::http::body::ConnectionReuse;
use crate::http::response::{plain_text_error_response, with_content_type, with_cors};
use crate::metrics::v3::CallMetricsGuard;
use crate::v3::{Encoding, Method, MethodKind, Reply, ReplyStream, dispatch};

const JSON_CONTENT_TYPE: &str = "application/json";

/// Time that a call waits for others to end once `max_concurrent_streams` is reached.
const STREAM_WAIT_TIMEOUT: Duration = Duration::from_secs(10);

/// Strips the gateway prefix (`/v3`, `/v3beta` or `/v3alpha`) from `path`. Returns `None` if it has none.
fn route(path: &str) -> Option<&str> {
    let rest = path.strip_prefix("/v3")?;
    ["/", "beta/", "alpha/"].iter().find_map(|suffix| rest.strip_prefix(suffix))
}

/// Returns the method that `request` calls, if it is a valid request to the gateway.
pub(crate) fn requested_method(request: &Request<Incoming>) -> Option<&'static Method> {
    Method::from_gateway_route(route(request.uri().path())?)
        .filter(|_| request.method() == http::Method::POST)
}

/// Returns 404 or 405 for an invalid gateway request, or `None` if `path` is outside the gateway. The body must not be
/// "404 page not found", because clients such as APISIX then assume that there is no gateway.
pub(crate) fn invalid_request_response(path: &str) -> Option<Response> {
    Some(match Method::from_gateway_route(route(path)?) {
        Some(_) => plain_text_error_response(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed\n"),
        None => plain_text_error_response(StatusCode::NOT_FOUND, "Not Found\n"),
    })
}

async fn acquire_stream(streams: Arc<Semaphore>) -> Result<OwnedSemaphorePermit, V3Error> {
    let acquired = tokio::time::timeout(STREAM_WAIT_TIMEOUT, streams.acquire_owned()).await;
    let text = "too many calls: the gateway has reached max_concurrent_streams";
    acquired.ok().and_then(Result::ok).ok_or_else(|| V3Error::Other(Code::ResourceExhausted, text.into()))
}

/// Runs one call. It holds a permit of `streams` until its response has ended.
pub(crate) async fn handle(
    connection: V3Connection,
    method: &'static Method,
    request: Request<Incoming>,
    streams: Option<Arc<Semaphore>>,
) -> Response {
    let record =
        CallMetricsGuard::begin(connection.store.metrics().v3.clone(), method.labels(), method.class());
    let (call, mut reader) = connection.into_call(method, Encoding::Json, request);
    let is_stream = method.kind != MethodKind::Unary;
    let mut permit = None;
    let running = async {
        if let Some(streams) = streams {
            permit = Some(acquire_stream(streams).await?);
        }
        dispatch(method, call, &mut reader).await
    };
    let error = match running.await {
        Ok(Reply::Whole(body)) => {
            record.count_sent(body.len());
            record.finish(Code::Ok);
            return with_cors(with_content_type(StatusCode::OK, JSON_CONTENT_TYPE, body));
        }
        // Send the headers only after the first chunk is ready, so that an early error can still set the HTTP status.
        Ok(Reply::Stream(mut rest)) => match poll_fn(|context| rest.poll_chunk(context)).await {
            Ok(first) => {
                let mut response =
                    warp::reply::stream(response_body_stream(first, rest, record, permit, is_stream))
                        .into_response();
                response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(JSON_CONTENT_TYPE));
                return with_cors(response);
            }
            Err(error) => error,
        },
        Err(error) => error,
    };
    record.finish(error.code());
    let body = if is_stream { stream_error_body(&error) } else { error_body(&error) };
    let mut response = with_content_type(http_status(error.code()), JSON_CONTENT_TYPE, body);
    if !reader.drain().await {
        ConnectionReuse::Close.set_header(&mut response);
    }
    with_cors(response)
}

/// Returns the chunks of a response body. On an error, a streaming call sends the error as its last message, and a
/// unary call aborts the body.
fn response_body_stream(
    mut first: Option<Bytes>,
    mut rest: ReplyStream,
    record: CallMetricsGuard,
    permit: Option<OwnedSemaphorePermit>,
    is_stream: bool,
) -> impl Stream<Item = Result<Bytes, V3Error>> {
    let mut record = Some(record);
    stream::poll_fn(move |context| {
        let _held_by_the_stream = &permit;
        let next = match first.take() {
            Some(piece) => Ok(Some(piece)),
            None => ready!(rest.poll_chunk(context)),
        };
        let error = match next {
            Ok(Some(piece)) => {
                record.iter().for_each(|record| record.count_sent(piece.len()));
                return Poll::Ready(Some(Ok(piece)));
            }
            end => end.err(),
        };
        if let Some(record) = record.take() {
            record.finish(error.as_ref().map_or(Code::Ok, V3Error::code));
        }
        Poll::Ready(error.map(|error| if is_stream { Ok(stream_error_body(&error)) } else { Err(error) }))
    })
}

fn error_body(error: &V3Error) -> Bytes {
    let (text, code) = (serde_json::Value::from(error.to_string()), error.code() as i32);
    format!(r#"{{"error":{text},"message":{text},"code":{code}}}"#).into()
}

fn stream_error_body(error: &V3Error) -> Bytes {
    let (text, code, status) =
        (serde_json::Value::from(error.to_string()), error.code(), http_status(error.code()));
    let (number, reason) = (status.as_u16(), status.canonical_reason().unwrap_or_default());
    let fields = format!(
        r#""grpc_code":{},"http_code":{number},"message":{text},"http_status":"{reason}""#,
        code as i32
    );
    format!("{{\"error\":{{{fields}}}}}\n").into()
}

/// Maps a gRPC code to an HTTP status as etcd 3.4 does.
fn http_status(code: Code) -> StatusCode {
    match code {
        Code::Ok => StatusCode::OK,
        Code::Cancelled => StatusCode::REQUEST_TIMEOUT,
        Code::InvalidArgument | Code::OutOfRange => StatusCode::BAD_REQUEST,
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::FailedPrecondition => StatusCode::PRECONDITION_FAILED,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
    }
}
