//! Copies a node's data as the basis of a new cluster.

use std::io;
use std::path::Path;

use openraft::storage::RaftLogStorage;

use super::data_dir;
use crate::metadata_store::MemberIdentity;
use crate::state::batch_dedup::BatchDeduplicator;
use crate::state::snapshot;
use crate::state::snapshot::SnapshotHeader;
use crate::storage::{IDENTITY_KEY, Storage, create_dir_durably};
use crate::types::{CommittedLeader, RaftLogId, RaftMembership};

/// Copies a stopped node's data to a new data directory, with new ids and no Raft membership. Keys, TTLs, index and
/// history are kept. The copy must be started with `force_new_cluster`.
///
/// # Errors
/// `from` is unreadable or in use, or `to` is not empty or not writable.
pub async fn copy_as_new_cluster(from: &Path, to: &Path) -> io::Result<MemberIdentity> {
    let (_, contents) = data_dir::read_keyspace(from)?;
    let add_path = |e: io::Error| io::Error::new(e.kind(), format!("{}: {e}", to.display()));
    let identity = MemberIdentity { member: crate::random_id()?, cluster: crate::random_id()? };
    create_dir_durably(to).map_err(add_path)?;
    if std::fs::read_dir(to).map_err(add_path)?.next().is_some() {
        return Err(add_path(io::Error::new(io::ErrorKind::AlreadyExists, "it is not empty")));
    }
    let last = RaftLogId::new(CommittedLeader::new(0), 0);
    let meta = SnapshotHeader {
        last_log_id: Some(last),
        membership: RaftMembership::default(),
        deduplicator: BatchDeduplicator::default(),
    };
    // Write the snapshot last, so no node can start from an incomplete directory.
    let Storage { mut log, metadata, snapshot_dir, .. } = Storage::open(to).map_err(add_path)?;
    // Record the snapshot's version, and purge the log up to `last` so that it starts right after the snapshot.
    snapshot_dir.raise_data_dir_version(contents.version()).map_err(add_path)?;
    log.purge(last).await.map_err(add_path)?;
    metadata.write(IDENTITY_KEY, &identity).map_err(add_path)?;
    snapshot::write(&snapshot_dir.snapshot_path_for(meta.last_log_id), &meta, &contents).map_err(add_path)?;
    Ok(identity)
}
