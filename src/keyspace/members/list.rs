//! The replicated member list: current members with their peer URLs, and permanently removed ids.
//!
//! The Raft configuration follows this list (see `raft`): listed members are added, promoted to voters once they have
//! caught up, and dropped when they leave the list.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

/// Limit on the total size of all peer URLs, because the member list is a single snapshot record.
pub const MAX_PEER_URLS_BYTES: usize = 1 << 20;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct MemberEntry {
    /// Peer URLs in display order.
    pub peer_urls: Vec<String>,
    /// Whether the member is a read replica, which receives the log but does not vote.
    pub replica: bool,
    /// Random id of the data directory that this member uses; 0 until the member has registered one.
    pub folder: u64,
    /// Highest start counter that the member has reported. The counter increases each time the member's process starts.
    /// It is 0 before the first start.
    pub run: u64,
}

impl MemberEntry {
    fn new_unstarted(peer_urls: Vec<String>, replica: bool) -> Self {
        Self { peer_urls, replica, folder: 0, run: 0 }
    }
}

muster_format::extendable!(MemberEntry);

/// Reason for rejecting a membership change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MemberError {
    #[error("a member with this id exists")]
    IdExists,
    #[error("another member has one of these peer URLs")]
    UrlExists,
    #[error("the peer URLs of all members exceed the size limit of {} MiB", MAX_PEER_URLS_BYTES >> 20)]
    TooLarge,
    #[error("member not found")]
    NoSuchMember,
    /// The member was removed; ids are never used again.
    #[error("the member was permanently removed")]
    Removed,
    #[error("the member is already a voter")]
    AlreadyVoter,
    #[error("the member is the last voter")]
    LastVoter,
    /// The member list no longer has the version that the caller expected.
    #[error("the member list was changed concurrently")]
    ListChanged,
    /// The cluster has registered a different data directory for this member.
    #[error("the member has run before with a different data directory")]
    OtherDataDir,
}

/// Current members and permanently removed member ids.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberList {
    members: BTreeMap<u64, MemberEntry>,
    removed: BTreeSet<u64>,
    version: u64,
    incarnation: u64,
}

impl MemberList {
    pub fn members(&self) -> &BTreeMap<u64, MemberEntry> {
        &self.members
    }

    pub fn get(&self, id: u64) -> Option<&MemberEntry> {
        self.members.get(&id)
    }

    /// Whether any member was ever removed.
    pub fn has_removed_members(&self) -> bool {
        !self.removed.is_empty()
    }

    /// Whether `id` was a member and was removed.
    pub fn is_removed(&self, id: u64) -> bool {
        self.removed.contains(&id)
    }

    /// Returns the version of the member list, which increases with each membership change. Callers use it to detect
    /// concurrent changes.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Returns the random id that was chosen when the cluster was bootstrapped, or 0 if it is not recorded yet.
    pub fn bootstrap_id(&self) -> u64 {
        self.incarnation
    }

    /// Returns the id of each member's data directory, keyed by member id. Members that have not registered a data
    /// directory are omitted.
    pub fn data_dir_ids(&self) -> BTreeMap<u64, u64> {
        let bound = self.members.iter().filter(|(_, entry)| entry.folder != 0);
        bound.map(|(id, entry)| (*id, entry.folder)).collect()
    }

    /// Fills the empty member list with `members`. This happens for a new cluster, and when loading data from an old
    /// release that stored no member list.
    pub(crate) fn set_initial_members(&mut self, members: impl IntoIterator<Item = (u64, Vec<String>)>) {
        assert!(self.members.is_empty(), "the member list must be empty before seeding");
        let seat = |(id, peer_urls)| (id, MemberEntry::new_unstarted(peer_urls, false));
        self.members = members.into_iter().map(seat).collect();
        self.version += 1;
    }

    pub(crate) fn add(&mut self, id: u64, peer_urls: &[String], replica: bool) -> Result<(), MemberError> {
        if self.removed.contains(&id) {
            return Err(MemberError::Removed);
        }
        if self.members.contains_key(&id) {
            return Err(MemberError::IdExists);
        }
        self.check_urls(id, peer_urls)?;
        self.members.insert(id, MemberEntry::new_unstarted(peer_urls.to_vec(), replica));
        self.version += 1;
        Ok(())
    }

    pub(crate) fn update(&mut self, id: u64, peer_urls: &[String]) -> Result<(), MemberError> {
        self.require_member(id)?;
        self.check_urls(id, peer_urls)?;
        if let Some(seat) = self.members.get_mut(&id) {
            seat.peer_urls = peer_urls.to_vec();
        }
        self.version += 1;
        Ok(())
    }

    /// Removes `id` permanently. If `seen` is set, the list must still have that version.
    pub(crate) fn remove(&mut self, id: u64, seen: Option<u64>) -> Result<(), MemberError> {
        self.require_member(id)?;
        if seen.is_some_and(|seen| seen != self.version) {
            return Err(MemberError::ListChanged);
        }
        if !self.members.iter().any(|(other, seat)| *other != id && !seat.replica) {
            return Err(MemberError::LastVoter);
        }
        self.members.remove(&id);
        self.removed.insert(id);
        self.version += 1;
        Ok(())
    }

    pub(crate) fn promote(&mut self, id: u64) -> Result<(), MemberError> {
        self.require_member(id)?;
        match self.members.get_mut(&id) {
            Some(seat) if seat.replica => seat.replica = false,
            _ => return Err(MemberError::AlreadyVoter),
        }
        self.version += 1;
        Ok(())
    }

    /// Removes all members except `id` and returns the removed ids. Member `id` becomes a voter, even if it was a read
    /// replica or had been removed earlier.
    pub(crate) fn remove_all_except(&mut self, id: u64, peer_urls: &[String]) -> Vec<u64> {
        let gone: Vec<u64> = self.members.keys().copied().filter(|other| *other != id).collect();
        self.removed.extend(&gone);
        self.removed.remove(&id);
        self.members = BTreeMap::from([(id, MemberEntry::new_unstarted(peer_urls.to_vec(), false))]);
        self.version += 1;
        gone
    }

    /// Records the random id of a new cluster bootstrap, and the id of each member's data directory.
    ///
    /// The version of the member list stays the same. Otherwise a concurrent membership change that expects the current
    /// version would be rejected.
    pub(crate) fn record_bootstrap(&mut self, incarnation: u64, folders: &BTreeMap<u64, u64>) {
        self.incarnation = incarnation;
        for (id, seat) in &mut self.members {
            let folder = folders.get(id).copied().unwrap_or_default();
            if seat.folder != folder {
                (seat.folder, seat.run) = (folder, 0);
            }
        }
    }

    /// Registers the data directory id that a member uses, and records the member's start counter. Once registered, the
    /// data directory id cannot change until the member is removed.
    pub(crate) fn register_data_dir(&mut self, id: u64, folder: u64, run: u64) -> Result<(), MemberError> {
        self.require_member(id)?;
        match self.members.get_mut(&id) {
            Some(seat) if seat.folder == 0 || seat.folder == folder => {
                (seat.folder, seat.run) = (folder, seat.run.max(run));
                Ok(())
            }
            _ => Err(MemberError::OtherDataDir),
        }
    }

    fn require_member(&self, id: u64) -> Result<(), MemberError> {
        if self.removed.contains(&id) {
            return Err(MemberError::Removed);
        }
        if self.members.contains_key(&id) { Ok(()) } else { Err(MemberError::NoSuchMember) }
    }

    fn check_urls(&self, id: u64, peer_urls: &[String]) -> Result<(), MemberError> {
        let others = self.members.iter().filter(|(other, _)| **other != id);
        let mut others = others.flat_map(|(_, entry)| &entry.peer_urls);
        if others.clone().chain(peer_urls).map(String::len).sum::<usize>() > MAX_PEER_URLS_BYTES {
            return Err(MemberError::TooLarge);
        }
        if others.any(|url| peer_urls.contains(url)) { Err(MemberError::UrlExists) } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn urls(n: u64) -> Vec<String> {
        vec![format!("http://10.0.0.{n}:2380")]
    }

    fn two_members() -> MemberList {
        let mut list = MemberList::default();
        list.set_initial_members([(1, urls(1)), (2, urls(2))]);
        list
    }

    #[test]
    fn member_id_is_never_reused() {
        let mut list = two_members();
        assert_eq!(list.add(2, &urls(9), false), Err(MemberError::IdExists));
        list.remove(2, None).unwrap();
        assert!(list.is_removed(2) && list.get(2).is_none());
        assert_eq!(list.add(2, &urls(9), false), Err(MemberError::Removed));
        assert_eq!(list.remove(2, None), Err(MemberError::Removed));
        assert_eq!(list.update(2, &urls(9)), Err(MemberError::Removed));
        assert_eq!(list.remove(7, None), Err(MemberError::NoSuchMember));
    }

    #[test]
    fn a_url_belongs_to_one_member() {
        let mut list = two_members();
        assert_eq!(list.add(3, &urls(1), false), Err(MemberError::UrlExists));
        assert_eq!(list.update(2, &urls(1)), Err(MemberError::UrlExists));
        list.update(2, &urls(2)).unwrap();
        list.remove(1, None).unwrap();
        list.add(3, &urls(1), false).unwrap();
    }

    #[test]
    fn total_size_of_peer_urls_is_limited() {
        let mut list = two_members();
        let long = |id: u64| vec![format!("http://{}{id}", "x".repeat(MAX_PEER_URLS_BYTES / 3))];
        list.add(3, &long(3), false).unwrap();
        list.update(2, &long(2)).unwrap();
        let before = list.clone();
        assert_eq!(list.add(4, &long(4), true), Err(MemberError::TooLarge));
        assert_eq!(list.update(1, &long(1)), Err(MemberError::TooLarge));
        assert_eq!(list, before);
        list.update(2, &urls(2)).unwrap();
        list.add(4, &long(4), true).unwrap();
    }

    #[test]
    fn last_voter_cannot_be_removed() {
        let mut list = two_members();
        list.add(3, &urls(3), true).unwrap();
        list.remove(1, None).unwrap();
        assert_eq!(list.remove(2, None), Err(MemberError::LastVoter));
        list.promote(3).unwrap();
        assert_eq!(list.promote(3), Err(MemberError::AlreadyVoter));
        list.remove(2, None).unwrap();
        assert_eq!(list.members().len(), 1);
    }

    #[test]
    fn removal_with_a_stale_list_version_is_rejected() {
        let mut list = two_members();
        list.add(3, &urls(3), false).unwrap();
        let expected_version = list.version();
        list.remove(1, Some(expected_version)).unwrap();
        assert_eq!(list.remove(2, Some(expected_version)), Err(MemberError::ListChanged));
        assert!(list.get(2).is_some());
    }

    #[test]
    fn member_is_bound_to_one_data_directory() {
        let mut list = two_members();
        list.record_bootstrap(77, &BTreeMap::from([(1, 11)]));
        assert_eq!((list.bootstrap_id(), list.data_dir_ids()), (77, BTreeMap::from([(1, 11)])));
        list.register_data_dir(2, 22, 5).unwrap();
        list.register_data_dir(2, 22, 9).unwrap();
        list.register_data_dir(2, 22, 7).unwrap();
        assert_eq!(
            list.get(2).map(|entry| (entry.folder, entry.run)),
            Some((22, 9)),
            "an older start epoch is ignored"
        );
        assert_eq!(list.register_data_dir(2, 23, 10), Err(MemberError::OtherDataDir));
        assert_eq!(list.register_data_dir(1, 12, 1), Err(MemberError::OtherDataDir));
        list.remove(2, None).unwrap();
        assert_eq!(list.register_data_dir(2, 22, 10), Err(MemberError::Removed));
        assert_eq!(list.register_data_dir(3, 23, 10), Err(MemberError::NoSuchMember));
        list.add(3, &urls(2), false).unwrap();
        list.register_data_dir(3, 23, 10).unwrap();
    }

    #[test]
    fn new_bootstrap_resets_data_directory_bindings() {
        let mut list = two_members();
        list.record_bootstrap(77, &BTreeMap::from([(1, 11), (2, 22)]));
        list.register_data_dir(1, 11, 4).unwrap();
        list.remove_all_except(1, &urls(1));
        list.record_bootstrap(78, &BTreeMap::from([(1, 11)]));
        assert_eq!(list.get(1).map(|entry| (entry.folder, entry.run)), Some((11, 0)));
        assert_eq!(list.bootstrap_id(), 78);
    }

    #[test]
    fn keep_only_reinstates_a_removed_member() {
        let mut list = two_members();
        list.remove(2, None).unwrap();
        assert_eq!(list.remove_all_except(2, &urls(2)), [1]);
        assert!(!list.is_removed(2) && list.is_removed(1));
        assert_eq!(list.members().len(), 1);
    }
}
