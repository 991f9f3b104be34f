//! SHA-256 fingerprints of certificates.

use std::fmt;

use sha2::{Digest, Sha256};
use tokio_rustls::rustls::pki_types::CertificateDer;

use super::pem;

/// The SHA-256 of a certificate in DER: what `openssl x509 -fingerprint -sha256` prints, in lower case and without
/// colons.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct Fingerprint(pub [u8; 32]);

impl Fingerprint {
    pub fn from_der(certificate: &CertificateDer<'_>) -> Self {
        Self(Sha256::digest(certificate).into())
    }

    /// Returns the fingerprint of the first certificate in a PEM text.
    pub fn first_in_pem(text: &str) -> Option<Self> {
        pem::parse_certificates(text)?.first().map(Self::from_der)
    }

    /// Returns the fingerprints of all certificates in a PEM text, in order; none if the PEM is malformed.
    pub fn all_in_pem(text: &str) -> Vec<Self> {
        pem::parse_certificates(text).unwrap_or_default().iter().map(Self::from_der).collect()
    }

    /// Returns the certificate in `text` that has this fingerprint. Input and output are PEM.
    pub fn find_certificate(&self, text: &str) -> Option<String> {
        pem::parse_certificates(text)?
            .iter()
            .find(|certificate| Self::from_der(certificate) == *self)
            .map(pem::encode)
    }
}

impl fmt::Display for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        data_encoding::HEXLOWER.encode_write(&self.0, f)
    }
}

impl fmt::Debug for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Fingerprint({self})")
    }
}
