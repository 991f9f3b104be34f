//! Bulk writes: batched requests to Muster, concurrent single requests to other servers.

use std::sync::atomic::Ordering;

use futures_util::{StreamExt, stream};
use reqwest::Method;
use reqwest::header::{HeaderMap, HeaderValue};
use serde::Deserialize;
use serde_json::{Value, json};
use url::Url;

use crate::error::ClientError;
use crate::request::{EndpointRequest, HttpReply};
use crate::response::KeyResponse;
use crate::{Client, DeleteOptions, PutOptions};

const BATCH_PATH: &str = "/muster/v1/writes";

/// Maximum number of writes in one batch request. It is lower than the server's limit.
const MAX_BATCH_WRITES: usize = 256;
const MAX_BATCH_BYTES: usize = 512 << 10;

const MAX_CONCURRENT_REQUESTS: usize = 16;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WriteOp {
    Put(String, PutOptions),
    Delete(String, DeleteOptions),
}

impl WriteOp {
    fn key(&self) -> &str {
        match self {
            Self::Put(key, _) | Self::Delete(key, _) => key,
        }
    }

    fn method(&self) -> Method {
        match self {
            Self::Put(..) => Method::PUT,
            Self::Delete(..) => Method::DELETE,
        }
    }

    /// Encodes the query and form parameters of this write as one string.
    fn encode_parameters(&self) -> String {
        match self {
            Self::Put(_, options) => {
                let parts = [options.query_string(), options.form_body()];
                parts.into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join("&")
            }
            Self::Delete(_, options) => options.query_string(),
        }
    }

    /// Converts `result`, the server's reply to this write within a batch, to an ordinary key response. The server omits
    /// values from batch replies, so the written value is copied from `self`.
    fn parse_batch_result(
        &self,
        client: &Client,
        result: &WriteOpResult,
        endpoint: &Url,
    ) -> Result<KeyResponse, ClientError> {
        let mut headers = HeaderMap::new();
        headers.insert("x-etcd-index", HeaderValue::from(result.index));
        let body = serde_json::to_vec(&result.body).unwrap_or_default();
        let reply = HttpReply { status: result.status, headers, body };
        if reply.status >= 500 {
            let failure = reply.to_failure();
            let sent = failure.may_be_applied;
            let attempt = failure.into_attempt(endpoint);
            return Err(match sent {
                true => ClientError::UnknownOutcome { attempt },
                false => ClientError::Unavailable { attempts: vec![attempt] },
            });
        }
        let request = EndpointRequest::for_key(self.method(), self.key(), String::new(), None);
        let (reply, endpoint) = client.require_authorized(&request, reply, endpoint)?;
        let mut response = reply.parse_key_response(&endpoint)?;
        if let Self::Put(_, PutOptions { value: Some(value), dir: false, .. }) = self {
            response.node.value = Some(value.clone());
        }
        Ok(response)
    }
}

#[derive(Deserialize)]
struct BatchWriteResponse {
    results: Vec<WriteOpResult>,
}

#[derive(Deserialize)]
struct WriteOpResult {
    status: u16,
    index: u64,
    body: Value,
}

impl Client {
    /// Applies `writes` in no particular order and returns one result per write. Results are like those of
    /// [`Client::put`] and [`Client::delete`], but may lack `prev_node`.
    pub async fn write_all(&self, writes: &[WriteOp]) -> Vec<Result<KeyResponse, ClientError>> {
        let batches = split_batches(writes).into_iter().map(|batch| async move {
            match self.write_batch(batch).await {
                Some(outcomes) => outcomes,
                None => self.write_individually(batch).await,
            }
        });
        // Collect the batches first: the compiler cannot prove that a stream that holds the closure is `Send`.
        let batches: Vec<_> = batches.collect();
        let outcomes: Vec<Vec<_>> = stream::iter(batches).buffered(MAX_CONCURRENT_REQUESTS).collect().await;
        outcomes.into_iter().flatten().collect()
    }

    /// Sends `writes` in one batch request. Returns `None` without writing anything if there are fewer than two writes
    /// or the server has no batch API.
    async fn write_batch(&self, writes: &[WriteOp]) -> Option<Vec<Result<KeyResponse, ClientError>>> {
        if writes.len() < 2 || self.v3_backend.is_some() || self.batch_unsupported.load(Ordering::Relaxed) {
            return None;
        }
        let operations: Vec<Value> = writes
            .iter()
            .map(|write| json!({ "method": write.method().as_str(), "key": write.key(), "form": write.encode_parameters() }))
            .collect();
        let request =
            EndpointRequest::with_json(Method::POST, BATCH_PATH, json!({ "writes": operations }).to_string());
        let fail_all = |error: ClientError| writes.iter().map(|_| Err(error.clone())).collect();
        // After a lost response, only an idempotent batch may be resent to another member.
        let is_repeatable =
            |write: &WriteOp| matches!(write, WriteOp::Put(_, options) if options.is_idempotent());
        let send_result = match writes.iter().all(is_repeatable) {
            true => self.send_idempotent(&request).await,
            false => self.send_at_most_once(&request).await,
        };
        let (reply, endpoint) = match send_result {
            Ok((reply, _)) if matches!(reply.status, 404 | 405) => {
                self.batch_unsupported.store(true, Ordering::Relaxed);
                return None;
            }
            Ok(response) => response,
            Err(error) => return Some(fail_all(error)),
        };
        match reply.parse::<BatchWriteResponse>(&endpoint) {
            Ok(BatchWriteResponse { results }) if results.len() == writes.len() => {
                let outcomes = writes.iter().zip(&results);
                Some(
                    outcomes
                        .map(|(write, result)| write.parse_batch_result(self, result, &endpoint))
                        .collect(),
                )
            }
            Ok(_) => Some(fail_all(reply.malformed_error(&endpoint, "expected one result per write"))),
            Err(error) => Some(fail_all(error)),
        }
    }

    async fn write_individually(&self, writes: &[WriteOp]) -> Vec<Result<KeyResponse, ClientError>> {
        let operations = writes.iter().map(|write| async move {
            match write {
                WriteOp::Put(key, options) => self.put(key, options).await,
                WriteOp::Delete(key, options) => self.delete(key, options).await,
            }
        });
        let operations: Vec<_> = operations.collect();
        stream::iter(operations).buffered(MAX_CONCURRENT_REQUESTS).collect().await
    }
}

fn split_batches(writes: &[WriteOp]) -> Vec<&[WriteOp]> {
    let mut batches = Vec::new();
    let (mut start, mut bytes) = (0, 0);
    for (position, write) in writes.iter().enumerate() {
        let size = match write {
            WriteOp::Put(key, options) => key.len() + options.value.as_ref().map_or(0, String::len),
            WriteOp::Delete(key, _) => key.len(),
        };
        if position > start && (position - start == MAX_BATCH_WRITES || bytes + size > MAX_BATCH_BYTES) {
            batches.push(&writes[start..position]);
            (start, bytes) = (position, 0);
        }
        bytes += size;
    }
    if start < writes.len() {
        batches.push(&writes[start..]);
    }
    batches
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(bytes: usize) -> WriteOp {
        let value = Some("x".repeat(bytes));
        WriteOp::Put("/k".into(), PutOptions { value, prev_index: Some(7), ..PutOptions::default() })
    }

    #[test]
    fn batches_are_split_by_count_and_size() {
        let lengths =
            |writes: &[WriteOp]| split_batches(writes).iter().map(|part| part.len()).collect::<Vec<_>>();
        assert_eq!(lengths(&[]), Vec::<usize>::new());
        assert_eq!(lengths(&vec![put(1); 600]), [256, 256, 88]);
        assert_eq!(lengths(&[put(1), put(MAX_BATCH_BYTES), put(1)]), [1, 1, 1]);
    }

    #[test]
    fn batched_write_uses_single_request_parameters() {
        assert_eq!(put(1).encode_parameters(), "prevIndex=7&value=x");
        let delete =
            WriteOp::Delete("/k".into(), DeleteOptions { prev_index: Some(7), ..Default::default() });
        assert_eq!(delete.encode_parameters(), "prevIndex=7");
        assert_eq!(WriteOp::Put("/k".into(), PutOptions::default()).encode_parameters(), "value=");
    }
}
