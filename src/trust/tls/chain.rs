//! Chain checks that Go, and so etcd, performs beyond webpki's: key usage, basic constraints and extended key usage of
//! CAs (RFC 5280, sections 4.2.1.3, 4.2.1.9 and 4.2.1.12; Go's `crypto/x509/verify.go`).

use std::cell::Cell;

use rustls::pki_types::CertificateDer;
use x509_parser::prelude::{FromDer, X509Certificate, X509Version};

/// Bounds the work per chain, since the peer chooses the number of certificates.
const MAX_SIGNATURE_CHECKS: usize = 32;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyPurpose {
    ClientAuth,
    ServerAuth,
}

impl KeyPurpose {
    /// Whether the certificate's extended key usage allows this purpose.
    pub fn is_covered_by(self, certificate: &X509Certificate<'_>) -> bool {
        let Ok(usage) = certificate.extended_key_usage() else { return false };
        usage.is_none_or(|usage| {
            let for_this = match self {
                Self::ClientAuth => usage.value.client_auth,
                Self::ServerAuth => usage.value.server_auth,
            };
            for_this || usage.value.any
        })
    }
}

/// Whether a chain from `leaf` through the intermediates `between` to one of `authorities` meets all constraints. The
/// caller must already have verified that a signed chain exists. Checks no constraints if `authorities` is empty.
pub fn has_valid_chain(
    leaf: &CertificateDer<'_>,
    between: &[CertificateDer<'_>],
    authorities: &[CertificateDer<'_>],
    purpose: KeyPurpose,
) -> bool {
    let (count, between, authorities) = (between.len(), parsed(between), parsed(authorities));
    if between.len() != count {
        return false;
    }
    let is_free = |one: &X509Certificate<'_>| may_sign(one, between.len()) && purpose.is_covered_by(one);
    if authorities.is_empty() || between.iter().chain(&authorities).all(is_free) {
        return true;
    }
    let Ok((_, leaf)) = X509Certificate::from_der(leaf) else { return false };
    ChainSearch { intermediates: between, authorities, purpose, checks_left: Cell::new(MAX_SIGNATURE_CHECKS) }
        .reaches_ca(&leaf, &mut Vec::new())
}

fn parsed<'a>(all: &'a [CertificateDer<'_>]) -> Vec<X509Certificate<'a>> {
    all.iter().filter_map(|der| X509Certificate::from_der(der).ok()).map(|(_, one)| one).collect()
}

/// Whether `authority` may act as a CA with `below` intermediates between it and the leaf.
fn may_sign(authority: &X509Certificate<'_>, below: usize) -> bool {
    let (Ok(constraints), Ok(usage)) = (authority.basic_constraints(), authority.key_usage()) else {
        return false;
    };
    let is_authority = match constraints {
        Some(own) => {
            let most = own.value.path_len_constraint;
            own.value.ca && most.is_none_or(|most| usize::try_from(most).is_ok_and(|most| below <= most))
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
    checks_left: Cell<usize>,
}

impl ChainSearch<'_> {
    /// Whether a valid chain leads from `one` to a trusted CA. `path` holds the indexes of the intermediates already
    /// used.
    fn reaches_ca(&self, one: &X509Certificate<'_>, path: &mut Vec<usize>) -> bool {
        if self.authorities.iter().any(|authority| self.has_signed(authority, one, path.len())) {
            return true;
        }
        for (at, next) in self.intermediates.iter().enumerate() {
            if !path.contains(&at) && self.has_signed(next, one, path.len()) {
                path.push(at);
                if self.reaches_ca(next, path) {
                    return true;
                }
                path.pop();
            }
        }
        false
    }

    fn has_signed(&self, authority: &X509Certificate<'_>, one: &X509Certificate<'_>, below: usize) -> bool {
        let may = authority.subject().as_raw() == one.issuer().as_raw()
            && may_sign(authority, below)
            && self.purpose.is_covered_by(authority);
        let Some(left) = self.checks_left.get().checked_sub(1).filter(|_| may) else { return false };
        self.checks_left.set(left);
        one.verify_signature(Some(authority.public_key())).is_ok()
    }
}
