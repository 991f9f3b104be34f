//! Permission checks for v3 requests. The member that receives a request runs them, and every member runs them again
//! when it applies a write, because rights may change in between.

use serde::{Deserialize, Serialize};

use super::role::covers;
use super::{RangeAccess, V3AuthState, V3User};
use crate::proto::{DeleteRangeRequest, PutRequest, TxnOperation, TxnRequest, V3Error};

/// The authenticated sender of a v3 request. This enum is stored in the Raft log: only append variants.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum V3Principal {
    #[default]
    Anonymous,
    /// Has the rights of the v3 user of this name, or none if there is no such user.
    User(String),
    /// A member acting on its own, or a v2 user with the root role.
    Unrestricted,
}

/// What one principal may do under one version of the users and roles.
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
    /// Returns the rights of `principal`. They are limited if auth is enabled for either API.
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

    /// Requires a known user, with any roles or none.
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
        if covers(roles, access, key, range_end) { Ok(()) } else { Err(V3Error::PermissionDenied) }
    }

    /// Checks access to each of `keys`, such as those attached to a lease. Does not iterate for root.
    pub fn check_keys(
        self,
        access: RangeAccess,
        keys: impl IntoIterator<Item = impl AsRef<[u8]>>,
    ) -> Result<(), V3Error> {
        if self.is_root() {
            return Ok(());
        }
        self.require_user()?;
        keys.into_iter().try_for_each(|key| self.check_range(access, key.as_ref(), b""))
    }

    /// Checks a put. `check_lease` checks the use of a lease, given its id.
    pub fn check_put(
        self,
        put: &PutRequest,
        check_lease: &mut dyn FnMut(i64) -> Result<(), V3Error>,
    ) -> Result<(), V3Error> {
        self.check_write(&put.key, b"", put.prev_kv)?;
        if put.lease == 0 { Ok(()) } else { check_lease(put.lease) }
    }

    pub fn check_delete(self, delete: &DeleteRangeRequest) -> Result<(), V3Error> {
        self.check_write(&delete.key, &delete.range_end, delete.prev_kv)
    }

    /// Checks the compares and both branches, nested transactions included, whichever branch would run.
    pub fn check_txn(
        self,
        txn: &TxnRequest,
        check_lease: &mut dyn FnMut(i64) -> Result<(), V3Error>,
    ) -> Result<(), V3Error> {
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
            TxnOperation::Put(put) => self.check_put(put, check_lease),
            TxnOperation::DeleteRange(delete) => self.check_delete(delete),
            TxnOperation::Txn(nested) => self.check_txn(nested, check_lease),
        })
    }

    fn check_write(self, key: &[u8], range_end: &[u8], returns_old_values: bool) -> Result<(), V3Error> {
        self.check_range(RangeAccess::Write, key, range_end)?;
        if returns_old_values { self.check_range(RangeAccess::Read, key, range_end) } else { Ok(()) }
    }
}
