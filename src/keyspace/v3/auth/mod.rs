//! Access control state of the v3 API: users, roles with key ranges, and whether v3 auth is enabled.
//!
//! The rules and errors are those of etcd 3.4. The state is separate from v2's ([`crate::auth`]) and has its
//! own revision. [`V3AuthState::rights`] joins the two: rights are enforced as soon as either API has auth enabled.

mod check;
mod command;
mod identity;
mod merge;
mod rights;
mod role;

pub use command::{TokenKey, V3AuthCommand, V3Principal};
pub use identity::{Account, ClientIdentity, CombinedAuthState, UserApiVersion};
pub use rights::V3Rights;
pub(crate) use role::V3Role;
pub use role::{RangeAccess, V3Permission};

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use muster_proto::{Code, V3Error};

use crate::auth::{MAX_AUTH_STATE_BYTES, PasswordHash, ROOT};

/// Upper bound on the encoded size of one user or role, not counting names and permissions.
const RECORD_OVERHEAD_BYTES: usize = 128;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct V3User {
    /// `None` for a user who can only authenticate with a certificate.
    pub hash: Option<PasswordHash>,
    pub roles: BTreeSet<String>,
    /// Auth revision at which the user was created or its password last changed.
    pub password_revision: u64,
}

muster_format::extendable!(V3User);

impl V3User {
    pub fn is_root(&self) -> bool {
        self.roles.contains(ROOT)
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct V3AuthState {
    enabled: bool,
    change_count: u64,
    users: BTreeMap<String, V3User>,
    roles: BTreeMap<String, Arc<V3Role>>,
    token_key: Option<TokenKey>,
}

muster_format::extendable!(V3AuthState);

impl V3AuthState {
    pub fn is_enabled(&self) -> bool {
        self.enabled
    }

    /// Returns the auth revision, which starts at 1 and grows with each change.
    pub fn revision(&self) -> u64 {
        self.change_count + 1
    }

    pub fn user(&self, name: &str) -> Option<&V3User> {
        self.users.get(name)
    }

    pub fn role(&self, name: &str) -> Option<&V3Role> {
        self.roles.get(name).map(Arc::as_ref)
    }

    pub fn user_names(&self) -> impl Iterator<Item = &String> {
        self.users.keys()
    }

    pub fn role_names(&self) -> impl Iterator<Item = &String> {
        self.roles.keys()
    }

    /// Returns the key that signs tokens. The first login creates it, and disabling auth removes it.
    pub fn token_key(&self) -> Option<&TokenKey> {
        self.token_key.as_ref()
    }

    /// Returns the state to write into a backup. It lacks the token key, so that a backup cannot be used to make tokens.
    pub fn for_backup(&self) -> Self {
        Self { token_key: None, ..self.clone() }
    }

    /// Applies a command. A command that fails changes nothing.
    pub fn apply(&mut self, command: &V3AuthCommand) -> Result<(), V3Error> {
        use V3AuthCommand as C;
        let next_revision = self.revision() + 1;
        match command {
            C::Enable => return self.enable(),
            C::InitTokenKey(key) => {
                self.token_key.get_or_insert_with(|| key.clone());
                return Ok(());
            }
            C::Disable if !self.enabled => return Ok(()),
            C::Disable => (self.enabled, self.token_key) = (false, None),
            C::AddUser { name, .. } if name.is_empty() => return Err(V3Error::UserEmpty),
            C::AddUser { name, .. } if self.users.contains_key(name) => return Err(V3Error::UserExists),
            C::AddUser { name, hash } => {
                self.check_size_limit(command)?;
                let user =
                    V3User { hash: hash.clone(), roles: BTreeSet::new(), password_revision: next_revision };
                self.users.insert(name.clone(), user);
            }
            C::DeleteUser { name } | C::DeleteRole { name } if self.enabled && name == ROOT => {
                return Err(V3Error::InvalidAuthManagement);
            }
            C::DeleteUser { name } => drop(self.users.remove(name).ok_or(V3Error::UserNotFound)?),
            C::ChangePassword { name, hash } => {
                let user = self.user_mut(name)?;
                // As in etcd, a user created without a password never gets one.
                user.hash = user.hash.as_ref().map(|_| hash.clone());
                user.password_revision = next_revision;
            }
            C::GrantRole { user, role } => {
                if self.user_mut(user)?.roles.contains(role) {
                    return Ok(());
                }
                if role != ROOT && !self.roles.contains_key(role) {
                    return Err(V3Error::RoleNotFound);
                }
                self.check_size_limit(command)?;
                self.user_mut(user)?.roles.insert(role.clone());
            }
            C::RevokeRole { user, role } if self.enabled && user == ROOT && role == ROOT => {
                return Err(V3Error::InvalidAuthManagement);
            }
            C::RevokeRole { user, role } => {
                self.user_mut(user)?.roles.take(role).ok_or(V3Error::RoleNotGranted)?;
            }
            C::AddRole { name } if name.is_empty() => return Err(V3Error::RoleEmpty),
            C::AddRole { name } if self.roles.contains_key(name) => return Err(V3Error::RoleExists),
            C::AddRole { name } => {
                self.check_size_limit(command)?;
                self.roles.insert(name.clone(), Arc::default());
            }
            C::DeleteRole { name } => self.delete_role(name)?,
            C::GrantPermission { role, permission } => {
                self.check_size_limit(command)?;
                self.grant_permission(role, permission)?;
            }
            C::RevokePermission { role, key, range_end } => self.revoke_permission(role, key, range_end)?,
        }
        self.change_count += 1;
        Ok(())
    }

    fn enable(&mut self) -> Result<(), V3Error> {
        if !self.user(ROOT).ok_or(V3Error::RootUserMissing)?.is_root() {
            return Err(V3Error::RootRoleMissing);
        }
        self.enabled = true;
        Ok(())
    }

    fn user_mut(&mut self, name: &str) -> Result<&mut V3User, V3Error> {
        self.users.get_mut(name).ok_or(V3Error::UserNotFound)
    }

    fn delete_role(&mut self, name: &str) -> Result<(), V3Error> {
        self.roles.remove(name).ok_or(V3Error::RoleNotFound)?;
        for user in self.users.values_mut() {
            user.roles.remove(name);
        }
        Ok(())
    }

    fn grant_permission(&mut self, role: &str, granted: &V3Permission) -> Result<(), V3Error> {
        let role = self.roles.get_mut(role).ok_or(V3Error::RoleNotFound)?;
        let mut permissions = role.permissions().to_vec();
        match permissions.iter_mut().find(|old| old.key == granted.key && old.range_end == granted.range_end)
        {
            Some(old) => *old = granted.clone(),
            None => permissions.push(granted.clone()),
        }
        *role = Arc::new(permissions.into());
        Ok(())
    }

    fn revoke_permission(&mut self, role: &str, key: &[u8], range_end: &[u8]) -> Result<(), V3Error> {
        let role = self.roles.get_mut(role).ok_or(V3Error::RoleNotFound)?;
        let mut permissions = role.permissions().to_vec();
        let position = permissions.iter().position(|old| *old.key == *key && *old.range_end == *range_end);
        permissions.remove(position.ok_or(V3Error::PermissionNotGranted)?);
        *role = Arc::new(permissions.into());
        Ok(())
    }

    pub fn approx_bytes(&self) -> usize {
        let users = self
            .users
            .iter()
            .map(|(name, user)| name.len() + user.roles.iter().map(|role| role.len() + 8).sum::<usize>());
        let roles = self.roles.iter().map(|(name, role)| {
            name.len() + role.permissions().iter().map(V3Permission::approx_bytes).sum::<usize>()
        });
        users.chain(roles).map(|bytes| bytes + RECORD_OVERHEAD_BYTES).sum()
    }

    fn check_size_limit(&self, command: &V3AuthCommand) -> Result<(), V3Error> {
        if self.approx_bytes() + command.approx_bytes() <= MAX_AUTH_STATE_BYTES {
            return Ok(());
        }
        let text = format!("etcdserver: users and roles would exceed {} MiB", MAX_AUTH_STATE_BYTES >> 20);
        Err(V3Error::Other(Code::ResourceExhausted, text))
    }
}

#[cfg(test)]
mod tests;
