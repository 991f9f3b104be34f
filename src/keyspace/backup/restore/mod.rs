//! Restores a backup through the Raft log.
//!
//! The records arrive in many entries, and every member stages them in a second keyspace. A final entry verifies the
//! checksum and swaps the keyspaces. Until then the live keyspace is unaffected.

use std::mem;
use std::sync::Arc;

use muster_base::clock::NANOS_PER_SECOND;
use muster_format::{VERSION_0_2, Version};

use super::check::{BackupValidator, KeyCounts, RESTORABLE_STORE_INDEX_LIMIT};
use super::format::{BackupError, extend_checksum, for_each_record};
use super::step::{
    CompletedRestore, Digest, MAX_RESTORE_BYTES, RestoreError, RestoreStep, StagedRestoreHeader,
};
use crate::{AppliedCommand, Deadline, Keyspace, KeyspaceRecord, TreeNode};

/// An unfinished restore is discarded if no chunk arrives for this long, as measured by the cluster clock.
const RESTORE_IDLE_TIMEOUT_NANOS: i64 = 60 * NANOS_PER_SECOND;

impl From<BackupError> for RestoreError {
    fn from(error: BackupError) -> Self {
        match error {
            BackupError::Damaged { what } => Self::Damaged { what },
            other => Self::Damaged { what: other.to_string() },
        }
    }
}

/// A backup restore in progress. It collects the uploaded records in a separate keyspace until the restore is committed.
#[derive(Debug)]
pub(crate) struct StagedRestore {
    pub(crate) header: StagedRestoreHeader,
    pub(crate) validator: BackupValidator,
    pub(crate) keyspace: Box<Keyspace>,
}

impl StagedRestore {
    /// Creates the state of a backup restore in progress, with no records yet.
    pub(crate) fn new(head: StagedRestoreHeader) -> Self {
        Self { header: head, validator: BackupValidator::default(), keyspace: Box::new(Keyspace::new(1)) }
    }

    pub(crate) fn add_record(&mut self, record: KeyspaceRecord) -> Result<(), BackupError> {
        self.validator.validate_record(&record)?;
        self.validator.check_restore_index_limit()?;
        self.keyspace.load_record(record)
    }

    fn add_chunk(&mut self, chunk: &[u8], now: i64) -> Result<(), RestoreError> {
        self.header.bytes += chunk.len() as u64;
        if self.header.bytes > MAX_RESTORE_BYTES {
            return Err(RestoreError::TooLarge);
        }
        for_each_record(chunk, |record| self.add_record(record))?;
        self.header.chunks += 1;
        self.header.chunks_checksum = extend_checksum(&self.header.chunks_checksum, chunk);
        self.header.last_chunk_at = now;
        Ok(())
    }

    /// Returns the cluster time, in nanoseconds, at which this restore times out unless another chunk arrives.
    pub(crate) fn deadline(&self) -> i64 {
        self.header.last_chunk_at.saturating_add(RESTORE_IDLE_TIMEOUT_NANOS)
    }
}

impl Keyspace {
    /// Builds a new cluster's initial keyspace from a backup. `version` is the backup's data format version and becomes
    /// the cluster version. `fill` supplies the data: it must pass each chunk of the backup to the function that it is
    /// given.
    ///
    /// The TTLs of the restored keys are paused until the first log entry is applied.
    pub fn from_backup<E: From<BackupError>>(
        history: u64,
        version: Version,
        fill: impl FnOnce(&mut dyn FnMut(&[u8]) -> Result<(), BackupError>) -> Result<(), E>,
    ) -> Result<Self, E> {
        let mut staging = StagedRestore::new(StagedRestoreHeader {
            id: 0,
            chunks: 0,
            chunks_checksum: Digest::default(),
            bytes: 0,
            last_chunk_at: 0,
        });
        fill(&mut |chunk| for_each_record(chunk, |record| staging.add_record(record)))?;
        let backup_clock = staging
            .validator
            .clock()
            .ok_or(BackupError::Damaged { what: "it contains no records".into() })?;
        let mut keyspace = Self::new(history);
        keyspace.replace_keys_and_auth(*staging.keyspace);
        keyspace.now.clock = backup_clock;
        keyspace.backup_clock = Some(backup_clock);
        keyspace.version = version;
        Ok(keyspace)
    }

    /// Adds `amount` to the v3 revision and the store index of a keyspace from [`Self::from_backup`], so that a watch
    /// that resumes from the old cluster fails instead of missing writes. Returns `None` if `amount` is too large.
    pub fn with_bumped_revision(mut self, amount: u64) -> Option<Self> {
        self.index = self.index.checked_add(amount).filter(|index| *index < RESTORABLE_STORE_INDEX_LIMIT)?;
        self.history.clear(self.index);
        // Older formats cannot hold a v3 revision.
        if self.version >= VERSION_0_2 {
            self.v3.bump_revision(amount)?;
        }
        Some(self)
    }

    /// Returns the last completed restore.
    pub fn restored(&self) -> Option<CompletedRestore> {
        self.last_restore
    }

    /// Returns the number of keys staged by the restore in progress, if any.
    pub fn staged_key_counts(&self) -> Option<KeyCounts> {
        self.staged_restore.as_ref().map(|staging| staging.validator.counts())
    }

    pub(crate) fn apply_restore_step(&mut self, step: &RestoreStep) -> Result<AppliedCommand, RestoreError> {
        match step {
            RestoreStep::Begin { version, .. } if *version > self.version => {
                return Err(RestoreError::ClusterVersionTooLow { needed: *version, cluster: self.version });
            }
            RestoreStep::Begin { id, .. } => self.begin_restore(*id),
            RestoreStep::Chunk { id, number, records } => self.stage_chunk(*id, *number, records)?,
            RestoreStep::Commit { id, chunks, chain } => self.commit_restore(*id, *chunks, chain)?,
            RestoreStep::Abort { id } => {
                let aborted = self.staged_restore.take_if(|staging| staging.header.id == *id);
                self.deferred_drops.push_aborted_restore(aborted);
            }
        }
        Ok(self.command_result(None))
    }

    fn is_restore_completed(&self, id: u64) -> bool {
        self.last_restore.is_some_and(|restored| restored.id == id)
    }

    fn begin_restore(&mut self, id: u64) {
        let is_staged = self.staged_restore.as_ref().is_some_and(|staging| staging.header.id == id);
        if !is_staged && !self.is_restore_completed(id) {
            let touched = self.now.clock;
            let head = StagedRestoreHeader {
                id,
                chunks: 0,
                chunks_checksum: Digest::default(),
                bytes: 0,
                last_chunk_at: touched,
            };
            let earlier = self.staged_restore.replace(StagedRestore::new(head));
            self.deferred_drops.push_aborted_restore(earlier);
        }
    }

    fn stage_chunk(&mut self, id: u64, number: u64, chunk: &[u8]) -> Result<(), RestoreError> {
        if self.is_restore_completed(id) {
            return Ok(());
        }
        let now = self.now.clock;
        let staging = self.staged_restore.as_mut().filter(|staging| staging.header.id == id);
        let staging = staging.ok_or(RestoreError::Abandoned)?;
        if number < staging.header.chunks {
            return Ok(());
        }
        if number > staging.header.chunks {
            return Err(RestoreError::OutOfOrder { expected: staging.header.chunks });
        }
        let result = staging.add_chunk(chunk, now);
        if result.is_err() {
            self.deferred_drops.push_aborted_restore(self.staged_restore.take());
        }
        result
    }

    fn commit_restore(&mut self, id: u64, chunks: u64, chain: &Digest) -> Result<(), RestoreError> {
        if self.is_restore_completed(id) {
            return Ok(());
        }
        let mut staging =
            self.staged_restore.take_if(|staging| staging.header.id == id).ok_or(RestoreError::Abandoned)?;
        let damaged = |what: &str| RestoreError::Damaged { what: what.into() };
        let is_complete = staging.header.chunks == chunks && staging.header.chunks_checksum == *chain;
        let Some(backup_clock) = staging.validator.clock().filter(|_| is_complete) else {
            self.deferred_drops.push_aborted_restore(Some(staging));
            return Err(damaged(if is_complete {
                "it contains no records"
            } else {
                "the overall checksum does not match"
            }));
        };
        self.preserve_access_control(&mut staging.keyspace, backup_clock);
        self.replace_keys_and_auth(*staging.keyspace);
        self.last_restore = Some(CompletedRestore { id, index: self.index });
        self.resume_ttls_after_restore(backup_clock);
        Ok(())
    }

    /// Replaces all keys, users and roles with those of `other`. The new store index is one more than the higher of the
    /// two keyspaces' indexes. The event history is cleared, so that watchers must read the keys again.
    fn replace_keys_and_auth(&mut self, other: Self) {
        self.index = self.index.max(other.index) + 1;
        let tree = mem::replace(&mut self.tree, other.tree);
        self.overwritten_bytes.count_tree(&tree);
        let deadlines = mem::replace(&mut self.deadlines, other.deadlines);
        self.auth = other.auth;
        self.deferred_drops.push_v3(self.v3.replace_with_restored(other.v3));
        self.deferred_drops.push_tree(tree, deadlines, self.history.clear(self.index));
    }

    /// Recomputes all expiry times after a restore, so that each key has the remaining TTL that it had in the backup.
    /// `base` is the cluster time at which the backup was taken.
    pub(crate) fn resume_ttls_after_restore(&mut self, base: i64) {
        self.v3.shift_lease_deadlines(self.now.clock.saturating_sub(base));
        for key in self.deadlines.take() {
            let Some(node) = self.tree.get(key.as_bytes()) else { continue };
            let Some(left) = node.deadline.as_ref().map(|deadline| deadline.clock.saturating_sub(base))
            else {
                continue;
            };
            let (clock, wall) = (self.now.clock.saturating_add(left), self.now.wall.saturating_add(left));
            let node =
                TreeNode { deadline: Some(Box::new(Deadline { clock, wall })), ..TreeNode::clone(node) };
            self.deadlines.insert(&node);
            let node = Arc::new(node);
            if let Some(old) = self.tree.insert(node.clone()) {
                self.overwritten_bytes.count_node(&old, Some(&node));
            }
        }
    }

    /// Discards an unfinished backup restore if it has timed out. In a keyspace that was just built from a backup, also
    /// starts the TTL countdown of the restored keys. Call this after the cluster clock has advanced.
    pub(crate) fn advance_restore_timers(&mut self) {
        if let Some(base) = self.backup_clock.take() {
            self.resume_ttls_after_restore(base);
        }
        let now = self.now.clock;
        let abandoned = self.staged_restore.take_if(|staging| staging.deadline() <= now);
        self.deferred_drops.push_aborted_restore(abandoned);
    }
}

#[cfg(test)]
mod tests;
