//! Compares the counted work of requests with their estimates and with the budget of Raft's thread.

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use muster_proto::*;

use super::super::cost::BYTES_PER_RESULT_KEY;
use super::super::entry::KeyEntry;
use super::super::*;
use super::work_counter::{COMPARED_BYTES, REMOVALS, RESULT_KEYS, VISITED_ITEMS};
use super::{
    all_keys, apply, apply_without_finishing_response, delete_request, finish, keyspace_with_keys, put,
    put_request, txn,
};
use crate::Keyspace;

const VALUE_BYTES: usize = 4096;

/// Comparisons per value and level of the heap: up to one on the way in and three on the way out.
const COMPARISONS_PER_LEVEL: u64 = 4;

fn measure<T>(work: impl FnOnce() -> T) -> (T, RequestCost) {
    let take = || RequestCost {
        visited_keys: VISITED_ITEMS.take(),
        compared_bytes: COMPARED_BYTES.take() / COMPARISONS_PER_LEVEL,
        held_bytes: RESULT_KEYS.take() * BYTES_PER_RESULT_KEY,
        scratch_bytes: 0,
    };
    take();
    (work(), take())
}

/// Returns 300 keys with equal values. The history has 400 puts and the deletion of 100 keys.
fn keyspace_with_history() -> Keyspace {
    let mut keyspace = Keyspace::new(1);
    (0..400).for_each(|n| put(&mut keyspace, &format!("k{:03}", n * 7 % 400), &"v".repeat(VALUE_BYTES)));
    apply(&mut keyspace, V3Request::DeleteRange(delete_request("k1", "k2")), 0).unwrap();
    keyspace
}

fn bounds() -> impl Strategy<Value = (Bytes, Bytes)> {
    let key = || (0..400u32).prop_map(|n| Bytes::from(format!("k{n:03}")));
    (key(), prop_oneof![key(), Just(Bytes::new()), Just(Bytes::from("l"))])
}

fn range() -> impl Strategy<Value = TxnOperation> {
    let number = || prop_oneof![4 => Just(0), 1 => Just(1), 2 => 1..400i64];
    (bounds(), number(), number(), number(), 0..3, 0..5, prop::bool::weighted(0.1)).prop_map(
        |((key, range_end), limit, revision, min_mod_revision, sort_order, sort_target, count_only)| {
            TxnOperation::Range(RangeRequest {
                key,
                range_end,
                limit,
                revision,
                min_mod_revision,
                sort_order,
                sort_target,
                count_only,
                ..Default::default()
            })
        },
    )
}

fn read_only_txn() -> impl Strategy<Value = TxnRequest> {
    let compare = bounds().prop_map(|(key, range_end)| Compare {
        key,
        range_end,
        target: CompareTarget::Value.into(),
        target_union: Some(CompareOperand::Value("v".repeat(VALUE_BYTES).into())),
        ..Default::default()
    });
    (vec(compare, 0..2), vec(range(), 0..8), vec(range(), 0..8)).prop_map(|(compare, success, failure)| {
        TxnRequest { compare, failure: txn(failure).success, ..txn(success) }
    })
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::with_cases(128) })]

    #[test]
    fn counted_work_stays_within_the_estimate(reads in vec(read_only_txn(), 1..5), (key, range_end) in bounds()) {
        let mut keyspace = keyspace_with_history();
        let view = keyspace.v3().view();
        // An operation may visit its own key, and one key beyond its limit, without counting them.
        let slack = |operations: usize| RequestCost::of_result_keys(2 * operations);
        for read in &reads {
            let (estimate, estimating) = measure(|| view.read_only_txn_cost(read));
            prop_assert_eq!(estimating, RequestCost::default());
            let (_, work) = measure(|| view.txn(read, &CancelFlag::default()).unwrap());
            prop_assert!(work.is_within(estimate + slack(8)), "{work:?} {estimate:?}");
        }
        let mut operations: Vec<_> = reads.into_iter().map(TxnOperation::Txn).collect();
        operations.insert(1, TxnOperation::DeleteRange(DeleteRangeRequest { key, range_end, prev_kv: true }));
        let write = V3Request::Txn(txn(operations));
        let budget = view.write_cost(&write).apply + RequestCost::MAX_INLINE + slack(64);
        let (response, work) = measure(|| apply_without_finishing_response(&mut keyspace, write, 0).unwrap());
        prop_assert!(work.is_within(budget), "on Raft's thread: {work:?} {budget:?}");
        if let V3Response::Unfinished(response) = response {
            let (_, work) = measure(|| response.finish(&CancelFlag::default()).unwrap());
            prop_assert!(work.is_within(response.cost() + slack(32)), "{work:?} {:?}", response.cost());
        }
    }
}

#[test]
fn committed_txn_over_the_limits_takes_effect_without_running_its_ranges() {
    let mut keyspace = keyspace_with_keys(256);
    let nest = |operation, count| TxnOperation::Txn(txn(vec![operation; count]));
    let ranges = nest(nest(nest(TxnOperation::Range(all_keys()), 64), 64), 34);
    let request = txn([ranges, TxnOperation::Put(put_request("a", "", 0))]);
    assert_eq!(validate_txn_size(&request, 128), Err(V3Error::TooManyOps));
    let (result, work) = measure(|| {
        finish(apply_without_finishing_response(&mut keyspace, V3Request::Txn(request), 0).unwrap())
    });
    assert_eq!(result.unwrap_err().code(), Code::ResourceExhausted);
    assert!(work.is_within(RequestCost::MAX_INLINE), "{work:?}");
    assert_eq!(keyspace.v3().current().get(b"a").unwrap().mod_revision, 258);
}

#[test]
fn large_values_are_not_sorted_on_the_raft_thread_or_after_cancellation() {
    let mut keyspace = keyspace_with_history();
    let sorted = RangeRequest {
        range_end: "k1".into(),
        limit: 1,
        sort_order: SortOrder::Ascend.into(),
        sort_target: SortTarget::Value.into(),
        ..all_keys()
    };
    let (request, cancel) = (txn(vec![TxnOperation::Range(sorted.clone()); 100]), CancelFlag::default());
    cancel.cancel();
    let ((), work) = measure(|| {
        let response = apply_without_finishing_response(&mut keyspace, V3Request::Txn(request.clone()), 0);
        let Ok(V3Response::Unfinished(response)) = response else { panic!("{response:?}") };
        let view = keyspace.v3().current();
        assert!(response.finish(&cancel).is_err() && view.txn(&request, &cancel).is_err());
        assert!(view.select(&RangeRequest { revision: 2, ..sorted }, &cancel).is_err());
        assert!(view.hash(0, &cancel).is_err());
    });
    assert!(work.is_within(RequestCost::of_result_keys(8)), "{work:?}");
}

#[test]
fn each_limit_is_exact_and_named() {
    let (limit, zero) = (RequestCost::MAX_READ, RequestCost::default());
    assert_eq!(limit.check_read(), Ok(()));
    for (excess, text) in [
        (RequestCost { visited_keys: 1, ..zero }, "visit 20000001 keys"),
        (RequestCost { compared_bytes: 1, ..zero }, "compare or copy 8589934593 bytes"),
        (RequestCost { held_bytes: 1, ..zero }, "hold 536870913 bytes"),
    ] {
        assert!((limit + excess).check_read().unwrap_err().to_string().contains(text));
    }
}

#[test]
fn detached_selection_pins_only_its_own_keys() {
    let view = keyspace_with_history().v3().view();
    let all = view.select(&RangeRequest { limit: 50, ..all_keys() }, &CancelFlag::default()).unwrap();
    assert_eq!(all.detached().to_response(), all.to_response());
    assert_eq!(all.detached().pinned_bytes() / VALUE_BYTES as u64, 50);
}

/// Returns a state in which the key `k000000` has the first of `leases`, and so on.
fn state_with_leased_keys(leases: impl IntoIterator<Item = i64>) -> V3State {
    let mut state = V3State::default();
    for (number, id) in leases.into_iter().enumerate() {
        if id != 0 {
            state.leases.set(id, Lease::starting_at(0, 60));
        }
        state.apply_put(&put_request(&format!("k{number:06}"), "", id)).unwrap();
    }
    state
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::with_cases(128) })]

    #[test]
    fn deletes_and_revocations_remove_exactly_their_keys(
        runs in vec((-1..4i64, prop_oneof![1..3usize, 1..150usize]), 1..60),
        start in 0..1500usize,
        length in prop_oneof![0..5usize, 0..1500usize],
    ) {
        let leases = runs.iter().flat_map(|(id, count)| std::iter::repeat_n(*id, *count));
        let mut state = state_with_leased_keys(leases);
        let mut expected: Vec<KeyEntry> = state.current.keys.iter().cloned().collect();
        let [key, end] = [start, start + length].map(|number| format!("k{number:06}"));
        let range = KeyRange::new(key.as_bytes(), end.as_bytes());
        state.delete_range(range, state.revision() + 1);
        expected.retain(|entry| !range.contains(entry.key()));
        for id in [1, -1, 3, 2] {
            let keys: Vec<_> = expected.extract_if(.., |entry| entry.metadata().lease == id).collect();
            prop_assert!(state.leases.keys(id).eq(keys.iter().map(KeyEntry::key)));
            prop_assert_eq!(state.revoke_lease(id).unwrap_or(0), keys.len());
            prop_assert!(state.current.keys.iter().eq(&expected));
        }
    }
}

#[test]
fn leased_keys_are_removed_in_ranges() {
    let count_steps = |lease_of: fn(i64) -> i64, remove: fn(&mut V3State)| {
        let mut state = state_with_leased_keys((0..5000).map(lease_of));
        REMOVALS.take();
        let ((), work) = measure(|| remove(&mut state));
        assert_eq!(state.current.key_count(), 0);
        work.visited_keys + REMOVALS.take()
    };
    let delete = |state: &mut V3State| drop(state.delete_range(KeyRange::new(b"k", b"l"), 9000));
    assert!(count_steps(|number| number % 5, delete) < 20);
    assert!(count_steps(|number| number / 4999, delete) < 20);
    assert!(count_steps(|_| 1, |state| state.expire_leases(i64::MAX, 1)) < 20);
}

#[test]
fn full_lease_refuses_new_keys_only_before_they_are_proposed() {
    // The names of 99,322 keys count as 678 more.
    let mut state = state_with_leased_keys(std::iter::repeat_n(1, 99_321));
    for (key, is_accepted) in [("new0001", true), ("new0002", false), ("k000000", true)] {
        let put = put_request(key, "", 1);
        let nested = txn([TxnOperation::Txn(txn([TxnOperation::Put(put.clone())]))]);
        for request in [V3Request::Put(put.clone()), V3Request::Txn(nested)] {
            assert_eq!(state.check_lease_cost(&request).is_ok(), is_accepted, "{key}");
        }
        state.apply_put(&put).unwrap();
    }
    let cost = state.check_lease_cost(&V3Request::LeaseRevoke(LeaseRevokeRequest { id: 1 })).unwrap();
    assert_eq!(cost.visited_keys, RequestCost::MAX_APPLY.visited_keys);
}

#[test]
fn a_large_delete_costs_narrow_reads_and_watches_little_also_after_a_restart() {
    let mut live = state_with_leased_keys(std::iter::repeat_n(0, 20_000));
    let revision = live.revision();
    live.delete_range(KeyRange::new(b"k", b"l"), revision + 1);
    let mut loaded = V3State::default();
    live.records(false).for_each(|record| loaded.load_record(record).unwrap());
    for view in [live.current(), loaded.current()] {
        for (range_end, count) in [("", 1), ("k010010", 10)] {
            let read =
                RangeRequest { key: "k010000".into(), range_end: range_end.into(), revision, ..all_keys() };
            let (response, work) = measure(|| view.range(&read).unwrap());
            assert_eq!(response.kvs.len(), count);
            assert!(view.select_cost(&read).visited_keys < 30 && work.visited_keys < 60, "{work:?}");
        }
        let page = view.events(view::ALL_KEYS, revision, usize::MAX).unwrap();
        let large = page.large.unwrap();
        assert_eq!((page.events.len(), large.revision, page.next_revision), (1, revision + 1, revision + 2));
        assert_eq!(large.key_bounds(), Some((&b"k000000"[..], &b"k019999"[..])));
        assert_eq!(large.events(view::ALL_KEYS).count(), 20_000);
        let narrow = KeyRange::new(b"k010000", b"k010010");
        assert!(large.events(narrow).eq(view.events(narrow, revision + 1, 1).unwrap().events));
    }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::with_cases(16) })]

    #[test]
    fn a_watch_finds_its_events_in_a_large_revision(
        writes in vec((0..20_000usize, prop_oneof![20 => Just(0), 8 => 1..100usize, 1 => 1..5000usize]), 0..200),
        watches in vec((0..25_000usize, prop_oneof![Just(0), 1..200usize]), 50),
    ) {
        let key = |number: usize| format!("k{number:06}");
        let end = |start: usize, length: usize| if length == 0 { String::new() } else { key(start + length) };
        let operations = writes.into_iter().chain([(20_000, 5000)]).map(|(start, length)| match length {
            0 => TxnOperation::Put(put_request(&key(start), "new", 0)),
            _ => {
                let (key, range_end) = (key(start).into(), end(start, length).into());
                TxnOperation::DeleteRange(DeleteRangeRequest { key, range_end, prev_kv: false })
            }
        });
        let mut state = state_with_leased_keys(std::iter::repeat_n(0, 25_000));
        state.apply_txn(&txn(operations)).unwrap();
        let (view, revision) = (state.current(), state.revision());
        let large = view.events(view::ALL_KEYS, revision, usize::MAX).unwrap().large.unwrap();
        for (start, length) in watches {
            let bounds = [key(start), end(start, length)];
            let range = KeyRange::new(bounds[0].as_bytes(), bounds[1].as_bytes());
            let (events, work) = measure(|| Vec::from_iter(large.events(range)));
            prop_assert!(work.visited_keys <= events.len() as u64, "{work:?}");
            prop_assert_eq!(events, view.events(range, revision, usize::MAX).unwrap().events);
        }
    }
}
