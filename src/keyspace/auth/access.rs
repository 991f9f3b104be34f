//! Checks a principal's access to a key against the patterns of its roles.

use super::{AuthState, GUEST_ROLE, ROOT};
use crate::OperationCount;

/// Identity of a client after authentication.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Principal<'a> {
    /// An anonymous client.
    Guest,
    User(&'a str),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyAccess<'a> {
    /// The key as spelled in the request path; a trailing slash is significant.
    pub path: &'a [u8],
    pub recursive: bool,
    pub write: bool,
}

impl AuthState {
    /// Returns whether any role of `principal` allows `access`. Does not check whether auth is enabled.
    ///
    /// For a user, recursive access requires a permission pattern that ends in `*`. For a guest, the `recursive` flag is
    /// ignored, as in etcd.
    ///
    /// Each role lookup is counted in `lookups`, for etcd-compatible read statistics.
    pub fn allows(&self, principal: Principal, access: KeyAccess, lookups: &mut OperationCount) -> bool {
        match principal {
            Principal::Guest => {
                self.role_allows(GUEST_ROLE, KeyAccess { recursive: false, ..access }, lookups)
            }
            Principal::User(name) => {
                let Some((name, user)) = self.user(name.as_bytes()) else { return false };
                user.roles(name).any(|role| self.role_allows(role, access, lookups))
            }
        }
    }

    pub fn is_root(&self, name: &str) -> bool {
        self.user(name.as_bytes()).is_some_and(|(name, user)| user.roles(name).any(|role| role == ROOT))
    }

    /// Returns the key patterns that the stored roles of a user may read.
    pub fn read_patterns(&self, name: &str) -> Vec<String> {
        let Some((name, user)) = self.user(name.as_bytes()) else { return Vec::new() };
        let roles = user.roles(name).filter_map(|role| self.roles.get(role));
        roles.flat_map(|role| role.permissions.read.iter().flatten().cloned()).collect()
    }

    pub fn role_allows(&self, name: &str, access: KeyAccess, lookups: &mut OperationCount) -> bool {
        if name == ROOT {
            return true;
        }
        let role = self.roles.get(name);
        lookups.count(role.is_some());
        let Some(role) = role else { return false };
        let list = if access.write { &role.permissions.write } else { &role.permissions.read };
        list.iter().flatten().any(|pattern| pattern_matches(pattern, access))
    }
}

/// Prefix of Muster's own keys. Only permission patterns with this prefix may use `/*/` as a wildcard for one path
/// component; etcd has no such wildcard.
const MUSTER_KEY_PREFIX: &str = "/muster/";

/// Returns whether a permission pattern allows the requested access.
///
/// - A trailing `*` matches any suffix. As in etcd, `/a/*` therefore also matches the directory `/a/` itself.
/// - Under `/muster/`, a trailing `/*` does not allow writing the directory itself. This keeps a user from replacing the
///   directory with a file.
/// - Under `/muster/`, `/*/` matches any one path component.
fn pattern_matches(pattern: &str, KeyAccess { path, recursive, write }: KeyAccess) -> bool {
    match pattern.strip_suffix('*') {
        Some(prefix) => {
            let allows_directory_itself =
                !write || !prefix.ends_with('/') || !prefix.starts_with(MUSTER_KEY_PREFIX);
            strip_matching_prefix(prefix, path)
                .is_some_and(|rest| allows_directory_itself || has_normal_path_component(rest))
        }
        None => {
            !recursive
                && !pattern.is_empty()
                && strip_matching_prefix(pattern, path).is_some_and(<[u8]>::is_empty)
        }
    }
}

/// Whether the path suffix `rest` has a component other than `.` and `..`.
fn has_normal_path_component(rest: &[u8]) -> bool {
    rest.split(|byte| *byte == b'/').any(|name| !matches!(name, b"" | b"." | b".."))
}

/// Returns the rest of `path` after the prefix that matches `pattern`, or `None` if no prefix matches.
fn strip_matching_prefix<'a>(mut pattern: &str, mut path: &'a [u8]) -> Option<&'a [u8]> {
    let is_muster_pattern = pattern.starts_with(MUSTER_KEY_PREFIX);
    while let Some(slash) = pattern.find("/*/").filter(|_| is_muster_pattern) {
        path = path.strip_prefix(&pattern.as_bytes()[..=slash])?;
        let name = path.iter().position(|byte| *byte == b'/').filter(|length| *length > 0)?;
        (pattern, path) = (&pattern[slash + "/*".len()..], &path[name..]);
    }
    path.strip_prefix(pattern.as_bytes())
}
