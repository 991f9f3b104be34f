//! A TCP connection with or without TLS. TLS buffers writes while the socket is full; [`MaybeTlsStream::writable`] and
//! [`MaybeTlsStream::flush_tls_buffer`] send the buffered data.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio_rustls::TlsStream;

use crate::Certificate;

/// Time limit for sending `close_notify`.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub enum MaybeTlsStream {
    Plain(TcpStream),
    /// A TLS connection. It is boxed to keep the enum small for plain connections.
    Tls(Box<TlsSession>),
}

/// A TLS stream and the peer's certificate.
#[derive(Debug)]
pub struct TlsSession {
    io: TlsStream<TcpStream>,
    certificate: Option<Arc<Certificate>>,
}

impl MaybeTlsStream {
    pub(super) fn from_tls(io: TlsStream<TcpStream>, certificate: Option<Certificate>) -> Self {
        Self::Tls(Box::new(TlsSession { io, certificate: certificate.map(Arc::new) }))
    }

    /// Returns the peer's certificate, if it presented one.
    pub fn certificate(&self) -> Option<&Arc<Certificate>> {
        match self {
            Self::Plain(_) => None,
            Self::Tls(session) => session.certificate.as_ref(),
        }
    }

    /// Returns the underlying socket. Use it only for socket options.
    pub fn socket(&self) -> &TcpStream {
        match self {
            Self::Plain(stream) => stream,
            Self::Tls(session) => session.io.get_ref().0,
        }
    }

    /// Waits for data or the end of the stream.
    pub async fn readable(&mut self) -> io::Result<()> {
        match self {
            Self::Plain(stream) => stream.readable().await,
            Self::Tls(session) => session.io.fill_buf().await.map(drop),
        }
    }

    /// Reads without waiting. Fails with `WouldBlock` if no data is available.
    pub fn try_read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self {
            Self::Plain(stream) => stream.try_read(buffer),
            Self::Tls(session) => {
                let (mut context, mut buffer) = (Context::from_waker(Waker::noop()), ReadBuf::new(buffer));
                match Pin::new(&mut session.io).poll_read(&mut context, &mut buffer) {
                    Poll::Ready(read) => read.map(|()| buffer.filled().len()),
                    Poll::Pending => Err(io::ErrorKind::WouldBlock.into()),
                }
            }
        }
    }

    /// Flushes buffered TLS data and waits until the socket is writable.
    pub async fn writable(&mut self) -> io::Result<()> {
        match self {
            Self::Plain(stream) => stream.writable().await,
            Self::Tls(session) => {
                session.io.flush().await?;
                session.io.get_ref().0.writable().await
            }
        }
    }

    /// Writes without waiting. Fails with `WouldBlock` if nothing can be written.
    pub fn try_write_vectored(&mut self, parts: &[IoSlice<'_>]) -> io::Result<usize> {
        match self {
            Self::Plain(stream) => stream.try_write_vectored(parts),
            Self::Tls(session) => {
                // No waker is needed: callers wait with `writable`.
                let mut context = Context::from_waker(Waker::noop());
                match Pin::new(&mut session.io).poll_write_vectored(&mut context, parts) {
                    Poll::Ready(written) => written,
                    Poll::Pending => Err(io::ErrorKind::WouldBlock.into()),
                }
            }
        }
    }

    /// Flushes buffered TLS data.
    pub async fn flush_tls_buffer(&mut self) -> io::Result<()> {
        match self {
            Self::Plain(_) => Ok(()),
            Self::Tls(session) => session.io.flush().await,
        }
    }

    /// Closes the connection. With TLS, sends `close_notify` so the peer can distinguish a complete body from a
    /// truncated one.
    pub async fn close(mut self) {
        if let Self::Tls(session) = &mut self {
            // Best effort.
            let _ = tokio::time::timeout(CLOSE_TIMEOUT, session.io.shutdown()).await;
        }
    }

    pub fn into_split(self) -> (ReadHalf, WriteHalf) {
        match self {
            Self::Plain(stream) => {
                let (read, write) = stream.into_split();
                (ReadHalf::Plain(read), WriteHalf::Plain(write))
            }
            Self::Tls(session) => {
                let (read, write) = tokio::io::split(session.io);
                (ReadHalf::Tls(read), WriteHalf::Tls(write))
            }
        }
    }
}

#[derive(Debug)]
pub enum ReadHalf {
    Plain(OwnedReadHalf),
    Tls(tokio::io::ReadHalf<TlsStream<TcpStream>>),
}

#[derive(Debug)]
pub enum WriteHalf {
    Plain(OwnedWriteHalf),
    Tls(tokio::io::WriteHalf<TlsStream<TcpStream>>),
}

/// Evaluates `$call` with `$stream` bound to the underlying stream, whether it is plain TCP or TLS.
macro_rules! either {
    ($this:expr, $stream:ident => $call:expr) => {
        match $this.get_mut() {
            Self::Plain($stream) => $call,
            Self::Tls($stream) => $call,
        }
    };
}

impl AsyncRead for MaybeTlsStream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_read(cx, buffer),
            Self::Tls(session) => Pin::new(&mut session.io).poll_read(cx, buffer),
        }
    }
}

impl AsyncWrite for MaybeTlsStream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_write(cx, bytes),
            Self::Tls(session) => Pin::new(&mut session.io).poll_write(cx, bytes),
        }
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_write_vectored(cx, parts),
            Self::Tls(session) => Pin::new(&mut session.io).poll_write_vectored(cx, parts),
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_flush(cx),
            Self::Tls(session) => Pin::new(&mut session.io).poll_flush(cx),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_shutdown(cx),
            Self::Tls(session) => {
                // A peer that has already disconnected is not an error.
                match ready!(Pin::new(&mut session.io).poll_shutdown(cx)) {
                    Err(error) if error.kind() == io::ErrorKind::NotConnected => Poll::Ready(Ok(())),
                    done => Poll::Ready(done),
                }
            }
        }
    }
}

impl AsyncRead for ReadHalf {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        either!(self, stream => Pin::new(stream).poll_read(cx, buffer))
    }
}

impl AsyncWrite for WriteHalf {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        either!(self, stream => Pin::new(stream).poll_write(cx, bytes))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        either!(self, stream => Pin::new(stream).poll_write_vectored(cx, parts))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        either!(self, stream => Pin::new(stream).poll_flush(cx))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        either!(self, stream => Pin::new(stream).poll_shutdown(cx))
    }
}
