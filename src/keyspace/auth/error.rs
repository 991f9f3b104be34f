//! Errors of auth commands.

use crate::Blob;

/// Reason why a command to change users, roles or the auth setting was rejected. A rejected command changes no users or
/// roles.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AuthError {
    #[error("user {name} already exists")]
    UserExists { name: String },
    #[error("user {name} does not exist")]
    NoUser { name: String },
    #[error("user {name:?} does not exist")]
    NoUserToRemove { name: Blob },
    #[error("user {name} needs a password")]
    EmptyPassword { name: String },
    #[error("the update does not change the user")]
    UserUnchanged,
    #[error("user {user} already has role {role}")]
    RoleGranted { user: String, role: String },
    #[error("user {user} does not have role {role}")]
    RoleNotGranted { user: String, role: String },
    /// The root user cannot be deleted while auth is enabled, because root is needed to disable auth again.
    #[error("root cannot be removed while auth is enabled")]
    RootNeeded,
    #[error("role {name} already exists")]
    RoleExists { name: String },
    #[error("role {name} does not exist")]
    NoRole { name: String },
    #[error("role {name:?} does not exist")]
    NoRoleToRemove { name: Blob },
    #[error("role root cannot be changed")]
    RootRole,
    #[error("the role already has read permission on {pattern}")]
    ReadGranted { pattern: String },
    #[error("the role already has write permission on {pattern}")]
    WriteGranted { pattern: String },
    #[error("the update does not change the role")]
    RoleUnchanged,
    #[error("users and roles exceed the size limit of {} MiB", super::MAX_AUTH_STATE_BYTES >> 20)]
    TooLarge,
    /// Auth cannot be enabled without a root user, which is needed to disable it again.
    #[error("user root does not exist")]
    NoRootUser,
    #[error("auth is already enabled")]
    AlreadyEnabled,
    #[error("auth is already disabled")]
    AlreadyDisabled,
}
