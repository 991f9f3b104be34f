//! Access control state: users, roles and whether auth is enabled, with etcd's rules for changing and querying them.
//!
//! etcd keeps these records as hidden keys, so each change consumes one store index. The first change consumes four
//! more, for the keys that etcd creates to initialize auth. All preconditions are checked when the log entry is applied,
//! so members never disagree about them.

mod access;
mod command;
mod error;
mod role;
mod user;

pub use access::{KeyAccess, Principal};
pub use command::{AuthCommand, PasswordHash};
pub use error::AuthError;
pub use role::{Permissions, StoredRole};
pub use user::StoredUser;

use std::borrow::Cow;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::OperationCounters;

/// Name of the superuser and of the role that allows everything.
pub const ROOT: &str = "root";

/// Role of anonymous clients.
pub const GUEST_ROLE: &str = "guest";

/// Name prefixes of the users and roles that Muster creates for machines and store nodes.
pub(super) const MACHINE_ACCOUNT_PREFIXES: [&str; 2] = ["machine:", "store:"];

/// Amount by which the store index advances when the auth state is first initialized. It matches etcd, which creates
/// four internal keys at that point.
const AUTH_INIT_INDEX_INCREMENT: u64 = 4;

/// Maximum total size of all users and roles. The limit exists because they are stored as a single snapshot record and
/// are copied on every change.
pub const MAX_AUTH_STATE_BYTES: usize = 10 << 20;

/// Upper bound on the encoded size of one user or role record, not counting the strings that it contains.
const RECORD_OVERHEAD_BYTES: usize = 64;
const STRING_OVERHEAD_BYTES: usize = 8;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuthState {
    #[serde(rename = "used")]
    initialized: bool,
    enabled: bool,
    users: BTreeMap<String, StoredUser>,
    roles: BTreeMap<String, StoredRole>,
}

/// Result of a successful auth command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AuthChange {
    User {
        name: String,
        /// The user's roles after the change; `None` if roles were never set.
        roles: Option<Vec<String>>,
        /// Whether a `PutUser` command created a new user instead of updating an existing one. It is `false` for all
        /// other commands, including `CreateUser`.
        created: bool,
    },
    Role {
        name: String,
        role: StoredRole,
        created: bool,
    },
    /// The command has no data to return.
    Done,
}

pub(super) struct AuthCommandResult {
    /// Amount by which the command advances the store index. It can be nonzero for a rejected command, because the
    /// cluster's first auth command also initializes the auth state.
    pub index_increment: u64,
    pub result: Result<AuthChange, AuthError>,
}

/// Returns the approximate encoded size of the strings.
fn approx_bytes<'a>(texts: impl IntoIterator<Item = &'a String>) -> usize {
    texts.into_iter().map(|text| text.len() + STRING_OVERHEAD_BYTES).sum()
}

/// Returns the built-in root role, which allows everything and is never stored.
pub(super) fn root_role() -> StoredRole {
    StoredRole::with_full_access()
}

impl AuthState {
    pub fn is_enabled(&self) -> bool {
        self.enabled
    }

    /// Returns whether any command has tried to write a user or role yet.
    ///
    /// Only then does etcd create its "auth enabled" key. Until then, the etcd-compatible statistics count each lookup
    /// of that key as a failed read.
    pub fn is_initialized(&self) -> bool {
        self.initialized
    }

    pub fn user(&self, name: &[u8]) -> Option<(&str, &StoredUser)> {
        let (name, user) = self.users.get_key_value(std::str::from_utf8(name).ok()?)?;
        Some((name, user))
    }

    /// Looks up a role. The root role always exists.
    pub fn role(&self, name: &[u8]) -> Option<Cow<'_, StoredRole>> {
        if name == ROOT.as_bytes() {
            return Some(Cow::Owned(root_role()));
        }
        self.roles.get(std::str::from_utf8(name).ok()?).map(Cow::Borrowed)
    }

    /// Returns the users sorted by name. Omits names that start with `_`, as key listings do.
    pub fn users(&self) -> impl Iterator<Item = (&str, &StoredUser)> {
        self.users.iter().map(|(name, user)| (name.as_str(), user)).filter(|(name, _)| !name.starts_with('_'))
    }

    /// Returns the sorted role names, including root. Omits names that start with `_`.
    pub fn role_names(&self) -> Vec<&str> {
        let mut names: Vec<&str> =
            self.roles.keys().map(String::as_str).filter(|name| !name.starts_with('_')).collect();
        let position = names.partition_point(|name| *name < ROOT);
        names.insert(position, ROOT);
        names
    }

    /// Merges the users and roles of a backup (`self`) into the live state (`current`) and returns the result. Used
    /// when a backup is restored into a cluster that issues its own certificates.
    ///
    /// Entries from the backup are added or overwrite live entries, but the users and roles of machines stay as they
    /// are. If auth is currently enabled, it stays enabled and keeps the current guest role.
    pub(super) fn merged_into(&self, current: &Self) -> Self {
        let is_machine = |name: &str| MACHINE_ACCOUNT_PREFIXES.iter().any(|prefix| name.starts_with(prefix));
        let mut merged = current.clone();
        let users = self.users.iter().filter(|(name, _)| !is_machine(name));
        merged.users.extend(users.map(|(name, user)| (name.clone(), user.clone())));
        let is_preserved = |name: &str| is_machine(name) || (name == GUEST_ROLE && current.enabled);
        let roles = self.roles.iter().filter(|(name, _)| !is_preserved(name));
        merged.roles.extend(roles.map(|(name, role)| (name.clone(), role.clone())));
        merged.initialized |= self.initialized;
        merged.enabled |= self.enabled;
        merged
    }

    fn approx_bytes(&self) -> usize {
        let users: usize = self.users.iter().map(|(name, user)| user.approx_bytes(name)).sum();
        users + self.roles.iter().map(|(name, role)| role.approx_bytes(name)).sum::<usize>()
    }

    /// Applies a command and counts the store operations that etcd would perform for it.
    pub(super) fn apply(
        &mut self,
        command: &AuthCommand,
        counters: &mut OperationCounters,
    ) -> AuthCommandResult {
        let mut executor = AuthExecutor { auth: self, counters, index_increment: 0 };
        let result = executor.run(command);
        AuthCommandResult { index_increment: executor.index_increment, result }
    }
}

/// Context for applying one auth command.
pub(super) struct AuthExecutor<'a> {
    pub(super) auth: &'a mut AuthState,
    pub(super) counters: &'a mut OperationCounters,
    index_increment: u64,
}

impl AuthExecutor<'_> {
    fn run(&mut self, command: &AuthCommand) -> Result<AuthChange, AuthError> {
        match command {
            AuthCommand::CreateUser { name, hash, roles } => {
                self.create_user(name, hash.as_ref(), Some(roles))
            }
            AuthCommand::PutUser { name, hash, roles } => {
                self.put_user(name, hash.as_ref(), roles.as_deref())
            }
            AuthCommand::UpdateUser { name, hash, grant, revoke } => {
                self.update_user(name, hash.as_ref(), grant, revoke)
            }
            AuthCommand::DeleteUser { name } => self.delete_user(name),
            AuthCommand::CreateRole { name, role } => self.create_role(name, role),
            AuthCommand::UpdateRole { name, grant, revoke } => {
                self.update_role(name, grant.as_ref(), revoke.as_ref())
            }
            AuthCommand::DeleteRole { name } => self.delete_role(name),
            AuthCommand::Enable => self.enable(),
            AuthCommand::Disable => self.disable(),
        }
    }

    /// Initializes the auth state if this is the first write to it. etcd creates four internal keys at this point, so
    /// the store index and the create counter both advance by four. The initialization is not undone if the current
    /// command fails afterwards.
    fn ensure_initialized(&mut self) {
        if !self.auth.initialized {
            self.auth.initialized = true;
            self.index_increment += AUTH_INIT_INDEX_INCREMENT;
            self.counters.creates.success += AUTH_INIT_INDEX_INCREMENT;
        }
    }

    /// Fails if growing a user or role from `before` to `after` bytes would exceed [`MAX_AUTH_STATE_BYTES`].
    fn check_size_limit(&self, before: usize, after: usize) -> Result<(), AuthError> {
        if after > before && self.auth.approx_bytes() - before + after > MAX_AUTH_STATE_BYTES {
            return Err(AuthError::TooLarge);
        }
        Ok(())
    }

    fn advance_store_index(&mut self) {
        self.index_increment += 1;
    }

    fn enable(&mut self) -> Result<AuthChange, AuthError> {
        if self.auth.enabled {
            return Err(AuthError::AlreadyEnabled);
        }
        let has_root = self.auth.users.contains_key(ROOT);
        self.counters.gets.count(has_root);
        if !has_root {
            return Err(AuthError::NoRootUser);
        }
        let has_guest = self.auth.roles.contains_key(GUEST_ROLE);
        self.counters.gets.count(has_guest);
        if !has_guest {
            self.create_role(GUEST_ROLE, &StoredRole::with_full_access())?;
        }
        self.set_enabled(true)
    }

    fn disable(&mut self) -> Result<AuthChange, AuthError> {
        if self.auth.enabled { self.set_enabled(false) } else { Err(AuthError::AlreadyDisabled) }
    }

    fn set_enabled(&mut self, enabled: bool) -> Result<AuthChange, AuthError> {
        self.ensure_initialized();
        self.auth.enabled = enabled;
        self.counters.updates.success += 1;
        self.advance_store_index();
        Ok(AuthChange::Done)
    }
}

#[cfg(test)]
mod tests;
