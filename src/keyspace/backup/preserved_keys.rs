//! Preserves certificate records and access control across a restore, in a cluster with its own CA.
//!
//! A backup may be outdated or come from another cluster. Restoring its access records would readmit removed machines,
//! lock out machines that joined later, and could disable auth.

use std::sync::Arc;

use crate::keyspace::{Deadline, Keyspace, TreeNode};

const MUSTER_DIR: &[u8] = b"/muster";

/// Store directory that holds the records of issued certificates, revocations and trusted CAs.
const CERTIFICATES_DIR: &[u8] = b"/muster/certificates";

/// Key of the CA record, which exists only if the cluster has its own CA.
const CA_RECORD_KEY: &[u8] = b"/muster/certificates/authority";

/// Store directory that holds join tokens. Tokens are not restored from a backup, because they may have been used or
/// revoked since it was taken.
const TOKENS_DIR: &[u8] = b"/muster/tokens";

impl Keyspace {
    /// Keeps a restore from rolling back access control, if the cluster has its own CA. Copies the live certificate
    /// records into `restored`, merges in the live users and roles, and removes the backup's join tokens.
    /// `backup_clock` is the cluster time at which the backup was taken.
    pub(super) fn preserve_access_control(&self, restored: &mut Self, backup_clock: i64) {
        if self.tree.get(CA_RECORD_KEY).is_none() {
            return;
        }
        for path in [CERTIFICATES_DIR, TOKENS_DIR] {
            let removed =
                restored.tree.remove_descendants(path).into_iter().chain(restored.tree.remove(path));
            removed.for_each(|node| restored.deadlines.remove(&node));
        }
        let ancestors = [MUSTER_DIR, CERTIFICATES_DIR].into_iter().filter_map(|path| self.tree.get(path));
        for node in ancestors.chain(self.tree.descendants(CERTIFICATES_DIR)) {
            let deadline = node.deadline.as_ref().map(|deadline| {
                let remaining = deadline.clock.saturating_sub(self.now.clock);
                Box::new(Deadline { clock: backup_clock.saturating_add(remaining), wall: deadline.wall })
            });
            let node = Arc::new(TreeNode { deadline, ..TreeNode::clone(node) });
            restored.deadlines.insert(&node);
            if let Some(old) = restored.tree.insert(node) {
                restored.deadlines.remove(&old);
            }
        }
        restored.auth = Arc::new(restored.auth.merged_into(&self.auth));
    }
}
