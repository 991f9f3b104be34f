//! Client side of a peer connection: connects on demand, reconnects after failures and multiplexes requests.

use std::collections::HashMap;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::{BoxFuture, Shared};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, SinkExt, StreamExt};
use tokio::io::AsyncWriteExt;
use tokio::sync::{mpsc, oneshot};
use tokio_util::bytes::Bytes;
use tokio_util::codec::{FramedRead, FramedWrite, LengthDelimitedCodec};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use muster_format::{MIN_DATA_VERSION, Version};
use muster_trust::{MaybeTlsStream, WriteHalf};

use super::dial::{CONNECT_TIMEOUT, Dialer, PeerAddress};
use super::handshake;
use super::handshake::{HandshakeError, HandshakeRequest, HandshakeResponse, PREFACE};
use super::identity::{PeerIdentity, PeerRejection, RejectionReason};
use super::registry::PeerRegistry;
use super::wire;
use super::wire::{PeerRequest, PeerResponse};
use crate::cluster_version::ClusterVersion;
use crate::metrics::PeerTraffic;

/// Maximum number of unanswered requests on one connection. It bounds the memory used when a member stops responding.
const MAX_UNANSWERED_REQUESTS: usize = 8192;

/// Delays between the extra pings that are sent while a reply is overdue.
///
/// The pings help if the request's packet was lost. TCP detects a loss as soon as a later packet arrives. Without
/// further traffic, it would retransmit only after 200 ms.
const PACKET_LOSS_PROBE_DELAYS: [Duration; 3] =
    [Duration::from_millis(8), Duration::from_millis(16), Duration::from_millis(48)];

/// Throughput of the slowest supported link between two members.
const MIN_LINK_BYTES_PER_SECOND: u32 = 16 << 10;

/// Delay before a member's next address is tried. Earlier connection attempts continue in parallel.
const ADDRESS_FALLBACK_DELAY: Duration = Duration::from_millis(500);

/// A reconnecting channel to one member. Clones share the connection.
#[derive(Clone)]
pub(crate) struct PeerChannel(Arc<PeerChannelInner>);

struct PeerChannelInner {
    connector: PeerConnector,
    addresses: Mutex<Vec<PeerAddress>>,
    /// The latest connection attempt. If it succeeded, its result holds the current connection.
    connect_attempt: Mutex<Option<ConnectAttempt>>,
}

/// An attempt to connect, shared by all callers. It runs as a task, so a caller's timeout does not cancel it.
type ConnectAttempt = Shared<BoxFuture<'static, Result<PeerConnection, Arc<io::Error>>>>;

/// Opens connections to one member.
#[derive(Clone)]
struct PeerConnector {
    handshake_request: HandshakeRequest,
    /// Verifies the peer's identity; `None` accepts any peer.
    registry: Option<Arc<PeerRegistry>>,
    versions: ClusterVersion,
    dialer: Dialer,
}

#[derive(Clone)]
pub(crate) struct PeerConnection(Arc<PeerConnectionState>);

struct PeerConnectionState {
    /// Registry that is notified if the peer rejects this member. It is `None` if this node connected without
    /// identifying itself as a member.
    registry: Option<Arc<PeerRegistry>>,
    frames: mpsc::UnboundedSender<Bytes>,
    /// Version negotiated in the handshake.
    version: Version,
    pending: Arc<Mutex<PendingRequests>>,
    _tasks: [AbortOnDropHandle<()>; 2],
}

#[derive(Debug, Default)]
struct PendingRequests {
    last_request_number: u64,
    closed: CancellationToken,
    requests: HashMap<u64, oneshot::Sender<PeerResponse>>,
}

impl PeerChannel {
    /// Creates an unconnected channel to member `to`. `registry` verifies the identity of the node that answers.
    pub(crate) fn new(
        to: u64,
        registry: Arc<PeerRegistry>,
        dialer: Dialer,
        addresses: Vec<PeerAddress>,
        versions: ClusterVersion,
    ) -> Self {
        let handshake_request = HandshakeRequest::new(registry.identity().clone(), to);
        Self::from_connector(
            PeerConnector { handshake_request, registry: Some(registry), versions, dialer },
            addresses,
        )
    }

    /// Creates a test channel that connects to the `host:port` pairs in `addresses` and sends `handshake_request`. It
    /// does not verify the peer's identity.
    #[cfg(test)]
    pub(crate) fn with_handshake(
        handshake_request: HandshakeRequest,
        addresses: Vec<String>,
        versions: ClusterVersion,
    ) -> Self {
        let addresses = addresses
            .iter()
            .filter_map(|address| PeerAddress::from_url(&format!("http://{address}")))
            .collect();
        Self::from_connector(
            PeerConnector { handshake_request, registry: None, versions, dialer: Dialer::default() },
            addresses,
        )
    }

    fn from_connector(connector: PeerConnector, addresses: Vec<PeerAddress>) -> Self {
        Self(Arc::new(PeerChannelInner {
            connector,
            addresses: Mutex::new(addresses),
            connect_attempt: Mutex::default(),
        }))
    }

    /// Replaces the addresses used for future connections. An open connection is not affected.
    pub(crate) fn set_addresses(&self, addresses: Vec<PeerAddress>) {
        *self.0.addresses.lock().expect("peer addresses lock poisoned") = addresses;
    }

    /// Returns the open connection, connecting if necessary.
    ///
    /// # Errors
    /// No address is reachable in time, or either side rejects the other.
    pub(crate) async fn get_or_connect(&self) -> io::Result<PeerConnection> {
        if self.has_lost_entries() {
            let message = format!(
                "refusing to connect to member {:x}: {}",
                self.0.connector.handshake_request.target_id,
                RejectionReason::LostEntries
            );
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, message));
        }
        self.get_or_start_attempt().await.map_err(|error| io::Error::new(error.kind(), error.to_string()))
    }

    /// Starts connecting, unless a connection is open.
    pub(crate) fn connect_in_background(&self) {
        drop(self.get_or_start_attempt());
    }

    /// Returns the current connection if it is open. Does not connect.
    pub(crate) fn current_connection(&self) -> Option<PeerConnection> {
        let attempt = self.0.connect_attempt.lock().expect("peer connection lock poisoned").clone()?;
        attempt.now_or_never()?.ok().filter(|connection| !connection.is_closed() && !self.has_lost_entries())
    }

    fn has_lost_entries(&self) -> bool {
        let PeerConnector { handshake_request, registry, .. } = &self.0.connector;
        registry.as_ref().is_some_and(|registry| registry.has_lost_entries(handshake_request.target_id))
    }

    /// Returns the latest connection attempt if it is still running or its connection is still open. Otherwise starts a
    /// new attempt.
    fn get_or_start_attempt(&self) -> ConnectAttempt {
        let mut latest = self.0.connect_attempt.lock().expect("peer connection lock poisoned");
        let usable = |attempt: &&ConnectAttempt| match ConnectAttempt::clone(attempt).now_or_never() {
            None => true,
            Some(Ok(connection)) => !connection.is_closed(),
            Some(Err(_)) => false,
        };
        if let Some(attempt) = latest.as_ref().filter(usable) {
            return attempt.clone();
        }
        let addresses = self.0.addresses.lock().expect("peer addresses lock poisoned").clone();
        let task = AbortOnDropHandle::new(tokio::spawn(self.0.connector.clone().connect_to_any(addresses)));
        let attempt = async { task.await.map_err(io::Error::other)?.map_err(Arc::new) };
        latest.insert(attempt.boxed().shared()).clone()
    }

    /// Sends a request and waits up to `timeout` for the response.
    ///
    /// # Errors
    /// The connection fails, the request times out, or the peer rejects this member (see [`peer_rejection`]).
    pub(crate) async fn call(&self, request: &PeerRequest, timeout: Duration) -> io::Result<PeerResponse> {
        let work = async { self.get_or_connect().await?.send(request)?.1.await };
        match tokio::time::timeout(timeout, work).await {
            Ok(result) => result,
            Err(_) => Err(io::Error::new(io::ErrorKind::TimedOut, "timed out waiting for a response")),
        }
    }
}

impl PeerConnector {
    /// Connects to the first of `addresses` that answers.
    async fn connect_to_any(self, addresses: Vec<PeerAddress>) -> io::Result<PeerConnection> {
        let mut last_error = io::Error::new(io::ErrorKind::NotFound, "the member has no address");
        let (mut untried, mut attempts) = (addresses.into_iter(), FuturesUnordered::new());
        loop {
            if let Some(address) = untried.next() {
                attempts.push(self.connect(address));
            }
            let is_last = untried.len() == 0;
            tokio::select! {
                ended = attempts.next() => match ended {
                    Some(Ok(connection)) => return Ok(connection),
                    Some(Err(error)) => last_error = error,
                    None => return Err(last_error),
                },
                () = tokio::time::sleep(ADDRESS_FALLBACK_DELAY), if !is_last => {}
            }
        }
    }

    async fn connect(&self, address: PeerAddress) -> io::Result<PeerConnection> {
        let connecting = tokio::time::timeout(CONNECT_TIMEOUT, self.connect_and_handshake(&address));
        let connected = connecting.await.unwrap_or_else(|_| {
            Err(io::Error::new(
                io::ErrorKind::TimedOut,
                format!("connection timed out after {CONNECT_TIMEOUT:?}"),
            ))
        });
        connected.map_err(|error| io::Error::new(error.kind(), format!("{address}: {error}")))
    }

    async fn connect_and_handshake(&self, address: &PeerAddress) -> io::Result<PeerConnection> {
        let Self { handshake_request, registry, versions, dialer } = self;
        let stream = dialer.connect(address).await?;
        let (connection, identity) =
            PeerConnection::open(stream, handshake_request, versions, registry.clone()).await?;
        let Some(registry) = registry else { return Ok(connection) };
        let accepted = if identity.member == handshake_request.target_id {
            registry.accept_peer(&identity).await
        } else {
            Err(RejectionReason::OtherMember(handshake_request.target_id))
        };
        if let Err(refusal) = accepted {
            registry.log_rejection(
                handshake_request.target_id,
                refusal,
                "rejecting a peer after connecting to it",
            );
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, refusal));
        }
        registry.record_acceptance(identity.member);
        Ok(connection)
    }
}

/// Returns the time needed to send `bytes` bytes over the slowest supported link.
pub(crate) fn transfer_time(bytes: usize) -> Duration {
    Duration::from_secs(bytes as u64) / MIN_LINK_BYTES_PER_SECOND
}

/// Returns the details if `error` was caused by a peer rejecting this member.
pub(crate) fn peer_rejection(error: &io::Error) -> Option<PeerRejection> {
    error.get_ref()?.downcast_ref::<PeerRejection>().copied()
}

/// Records that a peer rejected this member, and converts the rejection to an I/O error.
///
/// An `OtherMember` rejection is only logged. It means that the address led to the wrong peer, which says nothing about
/// this node's membership.
fn record_rejection(registry: Option<&Arc<PeerRegistry>>, rejection: PeerRejection) -> io::Error {
    match (registry, rejection.refusal) {
        (Some(registry), refusal @ RejectionReason::OtherMember(_)) => {
            registry.log_rejection(rejection.by, refusal, "a different member responds at a peer's URL");
        }
        (Some(registry), _) => registry.record_rejection(rejection),
        (None, _) => {}
    }
    io::Error::new(io::ErrorKind::PermissionDenied, rejection)
}

/// Returns `response` unchanged, unless it says that the peer rejects this member. A rejection is recorded in `registry`
/// and returned as an error.
fn check_rejection(registry: Option<&Arc<PeerRegistry>>, response: PeerResponse) -> io::Result<PeerResponse> {
    match response {
        PeerResponse::Dismissed(rejection) => Err(record_rejection(registry, rejection)),
        response => Ok(response),
    }
}

async fn write_frames(
    mut queue: mpsc::UnboundedReceiver<Bytes>,
    mut sink: FramedWrite<WriteHalf, LengthDelimitedCodec>,
    traffic: PeerTraffic,
) {
    while let Some(frame) = queue.recv().await {
        traffic.count_sent(frame.len());
        if sink.feed(frame).await.is_err() {
            return;
        }
        while let Ok(frame) = queue.try_recv() {
            traffic.count_sent(frame.len());
            if sink.feed(frame).await.is_err() {
                return;
            }
        }
        if SinkExt::<Bytes>::flush(&mut sink).await.is_err() {
            return;
        }
    }
}

/// Fails all pending requests by dropping their senders.
fn fail_pending_requests(pending: &Mutex<PendingRequests>) {
    let mut pending = pending.lock().expect("open requests lock poisoned");
    pending.closed.cancel();
    pending.requests.clear();
}

impl PeerConnection {
    /// Performs the client handshake on `stream`. Returns the connection and the peer's identity.
    pub(crate) async fn open(
        stream: MaybeTlsStream,
        handshake_request: &HandshakeRequest,
        versions: &ClusterVersion,
        registry: Option<Arc<PeerRegistry>>,
    ) -> io::Result<(Self, PeerIdentity)> {
        let (read, mut write_half) = stream.into_split();
        write_half.write_all(PREFACE).await?;
        let mut sink = FramedWrite::new(write_half, wire::codec());
        let mut source = FramedRead::new(read, wire::handshake_codec());
        // No version is negotiated yet, so the handshake uses the oldest encoding.
        sink.send(wire::encode(0, &handshake_request.with_cluster_version(versions), MIN_DATA_VERSION)?)
            .await?;
        let handshake_response = source.next().await;
        if source.read_buffer().starts_with(b"HTTP/") {
            return Err(io::Error::other(handshake::EtcdPeerError));
        }
        let handshake_response =
            handshake_response.unwrap_or_else(|| Err(io::ErrorKind::UnexpectedEof.into()))?;
        let unreadable = |error| HandshakeError {
            why: format!("cannot decode the handshake response: {error}"),
            needed: None,
        };
        let handshake_response =
            wire::decode::<HandshakeResponse>(handshake_response)?.1.map_err(unreadable)?;
        let identity = match &handshake_response {
            HandshakeResponse::Agreed { card: identity, .. } => identity.clone(),
            HandshakeResponse::Refused { .. } => PeerIdentity::default(),
            HandshakeResponse::Unwelcome(rejection) => {
                return Err(record_rejection(registry.as_ref(), *rejection));
            }
        };
        let version = handshake::check_response(handshake_response, versions)?;
        source.decoder_mut().set_max_frame_length(wire::MAX_FRAME_BYTES);

        let (frames, queue) = mpsc::unbounded_channel::<Bytes>();
        let pending = Arc::new(Mutex::new(PendingRequests::default()));
        let task_pending = pending.clone();
        let traffic = registry.as_ref().map(|registry| registry.traffic_with(handshake_request.target_id));
        let traffic = traffic.unwrap_or_default();
        let writing = write_frames(queue, sink, traffic.clone());
        let writer = tokio::spawn(async move {
            writing.await;
            fail_pending_requests(&task_pending);
        });
        let task_pending = pending.clone();
        let reader = tokio::spawn(async move {
            while let Some(Ok(frame)) = source.next().await {
                traffic.count_received(frame.len());
                let Ok((number, response)) = wire::decode::<PeerResponse>(frame) else { break };
                let response = response.unwrap_or_else(|error| {
                    PeerResponse::Failed(format!("cannot decode the response: {error}"))
                });
                let waiter =
                    task_pending.lock().expect("open requests lock poisoned").requests.remove(&number);
                if let Some(waiter) = waiter {
                    // The caller may have timed out.
                    let _ = waiter.send(response);
                }
            }
            fail_pending_requests(&task_pending);
        });
        let tasks = [AbortOnDropHandle::new(writer), AbortOnDropHandle::new(reader)];
        Ok((
            Self(Arc::new(PeerConnectionState { registry, frames, version, pending, _tasks: tasks })),
            identity,
        ))
    }

    pub(crate) fn unanswered_count(&self) -> usize {
        self.0.pending.lock().expect("open requests lock poisoned").requests.len()
    }

    fn is_closed(&self) -> bool {
        self.0.pending.lock().expect("open requests lock poisoned").closed.is_cancelled()
    }

    pub(crate) async fn wait_until_closed(&self) {
        let closed = self.0.pending.lock().expect("open requests lock poisoned").closed.clone();
        closed.cancelled().await;
    }

    /// Sends extra pings while a request awaits its reply, so that TCP detects a lost packet sooner. `last_sent` is the
    /// number of that request. A ping is skipped if another request has been sent since the previous one.
    async fn probe_for_packet_loss(&self, mut last_sent: u64) -> ! {
        for delay in PACKET_LOSS_PROBE_DELAYS {
            tokio::time::sleep(delay).await;
            let mut pending = self.0.pending.lock().expect("open requests lock poisoned");
            if pending.last_request_number == last_sent
                && let Ok(ping) = wire::encode(last_sent + 1, &PeerRequest::Belong, self.0.version)
            {
                pending.last_request_number += 1;
                // Ignore a send error, because the original request reports a broken connection. The reply to the ping
                // is discarded.
                let _ = self.0.frames.send(ping);
            }
            last_sent = pending.last_request_number;
        }
        std::future::pending().await
    }

    /// Queues a request immediately, so requests are sent in call order. Returns its size in bytes and a future for the
    /// response.
    ///
    /// # Errors
    /// The request cannot be encoded, or the connection is closed or has too many unanswered requests.
    pub(crate) fn send(
        &self,
        request: &PeerRequest,
    ) -> io::Result<(usize, impl Future<Output = io::Result<PeerResponse>> + Send + use<>)> {
        let (sender, receiver) = oneshot::channel();
        let number = {
            let mut pending = self.0.pending.lock().expect("open requests lock poisoned");
            if pending.closed.is_cancelled() {
                return Err(io::Error::new(io::ErrorKind::NotConnected, "the connection is closed"));
            }
            if pending.requests.len() >= MAX_UNANSWERED_REQUESTS {
                // Close the connection, so that the next request opens a new one.
                pending.closed.cancel();
                pending.requests.clear();
                return Err(io::Error::other(format!(
                    "connection closed after {MAX_UNANSWERED_REQUESTS} requests without a response"
                )));
            }
            pending.last_request_number += 1;
            let number = pending.last_request_number;
            pending.requests.insert(number, sender);
            number
        };
        let queued = wire::encode(number, request, self.0.version).and_then(|frame| {
            let length = frame.len();
            self.0
                .frames
                .send(frame)
                .map(|()| length)
                .map_err(|_| io::Error::new(io::ErrorKind::NotConnected, "the connection is closed"))
        });
        let length = match queued {
            Ok(length) => length,
            Err(error) => {
                self.0.pending.lock().expect("open requests lock poisoned").requests.remove(&number);
                return Err(error);
            }
        };
        // The clone keeps the connection's tasks alive until the response arrives.
        let connection = self.clone();
        let answer = async move {
            let answer = tokio::select! {
                biased;
                answer = receiver => answer,
                never = connection.probe_for_packet_loss(number), if connection.0.registry.is_some() => never,
            };
            let answer =
                answer.map_err(|_| io::Error::new(io::ErrorKind::ConnectionReset, "connection lost"))?;
            check_rejection(connection.0.registry.as_ref(), answer)
        };
        Ok((length, answer))
    }
}
