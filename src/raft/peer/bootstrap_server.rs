//! Serves the peer port until the node has joined Raft. Answers bootstrap probes and rejects all other requests.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures_util::{SinkExt, StreamExt};
use tokio::task::JoinSet;
use tokio_util::codec::{FramedRead, FramedWrite};

use muster_base::util::collect::CollectMap;
use muster_format::MIN_DATA_VERSION;
use muster_trust::MaybeTlsStream;

use super::connection_limits::PeerServerState;
use super::handshake;
use super::handshake::{HandshakeRequest, HandshakeResponse};
use super::identity::{PeerIdentity, PeerRejection, RejectionReason};
use super::listener::{HANDSHAKE_STEP_TIMEOUT, PeerListener};
use super::server::ANONYMOUS_CONNECTION_TIMEOUT;
use super::wire;
use super::wire::{PeerRequest, PeerResponse};
use crate::cluster_version::ClusterVersion;
use crate::membership::bootstrap_decision::BootstrapState;

const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Time for which a member's connection attempt is remembered.
const RECENT_PEER_TTL: Duration = Duration::from_secs(10);

/// Maximum number of connecting members to remember during bootstrap. A connection from a member shows that the cluster
/// already exists. The member ids are not verified, because a forged id can at worst block the bootstrap.
const MAX_RECENT_PEERS: usize = 64;

pub(crate) struct BootstrapServer {
    identity: PeerIdentity,
    state: Mutex<BootstrapState>,
    /// Recent connection attempts, keyed by the connecting member's id. Each value holds the member id that the caller
    /// was trying to reach, and the time of the attempt.
    recent_peers: Mutex<BTreeMap<u64, (u64, Instant)>>,
    connections: PeerServerState,
}

impl BootstrapServer {
    pub(crate) fn new(identity: PeerIdentity, state: BootstrapState) -> Self {
        Self {
            identity,
            state: Mutex::new(state),
            recent_peers: Mutex::default(),
            connections: PeerServerState::default(),
        }
    }

    pub(crate) fn set_state(&self, state: BootstrapState) {
        *self.state.lock().expect("bootstrap state lock poisoned") = state;
    }

    /// Returns the members of this cluster that recently tried to connect. The key is the connecting member's id. The
    /// value is the member id that it was trying to reach.
    pub(crate) fn recently_connected_peers(&self) -> BTreeMap<u64, u64> {
        let mut callers = self.recent_peers.lock().expect("recent callers lock poisoned");
        callers.retain(|_, (_, at)| at.elapsed() < RECENT_PEER_TTL);
        callers.iter().map(|(caller, (target_id, _))| (*caller, *target_id)).collect_map()
    }

    fn record_connection_attempt(&self, caller: u64, target_id: u64) {
        let mut callers = self.recent_peers.lock().expect("recent callers lock poisoned");
        if callers.len() < MAX_RECENT_PEERS || callers.contains_key(&caller) {
            callers.insert(caller, (target_id, Instant::now()));
        }
    }

    /// Serves `listener` until the future is dropped.
    pub(crate) async fn serve(self: Arc<Self>, listener: Arc<PeerListener>) {
        let mut open = JoinSet::new();
        loop {
            let accepted = tokio::select! {
                accepted = listener.accept() => accepted,
                Some(_) = open.join_next() => continue,
            };
            match accepted {
                Ok((stream, from)) => {
                    let permit = match self.connections.acquire(from.ip()) {
                        Ok(permit) => permit,
                        Err(limit_error) => {
                            if let Some(before) = self.connections.should_log_refusal(from.ip(), &limit_error)
                            {
                                tracing::warn!(
                                    from = %from.ip(), reason = %limit_error, repeats = before,
                                    "this member refused a peer during bootstrap: too many connections"
                                );
                            }
                            continue;
                        }
                    };
                    let (server, listener) = (self.clone(), listener.clone());
                    open.spawn(async move {
                        let _permit = permit;
                        let exchange = async {
                            let stream = listener.read_preface(stream, from.ip()).await?;
                            server.handle_connection(stream).await
                        };
                        let exchange = tokio::time::timeout(ANONYMOUS_CONNECTION_TIMEOUT, exchange).await;
                        let Ok(Err(error)) = exchange else { return };
                        tracing::debug!(%from, %error, "peer connection failed during bootstrap");
                        if error.kind() == io::ErrorKind::InvalidData
                            && let Some(before) = server.connections.should_log_refusal(from.ip(), &error)
                        {
                            tracing::warn!(
                                from = %from.ip(), reason = %error, repeats = before,
                                "this member refused a peer during bootstrap: invalid handshake"
                            );
                        }
                    });
                }
                Err(error) => {
                    if let Some(before) = self.connections.accept_errors.should_log(&error.raw_os_error()) {
                        tracing::warn!(
                            %error, repeats = before,
                            "cannot accept a peer connection during bootstrap; retrying"
                        );
                    }
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                }
            }
        }
    }

    async fn handle_connection(&self, stream: MaybeTlsStream) -> io::Result<()> {
        let (read, write) = stream.into_split();
        let mut source = FramedRead::new(read, wire::handshake_codec());
        let mut sink = FramedWrite::new(write, wire::codec());
        let Some(hello) = tokio::time::timeout(HANDSHAKE_STEP_TIMEOUT, source.next()).await? else {
            return Ok(());
        };
        let hello = wire::decode::<HandshakeRequest>(hello?)?.1.map_err(io::Error::other)?;
        if !hello.is_anonymous() {
            if hello.identity.cluster == self.identity.cluster && hello.identity.incarnation != 0 {
                self.record_connection_attempt(hello.identity.member, hello.target_id);
            }
            return sink
                .send(wire::encode(
                    0,
                    &HandshakeResponse::Unwelcome(self.not_joined_rejection()),
                    MIN_DATA_VERSION,
                )?)
                .await;
        }
        let version = match handshake::negotiate_version(&hello, &ClusterVersion::before_join()) {
            Ok(version) => version,
            Err(handshake::HandshakeError { why: reason, needed }) => {
                return sink
                    .send(wire::encode(
                        0,
                        &HandshakeResponse::Refused { why: reason, needed },
                        MIN_DATA_VERSION,
                    )?)
                    .await;
            }
        };
        sink.send(wire::encode(
            0,
            &HandshakeResponse::Agreed { version, card: self.identity.clone() },
            MIN_DATA_VERSION,
        )?)
        .await?;
        while let Some(frame) = tokio::time::timeout(HANDSHAKE_STEP_TIMEOUT, source.next()).await? {
            let (number, request) = wire::decode::<PeerRequest>(frame?)?;
            let answer = match request {
                Ok(PeerRequest::Inquire { .. }) => {
                    let state = self.state.lock().expect("bootstrap state lock poisoned").clone();
                    PeerResponse::Word { cluster: self.identity.cluster, word: state }
                }
                Ok(_) => PeerResponse::Dismissed(self.not_joined_rejection()),
                Err(error) => wire::response_for_decode_error(&error),
            };
            sink.send(wire::encode(number, &answer, version)?).await?;
        }
        Ok(())
    }

    fn not_joined_rejection(&self) -> PeerRejection {
        PeerRejection { refusal: RejectionReason::Blank, by: self.identity.member, leading: false }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, TcpStream};

    use super::super::channel::PeerChannel;
    use super::handshake::PREFACE;
    use super::*;

    const TEST_TIMEOUT: Duration = Duration::from_secs(30);

    fn test_identity(member: u64, incarnation: u64) -> PeerIdentity {
        PeerIdentity { cluster: 1, member, incarnation, folder: member * 11, run: 1, previous: 0 }
    }

    /// Starts a bootstrap server and returns it with its address and tasks.
    async fn start_server() -> (Arc<BootstrapServer>, String, JoinSet<()>) {
        let server =
            Arc::new(BootstrapServer::new(test_identity(1, 0), BootstrapState::Blank { folder: 11 }));
        let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let mut tasks = JoinSet::new();
        tasks.spawn(server.clone().serve(Arc::new(PeerListener::new(listener, None))));
        (server, address, tasks)
    }

    #[tokio::test]
    async fn callers_from_the_same_cluster_are_recorded() {
        let (server, address, _tasks) = start_server().await;
        let call = async |card: PeerIdentity, to: u64| {
            let hello = HandshakeRequest::new(card, to);
            let channel =
                PeerChannel::with_handshake(hello, vec![address.clone()], ClusterVersion::before_join());
            assert!(channel.call(&PeerRequest::Belong, TEST_TIMEOUT).await.is_err());
        };
        call(PeerIdentity { cluster: 9, ..test_identity(2, 5) }, 1).await;
        call(test_identity(3, 0), 1).await;
        assert!(
            server.recently_connected_peers().is_empty(),
            "foreign and bootstrapping callers are ignored"
        );
        call(test_identity(2, 5), 1).await;
        call(test_identity(4, 5), 8).await;
        assert_eq!(server.recently_connected_peers(), BTreeMap::from([(2, 1), (4, 8)]));
        for member in 100..300 {
            server.record_connection_attempt(member, 1);
        }
        assert_eq!(server.recently_connected_peers().len(), MAX_RECENT_PEERS);
    }

    #[tokio::test]
    async fn oversized_and_idle_handshakes_are_closed() {
        let (_server, address, _tasks) = start_server().await;
        let mut large = TcpStream::connect(&address).await.unwrap();
        large.write_all(PREFACE).await.unwrap();
        large
            .write_all(&u32::try_from(wire::MAX_HANDSHAKE_FRAME_BYTES + 1).unwrap().to_be_bytes())
            .await
            .unwrap();
        let mut silent = Vec::new();
        for _ in 0..40 {
            silent.push(TcpStream::connect(&address).await.unwrap());
        }
        for mut stream in silent.into_iter().chain([large]) {
            // The connection may be closed or reset.
            let end = tokio::time::timeout(TEST_TIMEOUT, stream.read(&mut [0]))
                .await
                .expect("the connection closes");
            assert!(!matches!(end, Ok(1)));
        }
    }
}
