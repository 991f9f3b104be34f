//! Lifecycle of a store node: bind, start, publish, serve, drain.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use muster_base::util::log_throttle::LogThrottle;
use muster_config::{BootstrapMethod, StoreSettings};
use muster_daemon::dashboard::DashboardHandler;
use muster_format::max_supported_version;
use muster_keyspace::{Command, HistoryLimits, KeyError, MemberError};
use muster_raft::{
    self as raft, BootstrapConfig, Dialer, RaftBootstrapError, RaftNode, RaftSettings, RejectionReason,
    Storage,
};

use super::bootstrap::{discovery, join};
use super::certificates;
use super::erasure::erase_on_request;
use super::listeners::{StoreListeners, move_to_runtime};
use super::run_error::{StoreNodeError, rejection_error};
use super::runtimes::RuntimeHandles;
use crate::journal::{JOURNAL_DIR, Journal};
use crate::limits::ClientLimits;
use crate::metrics::counters::StoreMetrics;
use crate::metrics::gauges::register_info_gauges;
use crate::v3::TokenProvider;
use crate::write::applied_feed::AppliedFeed;
use crate::write::pending::PendingBatches;
use crate::{Store, StoreError, StoreOptions, http};

/// How long a stopping leader waits for another to take over.
const LEADER_TRANSFER_TIMEOUT: Duration = Duration::from_secs(3);

/// Interval at which a starting node logs again that it has no leader.
const NO_LEADER_LOG_INTERVAL: Duration = Duration::from_secs(30);

/// How long open requests have to finish when the node stops.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);

/// Phase of a running store node, as shown by `systemctl status`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoreNodePhase {
    /// The node is new and is waiting to join or bootstrap a cluster.
    Joining,
    /// The node knows no leader that has a quorum.
    NoLeader,
    /// The node answers reads and writes.
    Serving,
}

impl StoreNodePhase {
    /// The line that `systemctl status` shows.
    pub fn systemd_status_line(self) -> &'static str {
        match self {
            Self::Joining => "no leader: waiting to join or bootstrap the cluster",
            Self::NoLeader => "no leader: waiting for a quorum of members",
            Self::Serving => "serving",
        }
    }
}

/// Runs a store node until `stop` is cancelled. Calls `report` whenever the node's [`StoreNodePhase`] changes. The first
/// call does not wait for other members.
///
/// Raft's tasks run on the caller's runtime, which should be single-threaded because they mostly exchange messages. All
/// other tasks run on `runtimes`.
pub fn run(
    settings: StoreSettings,
    limits: ClientLimits,
    runtimes: &RuntimeHandles,
    dashboard: Option<Arc<dyn DashboardHandler>>,
    stop: CancellationToken,
    report: fn(StoreNodePhase),
) -> LocalBoxFuture<'_, Result<(), StoreNodeError>> {
    // Boxed, so that this crate compiles the node. The command line, which awaits it, is less optimized.
    Box::pin(start_and_serve(settings, limits, runtimes, dashboard, stop, report))
}

async fn start_and_serve(
    settings: StoreSettings,
    limits: ClientLimits,
    runtimes: &RuntimeHandles,
    dashboard: Option<Arc<dyn DashboardHandler>>,
    stop: CancellationToken,
    report: fn(StoreNodePhase),
) -> Result<(), StoreNodeError> {
    let tokens = TokenProvider::new(&settings.auth_token)
        .map_err(|cause| StoreNodeError::Trust { table: "auth_token", cause })?;
    let listeners = StoreListeners::open(&settings).await?;
    let StartedNode { feed, node, start_epoch } = tokio::select! {
        started = start_raft_node(&settings, &listeners, report) => started?,
        // Startup can wait indefinitely for other members.
        () = stop.cancelled() => return Ok(()),
    };
    let id = node.identity().clone();
    let member = format!("{:x}", id.member);
    tracing::info!(name = settings.name, member, cluster = format!("{:x}", id.cluster), "node started");

    let inner_stop = CancellationToken::new();
    let tasks = TaskTracker::new();
    for listener in listeners.peers {
        tasks.spawn(raft::serve(node.clone(), listener, inner_stop.clone()));
    }
    let store = {
        // Spawn the store's tasks on the client runtime.
        let _entered = runtimes.clients.enter();
        let options = StoreOptions::from_settings(&settings, tokens);
        Store::start(node.clone(), feed, options, limits, runtimes.clone(), &inner_stop)
            .map_err(|cause| StoreNodeError::Failed(cause.to_string()))?
    };
    if !listeners.tls_servers.is_empty() {
        let gauge = store.metrics().http.certificate_seconds_left.clone();
        let check = certificates::watch_certificates(listeners.tls_servers, gauge, inner_stop.clone());
        node.spawn_supervised("the certificate check", check);
    }
    let client_stop = CancellationToken::new();
    let connections = TaskTracker::new();
    for (listener, schemes, scope) in listeners.clients {
        let listener = move_to_runtime(listener, &runtimes.clients)
            .map_err(|cause| StoreNodeError::Failed(cause.to_string()))?;
        let (stop, tracker) = (client_stop.clone(), connections.clone());
        let serving = http::serve(store.clone(), listener, schemes, scope, stop, tracker, dashboard.clone());
        connections.spawn_on(serving, &runtimes.clients);
    }

    let serve = async {
        report(StoreNodePhase::NoLeader);
        publish_member(&store, &settings, start_epoch).await?;
        store.mark_member_published();
        log_ready(&settings, id.cluster);
        tokio::join!(report_phase_changes(&node, report), erase_on_request(&store, &settings.data_dir)).0
    };
    let result = tokio::select! {
        result = serve => result,
        needed = node.state().cluster_version().wait_until_upgrade_required() => Err(StoreNodeError::VersionTooOld { needed, can: max_supported_version() }),
        reason = node.wait_for_failure() => Err(StoreNodeError::Failed(reason)),
        rejection = node.wait_until_rejected() => Err(match rejection {
            Ok(rejected_for) => rejection_error(id.member, settings.data_dir.display().to_string(), rejected_for),
            Err(cause) => StoreNodeError::DataDir { folder: settings.data_dir.display().to_string(), cause },
        }),
        () = stop.cancelled() => Ok(()),
    };

    drain_clients(&node, result.is_ok(), &client_stop, &connections).await;
    shut_down(&store, &inner_stop, &tasks).await;
    result
}

/// Stops a node after its client connections have closed. Stops the journal last, so that it records every applied
/// entry.
async fn shut_down(store: &Store, stop: &CancellationToken, tasks: &TaskTracker) {
    store.audit().flush().await;
    stop_peer_listeners(stop, tasks).await;
    store.node().stop().await;
    if let Some(journal) = &store.feed.journal {
        journal.stop().await;
    }
}

/// Reports the `Serving` phase, and then reports a new phase whenever the node loses or regains its leader.
async fn report_phase_changes(node: &RaftNode, report: fn(StoreNodePhase)) -> ! {
    let wait_until = async |has_leader: bool| {
        while node.healthy_leader().is_some() != has_leader {
            node.housekeeping_timer.tick().await;
        }
    };
    loop {
        report(StoreNodePhase::Serving);
        wait_until(false).await;
        tracing::warn!(
            "no leader with a quorum; reads and writes fail until a majority of members reach each other"
        );
        report(StoreNodePhase::NoLeader);
        wait_until(true).await;
        tracing::info!("quorum restored");
    }
}

/// Transfers leadership if the shutdown is clean (`is_clean`), then lets client connections finish their current requests.
async fn drain_clients(
    node: &RaftNode,
    is_clean: bool,
    client_stop: &CancellationToken,
    connections: &TaskTracker,
) {
    if is_clean && node.is_leader() && node.members().len() > 1 {
        let handed =
            node.hand_over_leadership(node.timeouts().add_latency_allowance(LEADER_TRANSFER_TIMEOUT)).await;
        tracing::info!(transferred = handed, "tried to transfer leadership before shutdown");
    }
    client_stop.cancel();
    connections.close();
    if tokio::time::timeout(DRAIN_TIMEOUT, connections.wait()).await.is_err() {
        tracing::warn!(
            connections = connections.len(),
            "client connections did not finish in time; shutting down anyway"
        );
    }
}

/// Cancels the background tasks and waits for the peer listeners and their connections to close.
async fn stop_peer_listeners(stop: &CancellationToken, tasks: &TaskTracker) {
    stop.cancel();
    tasks.close();
    if tokio::time::timeout(DRAIN_TIMEOUT, tasks.wait()).await.is_err() {
        tracing::warn!(
            connections = tasks.len(),
            "peer connections did not close in time; shutting down anyway"
        );
    }
}

/// Logs etcd's readiness lines, which scripts wait for.
fn log_ready(settings: &StoreSettings, cluster: u64) {
    let urls = settings.advertise_client_urls.join(" ");
    tracing::info!("published {{Name:{} ClientURLs:[{urls}]}} to cluster {cluster:x}", settings.name);
    tracing::info!("enabled capabilities for version {}", settings.v3.etcd_version.series());
    tracing::info!("ready to serve client requests");
}

/// Starts a node of its own cluster that accepts no connections.
#[cfg(test)]
pub(crate) async fn start_without_serving(settings: &StoreSettings, runtimes: RuntimeHandles) -> Arc<Store> {
    let listeners = StoreListeners::open(settings).await.expect("the ports are free");
    let StartedNode { feed, node, start_epoch } =
        start_raft_node(settings, &listeners, |_| ()).await.expect("Raft starts");
    let tokens = TokenProvider::new(&settings.auth_token).expect("simple tokens");
    let (options, limits) = (StoreOptions::from_settings(settings, tokens), ClientLimits::new(1024, 64));
    let store = {
        let _entered = runtimes.clients.enter();
        Store::start(
            node,
            feed,
            options,
            limits.expect("enough files"),
            runtimes.clone(),
            &CancellationToken::new(),
        )
    };
    let store = store.expect("the store starts");
    publish_member(&store, settings, start_epoch).await.expect("the node leads");
    store.mark_member_published();
    store
}

struct StartedNode {
    feed: Arc<AppliedFeed>,
    node: Arc<RaftNode>,
    start_epoch: u64,
}

async fn start_raft_node(
    settings: &StoreSettings,
    listeners: &StoreListeners,
    report: fn(StoreNodePhase),
) -> Result<StartedNode, StoreNodeError> {
    let data_dir_error =
        |cause: io::Error| StoreNodeError::DataDir { folder: settings.data_dir.display().to_string(), cause };
    let directory = settings.data_dir.clone();
    // An etcd with `--wal-dir` keeps only its database here.
    if ["member/wal", "member/snap/db"].iter().any(|path| directory.join(path).exists()) {
        return Err(StoreNodeError::EtcdData { folder: directory.display().to_string() });
    }
    let (force, urls) = (settings.force_new_cluster, settings.advertise_peer_urls.clone());
    let open = move || {
        raft::check_free_space(&directory).and_then(|()| Storage::open_with_force(&directory, force, &urls))
    };
    let opened = tokio::task::spawn_blocking(open).await;
    let mut storage = opened.map_err(io::Error::other).and_then(|opened| opened).map_err(data_dir_error)?;
    if storage.join_record.is_none() {
        report(StoreNodePhase::Joining);
    }
    let member = ensure_joined(settings, &mut storage, listeners).await?;
    let start_epoch = storage.start_epoch;
    let registry = storage.metrics().registry();
    let metrics = register_info_gauges(registry, settings.v3.etcd_version, member)
        .and_then(|()| StoreMetrics::new(registry))
        .map_err(io::Error::other)
        .map_err(data_dir_error)?;
    let start_journal = |limits| {
        Journal::start(
            settings.data_dir.join(JOURNAL_DIR),
            storage.data_dir_id,
            limits,
            settings.journal_omit_values.clone(),
        )
    };
    let journal = settings.journal.map(start_journal).transpose().map_err(data_dir_error)?;
    let feed =
        AppliedFeed::start(PendingBatches::new(member, start_epoch), settings.max_watchers, journal, metrics);
    let feed = Arc::new(feed.map_err(data_dir_error)?);
    let raft_settings = RaftSettings {
        heartbeat_interval: settings.heartbeat_interval,
        election_timeout: settings.election_timeout,
        snapshot_count: settings.snapshot_count,
        history: HistoryLimits {
            events: settings.history_events,
            bytes: settings.history_bytes,
            v3_bytes: settings.v3.history_bytes,
        },
        dialer: listeners.dialer.clone(),
    };
    let node = RaftNode::start(storage, &raft_settings, feed.clone()).await.map_err(data_dir_error)?;
    node.spawn_supervised("the election recorder", record_raft_events(feed.clone(), node.clone()));
    Ok(StartedNode { feed, node, start_epoch })
}

/// Records elections and outages in the journal, if that is enabled, until Raft stops.
async fn record_raft_events(feed: Arc<AppliedFeed>, node: Arc<RaftNode>) {
    if let Some(journal) = &feed.journal {
        journal.record_raft_events(&node).await;
    }
}

/// Joins or bootstraps the cluster if necessary and returns the member id. May wait indefinitely.
async fn ensure_joined(
    settings: &StoreSettings,
    storage: &mut Storage,
    listeners: &StoreListeners,
) -> Result<u64, StoreNodeError> {
    let directory = || settings.data_dir.display().to_string();
    let stored_member = storage.join_record.as_ref().map(|join_record| join_record.identity.member);
    if let (Some(reason), Some(member)) = (storage.rejection, stored_member) {
        return Err(rejection_error(member, directory(), reason));
    }
    if let Some(member) = stored_member {
        if settings.bootstrap != BootstrapMethod::Static {
            tracing::info!("skipping discovery: this node is already a member");
        }
        return Ok(member);
    }
    let candidate = resolve_bootstrap_config(settings, storage, &listeners.dialer).await?;
    let member = candidate.identity.member;
    let join_record =
        raft::join_or_bootstrap(storage, &listeners.peers, candidate).await.map_err(|error| match error {
            RaftBootstrapError::DataDirLost(_) | RaftBootstrapError::RestoredForOtherCluster { .. } => {
                StoreNodeError::DataLost(error)
            }
            RaftBootstrapError::Removed(member) => StoreNodeError::Removed { member, folder: directory() },
            RaftBootstrapError::Disk(cause) => StoreNodeError::DataDir { folder: directory(), cause },
            error => StoreNodeError::Enter(error),
        })?;
    let joined_member = join_record.identity.member;
    if joined_member != member {
        tracing::info!(member = format!("{joined_member:x}"), "joined the cluster with a new member id");
    }
    storage
        .save_join_record(join_record)
        .map_err(|cause| StoreNodeError::DataDir { folder: directory(), cause })?;
    Ok(joined_member)
}

/// Determines the identity and peers of a node that has not joined its cluster yet.
async fn resolve_bootstrap_config(
    settings: &StoreSettings,
    storage: &Storage,
    dialer: &Dialer,
) -> Result<BootstrapConfig, StoreNodeError> {
    if let Some(identity) = &storage.identity {
        // The data directory was restored from a backup.
        let members = storage.snapshot_members();
        let members = members.map_err(|cause| StoreNodeError::DataDir {
            folder: settings.data_dir.display().to_string(),
            cause,
        })?;
        return Ok(join::member_config(settings, dialer, identity.clone(), members, true));
    }
    let settings = &discovery::resolve_initial_cluster(settings).await?;
    if settings.is_new_cluster && settings.join_urls.is_none() {
        return Ok(join::initial_member_config(settings, dialer));
    }
    Ok(join::joining_member_config(settings, dialer).await?)
}

/// Publishes this member's name and client URLs to the cluster. Also records the id of its data directory and how many
/// times it has started. Waits indefinitely for a leader.
async fn publish_member(
    store: &Store,
    settings: &StoreSettings,
    start_epoch: u64,
) -> Result<(), StoreNodeError> {
    let id = store.node().identity().member;
    let data_dir_id = store.node().data_dir_id();
    let published = Command::Publish {
        id,
        name: settings.name.clone(),
        client_urls: settings.advertise_client_urls.clone(),
        version: max_supported_version(),
        #[cfg(feature = "test-hooks")]
        remark: muster_format::upgrade_test_field_value("published"),
    };
    let commands = [Command::Introduce { id, folder: data_dir_id, run: start_epoch }, published];
    let log_throttle = LogThrottle::with_interval(NO_LEADER_LOG_INTERVAL);
    for command in commands {
        loop {
            match store.propose(command.clone()).await {
                Ok(_) => break,
                Err(StoreError::Refused(refusal)) => {
                    if refusal.error == KeyError::Member(MemberError::OtherDataDir) {
                        return Err(rejection_error(
                            id,
                            settings.data_dir.display().to_string(),
                            RejectionReason::OtherFolder,
                        ));
                    }
                    // This member was removed. Stop retrying; the removal is detected and reported elsewhere.
                    break;
                }
                Err(StoreError::TimedOut | StoreError::NoLeader | StoreError::Busy) => {
                    let waiting = store.node().explain_lack_of_progress();
                    if log_throttle.should_log(&waiting).is_some() {
                        tracing::info!(reason = %waiting, "waiting for a leader");
                    }
                }
                Err(error) => return Err(StoreNodeError::Failed(error.to_string())),
            }
        }
    }
    Ok(())
}
