//! The reasons for which a request about secrets fails. No message contains a value.

use muster_base::ids::SecretName;
use muster_model::records::secret::lost_key_message;

use crate::StoreError;
use crate::access::admission::AdmissionError;

#[derive(Debug, thiserror::Error)]
pub enum SecretError {
    #[error(
        "this cluster has no key for secrets, because `muster init` did not create it; set [store] secret_key_file on \
         all members (see `muster help secrets`)"
    )]
    NotConfigured,
    /// Another member may have the key.
    #[error("this member lacks the secret key: {0}")]
    KeyUnavailable(String),
    #[error("{}", lost_key_message(.0))]
    KeyLost(SecretName),
    #[error("secret {0} not found; run `muster secret ls` to list all secrets")]
    NotFound(SecretName),
    #[error("secret {0} has no version {1}; run `muster secret set {0}` to give its units the newest")]
    NoVersion(SecretName, u64),
    #[error("secret {0} is used by {1}; destroy these units or remove the secret from their files first")]
    InUse(SecretName, String),
    #[error("{0} is damaged; set the secret again")]
    Damaged(String),
    #[error("{0}; run `muster doctor`")]
    InvalidRecord(#[from] AdmissionError),
    #[error("Insufficient credentials")]
    Unauthenticated,
    #[error("{0}")]
    Forbidden(String),
    #[error("{0}")]
    BadRequest(String),
    #[error("too many concurrent changes of the secret; try again")]
    Contended,
    #[error("cannot encrypt the secret: {0}")]
    Encrypt(std::io::Error),
    #[error(transparent)]
    Store(#[from] StoreError),
}
