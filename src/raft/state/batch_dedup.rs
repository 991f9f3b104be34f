//! Tracks applied batches, so that a resent batch is applied only once.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::types::BatchId;

/// Maximum number of a node's batches that may be applied while an earlier batch from that node is still missing.
///
/// Beyond this limit, the missing batch is abandoned and will never be applied. Its clients have already been told that
/// the outcome is unknown.
const MAX_OUT_OF_ORDER_BATCHES: usize = 1024;

/// Records which command batches from each node have been applied, so that a resent batch is not applied twice.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BatchDeduplicator(BTreeMap<u64, AppliedBatchSequences>);

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
struct AppliedBatchSequences {
    id: u64,
    /// Every batch with a sequence number up to this one has been applied or abandoned.
    floor: u64,
    /// Sequence numbers of batches that were applied while an earlier batch was still missing.
    above: BTreeSet<u64>,
}

muster_format::extendable!(AppliedBatchSequences);

impl BatchDeduplicator {
    /// Records a batch and returns whether to apply it. Returns `false` for a duplicate.
    ///
    /// Also returns `false` if the batch predates a restart of its sender. Only batches since the sender's latest start
    /// are tracked, so an older batch could be a duplicate.
    pub(crate) fn record_if_new(&mut self, batch_id: BatchId) -> bool {
        let sequences = self.0.entry(batch_id.node).or_default();
        if batch_id.start_epoch < sequences.id {
            return false;
        }
        if sequences.id != batch_id.start_epoch {
            *sequences =
                AppliedBatchSequences { id: batch_id.start_epoch, ..AppliedBatchSequences::default() };
        }
        if batch_id.seq <= sequences.floor || !sequences.above.insert(batch_id.seq) {
            return false;
        }
        if sequences.above.len() > MAX_OUT_OF_ORDER_BATCHES
            && let Some(oldest) = sequences.above.first()
        {
            sequences.floor = oldest - 1;
        }
        while sequences.above.remove(&sequences.floor.saturating_add(1)) {
            sequences.floor += 1;
        }
        true
    }

    /// Returns the highest `start_epoch` among the applied batches from `node`, or 0 if there are none. The epoch
    /// increases each time that node starts.
    pub(crate) fn newest_start_epoch(&self, node: u64) -> u64 {
        self.0.get(&node).map_or(0, |sequences| sequences.id)
    }

    /// Removes the deduplication state of each node for which `keep` returns false. This is safe for removed members,
    /// because member ids are never reused.
    pub(crate) fn retain(&mut self, keep: impl Fn(u64) -> bool) {
        self.0.retain(|node, _| keep(*node));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn test_batch_id(session: u64, seq: u64) -> BatchId {
        BatchId { node: 1, start_epoch: session, seq }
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
