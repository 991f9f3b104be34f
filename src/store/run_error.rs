//! Fatal errors of a store node. The messages tell the operator what to do.

use std::io;

use url::Url;

use super::bootstrap::discovery::DiscoveryError;
use super::bootstrap::join::JoinError;
use crate::format::Version;
use crate::raft::{RaftBootstrapError, RejectionReason};
use crate::trust::TrustError;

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
    #[error("cannot use the data folder {folder}: {cause}")]
    DataDir { folder: String, cause: io::Error },
    #[error(
        "{folder} holds the data of an etcd, which is not Muster's: choose another data folder, and copy the keys"
    )]
    EtcdData { folder: String },
    #[error("{0}")]
    Discovery(#[from] DiscoveryError),
    #[error(transparent)]
    Join(#[from] JoinError),
    #[error(
        "member {member:x} was removed from its cluster for good; to have this machine join again, remove {folder} and \
         start it with --join, or add it anew (muster member add)"
    )]
    Removed { member: u64, folder: String },
    /// The cluster version is newer than this process supports.
    #[error(
        "the cluster is at version {needed}, and this is Muster {}, which does versions up to {can}: start Muster {needed} \
         or later on this folder; nothing is lost",
        env!("CARGO_PKG_VERSION")
    )]
    VersionTooOld {
        needed: Version,
        /// Highest version that this process supports.
        can: Version,
    },
    /// The member's data directory is lost or is not the one bound to it.
    #[error("{0}")]
    DataLost(RaftBootstrapError),
    /// The node failed to bootstrap or enter the cluster.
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
        let twice = matches!(self, Self::Discovery(DiscoveryError::DuplicateId { .. }));
        twice || matches!(self, Self::DataLost(_) | Self::Rejected { .. })
    }
}

/// Converts a permanent rejection by peers into the node's exit error.
pub fn rejection_error(member: u64, folder: String, why: RejectionReason) -> StoreNodeError {
    match why {
        RejectionReason::Removed | RejectionReason::LeftBehind => StoreNodeError::Removed { member, folder },
        why => StoreNodeError::Rejected { member, folder, why },
    }
}

/// Explains a permanent rejection and how to recover.
fn rejection_message(member: u64, folder: &str, why: RejectionReason) -> String {
    let again = format!(
        "remove it (muster member remove {member:x}), empty {folder} and add it anew (muster member add, or --join)"
    );
    match why {
        RejectionReason::OtherFounding(_) => format!(
            "member {member:x} belongs to an earlier founding of its cluster: another one was founded without it, and has \
             nothing to do with what it holds. Its data stays in {folder}: save what is needed of it (muster backup \
             --data-dir {folder} FILE), then empty the folder and start it again to be taken into the new cluster"
        ),
        RejectionReason::OtherMember(wanted) => format!(
            "the data in {folder} is that of member {member:x}, but the cluster looks for member {wanted:x} here: every \
             machine needs a data folder of its own. Give {wanted:x} its own folder back, or {again}"
        ),
        RejectionReason::Twice => format!(
            "member {member:x} runs elsewhere, at the peer URLs that the cluster knows, with a copy of {folder}: stop one of \
             the two. If this one is to stay, tell the cluster where it is (muster member update {member:x} URL); if it is \
             to be a member of its own, empty {folder} and start it with --join"
        ),
        // Restoring the newest data would not help: peers have since seen a later start epoch and would reject it as
        // stale.
        RejectionReason::LostEntries => {
            format!(
                "the cluster has nothing more to do with member {member:x}: {why}. To have it back, {again}"
            )
        }
        why => format!(
            "the cluster has nothing more to do with member {member:x}: {why}. Give its newest data back, or {again}"
        ),
    }
}
