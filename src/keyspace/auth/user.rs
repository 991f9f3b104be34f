//! Users and the commands that change them.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::command::PasswordHash;
use super::{AuthChange, AuthError, AuthExecutor, RECORD_OVERHEAD_BYTES, ROOT, approx_bytes};
use crate::Blob;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct StoredUser {
    pub hash: PasswordHash,
    /// Names of the user's roles; `None` if never set. The first update of the user sorts and deduplicates them.
    roles: Option<Vec<String>>,
}

muster_format::extendable!(StoredUser);

impl StoredUser {
    pub(super) fn approx_bytes(&self, name: &str) -> usize {
        RECORD_OVERHEAD_BYTES
            + name.len()
            + self.hash.as_str().len()
            + approx_bytes(self.roles.iter().flatten())
    }

    /// Returns the user's role names. The root user always has the root role.
    pub fn roles<'a>(&'a self, name: &str) -> impl Iterator<Item = &'a str> + use<'a> {
        let assigned = self.roles.as_deref().unwrap_or_default();
        let needs_root_role = name == ROOT && !assigned.iter().any(|role| role == ROOT);
        assigned.iter().map(String::as_str).chain(needs_root_role.then_some(ROOT))
    }
}

impl AuthExecutor<'_> {
    pub(super) fn create_user(
        &mut self,
        name: &str,
        hash: Option<&PasswordHash>,
        roles: Option<&[String]>,
    ) -> Result<AuthChange, AuthError> {
        let Some(hash) = hash else { return Err(AuthError::EmptyPassword { name: name.into() }) };
        self.ensure_initialized();
        if self.auth.users.contains_key(name) {
            self.counters.creates.fail += 1;
            return Err(AuthError::UserExists { name: name.into() });
        }
        let mut roles = roles.map(<[String]>::to_vec);
        if name == ROOT && !roles.iter().flatten().any(|role| role == ROOT) {
            roles.get_or_insert_default().push(ROOT.into());
        }
        let user = StoredUser { hash: hash.clone(), roles: roles.clone() };
        self.check_size_limit(0, user.approx_bytes(name))?;
        self.auth.users.insert(name.into(), user);
        self.counters.creates.success += 1;
        self.advance_store_index();
        Ok(AuthChange::User { name: name.into(), roles, created: false })
    }

    /// Creates a user, or changes the password of an existing one. etcd does this for a PUT request that lists no
    /// roles.
    pub(super) fn put_user(
        &mut self,
        name: &str,
        hash: Option<&PasswordHash>,
        roles: Option<&[String]>,
    ) -> Result<AuthChange, AuthError> {
        let exists = self.auth.users.contains_key(name);
        self.counters.gets.count(exists);
        if exists {
            return self.update_user(name, hash, &[], &[]);
        }
        match self.create_user(name, hash, roles)? {
            AuthChange::User { name, roles, .. } => Ok(AuthChange::User { name, roles, created: true }),
            other => Ok(other),
        }
    }

    pub(super) fn update_user(
        &mut self,
        name: &str,
        hash: Option<&PasswordHash>,
        grant: &[String],
        revoke: &[String],
    ) -> Result<AuthChange, AuthError> {
        let old = self.auth.users.get(name);
        self.counters.gets.count(old.is_some());
        let old = old.ok_or_else(|| AuthError::NoUser { name: name.into() })?;
        let before: Vec<&str> = old.roles(name).collect();
        let mut roles: BTreeSet<&str> = before.iter().copied().collect();
        for role in grant {
            if !roles.insert(role) {
                return Err(AuthError::RoleGranted { user: name.into(), role: role.clone() });
            }
        }
        for role in revoke {
            if !roles.remove(role.as_str()) {
                return Err(AuthError::RoleNotGranted { user: name.into(), role: role.clone() });
            }
        }
        // An update that turns an unset role list into an empty list counts as a change, because etcd distinguishes the
        // two.
        let is_unchanged =
            hash.is_none() && roles.iter().eq(before.iter()) && (old.roles.is_some() || !before.is_empty());
        if is_unchanged {
            return Err(AuthError::UserUnchanged);
        }
        let roles: Vec<String> = roles.into_iter().map(str::to_string).collect();
        let user = StoredUser { hash: hash.unwrap_or(&old.hash).clone(), roles: Some(roles.clone()) };
        self.check_size_limit(old.approx_bytes(name), user.approx_bytes(name))?;
        self.ensure_initialized();
        self.auth.users.insert(name.into(), user);
        self.counters.updates.success += 1;
        self.advance_store_index();
        Ok(AuthChange::User { name: name.into(), roles: Some(roles), created: false })
    }

    pub(super) fn delete_user(&mut self, name: &Blob) -> Result<AuthChange, AuthError> {
        if self.auth.enabled && **name == *ROOT.as_bytes() {
            return Err(AuthError::RootNeeded);
        }
        self.ensure_initialized();
        let removed = std::str::from_utf8(name).ok().and_then(|name| self.auth.users.remove(name));
        self.counters.deletes.count(removed.is_some());
        match removed {
            Some(_) => {
                self.advance_store_index();
                Ok(AuthChange::Done)
            }
            None => Err(AuthError::NoUserToRemove { name: name.clone() }),
        }
    }
}
