//! Stateless validation of v3 requests. The checks and their order are the same as in etcd.

use std::collections::BTreeSet;

use muster_proto::{
    Code, PutRequest, RangeRequest, RequestOp, SortOrder, SortTarget, TxnOperation, TxnRequest, V3Error,
};

use super::command::V3Request;

/// Limit on the nesting of transactions. It is well below the recursion limit of prost, which must decode the log
/// entry.
const MAX_TXN_DEPTH: usize = 32;

/// Limit on the compares and operations of a transaction and all nested ones. etcd's `max_txn_ops` bounds only each
/// path through the nesting, which allows millions.
const MAX_TOTAL_TXN_OPS: usize = 16_384;

/// Limits the total size of a transaction. One without nesting passes if it is within `max_txn_ops`.
pub fn validate_txn_size(txn: &TxnRequest, max_txn_ops: usize) -> Result<(), V3Error> {
    let limit = MAX_TOTAL_TXN_OPS.max(max_txn_ops.saturating_mul(3));
    if count_operations(txn) > limit { Err(V3Error::TooManyOps) } else { Ok(()) }
}

fn count_operations(txn: &TxnRequest) -> usize {
    let counts = txn.success.iter().chain(&txn.failure).map(|operation| match &operation.request {
        Some(TxnOperation::Txn(nested)) => 1 + count_operations(nested),
        _ => 1,
    });
    txn.compare.len() + counts.sum::<usize>()
}

/// Checks a write before it is proposed. `max_txn_ops` limits the number of operations in a transaction.
pub fn validate_request(request: &V3Request, max_txn_ops: usize) -> Result<(), V3Error> {
    match request {
        V3Request::Put(put) => validate_put(put),
        V3Request::DeleteRange(delete) => require_key(&delete.key),
        V3Request::Txn(txn) => validate_txn(txn, max_txn_ops),
        _ => Ok(()),
    }
}

pub fn validate_range(range: &RangeRequest) -> Result<(), V3Error> {
    require_key(&range.key)?;
    if SortOrder::try_from(range.sort_order).is_err() || SortTarget::try_from(range.sort_target).is_err() {
        return Err(V3Error::InvalidSortOption);
    }
    Ok(())
}

pub fn validate_txn(txn: &TxnRequest, max_txn_ops: usize) -> Result<(), V3Error> {
    validate_operations(txn, max_txn_ops, 1)?;
    collect_writes(&txn.success)?;
    collect_writes(&txn.failure).map(drop)
}

fn require_key(key: &[u8]) -> Result<(), V3Error> {
    if key.is_empty() { Err(V3Error::EmptyKey) } else { Ok(()) }
}

fn validate_put(put: &PutRequest) -> Result<(), V3Error> {
    require_key(&put.key)?;
    if put.ignore_value && !put.value.is_empty() {
        return Err(V3Error::ValueProvided);
    }
    if put.ignore_lease && put.lease != 0 {
        return Err(V3Error::LeaseProvided);
    }
    Ok(())
}

/// Validates the operations of `txn`. At most `max_ops` are allowed. A nested transaction gets only the part of that
/// limit that its parent has not used.
fn validate_operations(txn: &TxnRequest, max_ops: usize, depth: usize) -> Result<(), V3Error> {
    let count = txn.compare.len().max(txn.success.len()).max(txn.failure.len());
    let left = max_ops.checked_sub(count).ok_or(V3Error::TooManyOps)?;
    if depth > MAX_TXN_DEPTH {
        let text = format!("transactions are nested more than {MAX_TXN_DEPTH} levels deep");
        return Err(V3Error::Other(Code::InvalidArgument, text));
    }
    txn.compare.iter().try_for_each(|compare| require_key(&compare.key))?;
    txn.success.iter().chain(&txn.failure).try_for_each(|operation| match &operation.request {
        Some(TxnOperation::Range(range)) => validate_range(range),
        Some(TxnOperation::Put(put)) => validate_put(put),
        Some(TxnOperation::DeleteRange(delete)) => require_key(&delete.key),
        Some(TxnOperation::Txn(nested)) => validate_operations(nested, left, depth + 1),
        None => Err(V3Error::KeyNotFound),
    })
}

/// The keys that one branch may put, and the ranges that it may delete.
#[derive(Default)]
struct BranchWrites<'a> {
    puts: BTreeSet<&'a [u8]>,
    deletes: Vec<(&'a [u8], &'a [u8])>,
}

impl<'a> BranchWrites<'a> {
    fn add_puts(&mut self, keys: &BTreeSet<&'a [u8]>) -> Result<(), V3Error> {
        // As in etcd, this check treats a `range_end` of one zero byte as a key, not as "no upper bound".
        let is_deleted = |(start, end): &(&'a [u8], &'a [u8])| {
            keys.range::<&[u8], _>(start..)
                .next()
                .is_some_and(|key| if end.is_empty() { key == start } else { key < end })
        };
        if self.deletes.iter().any(is_deleted) || !keys.iter().all(|key| self.puts.insert(key)) {
            return Err(V3Error::DuplicateKey);
        }
        Ok(())
    }
}

/// Returns the keys that `branch` may put or delete. Fails if a key could be put twice, or be both put and deleted. The
/// success and failure branches of a nested transaction may write the same key, because only one of them runs.
fn collect_writes(branch: &[RequestOp]) -> Result<BranchWrites<'_>, V3Error> {
    let operations = || branch.iter().filter_map(|operation| operation.request.as_ref());
    let (mut writes, mut own_puts) = (BranchWrites::default(), BTreeSet::new());
    for operation in operations() {
        match operation {
            TxnOperation::DeleteRange(delete) => writes.deletes.push((&delete.key, &delete.range_end)),
            TxnOperation::Put(put) if !own_puts.insert(&put.key[..]) => return Err(V3Error::DuplicateKey),
            _ => {}
        }
    }
    for operation in operations() {
        let TxnOperation::Txn(nested) = operation else { continue };
        let (mut success, mut failure) = (collect_writes(&nested.success)?, collect_writes(&nested.failure)?);
        success.puts.append(&mut failure.puts);
        writes.add_puts(&success.puts)?;
        writes.deletes.extend(success.deletes.into_iter().chain(failure.deletes));
    }
    writes.add_puts(&own_puts)?;
    Ok(writes)
}
