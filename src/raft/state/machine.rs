//! openraft's state machine: applies log entries to the keyspace, and builds and installs snapshots.

use std::io;
use std::mem;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::Instant;

use futures_util::future::BoxFuture;
use futures_util::{Stream, StreamExt};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, RaftSnapshotBuilder};
use tokio::sync::watch;

use muster_base::clock::{ClusterClock, LogEntryTimestamp};
use muster_keyspace::auth::AuthState;
use muster_keyspace::v3::V3Announcement;
use muster_keyspace::{
    AppliedChange, AppliedCommand, Command, CommandError, HistoryLimits, Keyspace, KeyspaceSnapshot, batch,
};

use super::background;
use super::batch_dedup::BatchDeduplicator;
use super::signals::StateChangeNotifier;
use super::snapshot;
use super::snapshot::{SnapshotDir, SnapshotHeader};
use crate::cluster_version::ClusterVersion;
use crate::log::disk_budget::DiskBudget;
use crate::log::faults;
use crate::metrics::{GaugeGuard, RaftLayerMetrics, observe_duration};
use crate::tasks::PanicSignal;
use crate::types::{BatchId, Proposal, RaftEntry, RaftLogId, RaftMembership, TypeConfig};

pub(crate) type Raft = openraft::Raft<TypeConfig, StateMachine>;

type SnapshotMeta = openraft::alias::SnapshotMetaOf<TypeConfig>;
type Snapshot = openraft::alias::SnapshotOf<TypeConfig, SnapshotFile>;

/// All state that log entries change. One lock covers it, so a snapshot's data always matches its log position.
#[derive(Debug)]
pub struct ReplicatedState {
    pub keyspace: Keyspace,
    /// The last entry applied.
    pub applied: Option<RaftLogId>,
    /// The last membership applied.
    pub membership: RaftMembership,
    deduplicator: BatchDeduplicator,
}

#[derive(Debug)]
pub struct AppliedBatch {
    pub batch_id: BatchId,
    /// Time at which the leader proposed the batch.
    pub proposed_at: LogEntryTimestamp,
    pub log_id: RaftLogId,
    pub commands: Vec<Command>,
    /// One result per command, in order. Empty if the batch was a duplicate or came from a removed member.
    pub results: Vec<Result<AppliedCommand, CommandError>>,
    pub changes: Vec<AppliedChange>,
    /// The new users and roles, if the batch changed them.
    pub auth: Option<Arc<AuthState>>,
    /// Number of items in `changes` that happened before this batch restored a backup; `None` if it restored no backup.
    /// The restore itself does not appear in `changes`.
    pub changes_before_restore: Option<usize>,
    pub v3: V3Announcement,
}

/// Receives each applied batch of commands, in log order. The methods run on Raft's task and must not block. They are
/// called without the state machine's lock held, so they may read the state.
pub trait ApplyObserver: Send + Sync + 'static {
    fn on_applied(&self, outcome: AppliedBatch);
    /// Called once before any entry is applied, with the keyspace of the newest snapshot or an empty one.
    fn on_loaded(&self, _keyspace: &Keyspace) {}
    /// Called after a snapshot replaced the state, with the new users, roles, store index and v3 state.
    fn on_state_replaced(&self, auth: Arc<AuthState>, index: u64, v3: V3Announcement);
    /// Resolves once the observer has saved what it needs of the batches so far. A snapshot waits for this, because a
    /// restart does not apply the entries in it again.
    fn flush(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }
}

/// The node's Raft state machine. All clones refer to the same state.
#[derive(Clone)]
pub struct StateMachine(Arc<StateMachineInner>);

struct StateMachineInner {
    state: RwLock<ReplicatedState>,
    snapshot_dir: SnapshotDir,
    history: HistoryLimits,
    metrics: Arc<RaftLayerMetrics>,
    observer: Arc<dyn ApplyObserver>,
    applied: watch::Sender<u64>,
    /// Last log index of the newest snapshot that exists or has been begun.
    begun_snapshot: watch::Sender<u64>,
    signals: StateChangeNotifier,
    clock: Mutex<ClusterClock>,
    panic_signal: PanicSignal,
    cluster_version: ClusterVersion,
    /// Whether snapshots are written at normal instead of low priority.
    is_snapshot_urgent: Arc<AtomicBool>,
}

/// Path of a complete snapshot.
#[derive(Clone, Debug)]
pub struct SnapshotFile(pub PathBuf);

impl StateMachine {
    /// Loads the newest snapshot in `snapshot_dir` and deletes older ones. Starts with an empty state if there is no
    /// snapshot.
    pub fn open(
        snapshot_dir: SnapshotDir,
        history: HistoryLimits,
        observer: Arc<dyn ApplyObserver>,
        metrics: Arc<RaftLayerMetrics>,
    ) -> io::Result<Self> {
        snapshot_dir.remove_old_snapshots()?;
        Self::load(snapshot_dir.newest_path()?, snapshot_dir, history, observer, metrics)
    }

    /// Loads the snapshot at `path`, or an empty state if `path` is `None`. Writes nothing to disk.
    pub(crate) fn load(
        path: Option<std::path::PathBuf>,
        folder: SnapshotDir,
        history: HistoryLimits,
        observer: Arc<dyn ApplyObserver>,
        metrics: Arc<RaftLayerMetrics>,
    ) -> io::Result<Self> {
        let (meta, keyspace) = match path {
            Some(path) => snapshot::load(&path, history)?,
            None => {
                let sessions = BatchDeduplicator::default();
                let meta = SnapshotHeader {
                    last_log_id: None,
                    membership: RaftMembership::default(),
                    deduplicator: sessions,
                };
                (meta, Keyspace::new(history))
            }
        };
        let SnapshotHeader { last_log_id: last, membership, deduplicator: sessions } = meta;
        observer.on_loaded(&keyspace);
        let reading = keyspace.now().clock;
        let signals = StateChangeNotifier::new(keyspace.next_expiry());
        let versions = ClusterVersion::new(keyspace.version());
        let mut replica = ReplicatedState { keyspace, applied: last, membership, deduplicator: sessions };
        replica.seed_member_list();
        let replica = RwLock::new(replica);
        let applied = watch::Sender::new(last.map_or(0, |id| id.index));
        let clock = Mutex::new(ClusterClock::new(reading, Instant::now()));
        let alarm = PanicSignal::default();
        Ok(Self(Arc::new(StateMachineInner {
            state: replica,
            snapshot_dir: folder,
            history,
            metrics,
            observer,
            applied,
            begun_snapshot: watch::Sender::new(last.map_or(0, |id| id.index)),
            signals,
            clock,
            panic_signal: alarm,
            cluster_version: versions,
            is_snapshot_urgent: Arc::default(),
        })))
    }

    /// Locks the state for reading. Hold the guard briefly: it blocks the applying of entries.
    pub fn read(&self) -> RwLockReadGuard<'_, ReplicatedState> {
        self.0.state.read().expect("replica lock poisoned")
    }

    /// Watches the last applied index.
    pub fn watch_applied(&self) -> watch::Receiver<u64> {
        self.0.applied.subscribe()
    }

    pub(crate) fn watch_begun_snapshot(&self) -> watch::Receiver<u64> {
        self.0.begun_snapshot.subscribe()
    }

    pub fn signals(&self) -> &StateChangeNotifier {
        &self.0.signals
    }

    pub fn cluster_version(&self) -> &ClusterVersion {
        &self.0.cluster_version
    }

    /// Locks this node's copy of the cluster clock.
    pub fn clock(&self) -> MutexGuard<'_, ClusterClock> {
        self.0.clock.lock().expect("cluster clock lock poisoned")
    }

    /// Sets this node's copy of the cluster clock to `reading`, the time in nanoseconds sent by the leader of `term`.
    pub fn sync_clock_to_leader(&self, term: u64, reading: i64) {
        self.clock().sync_to_leader(term, reading, Instant::now());
    }

    fn observe_entry_timestamp(&self, timestamp: i64) {
        let mut clock = self.clock();
        if timestamp > clock.reading() {
            clock.observe(timestamp, Instant::now());
            self.0.signals.notify_clock_jumped();
        }
    }

    /// Returns the signal that reports a panic in the state machine or another essential task. After such a panic the
    /// state may be inconsistent, so the node must stop serving reads and exit.
    pub fn panic_signal(&self) -> &PanicSignal {
        &self.0.panic_signal
    }

    /// Sets whether snapshots are urgent. Urgent snapshots are written at normal instead of low priority.
    pub fn set_snapshot_urgent(&self, is_urgent: bool) {
        self.0.is_snapshot_urgent.store(is_urgent, Ordering::Release);
    }

    pub fn snapshot_dir(&self) -> &SnapshotDir {
        &self.0.snapshot_dir
    }

    pub(crate) fn metrics(&self) -> &RaftLayerMetrics {
        &self.0.metrics
    }

    pub fn drop_history_until(&self, index: u64) {
        self.write().keyspace.drop_history_until(index);
    }

    fn write(&self) -> RwLockWriteGuard<'_, ReplicatedState> {
        self.0.state.write().expect("replica lock poisoned")
    }

    /// Applies one log entry. An offline replay uses this too, so that it reaches the state of the running member.
    pub(crate) fn apply_entry(&self, RaftEntry { log_id, payload }: RaftEntry) -> io::Result<()> {
        match payload {
            EntryPayload::Blank => self.write().applied = Some(log_id),
            EntryPayload::Normal(proposal) => {
                let outcome = self.apply_batch(log_id, &proposal)?;
                self.0.observer.on_applied(outcome);
            }
            EntryPayload::Membership(membership) => {
                let mut replica = self.write();
                replica.membership = RaftMembership::new(Some(log_id), membership);
                replica.applied = Some(log_id);
                replica.seed_member_list();
                self.0.signals.notify_cluster_changed();
            }
        }
        self.0.applied.send_replace(log_id.index);
        Ok(())
    }

    fn apply_batch(&self, log_id: RaftLogId, proposal: &Proposal) -> io::Result<AppliedBatch> {
        let _timer = self.0.metrics.apply_duration.start_timer();
        // Decode the whole batch before applying any command.
        let commands = batch::decode(&proposal.commands)
            .map_err(|e| io::Error::new(io::ErrorKind::InvalidData, format!("log entry {log_id}: {e}")))?;
        self.observe_entry_timestamp(proposal.proposed_at.clock);
        self.0.metrics.commands_per_batch.observe(commands.len() as f64);
        let mut changes = Vec::with_capacity(commands.len());
        let mut replica = self.write();
        let before = replica.keyspace.auth().clone();
        let members = replica.keyspace.member_list().version();
        // Skip batches from removed members: no client waits for them, and duplicates can no longer be detected.
        let removed = replica.keyspace.member_list().is_removed(proposal.batch_id.node);
        let mut results = Vec::new();
        let mut replaced_after = None;
        if !removed && replica.deduplicator.record_if_new(proposal.batch_id) {
            let mut restored = replica.keyspace.restored();
            for command in &commands {
                results.push(replica.keyspace.apply(command, proposal.proposed_at, &mut changes));
                if replica.keyspace.restored() != restored {
                    restored = replica.keyspace.restored();
                    replaced_after = Some(changes.len());
                }
            }
        }
        if replica.keyspace.member_list().version() != members {
            let ReplicatedState { deduplicator: sessions, keyspace, .. } = &mut *replica;
            sessions.retain(|node| !keyspace.member_list().is_removed(node));
        }
        replica.applied = Some(log_id);
        self.0.cluster_version.set(replica.keyspace.version());
        let auth = replica.keyspace.auth();
        let auth = (!Arc::ptr_eq(auth, &before)).then(|| auth.clone());
        let v3 = replica.keyspace.take_v3_announcement();
        let outdated = replica.keyspace.take_deferred_drops();
        let next_expiry = replica.keyspace.next_expiry();
        drop(replica);
        self.0.signals.set_next_expiry(next_expiry);
        self.0.signals.notify_applied(&commands, &changes);
        if let Some(outdated) = outdated {
            background::drop_in_background(outdated);
        }
        Ok(AppliedBatch {
            batch_id: proposal.batch_id,
            proposed_at: proposal.proposed_at,
            log_id,
            commands,
            results,
            changes,
            auth,
            changes_before_restore: replaced_after,
            v3,
        })
    }
}

impl ReplicatedState {
    /// Whether `id` is a voter or learner in the applied Raft membership.
    pub fn has_member(&self, id: u64) -> bool {
        self.membership.membership().get_node(&id).is_some()
    }

    /// Returns the name that member `id` has published in the keyspace. Falls back to its name in the Raft membership,
    /// and then to an empty string.
    pub fn member_name(&self, id: u64) -> String {
        let published = self.keyspace.members().get(id).map(|attributes| attributes.name.clone());
        let raft_name = || self.membership.membership().get_node(&id).map(|peer| peer.name.clone());
        published.or_else(raft_name).unwrap_or_default()
    }

    /// Initializes the keyspace's member list from the Raft membership. New clusters and data from older versions have
    /// no member list yet.
    fn seed_member_list(&mut self) {
        let nodes = self.membership.membership().nodes();
        let members: Vec<_> = nodes.map(|(id, peer)| (*id, peer.peer_urls.clone())).collect();
        if !members.is_empty() {
            self.keyspace.seed_member_list(members);
        }
    }

    fn take_snapshot(&self) -> (SnapshotHeader, KeyspaceSnapshot) {
        let meta = SnapshotHeader {
            last_log_id: self.applied,
            membership: self.membership.clone(),
            deduplicator: self.deduplicator.clone(),
        };
        (meta, self.keyspace.snapshot())
    }
}

pub(crate) fn to_snapshot_meta(meta: &SnapshotHeader) -> SnapshotMeta {
    SnapshotMeta { last_log_id: meta.last_log_id, last_membership: meta.membership.clone() }
}

/// Writes a snapshot of the state as it was when the builder was created.
pub struct StateSnapshotBuilder {
    meta: SnapshotHeader,
    keyspace: Option<KeyspaceSnapshot>,
    snapshot_dir: SnapshotDir,
    is_urgent: Arc<AtomicBool>,
    metrics: Arc<RaftLayerMetrics>,
    observer: Arc<dyn ApplyObserver>,
}

impl Drop for StateSnapshotBuilder {
    fn drop(&mut self) {
        if let Some(unused) = self.keyspace.take() {
            background::drop_in_background(unused);
        }
    }
}

impl RaftSnapshotBuilder<TypeConfig> for StateSnapshotBuilder {
    type SnapshotData = SnapshotFile;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let path = self.snapshot_dir.snapshot_path_for(self.meta.last_log_id);
        self.observer.flush().await;
        if let Some(mut contents) = self.keyspace.take() {
            let started_at = Instant::now();
            let (meta, snapshot_dir, target) = (self.meta.clone(), self.snapshot_dir.clone(), path.clone());
            let is_urgent = self.is_urgent.clone();
            let work = move || {
                faults::stall_snapshots();
                contents.shorten_history(DiskBudget::default().max_history_bytes());
                snapshot::write_frame_by_frame(&target, &meta, &contents, |part| {
                    background::run_at_low_priority(&is_urgent, part)
                })?;
                snapshot_dir.remove_old_snapshots()
            };
            background::run_on_thread("snapshot", work).await?;
            observe_duration(&self.metrics.snapshot_save, started_at.elapsed());
        }
        tracing::info!(file = %path.display(), "snapshot written");
        Ok(Snapshot { meta: to_snapshot_meta(&self.meta), snapshot: SnapshotFile(path) })
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotFile;
    type SnapshotBuilder = StateSnapshotBuilder;

    async fn applied_state(&mut self) -> io::Result<(Option<RaftLogId>, RaftMembership)> {
        let replica = self.read();
        Ok((replica.applied, replica.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + Send,
    {
        let _guard = self.0.panic_signal.guard("the state machine");
        while let Some(item) = entries.next().await {
            let (entry, responder) = item?;
            self.apply_entry(entry)?;
            if let Some(responder) = responder {
                responder.send(());
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> StateSnapshotBuilder {
        let (meta, contents) = self.read().take_snapshot();
        self.0.begun_snapshot.send_replace(meta.last_log_id.map_or(0, |id| id.index));
        let (snapshot_dir, is_urgent, metrics) =
            (self.0.snapshot_dir.clone(), self.0.is_snapshot_urgent.clone(), self.0.metrics.clone());
        let observer = self.0.observer.clone();
        StateSnapshotBuilder { meta, keyspace: Some(contents), snapshot_dir, is_urgent, metrics, observer }
    }

    async fn install_snapshot(&mut self, _: &SnapshotMeta, received: SnapshotFile) -> io::Result<()> {
        let _guard = self.0.panic_signal.guard("snapshot installation");
        let (snapshot_dir, history) = (self.0.snapshot_dir.clone(), self.0.history);
        let work = move || {
            let (meta, keyspace) = snapshot::load(&received.0, history)?;
            snapshot_dir.raise_data_dir_version(keyspace.version())?;
            let path = snapshot_dir.snapshot_path_for(meta.last_log_id);
            snapshot::rename_durably(&received.0, &path)?;
            snapshot_dir.remove_old_snapshots()?;
            io::Result::Ok((meta, keyspace))
        };
        let started_at = Instant::now();
        let installing = GaugeGuard::new(&self.0.metrics.snapshot_installs_in_progress);
        let (meta, keyspace) = tokio::task::spawn_blocking(work).await.map_err(io::Error::other)??;
        drop(installing);
        observe_duration(&self.0.metrics.snapshot_install, started_at.elapsed());
        let SnapshotHeader { last_log_id: last, membership, deduplicator } = meta;
        self.observe_entry_timestamp(keyspace.now().clock);
        let mut replica = ReplicatedState { keyspace, applied: last, membership, deduplicator };
        replica.seed_member_list();
        let (auth, index) = (replica.keyspace.auth().clone(), replica.keyspace.index());
        self.0.cluster_version.set(replica.keyspace.version());
        let next_expiry = replica.keyspace.next_expiry();
        let v3 = replica.keyspace.v3().announcement();
        let old = mem::replace(&mut *self.write(), replica);
        self.0.signals.set_next_expiry(next_expiry);
        self.0.signals.notify_cluster_changed();
        background::drop_in_background(old);
        self.0.observer.on_state_replaced(auth, index, v3);
        self.0.applied.send_replace(last.map_or(0, |id| id.index));
        self.0.begun_snapshot.send_replace(last.map_or(0, |id| id.index));
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        let snapshot_dir = self.0.snapshot_dir.clone();
        let read_newest = move || {
            let Some((path, meta)) = snapshot_dir.read_newest(snapshot::read_header)? else {
                return Ok(None);
            };
            Ok(Some(Snapshot { meta: to_snapshot_meta(&meta), snapshot: SnapshotFile(path) }))
        };
        tokio::task::spawn_blocking(read_newest).await.map_err(io::Error::other)?
    }
}

#[cfg(test)]
mod tests {
    use openraft::Membership;

    use muster_format::CURRENT_VERSION;

    use super::*;
    use crate::offline::data_dir::NoopObserver;
    use crate::types::CommittedLeader;

    #[tokio::test]
    async fn late_snapshot_does_not_replace_a_newer_installed_one() {
        let root = tempfile::tempdir().unwrap();
        let snapshot_dir = SnapshotDir::open(root.path().to_path_buf()).unwrap();
        let memory = HistoryLimits::from(10);
        let metrics = RaftLayerMetrics::new().unwrap();
        let mut state =
            StateMachine::open(snapshot_dir.clone(), memory, Arc::new(NoopObserver), metrics).unwrap();
        let mut late = state.get_snapshot_builder().await;

        let last = Some(RaftLogId::new(CommittedLeader::new(1), 500));
        let membership = RaftMembership::new(last, Membership::default());
        let meta =
            SnapshotHeader { last_log_id: last, membership, deduplicator: BatchDeduplicator::default() };
        let received = snapshot_dir.incoming_path(1);
        snapshot::write(&received.with_extension("snap"), &meta, &Keyspace::new(memory).snapshot()).unwrap();
        std::fs::rename(received.with_extension("snap"), &received).unwrap();
        state.install_snapshot(&to_snapshot_meta(&meta), SnapshotFile(received)).await.unwrap();

        late.build_snapshot().await.unwrap();
        assert_eq!(snapshot_dir.newest_path().unwrap(), Some(snapshot_dir.snapshot_path_for(last)));
        assert_eq!(std::fs::read_dir(root.path()).unwrap().count(), 1);
    }

    #[tokio::test]
    async fn undecodable_entry_fails_without_partial_effects() {
        let root = tempfile::tempdir().unwrap();
        let snapshot_dir = SnapshotDir::open(root.path().to_path_buf()).unwrap();
        let metrics = RaftLayerMetrics::new().unwrap();
        let mut state =
            StateMachine::open(snapshot_dir, HistoryLimits::from(10), Arc::new(NoopObserver), metrics)
                .unwrap();
        let key = muster_keyspace::Key::parse(b"/a").unwrap();
        let set = Command::Set { key, dir: false, content: muster_keyspace::WriteContent::default() };
        let understood = batch::encode(&[set], CURRENT_VERSION).unwrap();
        // Two cases: an unknown command after a valid one, and a batch from a newer version.
        let unknown = [&understood[..], &[2, 0, 0, 0, 0xff, 0x01]].concat();
        let later = [b"\x09\x09", &understood[2..]].concat();
        for (commands, reason) in [(unknown, "unknown kind 255"), (later, "needs Muster 9.9 or later")] {
            let log_id = RaftLogId::new(CommittedLeader::new(1), 1);
            let batch_id = BatchId { node: 1, start_epoch: 1, seq: 1 };
            let proposal =
                Proposal { proposed_at: LogEntryTimestamp::default(), batch_id, commands: commands.into() };
            let entry = RaftEntry { log_id, payload: EntryPayload::Normal(proposal) };
            let applied = state.apply(futures_util::stream::iter([Ok((entry, None))])).await;
            let error = applied.unwrap_err().to_string();
            assert!(error.contains(reason), "{error}");
            let replica = state.read();
            assert_eq!((replica.keyspace.index(), replica.keyspace.len(), replica.applied), (0, 0, None));
        }
    }

    #[test]
    fn only_a_stamp_ahead_of_the_clock_wakes_the_expiry_task() {
        let root = tempfile::tempdir().unwrap();
        let snapshot_dir = SnapshotDir::open(root.path().to_path_buf()).unwrap();
        let metrics = RaftLayerMetrics::new().unwrap();
        let state =
            StateMachine::open(snapshot_dir, HistoryLimits::from(10), Arc::new(NoopObserver), metrics)
                .unwrap();
        for (stamp, wakes) in [(50, true), (50, false), (40, false)] {
            let expiry = state.signals().watch_next_expiry();
            state.observe_entry_timestamp(stamp);
            assert_eq!(expiry.has_changed().unwrap(), wakes, "{stamp}");
        }
    }

    /// An observer that tries to take the state's write lock in every callback.
    #[derive(Default)]
    struct LockProbe(std::sync::OnceLock<StateMachine>, Mutex<Vec<bool>>);

    impl LockProbe {
        fn try_lock(&self) {
            let free = self.0.get().unwrap().0.state.try_write().is_ok();
            self.1.lock().unwrap().push(free);
        }
    }

    impl ApplyObserver for LockProbe {
        fn on_applied(&self, _: AppliedBatch) {
            self.try_lock();
        }

        fn on_state_replaced(&self, _: Arc<AuthState>, _: u64, _: V3Announcement) {
            self.try_lock();
        }
    }

    #[tokio::test]
    async fn observer_is_called_without_the_state_lock() {
        let root = tempfile::tempdir().unwrap();
        let snapshot_dir = SnapshotDir::open(root.path().to_path_buf()).unwrap();
        let observer = Arc::new(LockProbe::default());
        let metrics = RaftLayerMetrics::new().unwrap();
        let mut state =
            StateMachine::open(snapshot_dir.clone(), HistoryLimits::from(10), observer.clone(), metrics)
                .unwrap();
        observer.0.set(state.clone()).ok().unwrap();

        let log_id = RaftLogId::new(CommittedLeader::new(1), 1);
        let commands = batch::encode(&[Command::Expire], CURRENT_VERSION).unwrap().into();
        let batch_id = BatchId { node: 1, start_epoch: 1, seq: 1 };
        let payload =
            EntryPayload::Normal(Proposal { proposed_at: LogEntryTimestamp::default(), batch_id, commands });
        let entry = RaftEntry { log_id, payload };
        state.apply(futures_util::stream::iter([Ok((entry, None))])).await.unwrap();

        let meta = state.read().take_snapshot().0;
        let received = snapshot_dir.incoming_path(1);
        snapshot::write(&received.with_extension("snap"), &meta, &Keyspace::new(10).snapshot()).unwrap();
        std::fs::rename(received.with_extension("snap"), &received).unwrap();
        state.install_snapshot(&to_snapshot_meta(&meta), SnapshotFile(received)).await.unwrap();
        assert_eq!(*observer.1.lock().unwrap(), [true, true]);
    }
}
