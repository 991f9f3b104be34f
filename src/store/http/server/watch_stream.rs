//! Writes watch events directly to the socket. An idle watch holds no buffer. Disconnected and stalled clients are
//! detected and closed.

use std::io::{self, IoSlice, Write};
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Sleep;
use tokio_util::bytes::Bytes;
use tokio_util::sync::CancellationToken;

use muster_keyspace::KeyspaceEvent;
use muster_trust::MaybeTlsStream;

use super::framing::BodyFraming;
use crate::http::authorization::Authorization;
use crate::limits::RESPONSE_CHUNK_BYTES;
use crate::{EventJson, QueuedEvent, Store, Subscription, WatchEndReason};

/// Time without write progress after which the connection is closed.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// Limit on the pipelined input that is buffered during a watch.
const MAX_PIPELINED_BYTES: usize = 4 << 10;

pub(crate) struct WatchResponse {
    pub subscription: Subscription,
    /// The watch ends when this authorization becomes invalid.
    pub authorization: Authorization,
    pub idle_timeout: Option<Duration>,
    pub framing: BodyFraming,
}

/// Writes events to the client until the watch ends, then waits for the client's next request. Returns the connection
/// and the bytes already read of that request. Returns `None` if the connection cannot be reused.
pub(crate) async fn stream_events(
    mut stream: MaybeTlsStream,
    peer: SocketAddr,
    watch: WatchResponse,
    mut pipelined: Vec<u8>,
    store: Arc<Store>,
    stop: CancellationToken,
) -> Option<(MaybeTlsStream, Bytes)> {
    let WatchResponse { mut subscription, mut authorization, idle_timeout, framing } = watch;
    // Boxed, so that a watch without a timeout holds no timer.
    let mut idle_timer = idle_timeout.map(|timeout| Box::pin(tokio::time::sleep(timeout)));
    let mut cancelled = pin!(stop.cancelled());
    let ended = loop {
        if !catch_up(&store, &mut subscription).await {
            // Close without terminating the body, so that the client sees an error.
            log_watch_history_lost(&store, peer, &subscription);
            return None;
        }
        tokio::select! {
            biased;
            // Polled first, so that revoked access takes effect before later events are sent.
            () = authorization.wait_auth_changed() => {
                // Boxed, to keep the future small; this path is rare.
                if Box::pin(authorization.recheck()).await.is_err() {
                    break false;
                }
            }
            // Close without terminating the body, as etcd does. Clients fail over only if they see an error.
            () = &mut cancelled => return None,
            queued = next_event_or_idle(&mut subscription, &mut idle_timer) => match queued {
                Ok(queued) => {
                    let last = subscription.should_end();
                    if let Err(error) = send_event(&mut stream, framing, &queued, last).await {
                        handle_write_error(&stream, &store, peer, &subscription, &error);
                        return None;
                    }
                    if last {
                        break true;
                    }
                }
                Err(WatchEndReason::Done | WatchEndReason::Closed) => break false,
                // The queue overflowed or a snapshot was installed; continue from the history.
                Err(WatchEndReason::ContinueFromHistory(_)) => {}
            },
            connected = read_ahead(&mut stream, &mut pipelined), if pipelined.len() < MAX_PIPELINED_BYTES => if !connected { return None },
        }
    };
    drop((subscription, authorization));
    if !ended {
        finish_body(&mut stream, framing).await.ok()?;
    }
    if !framing.keep_alive {
        Box::pin(stream.close()).await;
        return None;
    }
    // Stay on the watch runtime until the next request arrives. Moving thousands of connections back to the client
    // runtime at once would delay the delivery of this event to other watchers.
    if pipelined.is_empty() {
        tokio::select! {
            () = cancelled => return None,
            connected = read_ahead(&mut stream, &mut pipelined) => if !connected { return None },
        }
    }
    Some((stream, pipelined.into()))
}

/// Queues the events that a lagging watch has missed, from the in-memory history or the journal. Returns false if
/// neither still has them.
async fn catch_up(store: &Store, subscription: &mut Subscription) -> bool {
    !subscription.is_behind()
        || store.advance_watch(subscription).is_ok()
        || Box::pin(store.advance_watch_from_journal(subscription)).await
}

/// Waits for the next watch event. If `idle_timer` fires first, returns a synthetic `idle` event instead. That event
/// carries the store index from which the client can safely resume on the same connection.
async fn next_event_or_idle(
    subscription: &mut Subscription,
    idle_timer: &mut Option<Pin<Box<Sleep>>>,
) -> Result<QueuedEvent, WatchEndReason> {
    if let Some(timer) = idle_timer {
        tokio::select! {
            biased;
            queued = subscription.next() => return queued,
            () = timer => {}
        }
        if let Some(index) = subscription.caught_up_index() {
            let line = format!("{{\"action\":\"idle\",\"node\":{{\"modifiedIndex\":{index}}}}}\n");
            return Ok(QueuedEvent { index, json: EventJson::Encoded(line.into()) });
        }
    }
    subscription.next().await
}

/// Ends the body without an event.
async fn finish_body(stream: &mut MaybeTlsStream, framing: BodyFraming) -> io::Result<()> {
    if framing.chunked {
        write_all_parts(stream, &mut [IoSlice::new(b"0\r\n\r\n")]).await?;
    }
    Ok(())
}

/// Writes one event, and terminates the body if it is the `last`.
async fn send_event(
    stream: &mut MaybeTlsStream,
    framing: BodyFraming,
    queued: &QueuedEvent,
    last: bool,
) -> io::Result<()> {
    let end: &[u8] = if last { b"\r\n0\r\n\r\n" } else { b"\r\n" };
    match &queued.json {
        EventJson::Lazy(event) => send_large_event(stream, framing, event, end).await,
        EventJson::Encoded(text) if framing.chunked => {
            let mut size = [0; 20];
            let unused = {
                let mut buffer = &mut size[..];
                write!(buffer, "{:x}\r\n", text.len())?;
                buffer.len()
            };
            let size = &size[..20 - unused];
            write_all_parts(stream, &mut [IoSlice::new(size), IoSlice::new(text), IoSlice::new(end)]).await
        }
        EventJson::Encoded(text) => write_all_parts(stream, &mut [IoSlice::new(text)]).await,
    }
}

/// Writes a large watch event without holding all of its JSON in memory. The event must be sent as one HTTP chunk, whose
/// length comes first. It is therefore encoded twice: once to measure it and once to send it.
async fn send_large_event(
    stream: &mut MaybeTlsStream,
    framing: BodyFraming,
    event: &KeyspaceEvent,
    end: &[u8],
) -> io::Result<()> {
    if framing.chunked {
        let (mut sizing_pass, mut length) = (event.lazy_json(), 0);
        while !sizing_pass.is_empty() {
            length += sizing_pass.next_chunk(RESPONSE_CHUNK_BYTES).len();
            tokio::task::yield_now().await;
        }
        write_all_parts(stream, &mut [IoSlice::new(format!("{length:x}\r\n").as_bytes())]).await?;
    }
    let mut json = event.lazy_json();
    while !json.is_empty() {
        write_all_parts(stream, &mut [IoSlice::new(&json.next_chunk(RESPONSE_CHUNK_BYTES))]).await?;
    }
    if framing.chunked {
        write_all_parts(stream, &mut [IoSlice::new(end)]).await?;
    }
    Ok(())
}

/// Writes all parts. Fails with `TimedOut` after [`STALL_TIMEOUT`] without progress.
async fn write_all_parts(stream: &mut MaybeTlsStream, mut parts: &mut [IoSlice<'_>]) -> io::Result<()> {
    while !parts.is_empty() {
        match stream.try_write_vectored(parts) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(written) => IoSlice::advance_slices(&mut parts, written),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                tokio::time::timeout(STALL_TIMEOUT, stream.writable()).await??;
            }
            Err(error) => return Err(error),
        }
    }
    match stream {
        MaybeTlsStream::Plain(_) => Ok(()),
        MaybeTlsStream::Tls(_) => {
            Box::pin(tokio::time::timeout(STALL_TIMEOUT, stream.flush_tls_buffer())).await?
        }
    }
}

/// Waits for input and appends it to `pipelined`. Returns false if the client has disconnected.
async fn read_ahead(stream: &mut MaybeTlsStream, pipelined: &mut Vec<u8>) -> bool {
    loop {
        if stream.readable().await.is_err() {
            return false;
        }
        // This buffer must not live across an await. It would become part of the future and use memory in every idle
        // watch.
        let mut bytes = [0; 512];
        match stream.try_read(&mut bytes) {
            Ok(0) => return false,
            Ok(count) => {
                pipelined.extend_from_slice(&bytes[..count]);
                return true;
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(_) => return false,
        }
    }
}

fn log_watch_history_lost(store: &Store, peer: SocketAddr, subscription: &Subscription) {
    let why = match subscription.is_in_snapshot_gap() {
        true => "this node fell behind and caught up from a snapshot",
        false => "the client reads too slowly",
    };
    store.metrics().watches_closed_by_history_loss.inc();
    tracing::warn!(%peer, key = %watched_key(subscription), reason = why, "watch closed: its events are no longer in the history");
}

fn handle_write_error(
    stream: &MaybeTlsStream,
    store: &Store,
    peer: SocketAddr,
    subscription: &Subscription,
    error: &io::Error,
) {
    if error.kind() != io::ErrorKind::TimedOut {
        tracing::debug!(%peer, %error, "watch client disconnected");
        return;
    }
    store.metrics().watches_stalled.inc();
    tracing::warn!(%peer, key = %watched_key(subscription), reason = "the client stopped reading", "watch closed: client stalled");
    // Reset the connection to free the kernel's send buffer.
    if let Err(error) = stream.socket().set_zero_linger() {
        tracing::debug!(%peer, %error, "cannot reset the connection of a stalled watch");
    }
}

fn watched_key(subscription: &Subscription) -> String {
    format!("/{}", String::from_utf8_lossy(subscription.path()).trim_start_matches('/'))
}
