//! openraft's network layer, implemented on peer channels.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use futures_util::{Stream, StreamExt, stream};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse,
    VoteRequest, VoteResponse,
};
use openraft::{LogIdOptionExt, RaftNetworkFactory, RaftNetworkV2};
use tokio::sync::watch;

use super::channel::{PeerChannel, PeerConnection, transfer_time};
use super::commit_notify::{FollowerReadTracker, coalesce_commit_updates};
use super::dial::{Dialer, PeerAddress};
use super::pipeline::pipeline_requests;
use super::registry::PeerRegistry;
use super::round_trips::{MIN_RTT_FOR_PIPELINING, RoundTripTimes};
use super::snapshot_sender::send_snapshot;
use super::wire::{AppendResponse, PeerRequest, PeerResponse, unexpected_response_error};
use crate::log::purge_holds::LogRetentionHolds;
use crate::metrics::PeerMetrics;
use crate::settings::RaftSettings;
use crate::state::machine::{SnapshotFile, StateMachine};
use crate::statistics::RaftStatistics;
use crate::types::{Peer, RaftVote, TypeConfig};

/// Response timeout for AppendEntries, excluding transfer time. Long enough that a slow disk causes no resend.
pub(super) const APPEND_TIMEOUT: Duration = Duration::from_secs(5);

/// Kind of traffic between members. Each kind has its own connection, so urgent messages never wait behind large ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum TrafficClass {
    /// Votes, heartbeats, forwarded proposals, read indexes.
    Control,
    Log,
    Snapshot,
}

/// Channels to all other members. Clones share them.
#[derive(Clone)]
pub(crate) struct PeerNetwork(Arc<PeerNetworkInner>);

struct PeerNetworkInner {
    registry: Arc<PeerRegistry>,
    dialer: Dialer,
    statistics: Arc<RaftStatistics>,
    state: StateMachine,
    first_kept_index: watch::Receiver<u64>,
    channels: Mutex<HashMap<(u64, TrafficClass), (Peer, PeerChannel)>>,
    follower_reads: FollowerReadTracker,
    round_trips: RoundTripTimes,
    log_retention_holds: LogRetentionHolds,
    heartbeat_interval: Duration,
}

impl PeerNetwork {
    /// Creates the network layer without connecting to any peer.
    ///
    /// `state` supplies the cluster time that is sent with each AppendEntries. `first_kept_index` is the first log index
    /// that compaction will keep. Replication of earlier entries is aborted.
    pub(crate) fn new(
        registry: Arc<PeerRegistry>,
        statistics: Arc<RaftStatistics>,
        state: StateMachine,
        first_kept_index: watch::Receiver<u64>,
        settings: &RaftSettings,
    ) -> Self {
        Self(Arc::new(PeerNetworkInner {
            registry,
            dialer: settings.dialer.clone(),
            statistics,
            state,
            first_kept_index,
            channels: Mutex::default(),
            follower_reads: FollowerReadTracker::default(),
            round_trips: RoundTripTimes::default(),
            log_retention_holds: LogRetentionHolds::default(),
            heartbeat_interval: settings.heartbeat_interval,
        }))
    }

    pub(crate) fn registry(&self) -> &PeerRegistry {
        &self.0.registry
    }

    pub(crate) fn follower_reads(&self) -> &FollowerReadTracker {
        &self.0.follower_reads
    }

    pub(crate) fn round_trips(&self) -> &RoundTripTimes {
        &self.0.round_trips
    }

    pub(crate) fn log_retention_holds(&self) -> &LogRetentionHolds {
        &self.0.log_retention_holds
    }

    pub(crate) fn dialer(&self) -> &Dialer {
        &self.0.dialer
    }

    /// Returns the channel to `target`, creating it or updating its addresses from `peer`.
    pub(crate) fn channel(&self, target: u64, peer: &Peer, class: TrafficClass) -> PeerChannel {
        let mut channels = self.0.channels.lock().expect("peer channels lock poisoned");
        if let Some((known, channel)) = channels.get_mut(&(target, class)) {
            if known != peer {
                channel.set_addresses(parse_addresses(peer));
                *known = peer.clone();
            }
            return channel.clone();
        }
        let versions = self.0.state.cluster_version().clone();
        let channel = PeerChannel::new(
            target,
            self.0.registry.clone(),
            self.0.dialer.clone(),
            parse_addresses(peer),
            versions,
        );
        channels.insert((target, class), (peer.clone(), channel.clone()));
        channel
    }

    /// Applies a membership change: updates each member's addresses and drops the channels to removed members. New
    /// addresses take effect at the next reconnect; open connections stay open.
    pub(crate) fn update_members(&self, members: &BTreeMap<u64, Peer>) {
        let mut channels = self.0.channels.lock().expect("peer channels lock poisoned");
        channels.retain(|(id, _), (known, channel)| {
            let Some(peer) = members.get(id) else { return false };
            if known != peer {
                channel.set_addresses(parse_addresses(peer));
                *known = peer.clone();
            }
            true
        });
    }
}

fn parse_addresses(peer: &Peer) -> Vec<PeerAddress> {
    peer.peer_urls.iter().filter_map(|url| PeerAddress::from_url(url)).collect()
}

/// openraft's RPC client for one member.
pub(crate) struct PeerClient {
    target: u64,
    channel: PeerChannel,
    /// Separate channel for vote requests, so that they do not queue behind log entries.
    control_channel: PeerChannel,
    class: TrafficClass,
    append_statistics: AppendStatistics,
    peers: PeerNetwork,
}

/// Records the outcomes of AppendEntries to one member.
#[derive(Clone)]
struct AppendStatistics {
    target: u64,
    statistics: Arc<RaftStatistics>,
    metrics: PeerMetrics,
    registry: Arc<PeerRegistry>,
}

impl AppendStatistics {
    fn record_response(&self, started_at: Instant, succeeded: bool) {
        self.metrics.record(started_at, succeeded);
        self.statistics.record_response(self.target, succeeded.then(|| started_at.elapsed()));
    }

    /// Records the match index from a follower's AppendEntries response, and detects lost log entries.
    ///
    /// Fails if the follower has acknowledged entry `prev` but now reports it as missing, because openraft would stall
    /// on such a response. Either messages were reordered, or the follower lost data.
    ///
    /// `was_acknowledged` means that the acknowledgement arrived before this request was sent. That rules out
    /// reordering, so the follower is then marked as having lost data.
    fn check_response(
        &self,
        answer: AppendResponse,
        term: u64,
        prev: Option<u64>,
        last: Option<u64>,
        was_acknowledged: bool,
    ) -> Result<AppendResponse, RpcError> {
        let match_index = match &answer {
            AppendResponse::Success => last,
            AppendResponse::PartialSuccess(upto) => upto.map(|id| id.index),
            AppendResponse::Conflict => {
                if let Some(prev) =
                    prev.filter(|prev| self.registry.has_acknowledged(self.target, term, *prev))
                {
                    if was_acknowledged {
                        self.registry.mark_entries_lost(self.target, prev);
                    }
                    return Err(to_rpc_error(&io::Error::other(
                        "the member reports an acknowledged entry as missing",
                    )));
                }
                None
            }
            AppendResponse::HigherVote(_) => None,
        };
        if let Some(match_index) = match_index {
            self.registry.record_ack(self.target, term, match_index);
        }
        Ok(answer)
    }

    fn record_send_failure(&self) {
        self.metrics.failures.inc();
        self.statistics.record_response(self.target, None);
    }
}

impl PeerNetwork {
    fn build_client(&self, target: u64, node: &Peer, class: TrafficClass) -> PeerClient {
        let statistics = self.0.statistics.clone();
        let metrics = statistics.metrics().peer_metrics(target);
        let append_statistics =
            AppendStatistics { target, statistics, metrics, registry: self.0.registry.clone() };
        let (channel, control_channel) =
            (self.channel(target, node, class), self.channel(target, node, TrafficClass::Control));
        PeerClient { target, channel, control_channel, class, append_statistics, peers: self.clone() }
    }
}

impl RaftNetworkFactory<TypeConfig> for PeerNetwork {
    type Network = PeerClient;

    async fn new_client(&mut self, target: u64, node: &Peer) -> PeerClient {
        self.build_client(target, node, TrafficClass::Log)
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &Peer) -> PeerClient {
        self.build_client(target, node, TrafficClass::Control)
    }

    async fn new_snapshot_client(&mut self, target: u64, node: &Peer) -> PeerClient {
        self.build_client(target, node, TrafficClass::Snapshot)
    }
}

type RpcError = RPCError<TypeConfig>;

fn to_rpc_error(error: &io::Error) -> RpcError {
    match error.kind() {
        // openraft retries `Network` errors immediately, here on a new connection.
        io::ErrorKind::ConnectionReset | io::ErrorKind::TimedOut => {
            RPCError::Network(NetworkError::new(error))
        }
        _ => RPCError::Unreachable(Unreachable::new(error)),
    }
}

/// Term and log range of an AppendEntries.
#[derive(Default)]
struct AppendRange {
    term: u64,
    /// Log index that precedes the request's first entry (Raft's `prevLogIndex`).
    prev: Option<u64>,
    /// Log index of the request's last entry. It equals `prev` if the request has no entries.
    last: Option<u64>,
}

fn append_range(request: &PeerRequest) -> AppendRange {
    let PeerRequest::Append { entries, .. } = request else { return AppendRange::default() };
    let prev = entries.prev_log_id.map(|id| id.index);
    let last = entries.entries.last().map(|entry| entry.log_id.index).or(prev);
    AppendRange { term: entries.vote.leader_id.term, prev, last }
}

impl PeerClient {
    async fn request_vote(
        &self,
        request: PeerRequest,
        timeout: Duration,
    ) -> Result<VoteResponse<TypeConfig>, RpcError> {
        match self.control_channel.call(&request, timeout).await {
            Ok(PeerResponse::Vote(answer)) => Ok(answer),
            Ok(other) => Err(to_rpc_error(&unexpected_response_error(other))),
            Err(error) => Err(to_rpc_error(&error)),
        }
    }

    /// Returns the connection on which to send `request`. Stops waiting for it if the request's entries are to be
    /// purged, because connecting to a member that hangs takes until the timeout.
    async fn connection(
        &self,
        request: &AppendEntriesRequest<TypeConfig>,
    ) -> Result<PeerConnection, RpcError> {
        let connection = tokio::select! {
            biased;
            connection = self.channel.get_or_connect() => connection,
            error = self.wait_for_purge(request.prev_log_id.next_index()), if self.class == TrafficClass::Log => Err(error),
        };
        connection.inspect_err(|_| self.append_statistics.record_send_failure()).map_err(|e| to_rpc_error(&e))
    }

    /// Sends an AppendEntries request immediately. Returns the request's size in bytes and a future for the reply. The
    /// reply timeout starts when that future is first polled.
    fn send_append<'a>(
        &'a self,
        connection: PeerConnection,
        entries: AppendEntriesRequest<TypeConfig>,
    ) -> (usize, impl Future<Output = Result<AppendResult<TypeConfig>, RpcError>> + Send + use<'a>) {
        let (prev_id, last_id) = (entries.prev_log_id, entries.last_log_id());
        let heartbeat = (self.class == TrafficClass::Control).then(|| entries.clone());
        let request = self.build_append_request(entries);
        let AppendRange { term, prev, last } = append_range(&request);
        let was_acknowledged =
            prev.is_some_and(|prev| self.peers.registry().has_acknowledged(self.target, term, prev));
        let (started_at, sent) = (Instant::now(), connection.send(&request));
        let bytes = sent.as_ref().map_or(0, |(bytes, _)| *bytes);
        let reply = async move {
            let (_, reply) = sent
                .inspect_err(|_| self.append_statistics.record_send_failure())
                .map_err(|e| to_rpc_error(&e))?;
            self.append_statistics.statistics.record_append_sent(bytes);
            let interrupted = async {
                match heartbeat {
                    Some(heartbeat) => self.repeat_heartbeat(&connection, heartbeat).await,
                    None => self.wait_for_purge(prev.map_or(0, |index| index + 1)).await,
                }
            };
            let reply = tokio::select! {
                biased;
                reply = reply => reply,
                error = interrupted => Err(error),
                () = tokio::time::sleep(APPEND_TIMEOUT + transfer_time(bytes)) => Err(io::ErrorKind::TimedOut.into()),
            };
            let reply = match reply {
                Ok(PeerResponse::Append(reply)) => {
                    self.append_statistics.check_response(reply, term, prev, last, was_acknowledged)
                }
                Ok(other) => Err(to_rpc_error(&unexpected_response_error(other))),
                Err(error) => Err(to_rpc_error(&error)),
            };
            self.append_statistics.record_response(started_at, reply.is_ok());
            reply?.into_result(prev_id, last_id).map_err(|error| to_rpc_error(&error))
        };
        (bytes, reply)
    }

    fn build_append_request(&self, entries: AppendEntriesRequest<TypeConfig>) -> PeerRequest {
        PeerRequest::Append { clock: self.peers.0.state.clock().reading(), entries }
    }

    /// Sends `heartbeat` once per heartbeat interval until the connection breaks. Openraft itself sends a heartbeat
    /// only after the previous one was answered, which is too slow for a follower with high latency.
    async fn repeat_heartbeat(
        &self,
        connection: &PeerConnection,
        heartbeat: AppendEntriesRequest<TypeConfig>,
    ) -> io::Error {
        loop {
            tokio::time::sleep(self.peers.0.heartbeat_interval).await;
            if let Err(error) = connection.send(&self.build_append_request(heartbeat.clone())) {
                return error;
            }
        }
    }

    /// Waits until log compaction wants to purge entry `index`. Returns an error with which to abort replicating it.
    ///
    /// Openraft never purges entries that are being replicated. Without the abort, a slow follower would block
    /// compaction. After the abort, the follower gets a snapshot.
    async fn wait_for_purge(&self, index: u64) -> io::Error {
        if self.peers.0.first_kept_index.clone().wait_for(|kept| *kept > index).await.is_err() {
            std::future::pending::<()>().await;
        }
        io::Error::other("the member is too far behind and needs a snapshot")
    }

    /// Sends the snapshot whose last entry is `index`, and keeps the later log entries from being purged.
    async fn send_snapshot_file(
        &self,
        vote: RaftVote,
        file: &SnapshotFile,
        index: u64,
    ) -> io::Result<SnapshotResponse<TypeConfig>> {
        // Connect first, so that an unreachable member does not block the removal of snapshots or log entries.
        let connection = self.channel.get_or_connect().await?;
        let sending = self.peers.0.state.snapshot_dir().begin_transfer(&file.0);
        let hold = self.peers.log_retention_holds().begin_transfer(self.target, index);
        let reply = tokio::select! {
            () = sending.wait_until_cancelled() => return Err(io::Error::other("snapshot transfer cancelled to free disk space on the leader")),
            sent = send_snapshot(&connection, self.target, vote, &file.0) => sent?,
        };
        hold.mark_installed(Instant::now());
        Ok(reply)
    }
}

impl RaftNetworkV2<TypeConfig> for PeerClient {
    type SnapshotData = SnapshotFile;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RpcError> {
        self.send_append(self.connection(&request).await?, request).1.await
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        _: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Result<AppendResult<TypeConfig>, RpcError>>, RpcError>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
    {
        Box::pin(async move {
            // Wait for the first request before connecting. Openraft backs off by delaying that request, so the backoff
            // then also applies to connection attempts.
            let mut input = input;
            let Some(first) = input.next().await else { return Ok(stream::empty().boxed()) };
            let client = &*self;
            let connection = client.connection(&first).await?;
            let input = coalesce_commit_updates(
                stream::iter([first]).chain(input),
                client.target,
                client.peers.follower_reads().clone(),
            );
            let requests = input.map(move |request| client.send_append(connection.clone(), request));
            let is_distant =
                || client.peers.round_trips().member_rtt(client.target) >= MIN_RTT_FOR_PIPELINING;
            Ok(pipeline_requests(requests, is_distant).boxed())
        })
    }

    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RpcError> {
        self.request_vote(PeerRequest::Vote(request.into()), option.hard_ttl()).await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RpcError> {
        self.request_vote(PeerRequest::PreVote(request.into()), option.hard_ttl()).await
    }

    async fn full_snapshot(
        &mut self,
        vote: RaftVote,
        snapshot: openraft::alias::SnapshotOf<TypeConfig, SnapshotFile>,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let index = snapshot.meta.last_log_id.map_or(0, |id| id.index);
        tokio::select! {
            closed = cancel => Err(StreamingError::Closed(closed)),
            sent = self.send_snapshot_file(vote, &snapshot.snapshot, index) => {
                sent.map_err(|e| StreamingError::Unreachable(Unreachable::new(&e)))
            }
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RpcError> {
        match self.control_channel.call(&PeerRequest::Transfer(request), option.hard_ttl()).await {
            Ok(PeerResponse::Transfer(Ok(()))) => Ok(Ok(())),
            Ok(PeerResponse::Transfer(Err(reason))) => Err(to_rpc_error(&io::Error::other(reason))),
            Ok(other) => Err(to_rpc_error(&unexpected_response_error(other))),
            Err(error) => Err(to_rpc_error(&error)),
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::{FutureExt, SinkExt};
    use tokio::io::AsyncReadExt;
    use tokio::net::{TcpListener, TcpStream};
    use tokio_util::codec::{Framed, LengthDelimitedCodec};

    use muster_format::CURRENT_VERSION;
    use muster_keyspace::HistoryLimits;

    use super::super::handshake::{HandshakeRequest, HandshakeResponse, PREFACE};
    use super::super::identity::PeerIdentity;
    use super::super::wire;
    use super::*;
    use crate::metadata_store::MetadataStore;
    use crate::metrics::RaftLayerMetrics;
    use crate::offline::data_dir::NoopObserver;
    use crate::state::snapshot::SnapshotDir;
    use crate::tests::node::test_raft_settings;
    use crate::types::{CommittedLeader, RaftLogId};

    /// A fake follower that responds only when the test says so.
    struct FakeFollower(Framed<TcpStream, LengthDelimitedCodec>);

    impl FakeFollower {
        async fn accept(listener: &TcpListener) -> Self {
            let (mut stream, _) = listener.accept().await.unwrap();
            stream.read_exact(&mut [0; PREFACE.len()]).await.unwrap();
            let mut frames = Framed::new(stream, wire::codec());
            let hello = frames.next().await.unwrap().unwrap();
            let hello = wire::decode::<HandshakeRequest>(hello).unwrap().1.unwrap();
            let card = PeerIdentity { member: hello.target_id, ..hello.identity };
            let response = HandshakeResponse::Agreed { version: CURRENT_VERSION, card };
            frames.send(wire::encode(0, &response, CURRENT_VERSION).unwrap()).await.unwrap();
            Self(frames)
        }

        async fn next(&mut self) -> (u64, PeerRequest) {
            let (number, request) = wire::decode(self.0.next().await.unwrap().unwrap()).unwrap();
            (number, request.unwrap())
        }

        /// Returns the request number of the next AppendEntries.
        async fn request(&mut self) -> u64 {
            loop {
                if let (number, PeerRequest::Append { .. }) = self.next().await {
                    return number;
                }
            }
        }

        async fn acknowledge(&mut self, number: u64) {
            let answer = PeerResponse::Append(AppendResponse::Success);
            self.0.send(wire::encode(number, &answer, CURRENT_VERSION).unwrap()).await.unwrap();
        }
    }

    fn test_client(directory: &std::path::Path, listener: &TcpListener) -> PeerClient {
        client_with_compaction(directory, listener, watch::channel(0).1)
    }

    fn client_with_compaction(
        directory: &std::path::Path,
        listener: &TcpListener,
        first_kept_index: watch::Receiver<u64>,
    ) -> PeerClient {
        let metrics = RaftLayerMetrics::new().unwrap();
        let snapshots = SnapshotDir::open(directory.to_path_buf()).unwrap();
        let state =
            StateMachine::open(snapshots, HistoryLimits::from(10), Arc::new(NoopObserver), metrics.clone())
                .unwrap();
        let store = MetadataStore::open(&directory.join("state")).unwrap();
        let card = PeerIdentity { cluster: 1, member: 1, incarnation: 1, folder: 1, run: 1, previous: 0 };
        let registry = PeerRegistry::open(card, BTreeMap::from([(2, 1)]), state.clone(), store).unwrap();
        let peers = PeerNetwork::new(
            Arc::new(registry),
            Arc::new(RaftStatistics::new(metrics)),
            state,
            first_kept_index,
            &test_raft_settings(),
        );
        let url = format!("http://{}", listener.local_addr().unwrap());
        peers.build_client(2, &Peer { name: String::new(), peer_urls: vec![url] }, TrafficClass::Log)
    }

    #[tokio::test]
    async fn appends_to_a_low_latency_peer_are_not_pipelined() {
        let directory = tempfile::tempdir().unwrap();
        let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
        let mut link = test_client(directory.path(), &listener);
        let last = Some(RaftLogId::new(CommittedLeader::new(1), 7));
        let request = || AppendEntriesRequest {
            vote: RaftVote::new_committed(1, 1),
            prev_log_id: last,
            entries: Vec::new(),
            leader_commit: last,
        };
        let succeeded = Arc::new(Mutex::new(0));
        let counted = succeeded.clone();
        let input = stream::iter([request(), request()]).inspect(move |_| *counted.lock().unwrap() += 1);
        let streaming = link.stream_append(input, RPCOption::new(Duration::from_secs(9)));
        let (answers, mut follower) = tokio::join!(streaming, FakeFollower::accept(&listener));
        let mut answers = answers.unwrap();

        // openraft may poll the stream any number of times.
        assert!(answers.next().now_or_never().is_none());
        let first = tokio::select! {
            first = follower.request() => first,
            _ = answers.next() => panic!("there is no answer yet"),
        };
        for _ in 0..10 {
            assert!(answers.next().now_or_never().is_none());
            tokio::task::yield_now().await;
        }
        assert_eq!(*succeeded.lock().unwrap(), 1);

        follower.acknowledge(first).await;
        answers.next().await.unwrap().unwrap().unwrap();
        let (second, second_answer) = tokio::join!(
            async {
                let second = follower.request().await;
                follower.acknowledge(second).await;
                second
            },
            answers.next()
        );
        second_answer.unwrap().unwrap().unwrap();
        assert!(second > first);
        assert_eq!(*succeeded.lock().unwrap(), 2);
    }

    #[tokio::test]
    async fn connecting_to_a_member_that_hangs_does_not_delay_a_purge() {
        let directory = tempfile::tempdir().unwrap();
        let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
        let (compaction, first_kept_index) = watch::channel(8);
        let mut link = client_with_compaction(directory.path(), &listener, first_kept_index);
        let request = AppendEntriesRequest {
            vote: RaftVote::new_committed(1, 1),
            prev_log_id: Some(RaftLogId::new(CommittedLeader::new(1), 7)),
            entries: Vec::new(),
            leader_commit: None,
        };
        let mut streaming = link.stream_append(stream::iter([request]), RPCOption::new(APPEND_TIMEOUT));
        assert!((&mut streaming).now_or_never().is_none(), "entry 8 is kept");
        compaction.send_replace(9);
        let error = streaming.await.err().unwrap();
        assert!(error.to_string().contains("needs a snapshot"), "{error}");
    }

    #[tokio::test]
    async fn an_overdue_reply_is_followed_by_a_ping_so_that_tcp_notices_a_loss() {
        let directory = tempfile::tempdir().unwrap();
        let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
        let link = test_client(directory.path(), &listener);
        let second_request = async {
            let mut follower = FakeFollower::accept(&listener).await;
            follower.next().await;
            follower.next().await.1
        };
        tokio::select! {
            request = second_request => std::assert_matches!(request, PeerRequest::Belong),
            reply = link.channel.call(&PeerRequest::ReadIndex, Duration::from_secs(30)) => panic!("{reply:?}"),
        }
    }

    #[tokio::test]
    async fn a_conflict_proves_lost_entries_only_if_its_request_was_sent_after_the_acknowledgement() {
        let directory = tempfile::tempdir().unwrap();
        let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
        let link = test_client(directory.path(), &listener);
        let (connection, mut follower) =
            tokio::join!(link.channel.get_or_connect(), FakeFollower::accept(&listener));
        let connection = connection.unwrap();
        let request = AppendEntriesRequest {
            vote: RaftVote::new_committed(1, 1),
            prev_log_id: Some(RaftLogId::new(CommittedLeader::new(1), 7)),
            entries: Vec::new(),
            leader_commit: None,
        };
        for is_lost in [false, true] {
            let (_, reply) = link.send_append(connection.clone(), request.clone());
            link.peers.registry().record_ack(2, 1, 7);
            let conflict = PeerResponse::Append(AppendResponse::Conflict);
            let frame = wire::encode(follower.request().await, &conflict, CURRENT_VERSION).unwrap();
            follower.0.send(frame).await.unwrap();
            reply.await.unwrap_err();
            assert_eq!(link.peers.registry().has_lost_entries(2), is_lost);
        }
    }
}
