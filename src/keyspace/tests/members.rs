//! Property tests of the member list: invariants and consumed indexes under random commands.

use std::collections::{BTreeMap, BTreeSet};

use proptest::collection::vec;
use proptest::prelude::*;

use muster_format::MIN_DATA_VERSION;

use crate::*;

#[derive(Clone, Debug)]
enum MemberOp {
    Publish(u64, &'static str),
    Add(u64, Vec<&'static str>, bool),
    Update(u64, Vec<&'static str>),
    /// Removes the member with this id. `Some(n)` makes the request expect a member list version that is `n` below the
    /// current one.
    Remove(u64, Option<u64>),
    Promote(u64),
    KeepOnly(u64, Vec<&'static str>),
}

/// Peer URLs, and whether the member is a read replica.
type ModelMember = (Vec<&'static str>, bool);

#[derive(Debug, Default)]
struct MemberListModel {
    members: BTreeMap<u64, ModelMember>,
    removed: BTreeSet<u64>,
    names: BTreeMap<u64, &'static str>,
    index: u64,
}

fn id() -> impl Strategy<Value = u64> {
    1u64..6
}

fn urls() -> impl Strategy<Value = Vec<&'static str>> {
    vec(prop::sample::select(vec!["http://a:2380", "http://b:2380", "http://c:2380", "http://d:2380"]), 1..3)
}

fn member_op() -> impl Strategy<Value = MemberOp> {
    let name = prop::sample::select(vec!["m1", "m2", ""]);
    prop_oneof![
        3 => (id(), name).prop_map(|(id, name)| MemberOp::Publish(id, name)),
        5 => (id(), urls(), any::<bool>()).prop_map(|(id, urls, replica)| MemberOp::Add(id, urls, replica)),
        3 => (id(), urls()).prop_map(|(id, urls)| MemberOp::Update(id, urls)),
        3 => (id(), prop::option::of(0u64..3)).prop_map(|(id, seen)| MemberOp::Remove(id, seen)),
        2 => id().prop_map(MemberOp::Promote),
        1 => (id(), urls()).prop_map(|(id, urls)| MemberOp::KeepOnly(id, urls)),
    ]
}

fn texts(urls: &[&str]) -> Vec<String> {
    urls.iter().map(|url| url.to_string()).collect()
}

fn command(op: &MemberOp, version: u64) -> Command {
    match op {
        MemberOp::Publish(id, name) => {
            let (id, name, client_urls) = (*id, name.to_string(), vec![format!("http://{name}:2379")]);
            Command::Publish { id, name, client_urls, version: MIN_DATA_VERSION, remark: None }
        }
        MemberOp::Add(id, urls, replica) => {
            Command::AddMember { id: *id, peer_urls: texts(urls), replica: *replica }
        }
        MemberOp::Update(id, urls) => Command::UpdateMember { id: *id, peer_urls: texts(urls) },
        MemberOp::Remove(id, ago) => {
            Command::RemoveMember { id: *id, seen: ago.map(|ago| version.saturating_sub(ago)) }
        }
        MemberOp::Promote(id) => Command::PromoteMember { id: *id },
        MemberOp::KeepOnly(id, urls) => Command::KeepOnlyMember { id: *id, peer_urls: texts(urls) },
    }
}

impl MemberListModel {
    /// Whether a member other than `id` has one of the URLs.
    fn is_taken(&self, id: u64, urls: &[&str]) -> bool {
        self.members
            .iter()
            .any(|(other, (theirs, _))| *other != id && theirs.iter().any(|url| urls.contains(url)))
    }

    fn require_member(&self, id: u64) -> Result<(), MemberError> {
        match (self.removed.contains(&id), self.members.contains_key(&id)) {
            (true, _) => Err(MemberError::Removed),
            (false, true) => Ok(()),
            (false, false) => Err(MemberError::NoSuchMember),
        }
    }

    fn apply(&mut self, op: &MemberOp) -> Result<(), MemberError> {
        match op {
            MemberOp::Publish(id, _) if self.removed.contains(id) => {}
            MemberOp::Publish(id, name) => {
                self.names.insert(*id, name);
                self.index += 1;
            }
            MemberOp::Add(id, urls, replica) => {
                match self.require_member(*id) {
                    Ok(()) => return Err(MemberError::IdExists),
                    Err(MemberError::NoSuchMember) => {}
                    Err(other) => return Err(other),
                }
                if self.is_taken(*id, urls) {
                    return Err(MemberError::UrlExists);
                }
                self.members.insert(*id, (urls.clone(), *replica));
                self.index += 1;
            }
            MemberOp::Update(id, urls) => {
                self.require_member(*id)?;
                if self.is_taken(*id, urls) {
                    return Err(MemberError::UrlExists);
                }
                self.members.entry(*id).and_modify(|(old, _)| old.clone_from(urls));
                self.index += 1;
            }
            MemberOp::Remove(id, ago) => {
                self.require_member(*id)?;
                if ago.is_some_and(|ago| ago > 0) {
                    return Err(MemberError::ListChanged);
                }
                if !self.members.iter().any(|(other, (_, replica))| other != id && !replica) {
                    return Err(MemberError::LastVoter);
                }
                self.members.remove(id);
                self.names.remove(id);
                self.removed.insert(*id);
                self.index += 2;
            }
            MemberOp::Promote(id) => {
                self.require_member(*id)?;
                match self.members.get_mut(id) {
                    Some((_, replica)) if *replica => *replica = false,
                    _ => return Err(MemberError::AlreadyVoter),
                }
                self.index += 1;
            }
            MemberOp::KeepOnly(id, urls) => {
                for gone in self.members.keys().copied().filter(|other| other != id).collect::<Vec<_>>() {
                    self.removed.insert(gone);
                    self.names.remove(&gone);
                    self.index += 2;
                }
                self.removed.remove(id);
                self.members = BTreeMap::from([(*id, (urls.clone(), false))]);
            }
        }
        Ok(())
    }
}

proptest! {
    #[test]
    fn random_member_changes_match_the_reference_model(ops in vec(member_op(), 1..40)) {
        let (mut model, mut keyspace) = (MemberListModel::default(), Keyspace::new(10));
        keyspace.seed_member_list([(1, texts(&["http://a:2380"]))]);
        model.members.insert(1, (vec!["http://a:2380"], false));
        for op in &ops {
            let version = keyspace.member_list().version();
            let before = keyspace.member_list().clone();
            let expected = model.apply(op);
            let result = keyspace.apply(&command(op, version), LogEntryTimestamp::default(), &mut Vec::new());
            prop_assert_eq!(keyspace.index(), model.index, "{:?}", op);
            match (expected, result) {
                (Ok(()), Ok(applied)) => prop_assert!(applied.output.event().is_none() && applied.index == model.index),
                (Err(expected), Err(refusal)) => {
                    prop_assert_eq!(refusal.error, KeyError::Member(expected), "{:?}", op);
                    prop_assert_eq!(keyspace.member_list(), &before, "a refusal has changed something");
                }
                (expected, result) => prop_assert!(false, "{:?}: {:?} instead of {:?}", op, result, expected),
            }
            let list = keyspace.member_list();
            let held: BTreeMap<u64, (Vec<String>, bool)> =
                list.members().iter().map(|(id, member)| (*id, (member.peer_urls.clone(), member.replica))).collect();
            let wanted: BTreeMap<u64, (Vec<String>, bool)> =
                model.members.iter().map(|(id, (urls, replica))| (*id, (texts(urls), *replica))).collect();
            prop_assert_eq!(&held, &wanted);
            for id in 0..8 {
                prop_assert_eq!(list.is_removed(id), model.removed.contains(&id));
                prop_assert!(!(list.is_removed(id) && list.get(id).is_some()), "{} is both", id);
                let name = keyspace.members().get(id).map(|attributes| attributes.name.as_str());
                prop_assert_eq!(name, model.names.get(&id).copied());
            }
            // There is always a voter, and no two members share a URL.
            prop_assert!(held.values().any(|(_, replica)| !replica));
            let urls: Vec<&String> = held.values().flat_map(|(urls, _)| urls.iter().collect::<BTreeSet<_>>()).collect();
            prop_assert_eq!(urls.iter().collect::<BTreeSet<_>>().len(), urls.len());
            // The version grows exactly when the list changes.
            let is_change = &before != list;
            prop_assert_eq!(list.version() > version, is_change);
        }
        let mut copy = Keyspace::new(10);
        keyspace.snapshot().records().for_each(|record| copy.load_record(record).expect("a record"));
        prop_assert_eq!((copy.member_list(), copy.members(), copy.index()), (keyspace.member_list(), keyspace.members(), model.index));
    }
}
