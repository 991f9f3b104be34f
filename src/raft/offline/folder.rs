//! Data folders of nodes that do not run: made from a keyspace, and read back to one.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::sync::Arc;

use openraft::{EntryPayload, Membership};

use super::identity_copy;
use crate::keyspace::auth::Auth;
use crate::keyspace::{Frozen, Keyspace};
use crate::raft::data_version;
use crate::raft::identity::Identity;
use crate::raft::log::{self, medium::Directory};
use crate::raft::metrics::Metrics;
use crate::raft::state::machine::{Observer, Outcome, StateMachine};
use crate::raft::state::sessions::Sessions;
use crate::raft::state::snapshot;
use crate::raft::state::snapshot::{Folder, Meta};
use crate::raft::storage::{IDENTITY, Storage, make_durably};
use crate::raft::types::{CommittedLeader, Peer, RaftEntry, RaftLogId, RaftMembership};

/// Makes the data folder of one of the first `members` of a new cluster that starts with this keyspace. All of them
/// must get the same.
///
/// # Errors
/// The folder holds something already, or cannot be written.
pub fn found(
    data_dir: &Path,
    identity: &Identity,
    members: BTreeMap<u64, Peer>,
    keyspace: &Keyspace,
) -> io::Result<()> {
    make_durably(data_dir)?;
    if std::fs::read_dir(data_dir)?.next().is_some() {
        return Err(io::Error::new(io::ErrorKind::AlreadyExists, "it is not empty"));
    }
    // Where raft would stand after its first entry, the membership.
    let last = RaftLogId::new(CommittedLeader::new(0), 0);
    let voters: BTreeSet<u64> = members.keys().copied().collect();
    let membership = Membership::new(vec![voters], members).map_err(io::Error::other)?;
    let membership = RaftMembership::new(Some(last), membership);
    let meta = Meta { last: Some(last), membership, sessions: Sessions::default() };
    // The snapshot comes last: without it, no node starts from a folder that was left half made.
    let Storage { identity_store, folder, .. } = Storage::open(data_dir)?;
    folder.prepare(keyspace.version())?;
    identity_store.write(IDENTITY, identity)?;
    snapshot::write(&folder.place(meta.last), &meta, &keyspace.freeze())
}

/// What the data folder of a node that does not run holds: its newest snapshot and all of its log behind it, also what
/// no majority may have had yet. Writes nothing there, so the disk may be full or read-only.
///
/// # Errors
/// It holds no node's data, a node is using it, or it cannot be read.
pub fn read(data_dir: &Path) -> io::Result<(Identity, Frozen)> {
    if !data_dir.join("log").try_exists()? {
        return Err(io::Error::new(io::ErrorKind::NotFound, "it holds no data of a node"));
    }
    // Only reads, because the directory has a log.
    data_version::open(data_dir)?;
    let (_lock, identity) = identity_copy::lock_and_read(&data_dir.join("state"))?;
    let folder = Folder::at(data_dir.join("snapshots"));
    // A copy of the data directory may lack empty directories.
    let newest = if folder.path().try_exists()? { folder.newest()? } else { None };
    let metrics = Metrics::new().map_err(io::Error::other)?;
    let state = StateMachine::load(newest, folder, u64::MAX.into(), Arc::new(Nobody), metrics)?;
    let next = state.read().applied.map_or(0, |id| id.index + 1);
    for bytes in log::read_offline(&Directory::read_only(data_dir), next)? {
        let entry: RaftEntry = log::store::decode(&bytes?, "entry")?;
        if let EntryPayload::Normal(proposal) = entry.payload {
            state.apply_batch(entry.log_id, &proposal)?;
        }
    }
    let frozen = state.read().keyspace.freeze();
    Ok((identity, frozen))
}

/// Nobody waits for what is applied to a node that does not run.
pub(in crate::raft) struct Nobody;

impl Observer for Nobody {
    fn applied(&self, _: Outcome) {}

    fn replaced(&self, _: Arc<Auth>, _: u64) {}
}
