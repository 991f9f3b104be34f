//! What can be wrong with a machine's files.

use std::io;
use std::path::PathBuf;

use crate::client::ClientError;
use crate::trust::TrustError;
use crate::trust::authority::AuthorityError;
use crate::trust::fingerprint::Fingerprint;

/// Why a machine's files cannot be read or written.
#[derive(Debug, thiserror::Error)]
pub enum EnrollmentError {
    /// A file cannot be read.
    #[error("cannot read {}: {cause}", path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// What the system says.
        #[source]
        cause: io::Error,
    },
    /// A file cannot be written.
    #[error("cannot write {}: {cause}", path.display())]
    Write {
        /// The file.
        path: PathBuf,
        /// What the system says.
        #[source]
        cause: io::Error,
    },
    /// The user of the unprivileged daemons, or the group of their keys, is missing.
    #[error(
        "there is no user muster, or no group muster-keys: run muster install, or systemd-sysusers if Muster is installed"
    )]
    NoUser,
    /// Somebody else's configuration.
    #[error(
        "{} was not written by muster init or muster join, or was changed since: move it out of the way, and put settings of \
         your own into a file in muster.toml.d beside it",
        path.display()
    )]
    InTheWay {
        /// The file.
        path: PathBuf,
    },
    /// A key or a request is wrong.
    #[error(transparent)]
    Authority(#[from] AuthorityError),
    /// A certificate cannot be read.
    #[error(transparent)]
    Certificate(#[from] TrustError),
    /// The store's certificates are somebody else's.
    #[error(
        "this cluster has no authority of its own (muster init makes one): to change yours, replace its files everywhere, at \
         first by both authorities together"
    )]
    NoAuthority,
    /// A record is not what it should be.
    #[error("the record of the authority cannot be read: {0}")]
    Record(#[source] serde_json::Error),
    /// The store does not answer or refuses.
    #[error(transparent)]
    Store(Box<ClientError>),
    /// Sealed on another machine, or this one has lost the key that it seals with.
    #[error("{} cannot be unsealed on this machine: {cause}", path.display())]
    Seal {
        /// The file.
        path: PathBuf,
        /// What systemd says.
        #[source]
        cause: io::Error,
    },
    /// No member of the store has handed over a key.
    #[error("this member of the store cannot get the key of the authority {authority}: {problems}")]
    Keys {
        /// Whose key it is.
        authority: Fingerprint,
        /// What each member said.
        problems: String,
    },
    /// The command that gets the keys has failed.
    #[error(
        "this member of the store has no key to sign certificates with ({0}): `muster cert key` as root says why"
    )]
    KeyCommand(String),
    /// The store does not renew a certificate.
    #[error("the store does not renew {}: {cause}{advice}", path.display())]
    Renewal {
        /// The certificate.
        path: PathBuf,
        /// What to do about it, if that is known.
        advice: &'static str,
        /// What the store says.
        #[source]
        cause: Box<ClientError>,
    },
}

impl From<ClientError> for EnrollmentError {
    fn from(error: ClientError) -> Self {
        Self::Store(Box::new(error))
    }
}
