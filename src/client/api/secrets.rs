//! Requests to the routes of secrets. Muster extension. Values travel in bodies that are never logged.

use reqwest::Method;
use url::Url;

use muster_base::ids::SecretName;
use muster_model::records::secret::{
    REENCRYPT_PATH, ReencryptRequest, ReencryptResponse, SECRETS_PATH, SecretValue, SetSecretRequest,
    SetSecretResponse, UNSUPPORTED_STATUS,
};
use muster_trust::secret_key::SecretKey;

use super::certificates::request_with_secret_body;
use crate::request::{EndpointRequest, HttpReply};
use crate::{Client, ClientError, FailureKind};

/// A request that times out keeps its progress, so a cluster with many secrets needs several.
const MAX_REENCRYPT_ATTEMPTS: usize = 12;

impl ClientError {
    /// Returns whether the store cannot keep secrets: it is etcd, or has no key.
    pub fn is_secrets_unsupported(&self) -> bool {
        matches!(self, Self::Http { status: UNSUPPORTED_STATUS, .. })
    }
}

fn unsupported_error() -> ClientError {
    let message =
        "secrets need a Muster store and [client] api = 2; with etcd as the store, only File= works";
    ClientError::Http { status: UNSUPPORTED_STATUS, message: message.into() }
}

fn value_request(name: &SecretName, version: Option<u64>) -> EndpointRequest {
    let version = version.map(|number| format!("/{number}")).unwrap_or_default();
    EndpointRequest::get(&format!("{SECRETS_PATH}/{name}{version}"))
}

impl Client {
    /// Fetches a version of a secret, by default the newest.
    ///
    /// # Errors
    /// [`ClientError::Http`] with 403 if the caller has no access, 404 for an unknown version, 409 if its key is lost.
    pub async fn secret_value(
        &self,
        name: &SecretName,
        version: Option<u64>,
    ) -> Result<SecretValue, ClientError> {
        Ok(SecretValue(self.send_secret_request(&value_request(name, version)).await?.0.body))
    }

    /// Like [`Self::secret_value`], from a member's own state, which may be stale. Needs the role `root`.
    pub async fn secret_value_without_quorum(
        &self,
        name: &SecretName,
        version: Option<u64>,
    ) -> Result<SecretValue, ClientError> {
        let request = EndpointRequest { query: "quorum=false".into(), ..value_request(name, version) };
        Ok(SecretValue(self.send_secret_request(&request).await?.0.body))
    }

    /// Stores a new version, unless the newest one has this value.
    pub async fn set_secret(
        &self,
        name: &SecretName,
        request: &SetSecretRequest,
    ) -> Result<SetSecretResponse, ClientError> {
        let request = request_with_secret_body(Method::PUT, &format!("{SECRETS_PATH}/{name}"), request);
        let (reply, endpoint) = self.send_secret_request(&request).await?;
        reply.parse(&endpoint)
    }

    /// Removes all versions. Returns `false` if there were none, or if an earlier attempt of this call has removed them.
    /// Fails with 409 while a unit uses the secret.
    pub async fn remove_secret(&self, name: &SecretName) -> Result<bool, ClientError> {
        let request = EndpointRequest::without_body(Method::DELETE, &format!("{SECRETS_PATH}/{name}"));
        match self.send_secret_request(&request).await {
            Err(ClientError::Http { status: 404, .. }) => Ok(false),
            removed => removed.map(|_| true),
        }
    }

    /// Returns the reason why the store cannot keep secrets, if it gives one.
    pub async fn secrets_unsupported_reason(&self) -> Option<ClientError> {
        let reply = self.send_secret_request(&EndpointRequest::get(SECRETS_PATH)).await;
        reply.err().filter(ClientError::is_secrets_unsupported)
    }

    /// Has all secrets encrypted with the cluster's current key. Marks those as lost that neither the member's keys nor
    /// `keys` decrypt. Needs the role `root`.
    pub async fn reencrypt_secrets(&self, keys: &[SecretKey]) -> Result<ReencryptResponse, ClientError> {
        let keys = keys.iter().map(|key| SecretValue(key.0.into())).collect();
        let request = request_with_secret_body(Method::POST, REENCRYPT_PATH, &ReencryptRequest { keys });
        let mut attempts = 1;
        loop {
            match self.send_secret_request(&request).await {
                Err(error) if error.is_unavailable() && attempts < MAX_REENCRYPT_ATTEMPTS => attempts += 1,
                reply => return reply.and_then(|(reply, endpoint)| reply.parse(&endpoint)),
            }
        }
    }

    /// Returns a successful reply.
    async fn send_secret_request(&self, request: &EndpointRequest) -> Result<(HttpReply, Url), ClientError> {
        self.require_v2().map_err(|_| unsupported_error())?;
        let (reply, endpoint) = self.send_idempotent(request).await?;
        if reply.status == 200 {
            return Ok((reply, endpoint));
        }
        Err(match reply.to_error(&endpoint) {
            ClientError::Malformed { attempt } if matches!(attempt.kind, FailureKind::NoRoute { .. }) => {
                unsupported_error()
            }
            error => error,
        })
    }
}
