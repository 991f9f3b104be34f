//! Streams a large response, rendering each chunk only when the socket is writable.
//!
//! The response pins a keyspace snapshot, so the connection is reset if the client reads too slowly or the snapshot
//! retains too much memory.

use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use nix::sys::socket::setsockopt;
use nix::{libc, setsockopt_impl, sockopt_impl};

use muster_trust::MaybeTlsStream;

use super::framing::BodyFraming;
use crate::read::stall_timeout::{MIN_BYTES_PER_SECOND, StallTimeout};
use crate::{LargeResponse, Store};

/// Maximum time that a client may stall while it reads a large response. The client is also disconnected if it falls
/// this far behind the minimum transfer rate.
const READER_STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// Lower bound on the timeout when waiting for the socket to become writable. It allows for the delay between a client
/// reading data and the server noticing it.
const MIN_STALL_TIMEOUT: Duration = Duration::from_millis(100);

const MEMORY_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Limit on unsent data in the socket buffer (tcp(7), TCP_NOTSENT_LOWAT). Data in flight does not count, so throughput
/// is unaffected.
const MAX_UNSENT_BYTES: u32 = 128 << 10;

#[derive(Debug)]
enum SendBodyError {
    Disconnected(io::Error),
    ReaderTooSlow,
    /// The response's keyspace snapshot keeps too much overwritten data in memory.
    RetainsTooMuch,
}

impl From<io::Error> for SendBodyError {
    fn from(error: io::Error) -> Self {
        Self::Disconnected(error)
    }
}

/// Guard that resets the TCP connection if a response is abandoned partway. The reset frees the kernel's buffers. It
/// also shows the client an error, whereas a normal close could look like the end of the body.
struct TcpResetGuard(Option<MaybeTlsStream>);

impl TcpResetGuard {
    /// Disarms the guard and returns the stream, so that the TCP connection is not reset.
    fn disarm(mut self) -> Option<MaybeTlsStream> {
        self.0.take()
    }
}

impl Drop for TcpResetGuard {
    fn drop(&mut self) {
        if let Some(stream) = &self.0
            && let Err(error) = stream.socket().set_zero_linger()
        {
            tracing::debug!(%error, "cannot reset the connection of an aborted response");
        }
    }
}

/// Sends the body after the headers have been sent. Returns the connection if it can be reused.
pub(crate) async fn send_large_response(
    stream: MaybeTlsStream,
    peer: SocketAddr,
    response: Box<LargeResponse>,
    framing: BodyFraming,
    store: Arc<Store>,
) -> Option<MaybeTlsStream> {
    let mut reset_guard = TcpResetGuard(Some(stream));
    let stream = reset_guard.0.as_mut()?;
    set_unsent_bytes_limit(stream, peer, MAX_UNSENT_BYTES);
    let (stall_timeout, last_memory_check) = (StallTimeout::new(READER_STALL_TIMEOUT), Instant::now());
    let mut sender =
        BodySender { stream: &mut *stream, response, stall_timeout, last_memory_check, store: &store };
    if let Err(failure) = sender.send_body(framing).await {
        log_aborted_response(&failure, peer, &sender.response, &store);
        return None;
    }
    // 0 restores the system default.
    set_unsent_bytes_limit(stream, peer, 0);
    let stream = reset_guard.disarm()?;
    if framing.keep_alive {
        return Some(stream);
    }
    stream.close().await;
    None
}

sockopt_impl!(TcpNotSentLowWatermark, SetOnly, libc::IPPROTO_TCP, libc::TCP_NOTSENT_LOWAT, u32);

fn set_unsent_bytes_limit(stream: &MaybeTlsStream, peer: SocketAddr, bytes: u32) {
    if let Err(error) = setsockopt(stream.socket(), TcpNotSentLowWatermark, &bytes) {
        tracing::debug!(%peer, %error, "cannot set TCP_NOTSENT_LOWAT on a client connection");
    }
}

struct BodySender<'a> {
    stream: &'a mut MaybeTlsStream,
    response: Box<LargeResponse>,
    stall_timeout: StallTimeout,
    last_memory_check: Instant,
    store: &'a Store,
}

impl BodySender<'_> {
    async fn send_body(&mut self, framing: BodyFraming) -> Result<(), SendBodyError> {
        loop {
            self.wait_until_writable().await?;
            let Some(chunk) = self.response.next_chunk() else { break };
            if !chunk.is_empty() {
                let size = format!("{:x}\r\n", chunk.len());
                match framing.chunked {
                    true => {
                        self.write(&mut [size.as_bytes(), &chunk, b"\r\n"].map(IoSlice::new)).await?;
                    }
                    false => self.write(&mut [IoSlice::new(&chunk)]).await?,
                }
            }
            drop(chunk);
            // Let other responses make progress.
            tokio::task::yield_now().await;
        }
        if framing.chunked {
            self.write(&mut [IoSlice::new(b"0\r\n\r\n")]).await?;
        }
        // TLS may still have buffered data.
        if matches!(self.stream, MaybeTlsStream::Tls(_)) { self.wait_until_writable().await } else { Ok(()) }
    }

    /// Waits until the socket is writable, enforcing the stall timeout and the memory limit.
    async fn wait_until_writable(&mut self) -> Result<(), SendBodyError> {
        let began = Instant::now();
        let timeout = self.stall_timeout.remaining().max(MIN_STALL_TIMEOUT);
        loop {
            if self.last_memory_check.elapsed() >= MEMORY_CHECK_INTERVAL {
                self.last_memory_check = Instant::now();
                if self.store.exceeds_memory_limit(&self.response) {
                    return Err(SendBodyError::RetainsTooMuch);
                }
            }
            let remaining = timeout.saturating_sub(began.elapsed());
            match tokio::time::timeout(remaining.min(MEMORY_CHECK_INTERVAL), self.stream.writable()).await {
                Ok(ready) => {
                    ready?;
                    break;
                }
                Err(_) if remaining <= MEMORY_CHECK_INTERVAL => return Err(SendBodyError::ReaderTooSlow),
                Err(_) => {}
            }
        }
        self.stall_timeout.record_wait(began.elapsed());
        Ok(())
    }

    async fn write(&mut self, mut parts: &mut [IoSlice<'_>]) -> Result<(), SendBodyError> {
        while !parts.is_empty() {
            match self.stream.try_write_vectored(parts) {
                Ok(0) => return Err(io::Error::from(io::ErrorKind::WriteZero).into()),
                Ok(written) => {
                    self.stall_timeout.record_bytes(written);
                    IoSlice::advance_slices(&mut parts, written);
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => self.wait_until_writable().await?,
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }
}

fn log_aborted_response(failure: &SendBodyError, peer: SocketAddr, response: &LargeResponse, store: &Store) {
    let why = match failure {
        SendBodyError::Disconnected(error) => {
            tracing::debug!(%peer, %error, "client disconnected during a large response");
            return;
        }
        SendBodyError::ReaderTooSlow => {
            format!("the client reads slower than {} KiB/s", MIN_BYTES_PER_SECOND >> 10)
        }
        SendBodyError::RetainsTooMuch => "the response keeps too much overwritten data in memory".into(),
    };
    store.metrics().http.slow_reader_disconnects.inc();
    let key = format!("/{}", String::from_utf8_lossy(response.key().as_bytes()).trim_start_matches('/'));
    tracing::warn!(%peer, key, reason = why, "large response aborted; resetting the connection");
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;

    async fn pair() -> (MaybeTlsStream, std::net::TcpStream) {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        (MaybeTlsStream::Plain(listener.accept().await.unwrap().0), client)
    }

    #[tokio::test]
    async fn unfinished_response_resets_the_connection() {
        for finished in [false, true] {
            let (mut stream, mut client) = pair().await;
            stream.writable().await.unwrap();
            assert_eq!(stream.try_write_vectored(&[IoSlice::new(b"begun")]).unwrap(), 5);
            let mut chunk = [0; 5];
            client.read_exact(&mut chunk).unwrap();
            let reset_guard = TcpResetGuard(Some(stream));
            if finished {
                drop(reset_guard.disarm());
            } else {
                drop(reset_guard);
            }
            let ended = client.read(&mut chunk).map_err(|error| error.kind());
            let expected = if finished { Ok(0) } else { Err(io::ErrorKind::ConnectionReset) };
            assert_eq!(ended, expected);
        }
    }
}
