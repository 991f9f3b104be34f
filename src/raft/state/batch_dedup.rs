//! Tracks applied batches, so that a resent batch is applied only once.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::raft::types::BatchId;

/// Maximum number of applied batches to remember per node while an earlier batch from that node is still missing. At
/// this limit, the missing batch is given up and will never be applied. Its clients have already been told that the
/// outcome is unknown.
const MAX_OUT_OF_ORDER_BATCHES: usize = 1024;

/// Applied batches by proposing node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BatchDeduplicator(BTreeMap<u64, AppliedBatchSequences>);

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
struct AppliedBatchSequences {
    id: u64,
    /// All sequence numbers up to this one are applied or abandoned.
    floor: u64,
    /// Applied sequence numbers above `floor`.
    above: BTreeSet<u64>,
}

crate::format::extendable!(AppliedBatchSequences);

impl BatchDeduplicator {
    /// Records a batch and returns whether to apply it. Returns `false` for a duplicate. Also returns `false` for a
    /// batch sent before the node's latest known restart, because that batch may already have been applied.
    pub fn record_if_new(&mut self, batch_id: BatchId) -> bool {
        let session = self.0.entry(batch_id.node).or_default();
        if batch_id.session < session.id {
            return false;
        }
        if session.id != batch_id.session {
            *session = AppliedBatchSequences { id: batch_id.session, ..AppliedBatchSequences::default() };
        }
        if batch_id.seq <= session.floor || !session.above.insert(batch_id.seq) {
            return false;
        }
        if session.above.len() > MAX_OUT_OF_ORDER_BATCHES
            && let Some(oldest) = session.above.first()
        {
            session.floor = oldest - 1;
        }
        while session.above.remove(&session.floor.saturating_add(1)) {
            session.floor += 1;
        }
        true
    }

    /// Returns the number (epoch) of the latest start of `node` from which a batch was applied, or 0 if there is none.
    pub fn newest_start_epoch(&self, node: u64) -> u64 {
        self.0.get(&node).map_or(0, |session| session.id)
    }

    /// Removes the deduplication state of each node for which `keep` returns false. This is safe for removed members,
    /// because member ids are never reused.
    pub fn retain(&mut self, keep: impl Fn(u64) -> bool) {
        self.0.retain(|node, _| keep(*node));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn test_batch_id(session: u64, seq: u64) -> BatchId {
        BatchId { node: 1, session, seq }
    }

    #[test]
    fn a_batch_is_admitted_once_in_any_order() {
        let mut sessions = BatchDeduplicator::default();
        for seq in [2, 1, 4, 3] {
            assert!(sessions.record_if_new(test_batch_id(9, seq)));
        }
        for seq in 1..=4 {
            assert!(!sessions.record_if_new(test_batch_id(9, seq)));
        }
        assert!(sessions.0[&1].above.is_empty());
    }

    #[test]
    fn new_session_resets_sequence_numbers() {
        let mut sessions = BatchDeduplicator::default();
        assert!(sessions.record_if_new(test_batch_id(9, 1)));
        assert!(sessions.record_if_new(test_batch_id(10, 1)));
        assert!(!sessions.record_if_new(test_batch_id(10, 1)));
    }

    #[test]
    fn late_batch_from_an_old_session_is_ignored() {
        let mut sessions = BatchDeduplicator::default();
        assert!(sessions.record_if_new(test_batch_id(9, 1)));
        assert!(sessions.record_if_new(test_batch_id(10, 1)));
        assert!(
            !sessions.record_if_new(test_batch_id(9, 1)),
            "sent twice, the second time through a new leader"
        );
        assert_eq!((sessions.newest_start_epoch(1), sessions.newest_start_epoch(2)), (10, 0));
    }

    #[test]
    fn missing_batch_does_not_grow_the_window_without_bound() {
        let mut sessions = BatchDeduplicator::default();
        for seq in 2..5000 {
            assert!(sessions.record_if_new(test_batch_id(9, seq)));
        }
        assert!(sessions.0[&1].above.len() <= MAX_OUT_OF_ORDER_BATCHES + 1);
        assert!(!sessions.record_if_new(test_batch_id(9, 1)), "given up");
    }
}
