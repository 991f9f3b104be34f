//! One gRPC call to one endpoint: message framing, statuses, and whether a failed call may have been applied.

use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use hyper::body::{Body, Frame};
use reqwest::header::{HeaderMap, HeaderValue};
use tokio::sync::mpsc;
use tokio_util::bytes::{Buf, BytesMut};
use url::Url;

use muster_proto::{Bytes, Code, Message, V3Error};

use super::V3ClientError;
use crate::error::FailureKind;
use crate::request::RequestFailure;

/// Size of a gRPC frame header: a one-byte compression flag and a four-byte message length.
const FRAME_HEADER_BYTES: usize = 5;
/// Maximum size of a response message. etcd's own client has the same limit.
pub(super) const MAX_RESPONSE_BYTES: usize = i32::MAX as usize;
const MAX_QUEUED_REQUESTS: usize = 16;
/// etcd's error for a write that did not enter the Raft log, as during a leadership transfer.
pub(super) const PROPOSAL_DROPPED_MESSAGE: &str = "raft proposal dropped";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CallKind {
    Read,
    Write,
    ServerStream,
    Bidirectional,
}

pub(super) struct GrpcCall {
    path: &'static str,
    frame: Bytes,
    pub kind: CallKind,
    pub token: Option<HeaderValue>,
    pub max_response_bytes: usize,
}

pub(super) enum CallFailure {
    Status(V3Error),
    Transport(RequestFailure),
}

impl CallFailure {
    fn protocol_error(text: impl Into<String>) -> Self {
        Self::Transport(RequestFailure { text: text.into(), may_be_applied: true, kind: FailureKind::Other })
    }

    /// Returns `Ok` with the server's error if that error is final. Returns `Err` if only this endpoint failed, so that
    /// another endpoint might serve the call.
    pub(crate) fn into_server_error(self) -> Result<V3Error, RequestFailure> {
        let error = match self {
            Self::Status(error) => error,
            Self::Transport(failure) => return Err(failure),
        };
        let text = error.to_string();
        let may_be_applied = match (&error, error.code()) {
            (V3Error::Unhealthy, _) => return Ok(error),
            (V3Error::NoLeader | V3Error::NotCapable, _) => false,
            // The status code of a learner's refusal depends on etcd's version.
            _ if text.ends_with("not supported for learner") || text == PROPOSAL_DROPPED_MESSAGE => false,
            (_, Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled) => true,
            // etcd reports Go's `context canceled` and `context deadline exceeded` errors with the code `Unknown`.
            (_, Code::Unknown) if text.starts_with("context ") => true,
            _ => return Ok(error),
        };
        Err(RequestFailure { text, may_be_applied, kind: FailureKind::Other })
    }

    /// Converts this failure to a client error, for a stream that was already open when it failed.
    pub(crate) fn into_error(self, endpoint: &Url) -> V3ClientError {
        self.into_server_error().map_or_else(
            |failure| V3ClientError::Unavailable { attempts: vec![failure.into_attempt(endpoint)] },
            V3ClientError::Server,
        )
    }
}

impl GrpcCall {
    pub(crate) fn new(path: &'static str, request: &impl Message, kind: CallKind) -> Self {
        Self {
            path,
            frame: encode_frame(&request.encode_to_vec()),
            kind,
            token: None,
            max_response_bytes: MAX_RESPONSE_BYTES,
        }
    }

    pub(crate) fn check_request_size(&self, max_bytes: usize) -> Result<(), V3Error> {
        check_size("trying to send", self.frame.len() - FRAME_HEADER_BYTES, max_bytes)
    }

    /// Sends the call and waits for its first response. With `requires_leader`, a member that has no leader rejects the
    /// call.
    pub(crate) async fn send(
        &self,
        http: &reqwest::Client,
        endpoint: &Url,
        requires_leader: bool,
        timeout: Duration,
    ) -> Result<RawResponseStream, CallFailure> {
        let unsent = Arc::new(Mutex::new(Some(self.frame.clone())));
        let exchange = self.send_and_read_first_message(http, endpoint, requires_leader, unsent.clone());
        let timed_out = |_| Err(CallFailure::Transport(RequestFailure::timed_out(timeout)));
        let mut outcome = tokio::time::timeout(timeout, exchange).await.unwrap_or_else(timed_out);
        if let Err(CallFailure::Transport(failure)) = &mut outcome {
            // If the message is still unsent, remove it, so that it certainly never reaches the server.
            failure.may_be_applied &= unsent.lock().expect("request lock poisoned").take().is_none();
        }
        outcome
    }

    async fn send_and_read_first_message(
        &self,
        http: &reqwest::Client,
        endpoint: &Url,
        requires_leader: bool,
        first: Arc<Mutex<Option<Bytes>>>,
    ) -> Result<RawResponseStream, CallFailure> {
        let is_bidirectional = self.kind == CallKind::Bidirectional;
        let (requests, more) = is_bidirectional.then(|| mpsc::channel(MAX_QUEUED_REQUESTS)).unzip();
        let mut url = endpoint.clone();
        url.set_path(self.path);
        let mut request = http.post(url).body(reqwest::Body::wrap(RequestBody { first: Some(first), more }));
        if let Some(token) = &self.token {
            request = request.header("token", token.clone());
        }
        if requires_leader {
            request = request.header("hasleader", "true");
        }
        let response = request.send().await.map_err(transport_failure)?;
        let has_ended = has_ok_status(response.headers())?;
        if !response.status().is_success() {
            return Err(CallFailure::protocol_error(format!(
                "not a gRPC response: status {}",
                response.status()
            )));
        }
        let (endpoint, buffer) = (endpoint.clone(), BytesMut::new());
        let mut stream = RawResponseStream {
            endpoint,
            body: response.into(),
            buffer,
            first: None,
            has_ended,
            requests,
            max_message_bytes: self.max_response_bytes,
        };
        let first =
            stream.next().await?.ok_or_else(|| CallFailure::protocol_error("the response is empty"))?;
        if matches!(self.kind, CallKind::Read | CallKind::Write) && stream.next().await?.is_some() {
            return Err(CallFailure::protocol_error("more than one response"));
        }
        stream.first = Some(first);
        Ok(stream)
    }
}

/// Fails with the error of Go's gRPC client if a message exceeds a limit of this client.
fn check_size(action: &str, bytes: usize, max_bytes: usize) -> Result<(), V3Error> {
    if bytes <= max_bytes {
        return Ok(());
    }
    let text = format!("{action} message larger than max ({bytes} vs. {max_bytes})");
    Err(V3Error::Other(Code::ResourceExhausted, text))
}

fn transport_failure(error: reqwest::Error) -> CallFailure {
    let mut failure = RequestFailure::from_http(error);
    // The HTTP/2 library reports this error if the server replies with TLS or HTTP/1.
    if failure.text.ends_with("frame with invalid size") {
        failure.text = "the reply is not gRPC; the endpoint may need https, or may lack the v3 API".into();
    }
    CallFailure::Transport(failure)
}

/// Returns `true` if `headers` contain the gRPC status OK, and `false` if they contain no gRPC status. Any other status
/// becomes an error.
fn has_ok_status(headers: &HeaderMap) -> Result<bool, CallFailure> {
    match tonic::Status::from_header_map(headers) {
        Some(status) if status.code() != Code::Ok => Err(CallFailure::Status(status.into())),
        status => Ok(status.is_some()),
    }
}

fn encode_frame(message: &[u8]) -> Bytes {
    let length = u32::try_from(message.len()).unwrap_or(u32::MAX);
    [&[0][..], &length.to_be_bytes(), message].concat().into()
}

struct RequestBody {
    first: Option<Arc<Mutex<Option<Bytes>>>>,
    more: Option<mpsc::Receiver<Bytes>>,
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = std::io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        if let Some(first) = self.first.take() {
            let message = first.lock().expect("request lock poisoned").take();
            let withdrawn = || std::io::Error::other("the request was withdrawn");
            return Poll::Ready(Some(message.map(Frame::data).ok_or_else(withdrawn)));
        }
        match &mut self.more {
            Some(more) => more.poll_recv(context).map(|next| next.map(|bytes| Ok(Frame::data(bytes)))),
            None => Poll::Ready(None),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.first.is_none() && self.more.is_none()
    }
}

/// The encoded responses of one call.
#[derive(Debug)]
pub(super) struct RawResponseStream {
    endpoint: Url,
    body: reqwest::Body,
    buffer: BytesMut,
    /// First response message, which [`GrpcCall::send`] has already received; `None` once it has been consumed.
    first: Option<Bytes>,
    has_ended: bool,
    max_message_bytes: usize,
    requests: Option<mpsc::Sender<Bytes>>,
}

impl RawResponseStream {
    pub(crate) fn endpoint(&self) -> &Url {
        &self.endpoint
    }

    pub(crate) fn decode_first_message<M: Message + Default>(&mut self) -> Result<M, V3ClientError> {
        M::decode(self.first.take().unwrap_or_default()).map_err(|error| self.malformed_error(&error))
    }

    pub(crate) fn malformed_error(&self, error: &dyn std::fmt::Display) -> V3ClientError {
        let failure =
            RequestFailure { text: error.to_string(), may_be_applied: true, kind: FailureKind::Other };
        V3ClientError::Malformed { attempt: failure.into_attempt(&self.endpoint) }
    }

    pub(crate) async fn send(&self, message: Bytes) {
        if let Some(requests) = &self.requests {
            // Sending fails only if the call has ended, and `next` reports that.
            let _ = requests.send(encode_frame(&message)).await;
        }
    }

    /// Returns the next response message, or `None` at the end of the stream. Cancel safe.
    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>, CallFailure> {
        if let Some(first) = self.first.take() {
            return Ok(Some(first));
        }
        loop {
            if let Some(message) = take_complete_message(&mut self.buffer, self.max_message_bytes)? {
                return Ok(Some(message));
            }
            if self.has_ended && self.buffer.is_empty() {
                return Ok(None);
            }
            let frame = std::future::poll_fn(|context| Pin::new(&mut self.body).poll_frame(context)).await;
            let frame = frame.ok_or_else(|| CallFailure::protocol_error("the response is incomplete"))?;
            let frame = frame.map_err(transport_failure)?;
            if let Some(data) = frame.data_ref() {
                self.buffer.extend_from_slice(data);
            } else if let Some(trailers) = frame.trailers_ref() {
                self.has_ended = has_ok_status(trailers)?;
            }
        }
    }
}

/// Removes the first message from `buffer` if it is complete.
fn take_complete_message(buffer: &mut BytesMut, max_bytes: usize) -> Result<Option<Bytes>, CallFailure> {
    let Some([is_compressed, length @ ..]) = buffer.first_chunk::<FRAME_HEADER_BYTES>().copied() else {
        return Ok(None);
    };
    let length = u32::from_be_bytes(length) as usize;
    if is_compressed != 0 || length > MAX_RESPONSE_BYTES {
        return Err(CallFailure::protocol_error("the response is compressed, too large or not gRPC"));
    }
    check_size("grpc: received", length, max_bytes).map_err(CallFailure::Status)?;
    if buffer.len() < FRAME_HEADER_BYTES + length {
        return Ok(None);
    }
    buffer.advance(FRAME_HEADER_BYTES);
    Ok(Some(buffer.split_to(length).freeze()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_split_at_any_chunk_boundary() {
        let (mut buffer, mut messages) = (BytesMut::new(), Vec::new());
        for byte in [encode_frame(b"one"), encode_frame(b""), encode_frame(b"three")].concat() {
            buffer.extend_from_slice(&[byte]);
            messages.extend(take_complete_message(&mut buffer, 5).ok().unwrap());
        }
        assert_eq!(messages, ["one", "", "three"]);
        assert!(take_complete_message(&mut BytesMut::from("<html>"), usize::MAX).is_err());
    }

    #[test]
    fn only_a_certain_refusal_lets_a_write_fail_over() {
        let classify =
            |error| CallFailure::Status(error).into_server_error().map_err(|failure| failure.may_be_applied);
        assert_eq!(classify(V3Error::NoLeader), Err(false));
        for error in [V3Error::Timeout, V3Error::LeaderChanged, V3Error::Stopped] {
            assert_eq!(classify(error), Err(true));
        }
        assert_eq!(classify(V3Error::NoSpace), Ok(V3Error::NoSpace));
    }
}
