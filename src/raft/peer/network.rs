//! How openraft reaches the other members.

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
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, StreamAppendResult, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{RaftNetworkFactory, RaftNetworkV2};
use tokio::sync::watch;

use super::channel::{Channel, Connection, transfer_time};
use super::dial::{Address, Dialer};
use super::gate::Gate;
use super::outgoing::send_snapshot;
use super::pipeline::pipelined;
use super::round_trips::{DISTANT_ROUND_TRIP, RoundTrips};
use super::tidings::{Readers, gathered};
use super::wire::{PeerRequest, PeerResponse, unexpected};
use crate::raft::log::purge_holds::PurgeHolds;
use crate::raft::metrics::PeerMetrics;
use crate::raft::state::machine::{SnapshotFile, StateMachine};
use crate::raft::statistics::Statistics;
use crate::raft::tuning::Tuning;
use crate::raft::types::{Peer, RaftVote, TypeConfig};

/// Time that the reply to log entries may take after their transfer: a slow disk is no reason to send everything again.
pub(super) const APPEND_TIMEOUT: Duration = Duration::from_secs(5);

/// What a connection is for. Each kind has its own, so that nothing urgent waits behind something large.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Lane {
    /// Votes, heartbeats, forwarded proposals, read indexes.
    Control,
    /// Log entries.
    Log,
    /// For snapshots, whose size would keep everything else waiting.
    Snapshot,
}

/// The ways to all members. Clones share them.
#[derive(Clone)]
pub struct Peers(Arc<Inner>);

struct Inner {
    gate: Arc<Gate>,
    dialer: Dialer,
    statistics: Arc<Statistics>,
    state: StateMachine,
    given_up: watch::Receiver<u64>,
    channels: Mutex<HashMap<(u64, Lane), (Peer, Channel)>>,
    readers: Readers,
    round_trips: RoundTrips,
    purge_holds: PurgeHolds,
    heartbeat: Duration,
}

impl Peers {
    /// The ways from the member that `gate` keeps, which tell others its reading of the cluster clock in `state`.
    /// Entries of the log before the index in `given_up` are sent to nobody.
    pub fn new(
        gate: Arc<Gate>,
        statistics: Arc<Statistics>,
        state: StateMachine,
        given_up: watch::Receiver<u64>,
        tuning: &Tuning,
    ) -> Self {
        Self(Arc::new(Inner {
            gate,
            dialer: tuning.dialer.clone(),
            statistics,
            state,
            given_up,
            channels: Mutex::default(),
            readers: Readers::default(),
            round_trips: RoundTrips::default(),
            purge_holds: PurgeHolds::default(),
            heartbeat: tuning.heartbeat,
        }))
    }

    /// Whom this member has to do with.
    pub fn gate(&self) -> &Gate {
        &self.0.gate
    }

    /// Those who read through other members while this one leads.
    pub fn readers(&self) -> &Readers {
        &self.0.readers
    }

    pub fn round_trips(&self) -> &RoundTrips {
        &self.0.round_trips
    }

    pub fn purge_holds(&self) -> &PurgeHolds {
        &self.0.purge_holds
    }

    /// How members are called.
    pub fn dialer(&self) -> &Dialer {
        &self.0.dialer
    }

    /// The way to `target`, at the addresses that `peer` has.
    pub fn channel(&self, target: u64, peer: &Peer, lane: Lane) -> Channel {
        let mut channels = self.0.channels.lock().expect("peer channels lock poisoned");
        if let Some((known, channel)) = channels.get_mut(&(target, lane)) {
            if known != peer {
                channel.readdress(addresses(peer));
                *known = peer.clone();
            }
            return channel.clone();
        }
        let versions = self.0.state.versions().clone();
        let channel =
            Channel::new(target, self.0.gate.clone(), self.0.dialer.clone(), addresses(peer), versions);
        channels.insert((target, lane), (peer.clone(), channel.clone()));
        channel
    }

    /// Takes note of where members are reached now, and forgets those that are no members any more. Connections that
    /// are open stay so; openraft keeps a way to a member for long, and it leads to the new place from then on.
    pub fn learn(&self, members: &BTreeMap<u64, Peer>) {
        let mut channels = self.0.channels.lock().expect("peer channels lock poisoned");
        channels.retain(|(id, _), (known, channel)| {
            let Some(peer) = members.get(id) else { return false };
            if known != peer {
                channel.readdress(addresses(peer));
                *known = peer.clone();
            }
            true
        });
    }
}

/// Where each of the peer URLs leads.
fn addresses(peer: &Peer) -> Vec<Address> {
    peer.peer_urls.iter().filter_map(|url| Address::of(url)).collect()
}

/// Openraft's way to one member.
pub struct Link {
    target: u64,
    channel: Channel,
    /// For votes, which must not wait behind entries.
    control: Channel,
    lane: Lane,
    appends: AppendStatistics,
    peers: Peers,
}

/// Where it is noted how a member takes AppendEntries.
#[derive(Clone)]
struct AppendStatistics {
    target: u64,
    statistics: Arc<Statistics>,
    metrics: PeerMetrics,
    gate: Arc<Gate>,
}

impl AppendStatistics {
    /// One that went out at `began` was taken, or was not.
    fn answered(&self, began: Instant, taken: bool) {
        self.metrics.note(began, taken);
        self.statistics.answered(self.target, taken.then(|| began.elapsed()));
    }

    /// Keeps in mind how far the member's log agrees with this leader's. Openraft takes for granted that it never says
    /// less later: it would wait for the entries in between for ever, so such an answer does not reach it.
    ///
    /// `was_acknowledged` says whether the member had acknowledged `prev` when the request was sent. Only then does a
    /// conflict prove a loss: a pipelined request may have overtaken the one that carried `prev`.
    fn judge(
        &self,
        answer: AppendEntriesResponse<TypeConfig>,
        term: u64,
        prev: Option<u64>,
        last: Option<u64>,
        was_acknowledged: bool,
    ) -> Result<AppendEntriesResponse<TypeConfig>, RpcError> {
        let has = match &answer {
            AppendEntriesResponse::Success => last,
            AppendEntriesResponse::PartialSuccess(upto) => upto.map(|id| id.index),
            AppendEntriesResponse::Conflict => {
                if let Some(prev) = prev.filter(|prev| self.gate.has_acknowledged(self.target, term, *prev)) {
                    if was_acknowledged {
                        self.gate.mark_lost(self.target, prev);
                    }
                    return Err(unreachable(&io::Error::other(
                        "the member reports an acknowledged entry as missing",
                    )));
                }
                None
            }
            AppendEntriesResponse::HigherVote(_) => None,
        };
        if let Some(has) = has {
            self.gate.acknowledges(self.target, term, has);
        }
        Ok(answer)
    }

    /// One did not get onto its way.
    fn unreached(&self) {
        self.metrics.failures.inc();
        self.statistics.answered(self.target, None);
    }
}

impl Peers {
    fn link(&self, target: u64, node: &Peer, lane: Lane) -> Link {
        let statistics = self.0.statistics.clone();
        let metrics = statistics.metrics().peer(target);
        let appends = AppendStatistics { target, statistics, metrics, gate: self.0.gate.clone() };
        let (channel, control) =
            (self.channel(target, node, lane), self.channel(target, node, Lane::Control));
        Link { target, channel, control, lane, appends, peers: self.clone() }
    }
}

impl RaftNetworkFactory<TypeConfig> for Peers {
    type Network = Link;

    async fn new_client(&mut self, target: u64, node: &Peer) -> Link {
        self.link(target, node, Lane::Log)
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &Peer) -> Link {
        self.link(target, node, Lane::Control)
    }

    async fn new_snapshot_client(&mut self, target: u64, node: &Peer) -> Link {
        self.link(target, node, Lane::Snapshot)
    }
}

type RpcError = RPCError<TypeConfig>;

fn unreachable(error: &io::Error) -> RpcError {
    match error.kind() {
        // Worth another try at once, on a new connection.
        io::ErrorKind::ConnectionReset | io::ErrorKind::TimedOut => {
            RPCError::Network(NetworkError::new(error))
        }
        _ => RPCError::Unreachable(Unreachable::new(error)),
    }
}

/// The leader's term in an AppendEntries, and the indexes of the entry before the first and of the last entry.
fn place(request: &PeerRequest) -> (u64, Option<u64>, Option<u64>) {
    let PeerRequest::Append { entries, .. } = request else { return (0, None, None) };
    let prev = entries.prev_log_id.map(|id| id.index);
    (entries.vote.leader_id.term, prev, entries.entries.last().map(|entry| entry.log_id.index).or(prev))
}

impl Link {
    async fn vote_on(
        &self,
        request: PeerRequest,
        limit: Duration,
    ) -> Result<VoteResponse<TypeConfig>, RpcError> {
        match self.control.call(&request, limit).await {
            Ok(PeerResponse::Vote(answer)) => Ok(answer),
            Ok(other) => Err(unreachable(&unexpected(other))),
            Err(error) => Err(unreachable(&error)),
        }
    }

    async fn connection(&self) -> Result<Connection, RpcError> {
        self.channel.connection().await.inspect_err(|_| self.appends.unreached()).map_err(|e| unreachable(&e))
    }

    /// Sends an AppendEntries at once. Returns its size in bytes and the future reply, whose timeout starts at its first poll.
    fn append<'a>(
        &'a self,
        connection: Connection,
        entries: AppendEntriesRequest<TypeConfig>,
    ) -> (usize, impl Future<Output = Result<AppendEntriesResponse<TypeConfig>, RpcError>> + Send + use<'a>)
    {
        let heartbeat = (self.lane == Lane::Control).then(|| entries.clone());
        let request = self.with_clock(entries);
        let (term, prev, last) = place(&request);
        let was_acknowledged =
            prev.is_some_and(|prev| self.peers.gate().has_acknowledged(self.target, term, prev));
        let (began, sent) = (Instant::now(), connection.send(&request));
        let bytes = sent.as_ref().map_or(0, |(bytes, _)| *bytes);
        let reply = async move {
            let (_, reply) = sent.inspect_err(|_| self.appends.unreached()).map_err(|e| unreachable(&e))?;
            self.appends.statistics.sent(bytes);
            let interrupted = async {
                match heartbeat {
                    Some(heartbeat) => self.repeat_heartbeat(&connection, heartbeat).await,
                    None => self.until_purged(prev.map_or(0, |index| index + 1)).await,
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
                    self.appends.judge(reply, term, prev, last, was_acknowledged)
                }
                Ok(other) => Err(unreachable(&unexpected(other))),
                Err(error) => Err(unreachable(&error)),
            };
            self.appends.answered(began, reply.is_ok());
            reply
        };
        (bytes, reply)
    }

    fn with_clock(&self, entries: AppendEntriesRequest<TypeConfig>) -> PeerRequest {
        PeerRequest::Append { clock: self.peers.0.state.clock().reading(), entries }
    }

    /// Repeats a heartbeat until the connection breaks. Openraft sends the next one only after the reply, and a distant
    /// follower must hear its leader as often as a near one.
    async fn repeat_heartbeat(
        &self,
        connection: &Connection,
        heartbeat: AppendEntriesRequest<TypeConfig>,
    ) -> io::Error {
        loop {
            tokio::time::sleep(self.peers.0.heartbeat).await;
            if let Err(error) = connection.send(&self.with_clock(heartbeat.clone())) {
                return error;
            }
        }
    }

    /// Waits until the disk needs the room of entry `index`. Openraft keeps entries while they are under way; the error
    /// makes it release them and send a snapshot.
    async fn until_purged(&self, index: u64) -> io::Error {
        if self.peers.0.given_up.clone().wait_for(|kept| *kept > index).await.is_err() {
            std::future::pending::<()>().await;
        }
        io::Error::other("it is so far behind that it needs a snapshot")
    }

    /// Sends the snapshot whose last entry is `index`, and holds the entries after it.
    async fn send_file(
        &self,
        vote: RaftVote,
        file: &SnapshotFile,
        index: u64,
    ) -> io::Result<SnapshotResponse<TypeConfig>> {
        // First, so that an unreachable member holds nothing.
        let connection = self.channel.connection().await?;
        let sending = self.peers.0.state.folder().send(&file.0);
        let hold = self.peers.purge_holds().begin_transfer(self.target, index);
        let reply = tokio::select! {
            () = sending.stopped() => return Err(io::Error::other("its disk needs the room of the snapshot")),
            sent = send_snapshot(&connection, self.target, vote, &file.0) => sent?,
        };
        hold.installed(Instant::now());
        Ok(reply)
    }
}

impl RaftNetworkV2<TypeConfig> for Link {
    type SnapshotData = SnapshotFile;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<AppendEntriesResponse<TypeConfig>, RpcError> {
        self.append(self.connection().await?, request).1.await
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        _: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Result<StreamAppendResult<TypeConfig>, RpcError>>, RpcError>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
    {
        Box::pin(async move {
            // Openraft's back-off delays the first request, so it is awaited before the connection is tried.
            let mut input = input;
            let Some(first) = input.next().await else { return Ok(stream::empty().boxed()) };
            let link = &*self;
            let connection = link.connection().await?;
            let input =
                gathered(stream::iter([first]).chain(input), link.target, link.peers.readers().clone());
            let requests = input.map(move |request| {
                let prev = request.prev_log_id;
                let last = request.entries.last().map(|entry| entry.log_id).or(prev);
                let (bytes, reply) = link.append(connection.clone(), request);
                (bytes, async move { Ok(reply.await?.into_stream_result(prev, last)) })
            });
            let is_distant = || link.peers.round_trips().to_member(link.target) >= DISTANT_ROUND_TRIP;
            Ok(pipelined(requests, is_distant).boxed())
        })
    }

    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RpcError> {
        self.vote_on(PeerRequest::Vote(request), option.hard_ttl()).await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RpcError> {
        self.vote_on(PeerRequest::PreVote(request), option.hard_ttl()).await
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
            sent = self.send_file(vote, &snapshot.snapshot, index) => {
                sent.map_err(|e| StreamingError::Unreachable(Unreachable::new(&e)))
            }
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RpcError> {
        match self.control.call(&PeerRequest::Transfer(request), option.hard_ttl()).await {
            Ok(PeerResponse::Transfer(Ok(()))) => Ok(Ok(())),
            Ok(PeerResponse::Transfer(Err(why))) => Err(unreachable(&io::Error::other(why))),
            Ok(other) => Err(unreachable(&unexpected(other))),
            Err(error) => Err(unreachable(&error)),
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::{FutureExt, SinkExt};
    use tokio::io::AsyncReadExt;
    use tokio::net::{TcpListener, TcpStream};
    use tokio_util::codec::{Framed, LengthDelimitedCodec};

    use super::super::card::Card;
    use super::super::hello::{Hello, PREFACE, Welcome};
    use super::super::wire;
    use super::*;
    use crate::format::CURRENT;
    use crate::keyspace::Memory;
    use crate::raft::identity::IdentityStore;
    use crate::raft::metrics::Metrics;
    use crate::raft::node_test::tuning;
    use crate::raft::offline::folder::Nobody;
    use crate::raft::state::snapshot::Folder;
    use crate::raft::types::{CommittedLeader, RaftLogId};

    /// The other end of a link, which answers when it is told to.
    struct Follower(Framed<TcpStream, LengthDelimitedCodec>);

    impl Follower {
        async fn accept(listener: &TcpListener) -> Self {
            let (mut stream, _) = listener.accept().await.unwrap();
            stream.read_exact(&mut [0; PREFACE.len()]).await.unwrap();
            let mut frames = Framed::new(stream, wire::codec());
            let hello = frames.next().await.unwrap().unwrap();
            let hello = wire::decode::<Hello>(hello).unwrap().1.unwrap();
            let card = Card { member: hello.to, ..hello.card };
            let welcome = Welcome::Agreed { version: CURRENT, card };
            frames.send(wire::encode(0, &welcome, CURRENT).unwrap()).await.unwrap();
            Self(frames)
        }

        async fn next(&mut self) -> (u64, PeerRequest) {
            let (number, request) = wire::decode(self.0.next().await.unwrap().unwrap()).unwrap();
            (number, request.unwrap())
        }

        /// The number of the next AppendEntries.
        async fn request(&mut self) -> u64 {
            loop {
                if let (number, PeerRequest::Append { .. }) = self.next().await {
                    return number;
                }
            }
        }

        async fn agree(&mut self, number: u64) {
            let answer = PeerResponse::Append(AppendEntriesResponse::Success);
            self.0.send(wire::encode(number, &answer, CURRENT).unwrap()).await.unwrap();
        }
    }

    fn link(folder: &std::path::Path, listener: &TcpListener) -> Link {
        let metrics = Metrics::new().unwrap();
        let snapshots = Folder::open(folder.to_path_buf()).unwrap();
        let state =
            StateMachine::open(snapshots, Memory::from(10), Arc::new(Nobody), metrics.clone()).unwrap();
        let (_, given_up) = watch::channel(0);
        let store = IdentityStore::open(&folder.join("state")).unwrap();
        let card = Card { cluster: 1, member: 1, incarnation: 1, folder: 1, run: 1, previous: 0 };
        let gate = Gate::open(card, BTreeMap::from([(2, 1)]), state.clone(), store).unwrap();
        let peers =
            Peers::new(Arc::new(gate), Arc::new(Statistics::new(metrics)), state, given_up, &tuning());
        let url = format!("http://{}", listener.local_addr().unwrap());
        peers.link(2, &Peer { name: String::new(), peer_urls: vec![url] }, Lane::Log)
    }

    #[tokio::test]
    async fn an_append_to_a_near_member_goes_out_only_when_the_one_before_is_answered() {
        let folder = tempfile::tempdir().unwrap();
        let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
        let mut link = link(folder.path(), &listener);
        let last = Some(RaftLogId::new(CommittedLeader::new(1), 7));
        let request = || AppendEntriesRequest {
            vote: RaftVote::new_committed(1, 1),
            prev_log_id: last,
            entries: Vec::new(),
            leader_commit: last,
        };
        let taken = Arc::new(Mutex::new(0));
        let counted = taken.clone();
        let input = stream::iter([request(), request()]).inspect(move |_| *counted.lock().unwrap() += 1);
        let streaming = link.stream_append(input, RPCOption::new(Duration::from_secs(9)));
        let (answers, mut follower) = tokio::join!(streaming, Follower::accept(&listener));
        let mut answers = answers.unwrap();

        // Asked for as often as openraft may do it.
        assert!(answers.next().now_or_never().is_none());
        let first = tokio::select! {
            first = follower.request() => first,
            _ = answers.next() => panic!("there is no answer yet"),
        };
        for _ in 0..10 {
            assert!(answers.next().now_or_never().is_none());
            tokio::task::yield_now().await;
        }
        assert_eq!(*taken.lock().unwrap(), 1);

        follower.agree(first).await;
        answers.next().await.unwrap().unwrap().unwrap();
        let (second, second_answer) = tokio::join!(
            async {
                let second = follower.request().await;
                follower.agree(second).await;
                second
            },
            answers.next()
        );
        second_answer.unwrap().unwrap().unwrap();
        assert!(second > first);
        assert_eq!(*taken.lock().unwrap(), 2);
    }

    #[tokio::test]
    async fn an_overdue_reply_is_followed_by_a_ping_so_that_tcp_notices_a_loss() {
        let folder = tempfile::tempdir().unwrap();
        let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
        let link = link(folder.path(), &listener);
        let second_request = async {
            let mut follower = Follower::accept(&listener).await;
            follower.next().await;
            follower.next().await.1
        };
        tokio::select! {
            request = second_request => assert!(matches!(request, PeerRequest::Belong), "{request:?}"),
            reply = link.channel.call(&PeerRequest::ReadIndex, Duration::from_secs(30)) => panic!("{reply:?}"),
        }
    }

    #[tokio::test]
    async fn a_conflict_proves_lost_entries_only_if_its_request_was_sent_after_the_acknowledgement() {
        let folder = tempfile::tempdir().unwrap();
        let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
        let link = link(folder.path(), &listener);
        let (connection, mut follower) = tokio::join!(link.connection(), Follower::accept(&listener));
        let connection = connection.unwrap();
        let request = AppendEntriesRequest {
            vote: RaftVote::new_committed(1, 1),
            prev_log_id: Some(RaftLogId::new(CommittedLeader::new(1), 7)),
            entries: Vec::new(),
            leader_commit: None,
        };
        for is_lost in [false, true] {
            let (_, reply) = link.append(connection.clone(), request.clone());
            link.peers.gate().acknowledges(2, 1, 7);
            let conflict = PeerResponse::Append(AppendEntriesResponse::Conflict);
            let frame = wire::encode(follower.request().await, &conflict, CURRENT).unwrap();
            follower.0.send(frame).await.unwrap();
            reply.await.unwrap_err();
            assert_eq!(link.peers.gate().has_lost(2), is_lost);
        }
    }
}
