//! Errors of enrollment, certificate renewal and CA rotation.

use std::io;
use std::path::PathBuf;

use muster_client::ClientError;
use muster_trust::TrustError;
use muster_trust::authority::AuthorityError;
use muster_trust::fingerprint::Fingerprint;

#[derive(Debug, thiserror::Error)]
pub enum EnrollmentError {
    #[error("cannot read {}: {cause}", path.display())]
    Read {
        path: PathBuf,
        #[source]
        cause: io::Error,
    },
    #[error("cannot write {}: {cause}", path.display())]
    Write {
        path: PathBuf,
        #[source]
        cause: io::Error,
    },
    /// The system user `muster` or the group `muster-keys` does not exist.
    #[error(
        "the user muster or the group muster-keys does not exist: run `muster install`, or `systemd-sysusers` if \
         Muster is already installed"
    )]
    NoUser,
    /// The configuration file was written or edited by hand.
    #[error(
        "{} was edited, or was not written by `muster init` or `muster join`: move it elsewhere, and put your own \
         settings in a file in the muster.toml.d directory next to it",
        path.display()
    )]
    ForeignConfig { path: PathBuf },
    /// A key or signing request is invalid.
    #[error(transparent)]
    Authority(#[from] AuthorityError),
    #[error(transparent)]
    Certificate(#[from] TrustError),
    /// The cluster uses an external CA.
    #[error(
        "this cluster has no built-in CA (`muster init` creates one): to rotate an external CA, first trust both the \
         old and the new CA on every machine, then replace the certificates and remove the old CA"
    )]
    NoAuthority,
    #[error("cannot parse the CA record: {0}")]
    Record(#[source] serde_json::Error),
    #[error(transparent)]
    Store(Box<ClientError>),
    /// systemd-creds cannot decrypt the CA key. The key was encrypted on another machine, or this machine has lost its
    /// decryption key.
    #[error("cannot unseal {} on this machine: {cause}", path.display())]
    Seal {
        path: PathBuf,
        #[source]
        cause: io::Error,
    },
    /// No store member provided the key of a CA.
    #[error("this store member cannot fetch the key of CA {authority}: {problems}")]
    Keys {
        authority: Fingerprint,
        /// The errors from all members that were asked.
        problems: String,
    },
    #[error(
        "this store member has no CA key to sign certificates with ({0}): run `muster cert key` as root for details"
    )]
    KeyCommand(String),
    #[error("cannot renew {} through the store: {cause}{advice}", path.display())]
    Renewal {
        path: PathBuf,
        /// Suggested fix; may be empty.
        advice: &'static str,
        #[source]
        cause: Box<ClientError>,
    },
}

impl From<ClientError> for EnrollmentError {
    fn from(error: ClientError) -> Self {
        Self::Store(Box::new(error))
    }
}
