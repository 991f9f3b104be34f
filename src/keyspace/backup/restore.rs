//! Restores a backup through the Raft log.
//!
//! The records arrive in many entries, and every member stages them in a second keyspace. A final entry verifies the
//! checksum and swaps the keyspaces. Until then the live keyspace is unaffected.

use std::mem;
use std::sync::Arc;

use super::check::{BackupValidator, KeyCounts};
use super::format::{BackupError, chain_checksum, for_each_record};
use super::step::{
    CompletedRestore, Digest, MAX_STAGED_BYTES, RestoreError, RestoreStep, StagedRestoreHeader,
};
use crate::clock::NANOS_PER_SECOND;
use crate::format::Version;
use crate::keyspace::{AppliedCommand, Deadline, Keyspace, KeyspaceRecord, TreeNode};

/// An unfinished restore is discarded if no chunk arrives for this long, as measured by the cluster clock.
const STAGING_TIMEOUT_NANOS: i64 = 60 * NANOS_PER_SECOND;

impl From<BackupError> for RestoreError {
    fn from(error: BackupError) -> Self {
        match error {
            BackupError::Damaged { what } => Self::Damaged { what },
            other => Self::Damaged { what: other.to_string() },
        }
    }
}

/// The keyspace that a restore in progress has built so far.
#[derive(Debug)]
pub struct StagedRestore {
    pub(in crate::keyspace) head: StagedRestoreHeader,
    pub(in crate::keyspace) validator: BackupValidator,
    pub(in crate::keyspace) keyspace: Box<Keyspace>,
}

impl StagedRestore {
    /// Creates a staged restore that has no records yet. Also used when a Raft snapshot contains a restore in progress.
    pub(in crate::keyspace) fn new(head: StagedRestoreHeader) -> Self {
        Self { head, validator: BackupValidator::default(), keyspace: Box::new(Keyspace::new(1)) }
    }

    pub(in crate::keyspace) fn add_record(&mut self, record: KeyspaceRecord) -> Result<(), BackupError> {
        self.validator.validate_record(&record)?;
        self.validator.check_restore_index_limit()?;
        self.keyspace.load_record(record)
    }

    fn add_chunk(&mut self, chunk: &[u8], now: i64) -> Result<(), RestoreError> {
        self.head.bytes += chunk.len() as u64;
        if self.head.bytes > MAX_STAGED_BYTES {
            return Err(RestoreError::TooLarge);
        }
        for_each_record(chunk, |record| self.add_record(record))?;
        self.head.chunks += 1;
        self.head.chain = chain_checksum(&self.head.chain, chunk);
        self.head.touched = now;
        Ok(())
    }

    /// Returns the cluster clock time at which the restore is abandoned.
    pub(in crate::keyspace) fn deadline(&self) -> i64 {
        self.head.touched.saturating_add(STAGING_TIMEOUT_NANOS)
    }
}

impl Keyspace {
    /// Builds a new cluster's initial keyspace from a backup. `fill` receives a callback and must call it with every
    /// chunk of the backup.
    ///
    /// The remaining TTLs start to run when the first log entry is applied. `version` is the version needed to read the
    /// backup, and becomes the cluster version.
    pub fn from_backup<E: From<BackupError>>(
        history: u64,
        version: Version,
        fill: impl FnOnce(&mut dyn FnMut(&[u8]) -> Result<(), BackupError>) -> Result<(), E>,
    ) -> Result<Self, E> {
        let mut staging = StagedRestore::new(StagedRestoreHeader {
            id: 0,
            chunks: 0,
            chain: Digest::default(),
            bytes: 0,
            touched: 0,
        });
        fill(&mut |chunk| for_each_record(chunk, |record| staging.add_record(record)))?;
        let backup_clock = staging
            .validator
            .clock()
            .ok_or(BackupError::Damaged { what: "it contains no records".into() })?;
        let mut keyspace = Self::new(history);
        keyspace.replace_contents(*staging.keyspace);
        keyspace.now.clock = backup_clock;
        keyspace.ttl_base = Some(backup_clock);
        keyspace.version = version;
        Ok(keyspace)
    }

    /// Returns the last completed restore.
    pub fn restored(&self) -> Option<CompletedRestore> {
        self.restored
    }

    /// Returns the number of keys staged by the restore in progress, if any.
    pub fn staged_key_counts(&self) -> Option<KeyCounts> {
        self.staging.as_ref().map(|staging| staging.validator.counts())
    }

    pub(in crate::keyspace) fn run_restore(
        &mut self,
        step: &RestoreStep,
    ) -> Result<AppliedCommand, RestoreError> {
        match step {
            RestoreStep::Begin { version, .. } if *version > self.version => {
                return Err(RestoreError::ClusterVersionTooLow { needed: *version, cluster: self.version });
            }
            RestoreStep::Begin { id, .. } => self.begin_restore(*id),
            RestoreStep::Chunk { id, number, records } => self.stage_chunk(*id, *number, records)?,
            RestoreStep::Commit { id, chunks, chain } => self.commit_restore(*id, *chunks, chain)?,
            RestoreStep::Abort { id } => {
                let aborted = self.staging.take_if(|staging| staging.head.id == *id);
                self.deferred_drops.staged(aborted);
            }
        }
        Ok(self.command_result(None))
    }

    fn is_restored(&self, id: u64) -> bool {
        self.restored.is_some_and(|restored| restored.id == id)
    }

    fn begin_restore(&mut self, id: u64) {
        let is_staged = self.staging.as_ref().is_some_and(|staging| staging.head.id == id);
        if !is_staged && !self.is_restored(id) {
            let touched = self.now.clock;
            let head = StagedRestoreHeader { id, chunks: 0, chain: Digest::default(), bytes: 0, touched };
            let earlier = self.staging.replace(StagedRestore::new(head));
            self.deferred_drops.staged(earlier);
        }
    }

    fn stage_chunk(&mut self, id: u64, number: u64, chunk: &[u8]) -> Result<(), RestoreError> {
        if self.is_restored(id) {
            return Ok(());
        }
        let now = self.now.clock;
        let staging = self.staging.as_mut().filter(|staging| staging.head.id == id);
        let staging = staging.ok_or(RestoreError::Abandoned)?;
        if number < staging.head.chunks {
            return Ok(());
        }
        if number > staging.head.chunks {
            return Err(RestoreError::OutOfOrder { expected: staging.head.chunks });
        }
        let result = staging.add_chunk(chunk, now);
        if result.is_err() {
            self.deferred_drops.staged(self.staging.take());
        }
        result
    }

    fn commit_restore(&mut self, id: u64, chunks: u64, chain: &Digest) -> Result<(), RestoreError> {
        if self.is_restored(id) {
            return Ok(());
        }
        let mut staging =
            self.staging.take_if(|staging| staging.head.id == id).ok_or(RestoreError::Abandoned)?;
        let damaged = |what: &str| RestoreError::Damaged { what: what.into() };
        let is_complete = staging.head.chunks == chunks && staging.head.chain == *chain;
        let Some(backup_clock) = staging.validator.clock().filter(|_| is_complete) else {
            self.deferred_drops.staged(Some(staging));
            return Err(damaged(if is_complete {
                "it contains no records"
            } else {
                "the overall checksum does not match"
            }));
        };
        self.preserve_access_state(&mut staging.keyspace, backup_clock);
        self.replace_contents(*staging.keyspace);
        self.restored = Some(CompletedRestore { id, index: self.index });
        self.rebase_ttls(backup_clock);
        Ok(())
    }

    /// Replaces all keys, users and roles with those of `other`. The store index moves past the indexes of both
    /// keyspaces. The history is cleared, because no events describe the replacement.
    fn replace_contents(&mut self, other: Self) {
        self.index = self.index.max(other.index) + 1;
        let tree = mem::replace(&mut self.tree, other.tree);
        self.overwritten_bytes.count_tree(&tree);
        let deadlines = mem::replace(&mut self.deadlines, other.deadlines);
        self.auth = other.auth;
        self.deferred_drops.keys(tree, deadlines, self.history.clear(self.index));
    }

    /// Restarts all TTLs after a restore. `base` is the cluster time at which the backup was taken. A key that had ten
    /// seconds left at that time now expires in ten seconds.
    pub(in crate::keyspace) fn rebase_ttls(&mut self, base: i64) {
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

    /// Performs the time-dependent steps of a restore. If this keyspace was just built from a backup, starts the TTLs of
    /// its keys. Also discards an unfinished restore that has timed out.
    pub(in crate::keyspace) fn advance_restore_timers(&mut self) {
        if let Some(base) = self.ttl_base.take() {
            self.rebase_ttls(base);
        }
        let now = self.now.clock;
        let abandoned = self.staging.take_if(|staging| staging.deadline() <= now);
        self.deferred_drops.staged(abandoned);
    }
}

#[cfg(test)]
#[path = "restore_test.rs"]
mod tests;
