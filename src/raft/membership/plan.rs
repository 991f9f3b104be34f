//! Plans the next change that brings the Raft membership in line with the keyspace's member list. Does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use muster_keyspace::MemberList;

use crate::types::Peer;

/// The leader's view of the desired and actual membership.
#[derive(Clone, Debug)]
pub(crate) struct MembershipView<'a> {
    pub leader_id: u64,
    /// The member list from the keyspace, which the Raft membership should match.
    pub member_list: &'a MemberList,
    /// Current voters; during joint consensus, those of both configurations.
    pub voters: BTreeSet<u64>,
    pub in_joint_consensus: bool,
    /// Current voters and learners.
    pub nodes: BTreeMap<u64, Peer>,
    /// Members that responded recently, including the leader.
    pub running: BTreeSet<u64>,
    /// Members whose log is close to the leader's.
    pub caught_up: BTreeSet<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum MembershipChange {
    /// Complete a joint consensus that was left unfinished.
    Settle,
    /// Add a learner.
    Learn(u64, Peer),
    /// Update a member's peer URLs.
    Readdress(u64, Peer),
    /// Remove these learners.
    Forget(BTreeSet<u64>),
    /// Transfer leadership, because the leader is being removed.
    HandOver,
    /// Replace the set of voters.
    Vote(BTreeSet<u64>),
}

/// Returns the next change; `None` if none is needed or currently safe.
pub(crate) fn next_change(view: &MembershipView<'_>) -> Option<MembershipChange> {
    if view.member_list.members().is_empty() {
        return None;
    }
    if view.in_joint_consensus {
        return Some(MembershipChange::Settle);
    }
    plan_add_or_url_update(view).or_else(|| plan_learner_removal(view)).or_else(|| plan_voter_change(view))
}

/// Returns a change that adds a missing member to the Raft membership, or that updates a member's outdated peer URLs.
fn plan_add_or_url_update(view: &MembershipView<'_>) -> Option<MembershipChange> {
    view.member_list.members().iter().find_map(|(id, entry)| match view.nodes.get(id) {
        None => Some(MembershipChange::Learn(
            *id,
            Peer { name: String::new(), peer_urls: entry.peer_urls.clone() },
        )),
        Some(known) if known.peer_urls != entry.peer_urls => Some(MembershipChange::Readdress(
            *id,
            Peer { name: known.name.clone(), peer_urls: entry.peer_urls.clone() },
        )),
        Some(_) => None,
    })
}

fn plan_learner_removal(view: &MembershipView<'_>) -> Option<MembershipChange> {
    let removed = |id: &&u64| view.member_list.get(**id).is_none() && !view.voters.contains(id);
    let removed: BTreeSet<u64> = view.nodes.keys().filter(removed).copied().collect();
    (!removed.is_empty()).then_some(MembershipChange::Forget(removed))
}

/// Plans a change to the set of voters: either drop the voters that were removed from the member list, or promote one
/// learner that has caught up. Returns `None` unless a majority of the new set is running.
fn plan_voter_change(view: &MembershipView<'_>) -> Option<MembershipChange> {
    let remaining: BTreeSet<u64> =
        view.voters.iter().filter(|id| view.member_list.get(**id).is_some()).copied().collect();
    if remaining != view.voters && has_quorum(&remaining, &view.running) {
        return Some(if remaining.contains(&view.leader_id) {
            MembershipChange::Vote(remaining)
        } else {
            MembershipChange::HandOver
        });
    }
    let ready = |(id, entry): &(&u64, &muster_keyspace::MemberEntry)| {
        !entry.replica
            && !view.voters.contains(id)
            && view.running.contains(id)
            && view.caught_up.contains(id)
    };
    let (learner, _) = view.member_list.members().iter().find(ready)?;
    let mut voters = view.voters.clone();
    voters.insert(*learner);
    has_quorum(&voters, &view.running).then_some(MembershipChange::Vote(voters))
}

pub fn has_quorum(voters: &BTreeSet<u64>, running: &BTreeSet<u64>) -> bool {
    !voters.is_empty() && voters.intersection(running).count() > voters.len() / 2
}

#[cfg(test)]
mod tests {
    use muster_base::clock::LogEntryTimestamp;
    use muster_keyspace::{Command, Keyspace};

    use super::*;

    fn peer(id: u64) -> Peer {
        Peer { name: String::new(), peer_urls: vec![format!("http://10.0.0.{id}:2380")] }
    }

    /// Three running voters, led by member 1.
    struct Fixture {
        keyspace: Keyspace,
        voters: BTreeSet<u64>,
        nodes: BTreeMap<u64, Peer>,
        running: BTreeSet<u64>,
        caught_up: BTreeSet<u64>,
        joint: bool,
    }

    impl Fixture {
        fn new() -> Self {
            let ids = BTreeSet::from([1, 2, 3]);
            let nodes: BTreeMap<u64, Peer> = ids.iter().map(|id| (*id, peer(*id))).collect();
            let mut keyspace = Keyspace::new(10);
            keyspace.seed_member_list(nodes.iter().map(|(id, peer)| (*id, peer.peer_urls.clone())));
            Self { keyspace, voters: ids.clone(), nodes, running: ids.clone(), caught_up: ids, joint: false }
        }

        fn apply(&mut self, command: Command) {
            self.keyspace
                .apply(&command, LogEntryTimestamp::default(), &mut Vec::new())
                .expect("it is accepted");
        }

        fn add(&mut self, id: u64, replica: bool) {
            self.apply(Command::AddMember { id, peer_urls: peer(id).peer_urls, replica });
        }

        fn remove(&mut self, id: u64) {
            self.apply(Command::RemoveMember { id, seen: None });
        }

        fn next(&self) -> Option<MembershipChange> {
            next_change(&MembershipView {
                leader_id: 1,
                member_list: self.keyspace.member_list(),
                voters: self.voters.clone(),
                in_joint_consensus: self.joint,
                nodes: self.nodes.clone(),
                running: self.running.clone(),
                caught_up: self.caught_up.clone(),
            })
        }
    }

    #[test]
    fn no_change_if_raft_matches_the_member_list() {
        assert_eq!(Fixture::new().next(), None);
    }

    #[test]
    fn new_member_is_a_learner_until_it_catches_up() {
        let mut fixture = Fixture::new();
        fixture.add(4, false);
        assert_eq!(fixture.next(), Some(MembershipChange::Learn(4, peer(4))));
        fixture.nodes.insert(4, peer(4));
        assert_eq!(fixture.next(), None, "it has not caught up");
        fixture.caught_up.insert(4);
        assert_eq!(fixture.next(), None, "it has not answered");
        fixture.running.insert(4);
        assert_eq!(fixture.next(), Some(MembershipChange::Vote(BTreeSet::from([1, 2, 3, 4]))));
    }

    #[test]
    fn read_replica_stays_a_learner_until_promoted() {
        let mut fixture = Fixture::new();
        fixture.add(4, true);
        fixture.nodes.insert(4, peer(4));
        fixture.caught_up.insert(4);
        fixture.running.insert(4);
        assert_eq!(fixture.next(), None);
        fixture.apply(Command::PromoteMember { id: 4 });
        assert_eq!(fixture.next(), Some(MembershipChange::Vote(BTreeSet::from([1, 2, 3, 4]))));
    }

    #[test]
    fn a_removed_member_stops_voting_and_then_is_forgotten() {
        let mut fixture = Fixture::new();
        fixture.remove(3);
        assert_eq!(fixture.next(), Some(MembershipChange::Vote(BTreeSet::from([1, 2]))));
        fixture.voters.remove(&3);
        assert_eq!(fixture.next(), Some(MembershipChange::Forget(BTreeSet::from([3]))));
    }

    #[test]
    fn removed_leader_transfers_leadership() {
        let mut fixture = Fixture::new();
        fixture.remove(1);
        assert_eq!(fixture.next(), Some(MembershipChange::HandOver));
    }

    #[test]
    fn removal_waits_while_it_would_break_quorum() {
        let mut fixture = Fixture::new();
        fixture.running.remove(&3);
        fixture.remove(2);
        assert_eq!(fixture.next(), None, "1 and 3 would have to agree, and 3 is gone");
        fixture.remove(3);
        assert_eq!(
            fixture.next(),
            Some(MembershipChange::Vote(BTreeSet::from([1]))),
            "both leave in one change"
        );
    }

    #[test]
    fn joint_configuration_is_completed_first() {
        let mut fixture = Fixture::new();
        fixture.add(4, false);
        fixture.joint = true;
        assert_eq!(fixture.next(), Some(MembershipChange::Settle));
    }

    #[test]
    fn changed_peer_urls_are_applied_to_raft() {
        let mut fixture = Fixture::new();
        fixture.apply(Command::UpdateMember { id: 2, peer_urls: peer(9).peer_urls });
        assert_eq!(fixture.next(), Some(MembershipChange::Readdress(2, peer(9))));
    }

    #[test]
    fn a_quorum_is_more_than_half_of_the_voters() {
        let set = |ids: &[u64]| ids.iter().copied().collect::<BTreeSet<u64>>();
        assert!(has_quorum(&set(&[1]), &set(&[1])));
        assert!(!has_quorum(&set(&[1, 2]), &set(&[1])));
        assert!(has_quorum(&set(&[1, 2, 3]), &set(&[1, 3, 9])));
        assert!(!has_quorum(&set(&[]), &set(&[1])));
    }
}
