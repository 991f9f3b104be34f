//! Permission checks for v3 requests. The member that receives a request runs them, and every member runs them again
//! when it applies a write, because rights may change in between.

use muster_proto::{DeleteRangeRequest, PutRequest, TxnOperation, TxnRequest, V3Error};

use super::role::{roles_allow_keys, roles_allow_range};
use super::{RangeAccess, V3AuthState, V3Principal, V3User};
use crate::v3::command::V3Request;
use crate::v3::lease::LeaseTable;

/// A client's permissions in the v3 API, according to the users and roles at the time of the check.
#[derive(Clone, Copy, Debug)]
pub enum V3Rights<'a> {
    All,
    Roles(&'a V3AuthState, &'a V3User),
    /// The client has no identity.
    Anonymous,
    /// The client has a name, but no v3 user has that name.
    UnknownUser,
}

impl V3AuthState {
    /// Returns the rights of `principal`. The rights are unlimited unless auth is enabled for the v2 or the v3 API.
    pub fn rights(&self, principal: &V3Principal, is_v2_auth_enabled: bool) -> V3Rights<'_> {
        match principal {
            _ if !self.enabled && !is_v2_auth_enabled => V3Rights::All,
            V3Principal::Unrestricted => V3Rights::All,
            V3Principal::Anonymous => V3Rights::Anonymous,
            V3Principal::User(name) => match self.user(name) {
                Some(user) if user.is_root() => V3Rights::All,
                Some(user) => V3Rights::Roles(self, user),
                None => V3Rights::UnknownUser,
            },
        }
    }
}

impl V3Rights<'_> {
    pub fn is_root(self) -> bool {
        matches!(self, Self::All)
    }

    pub fn require_root(self) -> Result<(), V3Error> {
        match self {
            Self::All => Ok(()),
            Self::Roles(..) => Err(V3Error::PermissionDenied),
            Self::Anonymous => Err(V3Error::UserEmpty),
            Self::UnknownUser => Err(V3Error::UserNotFound),
        }
    }

    /// Fails if the client is anonymous or unknown. Any existing user passes, even one without roles.
    pub fn require_user(self) -> Result<(), V3Error> {
        match self {
            Self::All | Self::Roles(..) => Ok(()),
            Self::Anonymous => Err(V3Error::UserEmpty),
            Self::UnknownUser => Err(V3Error::PermissionDenied),
        }
    }

    pub fn check_range(self, access: RangeAccess, key: &[u8], range_end: &[u8]) -> Result<(), V3Error> {
        let Self::Roles(state, user) = self else { return self.require_user() };
        let roles = user.roles.iter().filter_map(|name| state.role(name));
        if roles_allow_range(roles, access, key, range_end) { Ok(()) } else { Err(V3Error::PermissionDenied) }
    }

    /// Checks access to every key that is attached to lease `id`.
    pub fn check_lease(self, access: RangeAccess, leases: &LeaseTable, id: i64) -> Result<(), V3Error> {
        let Self::Roles(state, user) = self else { return self.require_user() };
        let roles = user.roles.iter().filter_map(|name| state.role(name));
        let is_allowed = roles_allow_keys(roles, access, |start| leases.first_key_from(id, start));
        if is_allowed { Ok(()) } else { Err(V3Error::PermissionDenied) }
    }

    /// Checks that the client may make the write `request`. To use, renew or revoke a lease, the client needs write
    /// access to all keys of that lease.
    pub fn check_request(self, request: &V3Request, leases: &LeaseTable) -> Result<(), V3Error> {
        match request {
            V3Request::Put(put) => self.check_put(put, leases),
            V3Request::DeleteRange(delete) => self.check_delete(delete),
            V3Request::Txn(txn) => self.check_txn(txn, leases),
            V3Request::Compact(_) | V3Request::LeaseGrant(_) => self.require_user(),
            V3Request::LeaseRevoke(revoke) => self.check_lease(RangeAccess::Write, leases, revoke.id),
            V3Request::LeaseKeepAlive(renewal) => self.check_lease(RangeAccess::Write, leases, renewal.id),
            _ => self.require_root(),
        }
    }

    /// Checks the client's permissions for the conditions and all operations of `txn`, including nested transactions.
    /// Both branches are checked, although only one will run.
    pub fn check_txn(self, txn: &TxnRequest, leases: &LeaseTable) -> Result<(), V3Error> {
        if self.is_root() {
            return Ok(());
        }
        self.require_user()?;
        for compare in &txn.compare {
            self.check_range(RangeAccess::Read, &compare.key, &compare.range_end)?;
        }
        let mut operations = txn.success.iter().chain(&txn.failure).filter_map(|op| op.request.as_ref());
        operations.try_for_each(|operation| match operation {
            TxnOperation::Range(range) => self.check_range(RangeAccess::Read, &range.key, &range.range_end),
            TxnOperation::Put(put) => self.check_put(put, leases),
            TxnOperation::DeleteRange(delete) => self.check_delete(delete),
            TxnOperation::Txn(nested) => self.check_txn(nested, leases),
        })
    }

    fn check_put(self, put: &PutRequest, leases: &LeaseTable) -> Result<(), V3Error> {
        self.check_write(&put.key, b"", put.prev_kv)?;
        if put.lease == 0 { Ok(()) } else { self.check_lease(RangeAccess::Write, leases, put.lease) }
    }

    fn check_delete(self, delete: &DeleteRangeRequest) -> Result<(), V3Error> {
        self.check_write(&delete.key, &delete.range_end, delete.prev_kv)
    }

    fn check_write(self, key: &[u8], range_end: &[u8], returns_old_values: bool) -> Result<(), V3Error> {
        self.check_range(RangeAccess::Write, key, range_end)?;
        if returns_old_values { self.check_range(RangeAccess::Read, key, range_end) } else { Ok(()) }
    }
}
