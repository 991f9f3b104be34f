//! A watch that resumes from its revision after a lost connection.

use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use muster_proto::{
    Code, ResponseHeader, V3Error, WatchCreateRequest, WatchOperation, WatchProgressRequest, WatchRequest,
    WatchResponse,
};

use super::{V3Client, V3ClientError, V3Stream};

/// Minimum time between two attempts to open the stream.
const RECONNECT_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Debug)]
pub struct V3Watch {
    client: V3Client,
    /// Request that opens or reopens the watch. Its `start_revision` is the first revision not yet delivered.
    request: WatchCreateRequest,
    stream: Option<V3Stream<WatchRequest>>,
    next_attempt: Instant,
    last_header: Option<ResponseHeader>,
}

impl V3Client {
    /// Creates a watch without connecting. If `start_revision` is 0, the watch reports only the events that happen
    /// after it first connects, in [`V3Watch::connect`] or [`V3Watch::next`].
    pub fn watch(&self, request: WatchCreateRequest) -> V3Watch {
        // Disable fragments, so that each response holds whole revisions and the watch can resume after any response.
        let request = WatchCreateRequest { fragment: false, ..request };
        V3Watch {
            client: self.clone(),
            request,
            stream: None,
            next_attempt: Instant::now(),
            last_header: None,
        }
    }
}

impl V3Watch {
    /// Returns the first revision whose events have not been delivered. Returns 0 if the watch has no start revision
    /// and has not connected yet.
    pub fn next_revision(&self) -> i64 {
        self.request.start_revision
    }

    /// Returns the header of the last response, including a response that canceled the watch.
    pub fn last_header(&self) -> Option<&ResponseHeader> {
        self.last_header.as_ref()
    }

    /// Opens the watch on a server, unless the watch is already open.
    pub async fn connect(&mut self) -> Result<(), V3ClientError> {
        if self.stream.is_some() {
            return Ok(());
        }
        sleep_until(self.next_attempt).await;
        self.next_attempt = Instant::now() + RECONNECT_INTERVAL;
        match self.create().await {
            // etcd reports an expired token as a canceled watch, in some versions as "permission denied".
            Err(V3ClientError::Server(_)) if self.client.credentials.is_some() => {
                self.client.discard_token().await;
                self.create().await
            }
            outcome => outcome,
        }
    }

    async fn create(&mut self) -> Result<(), V3ClientError> {
        let request = WatchRequest { request_union: Some(WatchOperation::Create(self.request.clone())) };
        let mut stream = self.client.open_stream(request).await?;
        let created = stream.next().await?.unwrap_or_default();
        self.last_header.clone_from(&created.header);
        check_not_canceled(&created)?;
        if self.request.start_revision == 0 {
            self.request.start_revision = created.header.map_or(0, |header| header.revision + 1);
        }
        self.stream = Some(stream);
        Ok(())
    }

    /// Requests a progress notification, which reports the server's revision. Does nothing while disconnected.
    pub async fn request_progress(&self) {
        if let Some(stream) = &self.stream {
            let progress = WatchOperation::Progress(WatchProgressRequest {});
            stream.send(WatchRequest { request_union: Some(progress) }).await;
        }
    }

    /// Waits for the events of one or more whole revisions, or for a progress notification, which has no events.
    /// Cancel safe.
    ///
    /// # Errors
    /// `Unavailable` if no endpoint accepts the watch; the next call tries again from the same revision.
    /// `WatchCompacted` and `Server` are final.
    pub async fn next(&mut self) -> Result<WatchResponse, V3ClientError> {
        loop {
            self.connect().await?;
            let Some(stream) = &mut self.stream else { continue };
            let outcome = match stream.next().await {
                Ok(Some(response)) => {
                    self.last_header.clone_from(&response.header);
                    check_not_canceled(&response).map(|()| response)
                }
                Ok(None) | Err(V3ClientError::Unavailable { .. }) => {
                    self.stream = None;
                    continue;
                }
                Err(error) => Err(error),
            };
            match &outcome {
                Ok(response) => self.request.start_revision = resume_revision(self.next_revision(), response),
                // A server may end a watch whose token is no longer valid. If a new token does not help, `connect` fails.
                Err(V3ClientError::Server(
                    V3Error::InvalidAuthToken
                    | V3Error::AuthOldRevision
                    | V3Error::PermissionDenied
                    | V3Error::UserEmpty,
                )) if self.client.credentials.is_some() => {
                    self.stream = None;
                    continue;
                }
                Err(_) => self.stream = None,
            }
            return outcome;
        }
    }
}

fn resume_revision(current: i64, response: &WatchResponse) -> i64 {
    let delivered = match response.events.last() {
        Some(event) => event.kv.as_ref().map(|kv| kv.mod_revision),
        // Do not advance on a reply to a progress request (watch id -1): etcd may still send older events.
        None if response.watch_id < 0 => None,
        None => response.header.as_ref().map(|header| header.revision),
    };
    delivered.map_or(current, |revision| current.max(revision.saturating_add(1)))
}

fn check_not_canceled(response: &WatchResponse) -> Result<(), V3ClientError> {
    if response.compact_revision != 0 {
        return Err(V3ClientError::WatchCompacted { compact_revision: response.compact_revision });
    }
    if !response.canceled {
        return Ok(());
    }
    // The reason may be a whole status: `rpc error: code = … desc = TEXT`.
    let reason = response.cancel_reason.rsplit("desc = ").next().filter(|reason| !reason.is_empty());
    let reason = reason.unwrap_or("the server canceled the watch");
    Err(V3ClientError::Server(V3Error::new(Code::FailedPrecondition, reason)))
}

#[cfg(test)]
mod tests {
    use muster_proto::{Event, KeyValue, ResponseHeader};

    use super::*;

    #[test]
    fn a_watch_resumes_after_the_last_delivered_revision() {
        let header = Some(ResponseHeader { revision: 50, ..Default::default() });
        let progress = WatchResponse { header, ..Default::default() };
        let kv = Some(KeyValue { mod_revision: 20, ..Default::default() });
        let events = WatchResponse { events: vec![Event { kv, ..Default::default() }], ..progress.clone() };
        assert_eq!(resume_revision(10, &events), 21);
        assert_eq!(resume_revision(10, &progress), 51);
        assert_eq!(resume_revision(90, &progress), 90);
        assert_eq!(resume_revision(10, &WatchResponse { watch_id: -1, ..progress }), 10);
    }
}
