//! Errors of the certificate authority.

use crate::trust::fingerprint::Fingerprint;

#[derive(Debug, thiserror::Error)]
pub enum AuthorityError {
    #[error("the system gives no random bytes")]
    Random(#[source] std::io::Error),
    /// The private key cannot be parsed or generated.
    #[error("this is no private key in PEM (ECDSA P-256 in PKCS#8)")]
    Key(#[source] rcgen::Error),
    #[error("there is no private key in PEM")]
    NoKeyFound,
    /// The signing request is malformed or has an invalid signature.
    #[error("this is no signing request in PEM whose signature is right")]
    Request(#[source] rcgen::Error),
    #[error("the signing request is for another kind of key: ECDSA P-256 is needed")]
    KeyType,
    /// The CA certificate is missing or malformed.
    #[error("this is no certificate in PEM")]
    Certificate,
    /// This node lacks the private key of the signing CA.
    #[error("the key of the authority that signs now ({0}) is not here: another member of the store has it")]
    NoKey(Fingerprint),
    /// The CA certificate is expired or not yet valid.
    #[error(
        "the authority's certificate is valid from {from} to {until}, and it is {now} here: set the clock, or change the authority"
    )]
    Invalid { from: jiff::Timestamp, until: jiff::Timestamp, now: jiff::Timestamp },
    #[error("\"{name}\" cannot be a certificate's name: {why}")]
    Name { name: String, why: &'static str },
    #[error("the certificate cannot be made")]
    Sign(#[source] rcgen::Error),
}
