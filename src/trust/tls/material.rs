//! The key pair, CAs and CRLs of one TLS endpoint. Each reloads independently, so a new CRL takes effect even while the
//! certificate file is broken.

use std::path::Path;
use std::sync::Arc;

use rustls::sign::CertifiedKey;

use super::files::{self, TrustedRoots, load_roots};
use super::revocation::RevocationLists;
use crate::config::KeyPairFiles;
use crate::trust::TrustError;

#[derive(Clone, Copy, Debug)]
pub struct TlsPaths<'a> {
    /// This endpoint's own certificate and key.
    pub identity: Option<&'a KeyPairFiles>,
    /// Whether the peer's certificate is verified.
    pub verifies: bool,
    /// `None` selects the system CAs.
    pub trusted_ca_file: Option<&'a Path>,
    pub crl_file: Option<&'a Path>,
}

#[derive(Clone, Debug)]
pub struct TlsMaterial {
    /// This endpoint's own certificate and key.
    pub identity: Option<Arc<CertifiedKey>>,
    /// `None` if peers are not verified.
    pub trusted: Option<TrustedRoots>,
    pub revocations: RevocationLists,
}

impl TlsMaterial {
    /// Loads the files at `now` (Unix seconds). An unusable file keeps its contents from `before`, and its error is
    /// returned in the list. Without `before`, an unusable file fails the call.
    pub fn read(
        places: TlsPaths<'_>,
        now: i64,
        before: Option<&Self>,
    ) -> Result<(Self, Vec<TrustError>), TrustError> {
        let mut faults = Vec::new();
        let identity = places.identity.map(files::load_key_pair).transpose();
        let identity = or_previous(identity, before.map(|before| &before.identity), &mut faults)?;
        let trusted = places.verifies.then(|| load_roots(places.trusted_ca_file, now)).transpose();
        let trusted = or_previous(trusted, before.map(|before| &before.trusted), &mut faults)?;
        let known = trusted.as_ref().map(|trusted| trusted.certificates.as_slice()).unwrap_or_default();
        let lists = places.crl_file.filter(|_| places.verifies);
        let revocations =
            lists.map(|path| RevocationLists::read(path, known)).transpose().map(Option::unwrap_or_default);
        let revocations = or_previous(revocations, before.map(|before| &before.revocations), &mut faults)?;
        Ok((Self { identity, trusted, revocations }, faults))
    }
}

fn or_previous<T: Clone>(
    read: Result<T, TrustError>,
    before: Option<&T>,
    faults: &mut Vec<TrustError>,
) -> Result<T, TrustError> {
    match (read, before) {
        (Err(fault), Some(before)) => {
            faults.push(fault);
            Ok(before.clone())
        }
        (read, _) => read,
    }
}
