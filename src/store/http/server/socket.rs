//! Wraps the client socket for hyper: replays buffered input, rewrites request targets and tracks progress.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::bytes::{Buf, Bytes};

use muster_trust::MaybeTlsStream;

use super::service::HttpExchangeState;
use super::target::RequestTargetRewriter;

/// Writes up to this size are copied into one buffer, which is cheaper than a vectored write.
const MAX_COALESCED_WRITE_BYTES: usize = 2 << 10;

/// Limit on the input that is read ahead of hyper in order to notice a disconnect.
const MAX_READ_AHEAD_BYTES: usize = 1 << 10;

/// Wrapper around the client socket that hyper reads and writes. It first returns any bytes that were already read from
/// the socket. It also percent-encodes request targets that hyper would reject, and records reads and flushes.
pub(crate) struct HyperSocket<'a> {
    stream: &'a mut MaybeTlsStream,
    /// Bytes from the client in which request targets have not been percent-encoded yet.
    raw_input: Bytes,
    /// Bytes from the client, with request targets percent-encoded, that hyper has not read yet.
    rewritten_input: Bytes,
    rewriter: RequestTargetRewriter,
    exchange_state: Arc<HttpExchangeState>,
}

impl<'a> HyperSocket<'a> {
    /// Wraps `stream`. `read_ahead` holds the bytes already read from it.
    pub(crate) fn new(
        stream: &'a mut MaybeTlsStream,
        read_ahead: Bytes,
        exchange_state: Arc<HttpExchangeState>,
    ) -> Self {
        Self {
            stream,
            raw_input: read_ahead,
            rewritten_input: Bytes::new(),
            rewriter: RequestTargetRewriter::default(),
            exchange_state,
        }
    }

    /// Like [`Self::new`], but for HTTP/2, whose frames have no request lines to rewrite.
    pub(crate) fn for_http2(stream: &'a mut MaybeTlsStream, read_ahead: Bytes) -> Self {
        Self { rewriter: RequestTargetRewriter::DISABLED, ..Self::new(stream, read_ahead, Arc::default()) }
    }

    /// Returns all client input that hyper has not parsed: `parsed_last` (the rest of hyper's read buffer), followed by
    /// the bytes buffered in this wrapper.
    pub(crate) fn into_unparsed_input(self, parsed_last: &[u8]) -> Vec<u8> {
        [parsed_last, &*self.rewritten_input, &*self.raw_input].concat()
    }

    /// Fails if the client has closed the connection. Hyper does not read while it waits for response data, so it would
    /// not notice a disconnect during an idle streaming response.
    fn check_connected(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        if self.raw_input.len() >= MAX_READ_AHEAD_BYTES {
            return Ok(());
        }
        let mut bytes = [0; MAX_READ_AHEAD_BYTES];
        let mut buffer = ReadBuf::new(&mut bytes);
        if Pin::new(&mut *self.stream).poll_read(cx, &mut buffer)?.is_ready() {
            if buffer.filled().is_empty() {
                return Err(io::ErrorKind::ConnectionAborted.into());
            }
            self.raw_input = [&*self.raw_input, buffer.filled()].concat().into();
            cx.waker().wake_by_ref();
        }
        Ok(())
    }

    /// Percent-encodes the request targets in `buffer` from offset `start` on. Bytes that cannot be passed to hyper yet
    /// are removed from `buffer` and kept for the next read.
    fn rewrite_input(&mut self, buffer: &mut ReadBuf<'_>, start: usize) {
        let exchange_state = &self.exchange_state;
        let bytes = &buffer.filled()[start..];
        let rewritten = self.rewriter.rewrite(bytes, || exchange_state.take_body_length());
        if rewritten.consumed_bytes < bytes.len() {
            self.raw_input = [&bytes[rewritten.consumed_bytes..], &*self.raw_input].concat().into();
        }
        match rewritten.replacement {
            Some(changed) => {
                self.rewritten_input = changed.into();
                buffer.set_filled(start);
                fill_read_buf(&mut self.rewritten_input, buffer);
            }
            None => buffer.set_filled(start + rewritten.consumed_bytes),
        }
    }
}

/// Moves bytes from the front of `bytes` into `buffer`, as many as fit.
fn fill_read_buf(bytes: &mut Bytes, buffer: &mut ReadBuf<'_>) {
    let length = bytes.len().min(buffer.remaining());
    buffer.put_slice(&bytes[..length]);
    bytes.advance(length);
}

impl AsyncRead for HyperSocket<'_> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let start = buffer.filled().len();
        let this = &mut *self;
        if this.rewritten_input.is_empty() {
            if this.raw_input.is_empty() {
                ready!(Pin::new(&mut *this.stream).poll_read(cx, buffer))?;
            } else {
                fill_read_buf(&mut this.raw_input, buffer);
            }
            if buffer.filled().len() > start {
                this.rewrite_input(buffer, start);
            }
        } else {
            fill_read_buf(&mut this.rewritten_input, buffer);
        }
        if buffer.filled().len() > start {
            this.exchange_state.record_bytes_received();
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for HyperSocket<'_> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut *self.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let length = parts.iter().map(|part| part.len()).sum();
        let mut small = [0; MAX_COALESCED_WRITE_BYTES];
        let Some(gathered) = small.get_mut(..length) else {
            return Pin::new(&mut *self.stream).poll_write_vectored(cx, parts);
        };
        let mut rest = &mut gathered[..];
        for part in parts {
            let (target, tail) = rest.split_at_mut(part.len());
            target.copy_from_slice(part);
            rest = tail;
        }
        Pin::new(&mut *self.stream).poll_write(cx, gathered)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    /// Flushes the socket and records that all output has been sent. Hyper calls this only when its own write buffer is
    /// empty.
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(Pin::new(&mut *self.stream).poll_flush(cx))?;
        self.exchange_state.record_flush();
        if self.exchange_state.ends_on_disconnect() {
            self.check_connected(cx)?;
        }
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.stream).poll_shutdown(cx)
    }
}
