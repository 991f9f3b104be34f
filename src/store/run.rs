//! A store node from its settings to its end: bind, start, publish, serve, drain.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::bootstrap::discovery;
use super::bootstrap::join;
use super::certificates;
use super::doors::{Doors, hand_to};
use super::http;
use super::limits::Limits;
use super::metrics::counters::Metrics;
use super::pending::Pending;
use super::run_error::{RunError, ended};
use super::threads::Threads;
use super::{Duties, Store, StoreError};
use crate::config::{Bootstrap, StoreSettings};
use crate::format::highest;
use crate::keyspace::{Command, KeyError, MemberError, Memory};
use crate::raft::{self, Candidate, Dialer, EnterError, Node, Refusal, Storage, Tuning};

/// How long a stopping leader waits for another to take over.
const HAND_OVER_LIMIT: Duration = Duration::from_secs(3);

/// How often it is said again what a starting node waits for.
const SAY_EVERY: Duration = Duration::from_secs(30);

/// How long open requests have to finish when the node stops.
const DRAIN_LIMIT: Duration = Duration::from_secs(3);

/// Interval at which a serving node checks whether it still has a leader.
const PHASE_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// State of a node that listens and has opened its data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// A new member waits for the cluster that it joins or bootstraps.
    Joining,
    /// The node knows no leader that has a quorum.
    NoLeader,
    /// The node answers reads and writes.
    Serving,
}

impl Phase {
    /// The line that `systemctl status` shows.
    pub fn status(self) -> &'static str {
        match self {
            Self::Joining => "no leader: waiting to join or bootstrap the cluster",
            Self::NoLeader => "no leader: waiting for a quorum of members",
            Self::Serving => "serving",
        }
    }
}

/// Runs a node until `stop`, and calls `report` at each change of its phase. The first call waits for no other member.
///
/// Raft's tasks run where this runs, best on one thread: they hand much over to each other and do little work. The rest
/// runs on `threads`.
///
/// # Errors
/// See [`RunError`].
pub async fn run(
    settings: StoreSettings,
    limits: Limits,
    threads: &Threads,
    stop: CancellationToken,
    report: fn(Phase),
) -> Result<(), RunError> {
    let doors = Doors::open(&settings).await?;
    let (pending, node, run) = tokio::select! {
        started = start(&settings, &doors, report) => started?,
        // It may be waiting for a cluster to join or for other first members.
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
        // Its tasks work for the clients.
        let _entered = threads.clients.enter();
        let duties = Duties::of(&settings);
        Store::start(node.clone(), pending, duties, limits, threads.clone(), &inner_stop)
            .map_err(|cause| RunError::Failed(cause.to_string()))?
    };
    if !doors.certificates.is_empty() {
        let left = store.metrics().http.certificate_seconds.clone();
        let check = certificates::look_after(doors.certificates, left, inner_stop.clone());
        node.supervise("the certificate check", check);
    }
    let client_stop = CancellationToken::new();
    let connections = TaskTracker::new();
    for (listener, tls) in doors.clients {
        let listener =
            hand_to(listener, &threads.clients).map_err(|cause| RunError::Failed(cause.to_string()))?;
        let serving = http::serve(store.clone(), listener, tls, client_stop.clone(), connections.clone());
        connections.spawn_on(serving, &threads.clients);
    }

    let serve = async {
        report(Phase::NoLeader);
        publish(&store, &settings, run).await?;
        store.has_published();
        announce(&settings, id.cluster);
        report_phases(&node, report).await
    };
    let result = tokio::select! {
        result = serve => result,
        needed = node.state().versions().needed() => Err(RunError::Outgrown { needed, can: highest() }),
        reason = node.failed() => Err(RunError::Failed(reason)),
        noted = node.dismissed() => {
            let folder = settings.data_dir.display().to_string();
            Err(match noted {
                Ok(why) => ended(id.member, folder, why),
                Err(cause) => RunError::Data { folder, cause },
            })
        }
        () = stop.cancelled() => Ok(()),
    };

    wind_down(&node, result.is_ok(), &client_stop, &connections).await;
    store.audit().finish().await;
    end_peers(&inner_stop, &tasks).await;
    node.stop().await;
    result
}

/// Reports that the node serves, and from then on whenever it loses or regains its leader.
async fn report_phases(node: &Node, report: fn(Phase)) -> ! {
    let wait_until = async |has_leader: bool| {
        while node.acting_leader().is_some() != has_leader {
            tokio::time::sleep(PHASE_POLL_INTERVAL).await;
        }
    };
    loop {
        report(Phase::Serving);
        wait_until(false).await;
        tracing::warn!(
            "no leader with a quorum; reads and writes fail until a majority of members reach each other"
        );
        report(Phase::NoLeader);
        wait_until(true).await;
        tracing::info!("quorum restored");
    }
}

/// Hands leadership over when all is `well`, then ends the connections of clients, which may finish what they are at.
async fn wind_down(node: &Node, well: bool, client_stop: &CancellationToken, connections: &TaskTracker) {
    if well && node.is_leader() && node.members().len() > 1 {
        let handed = node.hand_over(node.timeouts().extend(HAND_OVER_LIMIT)).await;
        tracing::info!(handed, "leadership handed over");
    }
    client_stop.cancel();
    connections.close();
    if tokio::time::timeout(DRAIN_LIMIT, connections.wait()).await.is_err() {
        tracing::warn!(open = connections.len(), "connections still open at the end of the drain");
    }
}

/// Ends what serves members and clients in the background, and waits until the peer port and its connections have ended.
async fn end_peers(stop: &CancellationToken, tasks: &TaskTracker) {
    stop.cancel();
    tasks.close();
    if tokio::time::timeout(DRAIN_LIMIT, tasks.wait()).await.is_err() {
        tracing::warn!(open = tasks.len(), "connections of members still open at the end");
    }
}

/// Says in etcd's words, for which scripts wait, that the node serves.
fn announce(settings: &StoreSettings, cluster: u64) {
    let urls = settings.advertise_client.join(" ");
    tracing::info!("published {{Name:{} ClientURLs:[{urls}]}} to cluster {cluster:x}", settings.name);
    tracing::info!("enabled capabilities for version {}", http::ETCD_CAPABILITIES);
    tracing::info!("ready to serve client requests");
}

async fn start(
    settings: &StoreSettings,
    doors: &Doors,
    report: fn(Phase),
) -> Result<(Arc<Pending>, Arc<Node>, u64), RunError> {
    let unusable =
        |cause: io::Error| RunError::Data { folder: settings.data_dir.display().to_string(), cause };
    let folder = settings.data_dir.clone();
    if folder.join("member").join("wal").exists() {
        return Err(RunError::Foreign { folder: folder.display().to_string() });
    }
    let open = move || raft::refuse_full_disk(&folder).and_then(|()| Storage::open(&folder));
    let opened = tokio::task::spawn_blocking(open).await;
    let mut storage = opened.map_err(io::Error::other).and_then(|opened| opened).map_err(unusable)?;
    if settings.force_new_cluster {
        tracing::warn!(
            "starting a cluster of this node alone; take --force-new-cluster away for the next start"
        );
        storage.force_new_cluster(&settings.advertise_peer).map_err(unusable)?;
    }
    if storage.admission.is_none() {
        report(Phase::Joining);
    }
    let member = admit(settings, &mut storage, doors).await?;
    let run = storage.run;
    let metrics = Metrics::new(storage.metrics().registry()).map_err(io::Error::other).map_err(unusable)?;
    let pending = Pending::new(member, run, settings.max_watchers, metrics);
    let pending = pending.map(Arc::new).map_err(unusable)?;
    let tuning = Tuning {
        heartbeat: settings.heartbeat,
        election: settings.election,
        snapshot_count: settings.snapshot_count,
        history: Memory { events: settings.history_events, bytes: settings.history_bytes },
        dialer: doors.dialer.clone(),
    };
    let node = Node::start(storage, &tuning, pending.clone()).await.map_err(unusable)?;
    Ok((pending, node, run))
}

/// Who this node is; returns once it may take part in raft, which may take any time.
async fn admit(settings: &StoreSettings, storage: &mut Storage, doors: &Doors) -> Result<u64, RunError> {
    let folder = || settings.data_dir.display().to_string();
    let known = storage.admission.as_ref().map(|admission| admission.identity.member);
    if let (Some(why), Some(member)) = (storage.dismissed, known) {
        return Err(ended(member, folder(), why));
    }
    if let Some(member) = known {
        if settings.bootstrap != Bootstrap::Listed {
            tracing::info!("there is data already: discovery is not asked");
        }
        return Ok(member);
    }
    let candidate = candidate(settings, storage, &doors.dialer).await?;
    let member = candidate.identity.member;
    let admission = raft::enter(storage, &doors.peers, candidate).await.map_err(|error| match error {
        EnterError::Lost(_) => RunError::Lost(error),
        EnterError::Removed(member) => RunError::Removed { member, folder: folder() },
        EnterError::Disk(cause) => RunError::Data { folder: folder(), cause },
        error => RunError::Enter(error),
    })?;
    let admitted = admission.identity.member;
    if admitted != member {
        tracing::info!(member = format!("{admitted:x}"), "added to the cluster anew, as another member");
    }
    storage.admit(admission).map_err(|cause| RunError::Data { folder: folder(), cause })?;
    Ok(admitted)
}

/// Who a node is that has not taken part yet, and whom it asks.
async fn candidate(
    settings: &StoreSettings,
    storage: &Storage,
    dialer: &Dialer,
) -> Result<Candidate, RunError> {
    if let Some(identity) = &storage.identity {
        // The folder was made from a backup.
        let members = storage.members();
        let members = members
            .map_err(|cause| RunError::Data { folder: settings.data_dir.display().to_string(), cause })?;
        return Ok(join::candidate(settings, dialer, identity.clone(), members, true));
    }
    let settings = &discovery::resolve(settings).await?;
    if settings.found_cluster && settings.join.is_none() {
        return Ok(join::found(settings, dialer));
    }
    Ok(join::newcomer(settings, dialer).await?)
}

/// Makes folder, run, name and client URLs known to the cluster; waits for a leader as long as it takes.
async fn publish(store: &Store, settings: &StoreSettings, run: u64) -> Result<(), RunError> {
    let id = store.node().identity().member;
    let folder = store.node().folder();
    let published = Command::Publish {
        id,
        name: settings.name.clone(),
        client_urls: settings.advertise_client.clone(),
        version: highest(),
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
                    if refusal.error == KeyError::Member(MemberError::OtherFolder) {
                        return Err(ended(id, settings.data_dir.display().to_string(), Refusal::OtherFolder));
                    }
                    // Whoever was removed hears of it otherwise.
                    break;
                }
                Err(StoreError::TimedOut | StoreError::NoLeader | StoreError::Busy) => {
                    let waiting = store.node().waits_for();
                    let news =
                        said.as_ref().is_none_or(|(what, at)| *what != waiting || at.elapsed() >= SAY_EVERY);
                    if news {
                        tracing::info!("waiting for a leader: {waiting}");
                        said = Some((waiting, Instant::now()));
                    }
                }
                Err(error) => return Err(RunError::Failed(error.to_string())),
            }
        }
    }
    Ok(())
}
