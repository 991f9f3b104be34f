//! Creates a data directory from a keyspace, and reads the keyspace of a stopped node.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::sync::Arc;

use openraft::Membership;

use muster_keyspace::auth::AuthState;
use muster_keyspace::{Keyspace, KeyspaceSnapshot};

use super::identity_copy;
use crate::data_version;
use crate::log::{self, filesystem::OsFilesystem};
use crate::metadata_store::MemberIdentity;
use crate::metrics::RaftLayerMetrics;
use crate::state::batch_dedup::BatchDeduplicator;
use crate::state::machine::{AppliedBatch, ApplyObserver, StateMachine};
use crate::state::snapshot;
use crate::state::snapshot::{SnapshotDir, SnapshotHeader};
use crate::storage::{IDENTITY_KEY, Storage, create_dir_durably};
use crate::types::{CommittedLeader, Peer, RaftLogId, RaftMembership};

/// Creates the data directory of one initial member of a new cluster. All `members` must get the same `keyspace`.
///
/// # Errors
/// The directory is not empty or not writable.
pub fn create_data_dir(
    data_dir: &Path,
    identity: &MemberIdentity,
    members: BTreeMap<u64, Peer>,
    keyspace: &Keyspace,
) -> io::Result<()> {
    create_dir_durably(data_dir)?;
    if std::fs::read_dir(data_dir)?.next().is_some() {
        return Err(io::Error::new(io::ErrorKind::AlreadyExists, "it is not empty"));
    }
    // The id of Raft's first entry, the initial membership.
    let last = RaftLogId::new(CommittedLeader::new(0), 0);
    let voters: BTreeSet<u64> = members.keys().copied().collect();
    let membership = Membership::new(vec![voters], members).map_err(io::Error::other)?;
    let membership = RaftMembership::new(Some(last), membership);
    let meta =
        SnapshotHeader { last_log_id: Some(last), membership, deduplicator: BatchDeduplicator::default() };
    // Write the snapshot last, so no node can start from an incomplete directory.
    let Storage { metadata, snapshot_dir, .. } = Storage::open(data_dir)?;
    snapshot_dir.raise_data_dir_version(keyspace.version())?;
    metadata.write(IDENTITY_KEY, identity)?;
    snapshot::write(&snapshot_dir.snapshot_path_for(meta.last_log_id), &meta, &keyspace.snapshot())
}

/// Reads a stopped node's keyspace: the newest snapshot plus all later log entries, including uncommitted ones. Writes
/// nothing to `data_dir`, so the disk may be full or read-only.
///
/// # Errors
/// The directory has no node data, is in use or is unreadable.
pub fn read_keyspace(data_dir: &Path) -> io::Result<(MemberIdentity, KeyspaceSnapshot)> {
    if !data_dir.join("log").try_exists()? {
        return Err(io::Error::new(io::ErrorKind::NotFound, "it contains no store data"));
    }
    // This call writes nothing: it creates the `version` file only in a directory without a log.
    data_version::open(data_dir)?;
    let (_lock, identity) = identity_copy::lock_and_read_identity(&data_dir.join("state"))?;
    let snapshot_dir = SnapshotDir::from_path(data_dir.join("snapshots"));
    // A copy of the data directory may lack empty directories.
    let newest = if snapshot_dir.path().try_exists()? { snapshot_dir.newest_path()? } else { None };
    let metrics = RaftLayerMetrics::new().map_err(io::Error::other)?;
    let state = StateMachine::load(newest, snapshot_dir, u64::MAX.into(), Arc::new(NoopObserver), metrics)?;
    let next = state.read().applied.map_or(0, |id| id.index + 1);
    for bytes in log::read_offline(&OsFilesystem::read_only(data_dir), next)? {
        state.apply_entry(log::store::decode(&bytes?, "entry")?)?;
    }
    let contents = state.read().keyspace.snapshot();
    Ok((identity, contents))
}

pub(crate) struct NoopObserver;

impl ApplyObserver for NoopObserver {
    fn on_applied(&self, _: AppliedBatch) {}

    fn on_state_replaced(&self, _: Arc<AuthState>, _: u64, _: muster_keyspace::v3::V3Announcement) {}
}
