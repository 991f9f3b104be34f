//! The peer server: checks incoming connections and dispatches their requests.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, SinkExt, StreamExt};
use openraft::alias::SnapshotOf;
use tokio::net::TcpStream;
use tokio_util::bytes::Bytes;
use tokio_util::codec::{FramedRead, FramedWrite, LengthDelimitedCodec};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use muster_format::{MIN_DATA_VERSION, Version};
use muster_trust::{MaybeTlsStream, ReadHalf, WriteHalf};

use super::append_entries;
use super::append_entries::AppendOrderLock;
use super::connection_limits::{PeerLimitError, PeerPermit};
use super::dial::CONNECT_TIMEOUT;
use super::handshake::{self, HandshakeError, HandshakeRequest, HandshakeResponse};
use super::identity::{PeerIdentity, PeerRejection, RejectionReason};
use super::listener::{HANDSHAKE_STEP_TIMEOUT, PeerListener};
use super::snapshot_receiver::{PartialSnapshot, SnapshotReceiver};
use super::wire;
use super::wire::{PeerRequest, PeerResponse};
use crate::leader::election::{VoteRequestKind, handle_vote_request};
use crate::membership::peer_query;
use crate::metrics::PeerTraffic;
use crate::node::RaftNode;
use crate::state::machine::SnapshotFile;
use crate::state::snapshot;
use crate::types::{RaftVote, TypeConfig};

/// Maximum concurrent requests per connection.
const MAX_IN_FLIGHT_REQUESTS: usize = 1024;

/// Total size of unfinished requests at which the server stops reading from a connection.
const MAX_IN_FLIGHT_BYTES: usize = 16 << 20;

/// Timeout for checking whether a connecting member is running twice, from copies of the same data directory. The check
/// connects back to the member's registered address.
const DUPLICATE_MEMBER_CHECK_TIMEOUT: Duration = Duration::from_millis(500);

/// Maximum lifetime of a connection that has not identified as a member.
pub(super) const ANONYMOUS_CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);

const CERTIFICATE_REVOKED_MESSAGE: &str = "its certificate is revoked";

type PeerFrameReader = FramedRead<ReadHalf, LengthDelimitedCodec>;
type PeerFrameWriter = FramedWrite<WriteHalf, LengthDelimitedCodec>;

/// Serves `listener` until `stop` is cancelled, then waits for all connections to close.
pub fn serve(
    node: Arc<RaftNode>,
    listener: Arc<PeerListener>,
    stop: CancellationToken,
) -> BoxFuture<'static, ()> {
    // Boxed, so that this crate compiles the peer server instead of its caller.
    Box::pin(async move {
        let _guard = node.state().panic_signal().guard("the peer listener");
        let connections = TaskTracker::new();
        accept_connections(&node, &listener, &stop, &connections).await;
        connections.close();
        connections.wait().await;
    })
}

async fn accept_connections(
    node: &Arc<RaftNode>,
    listener: &Arc<PeerListener>,
    stop: &CancellationToken,
    connections: &TaskTracker,
) {
    loop {
        let accepted = tokio::select! {
            () = stop.cancelled() => return,
            accepted = listener.accept() => accepted,
        };
        match accepted {
            Ok((stream, from)) => {
                let from = from.ip();
                let permit = match node.connections.acquire(from) {
                    Ok(permit) => permit,
                    Err(limit_error) => {
                        log_refused_connection(node, from, None, &limit_error);
                        continue;
                    }
                };
                let (node, listener, stop) = (node.clone(), listener.clone(), stop.clone());
                connections.spawn(async move {
                    let handler =
                        stop.run_until_cancelled(handle_connection(node, &listener, stream, from, permit));
                    if let Some(Err(error)) = handler.await {
                        tracing::debug!(%from, %error, "peer connection ended");
                    }
                });
            }
            Err(error) => {
                if let Some(before) = node.connections.accept_errors.should_log(&error.raw_os_error()) {
                    tracing::warn!(%error, repeats = before, "cannot accept a peer connection; retrying");
                }
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
    }
}

/// Logs a refused connection, at most once a minute per address and reason.
fn log_refused_connection(node: &RaftNode, from: IpAddr, member: Option<u64>, why: &dyn std::fmt::Display) {
    if let Some(before) = node.connections.should_log_refusal(from, why) {
        let member = member.map(|id| format!("{id:x}"));
        tracing::warn!(%from, member, reason = %why, repeats = before, "this member refused a connection from a peer");
    }
}

async fn handle_connection(
    node: Arc<RaftNode>,
    listener: &PeerListener,
    stream: TcpStream,
    address: IpAddr,
    mut permit: PeerPermit,
) -> io::Result<()> {
    let preface_result = listener.read_preface(stream, address).await.inspect_err(|error| {
        if error.kind() == io::ErrorKind::InvalidData {
            log_refused_connection(&node, address, None, error);
        }
    });
    let stream = preface_result?;
    let certificate = stream.certificate().cloned();
    if node.revocations().is_revoked(certificate.as_deref()) {
        log_refused_connection(&node, address, None, &CERTIFICATE_REVOKED_MESSAGE);
        return notify_if_removed(&node, stream).await;
    }
    tokio::select! {
        // Check revocation before serving further requests.
        biased;
        () = node.revocations().wait_until_revoked(certificate.as_deref()) => {
            log_refused_connection(&node, address, None, &CERTIFICATE_REVOKED_MESSAGE);
            Ok(())
        }
        () = node.revocations().wait_until_ca_removed(certificate.as_deref()) => {
            log_refused_connection(&node, address, None, &"the CA that signed its certificate was replaced");
            Ok(())
        }
        ended = handshake_and_serve(&node, stream, address, &mut permit) => ended,
    }
}

/// Reads the peer's handshake request. Returns `None` if the peer closes the connection first.
async fn read_handshake_request(source: &mut PeerFrameReader) -> io::Result<Option<HandshakeRequest>> {
    let Some(frame) = tokio::time::timeout(HANDSHAKE_STEP_TIMEOUT, source.next()).await? else {
        return Ok(None);
    };
    wire::decode::<HandshakeRequest>(frame?)?.1.map(Some).map_err(io::Error::other)
}

/// Handles a connection with a revoked certificate. A peer that was removed from the cluster gets a rejection, so that
/// it stops retrying. Any other peer gets no response.
async fn notify_if_removed(node: &RaftNode, stream: MaybeTlsStream) -> io::Result<()> {
    let (read, write) = stream.into_split();
    let hello = read_handshake_request(&mut FramedRead::new(read, wire::handshake_codec())).await?;
    let Some(hello) = hello else { return Ok(()) };
    if !hello.is_anonymous() && node.is_fully_removed(hello.identity.member) {
        let response = HandshakeResponse::Unwelcome(build_rejection(node, RejectionReason::Removed));
        FramedWrite::new(write, wire::codec()).send(wire::encode(0, &response, MIN_DATA_VERSION)?).await?;
    }
    Ok(())
}

async fn handshake_and_serve(
    node: &Arc<RaftNode>,
    stream: MaybeTlsStream,
    address: IpAddr,
    permit: &mut PeerPermit,
) -> io::Result<()> {
    let (read, write) = stream.into_split();
    let mut source = FramedRead::new(read, wire::handshake_codec());
    let mut sink = FramedWrite::new(write, wire::codec());
    let Some(hello) = read_handshake_request(&mut source).await? else { return Ok(()) };
    let (handshake_response, version) = respond_to_handshake(node, &hello, address, permit).await;
    sink.send(wire::encode(0, &handshake_response, MIN_DATA_VERSION)?).await?;
    let version = version?;
    if hello.is_anonymous() {
        let handler = serve_requests(node, &hello, version, source, sink);
        return tokio::time::timeout(ANONYMOUS_CONNECTION_TIMEOUT, handler).await?;
    }
    source.decoder_mut().set_max_frame_length(wire::MAX_FRAME_BYTES);
    serve_requests(node, &hello, version, source, sink).await
}

fn peer_traffic(node: &RaftNode, hello: &HandshakeRequest) -> PeerTraffic {
    if hello.is_anonymous() {
        PeerTraffic::default()
    } else {
        node.metrics().peer_traffic(hello.identity.member)
    }
}

fn encode_response(
    number: u64,
    response: &PeerResponse,
    version: Version,
    traffic: &PeerTraffic,
) -> io::Result<Bytes> {
    wire::encode(number, response, version).inspect(|frame| traffic.count_sent(frame.len()))
}

async fn serve_requests(
    node: &Arc<RaftNode>,
    hello: &HandshakeRequest,
    version: Version,
    mut source: PeerFrameReader,
    mut sink: PeerFrameWriter,
) -> io::Result<()> {
    let traffic = peer_traffic(node, hello);
    let encode = |number, response: &PeerResponse| encode_response(number, response, version, &traffic);
    let (transfers, directory) =
        (node.connections.snapshot_transfers.clone(), node.state().snapshot_dir().clone());
    let mut incoming = SnapshotReceiver::new(transfers, hello.identity.member, directory);
    // Futures are first polled in push order, which keeps concurrent appends ordered.
    let order = AppendOrderLock::default();
    let (mut open, mut open_bytes) = (FuturesUnordered::new(), 0);
    loop {
        tokio::select! {
            frame = source.next(), if open.len() < MAX_IN_FLIGHT_REQUESTS && open_bytes < MAX_IN_FLIGHT_BYTES => {
                let Some(frame) = frame.transpose()? else { return Ok(()) };
                let bytes = frame.len();
                traffic.count_received(bytes);
                let (number, request) = wire::decode::<PeerRequest>(frame)?;
                let request = match request {
                    Ok(request) => request,
                    Err(error) => {
                        tracing::debug!(from = format!("{:x}", hello.identity.member), %error, "cannot decode a peer request");
                        sink.send(encode(number, &wire::response_for_decode_error(&error))?).await?;
                        continue;
                    }
                };
                if let Some(refusal) = refusal_response(node, hello, &request) {
                    sink.send(encode(number, &refusal)?).await?;
                    continue;
                }
                if matches!(request, PeerRequest::Append { .. }) {
                    node.statistics().record_append_received(bytes);
                }
                match request {
                    PeerRequest::Chunk { id, offset, data } => {
                        let received = incoming.receive_chunk(id, offset, &data).await;
                        let response = received.map_or_else(|error| PeerResponse::Failed(error.to_string()), |()| PeerResponse::Chunk);
                        sink.send(encode(number, &response)?).await?;
                    }
                    PeerRequest::Install { id, vote, length } => {
                        let response = match incoming.finish(id, length).await {
                            Ok(part) => install_snapshot(node, vote, &part).await,
                            Err(error) => PeerResponse::Failed(error.to_string()),
                        };
                        sink.send(encode(number, &response)?).await?;
                    }
                    request => {
                        let (node, order) = (node.clone(), order.clone());
                        open_bytes += bytes;
                        open.push(async move { (number, bytes, handle_request(&node, hello, &order, request).await) });
                    }
                }
            }
            Some((number, bytes, response)) = open.next() => {
                open_bytes -= bytes;
                sink.feed(encode(number, &response)?).await?;
                while let Some(Some((number, bytes, response))) = open.next().now_or_never() {
                    open_bytes -= bytes;
                    sink.feed(encode(number, &response)?).await?;
                }
                SinkExt::<Bytes>::flush(&mut sink).await?;
            }
        }
    }
}

/// Returns the handshake response, and the negotiated version if the peer is accepted.
async fn respond_to_handshake(
    node: &RaftNode,
    hello: &HandshakeRequest,
    address: IpAddr,
    permit: &mut PeerPermit,
) -> (HandshakeResponse, io::Result<Version>) {
    let from = hello.identity.member;
    if let Err(refusal) = check_peer_identity(node, hello).await {
        log_refused_connection(node, address, Some(from), &refusal);
        return (
            HandshakeResponse::Unwelcome(build_rejection(node, refusal)),
            Err(io::Error::other(refusal)),
        );
    }
    let assign_permit = |version| {
        if !hello.is_anonymous() {
            let limit_error =
                |limit_error: PeerLimitError| HandshakeError { why: limit_error.to_string(), needed: None };
            permit.assign_to_member(from).map_err(limit_error)?;
        }
        Ok(version)
    };
    match handshake::negotiate_version(hello, node.state().cluster_version()).and_then(assign_permit) {
        Ok(version) => (
            HandshakeResponse::Agreed { version, card: node.peers.registry().identity().clone() },
            Ok(version),
        ),
        Err(refused) => {
            let HandshakeError { why: reason, needed } = refused.clone();
            log_refused_connection(node, address, Some(from), &reason);
            (HandshakeResponse::Refused { why: reason, needed }, Err(refused.into()))
        }
    }
}

async fn check_peer_identity(node: &RaftNode, hello: &HandshakeRequest) -> Result<(), RejectionReason> {
    if hello.is_anonymous() {
        return Ok(());
    }
    let (registry, HandshakeRequest { identity, target_id: to, .. }) = (node.peers.registry(), hello);
    if *to == node.identity.member {
        // Look for a duplicate once after each start of the peer. Without this check, a node running from a copied data
        // directory would be accepted, and the real member would then be rejected as stale.
        if registry.is_new_or_restarted(identity).await && is_member_running_twice(node, identity).await {
            return Err(RejectionReason::Twice);
        }
        return registry.accept_peer(identity).await;
    }
    if identity.cluster == registry.identity().cluster
        && identity.incarnation != registry.identity().incarnation
    {
        // The caller's cluster was bootstrapped separately, so the member id that it expects is irrelevant.
        return Err(RejectionReason::OtherFounding(registry.identity().incarnation));
    }
    let refusal = RejectionReason::OtherMember(*to);
    // Record the address mismatch only if both members are in the local member list. Otherwise one side is just out of
    // date: the caller may expect a removed member, or the local list may not include this member yet.
    let is_listed = |id: u64| node.state().read().keyspace.member_list().get(id).is_some();
    let both_listed = is_listed(node.identity.member) && is_listed(*to);
    if both_listed && identity.cluster == registry.identity().cluster {
        // The caller expects a different member at this node's address, so record that as a rejection of this node. The
        // caller can be this node itself.
        registry.record_rejection(PeerRejection { refusal, by: identity.member, leading: false });
    }
    Err(refusal)
}

/// Returns whether the connecting member `caller` is running twice. Connects to the member's registered address, and
/// checks whether a different process with the same data directory id responds.
async fn is_member_running_twice(node: &RaftNode, caller: &PeerIdentity) -> bool {
    let Some(peer) = node.members().remove(&caller.member) else { return false };
    let responder = tokio::time::timeout(
        node.timeouts().add_latency_allowance(DUPLICATE_MEMBER_CHECK_TIMEOUT).min(CONNECT_TIMEOUT / 2),
        peer_query::fetch_peer_identity(node.peers.dialer(), &peer.peer_urls),
    )
    .await;
    responder.ok().flatten().is_some_and(|responder| {
        (responder.member, responder.incarnation, responder.folder)
            == (caller.member, caller.incarnation, caller.folder)
            && responder.run != caller.run
    })
}

fn build_rejection(node: &RaftNode, refusal: RejectionReason) -> PeerRejection {
    let me = node.identity.member;
    let leading = node.is_leader() && node.healthy_leader() == Some(me);
    PeerRejection { refusal, by: me, leading }
}

/// Returns an error response if the peer may not send `request`. A peer that has not identified itself as a member may
/// send only bootstrap and join requests. A member that was removed or has lost log entries may send no requests.
fn refusal_response(
    node: &RaftNode,
    hello: &HandshakeRequest,
    request: &PeerRequest,
) -> Option<PeerResponse> {
    if hello.is_anonymous() {
        let allowed = matches!(
            request,
            PeerRequest::Introduce { .. } | PeerRequest::Inquire { .. } | PeerRequest::Enter { .. }
        );
        return (!allowed)
            .then(|| PeerResponse::Failed("this request is not allowed on an anonymous connection".into()));
    }
    let member = hello.identity.member;
    if node.is_fully_removed(member) {
        return Some(PeerResponse::Dismissed(build_rejection(node, RejectionReason::Removed)));
    }
    node.peers
        .registry()
        .has_lost_entries(member)
        .then(|| PeerResponse::Dismissed(build_rejection(node, RejectionReason::LostEntries)))
}

async fn handle_request(
    node: &RaftNode,
    hello: &HandshakeRequest,
    order: &AppendOrderLock,
    request: PeerRequest,
) -> PeerResponse {
    let failed = |error: &dyn std::fmt::Display| PeerResponse::Failed(error.to_string());
    match request {
        PeerRequest::Append { clock, entries } => {
            append_entries::handle_append_entries(node, order, clock, entries).await
        }
        PeerRequest::Vote(request) => handle_vote_request(node, VoteRequestKind::Vote, request)
            .await
            .map_or_else(|e| failed(&e), PeerResponse::Vote),
        PeerRequest::PreVote(request) => handle_vote_request(node, VoteRequestKind::PreVote, request)
            .await
            .map_or_else(|e| failed(&e), PeerResponse::Vote),
        PeerRequest::Transfer(request) => match node.raft().handle_transfer_leader(request).await {
            Ok(Ok(())) => PeerResponse::Transfer(Ok(())),
            Ok(Err(reason)) => PeerResponse::Transfer(Err(reason.to_string())),
            Err(error) => failed(&error),
        },
        PeerRequest::Propose { ticket: batch_id, commands } => {
            node.propose_as_leader(batch_id, commands).await
        }
        PeerRequest::ReadIndex => {
            node.peers.follower_reads().record();
            node.read_index_as_leader().await
        }
        PeerRequest::Introduce { peer_urls } => PeerResponse::Introduced(node.cluster_info(&peer_urls)),
        PeerRequest::Inquire { member, folder: data_dir_id, peer_urls, .. } => PeerResponse::Word {
            cluster: node.identity.cluster,
            word: node.bootstrap_state(member, data_dir_id, &peer_urls),
        },
        PeerRequest::Enter { member, folder: data_dir_id, run: start_epoch, ticket: batch_id } => {
            node.register_data_dir(member, data_dir_id, start_epoch, batch_id).await
        }
        PeerRequest::Belong => node.answer_ping(hello.identity.member).to_response(node.identity.member),
        PeerRequest::Progress => node.progress_response(),
        PeerRequest::MoveLeader { to } => node.transfer_leadership(to).await,
        PeerRequest::Chunk { .. } | PeerRequest::Install { .. } => {
            failed(&"snapshots require a separate connection")
        }
    }
}

/// Verifies the received snapshot `part` and installs it. A snapshot that is corrupt, outdated or from a deposed leader
/// is not installed, and dropping `part` then deletes its file.
async fn install_snapshot(node: &RaftNode, vote: RaftVote, part: &PartialSnapshot) -> PeerResponse {
    let file = part.path().to_path_buf();
    // Verify the checksums before installing. Openraft stops this node if an installation fails, and a corrupt file from
    // the sender must not have that effect.
    let received = file.clone();
    let checked = tokio::task::spawn_blocking(move || snapshot::verify_checksums(&received)).await;
    let meta = match checked.map_err(io::Error::other).and_then(|checked| checked) {
        Ok(meta) => crate::state::machine::to_snapshot_meta(&meta),
        Err(error) => {
            if let Some(before) = node.connections.install_errors.should_log(&error.kind()) {
                tracing::warn!(%error, repeats = before, "cannot verify a snapshot from the leader; discarding it");
            }
            return PeerResponse::Failed(error.to_string());
        }
    };
    let snapshot = SnapshotOf::<TypeConfig, SnapshotFile> { meta, snapshot: SnapshotFile(file) };
    node.statistics().record_leader_contact();
    match node.raft().install_full_snapshot(vote, snapshot).await {
        Ok(answer) => PeerResponse::Installed(answer),
        Err(error) => PeerResponse::Failed(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use openraft::EntryPayload;
    use openraft::raft::AppendEntriesRequest;
    use tokio::io::AsyncWriteExt;
    use tokio::net::TcpListener;

    use super::super::channel::PeerChannel;
    use super::super::handshake::PREFACE;
    use super::super::identity::PeerIdentity;
    use super::*;
    use crate::offline::data_dir::NoopObserver;
    use crate::settings::RaftSettings;
    use crate::tests::node::{start_first_member, test_raft_settings};
    use crate::types::{CommittedLeader, RaftEntry, RaftLogId};

    /// A node that serves its peer port until the test ends.
    struct TestServer {
        node: Arc<RaftNode>,
        address: String,
        stop: CancellationToken,
        serving: tokio::task::JoinHandle<()>,
        directory: tempfile::TempDir,
    }

    impl TestServer {
        async fn start() -> Self {
            Self::start_among(1, &test_raft_settings()).await
        }

        async fn start_among(members: u64, tuning: &RaftSettings) -> Self {
            let directory = tempfile::tempdir().unwrap();
            let node = start_first_member(members, directory.path(), Arc::new(NoopObserver), tuning).await;
            let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
            let address = listener.local_addr().unwrap().to_string();
            let stop = CancellationToken::new();
            let serving =
                tokio::spawn(serve(node.clone(), Arc::new(PeerListener::new(listener, None)), stop.clone()));
            Self { node, address, stop, serving, directory }
        }

        /// Returns a channel to the node that identifies itself with `hello`.
        fn channel(&self, hello: HandshakeRequest) -> PeerChannel {
            PeerChannel::with_handshake(
                hello,
                vec![self.address.clone()],
                self.node.state().cluster_version().clone(),
            )
        }

        fn partial_files(&self) -> usize {
            let files = std::fs::read_dir(self.directory.path().join("snapshots")).unwrap();
            files
                .filter(|file| file.as_ref().unwrap().path().extension().is_some_and(|e| e == "part"))
                .count()
        }

        async fn wait_for_parts(&self, count: usize) {
            let until = std::time::Instant::now() + TEST_TIMEOUT;
            while self.partial_files() != count {
                assert!(std::time::Instant::now() < until, "{} files", self.partial_files());
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        }

        async fn shutdown(self) {
            self.stop.cancel();
            self.serving.await.unwrap();
            self.node.stop().await;
        }
    }

    const TEST_TIMEOUT: Duration = Duration::from_secs(30);

    fn member_hello() -> HandshakeRequest {
        HandshakeRequest::new(
            PeerIdentity { cluster: 1, member: 2, incarnation: 7, folder: 22, run: 1, previous: 0 },
            1,
        )
    }

    /// Whether the peer closes the connection within `TEST_TIMEOUT`.
    async fn is_closed(stream: &mut TcpStream) -> bool {
        let mut sink = tokio::io::sink();
        // A reset also counts as closed.
        tokio::time::timeout(TEST_TIMEOUT, tokio::io::copy(stream, &mut sink)).await.is_ok()
    }

    #[tokio::test]
    async fn anonymous_peer_cannot_send_large_frames() {
        let server = TestServer::start().await;
        // An oversized length is refused before a buffer is allocated.
        let mut stream = TcpStream::connect(&server.address).await.unwrap();
        stream.write_all(PREFACE).await.unwrap();
        stream
            .write_all(&u32::try_from(wire::MAX_HANDSHAKE_FRAME_BYTES + 1).unwrap().to_be_bytes())
            .await
            .unwrap();
        assert!(is_closed(&mut stream).await);
        let large =
            || PeerRequest::Introduce { peer_urls: vec!["x".repeat(wire::MAX_HANDSHAKE_FRAME_BYTES)] };
        assert!(server.channel(HandshakeRequest::anonymous()).call(&large(), TEST_TIMEOUT).await.is_err());
        let answer = server.channel(member_hello()).call(&large(), TEST_TIMEOUT).await.unwrap();
        assert!(matches!(answer, PeerResponse::Introduced(_)), "a member may send large frames");
        server.shutdown().await;
    }

    #[tokio::test]
    async fn idle_connections_do_not_lock_out_members() {
        let server = TestServer::start().await;
        let mut silent = Vec::new();
        for _ in 0..40 {
            silent.push(TcpStream::connect(&server.address).await.unwrap());
        }
        // Connections above the limit close immediately, the others after the handshake timeout.
        for stream in &mut silent {
            assert!(is_closed(stream).await);
        }
        let answer = server.channel(member_hello()).call(&PeerRequest::Belong, TEST_TIMEOUT).await.unwrap();
        assert!(wire::LinkReport::from_response(&answer).is_linked_to_quorum);
        server.shutdown().await;
    }

    #[tokio::test]
    async fn concurrent_calls_share_one_attempt_and_do_not_wait_for_a_silent_address() {
        let server = TestServer::start().await;
        let silent = std::net::TcpListener::bind(("127.0.0.1", 0)).unwrap();
        let addresses = vec![silent.local_addr().unwrap().to_string(), server.address.clone()];
        let versions = server.node.state().cluster_version().clone();
        let channel = PeerChannel::with_handshake(member_hello(), addresses, versions);
        let calls = (0..8).map(|_| channel.call(&PeerRequest::Belong, CONNECT_TIMEOUT));
        futures_util::future::try_join_all(calls).await.unwrap();
        silent.set_nonblocking(true).unwrap();
        assert_eq!(silent.incoming().take_while(Result::is_ok).count(), 1);
        server.shutdown().await;
    }

    #[tokio::test]
    async fn call_for_a_former_member_is_not_counted_as_a_rejection() {
        let server = TestServer::start().await;
        let old = HandshakeRequest { target_id: 77, ..member_hello() };
        assert!(server.channel(old).call(&PeerRequest::Belong, TEST_TIMEOUT).await.is_err());
        assert!(server.node.peers.registry().recent_rejections().is_empty(), "the node records no rejection");
        server.shutdown().await;
    }

    #[tokio::test]
    async fn aborted_snapshot_transfer_leaves_no_file() {
        let server = TestServer::start().await;
        let chunk = |id| PeerRequest::Chunk { id, offset: 0, data: Bytes::from_static(b"abc") };
        let first = server.channel(member_hello());
        assert!(matches!(first.call(&chunk(1), TEST_TIMEOUT).await.unwrap(), PeerResponse::Chunk));
        server.wait_for_parts(1).await;
        let second = server.channel(member_hello());
        assert!(matches!(second.call(&chunk(2), TEST_TIMEOUT).await.unwrap(), PeerResponse::Chunk));
        server.wait_for_parts(1).await;
        let more = PeerRequest::Chunk { id: 1, offset: 3, data: Bytes::from_static(b"d") };
        assert!(matches!(first.call(&more, TEST_TIMEOUT).await.unwrap(), PeerResponse::Failed(_)));
        drop((first, second));
        server.wait_for_parts(0).await;
        server.shutdown().await;
    }

    #[tokio::test]
    async fn no_connection_outlives_the_peer_port() {
        let server = TestServer::start().await;
        let channel = server.channel(member_hello());
        channel.call(&PeerRequest::Belong, TEST_TIMEOUT).await.unwrap();
        let node = server.node.clone();
        server.shutdown().await;
        assert_eq!(Arc::strong_count(&node), 1, "a connection still references the node");
    }

    /// Builds an AppendEntries from member 2 as leader of `term`.
    fn append(term: u64, prev: Option<RaftLogId>, indexes: std::ops::Range<u64>) -> PeerRequest {
        let entry = |index| RaftEntry {
            log_id: RaftLogId::new(CommittedLeader::new(term), index),
            payload: EntryPayload::Blank,
        };
        let entries = AppendEntriesRequest {
            vote: RaftVote::new_committed(term, 2),
            prev_log_id: prev,
            entries: indexes.map(entry).collect(),
            leader_commit: None,
        };
        PeerRequest::Append { clock: 0, entries }
    }

    #[tokio::test]
    async fn full_log_blocks_entries_in_order_but_not_heartbeats() {
        const TERM: u64 = 1000;
        // The node cannot win an election, and starts none once it follows member 2.
        let server = TestServer::start_among(
            2,
            &RaftSettings { election_timeout: TEST_TIMEOUT * 100, ..test_raft_settings() },
        )
        .await;
        let (entries, heartbeats) = (server.channel(member_hello()), server.channel(member_hello()));
        let answer = heartbeats.call(&append(TERM, None, 0..0), TEST_TIMEOUT).await.unwrap();
        assert!(matches!(answer, PeerResponse::Append(wire::AppendResponse::Success)), "{answer:?}");
        let last = server.node.log.last_id().unwrap().unwrap();
        let heartbeat = || append(TERM, Some(last), 0..0);
        let disk_limit = server.node.log.disk_limit();
        // Exceeds any limit that compaction may set concurrently.
        let fill = || {
            disk_limit.add(1 << 60);
            disk_limit.set_limit(0);
        };
        fill();
        let next = RaftLogId::new(CommittedLeader::new(TERM), last.index + 1);
        let connection = entries.get_or_connect().await.unwrap();
        let first = connection.send(&append(TERM, Some(last), next.index..next.index + 1)).unwrap().1;
        let behind = append(TERM, Some(next), next.index + 1..next.index + 2);
        let second = connection.send(&behind).unwrap().1;
        let (mut first, mut second) = (Box::pin(first), Box::pin(second));
        for _ in 0..50 {
            let answer = heartbeats.call(&heartbeat(), TEST_TIMEOUT).await.unwrap();
            assert!(matches!(answer, PeerResponse::Append(wire::AppendResponse::Success)), "{answer:?}");
            assert!((&mut first).now_or_never().is_none() && (&mut second).now_or_never().is_none());
        }
        assert_eq!(server.node.log.last_id().unwrap(), Some(last), "nothing is written meanwhile");
        disk_limit.subtract(1 << 60);
        disk_limit.set_limit(u64::MAX);
        for answer in [first.await.unwrap(), second.await.unwrap()] {
            assert!(matches!(answer, PeerResponse::Append(wire::AppendResponse::Success)), "{answer:?}");
        }
        // The sender gets an error before its own timeout.
        fill();
        let answer = entries.call(&behind, TEST_TIMEOUT).await.unwrap();
        assert!(
            matches!(&answer, PeerResponse::Failed(reason) if reason.contains("log is full")),
            "{answer:?}"
        );
        server.shutdown().await;
    }

    #[tokio::test]
    async fn a_burst_of_appends_reaches_raft_in_order() {
        const TERM: u64 = 1000;
        let server = TestServer::start_among(
            2,
            &RaftSettings { election_timeout: TEST_TIMEOUT * 100, ..test_raft_settings() },
        )
        .await;
        let channel = server.channel(member_hello());
        channel.call(&append(TERM, None, 0..0), TEST_TIMEOUT).await.unwrap();
        let connection = channel.get_or_connect().await.unwrap();
        let mut prev = server.node.log.last_id().unwrap().unwrap();
        // Many times tokio's budget of 128 operations per poll.
        for _ in 0..5 {
            let send = |_| {
                let request = append(TERM, Some(prev), prev.index + 1..prev.index + 2);
                prev = RaftLogId::new(CommittedLeader::new(TERM), prev.index + 1);
                connection.send(&request).unwrap().1
            };
            for reply in (0..500).map(send).collect::<Vec<_>>() {
                let reply = reply.await.unwrap();
                assert!(matches!(reply, PeerResponse::Append(wire::AppendResponse::Success)), "{reply:?}");
            }
        }
        server.shutdown().await;
    }

    #[tokio::test]
    async fn a_new_leader_wakes_the_role_watch_but_its_heartbeats_do_not() {
        let settings = RaftSettings { election_timeout: TEST_TIMEOUT * 100, ..test_raft_settings() };
        let server = TestServer::start_among(2, &settings).await;
        let channel = server.channel(member_hello());
        let mut role = server.node.role.subscribe();
        let heartbeats = async |term| {
            for _ in 0..20 {
                channel.call(&append(term, None, 0..0), TEST_TIMEOUT).await.unwrap();
            }
        };
        for term in [1000, 1001] {
            heartbeats(term).await;
            assert!(matches!(role.changed().now_or_never(), Some(Ok(()))));
            heartbeats(term).await;
            assert!(role.changed().now_or_never().is_none());
        }
        server.shutdown().await;
    }
}
