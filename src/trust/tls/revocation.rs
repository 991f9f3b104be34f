//! Certificate revocation lists (CRLs). Also accepts version 1 lists, which OpenSSL creates by default and rustls
//! rejects.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use tokio_rustls::rustls::CertificateError;
use tokio_rustls::rustls::pki_types::{CertificateDer, CertificateRevocationListDer};
use x509_parser::prelude::{CertificateRevocationList, FromDer, X509Certificate};

use super::files;
use crate::TrustError;

/// Maps each issuer's distinguished name (DER) to the serial numbers that it has revoked.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct RevocationLists(BTreeMap<Vec<u8>, BTreeSet<Vec<u8>>>);

impl RevocationLists {
    /// Loads the certificate revocation lists (CRLs) in `path`. If a CRL's issuer is in `authorities`, its signature is
    /// verified. CRLs from other issuers, such as intermediate CAs, are accepted without verification, as in etcd.
    pub(crate) fn read(path: &Path, authorities: &[CertificateDer<'_>]) -> Result<Self, TrustError> {
        Self::from_der(&files::load_crls(path)?, authorities)
            .map_err(|reason| TrustError::invalid_file(path, reason))
    }

    /// Parses DER-encoded revocation lists, and verifies the signatures of those issued by `authorities`. An error is a
    /// phrase such as "contains an invalid revocation list", which the caller prefixes with the file name.
    pub(super) fn from_der(
        lists: &[CertificateRevocationListDer<'_>],
        authorities: &[CertificateDer<'_>],
    ) -> Result<Self, String> {
        let mut all = BTreeMap::<_, BTreeSet<_>>::new();
        for der in lists {
            let (_, list) = CertificateRevocationList::from_der(der)
                .map_err(|error| format!("contains an invalid revocation list: {error}"))?;
            let issuer = list.issuer().as_raw();
            let parsed = authorities.iter().filter_map(|der| X509Certificate::from_der(der).ok());
            let issuer_cas: Vec<_> =
                parsed.map(|(_, known)| known).filter(|c| c.subject().as_raw() == issuer).collect();
            if !issuer_cas.is_empty()
                && !issuer_cas.iter().any(|c| list.verify_signature(c.public_key()).is_ok())
            {
                return Err(format!("contains a revocation list that is not signed by {}", list.issuer()));
            }
            let revoked = list.iter_revoked_certificates().map(|revoked| revoked.raw_serial().to_vec());
            all.entry(issuer.to_vec()).or_default().extend(revoked);
        }
        Ok(Self(all))
    }

    /// Checks that neither `leaf` nor an intermediate in `intermediates` is revoked.
    ///
    /// # Errors
    /// `Revoked`, or `UnknownRevocationStatus` if CRLs are loaded but none is from the leaf's issuer.
    pub(crate) fn check_not_revoked(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
    ) -> Result<(), CertificateError> {
        if self.0.is_empty() {
            return Ok(());
        }
        for (index, der) in std::iter::once(leaf).chain(intermediates).enumerate() {
            let (_, certificate) =
                X509Certificate::from_der(der).map_err(|_| CertificateError::BadEncoding)?;
            match self.0.get(certificate.issuer().as_raw()) {
                Some(revoked) if revoked.contains(certificate.raw_serial()) => {
                    return Err(CertificateError::Revoked);
                }
                None if index == 0 => return Err(CertificateError::UnknownRevocationStatus),
                _ => {}
            }
        }
        Ok(())
    }
}
