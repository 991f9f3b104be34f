//! Fatal errors of a store node. The messages tell the operator what to do.

use std::io;

use url::Url;

use muster_format::Version;
use muster_raft::{RaftBootstrapError, RejectionReason};
use muster_trust::TrustError;

use super::bootstrap::discovery::DiscoveryError;
use super::bootstrap::join::JoinError;

/// Reason why a node failed to start or stopped by itself.
#[derive(Debug, thiserror::Error)]
pub enum StoreNodeError {
    #[error("cannot listen on {url}: {cause}")]
    Listen {
        /// The URL as configured.
        url: Url,
        cause: io::Error,
    },
    /// The certificates cannot be used.
    #[error("store.{table}: {cause}")]
    Trust {
        /// Configuration section that names the certificates.
        table: &'static str,
        cause: TrustError,
    },
    #[error("cannot use the data directory {folder}: {cause}")]
    DataDir { folder: String, cause: io::Error },
    #[error(
        "{folder} contains etcd data, which the store cannot use: choose another data directory and copy the keys \
         from etcd"
    )]
    EtcdData { folder: String },
    #[error("{0}")]
    Discovery(#[from] DiscoveryError),
    #[error(transparent)]
    Join(#[from] JoinError),
    #[error(
        "member {member:x} was permanently removed from its cluster; to rejoin, delete {folder}, then start the node \
         with --join or add it again (muster member add)"
    )]
    Removed { member: u64, folder: String },
    /// The cluster version is newer than this process supports.
    #[error(
        "the cluster is at version {needed}, but this is Muster {}, which supports only up to {can}: start Muster \
         {needed} or later with this data directory; no data is lost",
        env!("CARGO_PKG_VERSION")
    )]
    VersionTooOld {
        needed: Version,
        /// Highest version that this process supports.
        can: Version,
    },
    /// The member has lost its data directory, or uses a different directory than the cluster has recorded for it.
    #[error("{0}")]
    DataLost(RaftBootstrapError),
    /// The node failed to bootstrap or join the cluster.
    #[error("{0}")]
    Enter(RaftBootstrapError),
    /// The other members rejected this member permanently.
    #[error("{}", rejection_message(*member, folder, *why))]
    Rejected { member: u64, folder: String, why: RejectionReason },
    /// A fatal failure, such as a disk error or corrupt data.
    #[error("the store has stopped to protect its data: {0}")]
    Failed(String),
}

impl StoreNodeError {
    /// Whether the data directory conflicts with the cluster's record of this member. A restart cannot fix this; an
    /// operator must act.
    pub fn is_data_dir_mismatch(&self) -> bool {
        let is_duplicate = matches!(self, Self::Discovery(DiscoveryError::DuplicateId { .. }));
        is_duplicate || matches!(self, Self::DataLost(_) | Self::Rejected { .. })
    }
}

/// Converts a permanent rejection by peers into the node's exit error.
pub(crate) fn rejection_error(member: u64, directory: String, reason: RejectionReason) -> StoreNodeError {
    match reason {
        RejectionReason::Removed | RejectionReason::LeftBehind => {
            StoreNodeError::Removed { member, folder: directory }
        }
        reason => StoreNodeError::Rejected { member, folder: directory, why: reason },
    }
}

/// Explains a permanent rejection and how to recover.
fn rejection_message(member: u64, directory: &str, reason: RejectionReason) -> String {
    let rejoin_advice = format!(
        "remove the member (muster member remove {member:x}), empty {directory} and add the member again (muster \
         member add, or --join)"
    );
    match reason {
        RejectionReason::OtherFounding(_) => format!(
            "member {member:x} belongs to an earlier bootstrap of its cluster: a new cluster was bootstrapped without \
             this member or its data. The data remains in {directory}. Back it up if needed (muster backup --data-dir \
             {directory} FILE), then empty the directory and restart the node to join the new cluster"
        ),
        RejectionReason::OtherMember(expected) => format!(
            "the data in {directory} belongs to member {member:x}, but the cluster expects member {expected:x} at \
             this address; each member needs its own data directory. Put the data directory of {expected:x} back, or \
             {rejoin_advice}"
        ),
        RejectionReason::Twice => format!(
            "member {member:x} is already running at its registered peer URLs with a copy of {directory}; stop one of \
             the two nodes. To keep this node, register its peer URL (muster member update {member:x} URL). To make \
             it a separate member, empty {directory} and start it with --join"
        ),
        // Advise rejoining rather than restoring the lost data. The member has restarted since that data was written, so
        // its peers would reject the restored directory as outdated.
        RejectionReason::LostEntries => {
            format!("the cluster rejected member {member:x}: {reason}. To rejoin, {rejoin_advice}")
        }
        reason => format!(
            "the cluster rejected member {member:x}: {reason}. Put its most recent data directory back, or \
             {rejoin_advice}"
        ),
    }
}
