//! Replicated commands that change users and roles. Their encoding is the Raft log's schema: append new commands and
//! fields at the end.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::approx_bytes;
use super::role::{Permissions, StoredRole};
use crate::Blob;

/// The bcrypt hash of a password. `Debug` omits it, to keep it out of logs.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PasswordHash(Box<str>);

impl PasswordHash {
    pub fn new(hash: &str) -> Self {
        Self(hash.into())
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for PasswordHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PasswordHash(…)")
    }
}

/// A Raft log command that changes a user or a role, or enables or disables auth. In the user variants, `hash` is the
/// password hash, or `None` if the client sent no password.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AuthCommand {
    CreateUser {
        name: String,
        hash: Option<PasswordHash>,
        /// Roles of the new user; never empty.
        roles: Vec<String>,
    },
    /// Creates a user, or changes the password of an existing one.
    PutUser {
        name: String,
        hash: Option<PasswordHash>,
        /// The `roles` field of the client's request: either an empty list, or `None` if the field was missing. The two
        /// cases are kept apart because etcd responds differently to them.
        roles: Option<Vec<String>>,
    },
    UpdateUser {
        name: String,
        hash: Option<PasswordHash>,
        grant: Vec<String>,
        revoke: Vec<String>,
    },
    DeleteUser {
        /// Name of the user. It comes from a URL path and may be invalid UTF-8.
        name: Blob,
    },
    CreateRole {
        name: String,
        role: StoredRole,
    },
    UpdateRole {
        name: String,
        grant: Option<Permissions>,
        revoke: Option<Permissions>,
    },
    DeleteRole {
        /// Name of the role. It comes from a URL path and may be invalid UTF-8.
        name: Blob,
    },
    Enable,
    Disable,
}

impl AuthCommand {
    pub fn approx_bytes(&self) -> usize {
        let optional_bytes = |p: &Option<Permissions>| p.as_ref().map_or(0, Permissions::approx_bytes);
        128 + match self {
            Self::CreateUser { name, roles, .. } => name.len() + approx_bytes(roles),
            Self::PutUser { name, .. } => name.len(),
            Self::UpdateUser { name, grant, revoke, .. } => {
                name.len() + approx_bytes(grant) + approx_bytes(revoke)
            }
            Self::DeleteUser { name } | Self::DeleteRole { name } => name.len(),
            Self::CreateRole { name, role } => name.len() + role.permissions.approx_bytes(),
            Self::UpdateRole { name, grant, revoke } => {
                name.len() + optional_bytes(grant) + optional_bytes(revoke)
            }
            Self::Enable | Self::Disable => 0,
        }
    }
}
