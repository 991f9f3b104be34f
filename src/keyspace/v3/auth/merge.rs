//! Merges a backup's v3 users and roles with the live ones.

use super::{V3AuthState, V3User};
use crate::auth::{MACHINE_ACCOUNT_PREFIXES, ROOT};

impl V3AuthState {
    /// Returns `current` with the users and roles of a backup (`self`) added or overwritten, except those of machines.
    /// Auth is enabled if either state has it enabled. The result has no token key, so clients log in again.
    pub(crate) fn merged_into(&self, current: &Self) -> Self {
        let mut merged = current.for_backup();
        if merged == *self {
            return merged;
        }
        merged.enabled |= self.enabled;
        merged.change_count = current.change_count.max(self.change_count).saturating_add(1);
        let is_machine = |name: &str| MACHINE_ACCOUNT_PREFIXES.iter().any(|prefix| name.starts_with(prefix));
        for (name, user) in self.users.iter().filter(|(name, _)| !is_machine(name)) {
            // Restoring another password is a password change, which ends the JWTs of other issuers.
            let password_revision = match current.user(name) {
                Some(live) if live.hash == user.hash => live.password_revision,
                Some(_) => merged.change_count.saturating_add(1),
                None => user.password_revision,
            };
            merged.users.insert(name.clone(), V3User { password_revision, ..user.clone() });
        }
        let roles = self.roles.iter().filter(|(name, _)| !is_machine(name));
        merged.roles.extend(roles.map(|(name, role)| (name.clone(), role.clone())));
        // In a backup with auth disabled, the user root may lack its role.
        if let Some(root) = merged.users.get_mut(ROOT).filter(|_| merged.enabled) {
            root.roles.insert(ROOT.into());
        }
        merged
    }
}
