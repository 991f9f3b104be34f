//! Roles, their key patterns, and the commands that change them.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::{AuthChange, AuthError, AuthExecutor, RECORD_OVERHEAD_BYTES, ROOT, approx_bytes};
use crate::Blob;

/// Key patterns that a role may read and write. An unset list is shown as `null`, an empty one as `[]`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct Permissions {
    pub read: Option<Vec<String>>,
    pub write: Option<Vec<String>>,
}

muster_format::extendable!(Permissions);

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct StoredRole {
    /// Key patterns that the role grants. The first update of the role sorts and deduplicates them.
    pub permissions: Permissions,
    /// Copy of the `grant` field from the request that created the role. It has no effect on permissions. It is stored
    /// because etcd includes it in responses until the role is first updated.
    pub grant: Option<Permissions>,
    /// Copy of the `revoke` field from the request that created the role. It has no effect on permissions. It is stored
    /// because etcd includes it in responses until the role is first updated.
    pub revoke: Option<Permissions>,
}

muster_format::extendable!(StoredRole);

impl Permissions {
    pub fn is_empty(&self) -> bool {
        [&self.read, &self.write].into_iter().flatten().all(Vec::is_empty)
    }

    pub(super) fn approx_bytes(&self) -> usize {
        approx_bytes([&self.read, &self.write].into_iter().flatten().flatten())
    }

    /// Returns a copy with the patterns of `granted` added. Fails on a duplicate.
    fn with_patterns_added(&self, granted: &Self) -> Result<Self, AuthError> {
        let read =
            add_patterns(&self.read, &granted.read).map_err(|pattern| AuthError::ReadGranted { pattern })?;
        let write = add_patterns(&self.write, &granted.write)
            .map_err(|pattern| AuthError::WriteGranted { pattern })?;
        Ok(Self { read: Some(read), write: Some(write) })
    }

    /// Returns a copy without the patterns of `revoked`. Ignores patterns that are not present.
    fn with_patterns_removed(&self, revoked: &Self) -> Self {
        Self {
            read: Some(remove_patterns(&self.read, &revoked.read)),
            write: Some(remove_patterns(&self.write, &revoked.write)),
        }
    }
}

fn add_patterns(list: &Option<Vec<String>>, granted: &Option<Vec<String>>) -> Result<Vec<String>, String> {
    let mut set: BTreeSet<&String> = list.iter().flatten().collect();
    for pattern in granted.iter().flatten() {
        if !set.insert(pattern) {
            return Err(pattern.clone());
        }
    }
    Ok(set.into_iter().cloned().collect())
}

fn remove_patterns(list: &Option<Vec<String>>, revoked: &Option<Vec<String>>) -> Vec<String> {
    let mut set: BTreeSet<&String> = list.iter().flatten().collect();
    for pattern in revoked.iter().flatten() {
        set.remove(pattern);
    }
    set.into_iter().cloned().collect()
}

impl StoredRole {
    pub(super) fn approx_bytes(&self, name: &str) -> usize {
        RECORD_OVERHEAD_BYTES + name.len() + self.permissions.approx_bytes()
    }

    /// Returns a role that may read and write every key. It is used for the root role and as the default guest role.
    pub(super) fn with_full_access() -> Self {
        let all = Some(vec!["/*".to_string()]);
        let permissions = Permissions { read: all.clone(), write: all };
        Self { permissions, grant: None, revoke: None }
    }
}

impl AuthExecutor<'_> {
    pub(super) fn create_role(&mut self, name: &str, role: &StoredRole) -> Result<AuthChange, AuthError> {
        if name == ROOT {
            return Err(AuthError::RootRole);
        }
        self.ensure_initialized();
        if self.auth.roles.contains_key(name) {
            self.counters.creates.fail += 1;
            return Err(AuthError::RoleExists { name: name.into() });
        }
        self.check_size_limit(0, role.approx_bytes(name))?;
        self.auth.roles.insert(name.into(), role.clone());
        self.counters.creates.success += 1;
        self.advance_store_index();
        Ok(AuthChange::Role { name: name.into(), role: role.clone(), created: true })
    }

    pub(super) fn update_role(
        &mut self,
        name: &str,
        grant: Option<&Permissions>,
        revoke: Option<&Permissions>,
    ) -> Result<AuthChange, AuthError> {
        if name == ROOT {
            return Err(AuthError::RootRole);
        }
        let old = self.auth.roles.get(name);
        self.counters.gets.count(old.is_some());
        let old = old.ok_or_else(|| AuthError::NoRole { name: name.into() })?;
        let mut permissions = old.permissions.clone();
        if let Some(grant) = grant {
            permissions = permissions.with_patterns_added(grant)?;
        }
        if let Some(revoke) = revoke {
            permissions = permissions.with_patterns_removed(revoke);
        }
        let role = StoredRole { permissions, grant: None, revoke: None };
        if role == *old {
            return Err(AuthError::RoleUnchanged);
        }
        self.check_size_limit(old.approx_bytes(name), role.approx_bytes(name))?;
        self.ensure_initialized();
        self.auth.roles.insert(name.into(), role.clone());
        self.counters.updates.success += 1;
        self.advance_store_index();
        Ok(AuthChange::Role { name: name.into(), role, created: false })
    }

    pub(super) fn delete_role(&mut self, name: &Blob) -> Result<AuthChange, AuthError> {
        if **name == *ROOT.as_bytes() {
            return Err(AuthError::RootRole);
        }
        self.ensure_initialized();
        let removed = std::str::from_utf8(name).ok().and_then(|name| self.auth.roles.remove(name));
        self.counters.deletes.count(removed.is_some());
        match removed {
            Some(_) => {
                self.advance_store_index();
                Ok(AuthChange::Done)
            }
            None => Err(AuthError::NoRoleToRemove { name: name.clone() }),
        }
    }
}
