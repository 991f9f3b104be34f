//! The reasons why a node cannot bootstrap or join a cluster.

use std::io;

use super::bootstrap_decision::DataDirStatus;

#[derive(Debug, thiserror::Error)]
pub enum RaftBootstrapError {
    #[error(
        "member {0:x} has run before with a different data directory; starting it without that data could lose \
         acknowledged writes. Put the original data directory back, or remove the member (muster member remove {0:x}) \
         and add it again (muster member add, or --join)"
    )]
    DataDirLost(u64),
    #[error(
        "the data directory was restored from a backup for cluster {restored:x}, but a peer is in cluster {found:x}. To \
         join that one, empty the data directory; to replace it, stop all its members and restore each from the same backup"
    )]
    RestoredForOtherCluster { restored: u64, found: u64 },
    #[error("member {0:x} was permanently removed from its cluster")]
    Removed(u64),
    #[error(
        "the cluster does not know member {0:x}: start this node with --join, which adds it unless `muster member \
         add` already has"
    )]
    Unknown(u64),
    #[error("{0}")]
    VersionTooOld(String),
    #[error(
        "{0}. Muster cannot be a member of an etcd cluster: start etcd here again, or undo `etcdctl member add`, and \
         move the data as `muster help moving` describes"
    )]
    EtcdPeer(String),
    #[error(
        "the data directory is a copy without cluster membership: start the node once with --force-new-cluster"
    )]
    NoMembers,
    #[error("{0}")]
    Disk(#[from] io::Error),
}

pub(super) fn join_refused_error(status: DataDirStatus, member: u64) -> RaftBootstrapError {
    match status {
        DataDirStatus::Removed => RaftBootstrapError::Removed(member),
        DataDirStatus::Stranger => RaftBootstrapError::Unknown(member),
        DataDirStatus::Other | DataDirStatus::Same | DataDirStatus::Unintroduced => {
            RaftBootstrapError::DataDirLost(member)
        }
    }
}
