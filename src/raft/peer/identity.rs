//! Peer identities and the rules for rejecting a peer. Does no I/O.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::membership::bootstrap_decision::majority;

/// Identity that each side sends in the peer handshake.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub(crate) struct PeerIdentity {
    pub cluster: u64,
    pub member: u64,
    /// Random id chosen when the cluster was bootstrapped.
    pub incarnation: u64,
    /// Random id of the member's data directory.
    pub folder: u64,
    /// Number that increases each time the member starts.
    pub run: u64,
    /// Value that `run` had at the previous start from this data directory; 0 on the first start. If a peer has seen
    /// the member start after `previous` but before `run`, this data directory is an outdated copy.
    pub previous: u64,
}
muster_format::extendable!(PeerIdentity);

/// Reason why one member rejects another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, thiserror::Error)]
pub enum RejectionReason {
    #[error("it was removed from the cluster")]
    Removed,
    #[error("it belongs to another cluster")]
    OtherCluster,
    /// The peer URL led to a different member than expected. Holds the expected member id.
    #[error("expected member {0:x} at the peer URL, but a different member responded")]
    OtherMember(u64),
    /// The two members belong to clusters that were bootstrapped separately. Holds the random bootstrap id of the
    /// rejecting member's cluster.
    #[error("it belongs to a different bootstrap of the cluster (expected {0:x})")]
    OtherFounding(u64),
    /// The cluster has registered a different data directory for this member.
    #[error("its data directory is not the one registered with the cluster")]
    OtherFolder,
    /// The member runs from an outdated copy of its data directory: a peer knows of a start of this member that the
    /// directory does not record. Holds the start epoch (the start counter) of that start.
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
    /// The member is running twice: another node with a copy of the same data directory responds at its address.
    #[error("another node with the same data runs at the address of this member")]
    Twice,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("member {by:x} rejected this member: {refusal}")]
#[serde(remote = "Self")]
pub(crate) struct PeerRejection {
    pub refusal: RejectionReason,
    /// Id of the rejecting member.
    pub by: u64,
    /// Whether the rejecting member is a leader with a quorum.
    pub leading: bool,
}
muster_format::extendable!(PeerRejection);

/// Information that this member has recorded about a peer. It is used to check the identity that the peer presents in a
/// handshake.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct KnownPeer {
    /// Id of the data directory registered for the peer; `None` if there is none yet.
    pub data_dir_id: Option<u64>,
    /// The peer's latest start epoch according to two sources: handshakes with this member, then the Raft log. The
    /// epoch is a number that increases each time the peer starts.
    pub start_epochs: [u64; 2],
    pub has_lost_entries: bool,
}

impl PeerIdentity {
    /// Checks whether to accept a peer that presents the identity `other`. The peer must belong to this member's
    /// cluster, and must match what was recorded about it earlier (`known`).
    pub(crate) fn check_peer(&self, other: &Self, known: KnownPeer) -> Result<(), RejectionReason> {
        if other.cluster != self.cluster {
            return Err(RejectionReason::OtherCluster);
        }
        if other.incarnation != self.incarnation {
            return Err(RejectionReason::OtherFounding(self.incarnation));
        }
        if known.data_dir_id.is_some_and(|data_dir_id| data_dir_id != other.folder) {
            return Err(RejectionReason::OtherFolder);
        }
        // The peer's data directory is outdated if it lacks a start epoch that this member has seen. Check both known
        // epochs, because the higher one may be the peer's current epoch, which always passes.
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

/// Decides whether this member must stop because its peers reject it. The required evidence depends on the reason:
///
/// - The member was removed, or runs at another member's address: one rejection is enough.
/// - The peers belong to a separately bootstrapped cluster: a majority must say so, because a single peer could be the
///   one in the wrong cluster.
/// - The member was excluded by `--force-new-cluster`: a majority must say so, or one peer if `is_long_isolated` is set.
/// - The data directory is wrong, stale or duplicated: the leader, a majority or all other members must say so.
pub(crate) fn confirmed_rejection_reason(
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

    fn remote_identity() -> PeerIdentity {
        PeerIdentity { cluster: 1, member: 2, incarnation: 5, folder: 22, run: 30, previous: 20 }
    }

    fn local_identity() -> PeerIdentity {
        PeerIdentity { member: 1, folder: 11, ..remote_identity() }
    }

    #[test]
    fn peer_must_match_cluster_incarnation_and_data_directory() {
        let known = KnownPeer { data_dir_id: Some(22), start_epochs: [20, 0], has_lost_entries: false };
        assert_eq!(local_identity().check_peer(&remote_identity(), known), Ok(()));
        assert_eq!(
            local_identity().check_peer(&remote_identity(), KnownPeer::default()),
            Ok(()),
            "the incarnation suffices for an unknown peer"
        );
        let other = |change: fn(&mut PeerIdentity)| {
            let mut other = remote_identity();
            change(&mut other);
            local_identity().check_peer(&other, known)
        };
        assert_eq!(other(|card| card.cluster = 9), Err(RejectionReason::OtherCluster));
        assert_eq!(other(|card| card.incarnation = 4), Err(RejectionReason::OtherFounding(5)));
        assert_eq!(other(|card| card.folder = 23), Err(RejectionReason::OtherFolder));
        let lost = KnownPeer { has_lost_entries: true, ..known };
        assert_eq!(local_identity().check_peer(&remote_identity(), lost), Err(RejectionReason::LostEntries));
    }

    #[test]
    fn unknown_start_epoch_reveals_a_stale_data_directory() {
        let seen = |start_epoch| KnownPeer {
            data_dir_id: Some(22),
            start_epochs: [start_epoch, 0],
            has_lost_entries: false,
        };
        assert_eq!(
            local_identity().check_peer(&remote_identity(), seen(30)),
            Ok(()),
            "the current start epoch is known"
        );
        assert_eq!(
            local_identity().check_peer(&remote_identity(), seen(10)),
            Ok(()),
            "it ran in between without speaking to anybody"
        );
        assert_eq!(
            local_identity().check_peer(&remote_identity(), seen(25)),
            Err(RejectionReason::OlderCopy(25))
        );
        assert_eq!(
            local_identity().check_peer(&remote_identity(), seen(31)),
            Err(RejectionReason::OlderCopy(31)),
            "a newer one runs elsewhere"
        );
        let noted = KnownPeer { data_dir_id: Some(22), start_epochs: [25, 30], has_lost_entries: false };
        assert_eq!(
            local_identity().check_peer(&remote_identity(), noted),
            Err(RejectionReason::OlderCopy(25)),
            "the log has the current start epoch"
        );
    }

    fn rejections_from(by: &[(u64, RejectionReason, bool)]) -> BTreeMap<u64, PeerRejection> {
        let rejection = |(by, refusal, leading): &(u64, RejectionReason, bool)| {
            (*by, PeerRejection { refusal: *refusal, by: *by, leading: *leading })
        };
        by.iter().map(rejection).collect()
    }

    #[test]
    fn rejection_by_a_majority_or_the_leader_stops_a_member() {
        let other = RejectionReason::OtherFolder;
        let three = [1, 2, 3];
        let decision =
            |members: &[u64], by: &[_]| confirmed_rejection_reason(1, members, &rejections_from(by), true);
        assert_eq!(decision(&three, &[(2, other, false)]), None);
        assert_eq!(decision(&three, &[(2, other, true)]), Some(other));
        assert_eq!(decision(&three, &[(2, other, false), (3, other, false)]), Some(other));
        assert_eq!(decision(&[1, 2], &[(2, other, false)]), Some(other), "the only other one");
        let five = [1, 2, 3, 4, 5];
        assert_eq!(decision(&five, &[(2, other, false), (3, other, false)]), None);
        let most = [(2, other, false), (3, other, false), (4, other, false)];
        assert_eq!(decision(&five, &most), Some(other));
        assert_eq!(decision(&three, &[]), None);
    }

    #[test]
    fn lone_leader_of_another_incarnation_stops_no_member() {
        let other = RejectionReason::OtherFounding(7);
        let decision =
            |members: &[u64], by: &[_]| confirmed_rejection_reason(1, members, &rejections_from(by), true);
        assert_eq!(decision(&[1, 2, 3], &[(2, other, true)]), None);
        assert_eq!(decision(&[1, 2], &[(2, other, true)]), None, "each would end the other");
        assert_eq!(decision(&[1, 2, 3], &[(2, other, true), (3, other, false)]), Some(other));
        let grown = [1, 2, 3, 4, 5];
        assert_eq!(decision(&grown, &[(2, other, true), (3, other, false)]), None);
    }

    #[test]
    fn forced_new_cluster_stops_only_isolated_members() {
        let by = rejections_from(&[(2, RejectionReason::LeftBehind, true)]);
        assert_eq!(confirmed_rejection_reason(1, &[1, 2, 3], &by, false), None);
        assert_eq!(confirmed_rejection_reason(1, &[1, 2, 3], &by, true), Some(RejectionReason::LeftBehind));
    }

    #[test]
    fn one_report_of_removal_or_wrong_id_stops_a_member() {
        let three = [1, 2, 3];
        let decision = |by: &[_]| confirmed_rejection_reason(1, &three, &rejections_from(by), false);
        assert_eq!(decision(&[(2, RejectionReason::Removed, false)]), Some(RejectionReason::Removed));
        let wrong_member = RejectionReason::OtherMember(3);
        assert_eq!(decision(&[(2, wrong_member, false)]), Some(wrong_member));
        assert_eq!(decision(&[(2, RejectionReason::Blank, true), (3, RejectionReason::Blank, false)]), None);
    }
}
