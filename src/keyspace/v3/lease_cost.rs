//! Limits the work that leases cause on Raft's thread, before a write is proposed.
//!
//! A lease must expire in one revision, and its expiry cannot be refused. Its size is therefore limited when keys are
//! attached.

use std::collections::BTreeMap;

use muster_proto::{Code, DeleteRangeRequest, PutRequest, TxnOperation, TxnRequest, V3Error};

use super::V3State;
use super::command::V3Request;
use super::cost::RequestCost;
use super::key_range::KeyRange;

/// Limit on the keys of one lease, and on the leases that the deletes of one write search. Each costs a *step*: a search
/// and a removal in a sorted list.
const MAX_LEASE_STEPS: u64 = 100_000;

/// Length of keys that counts as one more step, because a search compares them.
const KEY_BYTES_PER_STEP: u64 = 1 << 10;

/// The effects of a write on leases, counting both branches of a transaction.
#[derive(Default)]
struct LeaseChanges {
    /// Number and total length of the keys that each lease gains.
    attached: BTreeMap<i64, (u64, u64)>,
    removal_steps: u64,
}

impl V3State {
    /// Returns the cost of the leased keys that a write removes, at most [`RequestCost::MAX_APPLY`].
    ///
    /// # Errors
    /// The write would make a lease too large, or search too many leases. A revocation never fails.
    pub fn check_lease_cost(&self, request: &V3Request) -> Result<RequestCost, V3Error> {
        let mut changes = LeaseChanges::default();
        match request {
            V3Request::Put(put) => self.count_put(put, &mut changes),
            V3Request::DeleteRange(delete) => self.count_delete(delete, &mut changes),
            V3Request::Txn(txn) => self.count_txn(txn, &mut changes),
            V3Request::LeaseRevoke(revoke) => {
                changes.removal_steps = self.revocation_steps(revoke.id, (0, 0)).min(MAX_LEASE_STEPS);
            }
            _ => {}
        }
        let refuse = |text| Err(V3Error::Other(Code::InvalidArgument, text));
        for (id, added) in changes.attached {
            if self.revocation_steps(id, added) > MAX_LEASE_STEPS {
                return refuse(format!(
                    "lease {id:016x} would exceed the limit of {MAX_LEASE_STEPS} keys, where each KiB of key names \
                     counts as one more; use another lease"
                ));
            }
        }
        let steps = changes.removal_steps;
        if steps > MAX_LEASE_STEPS {
            return refuse(format!(
                "the delete would search {steps} leases, and the limit is {MAX_LEASE_STEPS}; use fewer or smaller ranges"
            ));
        }
        let visited_keys = steps * RequestCost::MAX_APPLY.visited_keys / MAX_LEASE_STEPS;
        Ok(RequestCost { visited_keys, ..RequestCost::default() })
    }

    fn revocation_steps(&self, id: i64, (added_keys, added_bytes): (u64, u64)) -> u64 {
        let totals = self.leases.key_totals(id);
        totals.items as u64 + added_keys + (totals.key_bytes + added_bytes) / KEY_BYTES_PER_STEP
    }

    fn count_put(&self, put: &PutRequest, changes: &mut LeaseChanges) {
        if put.lease != 0 && self.current.entry(&put.key).is_none_or(|old| old.metadata().lease != put.lease)
        {
            let (keys, bytes) = changes.attached.entry(put.lease).or_default();
            *keys += 1;
            *bytes += put.key.len() as u64;
        }
    }

    fn count_delete(&self, delete: &DeleteRangeRequest, changes: &mut LeaseChanges) {
        let leased_keys = self.current.totals_in(KeyRange::new(&delete.key, &delete.range_end)).leased;
        let steps_per_lease = 1 + (delete.key.len() + delete.range_end.len()) as u64 / KEY_BYTES_PER_STEP;
        changes.removal_steps += leased_keys.min(self.leases.len()) as u64 * steps_per_lease;
    }

    fn count_txn(&self, txn: &TxnRequest, changes: &mut LeaseChanges) {
        for operation in txn.success.iter().chain(&txn.failure).filter_map(|op| op.request.as_ref()) {
            match operation {
                TxnOperation::Put(put) => self.count_put(put, changes),
                TxnOperation::DeleteRange(delete) => self.count_delete(delete, changes),
                TxnOperation::Txn(nested) => self.count_txn(nested, changes),
                TxnOperation::Range(_) => {}
            }
        }
    }
}
