//! Matches certificates to their CAs and keys. During a rotation the cluster has two CAs.

use tokio_rustls::rustls::pki_types::CertificateDer;
use x509_parser::prelude::{FromDer, X509Certificate};

use super::{AuthorityError, PrivateKey};
use crate::fingerprint::Fingerprint;
use crate::{Certificate, pem};

/// Prefix of the common name of every CA that Muster creates. A random number follows.
pub(super) const CA_COMMON_NAME_PREFIX: &str = "Muster authority ";

/// Common names of the CAs that the cluster trusts. The first CA signs new certificates. The list is empty if
/// certificates are managed externally.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TrustedAuthorities(Vec<String>);

impl TrustedAuthorities {
    pub fn from_pem(text: &str) -> Self {
        Self(
            Certificate::all_from_pem(text)
                .into_iter()
                .filter_map(|authority| authority.common_name)
                .collect(),
        )
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether the issuer name in `certificate` matches one of the cluster's built-in CAs. If the cluster has no
    /// built-in CA, returns `true` for every certificate.
    pub fn may_have_issued(&self, certificate: &Certificate) -> bool {
        self.0.is_empty() || certificate.issuer.as_ref().is_some_and(|issuer| self.0.contains(issuer))
    }

    /// Returns whether `certificate` was issued by a CA that Muster created, but not by the CA that currently signs new
    /// certificates.
    pub fn is_from_previous_ca(&self, certificate: &Certificate) -> bool {
        muster_issuer_name(certificate)
            .is_some_and(|issuer| self.0.first().is_some_and(|first| first != issuer))
    }

    /// Returns whether `certificate` was issued by a CA that Muster created but that this cluster does not trust. Always
    /// returns `false` if the cluster has no built-in CA.
    pub fn is_from_removed_ca(&self, certificate: &Certificate) -> bool {
        muster_issuer_name(certificate)
            .is_some_and(|issuer| !self.0.is_empty() && !self.0.iter().any(|known| known == issuer))
    }
}

/// Whether the first certificate in `text` (PEM) is a CA created by Muster.
pub fn is_cluster_ca(text: &str) -> bool {
    Certificate::from_pem(text)
        .is_ok_and(|first| first.common_name.is_some_and(|name| name.starts_with(CA_COMMON_NAME_PREFIX)))
}

/// Returns the common name of the CA that issued `certificate`, or `None` if Muster did not create that CA.
fn muster_issuer_name(certificate: &Certificate) -> Option<&String> {
    certificate.issuer.as_ref().filter(|issuer| issuer.starts_with(CA_COMMON_NAME_PREFIX))
}

/// Returns the private key in `keys` that matches `certificate`.
pub(super) fn find_private_key<'a>(
    certificate: &CertificateDer<'_>,
    keys: &'a [PrivateKey],
) -> Result<Option<&'a PrivateKey>, AuthorityError> {
    let (_, parsed) = X509Certificate::from_der(certificate).map_err(|_| AuthorityError::Certificate)?;
    let public = &parsed.public_key().subject_public_key.data;
    Ok(keys.iter().find(|key| *key.0.public_key_raw() == **public))
}

/// Pairs each CA in `certificates` (PEM) with its private key, if that is in `keys`.
///
/// # Errors
/// A certificate is malformed, or there is none.
pub fn pair_cas_with_keys<'a>(
    certificates: &str,
    keys: &'a [PrivateKey],
) -> Result<Vec<(Fingerprint, Option<&'a PrivateKey>)>, AuthorityError> {
    let all = pem::parse_certificates(certificates).filter(|all| !all.is_empty());
    let all = all.ok_or(AuthorityError::Certificate)?;
    all.iter().map(|der| Ok((Fingerprint::from_der(der), find_private_key(der, keys)?))).collect()
}

/// Returns the fingerprint of the CA in `authorities` that signed the first certificate in `text`. Both are PEM.
pub fn issuer_fingerprint(text: &str, authorities: &str) -> Option<Fingerprint> {
    let (chain, authorities) = (pem::parse_certificates(text)?, pem::parse_certificates(authorities)?);
    let (_, leaf) = X509Certificate::from_der(chain.first()?).ok()?;
    let has_signed = |der: &&CertificateDer<'_>| {
        X509Certificate::from_der(der).is_ok_and(|(_, authority)| {
            authority.subject().as_raw() == leaf.issuer().as_raw()
                && leaf.verify_signature(Some(authority.public_key())).is_ok()
        })
    };
    authorities.iter().find(has_signed).map(Fingerprint::from_der)
}
