//! Requests to the cluster's built-in CA: join, renew and leave. Muster extension.

use reqwest::Method;
use serde::Serialize;

use muster_model::records::certificate::{
    CaFingerprints, JoinRequest, JoinResponse, RenewRequest, RenewResponse,
};

use crate::Client;
use crate::error::ClientError;
use crate::request::EndpointRequest;

impl Client {
    /// Returns the CA certificates that the server advertises, as PEM. Over an unverified connection, the caller must
    /// check them against a known fingerprint.
    ///
    /// # Errors
    /// [`ClientError::Http`] if the store has no built-in CA.
    pub async fn trusted_certificates(&self) -> Result<String, ClientError> {
        self.fetch_pem("/muster/v1/authority").await
    }

    /// Fetches the CA's private key as PEM. During a CA rotation, the result contains both the old and the new key.
    ///
    /// # Errors
    /// 401 or 403 unless the client presents the certificate of a store node.
    pub async fn fetch_ca_private_key(&self) -> Result<String, ClientError> {
        self.fetch_pem("/muster/v1/authority/key").await
    }

    /// Exchanges a join token for certificates. The request is idempotent.
    ///
    /// # Errors
    /// - 403 if the token is rejected.
    /// - 409 if a running machine has the same machine id.
    /// - 400 if this machine's clock differs too much from the server's.
    pub async fn join(&self, request: &JoinRequest) -> Result<JoinResponse, ClientError> {
        let (reply, endpoint) =
            self.send_idempotent(&request_with_secret_body(Method::POST, "/muster/v1/join", request)).await?;
        reply.parse(&endpoint)
    }

    /// Requests a replacement for the client's certificate. Idempotent.
    ///
    /// # Errors
    /// 403 if the certificate is revoked.
    pub async fn renew_certificate(&self, request: &RenewRequest) -> Result<RenewResponse, ClientError> {
        let (reply, endpoint) = self
            .send_idempotent(&request_with_secret_body(Method::POST, "/muster/v1/renew", request))
            .await?;
        reply.parse(&endpoint)
    }

    /// Reports this machine's CA status to the store: which CAs it trusts, which CAs signed its certificates, and which
    /// CA keys it holds. The client certificate identifies the machine. The request is idempotent.
    ///
    /// # Errors
    /// 403 if the certificate is revoked.
    pub async fn report_ca_status(&self, ca_state: &CaFingerprints) -> Result<(), ClientError> {
        let (reply, endpoint) = self
            .send_idempotent(&request_with_secret_body(Method::POST, "/muster/v1/certificates", ca_state))
            .await?;
        if reply.status < 300 { Ok(()) } else { Err(reply.to_error(&endpoint)) }
    }

    /// Revokes all certificates that were issued when this machine joined the cluster, and their renewals. The request
    /// is safe to retry.
    ///
    /// # Errors
    /// 403 if the client's certificate is revoked.
    pub async fn revoke_own_certificates(&self) -> Result<(), ClientError> {
        let (reply, endpoint) =
            self.send_idempotent(&EndpointRequest::without_body(Method::POST, "/muster/v1/leave")).await?;
        if reply.status < 300 { Ok(()) } else { Err(reply.to_error(&endpoint)) }
    }

    async fn fetch_pem(&self, path: &str) -> Result<String, ClientError> {
        let (reply, endpoint) = self.send_idempotent(&EndpointRequest::get(path)).await?;
        if reply.status >= 300 {
            return Err(reply.to_error(&endpoint));
        }
        Ok(String::from_utf8_lossy(&reply.body).into_owned())
    }
}

/// Builds a request with `body` encoded as JSON. The body may contain secrets, so it is never written to the debug log.
pub(super) fn request_with_secret_body(method: Method, path: &str, body: &impl Serialize) -> EndpointRequest {
    // Serializing a struct of strings cannot fail.
    let raw_body = Some(serde_json::to_vec(body).unwrap_or_default().into());
    EndpointRequest { raw_body, ..EndpointRequest::without_body(method, path) }
}
