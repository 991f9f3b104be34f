//! Maps a client's verified identity to v3 rights, given the users of both APIs.
//!
//! While v2 auth is enabled, a v2 user with the root role has all v3 rights. Any other identity has the rights of the
//! v3 user of its name. A v3 password never authenticates a v2 user, so v3's root cannot gain v2 rights by creating a
//! user with the same name.

use std::sync::Arc;

use muster_proto::V3Error;

use super::{V3AuthState, V3Principal, V3Rights};
use crate::auth::{AuthState, PasswordHash};

/// The users and roles of both APIs at one log position.
#[derive(Clone, Debug, Default)]
pub struct CombinedAuthState {
    pub v2: Arc<AuthState>,
    pub v3: Arc<V3AuthState>,
}

/// Whether a user is a v2 user or a v3 user.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UserApiVersion {
    V2 = 2,
    V3 = 3,
}

/// A logged-in user and the password hash at the time of login. A password change invalidates the login.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Account {
    pub source: UserApiVersion,
    pub name: String,
    pub hash: Option<PasswordHash>,
    /// Auth revision at which the user was created or its password last changed. Always 0 for a v2 user.
    pub password_revision: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum ClientIdentity {
    #[default]
    Anonymous,
    /// A client that authenticated with a certificate. Holds the common name, which is the user name in both APIs.
    Certificate(String),
    /// A user who authenticated with a password or token.
    Account(Account),
}

impl ClientIdentity {
    pub fn name(&self) -> Option<&str> {
        match self {
            Self::Anonymous => None,
            Self::Certificate(name) | Self::Account(Account { name, .. }) => Some(name),
        }
    }
}

impl CombinedAuthState {
    /// Whether v3 requests are subject to access control.
    pub fn is_enforced(&self) -> bool {
        self.v2.is_enabled() || self.v3.is_enabled()
    }

    /// Looks up a user. v2 users count only while v2 auth is enabled, because until then anyone can create them.
    pub fn account(&self, source: UserApiVersion, name: &str) -> Option<Account> {
        let (hash, password_revision) = match source {
            UserApiVersion::V2 if !self.v2.is_enabled() => return None,
            UserApiVersion::V2 => (Some(self.v2.user(name.as_bytes())?.1.hash.clone()), 0),
            UserApiVersion::V3 => {
                self.v3.user(name).map(|user| (user.hash.clone(), user.password_revision))?
            }
        };
        Some(Account { source, name: name.into(), hash, password_revision })
    }

    /// Returns the v2 and v3 accounts called `name`, if they exist. The v2 account comes first, as a login tries it
    /// first.
    pub fn accounts(&self, name: &str) -> impl Iterator<Item = Account> {
        [UserApiVersion::V2, UserApiVersion::V3]
            .map(|source| self.account(source, name))
            .into_iter()
            .flatten()
    }

    /// Returns the principal whose rights apply to a request from `identity`. A cluster administrator can set
    /// `on_behalf_of` to act as another user.
    ///
    /// # Errors
    /// `InvalidAuthToken` if the account has changed its password or no longer exists. `PermissionDenied` if a client
    /// acts for another user without being entitled to administer the cluster.
    pub fn principal(
        &self,
        identity: &ClientIdentity,
        on_behalf_of: Option<&str>,
    ) -> Result<V3Principal, V3Error> {
        let own = match identity {
            ClientIdentity::Anonymous => V3Principal::Anonymous,
            ClientIdentity::Certificate(name) => self.principal_for_user_name(name),
            ClientIdentity::Account(account) => {
                let is_current = self.account(account.source, &account.name).as_ref() == Some(account);
                match account.source {
                    _ if !is_current && self.is_enforced() => return Err(V3Error::InvalidAuthToken),
                    UserApiVersion::V2 => self.principal_for_user_name(&account.name),
                    UserApiVersion::V3 => V3Principal::User(account.name.clone()),
                }
            }
        };
        match on_behalf_of.filter(|_| self.is_enforced()) {
            None => Ok(own),
            Some(name) if self.require_cluster_admin(&own).is_ok() => Ok(self.principal_for_user_name(name)),
            Some(_) => Err(V3Error::PermissionDenied),
        }
    }

    fn principal_for_user_name(&self, name: &str) -> V3Principal {
        let is_v2_root = self.v2.is_enabled() && self.v2.is_root(name);
        if is_v2_root { V3Principal::Unrestricted } else { V3Principal::User(name.into()) }
    }

    pub fn rights(&self, principal: &V3Principal) -> V3Rights<'_> {
        self.v3.rights(principal, self.v2.is_enabled())
    }

    /// Fails unless `principal` may run cluster-wide operations, such as backups and member changes. If v2 auth is
    /// enabled, they require the v2 root role. Otherwise they require the v3 root role.
    pub fn require_cluster_admin(&self, principal: &V3Principal) -> Result<(), V3Error> {
        match principal {
            V3Principal::User(_) if self.v2.is_enabled() => Err(V3Error::PermissionDenied),
            _ => self.rights(principal).require_root(),
        }
    }
}
