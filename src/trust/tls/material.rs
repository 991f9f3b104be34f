//! The key pair, CAs and CRLs of one TLS endpoint. Each reloads independently, so a new CRL takes effect even while the
//! certificate file is broken.

use std::path::Path;
use std::sync::Arc;

use tokio_rustls::rustls::sign::CertifiedKey;

use muster_config::KeyPairFiles;

use super::files::{self, TrustedRoots, load_roots};
use super::revocation::RevocationLists;
use crate::TrustError;

#[derive(Clone, Copy, Debug)]
pub(crate) struct TlsPaths<'a> {
    /// This endpoint's own certificate and key.
    pub identity: Option<&'a KeyPairFiles>,
    /// Whether the peer's certificate is verified.
    pub verifies_peer: bool,
    /// File with the trusted CAs. `None` selects the system CAs.
    pub trusted_ca_file: Option<&'a Path>,
    pub crl_file: Option<&'a Path>,
}

#[derive(Clone, Debug)]
pub(crate) struct TlsMaterial {
    /// This endpoint's own certificate and key.
    pub identity: Option<Arc<CertifiedKey>>,
    /// CAs used to verify peers; `None` if verification is disabled.
    pub trusted_roots: Option<TrustedRoots>,
    pub revocations: RevocationLists,
}

impl TlsMaterial {
    /// Loads the key pair, CAs and CRLs. `now` is in Unix seconds. `previous` is the result of the last load, if any.
    ///
    /// If a file is unusable, its contents are taken from `previous` and its error is added to the returned list.
    /// Without `previous`, the call fails instead.
    pub(crate) fn read(
        paths: TlsPaths<'_>,
        now: i64,
        previous: Option<&Self>,
    ) -> Result<(Self, Vec<TrustError>), TrustError> {
        let mut errors = Vec::new();
        let identity = paths.identity.map(files::load_key_pair).transpose();
        let identity =
            fall_back_to_previous(identity, previous.map(|previous| &previous.identity), &mut errors)?;
        let trusted = paths.verifies_peer.then(|| load_roots(paths.trusted_ca_file, now)).transpose();
        let trusted =
            fall_back_to_previous(trusted, previous.map(|previous| &previous.trusted_roots), &mut errors)?;
        let authorities = trusted.as_ref().map(|trusted| trusted.certificates.as_slice()).unwrap_or_default();
        let crl_file = paths.crl_file.filter(|_| paths.verifies_peer);
        let revocations = crl_file
            .map(|path| RevocationLists::read(path, authorities))
            .transpose()
            .map(Option::unwrap_or_default);
        let revocations =
            fall_back_to_previous(revocations, previous.map(|previous| &previous.revocations), &mut errors)?;
        Ok((Self { identity, trusted_roots: trusted, revocations }, errors))
    }
}

fn fall_back_to_previous<T: Clone>(
    read: Result<T, TrustError>,
    previous: Option<&T>,
    errors: &mut Vec<TrustError>,
) -> Result<T, TrustError> {
    match (read, previous) {
        (Err(error), Some(previous)) => {
            errors.push(error);
            Ok(previous.clone())
        }
        (read, _) => read,
    }
}
