//! Errors of joining and certificate renewal. The messages tell the operator what to do.

use std::io;
use std::path::PathBuf;

use muster_base::ids::MachineId;
use muster_model::RecordTime;
use muster_model::records::token::TokenRejection;
use muster_trust::authority::AuthorityError;

use crate::{PasswordHashError, StoreError};

/// Reason why no certificate is issued.
#[derive(Debug, thiserror::Error)]
pub enum AdmissionError {
    #[error(
        "unknown token: it has expired or belongs to another cluster; run `muster token create` on a cluster machine \
         to get a new one"
    )]
    UnknownToken,
    #[error(transparent)]
    TokenUnusable(#[from] TokenRejection),
    /// The joining machine's clock differs too much from this node's. One of the two might consider a new certificate
    /// not yet valid.
    #[error(
        "clock skew is too large: this machine's time is {theirs}, the cluster's is {ours}; run `timedatectl set-ntp \
         true`"
    )]
    ClockSkew {
        /// Time on the joining machine.
        theirs: RecordTime,
        /// Time on this node.
        ours: RecordTime,
    },
    #[error(
        "machine ID {id} is already in use by running machine {hostname}. If this machine is a clone of it, run `rm \
         /etc/machine-id && systemd-machine-id-setup`, reboot, and join again"
    )]
    MachineIdInUse {
        id: MachineId,
        /// Host name of the machine that already uses the id.
        hostname: String,
    },
    /// A machine with the same id already runs a store node.
    #[error(
        "machine ID {id} belongs to a store member that joined with different keys. If this machine was reinstalled, \
         run `muster machine remove {id}` on another machine, then join again"
    )]
    StoreNodeExists { id: MachineId },
    /// The machine was removed.
    #[error(
        "this machine was removed from the cluster: run `muster leave --force` on it, and join with another token"
    )]
    Revoked,
    /// The client's certificate has expired and can only be used to request its renewal.
    #[error("the client certificate has expired; run `muster cert renew` first")]
    CertificateExpired,
    /// The certificate's user was deleted.
    #[error("user {name} no longer exists")]
    NoUser {
        /// Common name of the certificate.
        name: String,
    },
    #[error("the client certificate was not signed by the cluster CA; renew it with the CA that issued it")]
    ForeignCa,
    /// The client certificate has a valid CA signature but is not accepted. Either the cluster has no record of issuing
    /// it, or a newer certificate has replaced it.
    #[error(
        "the client certificate was not issued by this cluster, or was replaced: it may be a copy, or signed with a \
         copy of the CA key. If this machine has no other certificate, run `muster leave --force`, then `muster join` \
         with a new token"
    )]
    NotIssuedHere,
    /// This node cannot read the CA certificate or key.
    #[error("this store node cannot sign certificates: cannot read {}: {cause}", path.display())]
    NoAuthority {
        path: PathBuf,
        #[source]
        cause: io::Error,
    },
    /// The signing request is invalid.
    #[error("{0}")]
    Request(#[source] AuthorityError),
    /// The CA failed to sign.
    #[error("{0}")]
    Authority(#[source] AuthorityError),
    #[error("cannot parse record {key}: {cause}")]
    Record { key: String, cause: serde_json::Error },
    /// Every compare-and-swap attempt lost to a concurrent write.
    #[error("too many machines are joining at once; try again")]
    Contended,
    /// Generating or hashing the password of the machine's user failed.
    #[error("cannot create the machine's user: {0}")]
    User(String),
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl From<PasswordHashError> for AdmissionError {
    fn from(error: PasswordHashError) -> Self {
        Self::User(error.to_string())
    }
}
