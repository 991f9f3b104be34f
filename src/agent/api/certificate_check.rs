//! Checks client certificates for expiry, revocation and a replaced CA. The revocation list is mirrored from the store.

use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use hyper::StatusCode;

use muster_base::clock::wall_time;
use muster_client::{Client, Mirror};
use muster_model::records::certificate::MIN_VALIDITY_SECONDS;
use muster_model::records::certificate::{REVOCATIONS_DIR, revocation_key};
use muster_trust::Certificate;
use muster_trust::authority::TrustedAuthorities;

use super::fleet::AgentApiError;

/// Time that a request waits for the revocation list to be loaded for the first time.
const REVOCATION_LIST_TIMEOUT: Duration = Duration::from_secs(3);

/// Interval at which a client's certificate is validated again while a response is being streamed to that client.
const RECHECK_INTERVAL: Duration = Duration::from_millis(500);

pub(super) struct CertificateChecker {
    client: Client,
    /// Mirror of the revocation list. It is opened on first use, because many agents never see a client certificate.
    revocations: OnceLock<Mirror>,
    /// Path of the file with the CA certificates that the agent API trusts for client authentication.
    ca_file: Option<PathBuf>,
}

impl CertificateChecker {
    pub(super) fn new(client: Client, ca_file: Option<PathBuf>) -> Self {
        Self { client, revocations: OnceLock::new(), ca_file }
    }

    /// Checks that a client certificate is still valid.
    ///
    /// # Errors
    /// Returns status 403 if the certificate has expired, is revoked or comes from a CA that was replaced. Returns
    /// status 503 if the CA file or the revocation list is unavailable.
    pub(super) async fn verify(&self, certificate: &Certificate) -> Result<(), AgentApiError> {
        if let Some(admission) = certificate.admission_id() {
            // A client of the metrics may never connect to the store.
            if certificate.not_after.saturating_sub(wall_time().as_second())
                < MIN_VALIDITY_SECONDS.cast_signed()
            {
                let client = self.client.clone();
                muster_base::process::spawn(async move {
                    client.report_certificate_use(admission.as_str()).await
                });
            }
            let mut revocations = self.revocations().clone();
            let loaded = async {
                while revocations.read(|_| ()).is_none() {
                    revocations.changed().await;
                }
            };
            // After a timeout, `check_validity` reports that the list is unavailable.
            let _ = tokio::time::timeout(REVOCATION_LIST_TIMEOUT, loaded).await;
        }
        self.check_validity(certificate)
    }

    /// Resolves when the certificate stops being valid. Never resolves for `None`.
    pub(super) async fn wait_until_invalid(
        self: Arc<Self>,
        certificate: Option<Arc<Certificate>>,
    ) -> AgentApiError {
        let Some(certificate) = certificate else { return std::future::pending().await };
        loop {
            if let Err(error) = self.check_validity(&certificate) {
                return error;
            }
            tokio::time::sleep(RECHECK_INTERVAL).await;
        }
    }

    fn revocations(&self) -> &Mirror {
        self.revocations.get_or_init(|| Mirror::open(&self.client, REVOCATIONS_DIR))
    }

    fn check_validity(&self, certificate: &Certificate) -> Result<(), AgentApiError> {
        let refuse = |reason: &str| Err(AgentApiError::new(StatusCode::FORBIDDEN, reason));
        if certificate.is_expired(wall_time().as_second()) {
            return refuse("the certificate has expired");
        }
        // Check the issuer against the current CA file. A client with a stolen CA key may have connected before that CA
        // was replaced.
        let ca_pem = self.ca_file.as_ref().map(std::fs::read).transpose().map_err(|error| {
            AgentApiError::new(
                StatusCode::SERVICE_UNAVAILABLE,
                format!("cannot read the trusted CA file: {error}"),
            )
        })?;
        if ca_pem.is_some_and(|pem| {
            TrustedAuthorities::from_pem(&String::from_utf8_lossy(&pem)).is_from_removed_ca(certificate)
        }) {
            return refuse("the CA that issued the certificate was replaced");
        }
        let Some(admission) = certificate.admission_id() else { return Ok(()) };
        match self.revocations().read(|tree| tree.files.contains_key(&revocation_key(&admission))) {
            Some(false) => Ok(()),
            Some(true) => refuse("the certificate was revoked"),
            None => Err(AgentApiError::new(
                StatusCode::SERVICE_UNAVAILABLE,
                "this machine has not loaded the list of revoked certificates: the store is unreachable, or denies \
                 access to the list (run `muster role setup`)",
            )),
        }
    }
}
