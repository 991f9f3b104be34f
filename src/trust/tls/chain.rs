//! Checks the key usage, basic constraints and extended key usage of the CAs in a chain. etcd performs these checks
//! through Go's `crypto/x509/verify.go`, which is stricter than webpki. See RFC 5280, sections 4.2.1.3, 4.2.1.9 and
//! 4.2.1.12.

use std::cell::Cell;

use tokio_rustls::rustls::pki_types::CertificateDer;
use x509_parser::prelude::{FromDer, X509Certificate, X509Version};

/// Maximum number of signatures verified per chain. The limit is needed because the peer chooses how many certificates
/// to send.
const MAX_SIGNATURE_CHECKS: usize = 32;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum KeyPurpose {
    ClientAuth,
    ServerAuth,
}

impl KeyPurpose {
    /// Whether the certificate's extended key usage allows this purpose.
    pub(crate) fn is_allowed_by(self, certificate: &X509Certificate<'_>) -> bool {
        let Ok(usage) = certificate.extended_key_usage() else { return false };
        usage.is_none_or(|usage| {
            let has_purpose = match self {
                Self::ClientAuth => usage.value.client_auth,
                Self::ServerAuth => usage.value.server_auth,
            };
            has_purpose || usage.value.any
        })
    }
}

/// Returns whether there is a certificate chain from `leaf` to one of `authorities` in which every CA meets its X.509
/// constraints (key usage and path length). The chain may use `intermediates`.
///
/// This check does not replace normal chain verification, which the caller must do first. If `authorities` is empty, the
/// constraints are not checked.
pub(crate) fn has_valid_chain(
    leaf: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
    authorities: &[CertificateDer<'_>],
    purpose: KeyPurpose,
) -> bool {
    let (count, intermediates, authorities) =
        (intermediates.len(), parse_certificates(intermediates), parse_certificates(authorities));
    if intermediates.len() != count {
        return false;
    }
    let is_unconstrained = |certificate: &X509Certificate<'_>| {
        may_act_as_ca(certificate, intermediates.len()) && purpose.is_allowed_by(certificate)
    };
    if authorities.is_empty() || intermediates.iter().chain(&authorities).all(is_unconstrained) {
        return true;
    }
    let Ok((_, leaf)) = X509Certificate::from_der(leaf) else { return false };
    ChainSearch {
        intermediates,
        authorities,
        purpose,
        signature_checks_left: Cell::new(MAX_SIGNATURE_CHECKS),
    }
    .chains_to_trusted_ca(&leaf, &mut Vec::new())
}

fn parse_certificates<'a>(all: &'a [CertificateDer<'_>]) -> Vec<X509Certificate<'a>> {
    all.iter()
        .filter_map(|der| X509Certificate::from_der(der).ok())
        .map(|(_, certificate)| certificate)
        .collect()
}

/// Whether `authority` may act as a CA. `depth` is the number of intermediates between it and the leaf.
fn may_act_as_ca(authority: &X509Certificate<'_>, depth: usize) -> bool {
    let (Ok(constraints), Ok(usage)) = (authority.basic_constraints(), authority.key_usage()) else {
        return false;
    };
    let is_authority = match constraints {
        Some(constraint) => {
            let max_depth = constraint.value.path_len_constraint;
            constraint.value.ca
                && max_depth.is_none_or(|max_depth| {
                    usize::try_from(max_depth).is_ok_and(|max_depth| depth <= max_depth)
                })
        }
        // X.509 v1 certificates have no extensions.
        None => authority.version() != X509Version::V3,
    };
    is_authority && usage.is_none_or(|usage| usage.value.key_cert_sign())
}

/// Depth-first search for a valid chain from a leaf to a trusted CA.
struct ChainSearch<'a> {
    intermediates: Vec<X509Certificate<'a>>,
    authorities: Vec<X509Certificate<'a>>,
    purpose: KeyPurpose,
    signature_checks_left: Cell<usize>,
}

impl ChainSearch<'_> {
    /// Whether a valid chain leads from `certificate` to a trusted CA. `path` holds the indexes of the intermediates already
    /// used.
    fn chains_to_trusted_ca(&self, certificate: &X509Certificate<'_>, path: &mut Vec<usize>) -> bool {
        if self.authorities.iter().any(|authority| self.is_valid_issuer(authority, certificate, path.len())) {
            return true;
        }
        for (index, next) in self.intermediates.iter().enumerate() {
            if !path.contains(&index) && self.is_valid_issuer(next, certificate, path.len()) {
                path.push(index);
                if self.chains_to_trusted_ca(next, path) {
                    return true;
                }
                path.pop();
            }
        }
        false
    }

    fn is_valid_issuer(
        &self,
        authority: &X509Certificate<'_>,
        certificate: &X509Certificate<'_>,
        depth: usize,
    ) -> bool {
        let may_issue = authority.subject().as_raw() == certificate.issuer().as_raw()
            && may_act_as_ca(authority, depth)
            && self.purpose.is_allowed_by(authority);
        let Some(left) = self.signature_checks_left.get().checked_sub(1).filter(|_| may_issue) else {
            return false;
        };
        self.signature_checks_left.set(left);
        certificate.verify_signature(Some(authority.public_key())).is_ok()
    }
}
