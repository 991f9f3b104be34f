//! Record of the machines that were admitted as store members. Machines may join concurrently through different nodes,
//! so it is updated by compare-and-swap.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use muster_base::ids::{AdmissionId, MachineId};

use super::token::JoinRole;

pub const STORE_NODES_KEY: &str = "/muster/certificates/members";

/// `/muster/certificates/members`: the machines that run a store node or are about to.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct StoreNodes(pub BTreeMap<MachineId, StoreNodeEntry>);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreNodeEntry {
    pub admission: AdmissionId,
    /// Peer URL of the store node. It is used to find the node in the Raft member list, because member names may not be
    /// unique.
    pub peer_url: String,
}

/// Error returned if a joining machine claims the id of a machine that already runs a store node. Any holder of a join
/// token can claim any id, so accepting the join could give an impostor the node's root access.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoreNodeExists;

impl StoreNodes {
    /// Records the joining `machine` as a store node, if its join token's `role` requires that. First removes the nodes
    /// that are listed in `revoked`. Returns the number of other store nodes, or `None` if the machine does not become
    /// one. The nodes in `departed` are no members any more, and do not count.
    ///
    /// # Errors
    /// [`StoreNodeExists`] if a store node has the same machine id and `role` does not permit replacing it. The role
    /// `store` always permits that.
    pub fn add_joining_machine(
        &mut self,
        role: JoinRole,
        machine: &MachineId,
        entry: StoreNodeEntry,
        revoked: &BTreeSet<AdmissionId>,
        departed: &BTreeSet<AdmissionId>,
    ) -> Result<Option<usize>, StoreNodeExists> {
        self.0.retain(|_, entry| !revoked.contains(&entry.admission));
        let existing = self.0.get(machine);
        let counted = || self.0.iter().filter(|(_, entry)| !departed.contains(&entry.admission));
        let others = counted().filter(|(id, _)| *id != machine).count();
        // An entry with the same admission id means that the machine is retrying after a lost response.
        let is_retry = existing.is_some_and(|existing| existing.admission == entry.admission);
        if !is_retry {
            if !role.becomes_store_member(others) {
                return Ok(None);
            }
            if !role.becomes_store_member(counted().count()) {
                return Err(StoreNodeExists);
            }
        }
        self.0.insert(machine.clone(), entry);
        Ok(Some(others))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_three_machines_get_a_node_and_revocation_frees_one() {
        let (mut nodes, mut revoked) = (StoreNodes::default(), BTreeSet::new());
        let entry = |number| StoreNodeEntry {
            admission: AdmissionId::new(number),
            peer_url: format!("https://m{number}:2380"),
        };
        let machine = |number: u64| format!("m{number}").parse::<MachineId>().unwrap();
        let mut assign = |number, role, revoked: &_| {
            nodes.add_joining_machine(role, &machine(number), entry(number), revoked, &BTreeSet::new())
        };
        let given = [1, 2, 3, 4].map(|n| assign(n, JoinRole::Auto, &revoked));
        assert_eq!(given, [Some(0), Some(1), Some(2), None].map(Ok));
        assert_eq!(assign(2, JoinRole::Auto, &revoked), Ok(Some(2)), "it asks again");
        assert_eq!(assign(5, JoinRole::Store, &revoked), Ok(Some(3)));
        assert_eq!(assign(6, JoinRole::Helper, &revoked), Ok(None));
        revoked.extend([AdmissionId::new(1), AdmissionId::new(5)]);
        assert_eq!(assign(4, JoinRole::Auto, &revoked), Ok(Some(2)));
    }

    #[test]
    fn claiming_a_machine_id_does_not_take_over_its_node() {
        let (mut nodes, mut revoked) = (StoreNodes::default(), BTreeSet::new());
        let entry = |number| StoreNodeEntry {
            admission: AdmissionId::new(number),
            peer_url: "https://m:2380".into(),
        };
        let machine = |name: &str| name.parse::<MachineId>().unwrap();
        let mut assign = |name, number, role, revoked: &_| {
            nodes.add_joining_machine(role, &machine(name), entry(number), revoked, &BTreeSet::new())
        };
        assert_eq!(assign("a", 1, JoinRole::Auto, &revoked), Ok(Some(0)));
        assert_eq!(
            assign("a", 2, JoinRole::Auto, &revoked),
            Ok(Some(0)),
            "the store is not full, and anybody gets one"
        );
        assert_eq!(assign("b", 3, JoinRole::Auto, &revoked), Ok(Some(1)));
        assert_eq!(assign("c", 4, JoinRole::Auto, &revoked), Ok(Some(2)));
        assert_eq!(assign("c", 5, JoinRole::Auto, &revoked), Err(StoreNodeExists));
        assert_eq!(assign("c", 5, JoinRole::Helper, &revoked), Ok(None));
        assert_eq!(assign("d", 6, JoinRole::Auto, &revoked), Ok(None), "c has not lost its node by that");
        assert_eq!(assign("c", 5, JoinRole::Store, &revoked), Ok(Some(2)));
        revoked.insert(AdmissionId::new(5));
        assert_eq!(assign("c", 7, JoinRole::Auto, &revoked), Ok(Some(2)), "its old node was taken out");
    }

    #[test]
    fn a_node_that_is_no_member_any_more_leaves_room_and_keeps_its_record() {
        let mut nodes = StoreNodes::default();
        let mut join = |number: u64, departed: &[u64]| {
            let entry = StoreNodeEntry { admission: AdmissionId::new(number), peer_url: String::new() };
            let departed = departed.iter().copied().map(AdmissionId::new).collect();
            let machine = format!("m{number}").parse().unwrap();
            nodes.add_joining_machine(JoinRole::Auto, &machine, entry, &BTreeSet::new(), &departed).unwrap()
        };
        assert_eq!([1, 2, 3, 4].map(|number| join(number, &[])), [Some(0), Some(1), Some(2), None]);
        assert_eq!([4, 5, 6].map(|number| join(number, &[2, 3])), [Some(1), Some(2), None]);
        assert_eq!(nodes.0.len(), 5);
    }
}
