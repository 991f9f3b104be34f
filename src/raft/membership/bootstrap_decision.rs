//! Decides from probe results whether a node with an empty data directory bootstraps a cluster, joins one or must not
//! start. Does no I/O.
//!
//! Initial members first agree on a [`BootstrapProposal`]. The member with the smallest id proposes, the others accept,
//! and each starts Raft once it sees that a majority has accepted. The proposal lists every participant's data directory
//! id, so a member that lost its data is detected even before the log records the ids.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct BootstrapProposal {
    /// Random, nonzero id that distinguishes this bootstrap of the cluster from any other.
    pub incarnation: u64,
    /// Id of the proposing member.
    pub by: u64,
    /// Data directory id of each participating member.
    pub folders: BTreeMap<u64, u64>,
}
crate::format::extendable!(BootstrapProposal);

/// A node's response to a bootstrap probe.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub enum BootstrapState {
    /// The node has an empty data directory and waits to bootstrap or join.
    Blank {
        /// Data directory id.
        folder: u64,
    },
    /// The node has accepted a proposal but has not seen the bootstrap complete.
    Bound {
        charter: BootstrapProposal,
        /// Whether the node has started Raft.
        begun: bool,
    },
    /// The node belongs to a bootstrapped cluster.
    Founded {
        /// Random id chosen when the cluster was bootstrapped.
        incarnation: u64,
        /// Status of the probing node in this cluster.
        you: DataDirStatus,
        /// Id of the member registered at the probing node's peer URLs.
        seat: Option<u64>,
    },
}
crate::format::extendable!(BootstrapState);

/// Result of checking a joining node's member id and data directory id against the member list.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DataDirStatus {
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
pub enum PeerProbe {
    Pending,
    Unreachable(String),
    /// The peer accepts connections but gives no valid response.
    TimedOut,
    /// The peer has a different initial member list or belongs to another cluster.
    OtherCluster {
        cluster: u64,
        word: BootstrapState,
    },
    /// The peer's cluster requires a newer version. Holds the error message.
    NewerVersion(String),
    Responded(BootstrapState),
}

/// How long a majority of new members has waited for the rest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum WaitPhase {
    GracePeriod,
    /// The bootstrap may proceed without unreachable members.
    Expired,
    /// The expected proposer has not acted, so any member may propose.
    ProposerOverdue,
}

#[derive(Clone, Debug)]
pub struct BootstrapInputs<'a> {
    /// This node's member id.
    pub member_id: u64,
    pub data_dir_id: u64,
    /// All initial members, including this node.
    pub initial_members: &'a BTreeSet<u64>,
    pub may_bootstrap: bool,
    /// Whether a bootstrap requires all initial members instead of a majority.
    pub requires_all: bool,
    pub accepted: Option<&'a BootstrapProposal>,
    pub probes: &'a BTreeMap<u64, PeerProbe>,
    /// Members outside the initial member list that recently connected to this node. Maps each one's id to the member id
    /// that it tried to reach.
    pub callers: &'a BTreeMap<u64, u64>,
    pub phase: WaitPhase,
    /// Whether an existing cluster has reported this node as unknown for too long to blame replication lag.
    pub recognition_timed_out: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BootstrapStep {
    /// Join the existing cluster, under the given member id if there is one.
    BindDataDir(Option<u64>),
    /// Take these ids from an existing cluster that lists this node's URLs, and probe again. The cluster id can differ
    /// from the one derived from the initial member list if the cluster has grown or was restored from a backup.
    AdoptIdentity {
        cluster: u64,
        member: u64,
    },
    /// The node must not start.
    Refuse(DataDirStatus),
    /// Start Raft, because a majority has accepted this bootstrap proposal.
    StartRaft(BootstrapProposal),
    /// Accept this proposal, replacing any earlier one.
    Accept(BootstrapProposal),
    /// Withdraw from the accepted proposal, which cannot reach a majority.
    DropProposal,
    /// Propose a bootstrap with these members and data directory ids.
    Propose(BTreeMap<u64, u64>),
    Wait(BootstrapWait),
}

/// Reason why a node cannot bootstrap or join yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BootstrapWait {
    /// These members have not responded.
    Responses(BTreeSet<u64>),
    /// This member is expected to propose.
    Proposal(u64),
    /// The proposal lacks a majority; these members have not accepted it.
    Acceptance(BTreeSet<u64>),
    /// These members are bootstrapping without this node, which joins afterwards.
    OtherBootstrap(BTreeSet<u64>),
    /// The existing cluster does not list this node yet.
    Recognition,
    /// These members belong to a different cluster that does not list this node.
    MemberListMismatch(BTreeSet<u64>),
    /// Before bootstrapping alone, the node listens for members of an existing cluster.
    Callers,
    /// These members are outside the initial member list but have connected, so the cluster already exists. The node
    /// waits for an initial member to respond.
    InitialMembers(BTreeSet<u64>),
}

pub fn decide(inputs: &BootstrapInputs<'_>) -> BootstrapStep {
    decide_existing_cluster(inputs)
        .or_else(|| decide_other_cluster(inputs))
        .or_else(|| decide_unlisted_callers(inputs))
        .unwrap_or_else(|| match inputs.accepted {
            Some(proposal) => decide_with_proposal(inputs, proposal),
            None => decide_without_proposal(inputs),
        })
}

pub fn majority(count: usize) -> usize {
    count / 2 + 1
}

impl<'a> BootstrapInputs<'a> {
    fn peer_states(&self) -> impl Iterator<Item = (u64, &'a BootstrapState)> {
        self.probes.iter().filter_map(|(id, probe)| match probe {
            PeerProbe::Responded(state) => Some((*id, state)),
            _ => None,
        })
    }

    /// Returns `decision` if every peer has been probed, and `Wait` otherwise.
    fn after_all_probes(&self, decision: BootstrapStep) -> BootstrapStep {
        let pending = self.probes.iter().filter(|(_, probe)| **probe == PeerProbe::Pending);
        let pending: BTreeSet<u64> = pending.map(|(id, _)| *id).collect();
        if pending.is_empty() { decision } else { BootstrapStep::Wait(BootstrapWait::Responses(pending)) }
    }

    /// Returns the peers' bootstrap proposals that include this node's data directory, keyed by proposer. Skips the
    /// proposal whose id is `own_bootstrap_id`.
    fn other_proposals(&self, own_bootstrap_id: u64) -> BTreeMap<u64, &'a BootstrapProposal> {
        let proposals = self.peer_states().filter_map(|(_, state)| match state {
            BootstrapState::Bound { charter: proposal, .. } => Some(proposal),
            _ => None,
        });
        proposals
            .filter(|c| {
                c.incarnation != own_bootstrap_id && c.folders.get(&self.member_id) == Some(&self.data_dir_id)
            })
            .map(|c| (c.by, c))
            .collect()
    }
}

/// Decides the next step if a peer already belongs to a running cluster.
///
/// Peers may lag and so disagree about this node. Its status only moves forward: unknown, data directory registered,
/// removed, re-added. The report that is furthest along wins.
fn decide_existing_cluster(inputs: &BootstrapInputs<'_>) -> Option<BootstrapStep> {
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
    let refuse = |known| inputs.after_all_probes(BootstrapStep::Refuse(known));
    let decision = if reported(DataDirStatus::Removed) {
        let seat = seat(DataDirStatus::Removed);
        seat.map_or_else(|| refuse(DataDirStatus::Removed), |seat| BootstrapStep::BindDataDir(Some(seat)))
    } else if reported(DataDirStatus::Other) {
        refuse(DataDirStatus::Other)
    } else if reported(DataDirStatus::Same) || reported(DataDirStatus::Unintroduced) {
        BootstrapStep::BindDataDir(None)
    } else if !reported(DataDirStatus::Stranger) {
        return None;
    } else if inputs.recognition_timed_out {
        let seat = seat(DataDirStatus::Stranger);
        seat.map_or_else(|| refuse(DataDirStatus::Stranger), |seat| BootstrapStep::BindDataDir(Some(seat)))
    } else {
        BootstrapStep::Wait(BootstrapWait::Recognition)
    };
    Some(decision)
}

/// Handles the case that a listed peer belongs to a cluster with different initial members.
fn decide_other_cluster(inputs: &BootstrapInputs<'_>) -> Option<BootstrapStep> {
    let reports = || {
        inputs.probes.iter().filter_map(|(id, probe)| match probe {
            PeerProbe::OtherCluster { cluster, word: BootstrapState::Founded { you, seat, .. } } => {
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
            return Some(inputs.after_all_probes(BootstrapStep::Refuse(status)));
        }
    }
    Some(BootstrapStep::Wait(BootstrapWait::MemberListMismatch(reports().map(|(id, ..)| id).collect())))
}

/// Decides the next step if members outside the initial member list have connected. The cluster then already exists, but
/// those members cannot be probed because their addresses are unknown.
///
/// If this node is the only initial member, it must have run before, so it refuses to start. Otherwise this may be its
/// first start, so it waits.
fn decide_unlisted_callers(inputs: &BootstrapInputs<'_>) -> Option<BootstrapStep> {
    if !inputs.may_bootstrap || inputs.callers.is_empty() {
        return None;
    }
    if inputs.initial_members.len() > 1 {
        return Some(BootstrapStep::Wait(BootstrapWait::InitialMembers(
            inputs.callers.keys().copied().collect(),
        )));
    }
    let status = inputs.callers.values().any(|target_id| *target_id == inputs.member_id);
    Some(BootstrapStep::Refuse(if status { DataDirStatus::Other } else { DataDirStatus::Stranger }))
}

fn decide_with_proposal(inputs: &BootstrapInputs<'_>, own_proposal: &BootstrapProposal) -> BootstrapStep {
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
        (inputs.initial_members.len() - declined_count, inputs.other_proposals(own_proposal.incarnation));
    let stalled = missing.iter().any(|id| inputs.probes.get(id) == Some(&PeerProbe::TimedOut));
    match offers.first_key_value() {
        Some((by, offer))
            if *by < own_proposal.by && inputs.phase > WaitPhase::GracePeriod && possible_count < needed =>
        {
            BootstrapStep::Accept((*offer).clone())
        }
        _ if left < needed => BootstrapStep::DropProposal,
        // The other participants are gone. Withdrawing is safe: this node has not started Raft, so it has not voted.
        _ if inputs.phase == WaitPhase::ProposerOverdue && blank >= needed && !stalled => {
            BootstrapStep::DropProposal
        }
        _ => BootstrapStep::Wait(BootstrapWait::Acceptance(missing)),
    }
}

fn decide_without_proposal(inputs: &BootstrapInputs<'_>) -> BootstrapStep {
    if let Some((_, offer)) = inputs.other_proposals(0).first_key_value() {
        return BootstrapStep::Accept((*offer).clone());
    }
    let mut blank = BTreeMap::from([(inputs.member_id, inputs.data_dir_id)]);
    for (id, state) in inputs.peer_states() {
        match state {
            BootstrapState::Blank { folder: data_dir_id } => drop(blank.insert(id, *data_dir_id)),
            BootstrapState::Bound { charter: proposal, begun } => {
                let other = proposal
                    .folders
                    .get(&inputs.member_id)
                    .is_some_and(|data_dir_id| *data_dir_id != inputs.data_dir_id);
                // A peer that has started Raft may have counted this member's vote.
                let lost = other && *begun;
                let founders = || proposal.folders.keys().copied().collect();
                return match lost {
                    true => BootstrapStep::Refuse(DataDirStatus::Other),
                    false => BootstrapStep::Wait(BootstrapWait::OtherBootstrap(founders())),
                };
            }
            BootstrapState::Founded { .. } => {}
        }
    }
    blank.retain(|id, _| inputs.initial_members.contains(id));
    let missing: BTreeSet<u64> =
        inputs.initial_members.iter().copied().filter(|id| !blank.contains_key(id)).collect();
    // A peer that accepts connections is alive and may know of an existing cluster, so wait for it.
    let all_probed =
        !inputs.probes.values().any(|probe| matches!(probe, PeerProbe::Pending | PeerProbe::TimedOut));
    let enough = blank.len() >= majority(inputs.initial_members.len()) && !inputs.requires_all;
    let grace_expired = inputs.phase > WaitPhase::GracePeriod;
    if inputs.may_bootstrap && inputs.initial_members.len() == 1 && !grace_expired {
        return BootstrapStep::Wait(BootstrapWait::Callers);
    }
    let complete = missing.is_empty() || enough && all_probed && grace_expired;
    if !inputs.may_bootstrap || !complete {
        return BootstrapStep::Wait(BootstrapWait::Responses(missing));
    }
    match blank.keys().next() {
        Some(first) if *first != inputs.member_id && inputs.phase < WaitPhase::ProposerOverdue => {
            BootstrapStep::Wait(BootstrapWait::Proposal(*first))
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
        founds: bool,
        with_all: bool,
        bound: Option<BootstrapProposal>,
        heard: BTreeMap<u64, PeerProbe>,
        callers: BTreeMap<u64, u64>,
        patience: WaitPhase,
        unknown_for_long: bool,
    }

    fn of(count: u64) -> Fixture {
        let listed: BTreeSet<u64> = (1..=count).collect();
        let probe = (2..=count).map(|id| (id, PeerProbe::Unreachable(String::new()))).collect();
        Fixture {
            me: 1,
            listed,
            founds: true,
            with_all: false,
            bound: None,
            heard: probe,
            callers: BTreeMap::new(),
            patience: WaitPhase::GracePeriod,
            unknown_for_long: false,
        }
    }

    fn charter(incarnation: u64, by: u64, members: &[u64]) -> BootstrapProposal {
        BootstrapProposal { incarnation, by, folders: members.iter().map(|id| (*id, id * 11)).collect() }
    }

    fn blank(id: u64) -> BootstrapState {
        BootstrapState::Blank { folder: id * 11 }
    }

    fn founded(you: DataDirStatus) -> BootstrapState {
        BootstrapState::Founded { incarnation: 9, you, seat: Some(1) }
    }

    fn bound_to(proposal: &BootstrapProposal, begun: bool) -> BootstrapState {
        BootstrapState::Bound { charter: proposal.clone(), begun }
    }

    impl Fixture {
        fn says(mut self, id: u64, state: BootstrapState) -> Self {
            self.heard.insert(id, PeerProbe::Responded(state));
            self
        }

        fn hears(mut self, id: u64, probe: PeerProbe) -> Self {
            self.heard.insert(id, probe);
            self
        }

        fn called_by(mut self, caller: u64, target_id: u64) -> Self {
            self.callers.insert(caller, target_id);
            self
        }

        fn seen_by(mut self, me: u64) -> Self {
            self.heard.remove(&me);
            self.me = me;
            self
        }

        fn after(mut self, timeout: WaitPhase) -> Self {
            self.patience = timeout;
            self
        }

        fn decides(&self) -> BootstrapStep {
            decide(&BootstrapInputs {
                member_id: self.me,
                data_dir_id: self.me * 11,
                initial_members: &self.listed,
                may_bootstrap: self.founds,
                requires_all: self.with_all,
                accepted: self.bound.as_ref(),
                probes: &self.heard,
                callers: &self.callers,
                phase: self.patience,
                recognition_timed_out: self.unknown_for_long,
            })
        }
    }

    fn waits(members: &[u64]) -> BootstrapStep {
        BootstrapStep::Wait(BootstrapWait::Responses(members.iter().copied().collect()))
    }

    #[test]
    fn all_together_they_found_at_once_and_the_first_of_them_draws_the_charter_up() {
        let all = || of(3).says(2, blank(2)).says(3, blank(3));
        assert_eq!(all().decides(), BootstrapStep::Propose(charter(0, 0, &[1, 2, 3]).folders));
        let second = all().says(1, blank(1)).seen_by(2);
        assert_eq!(second.decides(), BootstrapStep::Wait(BootstrapWait::Proposal(1)));
        assert_eq!(
            second.after(WaitPhase::ProposerOverdue).decides(),
            BootstrapStep::Propose(charter(0, 0, &[1, 2, 3]).folders),
            "the first does not see them, so another one does it"
        );
    }

    #[test]
    fn a_majority_founds_without_those_that_do_not_come_but_not_before_they_had_time() {
        let two = || of(3).says(2, blank(2));
        assert_eq!(two().decides(), waits(&[3]));
        assert_eq!(
            two().after(WaitPhase::Expired).decides(),
            BootstrapStep::Propose(charter(0, 0, &[1, 2]).folders)
        );
        let third = |probe| two().hears(3, probe).after(WaitPhase::ProposerOverdue).decides();
        assert_eq!(third(PeerProbe::Pending), waits(&[3]), "not even asked");
        assert_eq!(third(PeerProbe::TimedOut), waits(&[3]), "it is there, and may know better");
        assert_eq!(of(3).after(WaitPhase::ProposerOverdue).decides(), waits(&[2, 3]), "one of three is none");
        let half = of(4).says(2, blank(2)).after(WaitPhase::ProposerOverdue);
        assert_eq!(half.decides(), waits(&[3, 4]));
    }

    #[test]
    fn with_all_nobody_is_left_out_however_long_it_takes() {
        let mut two = of(3).says(2, blank(2)).after(WaitPhase::ProposerOverdue);
        two.with_all = true;
        assert_eq!(two.decides(), waits(&[3]));
        assert!(matches!(two.says(3, blank(3)).decides(), BootstrapStep::Propose(_)));
    }

    #[test]
    fn one_alone_founds_unless_somebody_calls_who_knows_it() {
        assert_eq!(of(1).decides(), BootstrapStep::Wait(BootstrapWait::Callers));
        let over = || of(1).after(WaitPhase::Expired);
        assert_eq!(over().decides(), BootstrapStep::Propose(charter(0, 0, &[1]).folders));
        assert_eq!(of(1).called_by(7, 1).decides(), BootstrapStep::Refuse(DataDirStatus::Other));
        assert_eq!(over().called_by(7, 1).decides(), BootstrapStep::Refuse(DataDirStatus::Other));
        assert_eq!(
            over().called_by(7, 8).decides(),
            BootstrapStep::Refuse(DataDirStatus::Stranger),
            "added anew"
        );
        let mut bound = over();
        bound.bound = Some(charter(5, 1, &[1]));
        assert_eq!(bound.decides(), BootstrapStep::StartRaft(charter(5, 1, &[1])));
    }

    #[test]
    fn several_do_not_found_a_cluster_anew_that_members_who_joined_it_live_in() {
        let two = || of(3).says(2, blank(2)).after(WaitPhase::ProposerOverdue);
        let waits = BootstrapStep::Wait(BootstrapWait::InitialMembers([7].into()));
        assert_eq!(two().called_by(7, 1).decides(), waits);
        let mut bound = two().says(2, bound_to(&charter(5, 1, &[1, 2]), false));
        bound.bound = Some(charter(5, 1, &[1, 2]));
        assert_eq!(bound.called_by(7, 1).decides(), waits);
        let told = two().says(3, founded(DataDirStatus::Unintroduced)).called_by(7, 1);
        assert_eq!(told.decides(), BootstrapStep::BindDataDir(None), "one that knows has answered");
    }

    #[test]
    fn whoever_was_told_of_other_members_does_not_count() {
        let foreign = || PeerProbe::OtherCluster { cluster: 77, word: blank(2) };
        let two = of(3).hears(2, foreign()).after(WaitPhase::ProposerOverdue);
        assert_eq!(two.decides(), waits(&[2, 3]));
        let enough = of(3).hears(2, foreign()).says(3, blank(3)).after(WaitPhase::ProposerOverdue);
        assert_eq!(enough.decides(), BootstrapStep::Propose(charter(0, 0, &[1, 3]).folders));
    }

    #[test]
    fn nothing_is_founded_beside_a_cluster_that_has_grown_or_comes_from_a_backup() {
        let foreign = |you, seat| {
            let state = BootstrapState::Founded { incarnation: 9, you, seat };
            let probe = PeerProbe::OtherCluster { cluster: 77, word: state };
            of(3).hears(2, probe).says(3, blank(3)).after(WaitPhase::ProposerOverdue)
        };
        let became = BootstrapStep::AdoptIdentity { cluster: 77, member: 8 };
        assert_eq!(foreign(DataDirStatus::Stranger, Some(8)).decides(), became);
        let same = BootstrapStep::AdoptIdentity { cluster: 77, member: 1 };
        assert_eq!(foreign(DataDirStatus::Other, Some(1)).decides(), same);
        assert_eq!(
            foreign(DataDirStatus::Other, None).decides(),
            BootstrapStep::Refuse(DataDirStatus::Other)
        );
        assert_eq!(
            foreign(DataDirStatus::Removed, None).decides(),
            BootstrapStep::Refuse(DataDirStatus::Removed)
        );
        let other = foreign(DataDirStatus::Stranger, None);
        assert_eq!(other.decides(), BootstrapStep::Wait(BootstrapWait::MemberListMismatch([2].into())));
        let mut bound =
            foreign(DataDirStatus::Stranger, None).says(3, bound_to(&charter(5, 1, &[1, 3]), false));
        bound.bound = Some(charter(5, 1, &[1, 3]));
        assert_eq!(bound.decides(), BootstrapStep::Wait(BootstrapWait::MemberListMismatch([2].into())));
        let own = foreign(DataDirStatus::Stranger, Some(8)).says(3, founded(DataDirStatus::Unintroduced));
        assert_eq!(own.decides(), BootstrapStep::BindDataDir(None), "its own cluster is there as well");
    }

    #[test]
    fn one_that_only_looks_for_a_cluster_never_founds_one() {
        let mut all = of(3).says(2, blank(2)).says(3, blank(3)).after(WaitPhase::ProposerOverdue);
        all.founds = false;
        assert_eq!(all.decides(), waits(&[]));
    }

    #[test]
    fn one_voice_that_knows_of_a_founded_cluster_is_enough() {
        let two = || of(3).says(2, blank(2)).after(WaitPhase::ProposerOverdue);
        assert_eq!(
            two().says(3, founded(DataDirStatus::Unintroduced)).decides(),
            BootstrapStep::BindDataDir(None)
        );
        assert_eq!(
            two().says(3, founded(DataDirStatus::Same)).decides(),
            BootstrapStep::BindDataDir(None),
            "it broke off before"
        );
        assert_eq!(
            two().says(3, founded(DataDirStatus::Other)).decides(),
            BootstrapStep::Refuse(DataDirStatus::Other)
        );
        let mut unknown = two().says(3, founded(DataDirStatus::Stranger));
        assert_eq!(unknown.decides(), BootstrapStep::Wait(BootstrapWait::Recognition), "it may lag behind");
        unknown.unknown_for_long = true;
        assert_eq!(unknown.decides(), BootstrapStep::Refuse(DataDirStatus::Stranger));
    }

    #[test]
    fn a_lost_folder_is_refused_by_the_one_who_knows_even_if_others_know_less() {
        let both = of(3).says(2, founded(DataDirStatus::Unintroduced)).says(3, founded(DataDirStatus::Other));
        assert_eq!(both.decides(), BootstrapStep::Refuse(DataDirStatus::Other));
        let mut bound =
            of(3).says(2, founded(DataDirStatus::Other)).says(3, founded(DataDirStatus::Unintroduced));
        bound.bound = Some(charter(5, 1, &[1, 2, 3]));
        assert_eq!(bound.decides(), BootstrapStep::Refuse(DataDirStatus::Other));
    }

    #[test]
    fn a_member_that_was_removed_may_be_added_anew_and_then_is_another() {
        assert_eq!(
            of(3).says(2, founded(DataDirStatus::Removed)).decides(),
            BootstrapStep::Refuse(DataDirStatus::Removed)
        );
        assert_eq!(of(3).says(2, anew()).decides(), BootstrapStep::BindDataDir(Some(8)));
    }

    /// Probe response for member 1 after it was removed and re-added as member 8.
    fn anew() -> BootstrapState {
        BootstrapState::Founded { incarnation: 9, you: DataDirStatus::Removed, seat: Some(8) }
    }

    #[test]
    fn members_that_lag_behind_do_not_decide_what_others_know_better() {
        let before = || of(3).says(2, founded(DataDirStatus::Other));
        assert_eq!(before().says(3, anew()).decides(), BootstrapStep::BindDataDir(Some(8)), "removed since");
        assert_eq!(before().hears(3, PeerProbe::Pending).decides(), waits(&[3]), "it may know better");
        let between = BootstrapState::Founded { incarnation: 9, you: DataDirStatus::Removed, seat: None };
        let removed = || of(3).says(2, between.clone());
        assert_eq!(removed().says(3, anew()).decides(), BootstrapStep::BindDataDir(Some(8)), "added since");
        assert_eq!(removed().hears(3, PeerProbe::Pending).decides(), waits(&[3]));
        // A lagging peer does not know the new id and still lists the old member at these URLs.
        let old = BootstrapState::Founded { incarnation: 9, you: DataDirStatus::Stranger, seat: Some(1) };
        let mut new = of(3).says(2, old);
        new.me = 8;
        assert_eq!(new.decides(), BootstrapStep::Wait(BootstrapWait::Recognition));
        assert_eq!(
            new.says(3, founded(DataDirStatus::Unintroduced)).decides(),
            BootstrapStep::BindDataDir(None)
        );
    }

    #[test]
    fn a_charter_is_accepted_and_begun_once_a_majority_has() {
        let drawn = charter(5, 1, &[1, 2, 3]);
        let second = || of(3).says(3, blank(3)).says(1, bound_to(&drawn, false)).seen_by(2);
        assert_eq!(second().decides(), BootstrapStep::Accept(drawn.clone()));
        let mut third = of(3).says(1, blank(1)).says(2, blank(2)).seen_by(3);
        third.bound = Some(drawn.clone());
        assert_eq!(third.decides(), BootstrapStep::Wait(BootstrapWait::Acceptance([1, 2].into())));
        assert_eq!(third.says(1, bound_to(&drawn, false)).decides(), BootstrapStep::StartRaft(drawn));
    }

    #[test]
    fn one_that_a_charter_does_not_name_waits_until_the_others_have_founded() {
        let others = charter(5, 1, &[1, 2]);
        let third = || of(3).says(1, bound_to(&others, true)).says(2, bound_to(&others, false)).seen_by(3);
        assert_eq!(
            third().after(WaitPhase::ProposerOverdue).decides(),
            BootstrapStep::Wait(BootstrapWait::OtherBootstrap([1, 2].into()))
        );
        assert_eq!(
            third().says(1, founded(DataDirStatus::Unintroduced)).decides(),
            BootstrapStep::BindDataDir(None)
        );
    }

    #[test]
    fn a_folder_that_is_lost_while_the_cluster_is_founded_is_noticed() {
        let mut with_another = charter(5, 1, &[1, 2, 3]);
        with_another.folders.insert(2, 99);
        let second = |begun| of(3).says(1, bound_to(&with_another, begun)).says(3, blank(3)).seen_by(2);
        assert_eq!(second(true).decides(), BootstrapStep::Refuse(DataDirStatus::Other));
        let all = BootstrapWait::OtherBootstrap([1, 2, 3].into());
        assert_eq!(second(false).decides(), BootstrapStep::Wait(all), "nobody has counted its vote");
        let mut first = of(3).says(2, blank(2)).says(3, BootstrapState::Blank { folder: 34 });
        first.bound = Some(with_another);
        assert_eq!(
            first.decides(),
            BootstrapStep::DropProposal,
            "two of three are gone that it was drawn up with"
        );
    }

    #[test]
    fn a_charter_is_given_up_when_those_it_was_drawn_up_with_do_not_come_back() {
        // Member 1 proposed with member 2 and then lost its data; member 3 started late.
        let drawn = charter(5, 1, &[1, 2]);
        let second = |first: PeerProbe| {
            let mut second = of(3).says(3, blank(3)).hears(1, first).seen_by(2);
            second.bound = Some(drawn.clone());
            second
        };
        assert_eq!(
            second(PeerProbe::Responded(BootstrapState::Blank { folder: 99 })).decides(),
            BootstrapStep::DropProposal
        );
        let gone = second(PeerProbe::Unreachable(String::new()));
        assert_eq!(gone.decides(), BootstrapStep::Wait(BootstrapWait::Acceptance([1].into())));
        assert_eq!(gone.after(WaitPhase::ProposerOverdue).decides(), BootstrapStep::DropProposal);
        let stalled = second(PeerProbe::TimedOut).after(WaitPhase::ProposerOverdue);
        assert_eq!(
            stalled.decides(),
            BootstrapStep::Wait(BootstrapWait::Acceptance([1].into())),
            "it is there"
        );
    }

    #[test]
    fn of_two_charters_the_one_gives_way_that_cannot_win() {
        let (one, two) = (charter(5, 1, &[1, 2, 3]), charter(6, 2, &[1, 2, 3]));
        let mut second = of(3).says(1, bound_to(&one, false)).seen_by(2);
        second.bound = Some(two.clone());
        let waits = |missing: &[u64]| {
            BootstrapStep::Wait(BootstrapWait::Acceptance(missing.iter().copied().collect()))
        };
        assert_eq!(second.decides(), waits(&[1, 3]), "the third may accept it yet");
        assert_eq!(second.after(WaitPhase::Expired).decides(), BootstrapStep::Accept(one.clone()));
        let mut first = of(3).says(2, bound_to(&two, false)).after(WaitPhase::ProposerOverdue);
        first.bound = Some(one.clone());
        assert_eq!(first.decides(), waits(&[2, 3]), "the first waits for the second to give way");
        let mut even = of(4)
            .says(2, bound_to(&one, false))
            .says(3, bound_to(&two, false))
            .says(4, bound_to(&two, false));
        even.bound = Some(one);
        assert_eq!(even.decides(), BootstrapStep::DropProposal, "two of four can never be three");
    }
}
