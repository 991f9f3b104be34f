//! Loads the CA's certificates from the keyspace and its private keys from local files. Nothing is cached, so a CA
//! rotation needs no restart.

use std::path::{Path, PathBuf};

use muster_model::records::certificate::{AuthorityRecord, CA_RECORD_KEY};
use muster_trust::authority::{CertificateAuthority, PrivateKey};

use super::AdmissionError;
use crate::{Consistency, Store};

/// File name of the decrypted CA key in the service's runtime directory (systemd.exec(5), RuntimeDirectory=).
const DECRYPTED_CA_KEY_FILE_NAME: &str = "authority.key";

pub(super) struct CertificateSigner {
    pub authority: CertificateAuthority,
    /// All trusted CA certificates, in PEM.
    pub trusted_ca_pem: String,
}

impl Store {
    /// Loads the CA for signing. Fails if this node has no usable CA files.
    pub(super) async fn load_signer(&self) -> Result<CertificateSigner, AdmissionError> {
        let trusted = self.local_ca_certificates().await?;
        let keys = PrivateKey::all_from_pem(&self.ca_private_keys_pem().await?)
            .map_err(AdmissionError::Authority)?;
        let authority = CertificateAuthority::from_pem(&trusted, &keys).map_err(AdmissionError::Authority)?;
        Ok(CertificateSigner { authority, trusted_ca_pem: trusted })
    }

    /// Returns the CA's private key in PEM, or two keys during a rotation. The key gives full access to the cluster.
    pub async fn ca_private_keys_pem(&self) -> Result<String, AdmissionError> {
        read_pem(ca_key_path(&self.ca_files.key_file)).await
    }

    /// Returns the trusted CA certificates in PEM, the signing CA first. The read is linearizable.
    pub async fn trusted_certificates(&self) -> Result<String, AdmissionError> {
        self.wait_for_consistency(Consistency::Linearizable).await?;
        self.local_ca_certificates().await
    }

    /// Returns the trusted CA certificates in PEM. Reads this node's local state, which may be stale.
    async fn local_ca_certificates(&self) -> Result<String, AdmissionError> {
        match self.read_record::<AuthorityRecord>(CA_RECORD_KEY)? {
            Some(record) => Ok(record.value.certificates),
            // The keyspace has no CA record yet, or the cluster uses an external CA.
            None => read_pem(self.ca_files.cert_file.clone()).await,
        }
    }
}

/// Returns the path of the CA key file. A decrypted copy in the service's runtime directory takes precedence over the
/// `configured` path.
fn ca_key_path(configured: &Path) -> PathBuf {
    let runtime_key = std::env::var_os("RUNTIME_DIRECTORY")
        .map(|directory| Path::new(&directory).join(DECRYPTED_CA_KEY_FILE_NAME));
    runtime_key.filter(|path| path.exists()).unwrap_or_else(|| configured.into())
}

async fn read_pem(path: PathBuf) -> Result<String, AdmissionError> {
    let read = tokio::fs::read_to_string(&path).await;
    read.map_err(|cause| AdmissionError::NoAuthority { path, cause })
}
