//! Backup download and restore upload. Muster extension.

use std::time::Duration;

use reqwest::{Method, Response};
use serde::Deserialize;
use tokio::time::Instant;
use tokio_util::bytes::Bytes;
use url::Url;

use muster_base::util::text::to_hex;

use crate::Client;
use crate::error::{ClientError, FailedAttempt, FailureKind};
use crate::request::{EndpointRequest, HttpReply, RequestFailure};

/// A download fails after this long without data.
const DOWNLOAD_IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// Time for which each request of a backup restore is retried while the store is unavailable, for example during an
/// election.
const RESTORE_RETRY_TIMEOUT: Duration = Duration::from_secs(60);

const RETRY_DELAY: Duration = Duration::from_millis(200);

#[derive(Clone, Debug, thiserror::Error)]
pub enum BackupTransferError {
    #[error(transparent)]
    Client(#[from] ClientError),
    #[error("{0}")]
    Refused(String),
    /// The server has no backup API.
    #[error(
        "{0} does not support backup and restore: the server is not Muster, or serves only gRPC on this port"
    )]
    Unsupported(Url),
    #[error("the backup was interrupted: {0}")]
    Interrupted(FailedAttempt),
}

#[derive(Debug)]
pub struct BackupDownload {
    response: Response,
    client: Client,
    endpoint_index: usize,
}

/// An upload of a backup that the store will restore. Every request of the upload is idempotent, so a request that gets
/// no response is retried on other endpoints.
#[derive(Debug)]
pub struct RestoreUpload {
    client: Client,
    id: u64,
    chunks_sent: u64,
}

impl Client {
    /// Starts downloading a full backup from the first endpoint that serves one.
    pub async fn download_backup(
        &self,
        with_secret_key: bool,
    ) -> Result<BackupDownload, BackupTransferError> {
        self.require_v2()?;
        let query = if with_secret_key { "secret-key=true" } else { "" }.into();
        let request = EndpointRequest { query, ..EndpointRequest::get("/muster/v1/backup") };
        let mut attempts = Vec::new();
        for position in self.endpoints.failover_order() {
            let endpoint = self.endpoints.url(position);
            let head = tokio::time::timeout(self.timeout, request.send(&self.http, endpoint)).await;
            let failure = match head.unwrap_or_else(|_| Err(RequestFailure::timed_out(self.timeout))) {
                Ok(response) if response.status() == 200 => {
                    self.endpoints.record_success(position);
                    return Ok(BackupDownload { response, client: self.clone(), endpoint_index: position });
                }
                Ok(response) => match HttpReply::read(response).await {
                    Ok(reply) if reply.status >= 500 => error_message(&reply).map_or_else(
                        || reply.to_failure(),
                        |message| RequestFailure {
                            text: message,
                            may_be_applied: true,
                            kind: FailureKind::Other,
                        },
                    ),
                    Ok(reply) => return Err(rejection_error(&reply, endpoint)),
                    Err(failure) => failure,
                },
                Err(failure) => failure,
            };
            self.endpoints.record_failure(position);
            attempts.push(failure.into_attempt(endpoint));
        }
        Err(ClientError::Unavailable { attempts }.into())
    }

    /// Returns the cluster id that the first reachable endpoint sends with its v2 responses.
    pub async fn cluster_id(&self) -> Option<u64> {
        for position in self.endpoints.failover_order() {
            let request = EndpointRequest::get("/v2/members");
            let sent =
                tokio::time::timeout(self.timeout, request.send(&self.http, self.endpoints.url(position)))
                    .await;
            if let Ok(Ok(response)) = sent
                && let Some(id) = response.headers().get("x-etcd-cluster-id")
            {
                return u64::from_str_radix(id.to_str().ok()?, 16).ok();
            }
        }
        None
    }

    /// Prepares a restore; nothing is sent yet.
    pub fn prepare_restore(&self) -> RestoreUpload {
        // The hasher's random seed gives each restore a unique id.
        let id = muster_base::process::random_u64();
        RestoreUpload { client: self.clone(), id, chunks_sent: 0 }
    }
}

impl BackupDownload {
    pub fn endpoint(&self) -> &Url {
        self.client.endpoints.url(self.endpoint_index)
    }

    /// Returns the next chunk of the backup, or `None` at the end.
    ///
    /// # Errors
    /// Fails with `Interrupted` if the download breaks or stalls. The next request then goes to another endpoint.
    pub async fn next(&mut self) -> Result<Option<Bytes>, BackupTransferError> {
        let failure = match tokio::time::timeout(DOWNLOAD_IDLE_TIMEOUT, self.response.chunk()).await {
            Ok(Ok(bytes)) => return Ok(bytes),
            Ok(Err(error)) => RequestFailure::from_http(error),
            Err(_) => RequestFailure::timed_out(DOWNLOAD_IDLE_TIMEOUT),
        };
        self.client.endpoints.record_failure(self.endpoint_index);
        Err(BackupTransferError::Interrupted(failure.into_attempt(self.endpoint())))
    }

    /// Marks the endpoint that served this backup as failed, so that the next download uses another endpoint. Call it if
    /// the downloaded data is unusable.
    pub fn mark_endpoint_failed(&self) {
        self.client.endpoints.record_failure(self.endpoint_index);
    }
}

impl RestoreUpload {
    /// Starts the restore and aborts any other restore in progress. `version` is the oldest Muster version that can read
    /// the backup, such as `0.1`.
    ///
    /// # Errors
    /// The store refuses, has no backup API, or is unavailable for a minute.
    pub async fn begin(&self, version: &str) -> Result<(), BackupTransferError> {
        self.send_with_retries(Method::POST, "", format!("version={version}"), None).await.map(drop)
    }

    /// Sends the next chunk of records. A failure leaves the store's contents unchanged.
    pub async fn send_chunk(&mut self, records: Bytes) -> Result<(), BackupTransferError> {
        let path = format!("/{}", self.chunks_sent);
        self.send_with_retries(Method::PUT, &path, String::new(), Some(records)).await?;
        self.chunks_sent += 1;
        Ok(())
    }

    /// Finishes the restore: the store replaces its contents with the uploaded backup. `checksum` must match the
    /// checksum of all uploaded chunks. Returns the new store index.
    ///
    /// # Errors
    /// After `Refused` nothing has changed. After any other error the restore may have been applied.
    pub async fn commit(&self, checksum: &[u8; 32]) -> Result<u64, BackupTransferError> {
        let checksum = to_hex(checksum);
        let query = format!("chunks={}&chain={checksum}", self.chunks_sent);
        self.send_with_retries(Method::POST, "/commit", query, None).await
    }

    /// Aborts the restore, best effort.
    pub async fn abort(&self) {
        // The server drops staged chunks after a minute anyway.
        let request = EndpointRequest { method: Method::DELETE, ..self.build_request("") };
        let _ = self.client.send_idempotent(&request).await;
    }

    fn build_request(&self, path: &str) -> EndpointRequest {
        EndpointRequest::get(&format!("/muster/v1/restore/{:x}{path}", self.id))
    }

    /// Sends one request of a backup restore, with retries. Returns the store index from the response.
    async fn send_with_retries(
        &self,
        method: Method,
        path: &str,
        query: String,
        body: Option<Bytes>,
    ) -> Result<u64, BackupTransferError> {
        #[derive(Deserialize)]
        struct RestoreResponse {
            index: u64,
        }
        let request = EndpointRequest { method, query, raw_body: body, ..self.build_request(path) };
        let until = Instant::now() + RESTORE_RETRY_TIMEOUT;
        loop {
            match self.client.send_idempotent(&request).await {
                Ok((reply, _)) if reply.status == 200 => {
                    let page: Result<RestoreResponse, _> = serde_json::from_slice(&reply.body);
                    return page
                        .map(|page| page.index)
                        .map_err(|e| BackupTransferError::Refused(e.to_string()));
                }
                Ok((reply, from)) => return Err(rejection_error(&reply, &from)),
                // Retrying does not help if access is denied.
                Err(error) if error.is_denied() || Instant::now() >= until => return Err(error.into()),
                Err(error) => tracing::debug!(%error, "a request of the backup restore failed; retrying"),
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}

/// Returns the `message` field of a JSON error body.
fn error_message(reply: &HttpReply) -> Option<String> {
    #[derive(Deserialize)]
    struct BackupErrorBody {
        message: String,
    }
    serde_json::from_slice::<BackupErrorBody>(&reply.body).ok().map(|words| words.message)
}

fn rejection_error(reply: &HttpReply, endpoint: &Url) -> BackupTransferError {
    match error_message(reply) {
        Some(message) => BackupTransferError::Refused(message),
        None if reply.status == 404 => BackupTransferError::Unsupported(endpoint.clone()),
        None => BackupTransferError::Client(reply.to_error(endpoint)),
    }
}
