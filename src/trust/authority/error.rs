//! Errors of the certificate authority.

use crate::fingerprint::Fingerprint;

#[derive(Debug, thiserror::Error)]
pub enum AuthorityError {
    #[error("cannot get random bytes from the system")]
    Random(#[source] std::io::Error),
    /// The private key cannot be parsed or generated.
    #[error("invalid private key: expected PEM (ECDSA P-256 in PKCS#8)")]
    Key(#[source] rcgen::Error),
    #[error("no PEM private key found")]
    NoKeyFound,
    /// The signing request is malformed or has an invalid signature.
    #[error("invalid signing request: expected PEM with a valid signature")]
    Request(#[source] rcgen::Error),
    #[error("unsupported key type in the signing request: expected ECDSA P-256")]
    KeyType,
    /// The CA certificate is missing or malformed.
    #[error("invalid certificate: expected PEM")]
    Certificate,
    /// This node lacks the private key of the signing CA.
    #[error("this node does not have the private key of the signing CA ({0}); another store member has it")]
    NoKey(Fingerprint),
    /// The CA certificate is expired or not yet valid.
    #[error(
        "the CA certificate is valid from {from} to {until}, but this machine's time is {now}: correct the clock, or \
         rotate the CA"
    )]
    Invalid { from: jiff::Timestamp, until: jiff::Timestamp, now: jiff::Timestamp },
    #[error("invalid certificate name \"{name}\": {why}")]
    Name { name: String, why: &'static str },
    #[error("cannot create the certificate")]
    Sign(#[source] rcgen::Error),
}
