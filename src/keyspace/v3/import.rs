//! Builds a v3 state from the contents of another store, such as a snapshot of etcd.

use std::sync::Arc;

use muster_base::clock::LogEntryTimestamp;
use muster_proto::{KeyValue, Permission, PermissionType, V3Error};

use super::V3State;
use super::auth::{V3AuthCommand, V3Permission};
use super::change::Change;
use super::entry::{EntryMetadata, KeyEntry};
use super::key_range::KeyRange;
use super::lease::{Lease, MAX_LEASE_TTL_SECONDS, MIN_LEASE_TTL_SECONDS};
use crate::auth::PasswordHash;
use crate::{KeyspaceRecord, MemberAttributeMap};

/// Collects keys, leases, roles and users in memory. Roles must be added before the users that have them.
#[derive(Debug)]
pub struct V3Importer {
    state: V3State,
    last_revision: i64,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum V3ImportError {
    #[error("revision {0} is out of order")]
    OutOfOrder(i64),
    #[error("cannot add the users and roles: {0}")]
    Auth(#[from] V3Error),
}

impl V3Importer {
    /// Starts importing an etcd store. `compact_revision` is that store's compact revision, or 0 or -1 if it has none.
    pub fn new(compact_revision: i64) -> Self {
        let mut state = V3State::default();
        if compact_revision > 0 {
            (state.current.revision, state.current.compact_revision) = (compact_revision, compact_revision);
        }
        Self { state, last_revision: 1 }
    }

    /// Adds one revision of a key. Calls must come in ascending order of `mod_revision`. A `version` of 0 marks a
    /// deletion.
    pub fn add_key_value(&mut self, key_value: &KeyValue) -> Result<(), V3ImportError> {
        let &KeyValue { ref key, ref value, create_revision, mod_revision, version, lease } = key_value;
        if mod_revision < self.last_revision {
            return Err(V3ImportError::OutOfOrder(mod_revision));
        }
        let state = &mut self.state;
        if mod_revision > self.last_revision {
            state.trim_history();
            state.before_compactions.clear();
        }
        self.last_revision = mod_revision;
        state.current.revision = state.revision().max(mod_revision);
        let change = if version == 0 {
            state.remove_entry(key).map(|previous| Change::Delete { revision: mod_revision, previous })
        } else {
            let entry =
                KeyEntry::new(key, EntryMetadata { mod_revision, create_revision, version, lease }, value);
            let positions = KeyRange::new(key, &[]).positions(&state.current.keys);
            Some(Change::Put { previous: state.store_entry(positions, entry.clone()), entry })
        };
        if let Some(change) = change.filter(|_| mod_revision > state.compact_revision()) {
            state.current.history.push(change);
        }
        Ok(())
    }

    /// Adds a lease with its full TTL remaining.
    pub fn add_lease(&mut self, id: i64, ttl_seconds: i64) {
        let ttl = ttl_seconds.clamp(MIN_LEASE_TTL_SECONDS, MAX_LEASE_TTL_SECONDS);
        self.state.leases.set(id, Lease::starting_at(0, ttl));
    }

    pub fn add_role(&mut self, name: &str, permissions: &[Permission]) -> Result<(), V3ImportError> {
        self.change_auth(V3AuthCommand::AddRole { name: name.into() })?;
        permissions.iter().try_for_each(|permission| {
            let permission = V3Permission {
                key: permission.key[..].into(),
                range_end: permission.range_end[..].into(),
                read: permission.perm_type() != PermissionType::Write,
                write: permission.perm_type() != PermissionType::Read,
            };
            self.change_auth(V3AuthCommand::GrantPermission { role: name.into(), permission })
        })
    }

    /// Adds a user. `bcrypt_hash` is `None` for a user without a password.
    pub fn add_user(
        &mut self,
        name: &str,
        bcrypt_hash: Option<&str>,
        roles: &[String],
    ) -> Result<(), V3ImportError> {
        self.change_auth(V3AuthCommand::AddUser {
            name: name.into(),
            hash: bcrypt_hash.map(PasswordHash::new),
        })?;
        let grant = |role: &String| V3AuthCommand::GrantRole { user: name.into(), role: role.clone() };
        roles.iter().try_for_each(|role| self.change_auth(grant(role)))
    }

    /// Enables auth. The user `root` must have been added.
    pub fn enable_auth(&mut self) -> Result<(), V3ImportError> {
        self.change_auth(V3AuthCommand::Enable)
    }

    fn change_auth(&mut self, command: V3AuthCommand) -> Result<(), V3ImportError> {
        Ok(Arc::make_mut(&mut self.state.auth).apply(&command)?)
    }

    /// Returns the records of a backup that holds the imported data and no v2 keys.
    pub fn backup_records(&self) -> impl Iterator<Item = KeyspaceRecord> {
        let head = KeyspaceRecord::Head {
            index: 0,
            now: LogEntryTimestamp::default(),
            members: MemberAttributeMap::default(),
        };
        std::iter::once(head).chain(self.state.records(true).map(KeyspaceRecord::V3))
    }
}
