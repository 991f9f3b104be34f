//! Implements `etcdctl backup`: copies a stopped node's data directory to seed a new cluster.

use std::io;
use std::path::{Path, PathBuf};

use muster_raft as raft;

#[derive(Debug, thiserror::Error)]
pub enum CopyDataDirError {
    #[error("{0} contains etcd data: copy it with etcd's own etcdctl")]
    Etcd(PathBuf),
    /// An I/O error occurred, or a running node uses the directory.
    #[error("cannot copy {from}: {cause}")]
    Failed { from: PathBuf, cause: io::Error },
}

/// Copies a stopped node's data directory to `to`, which must be missing or empty.
///
/// The copy has new ids and no other members. Start the new cluster's first node on it with `--force-new-cluster`, then
/// add the others.
pub async fn copy_data_dir(from: &Path, to: &Path) -> Result<(), CopyDataDirError> {
    if from.join("member").join("wal").is_dir() {
        return Err(CopyDataDirError::Etcd(from.into()));
    }
    let failed = |cause| CopyDataDirError::Failed { from: from.into(), cause };
    raft::copy_as_new_cluster(from, to).await.map(drop).map_err(failed)
}
