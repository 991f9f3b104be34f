//! HTTP response bodies, complete or streamed.

use std::pin::Pin;
use std::task::{Context, Poll};

use hyper::body::{Body, Frame, SizeHint};
use tokio::sync::mpsc;
use tokio_util::bytes::Bytes;

#[derive(Debug)]
pub enum HttpBody {
    /// The complete body; `None` once it has been sent.
    Full(Option<Bytes>),
    /// Chunks from a channel, until the sender is dropped. A slow client applies backpressure to the sender.
    Stream(mpsc::Receiver<Bytes>),
}

impl From<String> for HttpBody {
    fn from(text: String) -> Self {
        Self::Full(Some(text.into()))
    }
}

impl Body for HttpBody {
    type Data = Bytes;
    type Error = !;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, !>>> {
        let next = match self.get_mut() {
            Self::Full(bytes) => Poll::Ready(bytes.take()),
            Self::Stream(receiver) => receiver.poll_recv(context),
        };
        next.map(|bytes| bytes.map(|bytes| Ok(Frame::data(bytes))))
    }

    fn is_end_stream(&self) -> bool {
        matches!(self, Self::Full(bytes) if bytes.as_ref().is_none_or(Bytes::is_empty))
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Full(bytes) => SizeHint::with_exact(bytes.as_ref().map_or(0, Bytes::len) as u64),
            Self::Stream(_) => SizeHint::default(),
        }
    }
}
