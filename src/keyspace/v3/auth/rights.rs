//! Permission checks for v3 requests. The member that receives a request runs them, and every member runs them again
//! when it applies a write, because rights may change in between.

use muster_proto::{TxnRequest, V3Error};

use super::check::PermissionCheck;
use super::{RangeAccess, V3AuthState, V3Principal, V3User};
use crate::v3::command::V3Request;
use crate::v3::cost::RequestCost;
use crate::v3::lease::LeaseTable;

/// Limit on the steps of a check by the member that receives a request. A step costs as much as a visited key.
const MAX_STEPS: u64 = RequestCost::MAX_APPLY.visited_keys;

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
        self.run_check(MAX_STEPS, |check| check.range(access, key, range_end)).map(drop)
    }

    /// Checks access to every key that is attached to lease `id`.
    pub fn check_lease(self, access: RangeAccess, leases: &LeaseTable, id: i64) -> Result<(), V3Error> {
        self.run_check(MAX_STEPS, |check| check.lease(access, leases, id)).map(drop)
    }

    pub fn check_read_only_txn(self, txn: &TxnRequest) -> Result<(), V3Error> {
        self.run_check(MAX_STEPS, |check| check.txn(txn, &LeaseTable::default())).map(drop)
    }

    /// Checks that the client may make the write `request`. To use, renew or revoke a lease, the client needs write
    /// access to all keys of that lease. Returns the cost of repeating the check on Raft's thread.
    pub fn check_request(self, request: &V3Request, leases: &LeaseTable) -> Result<RequestCost, V3Error> {
        self.check_request_within(MAX_STEPS, request, leases)
    }

    /// Like [`Self::check_request`], but without a limit, because members of other versions apply the same log.
    pub(crate) fn check_committed_request(
        self,
        request: &V3Request,
        leases: &LeaseTable,
    ) -> Result<(), V3Error> {
        self.check_request_within(u64::MAX, request, leases).map(drop)
    }

    fn check_request_within(
        self,
        max_steps: u64,
        request: &V3Request,
        leases: &LeaseTable,
    ) -> Result<RequestCost, V3Error> {
        if matches!(request, V3Request::Alarm(_) | V3Request::Auth(_)) {
            self.require_root()?;
        }
        self.run_check(max_steps, |check| match request {
            V3Request::Put(put) => check.put(put, leases),
            V3Request::DeleteRange(delete) => check.delete(delete),
            V3Request::Txn(txn) => check.txn(txn, leases),
            V3Request::LeaseRevoke(revoke) => check.lease(RangeAccess::Write, leases, revoke.id),
            V3Request::LeaseKeepAlive(renewal) => check.lease(RangeAccess::Write, leases, renewal.id),
            V3Request::Compact(_) | V3Request::LeaseGrant(_) | V3Request::Alarm(_) | V3Request::Auth(_) => {
                Ok(())
            }
        })
    }

    /// Runs `run` if the client's rights come from roles, and returns its cost.
    fn run_check(
        self,
        max_steps: u64,
        run: impl FnOnce(&mut PermissionCheck<'_>) -> Result<(), V3Error>,
    ) -> Result<RequestCost, V3Error> {
        let Self::Roles(state, user) = self else {
            return self.require_user().map(|()| RequestCost::default());
        };
        let mut check =
            PermissionCheck::new(user.roles.iter().filter_map(|name| state.role(name)).collect(), max_steps);
        run(&mut check)?;
        Ok(RequestCost { visited_keys: check.steps, ..RequestCost::default() })
    }
}
