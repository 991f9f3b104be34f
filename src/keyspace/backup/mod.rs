//! Keyspace backups: file format, validation, and restore through the Raft log.

mod check;
mod format;
pub mod frame;
mod preserved_keys;
mod restore;
mod step;

#[cfg(any(test, feature = "test-hooks"))]
pub(crate) use check::RESTORABLE_STORE_INDEX_LIMIT;
pub use check::{BackupAccessControl, BackupValidator, KeyCounts};
pub use format::{
    BackupEncoder, BackupError, BackupInfo, BackupReader, BackupSummary, MAX_FRAME_BYTES,
    etcdctl_snapshot_suffix, for_each_record,
};
pub(crate) use restore::StagedRestore;
pub(crate) use step::StagedRestoreHeader;
pub use step::{CompletedRestore, Digest, RestoreError, RestoreStep};
