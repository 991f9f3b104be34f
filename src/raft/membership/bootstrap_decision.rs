//! Decides from probe results whether a node with an empty data directory bootstraps a cluster, joins one or must not
//! start. Does no I/O.
//!
//! Initial members first agree on a [`BootstrapProposal`]. The member with the smallest id proposes, the others accept,
//! and each starts Raft once it sees that a majority has accepted. The proposal lists every participant's data directory
//! id, so a member that lost its data is detected even before the log records the ids.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use muster_base::util::collect::CollectMap;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub(crate) struct BootstrapProposal {
    /// Random, nonzero id of this bootstrap attempt. It distinguishes clusters that have the same cluster id but were
    /// created separately.
    pub incarnation: u64,
    pub by: u64,
    /// Data directory id of each participating member.
    pub folders: BTreeMap<u64, u64>,
}
muster_format::extendable!(BootstrapProposal);

/// A node's response to a bootstrap probe.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub(crate) enum BootstrapState {
    /// The node has an empty data directory and waits to bootstrap or join.
    Blank {
        /// Data directory id.
        folder: u64,
    },
    /// The node has accepted a proposal to bootstrap the cluster. As far as it knows, the bootstrap is not complete yet.
    Bound {
        charter: BootstrapProposal,
        /// Whether the node has started Raft.
        begun: bool,
    },
    /// The node belongs to a bootstrapped cluster.
    Founded {
        /// Random id chosen when the cluster was bootstrapped.
        incarnation: u64,
        /// Status of the node that sent the probe, according to the cluster's member list.
        you: DataDirStatus,
        /// Member id that is registered for the peer URLs of the node that sent the probe; `None` if there is none.
        seat: Option<u64>,
    },
}
muster_format::extendable!(BootstrapState);

/// Result of checking a joining node's member id and data directory id against the member list.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum DataDirStatus {
    /// The member id is unknown.
    Stranger,
    /// The cluster has not registered a data directory for the member yet.
    Unintroduced,
    /// The cluster has registered this data directory for the member.
    Same,
    /// The cluster has registered a different data directory for the member.
    Other,
    /// The member was permanently removed.
    Removed,
}

/// Latest result of probing another initial member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum PeerProbeResult {
    Pending,
    Unreachable(String),
    /// The peer accepts connections but gives no valid response.
    TimedOut,
    /// The peer has a different initial member list or belongs to another cluster.
    OtherCluster {
        cluster: u64,
        state: BootstrapState,
    },
    /// The peer's cluster requires a newer version. Holds the error message.
    NewerVersion(String),
    /// The peer is etcd. Holds the error message.
    Etcd(String),
    Responded(BootstrapState),
}

/// Stage of the wait for missing initial members. The wait begins once a majority of the initial members responds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum BootstrapWaitPhase {
    GracePeriod,
    /// The grace period is over. The cluster may be bootstrapped without the unreachable members.
    GracePeriodExpired,
    /// The member with the lowest id has not proposed a bootstrap in time. Any member may now propose one.
    ProposerOverdue,
}

#[derive(Clone, Debug)]
pub(crate) struct BootstrapInputs<'a> {
    pub member_id: u64,
    pub data_dir_id: u64,
    /// All initial members, including this node.
    pub initial_members: &'a BTreeSet<u64>,
    pub may_bootstrap: bool,
    /// Whether a bootstrap requires all initial members instead of a majority.
    pub requires_all_members: bool,
    pub accepted_proposal: Option<&'a BootstrapProposal>,
    pub probes: &'a BTreeMap<u64, PeerProbeResult>,
    /// Nodes that recently connected but are not initial members. The key is the connecting node's member id. The value
    /// is the member id that it was trying to reach.
    pub unlisted_peers: &'a BTreeMap<u64, u64>,
    pub phase: BootstrapWaitPhase,
    /// Whether this node has given up waiting for its id to appear in an existing cluster's member list.
    pub membership_wait_timed_out: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum BootstrapStep {
    /// Join the existing cluster. If a member id is given, the node first replaces its own id with it.
    JoinCluster(Option<u64>),
    /// Switch to this cluster id and member id, then probe the peers again. An existing cluster has reported these ids
    /// for this node's peer URLs.
    ///
    /// The reported ids can differ from the configured ids if the cluster has grown or was restored from a backup.
    AdoptIdentity {
        cluster: u64,
        member: u64,
    },
    /// The node must not start.
    RefuseToStart(DataDirStatus),
    /// Start Raft, because a majority has accepted this bootstrap proposal.
    StartRaft(BootstrapProposal),
    /// Accept this proposal, replacing any earlier one.
    Accept(BootstrapProposal),
    /// Stop supporting the bootstrap proposal that this node accepted, because it can no longer win a majority.
    DropProposal,
    /// Propose a bootstrap with these members and data directory ids.
    Propose(BTreeMap<u64, u64>),
    Wait(BootstrapWaitReason),
}

/// Reason why a node cannot bootstrap or join yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum BootstrapWaitReason {
    /// These members have not responded.
    MissingResponses(BTreeSet<u64>),
    /// The node waits for the member with this id to propose a bootstrap.
    AwaitingProposal(u64),
    /// The node waits for a majority to accept the bootstrap proposal. Holds the ids of the members that have not
    /// accepted it yet.
    AwaitingAcceptance(BTreeSet<u64>),
    /// These members are bootstrapping without this node, which joins afterwards.
    OtherBootstrap(BTreeSet<u64>),
    /// The existing cluster does not list this node yet.
    NotInMemberList,
    /// These members belong to a different cluster that does not list this node.
    MemberListMismatch(BTreeSet<u64>),
    /// The node is the only initial member. Before it bootstraps, it waits to see whether members of an existing cluster
    /// connect to it.
    SingleNodeDelay,
    /// The members with these ids have connected to this node, so the cluster already exists. The node waits for an
    /// initial member to respond, and then joins through that member.
    UnlistedPeersConnected(BTreeSet<u64>),
}

pub(crate) fn decide_next_step(inputs: &BootstrapInputs<'_>) -> BootstrapStep {
    step_for_existing_cluster(inputs)
        .or_else(|| step_for_foreign_cluster(inputs))
        .or_else(|| step_for_unlisted_peers(inputs))
        .unwrap_or_else(|| match inputs.accepted_proposal {
            Some(proposal) => step_with_accepted_proposal(inputs, proposal),
            None => step_without_proposal(inputs),
        })
}

pub(crate) fn majority(count: usize) -> usize {
    count / 2 + 1
}

impl<'a> BootstrapInputs<'a> {
    fn peer_states(&self) -> impl Iterator<Item = (u64, &'a BootstrapState)> {
        self.probes.iter().filter_map(|(id, probe)| match probe {
            PeerProbeResult::Responded(state) => Some((*id, state)),
            _ => None,
        })
    }

    /// Returns `decision` if every peer has been probed, and `Wait` otherwise.
    fn defer_until_all_probed(&self, decision: BootstrapStep) -> BootstrapStep {
        let pending = self.probes.iter().filter(|(_, probe)| **probe == PeerProbeResult::Pending);
        let pending: BTreeSet<u64> = pending.map(|(id, _)| *id).collect();
        if pending.is_empty() {
            decision
        } else {
            BootstrapStep::Wait(BootstrapWaitReason::MissingResponses(pending))
        }
    }

    /// Returns the peers' bootstrap proposals that include this node's data directory, keyed by the proposer's member
    /// id. Omits the proposal with id `own_bootstrap_id`.
    fn competing_proposals(&self, own_bootstrap_id: u64) -> BTreeMap<u64, &'a BootstrapProposal> {
        let proposals = self.peer_states().filter_map(|(_, state)| match state {
            BootstrapState::Bound { charter: proposal, .. } => Some(proposal),
            _ => None,
        });
        proposals
            .filter(|c| {
                c.incarnation != own_bootstrap_id && c.folders.get(&self.member_id) == Some(&self.data_dir_id)
            })
            .map(|c| (c.by, c))
            .collect_map()
    }
}

/// Decides the next step if a peer already belongs to a running cluster.
///
/// A lagging peer may report an outdated membership status for this node, so the most advanced status wins. The order
/// is: unknown, data directory registered, removed, added again.
fn step_for_existing_cluster(inputs: &BootstrapInputs<'_>) -> Option<BootstrapStep> {
    let reports = || {
        inputs.peer_states().filter_map(|(_, state)| match state {
            BootstrapState::Founded { you, seat, .. } => {
                Some((*you, seat.filter(|seat| *seat != inputs.member_id)))
            }
            _ => None,
        })
    };
    let reported = |status: DataDirStatus| reports().any(|(you, _)| you == status);
    // A re-added node has a new member id.
    let seat =
        |expected: DataDirStatus| reports().filter(|(you, _)| *you == expected).find_map(|(_, seat)| seat);
    let refuse = |known| inputs.defer_until_all_probed(BootstrapStep::RefuseToStart(known));
    let decision = if reported(DataDirStatus::Removed) {
        let seat = seat(DataDirStatus::Removed);
        seat.map_or_else(|| refuse(DataDirStatus::Removed), |seat| BootstrapStep::JoinCluster(Some(seat)))
    } else if reported(DataDirStatus::Other) {
        refuse(DataDirStatus::Other)
    } else if reported(DataDirStatus::Same) || reported(DataDirStatus::Unintroduced) {
        BootstrapStep::JoinCluster(None)
    } else if !reported(DataDirStatus::Stranger) {
        return None;
    } else if inputs.membership_wait_timed_out {
        let seat = seat(DataDirStatus::Stranger);
        seat.map_or_else(|| refuse(DataDirStatus::Stranger), |seat| BootstrapStep::JoinCluster(Some(seat)))
    } else {
        BootstrapStep::Wait(BootstrapWaitReason::NotInMemberList)
    };
    Some(decision)
}

/// Decides the next step if a configured peer reports that it belongs to a different cluster.
fn step_for_foreign_cluster(inputs: &BootstrapInputs<'_>) -> Option<BootstrapStep> {
    let reports = || {
        inputs.probes.iter().filter_map(|(id, probe)| match probe {
            PeerProbeResult::OtherCluster { cluster, state: BootstrapState::Founded { you, seat, .. } } => {
                Some((*id, *cluster, *you, *seat))
            }
            _ => None,
        })
    };
    if !inputs.may_bootstrap || reports().next().is_none() {
        return None;
    }
    if let Some((cluster, member)) = reports().find_map(|(_, cluster, _, seat)| Some((cluster, seat?))) {
        return Some(BootstrapStep::AdoptIdentity { cluster, member });
    }
    // A member id depends only on the peer URLs and the cluster token. If the other cluster knows this id, this node was
    // once its member.
    for status in [DataDirStatus::Removed, DataDirStatus::Other] {
        if reports().any(|(_, _, you, _)| you == status) {
            return Some(inputs.defer_until_all_probed(BootstrapStep::RefuseToStart(status)));
        }
    }
    Some(BootstrapStep::Wait(BootstrapWaitReason::MemberListMismatch(reports().map(|(id, ..)| id).collect())))
}

/// Decides the next step if this node was contacted by a member that is not an initial member. Such a contact proves
/// that the cluster already exists.
///
/// If this node is the only initial member, it must have created the cluster and then lost its data. It refuses to
/// start. Otherwise it waits to join through another initial member.
fn step_for_unlisted_peers(inputs: &BootstrapInputs<'_>) -> Option<BootstrapStep> {
    if !inputs.may_bootstrap || inputs.unlisted_peers.is_empty() {
        return None;
    }
    if inputs.initial_members.len() > 1 {
        return Some(BootstrapStep::Wait(BootstrapWaitReason::UnlistedPeersConnected(
            inputs.unlisted_peers.keys().copied().collect(),
        )));
    }
    let expects_this_member = inputs.unlisted_peers.values().any(|target_id| *target_id == inputs.member_id);
    Some(BootstrapStep::RefuseToStart(if expects_this_member {
        DataDirStatus::Other
    } else {
        DataDirStatus::Stranger
    }))
}

fn step_with_accepted_proposal(
    inputs: &BootstrapInputs<'_>,
    own_proposal: &BootstrapProposal,
) -> BootstrapStep {
    let (mut accepted_count, mut declined_count, mut possible_count, mut blank) = (1, 0, 1, 1);
    let mut missing: BTreeSet<u64> =
        own_proposal.folders.keys().copied().filter(|id| *id != inputs.member_id).collect();
    for (id, state) in inputs.peer_states() {
        match state {
            BootstrapState::Bound { charter: proposal, .. }
                if proposal.incarnation == own_proposal.incarnation =>
            {
                accepted_count += 1;
                possible_count += 1;
                missing.remove(&id);
            }
            BootstrapState::Bound { .. } => declined_count += 1,
            BootstrapState::Blank { folder: data_dir_id } => {
                blank += 1;
                let is_included = own_proposal.folders.get(&id) == Some(data_dir_id);
                possible_count += usize::from(is_included);
                // The proposal does not list this peer's data directory, so the peer will never accept it.
                declined_count += usize::from(!is_included);
            }
            BootstrapState::Founded { .. } => {}
        }
    }
    let needed = majority(inputs.initial_members.len());
    if accepted_count >= needed {
        return BootstrapStep::StartRaft(own_proposal.clone());
    }
    let (left, offers) =
        (inputs.initial_members.len() - declined_count, inputs.competing_proposals(own_proposal.incarnation));
    let stalled = missing.iter().any(|id| inputs.probes.get(id) == Some(&PeerProbeResult::TimedOut));
    match offers.first_key_value() {
        Some((proposer_id, offer))
            if *proposer_id < own_proposal.by
                && inputs.phase > BootstrapWaitPhase::GracePeriod
                && possible_count < needed =>
        {
            BootstrapStep::Accept((*offer).clone())
        }
        _ if left < needed => BootstrapStep::DropProposal,
        // The proposal's other members are gone. Dropping it is safe: this node has not started Raft or voted.
        _ if inputs.phase == BootstrapWaitPhase::ProposerOverdue && blank >= needed && !stalled => {
            BootstrapStep::DropProposal
        }
        _ => BootstrapStep::Wait(BootstrapWaitReason::AwaitingAcceptance(missing)),
    }
}

fn step_without_proposal(inputs: &BootstrapInputs<'_>) -> BootstrapStep {
    if let Some((_, offer)) = inputs.competing_proposals(0).first_key_value() {
        return BootstrapStep::Accept((*offer).clone());
    }
    let mut blank = [(inputs.member_id, inputs.data_dir_id)].collect_map();
    for (id, state) in inputs.peer_states() {
        match state {
            BootstrapState::Blank { folder: data_dir_id } => drop(blank.insert(id, *data_dir_id)),
            BootstrapState::Bound { charter: proposal, begun } => {
                let other = proposal
                    .folders
                    .get(&inputs.member_id)
                    .is_some_and(|data_dir_id| *data_dir_id != inputs.data_dir_id);
                // The proposal may list a different data directory for this member. If the peer has already started
                // Raft, this member may have voted from that directory, so it must not start.
                let lost = other && *begun;
                let founders = || proposal.folders.keys().copied().collect();
                return match lost {
                    true => BootstrapStep::RefuseToStart(DataDirStatus::Other),
                    false => BootstrapStep::Wait(BootstrapWaitReason::OtherBootstrap(founders())),
                };
            }
            BootstrapState::Founded { .. } => {}
        }
    }
    blank.retain(|id, _| inputs.initial_members.contains(id));
    let missing: BTreeSet<u64> =
        inputs.initial_members.iter().copied().filter(|id| !blank.contains_key(id)).collect();
    // A peer that accepts connections is alive and may know of an existing cluster, so wait for it.
    let all_probed = !inputs
        .probes
        .values()
        .any(|probe| matches!(probe, PeerProbeResult::Pending | PeerProbeResult::TimedOut));
    let enough = blank.len() >= majority(inputs.initial_members.len()) && !inputs.requires_all_members;
    let grace_expired = inputs.phase > BootstrapWaitPhase::GracePeriod;
    if inputs.may_bootstrap && inputs.initial_members.len() == 1 && !grace_expired {
        return BootstrapStep::Wait(BootstrapWaitReason::SingleNodeDelay);
    }
    let complete = missing.is_empty() || enough && all_probed && grace_expired;
    if !inputs.may_bootstrap || !complete {
        return BootstrapStep::Wait(BootstrapWaitReason::MissingResponses(missing));
    }
    match blank.keys().next() {
        Some(first) if *first != inputs.member_id && inputs.phase < BootstrapWaitPhase::ProposerOverdue => {
            BootstrapStep::Wait(BootstrapWaitReason::AwaitingProposal(*first))
        }
        _ => BootstrapStep::Propose(blank),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Members 1, 2 and 3 with data directory ids 11, 22 and 33, as seen by member 1.
    struct Fixture {
        me: u64,
        listed: BTreeSet<u64>,
        may_bootstrap: bool,
        requires_all: bool,
        accepted: Option<BootstrapProposal>,
        probes: BTreeMap<u64, PeerProbeResult>,
        callers: BTreeMap<u64, u64>,
        phase: BootstrapWaitPhase,
        recognition_timed_out: bool,
    }

    fn cluster_of(count: u64) -> Fixture {
        let listed: BTreeSet<u64> = (1..=count).collect();
        let probe = (2..=count).map(|id| (id, PeerProbeResult::Unreachable(String::new()))).collect();
        Fixture {
            me: 1,
            listed,
            may_bootstrap: true,
            requires_all: false,
            accepted: None,
            probes: probe,
            callers: BTreeMap::new(),
            phase: BootstrapWaitPhase::GracePeriod,
            recognition_timed_out: false,
        }
    }

    fn proposal_of(incarnation: u64, by: u64, members: &[u64]) -> BootstrapProposal {
        BootstrapProposal { incarnation, by, folders: members.iter().map(|id| (*id, id * 11)).collect() }
    }

    fn blank(id: u64) -> BootstrapState {
        BootstrapState::Blank { folder: id * 11 }
    }

    fn bootstrapped(you: DataDirStatus) -> BootstrapState {
        BootstrapState::Founded { incarnation: 9, you, seat: Some(1) }
    }

    fn bound_to(proposal: &BootstrapProposal, begun: bool) -> BootstrapState {
        BootstrapState::Bound { charter: proposal.clone(), begun }
    }

    impl Fixture {
        fn with_response(mut self, id: u64, state: BootstrapState) -> Self {
            self.probes.insert(id, PeerProbeResult::Responded(state));
            self
        }

        fn with_probe(mut self, id: u64, probe: PeerProbeResult) -> Self {
            self.probes.insert(id, probe);
            self
        }

        fn called_by(mut self, caller: u64, target_id: u64) -> Self {
            self.callers.insert(caller, target_id);
            self
        }

        fn seen_by(mut self, me: u64) -> Self {
            self.probes.remove(&me);
            self.me = me;
            self
        }

        fn after(mut self, timeout: BootstrapWaitPhase) -> Self {
            self.phase = timeout;
            self
        }

        fn decision(&self) -> BootstrapStep {
            decide_next_step(&BootstrapInputs {
                member_id: self.me,
                data_dir_id: self.me * 11,
                initial_members: &self.listed,
                may_bootstrap: self.may_bootstrap,
                requires_all_members: self.requires_all,
                accepted_proposal: self.accepted.as_ref(),
                probes: &self.probes,
                unlisted_peers: &self.callers,
                phase: self.phase,
                membership_wait_timed_out: self.recognition_timed_out,
            })
        }
    }

    fn waits(members: &[u64]) -> BootstrapStep {
        BootstrapStep::Wait(BootstrapWaitReason::MissingResponses(members.iter().copied().collect()))
    }

    #[test]
    fn first_member_proposes_as_soon_as_all_respond() {
        let all = || cluster_of(3).with_response(2, blank(2)).with_response(3, blank(3));
        assert_eq!(all().decision(), BootstrapStep::Propose(proposal_of(0, 0, &[1, 2, 3]).folders));
        let second = all().with_response(1, blank(1)).seen_by(2);
        assert_eq!(second.decision(), BootstrapStep::Wait(BootstrapWaitReason::AwaitingProposal(1)));
        assert_eq!(
            second.after(BootstrapWaitPhase::ProposerOverdue).decision(),
            BootstrapStep::Propose(proposal_of(0, 0, &[1, 2, 3]).folders),
            "the first does not see them, so another one does it"
        );
    }

    #[test]
    fn majority_bootstraps_only_after_the_grace_period() {
        let two = || cluster_of(3).with_response(2, blank(2));
        assert_eq!(two().decision(), waits(&[3]));
        assert_eq!(
            two().after(BootstrapWaitPhase::GracePeriodExpired).decision(),
            BootstrapStep::Propose(proposal_of(0, 0, &[1, 2]).folders)
        );
        let third = |probe| two().with_probe(3, probe).after(BootstrapWaitPhase::ProposerOverdue).decision();
        assert_eq!(third(PeerProbeResult::Pending), waits(&[3]), "the probe is pending");
        assert_eq!(third(PeerProbeResult::TimedOut), waits(&[3]), "a slow peer may know of a cluster");
        assert_eq!(
            cluster_of(3).after(BootstrapWaitPhase::ProposerOverdue).decision(),
            waits(&[2, 3]),
            "one of three is not a majority"
        );
        let half = cluster_of(4).with_response(2, blank(2)).after(BootstrapWaitPhase::ProposerOverdue);
        assert_eq!(half.decision(), waits(&[3, 4]));
    }

    #[test]
    fn requires_all_waits_for_every_member() {
        let mut two = cluster_of(3).with_response(2, blank(2)).after(BootstrapWaitPhase::ProposerOverdue);
        two.requires_all = true;
        assert_eq!(two.decision(), waits(&[3]));
        std::assert_matches!(two.with_response(3, blank(3)).decision(), BootstrapStep::Propose(_));
    }

    #[test]
    fn single_member_bootstraps_unless_an_existing_peer_calls() {
        assert_eq!(cluster_of(1).decision(), BootstrapStep::Wait(BootstrapWaitReason::SingleNodeDelay));
        let over = || cluster_of(1).after(BootstrapWaitPhase::GracePeriodExpired);
        assert_eq!(over().decision(), BootstrapStep::Propose(proposal_of(0, 0, &[1]).folders));
        assert_eq!(
            cluster_of(1).called_by(7, 1).decision(),
            BootstrapStep::RefuseToStart(DataDirStatus::Other)
        );
        assert_eq!(over().called_by(7, 1).decision(), BootstrapStep::RefuseToStart(DataDirStatus::Other));
        assert_eq!(
            over().called_by(7, 8).decision(),
            BootstrapStep::RefuseToStart(DataDirStatus::Stranger),
            "added anew"
        );
        let mut bound = over();
        bound.accepted = Some(proposal_of(5, 1, &[1]));
        assert_eq!(bound.decision(), BootstrapStep::StartRaft(proposal_of(5, 1, &[1])));
    }

    #[test]
    fn call_from_an_existing_member_blocks_bootstrap() {
        let two = || cluster_of(3).with_response(2, blank(2)).after(BootstrapWaitPhase::ProposerOverdue);
        let waits = BootstrapStep::Wait(BootstrapWaitReason::UnlistedPeersConnected([7].into()));
        assert_eq!(two().called_by(7, 1).decision(), waits);
        let mut bound = two().with_response(2, bound_to(&proposal_of(5, 1, &[1, 2]), false));
        bound.accepted = Some(proposal_of(5, 1, &[1, 2]));
        assert_eq!(bound.called_by(7, 1).decision(), waits);
        let informed = two().with_response(3, bootstrapped(DataDirStatus::Unintroduced)).called_by(7, 1);
        assert_eq!(
            informed.decision(),
            BootstrapStep::JoinCluster(None),
            "a member of the existing cluster responded"
        );
    }

    #[test]
    fn peer_with_another_member_list_does_not_count() {
        let foreign = || PeerProbeResult::OtherCluster { cluster: 77, state: blank(2) };
        let two = cluster_of(3).with_probe(2, foreign()).after(BootstrapWaitPhase::ProposerOverdue);
        assert_eq!(two.decision(), waits(&[2, 3]));
        let enough = cluster_of(3)
            .with_probe(2, foreign())
            .with_response(3, blank(3))
            .after(BootstrapWaitPhase::ProposerOverdue);
        assert_eq!(enough.decision(), BootstrapStep::Propose(proposal_of(0, 0, &[1, 3]).folders));
    }

    #[test]
    fn peer_in_a_grown_or_restored_cluster_blocks_bootstrap() {
        let foreign = |you, seat| {
            let state = BootstrapState::Founded { incarnation: 9, you, seat };
            let probe = PeerProbeResult::OtherCluster { cluster: 77, state };
            cluster_of(3)
                .with_probe(2, probe)
                .with_response(3, blank(3))
                .after(BootstrapWaitPhase::ProposerOverdue)
        };
        let became = BootstrapStep::AdoptIdentity { cluster: 77, member: 8 };
        assert_eq!(foreign(DataDirStatus::Stranger, Some(8)).decision(), became);
        let same = BootstrapStep::AdoptIdentity { cluster: 77, member: 1 };
        assert_eq!(foreign(DataDirStatus::Other, Some(1)).decision(), same);
        assert_eq!(
            foreign(DataDirStatus::Other, None).decision(),
            BootstrapStep::RefuseToStart(DataDirStatus::Other)
        );
        assert_eq!(
            foreign(DataDirStatus::Removed, None).decision(),
            BootstrapStep::RefuseToStart(DataDirStatus::Removed)
        );
        let other = foreign(DataDirStatus::Stranger, None);
        assert_eq!(
            other.decision(),
            BootstrapStep::Wait(BootstrapWaitReason::MemberListMismatch([2].into()))
        );
        let mut bound = foreign(DataDirStatus::Stranger, None)
            .with_response(3, bound_to(&proposal_of(5, 1, &[1, 3]), false));
        bound.accepted = Some(proposal_of(5, 1, &[1, 3]));
        assert_eq!(
            bound.decision(),
            BootstrapStep::Wait(BootstrapWaitReason::MemberListMismatch([2].into()))
        );
        let own = foreign(DataDirStatus::Stranger, Some(8))
            .with_response(3, bootstrapped(DataDirStatus::Unintroduced));
        assert_eq!(own.decision(), BootstrapStep::JoinCluster(None), "its own cluster is there as well");
    }

    #[test]
    fn joining_member_never_bootstraps() {
        let mut all = cluster_of(3)
            .with_response(2, blank(2))
            .with_response(3, blank(3))
            .after(BootstrapWaitPhase::ProposerOverdue);
        all.may_bootstrap = false;
        assert_eq!(all.decision(), waits(&[]));
    }

    #[test]
    fn one_peer_in_an_existing_cluster_prevents_bootstrap() {
        let two = || cluster_of(3).with_response(2, blank(2)).after(BootstrapWaitPhase::ProposerOverdue);
        assert_eq!(
            two().with_response(3, bootstrapped(DataDirStatus::Unintroduced)).decision(),
            BootstrapStep::JoinCluster(None)
        );
        assert_eq!(
            two().with_response(3, bootstrapped(DataDirStatus::Same)).decision(),
            BootstrapStep::JoinCluster(None),
            "an earlier join was interrupted"
        );
        assert_eq!(
            two().with_response(3, bootstrapped(DataDirStatus::Other)).decision(),
            BootstrapStep::RefuseToStart(DataDirStatus::Other)
        );
        let mut unknown = two().with_response(3, bootstrapped(DataDirStatus::Stranger));
        assert_eq!(
            unknown.decision(),
            BootstrapStep::Wait(BootstrapWaitReason::NotInMemberList),
            "it may lag behind"
        );
        unknown.recognition_timed_out = true;
        assert_eq!(unknown.decision(), BootstrapStep::RefuseToStart(DataDirStatus::Stranger));
    }

    #[test]
    fn one_report_of_another_data_directory_causes_refusal() {
        let both = cluster_of(3)
            .with_response(2, bootstrapped(DataDirStatus::Unintroduced))
            .with_response(3, bootstrapped(DataDirStatus::Other));
        assert_eq!(both.decision(), BootstrapStep::RefuseToStart(DataDirStatus::Other));
        let mut bound = cluster_of(3)
            .with_response(2, bootstrapped(DataDirStatus::Other))
            .with_response(3, bootstrapped(DataDirStatus::Unintroduced));
        bound.accepted = Some(proposal_of(5, 1, &[1, 2, 3]));
        assert_eq!(bound.decision(), BootstrapStep::RefuseToStart(DataDirStatus::Other));
    }

    #[test]
    fn member_added_again_adopts_its_new_id() {
        assert_eq!(
            cluster_of(3).with_response(2, bootstrapped(DataDirStatus::Removed)).decision(),
            BootstrapStep::RefuseToStart(DataDirStatus::Removed)
        );
        assert_eq!(
            cluster_of(3).with_response(2, added_again()).decision(),
            BootstrapStep::JoinCluster(Some(8))
        );
    }

    /// Probe response for member 1 after it was removed and re-added as member 8.
    fn added_again() -> BootstrapState {
        BootstrapState::Founded { incarnation: 9, you: DataDirStatus::Removed, seat: Some(8) }
    }

    #[test]
    fn lagging_peers_do_not_override_newer_information() {
        let before = || cluster_of(3).with_response(2, bootstrapped(DataDirStatus::Other));
        assert_eq!(
            before().with_response(3, added_again()).decision(),
            BootstrapStep::JoinCluster(Some(8)),
            "removed since"
        );
        assert_eq!(
            before().with_probe(3, PeerProbeResult::Pending).decision(),
            waits(&[3]),
            "the pending peer may have newer information"
        );
        let between = BootstrapState::Founded { incarnation: 9, you: DataDirStatus::Removed, seat: None };
        let removed = || cluster_of(3).with_response(2, between.clone());
        assert_eq!(
            removed().with_response(3, added_again()).decision(),
            BootstrapStep::JoinCluster(Some(8)),
            "added since"
        );
        assert_eq!(removed().with_probe(3, PeerProbeResult::Pending).decision(), waits(&[3]));
        // A lagging peer does not know the new id and still lists the old member at these URLs.
        let old = BootstrapState::Founded { incarnation: 9, you: DataDirStatus::Stranger, seat: Some(1) };
        let mut new = cluster_of(3).with_response(2, old);
        new.me = 8;
        assert_eq!(new.decision(), BootstrapStep::Wait(BootstrapWaitReason::NotInMemberList));
        assert_eq!(
            new.with_response(3, bootstrapped(DataDirStatus::Unintroduced)).decision(),
            BootstrapStep::JoinCluster(None)
        );
    }

    #[test]
    fn raft_starts_once_a_majority_accepts_the_proposal() {
        let proposed = proposal_of(5, 1, &[1, 2, 3]);
        let second = || {
            cluster_of(3).with_response(3, blank(3)).with_response(1, bound_to(&proposed, false)).seen_by(2)
        };
        assert_eq!(second().decision(), BootstrapStep::Accept(proposed.clone()));
        let mut third = cluster_of(3).with_response(1, blank(1)).with_response(2, blank(2)).seen_by(3);
        third.accepted = Some(proposed.clone());
        assert_eq!(
            third.decision(),
            BootstrapStep::Wait(BootstrapWaitReason::AwaitingAcceptance([1, 2].into()))
        );
        assert_eq!(
            third.with_response(1, bound_to(&proposed, false)).decision(),
            BootstrapStep::StartRaft(proposed)
        );
    }

    #[test]
    fn member_outside_the_proposal_waits_for_bootstrap() {
        let others = proposal_of(5, 1, &[1, 2]);
        let third = || {
            cluster_of(3)
                .with_response(1, bound_to(&others, true))
                .with_response(2, bound_to(&others, false))
                .seen_by(3)
        };
        assert_eq!(
            third().after(BootstrapWaitPhase::ProposerOverdue).decision(),
            BootstrapStep::Wait(BootstrapWaitReason::OtherBootstrap([1, 2].into()))
        );
        assert_eq!(
            third().with_response(1, bootstrapped(DataDirStatus::Unintroduced)).decision(),
            BootstrapStep::JoinCluster(None)
        );
    }

    #[test]
    fn data_directory_lost_during_bootstrap_is_detected() {
        let mut with_another = proposal_of(5, 1, &[1, 2, 3]);
        with_another.folders.insert(2, 99);
        let second = |begun| {
            cluster_of(3)
                .with_response(1, bound_to(&with_another, begun))
                .with_response(3, blank(3))
                .seen_by(2)
        };
        assert_eq!(second(true).decision(), BootstrapStep::RefuseToStart(DataDirStatus::Other));
        let all = BootstrapWaitReason::OtherBootstrap([1, 2, 3].into());
        assert_eq!(second(false).decision(), BootstrapStep::Wait(all), "nobody has counted its vote");
        let mut first =
            cluster_of(3).with_response(2, blank(2)).with_response(3, BootstrapState::Blank { folder: 34 });
        first.accepted = Some(with_another);
        assert_eq!(
            first.decision(),
            BootstrapStep::DropProposal,
            "two of the three proposed data directories are gone"
        );
    }

    #[test]
    fn proposal_is_dropped_if_its_members_do_not_return() {
        // Member 1 proposed with member 2 and then lost its data; member 3 started late.
        let proposed = proposal_of(5, 1, &[1, 2]);
        let second = |first: PeerProbeResult| {
            let mut second = cluster_of(3).with_response(3, blank(3)).with_probe(1, first).seen_by(2);
            second.accepted = Some(proposed.clone());
            second
        };
        assert_eq!(
            second(PeerProbeResult::Responded(BootstrapState::Blank { folder: 99 })).decision(),
            BootstrapStep::DropProposal
        );
        let gone = second(PeerProbeResult::Unreachable(String::new()));
        assert_eq!(gone.decision(), BootstrapStep::Wait(BootstrapWaitReason::AwaitingAcceptance([1].into())));
        assert_eq!(gone.after(BootstrapWaitPhase::ProposerOverdue).decision(), BootstrapStep::DropProposal);
        let stalled = second(PeerProbeResult::TimedOut).after(BootstrapWaitPhase::ProposerOverdue);
        assert_eq!(
            stalled.decision(),
            BootstrapStep::Wait(BootstrapWaitReason::AwaitingAcceptance([1].into())),
            "a slow peer still exists"
        );
    }

    #[test]
    fn competing_proposal_yields_if_it_cannot_win() {
        let (one, two) = (proposal_of(5, 1, &[1, 2, 3]), proposal_of(6, 2, &[1, 2, 3]));
        let mut second = cluster_of(3).with_response(1, bound_to(&one, false)).seen_by(2);
        second.accepted = Some(two.clone());
        let waits = |missing: &[u64]| {
            BootstrapStep::Wait(BootstrapWaitReason::AwaitingAcceptance(missing.iter().copied().collect()))
        };
        assert_eq!(second.decision(), waits(&[1, 3]), "the third may accept it yet");
        assert_eq!(
            second.after(BootstrapWaitPhase::GracePeriodExpired).decision(),
            BootstrapStep::Accept(one.clone())
        );
        let mut first =
            cluster_of(3).with_response(2, bound_to(&two, false)).after(BootstrapWaitPhase::ProposerOverdue);
        first.accepted = Some(one.clone());
        assert_eq!(first.decision(), waits(&[2, 3]), "the first waits for the second to give way");
        let mut even = cluster_of(4)
            .with_response(2, bound_to(&one, false))
            .with_response(3, bound_to(&two, false))
            .with_response(4, bound_to(&two, false));
        even.accepted = Some(one);
        assert_eq!(even.decision(), BootstrapStep::DropProposal, "two of four can never be three");
    }
}
