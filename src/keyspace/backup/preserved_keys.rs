//! Preserves certificate records and access control across a restore, in a cluster with its own CA.
//!
//! A backup may be outdated or come from another cluster. Restoring its access records would readmit removed machines,
//! lock out machines that joined later, and could disable auth.
//!
//! The commit itself preserves the v2 state. It takes the v3 users and roles as they are staged, and must keep doing
//! so: members of different builds have to reach the same state from the same log. The member that proposes the commit
//! therefore first stages one more chunk, which holds the merged v3 users and roles.

use std::sync::Arc;

use muster_format::{record, with_encoding_version};

use super::format::extend_checksum;
use super::step::RestoreStep;
use crate::v3::V3Record;
use crate::v3::auth::V3AuthState;
use crate::{Deadline, Keyspace, KeyspaceRecord, TreeNode};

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

    /// Returns the chunk that must be staged before a client's `commit` to preserve the live v3 users and roles.
    /// Returns `None` if no chunk is needed, if it is already staged, or if `commit` does not match the upload.
    pub fn v3_auth_restore_chunk(&self, commit: &RestoreStep) -> Option<RestoreStep> {
        let staged = self.staged_restore.as_ref().filter(|staged| staged.header.commit_step() == *commit)?;
        let would_open = self.v3.auth().is_enabled() && !staged.keyspace.v3.auth().is_enabled();
        if !would_open {
            self.tree.get(CA_RECORD_KEY)?;
        }
        let merged = Arc::new(staged.keyspace.v3.auth().merged_into(self.v3.auth()));
        (merged != *staged.keyspace.v3.auth()).then(|| RestoreStep::Chunk {
            id: staged.header.id,
            number: staged.header.chunks,
            records: self.encode_v3_auth_chunk(&merged, staged.validator.v3_counts().is_none()).into(),
        })
    }

    /// Returns the step that replaces a client's `commit` if the staged chunks are exactly the client's and one from
    /// [`Self::v3_auth_restore_chunk`]. That chunk is rebuilt from the staged state, so any member can serve a retry.
    pub fn commit_with_v3_auth_chunk(&self, commit: &RestoreStep) -> Option<RestoreStep> {
        let RestoreStep::Commit { id, chunks, chain } = commit else { return None };
        let (staged, chunks) = (self.staged_restore.as_ref()?, chunks.checked_add(1)?);
        let mut extended = [false, true].into_iter().map(|needs_head| {
            let chunk = self.encode_v3_auth_chunk(staged.keyspace.v3.auth(), needs_head);
            RestoreStep::Commit { id: *id, chunks, chain: extend_checksum(chain, &chunk) }
        });
        extended.find(|step| *step == staged.header.commit_step())
    }

    /// Encodes `auth` as backup records. `needs_head` adds the v3 header that a backup without v3 data lacks.
    fn encode_v3_auth_chunk(&self, auth: &Arc<V3AuthState>, needs_head: bool) -> Vec<u8> {
        let head = V3Record::Head { revision: 1, compact_revision: -1, last_lease_id: 0, alarms: Vec::new() };
        let mut records = needs_head.then_some(head).into_iter().chain([V3Record::Auth(auth.clone())]);
        let push = |chunk, next| record::push(chunk, &KeyspaceRecord::V3(next));
        with_encoding_version(self.version, || records.try_fold(Vec::new(), push))
            .expect("users and roles can always be encoded")
    }
}
