//! Estimates what a request costs before it runs, and limits that cost. An estimate takes logarithmic time per
//! operation, because it reads only the totals that the lists cache.
//!
//! The limits never decide whether a committed write takes effect: members of other versions apply the same log.

use std::ops::Add;

use muster_proto::{
    Code, Compare, CompareOperand, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, SortTarget,
    TxnOperation, TxnRequest, V3Error,
};

use super::change::Change;
use super::command::V3Request;
use super::key_range::KeyRange;
use super::list::ListTotals;
use super::selection::{is_unfiltered_ascending_scan, key_limit};
use super::view::V3View;

/// Memory of one key in a response message. The key and its value are shared with the keyspace.
pub(super) const BYTES_PER_RESULT_KEY: u64 = 128;

/// Memory of one key while the key list is sorted or filtered.
const BYTES_PER_SELECTED_KEY: u64 = 80;

/// Memory of one key that is rolled back to an earlier revision, with the tree nodes that this copies.
const BYTES_PER_ROLLED_BACK_KEY: u64 = 96;

/// Memory of one operation of a transaction, and of its response without keys.
const BYTES_PER_OPERATION: u64 = 384;

/// The estimate of a rollback looks into each delete that has at least this share of the deleted keys, as a divisor.
const LARGE_DELETE_DIVISOR: usize = 16;

/// With fewer deleted keys than this, the estimate of a rollback counts them all.
const MIN_INSPECTED_DELETES: usize = 64;

/// Allowance for the tree nodes that a transaction's later writes copy, because one of its ranges holds a view.
const BYTES_PER_VIEW: u64 = 64 << 10;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RequestCost {
    /// Keys and history items that the request examines.
    pub visited_keys: u64,
    /// Stored bytes that the request compares or copies.
    pub compared_bytes: u64,
    /// Memory that the result needs until it is sent.
    pub held_bytes: u64,
    /// The part of `held_bytes` that one operation needs only while it runs. The next one reuses it.
    pub scratch_bytes: u64,
}

impl Add for RequestCost {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        self.combine(other, u64::saturating_add)
    }
}

impl RequestCost {
    /// Work that may run on any thread, including Raft's.
    pub const MAX_INLINE: Self =
        Self { visited_keys: 256, compared_bytes: 256 << 10, held_bytes: 1 << 20, scratch_bytes: 0 };

    /// Limit on a read, and on building the result of a write.
    pub const MAX_READ: Self =
        Self { visited_keys: 20_000_000, compared_bytes: 8 << 30, held_bytes: 512 << 20, scratch_bytes: 0 };

    /// Limit on the part of a write that determines the new state, and therefore runs on Raft's thread.
    pub const MAX_APPLY: Self =
        Self { visited_keys: 1_000_000, compared_bytes: 256 << 20, held_bytes: 0, scratch_bytes: 0 };

    pub(super) fn of_result_keys(keys: usize) -> Self {
        Self {
            visited_keys: keys as u64,
            compared_bytes: 0,
            held_bytes: keys as u64 * BYTES_PER_RESULT_KEY,
            scratch_bytes: 0,
        }
    }

    fn combine(self, other: Self, combine: fn(u64, u64) -> u64) -> Self {
        let kept = |cost: Self| cost.held_bytes - cost.scratch_bytes;
        let scratch_bytes = self.scratch_bytes.max(other.scratch_bytes);
        Self {
            visited_keys: combine(self.visited_keys, other.visited_keys),
            compared_bytes: combine(self.compared_bytes, other.compared_bytes),
            held_bytes: combine(kept(self), kept(other)).saturating_add(scratch_bytes),
            scratch_bytes,
        }
    }

    pub fn is_within(self, limit: Self) -> bool {
        self.visited_keys <= limit.visited_keys
            && self.compared_bytes <= limit.compared_bytes
            && self.held_bytes <= limit.held_bytes
    }

    pub fn check_read(self) -> Result<(), V3Error> {
        self.check(Self::MAX_READ, Code::ResourceExhausted, "the request")
    }

    pub fn check_apply(self) -> Result<(), V3Error> {
        self.check(Self::MAX_APPLY, Code::InvalidArgument, "applying the write")
    }

    fn check(self, limit: Self, code: Code, subject: &str) -> Result<(), V3Error> {
        let quantities = [
            (self.visited_keys, limit.visited_keys, "visit", "keys"),
            (self.compared_bytes, limit.compared_bytes, "compare or copy", "bytes"),
            (self.held_bytes, limit.held_bytes, "hold", "bytes of memory"),
        ];
        match quantities.into_iter().find(|(cost, limit, ..)| cost > limit) {
            None => Ok(()),
            Some((cost, limit, verb, unit)) => Err(V3Error::Other(
                code,
                format!(
                    "{subject} would {verb} {cost} {unit}, and the limit is {limit}; use fewer or smaller ranges"
                ),
            )),
        }
    }
}

#[derive(Clone, Copy, Debug, Default)]
pub struct WriteCost {
    /// Cost of the compares, and of the values that puts with `ignore_value` copy.
    pub apply: RequestCost,
    /// Cost of the ranges and of the previous values of deletes.
    pub result: RequestCost,
    /// Whether a compare reads the values of a range. Keys that are added before the write is applied can then raise
    /// its cost by many times their size.
    pub compares_range_values: bool,
    /// Number of operations of a transaction. Each costs as much as a visited key, but they have a limit of their own.
    pub operations: u64,
}

impl WriteCost {
    /// Returns the cost of the compares and of the operations themselves.
    pub fn apply_with_operations(self) -> RequestCost {
        self.apply + RequestCost { visited_keys: self.operations, ..RequestCost::default() }
    }

    fn combine(self, other: Self, combine: fn(u64, u64) -> u64) -> Self {
        Self {
            apply: self.apply.combine(other.apply, combine),
            result: self.result.combine(other.result, combine),
            compares_range_values: self.compares_range_values || other.compares_range_values,
            operations: combine(self.operations, other.operations),
        }
    }
}

impl V3View {
    /// Returns the cost of [`Self::select`]. It excludes encoding the keys, which happens as the client reads them.
    pub fn select_cost(&self, request: &RangeRequest) -> RequestCost {
        self.select_cost_and_result_keys(request).0
    }

    /// Returns the cost of [`Self::txn`].
    pub fn read_only_txn_cost(&self, request: &TxnRequest) -> RequestCost {
        let cost = self.txn_cost(request);
        cost.apply_with_operations() + cost.result
    }

    /// Returns the cost of a write, as if each of its operations ran on this view.
    pub fn write_cost(&self, request: &V3Request) -> WriteCost {
        match request {
            V3Request::Put(put) => self.put_cost(put),
            V3Request::DeleteRange(delete) => self.delete_cost(delete),
            V3Request::Txn(txn) => self.txn_cost(txn),
            _ => WriteCost::default(),
        }
    }

    pub(super) fn txn_range_cost(&self, request: &RangeRequest) -> RequestCost {
        let (select, keys) = self.select_cost_and_result_keys(request);
        let cost =
            RequestCost { scratch_bytes: select.held_bytes, ..select } + RequestCost::of_result_keys(keys);
        let view_bytes = if cost.visited_keys > 1 { BYTES_PER_VIEW } else { 0 };
        RequestCost { held_bytes: cost.held_bytes + view_bytes, ..cost }
    }

    fn select_cost_and_result_keys(&self, request: &RangeRequest) -> (RequestCost, usize) {
        let range = KeyRange::new(&request.key, &request.range_end);
        let undone = match self.needs_rollback(range, request.revision) {
            true => self.changes_to_undo(range, request.revision),
            false => ListTotals::default(),
        };
        let mut cost = RequestCost {
            visited_keys: (undone.items + undone.deleted) as u64,
            compared_bytes: undone.key_bytes,
            held_bytes: 0,
            scratch_bytes: 0,
        };
        if request.range_end.is_empty() {
            return (cost, usize::from(!request.count_only));
        }
        let current = self.totals_in(range);
        let candidates = current.items + undone.deleted;
        cost.held_bytes = cost.visited_keys.min(candidates as u64) * BYTES_PER_ROLLED_BACK_KEY;
        if request.count_only {
            return (cost, 0);
        }
        let returned = candidates.min(key_limit(request));
        if !is_unfiltered_ascending_scan(request) {
            cost.visited_keys += candidates as u64;
            cost.held_bytes += returned as u64 * BYTES_PER_SELECTED_KEY;
        }
        if request.sort_target() == SortTarget::Value {
            cost.compared_bytes += (current.bytes + undone.bytes) * u64::from((returned + 1).ilog2());
        }
        (cost, returned)
    }

    /// Returns the totals of the history after `revision`. Of a large delete, only the keys in `range` count, because a
    /// rollback finds them by a search.
    fn changes_to_undo(&self, range: KeyRange<'_>, revision: i64) -> ListTotals {
        let positions = self.history_position(revision + 1)..self.history.len();
        let mut undone = self.history.totals_in(positions.clone());
        if undone.deleted >= MIN_INSPECTED_DELETES {
            let large = undone.deleted / LARGE_DELETE_DIVISOR;
            let skip_other_keys = |change: &Change| {
                if let Change::DeleteMany { previous, .. } = change {
                    let outside = previous.totals() - previous.totals_in(range.positions(previous));
                    undone = undone - ListTotals { items: 0, leased: 0, deleted: outside.items, ..outside };
                }
            };
            self.history.for_each_from(positions.start, |totals| totals.deleted >= large, skip_other_keys);
        }
        undone
    }

    /// Counts the more expensive branch, because evaluating the compares is part of the work.
    fn txn_cost(&self, txn: &TxnRequest) -> WriteCost {
        let mut cost = self.branch_cost(&txn.success).combine(self.branch_cost(&txn.failure), u64::max);
        cost.apply = txn.compare.iter().map(|compare| self.compare_cost(compare)).fold(cost.apply, Add::add);
        cost.compares_range_values |= txn.compare.iter().any(|compare| {
            !compare.range_end.is_empty() && matches!(compare.target_union, Some(CompareOperand::Value(_)))
        });
        cost
    }

    fn branch_cost(&self, branch: &[RequestOp]) -> WriteCost {
        let costs = branch.iter().filter_map(|op| op.request.as_ref()).map(|operation| match operation {
            TxnOperation::Range(range) => {
                WriteCost { result: self.txn_range_cost(range), ..WriteCost::default() }
            }
            TxnOperation::Put(put) => self.put_cost(put),
            TxnOperation::DeleteRange(delete) => self.delete_cost(delete),
            TxnOperation::Txn(nested) => self.txn_cost(nested),
        });
        let count = branch.len() as u64;
        let operations = WriteCost {
            operations: count,
            result: RequestCost { held_bytes: count * BYTES_PER_OPERATION, ..RequestCost::default() },
            ..WriteCost::default()
        };
        costs.fold(operations, |sum, cost| sum.combine(cost, u64::saturating_add))
    }

    fn compare_cost(&self, compare: &Compare) -> RequestCost {
        let operand_bytes = match &compare.target_union {
            Some(CompareOperand::Value(value)) => value.len() as u64,
            _ => 0,
        };
        if compare.range_end.is_empty() {
            return RequestCost {
                visited_keys: 1,
                compared_bytes: operand_bytes,
                held_bytes: 0,
                scratch_bytes: 0,
            };
        }
        let totals = self.totals_in(KeyRange::new(&compare.key, &compare.range_end));
        let visited_keys = totals.items as u64;
        RequestCost {
            visited_keys,
            compared_bytes: totals.bytes.min(visited_keys * operand_bytes),
            held_bytes: 0,
            scratch_bytes: 0,
        }
    }

    fn put_cost(&self, put: &PutRequest) -> WriteCost {
        let mut cost = WriteCost::default();
        if put.ignore_value {
            cost.apply.compared_bytes = self.totals_in(KeyRange::new(&put.key, &[])).bytes;
        }
        cost
    }

    fn delete_cost(&self, delete: &DeleteRangeRequest) -> WriteCost {
        let range = KeyRange::new(&delete.key, &delete.range_end);
        let returned = if delete.prev_kv { self.totals_in(range).items } else { 0 };
        WriteCost { result: RequestCost::of_result_keys(returned), ..WriteCost::default() }
    }

    pub(super) fn totals_in(&self, range: KeyRange<'_>) -> ListTotals {
        self.keys.totals_in(range.positions(&self.keys))
    }
}
