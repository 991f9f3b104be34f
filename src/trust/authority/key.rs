//! Private keys of machines, users and the CA.

use std::fmt;
use std::net::IpAddr;

use rcgen::{CertificateParams, DistinguishedName, KeyPair, PKCS_ECDSA_P256_SHA256, SanType};

use super::AuthorityError;
use crate::certificate::key_id;

const PEM_BEGIN: &str = "-----BEGIN";
const PEM_END: &str = "-----END PRIVATE KEY-----";

/// An ECDSA P-256 private key, a type that all common TLS libraries support.
pub struct PrivateKey(pub(super) KeyPair);

impl PrivateKey {
    pub fn generate() -> Result<Self, AuthorityError> {
        KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map(Self).map_err(AuthorityError::Key)
    }

    /// Parses a PKCS#8 PEM key. Fails for key types other than ECDSA P-256.
    pub fn from_pem(pem: &str) -> Result<Self, AuthorityError> {
        KeyPair::from_pkcs8_pem_and_sign_algo(pem, &PKCS_ECDSA_P256_SHA256)
            .map(Self)
            .map_err(AuthorityError::Key)
    }

    /// Parses all private keys in the text `pem`. An empty text gives an empty list. The CA's key file holds two keys
    /// during a CA rotation.
    pub fn all_from_pem(pem: &str) -> Result<Vec<Self>, AuthorityError> {
        pem.split_inclusive(PEM_END).filter(|part| part.contains(PEM_BEGIN)).map(Self::from_pem).collect()
    }

    /// Returns the id of the public key, which matches the `key_id` of its certificates.
    pub fn id(&self) -> String {
        key_id(self.0.public_key_raw())
    }

    pub(crate) fn der(&self) -> &[u8] {
        self.0.serialized_der()
    }

    /// Returns the secret key as PKCS#8 PEM.
    pub fn to_pem(&self) -> String {
        self.0.serialize_pem()
    }

    /// Creates a PEM certificate signing request without a subject, since the CA chooses the name. A store node passes
    /// its IP addresses in `addresses` to request them as subject alternative names.
    pub fn signing_request(&self, addresses: &[IpAddr]) -> Result<String, AuthorityError> {
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        params.subject_alt_names = addresses.iter().map(|address| SanType::IpAddress(*address)).collect();
        let request = params.serialize_request(&self.0).map_err(AuthorityError::Sign)?;
        request.pem().map_err(AuthorityError::Sign)
    }
}

impl fmt::Debug for PrivateKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Key(…)")
    }
}
