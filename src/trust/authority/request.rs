//! Parses untrusted certificate signing requests.

use std::net::IpAddr;

use rcgen::{CertificateSigningRequestParams, PKCS_ECDSA_P256_SHA256, PublicKey, PublicKeyData, SanType};

use super::AuthorityError;
#[cfg(doc)]
use crate::Certificate;
use crate::certificate::key_id;

/// Maximum size of a signing request in PEM. Muster's own requests take about 500 bytes, plus 20 per address.
const MAX_REQUEST_BYTES: usize = 8 << 10;

/// A signing request with a verified signature, which proves possession of the private key.
#[derive(Clone, Debug)]
pub struct SigningRequest {
    pub(super) key: PublicKey,
    addresses: Vec<IpAddr>,
}

impl SigningRequest {
    /// Parses a PEM request, keeping only its public key and IP addresses.
    ///
    /// # Errors
    /// The request is invalid, exceeds 8 KiB, or is not for an ECDSA P-256 key.
    pub fn from_pem(pem: &str) -> Result<Self, AuthorityError> {
        if pem.len() > MAX_REQUEST_BYTES {
            return Err(AuthorityError::Request(rcgen::Error::CouldNotParseCertificationRequest));
        }
        let request = CertificateSigningRequestParams::from_pem(pem).map_err(AuthorityError::Request)?;
        if *request.public_key.algorithm() != PKCS_ECDSA_P256_SHA256 {
            return Err(AuthorityError::KeyType);
        }
        let address = |name: &SanType| match name {
            SanType::IpAddress(address) => Some(*address),
            _ => None,
        };
        let addresses = request.params.subject_alt_names.iter().filter_map(address).collect();
        Ok(Self { key: request.public_key, addresses })
    }

    pub fn addresses(&self) -> &[IpAddr] {
        &self.addresses
    }

    /// Returns the id of the public key, comparable with [`Certificate::key_id`].
    pub fn key_id(&self) -> String {
        key_id(self.key.der_bytes())
    }
}
