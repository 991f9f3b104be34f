//! Opens and checks a node's data directory.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::Arc;

use nix::sys::statvfs::statvfs;

use muster_base::util::collect::CollectMap;
use muster_format::Version;

use super::data_version;
use super::log::store::{LogStore, SEGMENT_BYTES};
use super::membership::join_record;
use super::membership::join_record::JoinRecord;
use super::metadata_store::{MemberIdentity, MetadataStore};
use super::metrics::RaftLayerMetrics;
use super::peer::identity::RejectionReason;
use super::state::snapshot;
use super::state::snapshot::SnapshotDir;
use super::types::Peer;

pub(super) const IDENTITY_KEY: &str = "identity";

pub(super) const REJECTION_REASON_KEY: &str = "dismissed";

/// An open data directory: log, snapshots and metadata.
pub struct Storage {
    pub(super) log: LogStore,
    pub(super) metadata: MetadataStore,
    pub(super) snapshot_dir: SnapshotDir,
    pub(super) metrics: Arc<RaftLayerMetrics>,
    /// Oldest version that can read the data directory.
    pub(super) version: Version,
    /// Member id and cluster id stored in the data directory; `None` if the directory is new.
    pub identity: Option<MemberIdentity>,
    pub data_dir_id: u64,
    /// Record of how this member entered its cluster; `None` until it has bootstrapped or joined one.
    pub join_record: Option<JoinRecord>,
    /// Number that identifies this start of the node. It increases with each start.
    pub start_epoch: u64,
    /// Value that `start_epoch` had the previous time the node started; 0 on the first start.
    pub(super) previous_start_epoch: u64,
    /// Reason why the cluster has permanently rejected this member, if it has.
    pub rejection: Option<RejectionReason>,
}

impl Storage {
    pub fn metrics(&self) -> &RaftLayerMetrics {
        &self.metrics
    }

    /// Opens or creates a data directory.
    ///
    /// # Errors
    /// The directory is inaccessible, is locked by another process, or has lost data that this node acknowledged
    /// earlier.
    pub fn open(data_dir: &Path) -> io::Result<Self> {
        create_dir_durably(data_dir)?;
        let version = data_version::open(data_dir)?;
        // Opening the metadata store locks the data directory. Do not modify existing data before this point.
        let metadata = MetadataStore::open(&data_dir.join("state"))?;
        let snapshot_dir = SnapshotDir::open(data_dir.join("snapshots"))?;
        let identity: Option<MemberIdentity> = metadata.read(IDENTITY_KEY)?;
        let metrics = RaftLayerMetrics::new().map_err(io::Error::other)?;
        let log = LogStore::open(data_dir, identity.is_some(), metrics.clone())?;
        let newest = snapshot_dir.newest_path()?;
        if identity.is_none() && (newest.is_some() || !log.is_uninitialized()) {
            let message = format!("damaged {}/state: the member identity is missing", data_dir.display());
            return Err(io::Error::new(io::ErrorKind::InvalidData, message));
        }
        let record = join_record::read(&metadata)?;
        if record.is_none() && log.has_vote() {
            let message =
                format!("damaged {}/state: the record of joining the cluster is missing", data_dir.display());
            return Err(io::Error::new(io::ErrorKind::InvalidData, message));
        }
        let data_dir_id = join_record::data_dir_id(&metadata)?;
        let previous_start_epoch = metadata.last_start_epoch()?;
        let deduplicator =
            newest.map(|path| snapshot::read_header(&path)).transpose()?.map(|meta| meta.deduplicator);
        let applied = identity
            .as_ref()
            .zip(deduplicator)
            .map_or(0, |(id, deduplicator)| deduplicator.newest_start_epoch(id.member));
        let start_epoch = metadata.next_start_epoch(applied)?;
        let rejection = metadata.read::<Option<RejectionReason>>(REJECTION_REASON_KEY)?.flatten();
        Ok(Self {
            log,
            metadata,
            snapshot_dir,
            metrics,
            version,
            identity,
            data_dir_id,
            join_record: record,
            start_epoch,
            previous_start_epoch,
            rejection,
        })
    }

    /// Returns the members in the newest snapshot. After a restore from a backup, these are the initial members.
    pub fn snapshot_members(&self) -> io::Result<BTreeMap<u64, Peer>> {
        let Some(path) = self.snapshot_dir.newest_path()? else { return Ok(BTreeMap::new()) };
        let meta = snapshot::read_header(&path)?;
        Ok(meta.membership.membership().nodes().map(|(id, peer)| (*id, peer.clone())).collect_map())
    }

    /// Durably records that this member has bootstrapped or joined a cluster. Raft cannot start without this record.
    pub fn save_join_record(&mut self, record: JoinRecord) -> io::Result<()> {
        join_record::write(&self.metadata, &record)?;
        self.join_record = Some(record);
        Ok(())
    }

    /// Fails with `StorageFull` unless the next log segment and snapshot fit on the disk. The node would otherwise fail
    /// soon after starting.
    pub(super) fn check_free_space(&self) -> io::Result<()> {
        require_free_bytes(
            self.snapshot_dir.path(),
            self.log.segment_bytes() + self.snapshot_dir.sizes()?.newest,
        )
    }
}

/// Fails with `StorageFull` unless the disk has room for one log segment. Call this before opening the data directory,
/// because opening it on a full disk gives a less helpful error.
pub fn check_free_space(data_dir: &Path) -> io::Result<()> {
    let existing_dir = data_dir.ancestors().find(|directory| directory.is_dir()).unwrap_or(Path::new("."));
    require_free_bytes(existing_dir, SEGMENT_BYTES)
}

fn require_free_bytes(directory: &Path, needed: u64) -> io::Result<()> {
    let disk = statvfs(directory)?;
    let free = disk.blocks_available().saturating_mul(disk.fragment_size());
    // Skip the check on file systems that report a size of zero.
    if disk.blocks() > 0 && free < needed {
        let [free, needed] = [free, needed].map(|bytes| bytes.div_ceil(1 << 20));
        let message = format!(
            "No space left on device: {free} MiB are free, but the next log segment and snapshot need {needed} MiB; \
             free up disk space and restart"
        );
        return Err(io::Error::new(io::ErrorKind::StorageFull, message));
    }
    Ok(())
}

/// Creates `data_dir` and any missing parents, and syncs their directory entries. The contents are synced when the log
/// is opened.
pub(super) fn create_dir_durably(data_dir: &Path) -> io::Result<()> {
    let missing = |directory: &&Path| !directory.as_os_str().is_empty() && !directory.is_dir();
    let created_count = data_dir.ancestors().take_while(missing).count();
    std::fs::create_dir_all(data_dir)?;
    // Sync even an existing directory: an earlier start may have crashed before syncing.
    for directory in data_dir.ancestors().take(created_count.max(1)) {
        let parent = directory.parent().filter(|parent| !parent.as_os_str().is_empty());
        match File::open(parent.unwrap_or(Path::new("."))) {
            // Skip the sync if the parent is unreadable and the data directory already existed. Another user created the
            // directory in that case.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied && created_count == 0 => {}
            opened => opened?.sync_all()?,
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::offline::data_dir::NoopObserver;
    use crate::tests::node::start_single_node;

    #[tokio::test]
    async fn locked_data_directory_is_left_untouched() {
        let root = tempfile::tempdir().unwrap();
        let node = start_single_node(root.path(), Arc::new(NoopObserver)).await;
        let unfinished = root.path().join("snapshots/incoming-1.part");
        std::fs::write(&unfinished, "half").unwrap();
        let refused = Storage::open(root.path()).err().unwrap();
        assert_eq!(refused.kind(), io::ErrorKind::WouldBlock, "{refused}");
        assert!(unfinished.exists(), "the node that runs was about to finish it");
        node.stop().await;
    }

    #[test]
    fn directory_creation_is_recursive_and_idempotent() {
        let root = tempfile::tempdir().unwrap();
        let directory = root.path().join("a/b/c");
        for _ in 0..2 {
            create_dir_durably(&directory).unwrap();
            assert!(directory.is_dir());
        }
        std::fs::write(root.path().join("file"), "").unwrap();
        assert!(create_dir_durably(&root.path().join("file")).is_err());
        assert!(create_dir_durably(&root.path().join("file/below")).is_err());
    }
}
