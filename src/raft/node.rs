//! A running Raft member: starts openraft, forwards proposals to the leader and provides the read barrier.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::{Duration, Instant};

use openraft::async_runtime::WatchReceiver;
use tokio_util::bytes::Bytes;

use muster_base::util::collect::CollectMap;

use super::leader::read_index::UnconfirmedRead;
use super::leader::refresh_window::RefreshWindow;
use super::leader::ticker::HousekeepingTimer;
use super::leader::timeouts::RaftTimeouts;
use super::log::compaction;
use super::log::store::LogStore;
use super::membership::join_record::JoinRecord;
use super::metadata_store::{MemberIdentity, MetadataStore};
use super::metrics::RaftLayerMetrics;
use super::peer::channel::peer_rejection;
use super::peer::connection_limits::PeerServerState;
use super::peer::identity::{PeerIdentity, RejectionReason};
use super::peer::network::{PeerNetwork, TrafficClass};
use super::peer::registry::PeerRegistry;
use super::peer::round_trips::MIN_RTT_FOR_PIPELINING;
use super::peer::wire::{PeerRequest, PeerResponse};
use super::revocation::CertificateRevocations;
use super::role_watch::RoleWatch;
use super::settings::RaftSettings;
use super::state::machine::{ApplyObserver, Raft, StateMachine};
use super::statistics::{self, RaftStatistics};
use super::storage::{IDENTITY_KEY, Storage};
use super::tasks::NodeTasks;
use super::types::{BatchId, Peer, RaftVote};

const RETRY_DELAY: Duration = Duration::from_millis(20);

pub struct RaftNode {
    pub(super) identity: MemberIdentity,
    pub(super) join_record: JoinRecord,
    raft: Raft,
    pub(super) role: RoleWatch,
    state: StateMachine,
    pub(super) log: LogStore,
    pub(super) metadata: MetadataStore,
    pub(super) peers: PeerNetwork,
    pub(super) connections: PeerServerState,
    statistics: Arc<RaftStatistics>,
    revocations: CertificateRevocations,
    pub(super) election_timeout: Duration,
    pub(super) tasks: NodeTasks,
    pub housekeeping_timer: HousekeepingTimer,
    pub(super) refresh_window: RefreshWindow,
    /// The term whose leader has just been seen to crash; 0 if none.
    pub(super) crashed_leader_term: AtomicU64,
}

#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    /// The deadline passed. A proposal may still take effect.
    #[error("timed out waiting for a leader with a quorum")]
    TimedOut,
    /// No leader with a quorum was reachable. Nothing was proposed.
    #[error("no leader")]
    NoLeader,
    /// Connecting to the leader failed, so the request was not sent.
    #[error("the leader cannot be reached: {0}")]
    Unreached(io::Error),
    #[error("this node has stopped: {0}")]
    Stopped(String),
    /// The leader refused the request for the given reason.
    #[error("{0}")]
    FailedPrecondition(String),
}

impl RaftNode {
    /// Creates the node from `storage` and starts openraft. [`RaftNode::start`] adds the background tasks.
    pub(super) async fn open(
        storage: Storage,
        settings: &RaftSettings,
        observer: Arc<dyn ApplyObserver>,
    ) -> io::Result<Arc<Self>> {
        storage.check_free_space()?;
        let Storage { log, metadata, snapshot_dir, metrics, data_dir_id, .. } = storage;
        let Some(join_record) = storage.join_record else {
            return Err(io::Error::other("the member was not admitted to a cluster"));
        };
        let identity = join_record.identity.clone();
        if storage.identity.is_none() {
            metadata.write(IDENTITY_KEY, &identity)?;
        }
        let (history, state_metrics) = (settings.history, metrics.clone());
        let open = move || StateMachine::open(snapshot_dir, history, observer, state_metrics);
        let state = tokio::task::spawn_blocking(open).await.map_err(io::Error::other)??;
        log.check_no_gap_after(state.read().applied)?;
        let statistics = Arc::new(RaftStatistics::new(metrics));
        let own = PeerIdentity {
            cluster: identity.cluster,
            member: identity.member,
            incarnation: join_record.bootstrap_id,
            folder: data_dir_id,
            run: storage.start_epoch,
            previous: storage.previous_start_epoch,
        };
        let registry =
            PeerRegistry::open(own, join_record.data_dir_ids.clone(), state.clone(), metadata.clone())?;
        let (registry, purge) = (Arc::new(registry), log.watch_first_kept_index());
        let peers = PeerNetwork::new(registry, statistics.clone(), state.clone(), purge, settings);
        let config = settings.openraft_config().map_err(io::Error::other)?;
        let raft = Raft::new(identity.member, config, peers.clone(), log.clone(), state.clone())
            .await
            .map_err(io::Error::other)?;
        let members = &join_record.initial_members;
        if !members.is_empty() && !raft.is_initialized().await.map_err(io::Error::other)? {
            raft.initialize(members.clone()).await.map_err(io::Error::other)?;
        }
        let (tasks, signal, revocations) =
            (NodeTasks::default(), state.panic_signal().clone(), CertificateRevocations::default());
        let role = RoleWatch::start(&raft);
        let tracking = statistics::track_leader_changes(raft.clone(), role.subscribe(), statistics.clone());
        tasks.spawn(&signal, "leader tracking", tracking);
        let (holds, timer) = (peers.log_retention_holds().clone(), HousekeepingTimer::default());
        let compacting =
            compaction::run(raft.clone(), log.clone(), state.clone(), holds, settings.clone(), timer.clone());
        tasks.spawn(&signal, "log compaction", compacting);
        let watcher =
            revocations.clone().sync_with_keyspace(state.clone(), peers.dialer().clone(), timer.clone());
        tasks.spawn(&signal, "revocation tracking", watcher);
        Ok(Arc::new(Self {
            identity,
            join_record,
            raft,
            role,
            state,
            log,
            metadata,
            peers,
            connections: PeerServerState::default(),
            statistics,
            revocations,
            election_timeout: settings.election_timeout,
            tasks,
            housekeeping_timer: timer,
            refresh_window: RefreshWindow::default(),
            crashed_leader_term: AtomicU64::new(0),
        }))
    }

    pub fn identity(&self) -> &MemberIdentity {
        &self.identity
    }

    pub fn data_dir_id(&self) -> u64 {
        self.peers.registry().identity().folder
    }

    pub fn state(&self) -> &StateMachine {
        &self.state
    }

    pub(super) fn raft(&self) -> &Raft {
        &self.raft
    }

    /// Runs `task` on the current runtime until the node stops. If the task panics, the node fails (see
    /// [`RaftNode::wait_for_failure`]).
    pub fn spawn_supervised(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks.spawn(self.state.panic_signal(), name, task);
    }

    /// Returns the Raft timeouts, adjusted to the current round-trip time to the farthest voter.
    pub fn timeouts(&self) -> RaftTimeouts {
        RaftTimeouts {
            election_timeout: self.election_timeout,
            round_trip: self.peers.round_trips().max_voter_rtt(),
        }
    }

    /// Returns whether to keep several requests in flight at once. This requires a voter with a long round-trip time.
    /// Pipelining also requires a healthy leader, because the extra requests would otherwise have to be retried.
    pub fn should_pipeline(&self) -> bool {
        self.timeouts().round_trip >= MIN_RTT_FOR_PIPELINING && self.healthy_leader().is_some()
    }

    pub(super) fn vote(&self) -> RaftVote {
        self.raft.server_metrics().borrow_watched().vote
    }

    /// Returns this node's current term and last log index.
    pub fn term_and_last_index(&self) -> (u64, u64) {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        (metrics.current_term, metrics.last_log_index.unwrap_or_default())
    }

    /// Returns all voters and learners in the current Raft membership.
    pub fn members(&self) -> BTreeMap<u64, Peer> {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        metrics.membership_config.membership().nodes().map(|(id, peer)| (*id, peer.clone())).collect_map()
    }

    /// Returns the voters of the effective membership.
    pub fn voters(&self) -> BTreeSet<u64> {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        metrics.membership_config.membership().voter_ids().collect()
    }

    /// Returns the size of the log on disk, in bytes.
    pub fn log_size(&self) -> u64 {
        self.log.size_on_disk()
    }

    pub fn metrics(&self) -> &RaftLayerMetrics {
        self.statistics.metrics()
    }

    pub fn statistics(&self) -> &RaftStatistics {
        &self.statistics
    }

    pub fn revocations(&self) -> &CertificateRevocations {
        &self.revocations
    }

    /// Advances the cluster clock, which measures TTLs, and returns its value in nanoseconds. The clock pauses while the
    /// leader has no quorum, because clients cannot refresh their keys then.
    ///
    /// The leader must call this at least once per [`muster_base::clock::MAX_CLOCK_STEP`], or the clock runs slow.
    pub fn advance_clock(&self) -> i64 {
        let has_quorum = self.quorum_ack_age() < self.timeouts().ttl_clock_pause_threshold();
        let (mut clock, now) = (self.state.clock(), Instant::now());
        if has_quorum { clock.advance(now) } else { clock.discard_elapsed_time(now) }
    }

    /// This node's reading of the cluster clock, in nanoseconds.
    pub fn read_clock(&self) -> i64 {
        self.state.clock().peek(Instant::now())
    }

    /// Commits `commands` through the leader, retrying until `deadline`. The batch id `batch_id` ensures that they are
    /// applied at most once. Results arrive through this node's [`ApplyObserver`].
    ///
    /// # Errors
    /// After `TimedOut` the outcome is unknown. After `NoLeader` nothing was proposed. `Stopped` means that this node
    /// has stopped or was removed.
    pub async fn propose(
        &self,
        batch_id: BatchId,
        commands: Bytes,
        deadline: Instant,
    ) -> Result<(), NodeError> {
        let mut was_sent = false;
        loop {
            let known_leader = self.leader();
            let request = || PeerRequest::Propose { ticket: batch_id, commands: commands.clone() };
            match self.call_leader(request, deadline).await {
                Ok(PeerResponse::Proposed) => return Ok(()),
                refused @ (Ok(PeerResponse::NoQuorum) | Err(NodeError::Unreached(_))) => {
                    tracing::debug!(reason = ?refused, "no reachable leader with a quorum; retrying the proposal");
                    if self.wait_to_retry(known_leader, deadline).await.is_err() {
                        return Err(if was_sent { NodeError::TimedOut } else { NodeError::NoLeader });
                    }
                    continue;
                }
                Ok(other) => {
                    tracing::debug!(response = ?other, "leader did not confirm the proposal; retrying")
                }
                Err(NodeError::NoLeader) if was_sent => return Err(NodeError::TimedOut),
                Err(error) => return Err(error),
            }
            was_sent = true;
            self.wait_to_retry(known_leader, deadline).await?;
        }
    }

    /// Waits until this node has applied every write acknowledged before the call. After an error, local reads may be
    /// stale.
    pub async fn read_barrier(&self, deadline: Instant) -> Result<(), NodeError> {
        let index = loop {
            let known = self.leader();
            match self.call_leader(|| PeerRequest::ReadIndex, deadline).await {
                Ok(PeerResponse::ReadIndex(index)) => break index,
                Err(NodeError::Unreached(error)) => {
                    tracing::debug!(%error, "cannot reach the leader for a read index; retrying")
                }
                Ok(other) => tracing::debug!(response = ?other, "leader returned no read index; retrying"),
                Err(error) => return Err(error),
            }
            self.wait_to_retry(known, deadline).await?;
        };
        let mut applied = self.state.watch_applied();
        match tokio::time::timeout_at(deadline.into(), applied.wait_for(|applied| *applied >= index)).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => Err(NodeError::Stopped("its state machine has shut down".into())),
            Err(_) => Err(NodeError::TimedOut),
        }
    }

    /// Sends a request to the leader, which may be this node. If the leader changes, the request is resent, because the
    /// previous leader may never respond. Fails with `NoLeader` if nothing was sent by `deadline`.
    pub(super) async fn call_leader(
        &self,
        request: impl Fn() -> PeerRequest,
        deadline: Instant,
    ) -> Result<PeerResponse, NodeError> {
        let mut was_sent = false;
        loop {
            let now = Instant::now();
            let remaining = deadline.saturating_duration_since(now);
            if remaining.is_zero() {
                return Err(if was_sent { NodeError::TimedOut } else { NodeError::NoLeader });
            }
            let sent_before = was_sent;
            match self.leader() {
                Some(leader) if leader == self.identity.member => {
                    let answer = tokio::time::timeout(remaining, self.respond_as_leader(request())).await;
                    return answer
                        .map(|answer| mark_outcome_unknown_if_resent(sent_before, answer))
                        .map_err(|_| NodeError::TimedOut);
                }
                Some(leader) => {
                    let Some(peer) = self.members().remove(&leader) else {
                        self.wait_for_leader_change(Some(leader), remaining.min(RETRY_DELAY)).await;
                        continue;
                    };
                    let channel = self.peers.channel(leader, &peer, TrafficClass::Control);
                    let request = request();
                    let answer = async {
                        // Connect before sending: a failure here proves that the leader never got the request.
                        let connected = tokio::time::timeout(remaining, channel.get_or_connect()).await;
                        let connected = connected.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
                        if let Err(error) = connected {
                            return leader_unreachable_result(was_sent, error);
                        }
                        was_sent = true;
                        let answer = channel.call(&request, remaining).await;
                        let refusal =
                            answer.as_ref().err().and_then(peer_rejection).map(|rejection| rejection.refusal);
                        if refusal == Some(RejectionReason::Removed) {
                            return Err(NodeError::Stopped("it was removed from its cluster".into()));
                        }
                        let failed = |error: io::Error| PeerResponse::Failed(error.to_string());
                        Ok(mark_outcome_unknown_if_resent(sent_before, answer.unwrap_or_else(failed)))
                    };
                    tokio::select! {
                        answer = answer => return answer,
                        () = self.wait_for_leader_change(Some(leader), remaining) => {}
                    }
                }
                None => {
                    if let Err(fatal) = &self.raft.metrics().borrow_watched().running_state {
                        return Err(NodeError::Stopped(fatal.to_string()));
                    }
                    self.wait_for_leader_change(None, remaining).await;
                }
            }
        }
    }

    async fn respond_as_leader(&self, request: PeerRequest) -> PeerResponse {
        match request {
            PeerRequest::Propose { ticket: batch_id, commands } => {
                self.propose_as_leader(batch_id, commands).await
            }
            PeerRequest::ReadIndex => self.read_index_as_leader().await,
            PeerRequest::Progress => self.progress_response(),
            _ => PeerResponse::Failed("not a request for the leader".into()),
        }
    }

    /// Pauses before a request is retried. The pause ends after [`RETRY_DELAY`], or as soon as a member other than
    /// `known_leader` becomes leader. Fails immediately if `deadline` is too close for another retry.
    pub(super) async fn wait_to_retry(
        &self,
        known_leader: Option<u64>,
        deadline: Instant,
    ) -> Result<(), NodeError> {
        if Instant::now() + RETRY_DELAY >= deadline {
            return Err(NodeError::TimedOut);
        }
        let mut role = self.role.subscribe();
        let leader_changed = async {
            while self.leader().is_none_or(|leader| Some(leader) == known_leader) {
                if role.changed().await.is_err() {
                    // Raft has stopped, so no new leader will appear.
                    std::future::pending().await
                }
            }
        };
        // The caller retries in either case.
        let _ = tokio::time::timeout(RETRY_DELAY, leader_changed).await;
        Ok(())
    }

    /// Returns the read index once a quorum has confirmed this node's leadership.
    pub(super) async fn read_index_as_leader(&self) -> PeerResponse {
        let read = match self.raft.with_raft_state(UnconfirmedRead::from_state).await {
            Ok(Some(read)) => read,
            Ok(None) => return PeerResponse::NotLeader(self.leader()),
            Err(error) => return PeerResponse::Failed(error.to_string()),
        };
        let clock = self.state.clock().reading();
        let confirmed = tokio::select! {
            biased;
            confirmed = read.confirm(&self.peers, clock) => confirmed,
            () = self.wait_for_leader_change(Some(self.identity.member), self.timeouts().member_loss_timeout()) => None,
        };
        confirmed.map_or_else(
            || PeerResponse::Failed("no quorum confirmed the leader".into()),
            PeerResponse::ReadIndex,
        )
    }

    /// Waits for a fatal error, such as a disk failure or a panic in a supervised task, and returns its description.
    pub async fn wait_for_failure(&self) -> String {
        tokio::select! {
            biased;
            // Check for a panic first: it also stops Raft, and is the root cause.
            task_name = self.state.panic_signal().wait_for_panic() => format!("{task_name} panicked"),
            reason = self.wait_for_raft_failure() => reason,
        }
    }

    async fn wait_for_raft_failure(&self) -> String {
        self.role.subscribe().wait_until_stopped().await;
        let state = self.raft.metrics().borrow_watched().running_state.clone();
        state.map_or_else(|fatal| fatal.to_string(), |()| "raft has stopped".into())
    }

    /// Stops Raft and the node's tasks and waits for them. Acknowledged writes are already durable.
    pub async fn stop(&self) {
        self.tasks.shutdown().await;
        if let Err(error) = self.raft.shutdown().await {
            tracing::warn!(%error, "Raft did not stop cleanly; acknowledged writes are already durable");
        }
    }
}

/// Replaces a `NoQuorum` response with `Failed` if the request was already sent to a previous leader (`sent_before`).
///
/// `NoQuorum` promises that the request had no effect, but the previous leader may have committed it. `Failed` means
/// that the outcome is unknown.
fn mark_outcome_unknown_if_resent(sent_before: bool, answer: PeerResponse) -> PeerResponse {
    match answer {
        PeerResponse::NoQuorum if sent_before => {
            PeerResponse::Failed("the leader has lost its quorum".into())
        }
        answer => answer,
    }
}

/// Returns the result of a request that could not be sent to the current leader: normally an `Unreached` error. If
/// `was_sent` is set, a previous leader received the request and may have applied it. The result is then `Failed`,
/// which means that the outcome is unknown.
fn leader_unreachable_result(was_sent: bool, error: io::Error) -> Result<PeerResponse, NodeError> {
    if was_sent {
        return Ok(PeerResponse::Failed(format!("the leader cannot be reached: {error}")));
    }
    Err(NodeError::Unreached(error))
}

#[cfg(test)]
mod tests {
    use muster_format::MIN_DATA_VERSION;
    use muster_keyspace::auth::AuthState;
    use muster_keyspace::{Command, batch};

    use super::*;
    use crate::offline::data_dir::NoopObserver;
    use crate::state::machine::AppliedBatch;
    use crate::tests::node::start_single_node;

    /// An observer that panics in the apply task.
    struct PanickingObserver;

    impl ApplyObserver for PanickingObserver {
        fn on_applied(&self, _: AppliedBatch) {
            panic!("on purpose");
        }

        fn on_state_replaced(&self, _: Arc<AuthState>, _: u64, _: muster_keyspace::v3::V3Announcement) {}
    }

    async fn expire(node: &RaftNode, limit: Duration) -> Result<(), NodeError> {
        let commands = batch::encode(&[Command::Expire], MIN_DATA_VERSION).unwrap();
        let batch_id = BatchId { node: 1, start_epoch: 1, seq: 1 };
        node.propose(batch_id, commands.into(), Instant::now() + limit).await
    }

    #[tokio::test]
    async fn stopped_node_releases_its_tasks_and_files() {
        let directory = tempfile::tempdir().unwrap();
        let node = start_single_node(directory.path(), Arc::new(NoopObserver)).await;
        expire(&node, Duration::from_secs(30)).await.unwrap();
        let raft = node.raft().clone();
        node.stop().await;
        assert_eq!(Arc::strong_count(&node), 1, "a task still references the node");
        drop(node);
        // Reopening succeeds only if all files of the data directory were closed.
        drop(raft);
        let again = start_single_node(directory.path(), Arc::new(NoopObserver)).await;
        again.stop().await;
    }

    #[tokio::test]
    async fn panic_during_apply_stops_the_node() {
        let directory = tempfile::tempdir().unwrap();
        let node = start_single_node(directory.path(), Arc::new(PanickingObserver)).await;
        let (reason, proposed) = tokio::join!(node.wait_for_failure(), expire(&node, Duration::from_secs(1)));
        assert_eq!(reason, "the state machine panicked");
        assert!(proposed.is_err(), "the proposal fails if the observer panics");
        node.stop().await;
    }

    #[test]
    fn outcome_stays_unknown_if_an_earlier_leader_may_have_the_proposal() {
        let refused = || io::ErrorKind::ConnectionRefused.into();
        std::assert_matches!(leader_unreachable_result(false, refused()), Err(NodeError::Unreached(_)));
        std::assert_matches!(leader_unreachable_result(true, refused()), Ok(PeerResponse::Failed(_)));
        std::assert_matches!(
            mark_outcome_unknown_if_resent(false, PeerResponse::NoQuorum),
            PeerResponse::NoQuorum
        );
        std::assert_matches!(
            mark_outcome_unknown_if_resent(true, PeerResponse::NoQuorum),
            PeerResponse::Failed(_)
        );
    }
}
