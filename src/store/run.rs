//! Lifecycle of a store node: bind, start, publish, serve, drain.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::bootstrap::discovery;
use super::bootstrap::join;
use super::certificates;
use super::http;
use super::limits::ClientLimits;
use super::listeners::{StoreListeners, move_to_runtime};
use super::metrics::counters::StoreMetrics;
use super::pending::PendingBatches;
use super::run_error::{StoreNodeError, rejection_error};
use super::runtimes::RuntimeHandles;
use super::{Store, StoreError, StoreOptions};
use crate::config::{BootstrapMethod, StoreSettings};
use crate::format::max_supported_version;
use crate::keyspace::{Command, HistoryLimits, KeyError, MemberError};
use crate::raft::{
    self, BootstrapConfig, Dialer, RaftBootstrapError, RaftNode, RaftSettings, RejectionReason, Storage,
};

/// How long a stopping leader waits for another to take over.
const LEADER_TRANSFER_TIMEOUT: Duration = Duration::from_secs(3);

/// Interval at which a starting node logs again that it has no leader.
const WAIT_LOG_INTERVAL: Duration = Duration::from_secs(30);

/// How long open requests have to finish when the node stops.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);

/// Interval at which a serving node checks whether it still has a leader.
const PHASE_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// State of a node that listens and has opened its data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoreNodePhase {
    /// A new member waits for the cluster that it joins or bootstraps.
    Joining,
    /// The node knows no leader that has a quorum.
    NoLeader,
    /// The node answers reads and writes.
    Serving,
}

impl StoreNodePhase {
    /// The line that `systemctl status` shows.
    pub fn status(self) -> &'static str {
        match self {
            Self::Joining => "no leader: waiting to join or bootstrap the cluster",
            Self::NoLeader => "no leader: waiting for a quorum of members",
            Self::Serving => "serving",
        }
    }
}

/// Runs a node until `stop` and calls `report` on each phase change. The first call does not wait for other members.
///
/// Raft's tasks run on the caller's runtime. A single thread suits them best, because they exchange many messages and do
/// little work. All other tasks run on `threads`.
pub async fn run(
    settings: StoreSettings,
    limits: ClientLimits,
    threads: &RuntimeHandles,
    stop: CancellationToken,
    report: fn(StoreNodePhase),
) -> Result<(), StoreNodeError> {
    let doors = StoreListeners::open(&settings).await?;
    let (pending, node, run) = tokio::select! {
        started = start(&settings, &doors, report) => started?,
        // Startup can wait indefinitely for other members.
        () = stop.cancelled() => return Ok(()),
    };
    let id = node.identity().clone();
    let member = format!("{:x}", id.member);
    tracing::info!(name = settings.name, member, cluster = format!("{:x}", id.cluster), "node started");

    let inner_stop = CancellationToken::new();
    let tasks = TaskTracker::new();
    for listener in doors.peers {
        tasks.spawn(raft::serve(node.clone(), listener, inner_stop.clone()));
    }
    let store = {
        // Spawn the store's tasks on the client runtime.
        let _entered = threads.clients.enter();
        let duties = StoreOptions::from_settings(&settings);
        Store::start(node.clone(), pending, duties, limits, threads.clone(), &inner_stop)
            .map_err(|cause| StoreNodeError::Failed(cause.to_string()))?
    };
    if !doors.certificates.is_empty() {
        let left = store.metrics().http.certificate_seconds.clone();
        let check = certificates::watch_certificates(doors.certificates, left, inner_stop.clone());
        node.supervise("the certificate check", check);
    }
    let client_stop = CancellationToken::new();
    let connections = TaskTracker::new();
    for (listener, tls) in doors.clients {
        let listener = move_to_runtime(listener, &threads.clients)
            .map_err(|cause| StoreNodeError::Failed(cause.to_string()))?;
        let serving = http::serve(store.clone(), listener, tls, client_stop.clone(), connections.clone());
        connections.spawn_on(serving, &threads.clients);
    }

    let serve = async {
        report(StoreNodePhase::NoLeader);
        publish(&store, &settings, run).await?;
        store.mark_published();
        log_ready(&settings, id.cluster);
        report_phases(&node, report).await
    };
    let result = tokio::select! {
        result = serve => result,
        needed = node.state().cluster_version().wait_until_unsupported() => Err(StoreNodeError::VersionTooOld { needed, can: max_supported_version() }),
        reason = node.failed() => Err(StoreNodeError::Failed(reason)),
        noted = node.wait_until_rejected() => {
            let folder = settings.data_dir.display().to_string();
            Err(match noted {
                Ok(why) => rejection_error(id.member, folder, why),
                Err(cause) => StoreNodeError::DataDir { folder, cause },
            })
        }
        () = stop.cancelled() => Ok(()),
    };

    drain(&node, result.is_ok(), &client_stop, &connections).await;
    store.audit().flush().await;
    stop_peers(&inner_stop, &tasks).await;
    node.stop().await;
    result
}

/// Reports that the node serves, and from then on whenever it loses or regains its leader.
async fn report_phases(node: &RaftNode, report: fn(StoreNodePhase)) -> ! {
    let wait_until = async |has_leader: bool| {
        while node.acting_leader().is_some() != has_leader {
            tokio::time::sleep(PHASE_POLL_INTERVAL).await;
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

/// Transfers leadership if the shutdown is clean (`well`), then lets client connections finish their current requests.
async fn drain(node: &RaftNode, well: bool, client_stop: &CancellationToken, connections: &TaskTracker) {
    if well && node.is_leader() && node.members().len() > 1 {
        let handed = node.hand_over(node.timeouts().extend(LEADER_TRANSFER_TIMEOUT)).await;
        tracing::info!(handed, "attempted leadership transfer before shutdown");
    }
    client_stop.cancel();
    connections.close();
    if tokio::time::timeout(DRAIN_TIMEOUT, connections.wait()).await.is_err() {
        tracing::warn!(open = connections.len(), "client connections still open at shutdown");
    }
}

/// Cancels the background tasks and waits for the peer listeners and their connections to close.
async fn stop_peers(stop: &CancellationToken, tasks: &TaskTracker) {
    stop.cancel();
    tasks.close();
    if tokio::time::timeout(DRAIN_TIMEOUT, tasks.wait()).await.is_err() {
        tracing::warn!(open = tasks.len(), "peer connections still open at shutdown");
    }
}

/// Logs etcd's readiness lines, which scripts wait for.
fn log_ready(settings: &StoreSettings, cluster: u64) {
    let urls = settings.advertise_client.join(" ");
    tracing::info!("published {{Name:{} ClientURLs:[{urls}]}} to cluster {cluster:x}", settings.name);
    tracing::info!("enabled capabilities for version {}", http::ETCD_CAPABILITIES);
    tracing::info!("ready to serve client requests");
}

async fn start(
    settings: &StoreSettings,
    doors: &StoreListeners,
    report: fn(StoreNodePhase),
) -> Result<(Arc<PendingBatches>, Arc<RaftNode>, u64), StoreNodeError> {
    let unusable =
        |cause: io::Error| StoreNodeError::DataDir { folder: settings.data_dir.display().to_string(), cause };
    let folder = settings.data_dir.clone();
    if folder.join("member").join("wal").exists() {
        return Err(StoreNodeError::EtcdData { folder: folder.display().to_string() });
    }
    let open = move || raft::check_free_space(&folder).and_then(|()| Storage::open(&folder));
    let opened = tokio::task::spawn_blocking(open).await;
    let mut storage = opened.map_err(io::Error::other).and_then(|opened| opened).map_err(unusable)?;
    if settings.force_new_cluster {
        tracing::warn!("starting a single-member cluster; remove --force-new-cluster before the next start");
        storage.force_new_cluster(&settings.advertise_peer).map_err(unusable)?;
    }
    if storage.join_record.is_none() {
        report(StoreNodePhase::Joining);
    }
    let member = ensure_joined(settings, &mut storage, doors).await?;
    let run = storage.start_epoch;
    let metrics =
        StoreMetrics::new(storage.metrics().registry()).map_err(io::Error::other).map_err(unusable)?;
    let pending = PendingBatches::new(member, run, settings.max_watchers, metrics);
    let pending = pending.map(Arc::new).map_err(unusable)?;
    let tuning = RaftSettings {
        heartbeat_interval: settings.heartbeat_interval,
        election_timeout: settings.election_timeout,
        snapshot_count: settings.snapshot_count,
        history: HistoryLimits { events: settings.history_events, bytes: settings.history_bytes },
        dialer: doors.dialer.clone(),
    };
    let node = RaftNode::start(storage, &tuning, pending.clone()).await.map_err(unusable)?;
    Ok((pending, node, run))
}

/// Joins or bootstraps the cluster if necessary and returns the member id. May wait indefinitely.
async fn ensure_joined(
    settings: &StoreSettings,
    storage: &mut Storage,
    doors: &StoreListeners,
) -> Result<u64, StoreNodeError> {
    let folder = || settings.data_dir.display().to_string();
    let known = storage.join_record.as_ref().map(|admission| admission.identity.member);
    if let (Some(why), Some(member)) = (storage.rejection, known) {
        return Err(rejection_error(member, folder(), why));
    }
    if let Some(member) = known {
        if settings.bootstrap != BootstrapMethod::Static {
            tracing::info!("skipping discovery: this node is already a member");
        }
        return Ok(member);
    }
    let candidate = member_config(settings, storage, &doors.dialer).await?;
    let member = candidate.identity.member;
    let admission =
        raft::join_or_bootstrap(storage, &doors.peers, candidate).await.map_err(|error| match error {
            RaftBootstrapError::DataDirLost(_) => StoreNodeError::DataLost(error),
            RaftBootstrapError::Removed(member) => StoreNodeError::Removed { member, folder: folder() },
            RaftBootstrapError::Disk(cause) => StoreNodeError::DataDir { folder: folder(), cause },
            error => StoreNodeError::Enter(error),
        })?;
    let admitted = admission.identity.member;
    if admitted != member {
        tracing::info!(member = format!("{admitted:x}"), "joined the cluster with a new member id");
    }
    storage
        .save_join_record(admission)
        .map_err(|cause| StoreNodeError::DataDir { folder: folder(), cause })?;
    Ok(admitted)
}

/// Determines the identity and peers of a node that has not joined its cluster yet.
async fn member_config(
    settings: &StoreSettings,
    storage: &Storage,
    dialer: &Dialer,
) -> Result<BootstrapConfig, StoreNodeError> {
    if let Some(identity) = &storage.identity {
        // The data directory was restored from a backup.
        let members = storage.members();
        let members = members.map_err(|cause| StoreNodeError::DataDir {
            folder: settings.data_dir.display().to_string(),
            cause,
        })?;
        return Ok(join::member_config(settings, dialer, identity.clone(), members, true));
    }
    let settings = &discovery::resolve(settings).await?;
    if settings.is_new_cluster && settings.join.is_none() {
        return Ok(join::initial_member_config(settings, dialer));
    }
    Ok(join::joining_member_config(settings, dialer).await?)
}

/// Publishes this member's data directory id, start epoch and attributes. Waits indefinitely for a leader.
async fn publish(store: &Store, settings: &StoreSettings, run: u64) -> Result<(), StoreNodeError> {
    let id = store.node().identity().member;
    let folder = store.node().data_dir_id();
    let published = Command::Publish {
        id,
        name: settings.name.clone(),
        client_urls: settings.advertise_client.clone(),
        version: max_supported_version(),
        #[cfg(debug_assertions)]
        remark: crate::format::remark("published"),
    };
    let commands = [Command::Introduce { id, folder, run }, published];
    let mut said: Option<(String, Instant)> = None;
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
                    // A removed member learns of its removal separately.
                    break;
                }
                Err(StoreError::TimedOut | StoreError::NoLeader | StoreError::Busy) => {
                    let waiting = store.node().waiting_reason();
                    let news = said
                        .as_ref()
                        .is_none_or(|(what, at)| *what != waiting || at.elapsed() >= WAIT_LOG_INTERVAL);
                    if news {
                        tracing::info!(reason = %waiting, "waiting for a leader");
                        said = Some((waiting, Instant::now()));
                    }
                }
                Err(error) => return Err(StoreNodeError::Failed(error.to_string())),
            }
        }
    }
    Ok(())
}
