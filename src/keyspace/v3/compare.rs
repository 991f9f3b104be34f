//! Evaluates the conditions of a transaction.

use muster_proto::{Compare, CompareOperand, CompareResult, CompareTarget, TxnOperation, TxnRequest};

use super::cancel::CancelFlag;
use super::entry::{EntryMetadata, KeyEntry, compare_values};
use super::key_range::KeyRange;
use super::list::SharedList;

/// Returns whether all conditions of `txn` hold, and the operations to run: the success or the failure branch.
pub(super) fn choose_branch<'a>(
    keys: &SharedList<KeyEntry>,
    txn: &'a TxnRequest,
    cancel: &CancelFlag,
) -> (bool, impl Iterator<Item = &'a TxnOperation> + use<'a>) {
    let succeeded = cancel.until_cancelled(txn.compare.iter()).all(|compare| condition_holds(keys, compare));
    let branch = if succeeded { &txn.success } else { &txn.failure };
    (succeeded, branch.iter().filter_map(|operation| operation.request.as_ref()))
}

/// Returns how many keys the conditions of `txn` examine. Conditions of nested transactions are not counted.
pub(super) fn count_compared_keys(keys: &SharedList<KeyEntry>, txn: &TxnRequest) -> usize {
    let count = |compare: &Compare| match compare.range_end.is_empty() {
        true => 1,
        false => KeyRange::new(&compare.key, &compare.range_end).positions(keys).len(),
    };
    txn.compare.iter().map(count).sum()
}

/// Whether `compare` holds for every key in its range. For a missing key, the version, revisions and lease count as 0,
/// and any comparison of the value is false.
fn condition_holds(keys: &SharedList<KeyEntry>, compare: &Compare) -> bool {
    let positions = KeyRange::new(&compare.key, &compare.range_end).positions(keys);
    if positions.is_empty() {
        return compare.target != i32::from(CompareTarget::Value)
            && condition_holds_for_key(compare, EntryMetadata::default(), &[]);
    }
    keys.range(positions).all(|entry| condition_holds_for_key(compare, entry.metadata(), entry.value()))
}

/// Evaluates `compare` for one key. As in etcd, an operand of the wrong type counts as zero, an unknown target compares
/// equal, and an unknown operator yields true.
fn condition_holds_for_key(compare: &Compare, metadata: EntryMetadata, value: &[u8]) -> bool {
    use {CompareOperand as Operand, CompareTarget as Target};
    let order = match (Target::try_from(compare.target), &compare.target_union) {
        (Ok(Target::Value), Some(Operand::Value(operand))) => compare_values(value, operand),
        (Ok(Target::Value), _) => value.len().cmp(&0),
        (Ok(Target::Version), Some(Operand::Version(operand))) => metadata.version.cmp(operand),
        (Ok(Target::Version), _) => metadata.version.cmp(&0),
        (Ok(Target::Create), Some(Operand::CreateRevision(operand))) => metadata.create_revision.cmp(operand),
        (Ok(Target::Create), _) => metadata.create_revision.cmp(&0),
        (Ok(Target::Mod), Some(Operand::ModRevision(operand))) => metadata.mod_revision.cmp(operand),
        (Ok(Target::Mod), _) => metadata.mod_revision.cmp(&0),
        (Ok(Target::Lease), Some(Operand::Lease(operand))) => metadata.lease.cmp(operand),
        (Ok(Target::Lease), _) => metadata.lease.cmp(&0),
        (Err(_), _) => std::cmp::Ordering::Equal,
    };
    match CompareResult::try_from(compare.result) {
        Ok(CompareResult::Equal) => order.is_eq(),
        Ok(CompareResult::NotEqual) => order.is_ne(),
        Ok(CompareResult::Greater) => order.is_gt(),
        Ok(CompareResult::Less) => order.is_lt(),
        Err(_) => true,
    }
}
