//! Brings a node with an empty data directory into Raft: it probes the other members, then bootstraps a cluster with
//! them or joins theirs. This module does the I/O; [`super::bootstrap_decision`] decides.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::bootstrap_decision;
use super::bootstrap_decision::{
    BootstrapInputs, BootstrapProposal, BootstrapState, BootstrapStep, BootstrapWait, DataDirStatus,
    PeerProbe, WaitPhase, majority,
};
use super::join_record;
use super::join_record::JoinRecord;
use super::peer_query::{self, PeerQueryError};
use crate::raft::metadata_store::MemberIdentity;
use crate::raft::peer::bootstrap_server::BootstrapServer;
use crate::raft::peer::dial::{Dialer, PeerAddress};
use crate::raft::peer::identity::PeerIdentity;
use crate::raft::peer::listener::PeerListener;
use crate::raft::peer::wire::{PeerRequest, PeerResponse};
use crate::raft::storage::Storage;
use crate::raft::types::{BatchId, Peer};

/// Time that a majority of new members waits for the rest before bootstrapping without them.
pub const BOOTSTRAP_GRACE_PERIOD: Duration = Duration::from_secs(5);

/// Minimum time that a node listens for members of an existing cluster before it bootstraps alone. A leader would
/// connect with each heartbeat, a leaderless member about once per election timeout.
const SINGLE_MEMBER_DELAY: Duration = Duration::from_millis(1500);

/// Replaces [`SINGLE_MEMBER_DELAY`] if other machines can reach the node. Allows for a distant TLS peer and a lost
/// packet.
const NETWORK_SINGLE_MEMBER_DELAY: Duration = Duration::from_secs(3);

/// Time to wait for an existing cluster to recognize this node. A lagging member may not have applied its addition yet.
const UNKNOWN_MEMBER_TIMEOUT: Duration = Duration::from_secs(30);

/// Probe interval for the first [`FAST_PROBE_COUNT`] probes, and for later ones.
const PROBE_INTERVALS: [Duration; 2] = [Duration::from_millis(100), Duration::from_millis(500)];

const FAST_PROBE_COUNT: u32 = 100;

const REPEAT_LOG_INTERVAL: Duration = Duration::from_secs(30);

const MAX_QUEUED_PROBE_RESULTS: usize = 64;

/// Settings of a node that is about to bootstrap or join a cluster.
#[derive(Clone, Debug)]
pub struct BootstrapConfig {
    /// Assumed ids; an existing cluster may supply different ones.
    pub identity: MemberIdentity,
    /// Peer URLs that this node advertises.
    pub peer_urls: Vec<String>,
    /// Members to probe. In a bootstrap they become the initial members.
    pub members: BTreeMap<u64, Peer>,
    pub may_bootstrap: bool,
    /// Whether a bootstrap requires all initial members instead of a majority.
    pub requires_all: bool,
    /// Raft heartbeat interval.
    pub heartbeat: Duration,
    /// Raft election timeout.
    pub election: Duration,
    pub dialer: Dialer,
}

#[derive(Debug, thiserror::Error)]
pub enum RaftBootstrapError {
    #[error(
        "member {0:x} has run before with another data folder, and what it had is not here: a member that forgot what \
         it promised could lose writes of others. Remove it (muster member remove {0:x}) and add it anew (muster member \
         add, or --join), or give its data back"
    )]
    DataDirLost(u64),
    #[error("member {0:x} was removed from its cluster for good")]
    Removed(u64),
    #[error(
        "the cluster does not know member {0:x}: start this node with --join, which adds it if nobody has yet (muster \
         member add)"
    )]
    Unknown(u64),
    #[error("{0}")]
    VersionTooOld(String),
    #[error("the data is a copy that belongs to no cluster: start it once with --force-new-cluster")]
    NoMembers,
    #[error("{0}")]
    Disk(#[from] io::Error),
}

/// Waits, without a timeout, until this node may participate in Raft. Meanwhile answers probes on `listeners`. An
/// accepted proposal is durable before peers learn of it.
pub async fn join_or_bootstrap(
    storage: &mut Storage,
    listeners: &[Arc<PeerListener>],
    candidate: BootstrapConfig,
) -> Result<JoinRecord, RaftBootstrapError> {
    if candidate.members.is_empty() {
        return Err(RaftBootstrapError::NoMembers);
    }
    let me = candidate.identity.member;
    let folder = storage.data_dir_id;
    let bound = join_record::accepted_proposal(&storage.metadata)?;
    let ticket = BatchId { node: me, session: storage.start_epoch, seq: 1 };
    // The binding request uses its own start epoch, below that of all later batches.
    storage.start_epoch = storage.metadata.next_start_epoch(ticket.session)?;
    let card = PeerIdentity {
        cluster: candidate.identity.cluster,
        member: me,
        incarnation: 0,
        folder,
        run: storage.start_epoch,
        previous: storage.previous_epoch,
    };
    let lobby = Arc::new(BootstrapServer::new(card, bootstrap_state(folder, bound.as_ref())));
    let mut tasks = JoinSet::new();
    for listener in listeners {
        tasks.spawn(lobby.clone().serve(listener.clone()));
    }
    let run = storage.start_epoch;
    let mut entrance = BootstrapDriver {
        config: candidate,
        data_dir_id: folder,
        start_epoch: run,
        accepted: bound,
        server: lobby,
        batch_id: ticket,
        majority_since: None,
        cluster_seen_since: None,
        last_logged: None,
    };
    let admitted = entrance.wait(storage).await;
    // Stop accepting now, so the peer server gets every later connection.
    tasks.shutdown().await;
    admitted
}

fn bootstrap_state(folder: u64, bound: Option<&BootstrapProposal>) -> BootstrapState {
    match bound {
        Some(charter) => BootstrapState::Bound { charter: charter.clone(), begun: false },
        None => BootstrapState::Blank { folder },
    }
}

fn initial_join_record(
    storage: &Storage,
    candidate: &BootstrapConfig,
    charter: BootstrapProposal,
) -> io::Result<JoinRecord> {
    // A data directory restored from a backup has the initial membership in its snapshot.
    let founders =
        if storage.snapshot_dir.newest()?.is_none() { candidate.members.clone() } else { BTreeMap::new() };
    let BootstrapProposal { incarnation, folders, .. } = charter;
    let identity = candidate.identity.clone();
    Ok(JoinRecord { identity, incarnation, folders, founds: true, founders })
}

/// Latest probe result by member, the channel of new results, and the probing tasks.
type ProbeTasks = (BTreeMap<u64, PeerProbe>, mpsc::Receiver<(u64, PeerProbe)>, JoinSet<()>);

struct BootstrapDriver {
    config: BootstrapConfig,
    data_dir_id: u64,
    start_epoch: u64,
    accepted: Option<BootstrapProposal>,
    server: Arc<BootstrapServer>,
    batch_id: BatchId,
    /// Time since which a majority of new members has been responding.
    majority_since: Option<Instant>,
    /// Time since which a peer has been reporting an existing cluster.
    cluster_seen_since: Option<Instant>,
    last_logged: Option<(String, Instant)>,
}

impl BootstrapDriver {
    async fn wait(&mut self, storage: &mut Storage) -> Result<JoinRecord, RaftBootstrapError> {
        let (mut heard, mut answers, mut _askers) = self.start_probes();
        loop {
            // Wake periodically, because grace periods expire without an event.
            match tokio::time::timeout(PROBE_INTERVALS[0], answers.recv()).await {
                Ok(Some((_, PeerProbe::NewerVersion(why)))) => {
                    return Err(RaftBootstrapError::VersionTooOld(why));
                }
                Ok(Some((member, what))) => drop(heard.insert(member, what)),
                // There are no other members to probe.
                Ok(None) => tokio::time::sleep(PROBE_INTERVALS[0]).await,
                Err(_) => {}
            }
            match self.decide(&heard) {
                BootstrapStep::Wait(waiting) => self.log_wait_reason(&waiting, &heard),
                BootstrapStep::StartRaft(charter) => {
                    return Ok(initial_join_record(storage, &self.config, charter)?);
                }
                BootstrapStep::Refuse(known) => {
                    return Err(refusal_error(known, self.config.identity.member));
                }
                BootstrapStep::Accept(charter) => self.set_accepted(storage, Some(charter))?,
                BootstrapStep::DropProposal => self.set_accepted(storage, None)?,
                BootstrapStep::Propose(folders) => {
                    let (incarnation, by) = (crate::raft::random_id()?, self.config.identity.member);
                    self.set_accepted(storage, Some(BootstrapProposal { incarnation, by, folders }))?;
                }
                BootstrapStep::BindDataDir(None) => {
                    if let Some(admission) = self.bind_data_dir(&heard).await? {
                        return Ok(admission);
                    }
                    // Wait for fresh probe results.
                    tokio::time::sleep(PROBE_INTERVALS[1]).await;
                }
                BootstrapStep::BindDataDir(Some(seat)) => {
                    self.adopt_identity(MemberIdentity { member: seat, ..self.config.identity.clone() });
                    (heard, answers, _askers) = self.start_probes();
                }
                BootstrapStep::AdoptIdentity { cluster, member } => {
                    // A cluster exists, so this node must not bootstrap one.
                    self.config.may_bootstrap = false;
                    self.adopt_identity(MemberIdentity { member, cluster });
                    (heard, answers, _askers) = self.start_probes();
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
        let (tell, told) = mpsc::channel(MAX_QUEUED_PROBE_RESULTS);
        let mut askers = JoinSet::new();
        let mut heard = BTreeMap::new();
        let mine = &self.config.peer_urls;
        let others = self.config.members.iter().filter(|(id, peer)| **id != me && peer.peer_urls != *mine);
        for (id, peer) in others {
            heard.insert(*id, PeerProbe::Pending);
            let (id, at, tell) = (*id, peer.peer_urls.clone(), tell.clone());
            let (folder, peer_urls) = (self.data_dir_id, mine.clone());
            let request = PeerRequest::Inquire { cluster, member: me, folder, peer_urls };
            let dialer = self.config.dialer.clone();
            askers.spawn(async move {
                for round in 0_u32.. {
                    if tell.send((id, probe(&dialer, cluster, &at, &request).await)).await.is_err() {
                        return;
                    }
                    tokio::time::sleep(PROBE_INTERVALS[usize::from(round >= FAST_PROBE_COUNT)]).await;
                }
            });
        }
        (heard, told, askers)
    }

    fn decide(&mut self, heard: &BTreeMap<u64, PeerProbe>) -> BootstrapStep {
        let listed: BTreeSet<u64> = self.config.members.keys().copied().collect();
        let here = |heard: &&PeerProbe| {
            matches!(heard, PeerProbe::Responded(BootstrapState::Blank { .. } | BootstrapState::Bound { .. }))
        };
        let enough = 1 + heard.values().filter(here).count() >= majority(listed.len());
        self.majority_since = self.majority_since.filter(|_| enough).or_else(|| enough.then(Instant::now));
        let is_local = self
            .config
            .peer_urls
            .iter()
            .filter_map(|url| PeerAddress::from_url(url))
            .all(|at| at.is_loopback());
        let alone_grace = if is_local { SINGLE_MEMBER_DELAY } else { NETWORK_SINGLE_MEMBER_DELAY };
        let grace = match listed.len() {
            1 => alone_grace.max(self.config.heartbeat * 3).max(self.config.election * 3 / 2),
            _ => BOOTSTRAP_GRACE_PERIOD,
        };
        let patience = match self.majority_since.map(|since| since.elapsed()) {
            Some(waited) if waited >= grace * 3 => WaitPhase::ProposerOverdue,
            Some(waited) if waited >= grace => WaitPhase::Expired,
            _ => WaitPhase::GracePeriod,
        };
        let mut callers = self.server.callers();
        callers.retain(|caller, _| !listed.contains(caller));
        let is_founded =
            heard.values().any(|heard| matches!(heard, PeerProbe::Responded(BootstrapState::Founded { .. })));
        self.cluster_seen_since =
            self.cluster_seen_since.filter(|_| is_founded).or_else(|| is_founded.then(Instant::now));
        bootstrap_decision::decide(&BootstrapInputs {
            me: self.config.identity.member,
            data_dir_id: self.data_dir_id,
            listed: &listed,
            may_bootstrap: self.config.may_bootstrap,
            requires_all: self.config.requires_all,
            accepted: self.accepted.as_ref(),
            probes: heard,
            callers: &callers,
            phase: patience,
            unknown_for_long: self
                .cluster_seen_since
                .is_some_and(|since| since.elapsed() >= UNKNOWN_MEMBER_TIMEOUT),
        })
    }

    /// Accepts or withdraws a proposal. The change is durable before peers can see it.
    fn set_accepted(&mut self, storage: &Storage, charter: Option<BootstrapProposal>) -> io::Result<()> {
        join_record::save_accepted_proposal(&storage.metadata, charter.as_ref())?;
        match &charter {
            Some(BootstrapProposal { incarnation, folders, .. }) => {
                let with: Vec<String> = folders.keys().map(|id| format!("{id:x}")).collect();
                let incarnation = format!("{incarnation:x}");
                tracing::info!(with = with.join(","), incarnation, "accepted a bootstrap proposal");
            }
            None => tracing::info!("bootstrap proposal was not accepted by a majority; starting over"),
        }
        self.accepted = charter;
        self.server.set_state(bootstrap_state(self.data_dir_id, self.accepted.as_ref()));
        Ok(())
    }

    /// Asks each cluster member in turn to bind this node's data directory; `None` if none succeeds.
    async fn bind_data_dir(
        &mut self,
        heard: &BTreeMap<u64, PeerProbe>,
    ) -> Result<Option<JoinRecord>, RaftBootstrapError> {
        let identity = self.config.identity.clone();
        let member = identity.member;
        let request = PeerRequest::Enter {
            member,
            folder: self.data_dir_id,
            run: self.start_epoch,
            ticket: self.batch_id,
        };
        for (id, what) in heard {
            let PeerProbe::Responded(BootstrapState::Founded { .. }) = what else { continue };
            let Some(peer) = self.config.members.get(id) else { continue };
            let problem = match peer_query::request_proposal(&self.config.dialer, &peer.peer_urls, &request)
                .await
            {
                Ok(PeerResponse::Entered(pass)) => {
                    tracing::info!(
                        member = format!("{member:x}"),
                        "the cluster accepted this member's data directory"
                    );
                    let (incarnation, folders) = (pass.incarnation, pass.folders);
                    let founders = BTreeMap::new();
                    return Ok(Some(JoinRecord { identity, incarnation, folders, founds: false, founders }));
                }
                // Not fatal: the node may have been re-added under a new id, which the next probe reveals.
                Ok(PeerResponse::NotEntered(DataDirStatus::Removed)) => "it was removed".into(),
                Ok(PeerResponse::NotEntered(known)) => return Err(refusal_error(known, member)),
                Err(PeerQueryError::VersionTooOld(why)) => {
                    return Err(RaftBootstrapError::VersionTooOld(why));
                }
                Ok(PeerResponse::Failed(why)) => why,
                Ok(other) => format!("unexpected answer {other:?}"),
                Err(missed) => missed.to_string(),
            };
            self.log_throttled(format!("waiting for the cluster to accept this member: {problem}"));
        }
        Ok(None)
    }

    fn log_wait_reason(&mut self, waiting: &BootstrapWait, heard: &BTreeMap<u64, PeerProbe>) {
        let named = |id: &u64| {
            let peer = self.config.members.get(id);
            let at = peer.map(|peer| peer.peer_urls.join(",")).unwrap_or_default();
            match peer.map(|peer| peer.name.as_str()).filter(|name| !name.is_empty()) {
                Some(name) => format!("{name} ({at})"),
                None => at,
            }
        };
        let of = |id: &u64| {
            let how = match heard.get(id) {
                Some(PeerProbe::TimedOut) => " accepts connections, but does not answer".into(),
                Some(PeerProbe::OtherCluster { cluster, .. }) => {
                    format!(" has a different initial member list, or belongs to cluster {cluster:x}")
                }
                Some(PeerProbe::Unreachable(reason)) => format!(" is unreachable: {reason}"),
                _ => String::new(),
            };
            named(id) + &how
        };
        self.log_throttled(match waiting {
            BootstrapWait::Responses(missing) => {
                let missing: Vec<String> = missing.iter().map(of).collect();
                format!("waiting for initial members to respond: {}", missing.join("; "))
            }
            BootstrapWait::Proposal(by) => format!("waiting for a bootstrap proposal from {}", of(by)),
            BootstrapWait::Acceptance(missing) => {
                let missing: Vec<String> = missing.iter().map(of).collect();
                format!("waiting for initial members to accept the bootstrap proposal: {}", missing.join("; "))
            }
            BootstrapWait::OtherBootstrap(founders) => {
                let founders: Vec<String> = founders.iter().map(of).collect();
                let founders = founders.join("; ");
                format!("other members are bootstrapping the cluster; joining afterwards: {founders}")
            }
            BootstrapWait::MemberListMismatch(members) => {
                let members: Vec<String> = members.iter().map(of).collect();
                format!(
                    "not bootstrapping: listed members belong to a cluster that does not know this node; correct \
                     initial_cluster, or add this node there and start it with --join: {}",
                    members.join("; ")
                )
            }
            BootstrapWait::Recognition => {
                "the cluster does not list this member yet; waiting".into()
            }
            BootstrapWait::Callers => "bootstrapping alone unless a member of an existing cluster connects".into(),
            BootstrapWait::InitialMembers(callers) => {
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

    /// Logs `what` if it differs from the last message or [`REPEAT_LOG_INTERVAL`] has passed.
    fn log_throttled(&mut self, what: String) {
        if self
            .last_logged
            .as_ref()
            .is_some_and(|(said, at)| *said == what && at.elapsed() < REPEAT_LOG_INTERVAL)
        {
            return;
        }
        tracing::info!("{what}");
        self.last_logged = Some((what, Instant::now()));
    }
}

fn refusal_error(known: DataDirStatus, member: u64) -> RaftBootstrapError {
    match known {
        DataDirStatus::Removed => RaftBootstrapError::Removed(member),
        DataDirStatus::Stranger => RaftBootstrapError::Unknown(member),
        DataDirStatus::Other | DataDirStatus::Same | DataDirStatus::Unintroduced => {
            RaftBootstrapError::DataDirLost(member)
        }
    }
}

async fn probe(dialer: &Dialer, mine: u64, at: &[String], request: &PeerRequest) -> PeerProbe {
    match peer_query::query(dialer, at, request).await {
        Ok(PeerResponse::Word { cluster, word }) if cluster == mine => PeerProbe::Responded(word),
        Ok(PeerResponse::Word { cluster, word }) => PeerProbe::OtherCluster { cluster, word },
        Ok(other) => {
            tracing::debug!(?other, "unexpected response to a bootstrap probe");
            PeerProbe::TimedOut
        }
        Err(PeerQueryError::VersionTooOld(why)) => PeerProbe::NewerVersion(why),
        Err(PeerQueryError::TimedOut(_)) => PeerProbe::TimedOut,
        Err(PeerQueryError::Unreachable(reason)) => PeerProbe::Unreachable(reason),
    }
}
