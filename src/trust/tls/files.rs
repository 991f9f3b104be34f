//! Loads certificate, key and CRL files, and detects changes to them.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use tokio_rustls::rustls::RootCertStore;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer};
use tokio_rustls::rustls::sign::CertifiedKey;
use x509_parser::prelude::{FromDer, X509Certificate};

use muster_base::util::atomic_file;
use muster_base::util::limited_read;
use muster_config::KeyPairFiles;

use super::provider::provider;
use crate::{Certificate, TrustError};

/// Maximum size of a certificate, key or CRL file. It is large enough for a CRL with many entries.
const MAX_FILE_BYTES: usize = 64 << 20;

/// Inode, size and modification time of each watched file; `None` for a missing file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct FileMetadataSnapshot(Vec<Option<(u64, u64, i64, i64)>>);

impl FileMetadataSnapshot {
    pub(crate) fn from_paths<'a>(files: impl IntoIterator<Item = &'a PathBuf>) -> Self {
        let stamp = |path: &PathBuf| {
            let data = fs::metadata(path).ok()?;
            Some((data.ino(), data.len(), data.mtime(), data.mtime_nsec()))
        };
        Self(files.into_iter().map(stamp).collect())
    }
}

pub(crate) fn read_file_with_size_limit(path: &Path) -> Result<Vec<u8>, TrustError> {
    limited_read::file(path, MAX_FILE_BYTES).map_err(TrustError::read_error(path))
}

/// Loads a PEM file, which must hold at least one certificate.
pub(crate) fn load_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TrustError> {
    let text = read_file_with_size_limit(path)?;
    let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&text).collect();
    match all {
        Ok(all) if all.is_empty() => Err(TrustError::invalid_file(path, "contains no PEM certificate")),
        Ok(all) => Ok(all),
        Err(error) => {
            Err(TrustError::invalid_file(path, format!("contains no valid PEM certificate: {error}")))
        }
    }
}

/// Loads a certificate chain and its private key. Fails if no key in the key file matches.
pub(crate) fn load_key_pair(files: &KeyPairFiles) -> Result<Arc<CertifiedKey>, TrustError> {
    let chain = load_certificates(&files.cert)?;
    let unusable = |error: &dyn std::fmt::Display| {
        TrustError::invalid_file(&files.cert, format!("cannot be used: {error}"))
    };
    // Parse without rustls, which rejects X.509 v1 certificates.
    let leaf = chain.first().map(|leaf| X509Certificate::from_der(leaf)).transpose();
    let leaf = leaf.map_err(|error| unusable(&error))?.map(|(_, leaf)| leaf.public_key().raw.to_vec());
    // During a renewal the file holds both the current and the next key.
    let mut has_key = false;
    for key in PrivateKeyDer::pem_slice_iter(&read_file_with_size_limit(&files.key)?) {
        // Discard the parser's message, which could quote the key.
        let key = key.map_err(|_| missing_key_error(&files.key))?;
        let key = provider().key_provider.load_private_key(key).map_err(|error| unusable(&error))?;
        if key.public_key().is_none_or(|public| leaf.as_ref().is_none_or(|leaf| *leaf == *public)) {
            return Ok(Arc::new(CertifiedKey::new(chain, key)));
        }
        has_key = true;
    }
    if !has_key {
        return Err(missing_key_error(&files.key));
    }
    Err(TrustError::invalid_file(
        &files.key,
        format!("does not match the certificate {}", files.cert.display()),
    ))
}

fn missing_key_error(path: &Path) -> TrustError {
    TrustError::invalid_file(path, "contains no unencrypted PEM private key")
}

/// Loads CRLs in the formats that etcd accepts: PEM, or a single list in DER. Fails if there is none.
pub(crate) fn load_crls(path: &Path) -> Result<Vec<CertificateRevocationListDer<'static>>, TrustError> {
    let bytes = read_file_with_size_limit(path)?;
    let lists: Result<Vec<_>, _> = CertificateRevocationListDer::pem_slice_iter(&bytes).collect();
    match lists {
        Ok(lists) if !lists.is_empty() => Ok(lists),
        _ if bytes.first() == Some(&0x30) => Ok(vec![bytes.into()]),
        _ => Err(TrustError::invalid_file(path, "contains no revocation list (PEM or DER)")),
    }
}

#[derive(Clone, Debug)]
pub(crate) struct TrustedRoots {
    pub roots: Arc<RootCertStore>,
    /// The unexpired certificates from the trusted CA file. The list is empty if the system's CAs are used instead.
    pub certificates: Vec<CertificateDer<'static>>,
    /// Earliest expiry among `certificates`, in Unix seconds.
    pub earliest_expiry: Option<i64>,
}

/// Loads the CA certificates in `path`, or the system CAs if `path` is `None`.
///
/// Certificates in the file that have expired at `now` (Unix seconds) are skipped, as in etcd. This is done here because
/// webpki does not check the expiry of root CAs.
///
/// # Errors
/// The file is unreadable or invalid, or no CA remains.
pub(crate) fn load_roots(path: Option<&Path>, now: i64) -> Result<TrustedRoots, TrustError> {
    let mut roots = RootCertStore::empty();
    let Some(path) = path else {
        let found = rustls_native_certs::load_native_certs();
        roots.add_parsable_certificates(found.certs);
        if roots.is_empty() {
            let reason = found.errors.first().map(|error| format!(" ({error})")).unwrap_or_default();
            let message = format!(
                "no system CA certificates found{reason}: install ca-certificates, or specify a CA file"
            );
            return Err(TrustError::Setup(message));
        }
        return Ok(TrustedRoots { roots: Arc::new(roots), certificates: Vec::new(), earliest_expiry: None });
    };
    let unusable = |error: &dyn std::fmt::Display| {
        TrustError::invalid_file(path, format!("contains an unusable certificate: {error}"))
    };
    let (mut certificates, mut earliest_expiry) = (Vec::new(), None::<i64>);
    for certificate in load_certificates(path)? {
        let not_after = Certificate::from_der(&certificate).map_err(|error| unusable(&error))?.not_after;
        if not_after < now {
            continue;
        }
        roots.add(certificate.clone()).map_err(|error| unusable(&error))?;
        earliest_expiry =
            Some(earliest_expiry.map_or(not_after, |earliest_expiry| earliest_expiry.min(not_after)));
        certificates.push(certificate);
    }
    if certificates.is_empty() {
        return Err(TrustError::invalid_file(path, "contains only expired CA certificates"));
    }
    Ok(TrustedRoots { roots: Arc::new(roots), certificates, earliest_expiry })
}

/// Atomically writes a file with mode 0600.
pub(crate) fn write_secret_file(path: &Path, bytes: &[u8]) -> io::Result<()> {
    atomic_file::replace(path, &path.with_extension("new"), 0o600, bytes)
}
