//! Replicated commands that change v3 users and roles. Their encoding is the Raft log's schema: append new commands at
//! the end and never change existing ones.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::V3Permission;
use crate::Blob;
use crate::auth::PasswordHash;

/// The authenticated sender of a v3 request. This enum is stored in the Raft log: only append variants.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum V3Principal {
    #[default]
    Anonymous,
    /// A client with the rights of the named v3 user. It has no rights if that user does not exist.
    User(String),
    /// A sender with all rights: a store member that issues the request itself, or a v2 user with the root role.
    Unrestricted,
}

/// Secret with which every member signs and verifies tokens. `Debug` omits it, to keep it out of logs.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenKey(pub [u8; 32]);

impl fmt::Debug for TokenKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TokenKey(…)")
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum V3AuthCommand {
    Enable,
    Disable,
    AddUser {
        name: String,
        /// `None` for a user who can only authenticate with a certificate.
        hash: Option<PasswordHash>,
    },
    DeleteUser {
        name: String,
    },
    ChangePassword {
        name: String,
        hash: PasswordHash,
    },
    GrantRole {
        user: String,
        role: String,
    },
    RevokeRole {
        user: String,
        role: String,
    },
    AddRole {
        name: String,
    },
    DeleteRole {
        name: String,
    },
    /// Adds a permission, or replaces the one with the same key and range end.
    GrantPermission {
        role: String,
        permission: V3Permission,
    },
    RevokePermission {
        role: String,
        key: Blob,
        range_end: Blob,
    },
    /// Stores the token key, unless there is one already.
    InitTokenKey(TokenKey),
}

impl V3AuthCommand {
    pub fn approx_bytes(&self) -> usize {
        128 + match self {
            Self::Enable | Self::Disable | Self::InitTokenKey(_) => 0,
            Self::AddUser { name, .. }
            | Self::DeleteUser { name }
            | Self::ChangePassword { name, .. }
            | Self::AddRole { name }
            | Self::DeleteRole { name } => name.len(),
            Self::GrantRole { user, role } | Self::RevokeRole { user, role } => user.len() + role.len(),
            Self::GrantPermission { role, permission } => role.len() + permission.approx_bytes(),
            Self::RevokePermission { role, key, range_end } => role.len() + key.len() + range_end.len(),
        }
    }
}
