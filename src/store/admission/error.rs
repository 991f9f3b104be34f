//! Errors of joining and certificate renewal. The messages tell the operator what to do.

use std::io;
use std::path::PathBuf;

use crate::ids::MachineId;
use crate::model::RecordTime;
use crate::model::token::TokenRejection;
use crate::store::{HashError, StoreError};
use crate::trust::authority::AuthorityError;

/// Reason why no certificate is issued.
#[derive(Debug, thiserror::Error)]
pub enum AdmissionError {
    #[error(
        "no such token is known here: it has ended, or is another cluster's; make another one on a machine that has joined \
         (muster token create)"
    )]
    UnknownToken,
    #[error(transparent)]
    TokenUnusable(#[from] TokenRejection),
    /// The clocks differ too much for certificate validity periods to work.
    #[error(
        "it is {theirs} by the clock of this machine and {ours} by the cluster's: set it (timedatectl set-ntp true)"
    )]
    ClockSkew {
        /// Time on the joining machine.
        theirs: RecordTime,
        /// Time on this node.
        ours: RecordTime,
    },
    #[error(
        "machine {id} is here already and alive: {hostname}. Two machines must not have one id; if this one was copied from \
         that one: rm /etc/machine-id && systemd-machine-id-setup, reboot, and join again"
    )]
    MachineIdInUse {
        id: MachineId,
        /// Host name of the machine that already uses the id.
        hostname: String,
    },
    /// A machine with the same id already runs a store node.
    #[error(
        "a machine with the id {id} is a member of the store already, and was let in before with other keys. If that is this one, set up \
         anew: take the old one out on another machine (muster machine remove {id}), and join again"
    )]
    StoreNodeExists { id: MachineId },
    /// The machine was removed.
    #[error(
        "this machine was removed from the cluster: run `muster leave --force` on it, and join with another token"
    )]
    Revoked,
    /// The client's certificate has expired and can only be used to request its renewal.
    #[error("the certificate that was shown has expired: renew it first (muster cert renew)")]
    CertificateExpired,
    /// The certificate's user was deleted.
    #[error("there is no user {name} any more")]
    NoUser {
        /// Common name of the certificate.
        name: String,
    },
    #[error(
        "the certificate that was shown was not signed by the cluster's own authority: who signed it renews it"
    )]
    ForeignCa,
    /// The certificate has a valid CA signature, but the cluster has no record of issuing it or has since replaced it.
    #[error(
        "the certificate that was shown was not given by this cluster, or was replaced: it is another's copy, or was made with a copy of the \
         authority's key. If this machine has no other: muster leave --force, and muster join with a new token"
    )]
    NotIssuedHere,
    /// This node cannot read the CA certificate or key.
    #[error("this node of the store signs no certificates: {} cannot be read ({cause})", path.display())]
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
    #[error("the record {key} cannot be read: {cause}")]
    Record { key: String, cause: serde_json::Error },
    /// Every compare-and-swap attempt lost to a concurrent write.
    #[error("too many machines join at once: try again")]
    Contended,
    /// Generating or hashing the password of the machine's user failed.
    #[error("the machine's user cannot be made: {0}")]
    User(String),
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl From<HashError> for AdmissionError {
    fn from(error: HashError) -> Self {
        Self::User(error.to_string())
    }
}
