//! Encodes responses and hands them to the transport: at once, or piece by piece from another task.

use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_util::future::BoxFuture;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio_util::task::AbortOnDropHandle;

use muster_proto::{Bytes, Code, JsonMessage, JsonStyle, Message, V3Error};

use super::call::{Encoding, GRPC_PREFIX_BYTES};

/// Maximum number of encoded response chunks that are queued for a client.
const MAX_QUEUED_CHUNKS: usize = 1;

/// The gateway wraps each message of a stream in this prefix and [`JSON_STREAM_SUFFIX`].
pub(super) const JSON_STREAM_PREFIX: &[u8] = b"{\"result\":";
pub(super) const JSON_STREAM_SUFFIX: &[u8] = b"}\n";

/// The encoded response of a call.
pub(crate) enum Reply {
    Whole(Bytes),
    Stream(ReplyStream),
}

impl Reply {
    pub(super) fn whole(encoding: Encoding, message: &(impl Message + JsonMessage)) -> Self {
        let mut out = Vec::new();
        match encoding {
            Encoding::Protobuf => append_grpc_frame(&mut out, message),
            Encoding::Json => message.write_json(&mut out, JsonStyle::Gateway),
        }
        Self::Whole(out.into())
    }

    /// Runs `produce` on `runtime` until it finishes or the reply is dropped.
    pub(super) fn spawn<F>(runtime: &Handle, produce: impl FnOnce(ResponseChunkSender) -> F) -> Self
    where
        F: Future<Output = Result<(), V3Error>> + Send + 'static,
    {
        let (sender, pieces) = mpsc::channel(MAX_QUEUED_CHUNKS);
        let producing: BoxFuture<'static, F::Output> = Box::pin(produce(ResponseChunkSender(sender)));
        let producer = AbortOnDropHandle::new(runtime.spawn(producing));
        Self::Stream(ReplyStream { pieces, producer: Some(producer) })
    }
}

/// Stream of encoded response chunks. A separate task produces them, no faster than the client reads them.
pub(crate) struct ReplyStream {
    pieces: mpsc::Receiver<Bytes>,
    /// Task that produces the chunks; `None` once the task's result has been returned.
    producer: Option<AbortOnDropHandle<Result<(), V3Error>>>,
}

impl ReplyStream {
    /// Polls for the next chunk of the response. Gives `Ok(None)` once the call has ended successfully, and `Err` if
    /// the call failed.
    pub(crate) fn poll_chunk(&mut self, context: &mut Context<'_>) -> Poll<Result<Option<Bytes>, V3Error>> {
        if let Some(piece) = ready!(self.pieces.poll_recv(context)) {
            return Poll::Ready(Ok(Some(piece)));
        }
        let Some(producer) = &mut self.producer else { return Poll::Ready(Ok(None)) };
        let result = ready!(Pin::new(producer).poll(context));
        self.producer = None;
        let failed = |error| Err(V3Error::Other(Code::Internal, format!("the call's task failed: {error}")));
        Poll::Ready(result.unwrap_or_else(failed).map(|()| None))
    }
}

pub(crate) struct ResponseChunkSender(mpsc::Sender<Bytes>);

impl ResponseChunkSender {
    /// Queues one chunk of the response. Waits while the queue is full.
    pub(crate) async fn send(&self, piece: impl Into<Bytes>) -> Result<(), V3Error> {
        let gone = |_| V3Error::Other(Code::Cancelled, "context canceled".into());
        self.0.send(piece.into()).await.map_err(gone)
    }
}

/// The response stream of a call.
pub(crate) struct ResponseSender<T> {
    pub(super) pieces: ResponseChunkSender,
    pub(super) encoding: Encoding,
    message: PhantomData<T>,
}

impl<T: Message + JsonMessage> ResponseSender<T> {
    pub(super) fn new(pieces: ResponseChunkSender, encoding: Encoding) -> Self {
        Self { pieces, encoding, message: PhantomData }
    }

    /// Sends one message. Waits while the client is not reading, and fails if it has gone.
    pub(crate) async fn send(&self, message: &T) -> Result<(), V3Error> {
        let mut out = Vec::new();
        match self.encoding {
            Encoding::Protobuf => append_grpc_frame(&mut out, message),
            Encoding::Json => {
                out.extend_from_slice(JSON_STREAM_PREFIX);
                message.write_json(&mut out, JsonStyle::Gateway);
                out.extend_from_slice(JSON_STREAM_SUFFIX);
            }
        }
        self.pieces.send(out).await
    }
}

pub(super) fn append_grpc_frame(out: &mut Vec<u8>, message: &impl Message) {
    let length = message.encoded_len();
    out.reserve(GRPC_PREFIX_BYTES + length);
    append_grpc_prefix(out, length);
    message.encode_raw(out);
}

/// Appends the prefix of a gRPC message: a zero byte for "not compressed", then the message's length.
pub(super) fn append_grpc_prefix(out: &mut Vec<u8>, length: usize) {
    out.push(0);
    out.extend_from_slice(&u32::try_from(length).unwrap_or(u32::MAX).to_be_bytes());
}
