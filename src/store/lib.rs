//! A store node: serves the replicated keyspace to clients.
//!
//! Each directory uses only those after it in this list, and the facade [`Store`]:
//!
//! - `node` starts and stops the node, and finds or creates its cluster.
//! - `http` is the client API; `v3` has the services of etcd's v3 API.
//! - `access` hashes passwords, writes the audit log, keeps secrets and issues certificates.
//! - `backup` and `members` save the data and change the membership.
//! - `write` batches commands into Raft log entries, and passes applied entries on.
//! - `read` serves local and linearizable reads.
//! - `journal` keeps past changes on disk, for the timeline and for watches from old indexes.
//! - `watch` serves watches from the local state and never skips an event silently.
//! - `metrics` and `limits` serve all of them.

mod access;
pub mod backup;
mod error;
pub mod http;
mod journal;
mod limits;
mod members;
mod metrics;
mod node;
mod read;
mod v3;
mod watch;
mod write;

pub(crate) use access::passwords::{PasswordHashError, PasswordHasher};
pub use backup::etcdctl_backup::copy_data_dir;
pub use error::StoreError;
pub use limits::ClientLimits;
pub(crate) use limits::ResourcePermit;
pub(crate) use members::list::{cluster_id, member_id};
pub(crate) use muster_client::MemberInfo;
pub use muster_keyspace::backup::{
    BackupAccessControl, BackupError, BackupInfo, BackupReader, BackupSummary,
};
pub use muster_keyspace::v3::V3Counts;
pub use muster_keyspace::{KeyCounts, RECOVERY_REVISION_BUMP};
pub use node::bootstrap::offline_backup::{
    OfflineBackupError, backup_data_dir, load_v3_keys, read_backup, restore_data_dir,
};
pub use node::run::{StoreNodePhase, run};
pub use node::run_error::StoreNodeError;
pub use node::runtimes::NodeRuntimes;
pub(crate) use node::runtimes::RuntimeHandles;
pub(crate) use read::large_response::{LargeResponse, ResponseContent};
pub use v3::method_paths as v3_methods;
pub(crate) use watch::event_queue::{EventJson, QueuedEvent, WatchEndReason};
pub(crate) use watch::hub::{Subscription, WatchMode, WatchRequest};
pub(crate) use write::pending::ProposalResult;

use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, RwLockReadGuard};
use std::time::{Duration, Instant};

use jiff::Timestamp;
use tokio::sync::{Notify, Semaphore, mpsc, oneshot, watch as watched};
use tokio_util::sync::CancellationToken;

use muster_base::clock::wall_time;
use muster_config::{AuditScope, AuthorityFiles, ClientApiSettings, StoreSettings, V3Settings};
use muster_keyspace::auth::AuthState;
use muster_keyspace::{Command, CommandError, Key, KeyspaceHistory, OperationCount, OperationCounters};
use muster_raft::metrics::GaugeGuard;
use muster_raft::{RaftNode, ReplicatedState};

use access::audit::AuditLog;
use metrics::counters::StoreMetrics;
use read::read_barrier;
use v3::compaction;
use write::applied_feed::AppliedFeed;
use write::{batcher, empty_dir_cleanup, expire, refresh_pacing};

/// Consistency level of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Consistency {
    /// Sees every write that was acknowledged before the read began.
    Linearizable,
    /// Sees this node's state, which may be stale. Works without a quorum.
    Local,
}

/// Time after startup during which local reads wait for the node to catch up with a leader.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);

/// Number of network round-trip times by which [`CATCH_UP_TIMEOUT`] is extended. They allow a starting node to connect
/// to its peers, elect a leader and commit an entry on a slow network.
const CATCH_UP_ROUND_TRIPS: u32 = 12;

/// Entry point for reads, writes and watches on one node.
pub struct Store {
    node: Arc<RaftNode>,
    feed: Arc<AppliedFeed>,
    commands: batcher::CommandQueue,
    read_queue: mpsc::Sender<read_barrier::ReadWaiter>,
    name: String,
    started_at: (Timestamp, Instant),
    limits: ClientLimits,
    passwords: PasswordHasher,
    tokens: v3::TokenProvider,
    read_counters: LocalReadCounters,
    backup_permits: Arc<Semaphore>,
    runtimes: RuntimeHandles,
    audit: AuditLog,
    /// Whether this member has published its name and client URLs to the cluster since it started.
    published: AtomicBool,
    /// Wakes waiting tasks once this member has published its name and client URLs.
    published_notify: Notify,
    ca_files: AuthorityFiles,
    secret_key_file: Option<PathBuf>,
    v3_settings: V3Settings,
    v3: v3::V3NodeState,
    client_api: ClientApiSettings,
}

struct StoreOptions {
    name: String,
    authority: AuthorityFiles,
    secret_key_file: Option<PathBuf>,
    audit: AuditScope,
    v3_settings: V3Settings,
    max_watchers: u64,
    client_api: ClientApiSettings,
    tokens: v3::TokenProvider,
}

impl StoreOptions {
    fn from_settings(settings: &StoreSettings, tokens: v3::TokenProvider) -> Self {
        let StoreSettings { name, authority, audit, max_watchers, .. } = settings;
        Self {
            name: name.clone(),
            authority: authority.clone(),
            secret_key_file: settings.secret_key_file.clone(),
            audit: *audit,
            v3_settings: settings.v3,
            tokens,
            max_watchers: *max_watchers,
            client_api: settings.client_api.clone(),
        }
    }
}

/// Counts of the reads served by this node; not replicated.
struct LocalReadCounters {
    success: AtomicU64,
    fail: AtomicU64,
}

impl Store {
    /// Creates the store and starts its background tasks, which run until `stop` is cancelled. `feed` must be the
    /// same object that was passed to [`RaftNode::start`].
    fn start(
        node: Arc<RaftNode>,
        feed: Arc<AppliedFeed>,
        options: StoreOptions,
        limits: ClientLimits,
        runtimes: RuntimeHandles,
        stop: &CancellationToken,
    ) -> io::Result<Arc<Self>> {
        let StoreOptions { v3_settings, name, authority, audit, max_watchers, tokens, client_api, .. } =
            options;
        let commands = batcher::CommandQueue::start(node.clone(), feed.pending.clone());
        let (reads, read_queue) = mpsc::channel(read_barrier::MAX_QUEUED_READS);
        node.spawn_supervised("the read batcher", read_barrier::run(node.clone(), read_queue));
        let started_at = (wall_time(), Instant::now());
        // Start with one failed read to match etcd's statistics. etcd fails to read its member list once at startup.
        let gets = LocalReadCounters { success: AtomicU64::new(0), fail: AtomicU64::new(1) };
        let passwords = PasswordHasher::new()?;
        {
            // Publish while holding the state lock, so that a newer auth state cannot be overwritten with this one.
            let replica = node.state().read();
            feed.auth.send_replace(replica.keyspace.auth().clone());
            feed.publish_v3_state(replica.keyspace.v3().announcement());
        }
        let backup_permits = backup::live::new_backup_semaphore();
        let store = Arc::new(Self {
            node,
            feed,
            commands,
            read_queue: reads,
            name,
            started_at,
            limits,
            passwords,
            tokens,
            read_counters: gets,
            backup_permits,
            runtimes,
            audit: AuditLog::start(audit)?,
            published: AtomicBool::new(false),
            published_notify: Notify::new(),
            ca_files: authority,
            secret_key_file: options.secret_key_file,
            v3_settings,
            v3: v3::V3NodeState::new(max_watchers),
            client_api,
        });
        store.node.spawn_supervised("key expiry", expire::run_expiry_loop(store.clone(), stop.clone()));
        store.node.spawn_supervised(
            "the cluster version check",
            members::version::run_version_upgrade_loop(store.clone(), stop.clone()),
        );
        store.node.spawn_supervised(
            "empty directory cleanup",
            empty_dir_cleanup::run_cleanup_loop(store.clone(), stop.clone()),
        );
        let cleanup = access::secrets::cleanup::run_cleanup_loop(store.clone(), stop.clone());
        store.node.spawn_supervised("the cleanup of secrets", cleanup);
        let compaction = compaction::run_compaction_loops(store.clone(), stop.clone());
        store.node.spawn_supervised("automatic compaction", compaction);
        Ok(store)
    }

    fn mark_member_published(&self) {
        self.published.store(true, Ordering::Release);
        self.published_notify.notify_waiters();
    }

    /// Whether this member has published its name and client URLs since it started. The node is not ready until then.
    pub fn is_member_published(&self) -> bool {
        self.published.load(Ordering::Acquire)
    }

    pub fn node(&self) -> &Arc<RaftNode> {
        &self.node
    }

    pub fn runtimes(&self) -> &RuntimeHandles {
        &self.runtimes
    }

    pub fn audit(&self) -> &AuditLog {
        &self.audit
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the store's start time on the wall clock and on the monotonic clock.
    pub fn started_at(&self) -> (Timestamp, Instant) {
        self.started_at
    }

    pub fn members(&self) -> Vec<MemberInfo> {
        members::list::locally_known_members(&self.node)
    }

    /// Returns the member list. If this node has just started and some members' client URLs are still unknown, first
    /// waits briefly for the node to catch up.
    async fn members_after_catch_up(&self) -> Vec<MemberInfo> {
        if !members::list::all_have_client_urls(&self.members()) {
            self.wait_for_startup_catch_up().await;
        }
        self.members()
    }

    /// Proposes a command and waits until it is applied.
    ///
    /// # Errors
    /// After `Refused` nothing changed. After `TimedOut` the command may still take effect. After any other error it was
    /// not proposed.
    pub async fn propose(&self, command: Command) -> Result<ProposalResult, StoreError> {
        self.propose_with_max_delay(command, Duration::ZERO).await
    }

    /// Returns how long a TTL refresh of `key` may be delayed to share a log entry with other refreshes. See
    /// [`refresh_pacing`].
    fn max_refresh_delay(&self, key: &Key, client_pause: Duration) -> Duration {
        if client_pause < refresh_pacing::MIN_IDLE_TIME_FOR_BATCHING || key.is_root() {
            return Duration::ZERO;
        }
        let deadline = self
            .node
            .state()
            .read()
            .keyspace
            .find(key)
            .ok()
            .and_then(|node| node.deadline.as_deref().copied());
        let remaining = deadline.map_or(0, |deadline| deadline.clock.saturating_sub(self.node.read_clock()));
        refresh_pacing::max_delay(client_pause, Duration::from_nanos(remaining.max(0).cast_unsigned()))
    }

    /// Like [`Self::propose`], but the command may wait for `max_delay` to share a log entry with others.
    async fn propose_with_max_delay(
        &self,
        command: Command,
        max_delay: Duration,
    ) -> Result<ProposalResult, StoreError> {
        if command.min_version() > self.node.state().cluster_version().current() {
            // Boxed, to keep the future of every write small.
            Box::pin(self.wait_for_cluster_version(command.min_version())).await?;
        }
        let metrics = &self.feed.metrics;
        // The guard also decrements the gauge if the caller is cancelled.
        let waiting = GaugeGuard::new(&metrics.proposals_pending);
        let result = self.commands.submit(command, max_delay).await;
        drop(waiting);
        if !matches!(result, Ok(_) | Err(StoreError::Refused(_))) {
            metrics.proposals_failed.inc();
        }
        result
    }

    /// Waits until the local state satisfies `consistency`.
    ///
    /// # Errors
    /// `TimedOut` if there is no leader with a quorum.
    pub async fn wait_for_consistency(&self, consistency: Consistency) -> Result<(), StoreError> {
        if consistency == Consistency::Local {
            self.wait_for_startup_catch_up().await;
            return Ok(());
        }
        let (sender, notified) = oneshot::channel();
        self.read_queue.send(sender).await.map_err(|_| StoreError::Stopping)?;
        match tokio::time::timeout(read_barrier::READ_TIMEOUT, notified).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(_)) | Err(_) => {
                self.feed.metrics.reads_failed.inc();
                Err(StoreError::TimedOut)
            }
        }
    }

    /// Waits until this node has reapplied its Raft log after startup. Gives up a few seconds after startup, because
    /// reapplying needs a leader and the cluster may have none.
    async fn wait_for_startup_catch_up(&self) {
        if self.is_member_published() {
            return;
        }
        loop {
            let notified = self.published_notify.notified();
            // Recompute the timeout in each iteration, because the round-trip time is not measured until shortly after
            // startup.
            let limit = CATCH_UP_TIMEOUT + self.node.timeouts().round_trip * CATCH_UP_ROUND_TRIPS;
            let remaining = limit.saturating_sub(self.started_at.1.elapsed());
            // On timeout serve the local state; without a quorum nothing newer is available.
            if self.is_member_published()
                || remaining.is_zero()
                || tokio::time::timeout(remaining, notified).await.is_ok()
            {
                return;
            }
        }
    }

    /// Starts a watch.
    ///
    /// # Errors
    /// `Refused` if the requested events have left the history, or `TooManyWatches`.
    pub fn watch(&self, request: WatchRequest) -> Result<Subscription, StoreError> {
        self.feed.metrics.watch_requests.inc();
        let (state, hub) = (self.node.state(), &self.feed.hub);
        hub.subscribe(request, || state.read(), history_and_index)
            .map_err(|error| self.map_subscribe_error(error))
    }

    /// Queues the next events from the event history for a watch that has fallen behind. Fails if the history no longer
    /// contains those events.
    pub fn advance_watch(&self, subscription: &mut Subscription) -> Result<(), CommandError> {
        let (state, hub) = (self.node.state(), &self.feed.hub);
        hub.advance(subscription, || state.read(), history_and_index)
    }

    fn map_subscribe_error(&self, error: watch::hub::SubscribeError) -> StoreError {
        match error {
            watch::hub::SubscribeError::Cleared(refusal) => StoreError::Refused(refusal),
            watch::hub::SubscribeError::Full(count) => {
                self.feed.metrics.watches_refused.inc();
                StoreError::TooManyWatches(count)
            }
        }
    }

    /// Returns a receiver for this node's current users and roles. The receiver sees a permission change before
    /// watchers see any key change that follows it.
    pub fn auth(&self) -> watched::Receiver<Arc<AuthState>> {
        self.feed.auth.subscribe()
    }

    pub fn passwords(&self) -> &PasswordHasher {
        &self.passwords
    }

    /// Adds `gets` to the read counters of `/v2/stats/store`. As in etcd, these counters also include internal lookups,
    /// such as those of users and roles.
    pub fn count_gets(&self, gets: OperationCount) {
        self.read_counters.success.fetch_add(gets.success, Ordering::Relaxed);
        self.read_counters.fail.fetch_add(gets.fail, Ordering::Relaxed);
    }

    /// Returns the replicated operation counts plus this node's reads.
    pub fn counters(&self) -> OperationCounters {
        let mut counters = *self.node.state().read().keyspace.counters();
        counters.gets.success += self.read_counters.success.load(Ordering::Relaxed);
        counters.gets.fail += self.read_counters.fail.load(Ordering::Relaxed);
        counters
    }

    pub fn watcher_count(&self) -> u64 {
        self.feed.hub.watcher_count()
    }

    /// Returns all metrics in Prometheus's text format. Blocks on disk I/O.
    fn metrics_text(&self) -> Result<Vec<u8>, String> {
        self.feed.metrics.gauges.scrape(self)
    }

    fn metrics(&self) -> &StoreMetrics {
        &self.feed.metrics
    }

    pub fn limits(&self) -> &ClientLimits {
        &self.limits
    }
}

fn history_and_index<'a>(replica: &'a RwLockReadGuard<'_, ReplicatedState>) -> (&'a KeyspaceHistory, u64) {
    (replica.keyspace.history(), replica.keyspace.index())
}
