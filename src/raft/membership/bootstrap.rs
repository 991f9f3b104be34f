//! Brings a node with an empty data directory into Raft: it probes the other members, then bootstraps a cluster with
//! them or joins theirs. This module does the I/O; [`super::bootstrap_decision`] decides.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::mpsc;
use tokio::task::JoinSet;

use muster_base::util::log_throttle::LogThrottle;

use super::bootstrap_decision;
use super::bootstrap_decision::{
    BootstrapInputs, BootstrapProposal, BootstrapState, BootstrapStep, BootstrapWaitPhase,
    BootstrapWaitReason, DataDirStatus, PeerProbeResult, majority,
};
use super::bootstrap_error::{RaftBootstrapError, join_refused_error};
use super::join_record;
use super::join_record::JoinRecord;
use super::peer_query::{self, PeerQueryError};
use crate::metadata_store::MemberIdentity;
use crate::peer::bootstrap_server::BootstrapServer;
use crate::peer::dial::{Dialer, PeerAddress};
use crate::peer::identity::PeerIdentity;
use crate::peer::listener::PeerListener;
use crate::peer::wire::{PeerRequest, PeerResponse};
use crate::storage::Storage;
use crate::types::{BatchId, Peer};

/// Time to wait for the remaining initial members once a majority has responded. After that, the cluster is bootstrapped
/// without them.
pub(crate) const BOOTSTRAP_GRACE_PERIOD: Duration = Duration::from_secs(5);

/// Minimum time that a node waits before it bootstraps a single-member cluster.
///
/// The node may in fact belong to an existing cluster and have lost its data. The delay gives that cluster's members
/// time to connect, which prevents the bootstrap.
const SINGLE_NODE_BOOTSTRAP_DELAY: Duration = Duration::from_millis(1500);

/// Time that a node with a non-loopback peer URL waits before it bootstraps a single-member cluster. Members of an
/// existing cluster can connect during this time. It is long enough for a TLS handshake over a slow link, with one lost
/// packet.
const NON_LOOPBACK_BOOTSTRAP_DELAY: Duration = Duration::from_secs(3);

/// Time that a joining node waits for its id to appear in the cluster's member list. The wait is needed because the
/// contacted peer may have an outdated list.
const MEMBERSHIP_WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// Intervals at which a starting node probes the other members, as `[fast, slow]`. The node switches to the slow
/// interval after [`FAST_PROBE_COUNT`] probes.
const PROBE_INTERVALS: [Duration; 2] = [Duration::from_millis(100), Duration::from_millis(500)];

const FAST_PROBE_COUNT: u32 = 100;

const LOG_THROTTLE_INTERVAL: Duration = Duration::from_secs(30);

const MAX_QUEUED_PROBE_RESULTS: usize = 64;

/// Settings of a node that is about to bootstrap or join a cluster.
#[derive(Clone, Debug)]
pub struct BootstrapConfig {
    /// Member id and cluster id to start with. They may be replaced by the ids that an existing cluster reports.
    pub identity: MemberIdentity,
    /// Peer URLs that this node advertises.
    pub peer_urls: Vec<String>,
    /// Members that this node contacts at startup. If a new cluster is bootstrapped, they are its initial members.
    pub members: BTreeMap<u64, Peer>,
    pub may_bootstrap: bool,
    /// Whether a bootstrap requires all initial members instead of a majority.
    pub requires_all_members: bool,
    pub heartbeat_interval: Duration,
    pub election_timeout: Duration,
    pub dialer: Dialer,
}

/// Joins an existing cluster or bootstraps a new one, and returns once this node may start Raft. There is no timeout.
/// While waiting, the node answers other members' bootstrap probes on `listeners`.
pub async fn join_or_bootstrap(
    storage: &mut Storage,
    listeners: &[Arc<PeerListener>],
    config: BootstrapConfig,
) -> Result<JoinRecord, RaftBootstrapError> {
    if config.members.is_empty() {
        return Err(RaftBootstrapError::NoMembers);
    }
    let me = config.identity.member;
    let data_dir_id = storage.data_dir_id;
    let accepted_proposal = join_record::accepted_proposal(&storage.metadata)?;
    let batch_id = BatchId { node: me, start_epoch: storage.start_epoch, seq: 1 };
    // `batch_id` has the current start epoch, and the node's later batches restart their sequence numbers. Allocate a
    // higher epoch for them, so that they are not mistaken for duplicates.
    storage.start_epoch = storage.metadata.next_start_epoch(batch_id.start_epoch)?;
    let identity = PeerIdentity {
        cluster: config.identity.cluster,
        member: me,
        incarnation: 0,
        folder: data_dir_id,
        run: storage.start_epoch,
        previous: storage.previous_start_epoch,
    };
    let server =
        Arc::new(BootstrapServer::new(identity, bootstrap_state(data_dir_id, accepted_proposal.as_ref())));
    let mut tasks = JoinSet::new();
    for listener in listeners {
        tasks.spawn(server.clone().serve(listener.clone()));
    }
    let start_epoch = storage.start_epoch;
    let mut driver = BootstrapDriver {
        config,
        data_dir_id,
        start_epoch,
        accepted_proposal,
        server,
        batch_id,
        majority_since: None,
        cluster_seen_since: None,
        log_throttle: LogThrottle::with_interval(LOG_THROTTLE_INTERVAL),
    };
    let result = driver.run_until_joined(storage).await;
    // Stop accepting now, so the peer server gets every later connection.
    tasks.shutdown().await;
    result
}

fn bootstrap_state(data_dir_id: u64, accepted: Option<&BootstrapProposal>) -> BootstrapState {
    match accepted {
        Some(proposal) => BootstrapState::Bound { charter: proposal.clone(), begun: false },
        None => BootstrapState::Blank { folder: data_dir_id },
    }
}

fn initial_join_record(
    storage: &Storage,
    config: &BootstrapConfig,
    proposal: BootstrapProposal,
) -> io::Result<JoinRecord> {
    // After a restore from a backup, the snapshot already holds the initial membership, so record no members here.
    let initial_members =
        if storage.snapshot_dir.newest_path()?.is_none() { config.members.clone() } else { BTreeMap::new() };
    let BootstrapProposal { incarnation: bootstrap_id, folders: data_dir_ids, .. } = proposal;
    let identity = config.identity.clone();
    Ok(JoinRecord { identity, bootstrap_id, data_dir_ids, took_part_in_bootstrap: true, initial_members })
}

/// State of the bootstrap probes: the latest result for each member, the channel that delivers new results, and the
/// tasks that send the probes.
type ProbeTasks = (BTreeMap<u64, PeerProbeResult>, mpsc::Receiver<(u64, PeerProbeResult)>, JoinSet<()>);

struct BootstrapDriver {
    config: BootstrapConfig,
    data_dir_id: u64,
    start_epoch: u64,
    accepted_proposal: Option<BootstrapProposal>,
    server: Arc<BootstrapServer>,
    batch_id: BatchId,
    /// Time since which a majority of the initial members has been responding; `None` while there is no such majority.
    majority_since: Option<Instant>,
    /// Time at which a peer first reported that the cluster already exists.
    cluster_seen_since: Option<Instant>,
    log_throttle: LogThrottle<String>,
}

impl BootstrapDriver {
    async fn run_until_joined(&mut self, storage: &mut Storage) -> Result<JoinRecord, RaftBootstrapError> {
        let (mut probes, mut results, mut _probe_tasks) = self.start_probes();
        loop {
            // Wake periodically, because grace periods expire without an event.
            match tokio::time::timeout(PROBE_INTERVALS[0], results.recv()).await {
                Ok(Some((_, PeerProbeResult::NewerVersion(reason)))) => {
                    return Err(RaftBootstrapError::VersionTooOld(reason));
                }
                Ok(Some((member, PeerProbeResult::Etcd(reason)))) => {
                    // Members that replace etcd's one at a time would form an empty cluster. Restored ones have the data.
                    if storage.snapshot_dir.newest_path()?.is_none() {
                        return Err(RaftBootstrapError::EtcdPeer(reason));
                    }
                    probes.insert(member, PeerProbeResult::Unreachable(reason));
                }
                Ok(Some((member, result))) => drop(probes.insert(member, result)),
                // There are no other members to probe.
                Ok(None) => tokio::time::sleep(PROBE_INTERVALS[0]).await,
                Err(_) => {}
            }
            match self.decide_next_step(&probes) {
                BootstrapStep::Wait(wait_reason) => self.log_wait_reason(&wait_reason, &probes),
                BootstrapStep::StartRaft(proposal) => {
                    return Ok(initial_join_record(storage, &self.config, proposal)?);
                }
                BootstrapStep::RefuseToStart(status) => {
                    return Err(join_refused_error(status, self.config.identity.member));
                }
                BootstrapStep::Accept(proposal) => self.set_accepted_proposal(storage, Some(proposal))?,
                BootstrapStep::DropProposal => self.set_accepted_proposal(storage, None)?,
                BootstrapStep::Propose(data_dir_ids) => {
                    let (bootstrap_id, proposer_id) = (crate::random_id()?, self.config.identity.member);
                    self.set_accepted_proposal(
                        storage,
                        Some(BootstrapProposal {
                            incarnation: bootstrap_id,
                            by: proposer_id,
                            folders: data_dir_ids,
                        }),
                    )?;
                }
                BootstrapStep::JoinCluster(None) => {
                    if let Some(record) = self.register_data_dir(&probes).await? {
                        return Ok(record);
                    }
                    // Wait for fresh probe results.
                    tokio::time::sleep(PROBE_INTERVALS[1]).await;
                }
                BootstrapStep::JoinCluster(Some(member_id)) => {
                    self.adopt_identity(MemberIdentity { member: member_id, ..self.config.identity.clone() });
                    (probes, results, _probe_tasks) = self.start_probes();
                }
                BootstrapStep::AdoptIdentity { cluster, member } => {
                    let restored = self.config.identity.cluster;
                    // This node would apply that cluster's log on top of the restored keys.
                    if cluster != restored && storage.snapshot_dir.newest_path()?.is_some() {
                        return Err(RaftBootstrapError::RestoredForOtherCluster { restored, found: cluster });
                    }
                    // A cluster exists, so this node must not bootstrap one.
                    self.config.may_bootstrap = false;
                    self.adopt_identity(MemberIdentity { member, cluster });
                    (probes, results, _probe_tasks) = self.start_probes();
                }
            }
        }
    }

    fn adopt_identity(&mut self, identity: MemberIdentity) {
        self.batch_id.node = identity.member;
        self.config.identity = identity;
        self.cluster_seen_since = None;
    }

    fn start_probes(&self) -> ProbeTasks {
        let MemberIdentity { member: me, cluster } = self.config.identity;
        let (sender, receiver) = mpsc::channel(MAX_QUEUED_PROBE_RESULTS);
        let mut probe_tasks = JoinSet::new();
        let mut probes = BTreeMap::new();
        let own_urls = &self.config.peer_urls;
        let others =
            self.config.members.iter().filter(|(id, peer)| **id != me && peer.peer_urls != *own_urls);
        for (id, peer) in others {
            probes.insert(*id, PeerProbeResult::Pending);
            let (id, urls, sender) = (*id, peer.peer_urls.clone(), sender.clone());
            let (data_dir_id, peer_urls) = (self.data_dir_id, own_urls.clone());
            let request = PeerRequest::Inquire { cluster, member: me, folder: data_dir_id, peer_urls };
            let dialer = self.config.dialer.clone();
            probe_tasks.spawn(async move {
                for round in 0_u32.. {
                    if sender.send((id, probe_peer(&dialer, cluster, &urls, &request).await)).await.is_err() {
                        return;
                    }
                    tokio::time::sleep(PROBE_INTERVALS[usize::from(round >= FAST_PROBE_COUNT)]).await;
                }
            });
        }
        (probes, receiver, probe_tasks)
    }

    fn decide_next_step(&mut self, probes: &BTreeMap<u64, PeerProbeResult>) -> BootstrapStep {
        let listed: BTreeSet<u64> = self.config.members.keys().copied().collect();
        let is_new_member = |probes: &&PeerProbeResult| {
            matches!(
                probes,
                PeerProbeResult::Responded(BootstrapState::Blank { .. } | BootstrapState::Bound { .. })
            )
        };
        let enough = 1 + probes.values().filter(is_new_member).count() >= majority(listed.len());
        self.majority_since = self.majority_since.filter(|_| enough).or_else(|| enough.then(Instant::now));
        let is_local = self
            .config
            .peer_urls
            .iter()
            .filter_map(|url| PeerAddress::from_url(url))
            .all(|at| at.is_loopback());
        let single_node_delay =
            if is_local { SINGLE_NODE_BOOTSTRAP_DELAY } else { NON_LOOPBACK_BOOTSTRAP_DELAY };
        let grace = match listed.len() {
            1 => single_node_delay
                .max(self.config.heartbeat_interval * 3)
                .max(self.config.election_timeout * 3 / 2),
            _ => BOOTSTRAP_GRACE_PERIOD,
        };
        let phase = match self.majority_since.map(|since| since.elapsed()) {
            Some(waited) if waited >= grace * 3 => BootstrapWaitPhase::ProposerOverdue,
            Some(waited) if waited >= grace => BootstrapWaitPhase::GracePeriodExpired,
            _ => BootstrapWaitPhase::GracePeriod,
        };
        let mut callers = self.server.recently_connected_peers();
        callers.retain(|caller, _| !listed.contains(caller));
        let cluster_exists = probes
            .values()
            .any(|probes| matches!(probes, PeerProbeResult::Responded(BootstrapState::Founded { .. })));
        self.cluster_seen_since =
            self.cluster_seen_since.filter(|_| cluster_exists).or_else(|| cluster_exists.then(Instant::now));
        bootstrap_decision::decide_next_step(&BootstrapInputs {
            member_id: self.config.identity.member,
            data_dir_id: self.data_dir_id,
            initial_members: &listed,
            may_bootstrap: self.config.may_bootstrap,
            requires_all_members: self.config.requires_all_members,
            accepted_proposal: self.accepted_proposal.as_ref(),
            probes,
            unlisted_peers: &callers,
            phase,
            membership_wait_timed_out: self
                .cluster_seen_since
                .is_some_and(|since| since.elapsed() >= MEMBERSHIP_WAIT_TIMEOUT),
        })
    }

    /// Records which bootstrap proposal this node accepts; `None` withdraws its acceptance. The choice is saved to disk
    /// before it is reported to peers.
    fn set_accepted_proposal(
        &mut self,
        storage: &Storage,
        proposal: Option<BootstrapProposal>,
    ) -> io::Result<()> {
        join_record::save_accepted_proposal(&storage.metadata, proposal.as_ref())?;
        match &proposal {
            Some(BootstrapProposal { incarnation, folders: data_dir_ids, .. }) => {
                let with: Vec<String> = data_dir_ids.keys().map(|id| format!("{id:x}")).collect();
                let incarnation = format!("{incarnation:x}");
                tracing::info!(members = with.join(","), incarnation, "accepted a bootstrap proposal");
            }
            None => tracing::info!("bootstrap proposal was not accepted by a majority; starting over"),
        }
        self.accepted_proposal = proposal;
        self.server.set_state(bootstrap_state(self.data_dir_id, self.accepted_proposal.as_ref()));
        Ok(())
    }

    /// Asks each cluster member in turn to register this node's data directory id in the member list. Returns `None` if
    /// every request fails.
    async fn register_data_dir(
        &mut self,
        probes: &BTreeMap<u64, PeerProbeResult>,
    ) -> Result<Option<JoinRecord>, RaftBootstrapError> {
        let identity = self.config.identity.clone();
        let member = identity.member;
        let request = PeerRequest::Enter {
            member,
            folder: self.data_dir_id,
            run: self.start_epoch,
            ticket: self.batch_id,
        };
        for (id, result) in probes {
            let PeerProbeResult::Responded(BootstrapState::Founded { .. }) = result else { continue };
            let Some(peer) = self.config.members.get(id) else { continue };
            let failure = match peer_query::send_write_request(&self.config.dialer, &peer.peer_urls, &request)
                .await
            {
                Ok(PeerResponse::Entered(info)) => {
                    tracing::info!(
                        member = format!("{member:x}"),
                        "the cluster has registered the id of this member's data directory; starting as a member"
                    );
                    let (bootstrap_id, data_dir_ids) = (info.incarnation, info.folders);
                    let initial_members = BTreeMap::new();
                    return Ok(Some(JoinRecord {
                        identity,
                        bootstrap_id,
                        data_dir_ids,
                        took_part_in_bootstrap: false,
                        initial_members,
                    }));
                }
                // Not fatal: the node may have been re-added under a new id, which the next probe reveals.
                Ok(PeerResponse::NotEntered(DataDirStatus::Removed)) => "this member was removed".into(),
                Ok(PeerResponse::NotEntered(status)) => return Err(join_refused_error(status, member)),
                Err(PeerQueryError::VersionTooOld(reason)) => {
                    return Err(RaftBootstrapError::VersionTooOld(reason));
                }
                Ok(PeerResponse::Failed(reason)) => reason,
                Ok(other) => format!("unexpected response {other:?}"),
                Err(error) => error.to_string(),
            };
            self.log_throttled(format!("waiting for the cluster to accept this member: {failure}"));
        }
        Ok(None)
    }

    fn log_wait_reason(
        &mut self,
        wait_reason: &BootstrapWaitReason,
        probes: &BTreeMap<u64, PeerProbeResult>,
    ) {
        let display_name = |id: &u64| {
            let peer = self.config.members.get(id);
            let at = peer.map(|peer| peer.peer_urls.join(",")).unwrap_or_default();
            match peer.map(|peer| peer.name.as_str()).filter(|name| !name.is_empty()) {
                Some(name) => format!("{name} ({at})"),
                None => at,
            }
        };
        let describe = |id: &u64| {
            let detail = match probes.get(id) {
                Some(PeerProbeResult::TimedOut) => " accepts connections but does not respond".into(),
                Some(PeerProbeResult::OtherCluster { cluster, .. }) => {
                    format!(" has a different initial member list, or belongs to cluster {cluster:x}")
                }
                Some(PeerProbeResult::Unreachable(reason)) => format!(" is unreachable: {reason}"),
                _ => String::new(),
            };
            display_name(id) + &detail
        };
        self.log_throttled(match wait_reason {
            BootstrapWaitReason::MissingResponses(missing) => {
                let missing: Vec<String> = missing.iter().map(describe).collect();
                format!("waiting for initial members to respond: {}", missing.join("; "))
            }
            BootstrapWaitReason::AwaitingProposal(proposer_id) => format!("waiting for a bootstrap proposal from {}", describe(proposer_id)),
            BootstrapWaitReason::AwaitingAcceptance(missing) => {
                let missing: Vec<String> = missing.iter().map(describe).collect();
                format!("waiting for initial members to accept the bootstrap proposal: {}", missing.join("; "))
            }
            BootstrapWaitReason::OtherBootstrap(initial_members) => {
                let initial_members: Vec<String> = initial_members.iter().map(describe).collect();
                let initial_members = initial_members.join("; ");
                format!("other members are bootstrapping the cluster; joining afterwards: {initial_members}")
            }
            BootstrapWaitReason::MemberListMismatch(members) => {
                let members: Vec<String> = members.iter().map(describe).collect();
                format!(
                    "not bootstrapping: listed members belong to a cluster that does not know this node; correct \
                     initial_cluster, or add this node there and start it with --join: {}",
                    members.join("; ")
                )
            }
            BootstrapWaitReason::NotInMemberList => {
                "the cluster does not list this member yet; waiting".into()
            }
            BootstrapWaitReason::SingleNodeDelay => "bootstrapping alone unless a member of an existing cluster connects".into(),
            BootstrapWaitReason::UnlistedPeersConnected(callers) => {
                let callers: Vec<String> = callers.iter().map(|id| format!("{id:x}")).collect();
                format!(
                    "not bootstrapping: members outside the initial member list have connected ({}), so the cluster \
                     already exists; waiting for an initial member to respond. If all of them are gone, remove this \
                     member (muster member remove {:x}) and start it with --join",
                    callers.join(", "),
                    self.config.identity.member
                )
            }
        });
    }

    fn log_throttled(&self, reason: String) {
        if self.log_throttle.should_log(&reason).is_some() {
            tracing::info!(%reason, "this member cannot bootstrap or join the cluster yet; waiting");
        }
    }
}

async fn probe_peer(
    dialer: &Dialer,
    own_cluster: u64,
    urls: &[String],
    request: &PeerRequest,
) -> PeerProbeResult {
    match peer_query::query(dialer, urls, request).await {
        Ok(PeerResponse::Word { cluster, word: state }) if cluster == own_cluster => {
            PeerProbeResult::Responded(state)
        }
        Ok(PeerResponse::Word { cluster, word: state }) => PeerProbeResult::OtherCluster { cluster, state },
        Ok(other) => {
            tracing::debug!(response = ?other, "unexpected response to a bootstrap probe");
            PeerProbeResult::TimedOut
        }
        Err(PeerQueryError::VersionTooOld(why)) => PeerProbeResult::NewerVersion(why),
        Err(error @ PeerQueryError::Etcd(_)) => PeerProbeResult::Etcd(error.to_string()),
        Err(PeerQueryError::TimedOut(_)) => PeerProbeResult::TimedOut,
        Err(PeerQueryError::Unreachable(reason)) => PeerProbeResult::Unreachable(reason),
    }
}
