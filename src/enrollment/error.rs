//! Errors of enrollment, certificate renewal and CA rotation.

use std::io;
use std::path::PathBuf;

use crate::client::ClientError;
use crate::trust::TrustError;
use crate::trust::authority::AuthorityError;
use crate::trust::fingerprint::Fingerprint;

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
    /// The user of the unprivileged daemons, or the group of their keys, is missing.
    #[error(
        "there is no user muster, or no group muster-keys: run muster install, or systemd-sysusers if Muster is installed"
    )]
    NoUser,
    /// The configuration file was written or edited by hand.
    #[error(
        "{} was not written by muster init or muster join, or was changed since: move it out of the way, and put settings of \
         your own into a file in muster.toml.d beside it",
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
        "this cluster has no authority of its own (muster init makes one): to change yours, replace its files everywhere, at \
         first by both authorities together"
    )]
    NoAuthority,
    #[error("the record of the authority cannot be read: {0}")]
    Record(#[source] serde_json::Error),
    #[error(transparent)]
    Store(Box<ClientError>),
    /// The file was sealed on another machine, or this machine has lost its sealing key.
    #[error("{} cannot be unsealed on this machine: {cause}", path.display())]
    Seal {
        path: PathBuf,
        #[source]
        cause: io::Error,
    },
    /// No store member provided the key of a CA.
    #[error("this member of the store cannot get the key of the authority {authority}: {problems}")]
    Keys {
        authority: Fingerprint,
        /// The errors from all members that were asked.
        problems: String,
    },
    #[error(
        "this member of the store has no key to sign certificates with ({0}): `muster cert key` as root says why"
    )]
    KeyCommand(String),
    #[error("the store does not renew {}: {cause}{advice}", path.display())]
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
