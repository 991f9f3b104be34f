//! The extended history lengthens reads and leaves the replicated state alone.

use muster_proto::{CompactionRequest, RangeRequest, TxnOperation, V3Error};

use super::super::V3Request;
use super::super::view::ALL_KEYS;
use super::{all_keys, apply, put, put_request, txn};
use crate::{HistoryLimits, Keyspace};

/// Returns a member after 1,000 puts, with these limits on the replicated and the extended history.
fn member(replicated_bytes: u64, v3_bytes: u64) -> Keyspace {
    let mut keyspace = Keyspace::new(HistoryLimits { v3_bytes, ..1.into() });
    keyspace.v3.max_history_bytes = replicated_bytes;
    (0..1000).for_each(|n| put(&mut keyspace, &format!("k{}", n % 7), &"x".repeat(n % 200)));
    keyspace
}

#[test]
fn extended_history_reads_like_a_replicated_one_of_that_size() {
    let members = [member(10_000, 50_000), member(50_000, 0)];
    assert_eq!(members[0].v3().trimmed_revision(), members[1].v3().compact_revision());
    let [extended, reference] = members.map(|member| member.v3().view_for_reads());
    for revision in 600..1003 {
        let range = RangeRequest { revision, ..all_keys() };
        assert_eq!(extended.range(&range), reference.range(&range));
        assert_eq!(extended.events(ALL_KEYS, revision, 500), reference.events(ALL_KEYS, revision, 500));
    }
}

#[test]
fn members_with_different_limits_keep_the_same_replicated_state() {
    let mut members = [member(10_000, 50_000), member(10_000, 0)];
    let mut apply_to_both = |request: V3Request| {
        let errors = members.each_mut().map(|member| apply(member, request.clone(), 0).err());
        assert!(members[0].v3().records(false).eq(members[1].v3().records(false)));
        (errors, members[0].v3().readable_history().0)
    };
    let old_read = TxnOperation::Range(RangeRequest { revision: 900, ..all_keys() });
    let write = V3Request::Txn(txn([old_read, TxnOperation::Put(put_request("a", "", 0))]));
    assert_eq!(apply_to_both(write).0, [Some(V3Error::Compacted), Some(V3Error::Compacted)]);
    let compact = |revision| V3Request::Compact(CompactionRequest { revision, physical: false });
    assert_eq!(apply_to_both(compact(900)), ([None, Some(V3Error::Compacted)], 900));
    assert_eq!(apply_to_both(compact(1000)), ([None, None], 1000));
}
