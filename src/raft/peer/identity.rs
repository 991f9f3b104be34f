//! Peer identities and the rules for rejecting a peer. Does no I/O.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::raft::membership::bootstrap_decision::majority;

/// Identity that each side sends in the peer handshake.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct PeerIdentity {
    pub cluster: u64,
    pub member: u64,
    /// Random id chosen when the cluster was bootstrapped.
    pub incarnation: u64,
    /// Data directory id.
    pub folder: u64,
    /// Start epoch: a number that increases each time the member starts.
    pub run: u64,
    /// Value of `run` at the member's previous start, as saved in its data directory; 0 on the first start.
    pub previous: u64,
}
crate::format::extendable!(PeerIdentity);

/// Reason why one member rejects another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, thiserror::Error)]
pub enum RejectionReason {
    #[error("it was removed from the cluster")]
    Removed,
    #[error("it belongs to another cluster")]
    OtherCluster,
    /// The address belongs to a different member. Holds the expected member id.
    #[error("expected member {0:x} at the peer URL, but a different member responded")]
    OtherMember(u64),
    /// The two members come from separate bootstraps of the cluster. Holds the id of the rejecting member's bootstrap.
    #[error("it belongs to a different bootstrap of the cluster (expected {0:x})")]
    OtherFounding(u64),
    /// The cluster has registered a different data directory for this member.
    #[error("its data directory is not the one registered with the cluster")]
    OtherFolder,
    /// The member runs from an outdated copy of its data directory. Holds the epoch of a start that peers have seen but
    /// the copy has no record of.
    #[error("its data directory is an older copy, with no record of a later start (epoch {0:x})")]
    OlderCopy(u64),
    #[error("it has lost acknowledged log entries, so its data directory is stale")]
    LostEntries,
    /// The responding node has not joined Raft yet.
    #[error("its data directory is empty, and it has not joined the cluster yet")]
    Blank,
    /// The member was excluded by `--force-new-cluster`.
    #[error("it was excluded from the cluster by --force-new-cluster")]
    LeftBehind,
    /// Another node runs at the member's address with the same data directory id.
    #[error("another node with the same data runs at the address of this member")]
    Twice,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("member {by:x} rejected this member: {refusal}")]
#[serde(remote = "Self")]
pub struct PeerRejection {
    pub refusal: RejectionReason,
    /// Id of the rejecting member.
    pub by: u64,
    /// Whether the rejecting member is a leader with a quorum.
    pub leading: bool,
}
crate::format::extendable!(PeerRejection);

/// Recorded facts against which a peer's identity is checked.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KnownPeer {
    /// Id of the data directory registered for the peer; `None` if there is none yet.
    pub data_dir_id: Option<u64>,
    /// Epoch of the peer's latest known start, from two sources: handshakes with the peer, and the Raft log.
    pub start_epochs: [u64; 2],
    pub has_lost_entries: bool,
}

impl PeerIdentity {
    /// Checks the peer identity `other` against this member's identity and the recorded facts `known`.
    pub fn check_peer(&self, other: &Self, known: KnownPeer) -> Result<(), RejectionReason> {
        if other.cluster != self.cluster {
            return Err(RejectionReason::OtherCluster);
        }
        if other.incarnation != self.incarnation {
            return Err(RejectionReason::OtherFounding(self.incarnation));
        }
        if known.data_dir_id.is_some_and(|data_dir_id| data_dir_id != other.folder) {
            return Err(RejectionReason::OtherFolder);
        }
        // Look for a start that the peer's data directory has no record of. Check both epochs: the log may already hold
        // the current epoch, so their maximum could hide such a start.
        if let Some(forgotten) = known
            .start_epochs
            .iter()
            .find(|start_epoch| **start_epoch > other.previous && **start_epoch != other.run)
        {
            return Err(RejectionReason::OlderCopy(*forgotten));
        }
        if known.has_lost_entries { Err(RejectionReason::LostEntries) } else { Ok(()) }
    }
}

/// Decides whether this member must stop, given the rejections that it received from its peers. The required number of
/// rejections depends on the reason:
///
/// - `Removed` or `OtherMember`: one, because these reasons are certain.
/// - A different bootstrap: a majority of all members, because a single node can bootstrap an unrelated cluster with the
///   same id. After long isolation, one `LeftBehind` is enough.
/// - A wrong, stale or duplicated data directory: the acting leader, a majority, or all other members.
pub fn decide_rejection(
    me: u64,
    members: &[u64],
    rejections: &BTreeMap<u64, PeerRejection>,
    is_long_isolated: bool,
) -> Option<RejectionReason> {
    let all = || rejections.values().map(|rejection| rejection.refusal);
    let is_certain = |refusal: &RejectionReason| {
        matches!(refusal, RejectionReason::Removed | RejectionReason::OtherMember(_))
    };
    if let Some(refusal) = all().filter(is_certain).min() {
        return Some(refusal);
    }
    let is_other_bootstrap = |refusal: &RejectionReason| {
        matches!(refusal, RejectionReason::OtherFounding(_) | RejectionReason::LeftBehind)
    };
    if all().filter(is_other_bootstrap).count() >= majority(members.len()) {
        return all().find(is_other_bootstrap);
    }
    if is_long_isolated && all().any(|refusal| refusal == RejectionReason::LeftBehind) {
        return Some(RejectionReason::LeftBehind);
    }
    let is_data_dir_reason = |rejection: &&PeerRejection| {
        use RejectionReason::{LostEntries, OlderCopy, OtherFolder, Twice};
        matches!(rejection.refusal, OtherFolder | OlderCopy(_) | LostEntries | Twice)
    };
    let rejections: Vec<&PeerRejection> = rejections.values().filter(is_data_dir_reason).collect();
    let others = members.iter().filter(|id| **id != me).count();
    let needed = majority(members.len()).min(others).max(1);
    let enough = rejections.iter().any(|rejection| rejection.leading) || rejections.len() >= needed;
    let first = rejections.iter().find(|rejection| rejection.leading).or_else(|| rejections.first());
    first.filter(|_| enough).map(|rejection| rejection.refusal)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn card() -> PeerIdentity {
        PeerIdentity { cluster: 1, member: 2, incarnation: 5, folder: 22, run: 30, previous: 20 }
    }

    fn mine() -> PeerIdentity {
        PeerIdentity { member: 1, folder: 11, ..card() }
    }

    #[test]
    fn a_member_is_known_by_its_cluster_its_founding_and_its_folder() {
        let known = KnownPeer { data_dir_id: Some(22), start_epochs: [20, 0], has_lost_entries: false };
        assert_eq!(mine().check_peer(&card(), known), Ok(()));
        assert_eq!(
            mine().check_peer(&card(), KnownPeer::default()),
            Ok(()),
            "whoever has the number was introduced"
        );
        let other = |change: fn(&mut PeerIdentity)| {
            let mut other = card();
            change(&mut other);
            mine().check_peer(&other, known)
        };
        assert_eq!(other(|card| card.cluster = 9), Err(RejectionReason::OtherCluster));
        assert_eq!(other(|card| card.incarnation = 4), Err(RejectionReason::OtherFounding(5)));
        assert_eq!(other(|card| card.folder = 23), Err(RejectionReason::OtherFolder));
        let lost = KnownPeer { has_lost_entries: true, ..known };
        assert_eq!(mine().check_peer(&card(), lost), Err(RejectionReason::LostEntries));
    }

    #[test]
    fn a_folder_that_has_forgotten_a_run_is_an_older_copy() {
        let seen = |start_epoch| KnownPeer {
            data_dir_id: Some(22),
            start_epochs: [start_epoch, 0],
            has_lost_entries: false,
        };
        assert_eq!(mine().check_peer(&card(), seen(30)), Ok(()), "the run of now was heard of already");
        assert_eq!(
            mine().check_peer(&card(), seen(10)),
            Ok(()),
            "it ran in between without speaking to anybody"
        );
        assert_eq!(mine().check_peer(&card(), seen(25)), Err(RejectionReason::OlderCopy(25)));
        assert_eq!(
            mine().check_peer(&card(), seen(31)),
            Err(RejectionReason::OlderCopy(31)),
            "a newer one runs elsewhere"
        );
        let noted = KnownPeer { data_dir_id: Some(22), start_epochs: [25, 30], has_lost_entries: false };
        assert_eq!(
            mine().check_peer(&card(), noted),
            Err(RejectionReason::OlderCopy(25)),
            "the log knows the run of now"
        );
    }

    fn told(by: &[(u64, RejectionReason, bool)]) -> BTreeMap<u64, PeerRejection> {
        let rejection = |(by, refusal, leading): &(u64, RejectionReason, bool)| {
            (*by, PeerRejection { refusal: *refusal, by: *by, leading: *leading })
        };
        by.iter().map(rejection).collect()
    }

    #[test]
    fn a_member_ends_when_a_majority_or_the_acting_leader_has_nothing_to_do_with_it_and_not_for_a_minority() {
        let other = RejectionReason::OtherFolder;
        let three = [1, 2, 3];
        let ends = |members: &[u64], by: &[_]| decide_rejection(1, members, &told(by), true);
        assert_eq!(ends(&three, &[(2, other, false)]), None);
        assert_eq!(ends(&three, &[(2, other, true)]), Some(other));
        assert_eq!(ends(&three, &[(2, other, false), (3, other, false)]), Some(other));
        assert_eq!(ends(&[1, 2], &[(2, other, false)]), Some(other), "the only other one");
        let five = [1, 2, 3, 4, 5];
        assert_eq!(ends(&five, &[(2, other, false), (3, other, false)]), None);
        let most = [(2, other, false), (3, other, false), (4, other, false)];
        assert_eq!(ends(&five, &most), Some(other));
        assert_eq!(ends(&three, &[]), None);
    }

    #[test]
    fn one_that_founded_another_cluster_alone_ends_nobody_even_if_it_leads_there() {
        let other = RejectionReason::OtherFounding(7);
        let ends = |members: &[u64], by: &[_]| decide_rejection(1, members, &told(by), true);
        assert_eq!(ends(&[1, 2, 3], &[(2, other, true)]), None);
        assert_eq!(ends(&[1, 2], &[(2, other, true)]), None, "each would end the other");
        assert_eq!(ends(&[1, 2, 3], &[(2, other, true), (3, other, false)]), Some(other));
        let grown = [1, 2, 3, 4, 5];
        assert_eq!(ends(&grown, &[(2, other, true), (3, other, false)]), None);
    }

    #[test]
    fn one_that_was_forced_to_go_on_alone_ends_only_who_has_had_nobody_else_for_long() {
        let by = told(&[(2, RejectionReason::LeftBehind, true)]);
        assert_eq!(decide_rejection(1, &[1, 2, 3], &by, false), None);
        assert_eq!(decide_rejection(1, &[1, 2, 3], &by, true), Some(RejectionReason::LeftBehind));
    }

    #[test]
    fn that_it_was_removed_or_is_taken_for_another_one_voice_may_say() {
        let three = [1, 2, 3];
        let ends = |by: &[_]| decide_rejection(1, &three, &told(by), false);
        assert_eq!(ends(&[(2, RejectionReason::Removed, false)]), Some(RejectionReason::Removed));
        let astray = RejectionReason::OtherMember(3);
        assert_eq!(ends(&[(2, astray, false)]), Some(astray));
        assert_eq!(ends(&[(2, RejectionReason::Blank, true), (3, RejectionReason::Blank, false)]), None);
    }
}
