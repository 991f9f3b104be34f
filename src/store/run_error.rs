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
    /// The member has lost its data directory, or uses a different directory than the cluster has recorded for it.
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
        let is_duplicate = matches!(self, Self::Discovery(DiscoveryError::DuplicateId { .. }));
        is_duplicate || matches!(self, Self::DataLost(_) | Self::Rejected { .. })
    }
}

/// Converts a permanent rejection by peers into the node's exit error.
pub fn rejection_error(member: u64, directory: String, reason: RejectionReason) -> StoreNodeError {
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
        "remove it (muster member remove {member:x}), empty {directory} and add it anew (muster member add, or --join)"
    );
    match reason {
        RejectionReason::OtherFounding(_) => format!(
            "member {member:x} belongs to an earlier founding of its cluster: another one was founded without it, and has \
             nothing to do with what it holds. Its data stays in {directory}: save what is needed of it (muster backup \
             --data-dir {directory} FILE), then empty the folder and start it again to be taken into the new cluster"
        ),
        RejectionReason::OtherMember(expected) => format!(
            "the data in {directory} is that of member {member:x}, but the cluster looks for member {expected:x} here: every \
             machine needs a data folder of its own. Give {expected:x} its own folder back, or {rejoin_advice}"
        ),
        RejectionReason::Twice => format!(
            "member {member:x} runs elsewhere, at the peer URLs that the cluster knows, with a copy of {directory}: stop one of \
             the two. If this one is to stay, tell the cluster where it is (muster member update {member:x} URL); if it is \
             to be a member of its own, empty {directory} and start it with --join"
        ),
        // Restoring the newest data would not help. The peers have seen the member start again since then, so they would
        // reject that data as stale.
        RejectionReason::LostEntries => {
            format!(
                "the cluster has nothing more to do with member {member:x}: {reason}. To have it back, {rejoin_advice}"
            )
        }
        reason => format!(
            "the cluster has nothing more to do with member {member:x}: {reason}. Give its newest data back, or {rejoin_advice}"
        ),
    }
}
