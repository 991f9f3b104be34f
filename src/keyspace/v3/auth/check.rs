//! Checks one request against the roles of one user, and counts the work.
//!
//! A *step* is one search in one role's permissions. A range takes steps for each permission that it crosses, and a lease
//! for each permission that its keys need.

use std::collections::BTreeSet;

use muster_proto::{Code, DeleteRangeRequest, PutRequest, TxnOperation, TxnRequest, V3Error};

use super::role::{RangeEnd, UNBOUNDED_RANGE_END};
use super::{RangeAccess, V3Role};
use crate::v3::lease::LeaseTable;

/// Number of steps that a search in the keys of a lease counts as.
const STEPS_PER_LEASE_SEARCH: u64 = 8;

pub(super) struct PermissionCheck<'a> {
    roles: Vec<&'a V3Role>,
    /// Leases that an earlier put of the request has passed with.
    checked_leases: BTreeSet<i64>,
    pub steps: u64,
    max_steps: u64,
}

impl<'a> PermissionCheck<'a> {
    pub(super) fn new(roles: Vec<&'a V3Role>, max_steps: u64) -> Self {
        Self { roles, checked_leases: BTreeSet::new(), steps: 0, max_steps }
    }

    /// Returns the key up to which one of the roles allows `access` to `key` and to all keys after it.
    fn end_of_allowed_range(&mut self, access: RangeAccess, key: &[u8]) -> Result<&'a RangeEnd, V3Error> {
        self.steps += self.roles.len() as u64;
        if self.steps > self.max_steps {
            let text = format!(
                "checking the permissions would take more than {} steps; use fewer operations, or grant fewer and \
                 larger ranges in one role",
                self.max_steps
            );
            return Err(V3Error::Other(Code::InvalidArgument, text));
        }
        let ends = self.roles.iter().filter_map(|role| role.end_of_allowed_range(access, key));
        ends.max().ok_or(V3Error::PermissionDenied)
    }

    /// Checks every key from `key` to `range_end`. Access to `key` itself is required even if that range is empty.
    pub(super) fn range(&mut self, access: RangeAccess, key: &[u8], range_end: &[u8]) -> Result<(), V3Error> {
        let mut first_unchecked = key;
        loop {
            match self.end_of_allowed_range(access, first_unchecked)? {
                RangeEnd::Before(end) if range_end == UNBOUNDED_RANGE_END || range_end > end.as_slice() => {
                    first_unchecked = end;
                }
                _ => return Ok(()),
            }
        }
    }

    /// Checks every key that is attached to lease `id`.
    pub(super) fn lease(&mut self, access: RangeAccess, leases: &LeaseTable, id: i64) -> Result<(), V3Error> {
        let mut first_unchecked: &[u8] = b"";
        while let Some(key) = leases.first_key_from(id, first_unchecked) {
            self.steps += STEPS_PER_LEASE_SEARCH;
            let RangeEnd::Before(end) = self.end_of_allowed_range(access, key)? else { break };
            first_unchecked = end;
        }
        Ok(())
    }

    /// Checks the conditions and all operations of `txn`, including nested transactions. Both branches are checked,
    /// although only one will run.
    pub(super) fn txn(&mut self, txn: &TxnRequest, leases: &LeaseTable) -> Result<(), V3Error> {
        for compare in &txn.compare {
            self.range(RangeAccess::Read, &compare.key, &compare.range_end)?;
        }
        let mut operations = txn.success.iter().chain(&txn.failure).filter_map(|op| op.request.as_ref());
        operations.try_for_each(|operation| match operation {
            TxnOperation::Range(range) => self.range(RangeAccess::Read, &range.key, &range.range_end),
            TxnOperation::Put(put) => self.put(put, leases),
            TxnOperation::DeleteRange(delete) => self.delete(delete),
            TxnOperation::Txn(nested) => self.txn(nested, leases),
        })
    }

    pub(super) fn put(&mut self, put: &PutRequest, leases: &LeaseTable) -> Result<(), V3Error> {
        self.write(&put.key, b"", put.prev_kv)?;
        if put.lease != 0 && self.checked_leases.insert(put.lease) {
            self.lease(RangeAccess::Write, leases, put.lease)?;
        }
        Ok(())
    }

    pub(super) fn delete(&mut self, delete: &DeleteRangeRequest) -> Result<(), V3Error> {
        self.write(&delete.key, &delete.range_end, delete.prev_kv)
    }

    fn write(&mut self, key: &[u8], range_end: &[u8], returns_old_values: bool) -> Result<(), V3Error> {
        self.range(RangeAccess::Write, key, range_end)?;
        if returns_old_values { self.range(RangeAccess::Read, key, range_end) } else { Ok(()) }
    }
}
