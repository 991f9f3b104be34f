//! Passes requests to a simulated network. Failover, timeouts and watches lie above it and are the real ones.

use std::io;
use std::pin::Pin;
use std::sync::Mutex;
use std::task::{Context, Poll};

use futures_util::stream::{self, BoxStream, StreamExt};
use hyper::body::{Body, Bytes, Frame};

use crate::process::SimulatedResponse;

pub(super) fn to_http_response(response: SimulatedResponse) -> reqwest::Response {
    response.map(|body| reqwest::Body::wrap(DelayedBody(Mutex::new(stream::once(body).boxed())))).into()
}

/// A response body of one chunk. The mutex only makes it `Sync`.
struct DelayedBody(Mutex<BoxStream<'static, io::Result<Vec<u8>>>>);

impl Body for DelayedBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let mut chunks = self.0.lock().expect("body lock poisoned");
        chunks.poll_next_unpin(context).map_ok(|bytes| Frame::data(bytes.into()))
    }
}
