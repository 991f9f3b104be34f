//! Compares the v3 state with a naive model that keeps a full copy of the keys for every revision.

use std::collections::BTreeMap;

use proptest::collection::vec;
use proptest::prelude::*;

use muster_base::clock::NANOS_PER_SECOND;
use muster_proto::*;

use super::super::*;
use super::{apply, reload};
use crate::{Command, Keyspace};

type Keys = BTreeMap<Bytes, KeyValue>;

#[derive(Clone)]
struct Model {
    /// The keys at each revision; index 0 is unused.
    revisions: Vec<Keys>,
    compacted: i64,
    /// TTL and deadline of each lease, in seconds.
    leases: BTreeMap<i64, (i64, i64)>,
}

fn in_range<'a>(keys: &'a Keys, key: &'a [u8], end: &'a [u8]) -> impl Iterator<Item = &'a KeyValue> {
    keys.values().filter(move |kv| {
        if end.is_empty() { kv.key == key } else { kv.key[..] >= *key && (end == [0] || kv.key[..] < *end) }
    })
}

impl Model {
    fn revision(&self) -> i64 {
        self.revisions.len() as i64 - 1
    }

    fn keys(&self) -> &Keys {
        &self.revisions[self.revisions.len() - 1]
    }

    /// Returns the revision that a request has reached if it has turned the current keys into `keys`.
    fn header(&self, keys: &Keys) -> Option<ResponseHeader> {
        header(self.revision() + i64::from(keys != self.keys()))
    }

    fn commit(&mut self, keys: Keys) {
        if keys != *self.keys() {
            self.revisions.push(keys);
        }
    }

    fn range(&self, keys: &Keys, request: &RangeRequest) -> Result<RangeResponse, V3Error> {
        let source = match request.revision {
            ..=0 => keys,
            revision if revision > self.revision() => return Err(V3Error::FutureRevision),
            revision if revision < self.compacted => return Err(V3Error::Compacted),
            revision => &self.revisions[revision as usize],
        };
        let mut kvs: Vec<_> = in_range(source, &request.key, &request.range_end).cloned().collect();
        let (count, limit) =
            (kvs.len() as i64, if request.limit > 0 { request.limit as usize } else { 1000 });
        if request.sort_order == 0 && request.min_mod_revision == 0 && request.max_create_revision == 0 {
            kvs.truncate(limit + 1);
        }
        kvs.retain(|kv| !request.count_only && kv.mod_revision >= request.min_mod_revision);
        kvs.retain(|kv| {
            request.max_create_revision == 0 || kv.create_revision <= request.max_create_revision
        });
        let sort_key = |kv: &KeyValue| match request.sort_target() {
            SortTarget::Key => (0, kv.key.clone()),
            SortTarget::Value => (0, kv.value.clone()),
            SortTarget::Version => (kv.version, Bytes::new()),
            SortTarget::Create => (kv.create_revision, Bytes::new()),
            SortTarget::Mod => (kv.mod_revision, Bytes::new()),
        };
        if request.sort_order() == SortOrder::Descend {
            kvs.sort_by_key(|kv| std::cmp::Reverse(sort_key(kv)));
        } else {
            kvs.sort_by_key(sort_key);
        }
        let more = kvs.len() > limit;
        kvs.truncate(limit);
        kvs.iter_mut().filter(|_| request.keys_only).for_each(|kv| kv.value.clear());
        Ok(RangeResponse { header: self.header(keys), kvs, more, count })
    }

    fn put(&self, keys: &mut Keys, request: &PutRequest) -> Result<PutResponse, V3Error> {
        let (old, revision) = (keys.get(&request.key).cloned(), self.revision() + 1);
        if request.lease != 0 && !self.leases.contains_key(&request.lease) {
            return Err(V3Error::LeaseNotFound);
        }
        if old.is_none() && (request.ignore_value || request.ignore_lease) {
            return Err(V3Error::KeyNotFound);
        }
        let new = KeyValue { key: request.key.clone(), create_revision: revision, ..KeyValue::default() };
        let mut new = old.clone().unwrap_or(new);
        (new.mod_revision, new.version) = (revision, new.version + 1);
        if !request.ignore_value {
            new.value = request.value.clone();
        }
        if !request.ignore_lease {
            new.lease = request.lease;
        }
        keys.insert(request.key.clone(), new);
        Ok(PutResponse { header: header(revision), prev_kv: old.filter(|_| request.prev_kv) })
    }

    fn delete(&self, keys: &mut Keys, request: &DeleteRangeRequest) -> DeleteRangeResponse {
        let gone: Vec<_> = in_range(keys, &request.key, &request.range_end).cloned().collect();
        keys.retain(|_, kv| !gone.contains(kv));
        let deleted = gone.len() as i64;
        let prev_kvs = if request.prev_kv { gone } else { Vec::new() };
        DeleteRangeResponse { header: self.header(keys), deleted, prev_kvs }
    }

    fn holds(&self, compare: &Compare) -> bool {
        let mut kvs: Vec<_> = in_range(self.keys(), &compare.key, &compare.range_end).cloned().collect();
        if kvs.is_empty() && compare.target() == CompareTarget::Value {
            return false;
        }
        kvs.resize(kvs.len().max(1), KeyValue::default());
        kvs.iter().all(|kv| {
            let order = match compare.target_union.as_ref().unwrap() {
                CompareOperand::Version(operand) => kv.version.cmp(operand),
                CompareOperand::CreateRevision(operand) => kv.create_revision.cmp(operand),
                CompareOperand::ModRevision(operand) => kv.mod_revision.cmp(operand),
                CompareOperand::Value(operand) => kv.value.cmp(operand),
                CompareOperand::Lease(operand) => kv.lease.cmp(operand),
            };
            [order.is_eq(), order.is_gt(), order.is_lt(), order.is_ne()][compare.result as usize]
        })
    }

    fn txn(&self, keys: &mut Keys, request: &TxnRequest) -> Result<TxnResponse, V3Error> {
        let succeeded = request.compare.iter().all(|compare| self.holds(compare));
        let mut responses = Vec::new();
        for operation in if succeeded { &request.success } else { &request.failure } {
            let result = match operation.request.as_ref().unwrap() {
                TxnOperation::Range(range) if range.revision < self.compacted.min(0) => {
                    return Err(V3Error::Compacted);
                }
                TxnOperation::Range(range) => TxnResult::Range(self.range(keys, range)?),
                TxnOperation::Put(put) => TxnResult::Put(self.put(keys, put)?),
                TxnOperation::DeleteRange(delete) => TxnResult::DeleteRange(self.delete(keys, delete)),
                TxnOperation::Txn(txn) => TxnResult::Txn(self.txn(keys, txn)?),
            };
            responses.push(ResponseOp { response: Some(result) });
        }
        Ok(TxnResponse { header: header(0), succeeded, responses })
    }

    fn revoke(&mut self, id: i64) -> Result<(), V3Error> {
        self.leases.remove(&id).ok_or(V3Error::LeaseNotFound)?;
        let mut keys = self.keys().clone();
        keys.retain(|_, kv| kv.lease != id);
        self.commit(keys);
        Ok(())
    }

    fn expire(&mut self, now: i64) {
        let due = self.leases.iter().map(|(id, (_, deadline))| (*deadline, *id));
        for (_, id) in due.filter(|(deadline, _)| *deadline <= now).collect::<BTreeSet<_>>() {
            self.revoke(id).unwrap();
        }
    }

    fn apply(&mut self, request: &V3Request, now: i64) -> V3Result {
        let mut keys = self.keys().clone();
        let response = match request {
            V3Request::Put(put) => V3Response::Put(self.put(&mut keys, put)?),
            V3Request::DeleteRange(delete) => V3Response::DeleteRange(self.delete(&mut keys, delete)),
            V3Request::Txn(txn) => {
                let response = self.txn(&mut keys, txn)?;
                V3Response::Txn(TxnResponse { header: self.header(&keys), ..response })
            }
            V3Request::Compact(request) if request.revision <= self.compacted => {
                return Err(V3Error::Compacted);
            }
            V3Request::Compact(request) if request.revision > self.revision() => {
                return Err(V3Error::FutureRevision);
            }
            V3Request::Compact(request) => {
                self.compacted = request.revision;
                V3Response::Compact(CompactionResponse { header: self.header(&keys) })
            }
            V3Request::LeaseGrant(grant) if self.leases.contains_key(&grant.id) => {
                return Err(V3Error::LeaseExists);
            }
            V3Request::LeaseGrant(grant) => {
                let (id, ttl) = (grant.id, grant.ttl.max(2));
                self.leases.insert(id, (ttl, now + ttl));
                V3Response::LeaseGrant(LeaseGrantResponse {
                    header: self.header(&keys),
                    id,
                    ttl,
                    error: String::new(),
                })
            }
            V3Request::LeaseRevoke(revoke) => {
                self.revoke(revoke.id)?;
                return Ok(V3Response::LeaseRevoke(LeaseRevokeResponse { header: header(self.revision()) }));
            }
            V3Request::LeaseKeepAlive(LeaseKeepAliveRequest { id }) => {
                self.leases.entry(*id).and_modify(|(ttl, deadline)| *deadline = now + *ttl);
                let ttl = self.leases.get(id).map_or(0, |(ttl, _)| *ttl);
                V3Response::LeaseKeepAlive(LeaseKeepAliveResponse {
                    header: self.header(&keys),
                    id: *id,
                    ttl,
                })
            }
            other => unreachable!("{other:?} is not generated"),
        };
        self.commit(keys);
        Ok(response)
    }

    /// Returns the events from revision `from` on, sorted by revision and key.
    fn events(&self, from: i64) -> Vec<Event> {
        let mut events = Vec::new();
        for revision in from.max(2)..=self.revision() {
            let (old, new) = (&self.revisions[revision as usize - 1], &self.revisions[revision as usize]);
            for key in old.keys().chain(new.keys()).collect::<BTreeSet<_>>() {
                let deleted = KeyValue { key: key.clone(), mod_revision: revision, ..KeyValue::default() };
                let kv = Some(new.get(key).cloned().unwrap_or(deleted));
                let prev_kv = old.get(key).cloned().filter(|_| revision > self.compacted);
                if old.get(key) != new.get(key) {
                    events.push(Event { kind: i32::from(!new.contains_key(key)), kv, prev_kv });
                }
            }
        }
        events
    }
}

fn key() -> impl Strategy<Value = Bytes> {
    prop_oneof![3 => "[a-d]", 1 => "[a-d][0-4][05]"].prop_map(Bytes::from)
}

/// Generates a key and a range end.
fn key_range() -> impl Strategy<Value = (Bytes, Bytes)> {
    (key(), prop_oneof![2 => Just(Bytes::new()), 1 => Just(Bytes::from("\0")), 2 => key()])
}

fn rarely(values: std::ops::Range<i64>) -> impl Strategy<Value = i64> {
    prop_oneof![3 => Just(0), 1 => values]
}

prop_compose! {
    fn range()((key, range_end) in key_range(), limit in rarely(-1..4), revision in rarely(-1..30),
        (sort_order, sort_target) in (0..3, 0..5), shape in 0..6,
        (min_mod_revision, max_create_revision) in (rarely(1..20), rarely(1..20))) -> RangeRequest {
        RangeRequest {
            key, range_end, limit, revision, sort_order, sort_target, min_mod_revision, max_create_revision,
            keys_only: shape == 0, count_only: shape == 1, ..RangeRequest::default()
        }
    }
}

prop_compose! {
    fn put()(key in key(), value in "[xy]{0,2}", lease in rarely(1..3), prev_kv: bool, ignored in 0..12) -> PutRequest {
        let (ignore_value, ignore_lease) = (ignored == 0, ignored == 1);
        let value = if ignore_value { Bytes::new() } else { value.into() };
        PutRequest { key, value, lease: if ignore_lease { 0 } else { lease }, prev_kv, ignore_value, ignore_lease }
    }
}

prop_compose! {
    fn delete()((key, range_end) in key_range(), prev_kv: bool) -> DeleteRangeRequest {
        DeleteRangeRequest { key, range_end, prev_kv }
    }
}

prop_compose! {
    fn compare()((key, range_end) in key_range(), result in 0..4, target in 0..5, number in 0..4i64) -> Compare {
        use CompareOperand::*;
        let operands = [Version(number), CreateRevision(number), ModRevision(number * 3), Value("x".into()), Lease(number)];
        Compare { result, target, key, range_end, target_union: Some(operands[target as usize].clone()) }
    }
}

fn txn(depth: u32) -> BoxedStrategy<TxnRequest> {
    // A delete without an upper bound may overlap a put, as in etcd. The model cannot list both events.
    let delete = delete().prop_filter("bounded", |delete| delete.range_end != "\0");
    let simple = prop_oneof![
        range().prop_map(TxnOperation::Range),
        put().prop_map(TxnOperation::Put),
        delete.prop_map(TxnOperation::DeleteRange)
    ];
    let branch = (
        vec(simple, 0..4),
        if depth == 0 { Just(None).boxed() } else { prop::option::of(txn(depth - 1)).boxed() },
    );
    let branch = branch.prop_map(|(mut operations, nested)| {
        if let Some(nested) = nested {
            operations.insert(operations.len() / 2, TxnOperation::Txn(nested));
        }
        operations.into_iter().map(|operation| RequestOp { request: Some(operation) }).collect::<Vec<_>>()
    });
    let branch = branch.boxed();
    let parts = (vec(compare(), 0..3), branch.clone(), branch);
    parts.prop_map(|(compare, success, failure)| TxnRequest { compare, success, failure }).boxed()
}

fn request() -> impl Strategy<Value = V3Request> {
    let many_puts = ("[a-d]", rarely(1..3)).prop_map(|(prefix, lease)| {
        let put = |n| PutRequest { key: format!("{prefix}{n:02}").into(), lease, ..PutRequest::default() };
        let success = (0..50).map(|n| RequestOp { request: Some(TxnOperation::Put(put(n))) }).collect();
        V3Request::Txn(TxnRequest { success, ..TxnRequest::default() })
    });
    prop_oneof![
        6 => put().prop_map(V3Request::Put),
        2 => delete().prop_map(V3Request::DeleteRange),
        4 => txn(1).prop_map(V3Request::Txn),
        1 => many_puts,
        1 => (-1..30i64).prop_map(|revision| V3Request::Compact(CompactionRequest { revision, physical: false })),
        3 => (1..3i64, 0..8i64).prop_map(|(id, ttl)| V3Request::LeaseGrant(LeaseGrantRequest { id, ttl })),
        1 => (1..3i64).prop_map(|id| V3Request::LeaseRevoke(LeaseRevokeRequest { id })),
        1 => (1..3i64).prop_map(|id| V3Request::LeaseKeepAlive(LeaseKeepAliveRequest { id })),
    ]
}

/// Reads all events from `from` on in small pages.
fn paged_events(view: &V3View, mut from: i64) -> Vec<Event> {
    let mut events = Vec::new();
    while from <= view.revision() {
        let page = view.events(view::ALL_KEYS, from, 200).unwrap();
        assert!(page.next_revision > from);
        events.extend(page.events);
        from = page.next_revision;
    }
    events.sort_by_key(|event| event.kv.as_ref().map(|kv| (kv.mod_revision, kv.key.clone())));
    events
}

fn assert_same_state(state: &V3State, model: &Model) {
    assert_eq!((state.revision(), state.compact_revision()), (model.revision(), model.compacted));
    let from = model.compacted.max(1);
    assert_eq!(paged_events(state.current(), from), model.events(from));
    for revision in from..=model.revision() {
        let all =
            RangeRequest { key: "a".into(), range_end: "\0".into(), revision, ..RangeRequest::default() };
        assert_eq!(state.current().range(&all), model.range(model.keys(), &all));
    }
    assert!(model.compacted < 1 || state.current().events(view::ALL_KEYS, model.compacted - 1, 1).is_err());
    for id in 1..3 {
        let attached = model.keys().values().filter(|kv| kv.lease == id).map(|kv| &kv.key[..]);
        assert!(state.leases().keys(id).eq(attached));
        let lease =
            state.leases().get(id).map(|lease| (lease.granted_ttl, lease.deadline / NANOS_PER_SECOND));
        assert_eq!(lease, model.leases.get(&id).copied());
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    /// `reloaded` goes through a snapshot now and then, and must stay equal to `steady`, which never does.
    #[test]
    fn state_matches_the_model(steps in vec((request(), rarely(1..3), range(), 0..8), 1..50)) {
        let mut model = Model { revisions: vec![Keys::new(); 2], compacted: -1, leases: BTreeMap::new() };
        let (mut steady, mut reloaded, mut now) = (Keyspace::new(1), Keyspace::new(1), 0);
        for (request, pause, read, reload_dice) in steps {
            if validate_request(&request, 128).is_err() {
                continue;
            }
            now += pause;
            model.expire(now);
            let expected = model.apply(&request, now);
            for keyspace in [&mut steady, &mut reloaded] {
                if let V3Request::Txn(txn) = &request && is_read_only(txn) {
                    let at = LogEntryTimestamp { clock: now * NANOS_PER_SECOND, wall: 0 };
                    keyspace.apply(&Command::Expire, at, &mut Vec::new()).unwrap();
                    prop_assert_eq!(keyspace.v3().current().txn(txn, &CancelFlag::default()).map(V3Response::Txn), expected.clone());
                }
                let result = apply(keyspace, request.clone(), now);
                // With several faults in one transaction, the model may report another one first.
                if !(matches!(request, V3Request::Txn(_)) && result.is_err() && expected.is_err()) {
                    prop_assert_eq!(&result, &expected, "{:?}", request);
                }
                prop_assert_eq!(keyspace.v3().current().range(&read), model.range(model.keys(), &read));
            }
            if reload_dice == 0 {
                reloaded = reload(&reloaded);
            }
            prop_assert_eq!(steady.v3().size_bytes(), reloaded.v3().size_bytes());
        }
        prop_assert_eq!(steady.v3().current().hash(0, &CancelFlag::default()), reloaded.v3().current().hash(0, &CancelFlag::default()));
        assert_same_state(steady.v3(), &model);
        assert_same_state(reloaded.v3(), &model);
    }
}
