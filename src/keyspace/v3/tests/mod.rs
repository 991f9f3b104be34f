mod compact;
mod cost;
mod model;
pub(crate) mod work_counter;

use proptest::prelude::*;

use muster_base::clock::NANOS_PER_SECOND;
use muster_format::{self as format, VERSION_0_2, record};
use muster_proto::*;

use super::auth::V3Principal;
use super::entry::KeyEntry;
use super::list::{ListItem, ListTotals, SharedList};
use super::view::ALL_KEYS;
use super::*;
use crate::{BackupValidator, Command, Keyspace, KeyspaceRecord, batch};

fn timestamp_at(seconds: i64) -> LogEntryTimestamp {
    LogEntryTimestamp { clock: seconds * NANOS_PER_SECOND, wall: 0 }
}

/// Encodes `request` as for the Raft log, decodes it and applies it. A large response is returned as `Unfinished`.
pub(super) fn apply_without_finishing_response(
    keyspace: &mut Keyspace,
    request: V3Request,
    seconds: i64,
) -> V3Result {
    let command = Command::V3(Box::new(V3Command { request, user: V3Principal::Unrestricted }));
    let commands = batch::decode(&batch::encode(&[command], VERSION_0_2).unwrap()).unwrap();
    let applied = keyspace.apply(&commands[0], timestamp_at(seconds), &mut Vec::new()).unwrap();
    keyspace.take_v3_announcement();
    applied.output.into_v3().unwrap()
}

pub(super) fn apply(keyspace: &mut Keyspace, request: V3Request, seconds: i64) -> V3Result {
    finish(apply_without_finishing_response(keyspace, request, seconds)?)
}

pub(super) fn finish(response: V3Response) -> V3Result {
    match response {
        V3Response::Unfinished(unfinished) => unfinished.finish(&CancelFlag::default()),
        complete => Ok(complete),
    }
}

/// Saves `keyspace` to an encoded snapshot and loads it again. Also asserts that a backup would hold all its v3 keys.
pub(super) fn reload(keyspace: &Keyspace) -> Keyspace {
    let (mut loaded, mut validator, snapshot) =
        (Keyspace::new(1), BackupValidator::default(), keyspace.snapshot());
    for record in snapshot.records() {
        loaded.load_record(format::decode(&format::encode(&record).unwrap()).unwrap()).unwrap();
    }
    snapshot.backup_records(0).for_each(|record| validator.validate_record(&record).unwrap());
    assert_eq!(validator.v3_counts().unwrap_or_default().keys, keyspace.v3().current().key_count() as u64);
    loaded.v3.max_history_bytes = keyspace.v3.max_history_bytes;
    loaded
}

fn restore(records: impl Iterator<Item = KeyspaceRecord>) -> Result<Keyspace, crate::backup::BackupError> {
    let chunk = records.fold(Vec::new(), |chunk, next| record::push(chunk, &next).unwrap());
    Keyspace::from_backup(1, VERSION_0_2, |add| add(&chunk))
}

pub(super) fn put_request(key: &str, value: &str, lease: i64) -> PutRequest {
    PutRequest { key: key.to_owned().into(), value: value.to_owned().into(), lease, ..PutRequest::default() }
}

pub(super) fn put(keyspace: &mut Keyspace, key: &str, value: &str) {
    apply(keyspace, V3Request::Put(put_request(key, value, 0)), 0).unwrap();
}

pub(super) fn delete_request(key: &'static str, range_end: &'static str) -> DeleteRangeRequest {
    DeleteRangeRequest { key: key.into(), range_end: range_end.into(), prev_kv: true }
}

fn compact(keyspace: &mut Keyspace) {
    let revision = keyspace.v3().revision();
    apply(keyspace, V3Request::Compact(CompactionRequest { revision, physical: false }), 0).unwrap();
}

pub(super) fn txn(operations: impl IntoIterator<Item = TxnOperation>) -> TxnRequest {
    let success = operations.into_iter().map(|operation| RequestOp { request: Some(operation) }).collect();
    TxnRequest { success, ..TxnRequest::default() }
}

pub(super) fn all_keys() -> RangeRequest {
    RangeRequest { key: "\0".into(), range_end: "\0".into(), ..RangeRequest::default() }
}

pub(super) fn keyspace_with_keys(count: usize) -> Keyspace {
    let mut keyspace = Keyspace::new(1);
    (0..count).for_each(|n| put(&mut keyspace, &format!("k{n:05}"), "value"));
    keyspace
}

impl ListItem for u64 {
    fn totals(&self) -> ListTotals {
        ListTotals { items: 1, bytes: *self, ..ListTotals::default() }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn list_behaves_like_a_vector(steps in prop::collection::vec((0..5, 0..5000usize, 0..700usize), 1..40)) {
        let (mut list, mut vector) = (SharedList::default(), Vec::new());
        for (action, start, count) in steps {
            let (frozen, frozen_vector) = (list.clone(), vector.clone());
            let start = start % (vector.len() + 1);
            let positions = start..(start + count).min(vector.len());
            match action {
                0 => {
                    list.remove(positions.clone());
                    vector.drain(positions);
                }
                1 => {
                    prop_assert_eq!(list.totals_in(positions.clone()), list.slice(positions.clone()).totals());
                    prop_assert!(list.slice(positions.clone()).iter().eq(&vector[positions.clone()]));
                    positions.for_each(|n| assert_eq!(list.replace(n, 3), Some(std::mem::replace(&mut vector[n], 3))));
                }
                _ => (0..count).for_each(|n| {
                    let position = if action == 2 { vector.len() } else { (start + n * 7) % (vector.len() + 1) };
                    list.insert(position, n as u64 + 1);
                    vector.insert(position, n as u64 + 1);
                }),
            }
            prop_assert!(list.iter().eq(&vector) && frozen.iter().eq(&frozen_vector));
            prop_assert_eq!((list.len(), list.totals().bytes, list.first()), (vector.len(), vector.iter().sum(), vector.first()));
            prop_assert_eq!(list.item_at_byte_offset(vector.iter().take(start).sum()), vector.get(start));
        }
    }
}

#[test]
fn snapshot_has_no_v3_records_if_no_v3_key_was_written() {
    let mut keyspace = Keyspace::new(1);
    apply(&mut keyspace, V3Request::DeleteRange(delete_request("a", "")), 0).unwrap();
    apply(&mut keyspace, V3Request::Put(put_request("a", "", 7)), 0).unwrap_err();
    assert!(!keyspace.snapshot().records().any(|record| matches!(record, KeyspaceRecord::V3(_))));
}

#[test]
fn transactions_are_validated_as_in_etcd() {
    let put = |key| TxnOperation::Put(put_request(key, "", 0));
    let delete = |key, end| TxnOperation::DeleteRange(delete_request(key, end));
    let nested = |operation| TxnOperation::Txn(txn([operation]));
    let either = TxnRequest { failure: txn([put("a")]).success, ..txn([put("a")]) };
    let read = || TxnOperation::Range(all_keys());
    let deep = (0..32).fold(read(), |inner, _| nested(inner));
    for (operations, expected) in [
        (vec![put("a"), put("a")], Err(V3Error::DuplicateKey)),
        (vec![put("b"), delete("a", "c")], Err(V3Error::DuplicateKey)),
        (vec![put("c"), delete("a", "c"), delete("a", "")], Ok(())),
        (vec![nested(put("a")), put("a")], Err(V3Error::DuplicateKey)),
        (vec![nested(delete("a", "")), nested(put("a"))], Err(V3Error::DuplicateKey)),
        (vec![TxnOperation::Txn(either)], Ok(())),
        (vec![put("")], Err(V3Error::EmptyKey)),
        (vec![read(); 128], Ok(())),
        (vec![read(); 129], Err(V3Error::TooManyOps)),
        (vec![TxnOperation::Txn(txn(vec![read(); 128]))], Err(V3Error::TooManyOps)),
    ] {
        assert_eq!(validate_txn(&txn(operations.clone()), 128), expected, "{operations:?}");
    }
    assert!(validate_txn(&txn([deep]), 128).unwrap_err().to_string().contains("32 levels"));
}

#[test]
fn large_results_are_built_later_and_ignore_later_writes() {
    let mut keyspace = keyspace_with_keys(2000);
    let before = keyspace.v3().current().range(&all_keys()).unwrap().kvs;
    let delete = TxnOperation::Txn(txn([TxnOperation::DeleteRange(delete_request("k", "l"))]));
    let request = V3Request::Txn(txn([TxnOperation::Range(all_keys()), delete]));
    let response = apply_without_finishing_response(&mut keyspace, request, 0).unwrap();
    std::assert_matches!(response, V3Response::Unfinished(_));
    put(&mut keyspace, "k", "later");
    let V3Response::Txn(response) = finish(response).unwrap() else { panic!("not a transaction") };
    let results: Vec<_> = response.responses.into_iter().filter_map(|op| op.response).collect();
    let [TxnResult::Range(range), TxnResult::Txn(nested)] = &results[..] else { panic!("{results:?}") };
    let Some(TxnResult::DeleteRange(deleted)) = &nested.responses[0].response else { panic!("{nested:?}") };
    assert!(before.len() == 2000 && range.kvs == before && deleted.prev_kvs == before);
}

#[test]
fn pieces_of_a_range_add_up_to_the_range() {
    let view = keyspace_with_keys(500).v3().view();
    let pieces: Vec<_> =
        view.select(&all_keys(), &CancelFlag::default()).unwrap().into_chunks(4096).collect();
    assert!(pieces.len() > 10);
    assert_eq!(pieces.concat(), view.range(&all_keys()).unwrap().kvs);
}

#[test]
fn conditions_over_too_many_keys_are_refused() {
    let mut keyspace = keyspace_with_keys(1000);
    let compare = Compare { key: "k".into(), range_end: "l".into(), ..Compare::default() };
    let request =
        |count| V3Request::Txn(TxnRequest { compare: vec![compare.clone(); count], ..TxnRequest::default() });
    apply(&mut keyspace, request(write::MAX_COMPARED_KEYS / 1000), 0).unwrap();
    let error = apply(&mut keyspace, request(write::MAX_COMPARED_KEYS / 1000 + 1), 0).unwrap_err();
    assert_eq!(error.code(), Code::InvalidArgument);
}

#[test]
fn compaction_frees_deleted_keys_and_reports_dropped_events() {
    for (count, has_events) in [(1024, true), (1025, false)] {
        let mut keyspace = keyspace_with_keys(count);
        apply(&mut keyspace, V3Request::DeleteRange(delete_request("k", "l")), 0).unwrap();
        let size = keyspace.v3().size_bytes();
        compact(&mut keyspace);
        let keyspace = reload(&keyspace);
        let (state, revision) = (keyspace.v3(), keyspace.v3().revision());
        assert!(state.size_bytes() < if has_events { size } else { 1 });
        let events = state.current().events(ALL_KEYS, revision, 1).map(|page| page.events.len());
        assert_eq!(
            events,
            if has_events { Ok(count) } else { Err(EventsCompactedError { compact_revision: revision + 1 }) }
        );
    }
}

#[test]
fn revision_that_puts_and_deletes_one_key_survives_compaction_and_snapshots() {
    let write = || TxnOperation::Put(put_request("k00000", "new", 0));
    let delete = || TxnOperation::DeleteRange(delete_request("k", "\0"));
    for operations in [vec![write(), delete()], vec![delete(), write()], vec![delete(), write(), delete()]] {
        let (mut keyspace, request) = (keyspace_with_keys(1), txn(operations));
        let old = keyspace.v3().current().get(b"k00000");
        validate_txn(&request, 128).unwrap();
        apply(&mut keyspace, V3Request::Txn(request.clone()), 0).unwrap();
        let mut keyspace = reload(&keyspace);
        let events = keyspace.v3().current().events(ALL_KEYS, 3, 1).unwrap().events;
        assert_eq!(events.len(), request.success.len());
        for (index, event) in events.iter().enumerate() {
            let is_recreated = index > 0 && event.kind() == EventType::Put;
            assert_eq!(event.prev_kv, old.clone().filter(|_| !is_recreated));
        }
        let keys = keyspace.v3().current().range(&all_keys());
        compact(&mut keyspace);
        assert_eq!(reload(&keyspace).v3().current().range(&all_keys()), keys);
    }
}

#[test]
fn loading_a_snapshot_does_not_change_automatic_compaction() {
    let mut steady = keyspace_with_keys(100);
    steady.v3.max_history_bytes = 20_000;
    let mut reloaded = reload(&steady);
    for n in 0..600 {
        for keyspace in [&mut steady, &mut reloaded] {
            put(keyspace, "a", &"x".repeat(n % 200));
            if n == 50 {
                apply(keyspace, V3Request::DeleteRange(delete_request("k", "l")), 0).unwrap();
            }
        }
        if n % 40 == 11 {
            reloaded = reload(&reloaded);
        }
        assert_eq!(steady.v3().compact_revision(), reloaded.v3().compact_revision());
        assert!(steady.v3().history_bytes() < 28_000);
    }
    assert!((19_000..21_000).contains(&steady.v3().history_bytes()), "{}", steady.v3().history_bytes());
    assert_eq!(
        steady.v3().current().hash(0, &CancelFlag::default()),
        reloaded.v3().current().hash(0, &CancelFlag::default())
    );
}

#[test]
fn hash_of_a_revision_ignores_later_writes() {
    let (mut keyspace, mut other) = (keyspace_with_keys(3), keyspace_with_keys(3));
    put(&mut keyspace, "k00001", "one");
    put(&mut other, "k00001", "two");
    let hash = keyspace.v3().current().hash(0, &CancelFlag::default());
    assert_ne!(hash, other.v3().current().hash(0, &CancelFlag::default()));
    put(&mut keyspace, "k00001", "later");
    assert_eq!(keyspace.v3().current().hash(5, &CancelFlag::default()), hash);
    assert_eq!(keyspace.v3().current().hash(7, &CancelFlag::default()), Err(V3Error::FutureRevision));
}

#[test]
fn no_space_alarm_refuses_only_requests_that_add_data() {
    let mut keyspace = keyspace_with_keys(2);
    let alarm = |action: AlarmAction| {
        V3Request::Alarm(AlarmRequest {
            action: action.into(),
            member_id: 9,
            alarm: AlarmType::NoSpace.into(),
        })
    };
    apply(&mut keyspace, alarm(AlarmAction::Activate), 0).unwrap();
    let mut keyspace = reload(&keyspace);
    let grant = V3Request::LeaseGrant(LeaseGrantRequest { ttl: 5, id: 0 });
    let write = put_request("a", "", 0);
    for request in [V3Request::Put(write.clone()), V3Request::Txn(txn([TxnOperation::Put(write)])), grant] {
        assert_eq!(apply(&mut keyspace, request, 0), Err(V3Error::NoSpace));
    }
    apply(&mut keyspace, V3Request::DeleteRange(delete_request("k", "l")), 0).unwrap();
    compact(&mut keyspace);
    apply(&mut keyspace, alarm(AlarmAction::Deactivate), 0).unwrap();
    put(&mut keyspace, "a", "");
}

#[test]
fn picked_lease_ids_skip_used_ones_and_are_not_reused() {
    let mut keyspace = Keyspace::new(1);
    let grant = |keyspace: &mut Keyspace, id, ttl| match apply(
        keyspace,
        V3Request::LeaseGrant(LeaseGrantRequest { ttl, id }),
        0,
    )? {
        V3Response::LeaseGrant(granted) => Ok((granted.id, granted.ttl)),
        other => panic!("{other:?}"),
    };
    assert_eq!(grant(&mut keyspace, 1, -5), Ok((1, 2)));
    assert_eq!(grant(&mut keyspace, 0, MAX_LEASE_TTL_SECONDS), Ok((2, MAX_LEASE_TTL_SECONDS)));
    assert_eq!(grant(&mut keyspace, 0, MAX_LEASE_TTL_SECONDS + 1), Err(V3Error::LeaseTtlTooLarge));
    apply(&mut keyspace, V3Request::LeaseRevoke(LeaseRevokeRequest { id: 2 }), 0).unwrap();
    assert_eq!(grant(&mut reload(&keyspace), 0, 9), Ok((3, 9)));
}

#[test]
fn restored_lease_has_the_time_that_was_left() {
    let mut source = Keyspace::new(1);
    apply(&mut source, V3Request::LeaseGrant(LeaseGrantRequest { ttl: 30, id: 1 }), 100).unwrap();
    apply(&mut source, V3Request::Put(put_request("a", "", 1)), 100).unwrap();
    let mut restored = restore(source.snapshot().backup_records(timestamp_at(110).clock)).unwrap();
    for (seconds, keys, next_expiry) in [(500, 1, Some(timestamp_at(520).clock)), (520, 0, None)] {
        restored.apply(&Command::Expire, timestamp_at(seconds), &mut Vec::new()).unwrap();
        assert_eq!((restored.v3().current().key_count(), restored.next_expiry()), (keys, next_expiry));
    }
}

#[test]
fn restore_over_existing_keys_raises_the_revision_and_ends_watches() {
    let (mut live, backup) = (keyspace_with_keys(5).v3, keyspace_with_keys(2).v3);
    live.replace_with_restored(backup);
    assert_eq!((live.revision(), live.current().key_count()), (7, 2));
    assert_eq!(live.current().events(ALL_KEYS, 7, 1), Err(EventsCompactedError { compact_revision: 8 }));
}

#[test]
fn damaged_records_are_rejected() {
    let records: Vec<_> = keyspace_with_keys(2).snapshot().backup_records(0).collect();
    let delete = KeyspaceRecord::V3(V3Record::Delete { revision: 3, key: "missing".into() });
    for order in [&[0, 2][..], &[0, 1, 1], &[0, 1, 3, 2], &[0, 1, 2, 4]] {
        assert!(
            restore(order.iter().map(|n| records.get(*n).unwrap_or(&delete).clone())).is_err(),
            "{order:?}"
        );
    }
    assert!(postcard::from_bytes::<KeyEntry>(&[5, 9, 0, 0, 0, b'k']).is_err());
}

#[test]
fn import_keeps_the_history_after_the_compact_revision() {
    let mut import = V3Importer::new(4);
    let key_value = |key: &'static str, mod_revision, version| KeyValue {
        key: key.into(),
        mod_revision,
        version,
        create_revision: 2,
        ..KeyValue::default()
    };
    for (key, revision, version) in [("a", 2, 1), ("a", 3, 2), ("b", 3, 1), ("a", 5, 3), ("b", 6, 0)] {
        import.add_key_value(&key_value(key, revision, version)).unwrap();
    }
    assert_eq!(import.add_key_value(&key_value("c", 5, 1)), Err(V3ImportError::OutOfOrder(5)));
    import.add_lease(7, 60);
    import.add_role("reader", &[Permission { key: "a".into(), ..Permission::default() }]).unwrap();
    import.add_user("root", Some("hash"), &["root".into(), "reader".into()]).unwrap();
    import.enable_auth().unwrap();
    let restored = restore(import.backup_records()).unwrap();
    let state = restored.v3();
    let read =
        |revision| state.current().range(&RangeRequest { revision, ..all_keys() }).map(|range| range.kvs);
    assert_eq!(read(0), Ok(vec![key_value("a", 5, 3)]));
    assert_eq!(read(4), Ok(vec![key_value("a", 3, 2), key_value("b", 3, 1)]));
    assert_eq!(read(3), Err(V3Error::Compacted));
    assert_eq!((state.revision(), state.leases().len(), state.auth().is_enabled()), (6, 1, true));
}
