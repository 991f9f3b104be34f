//! A watch that resumes after a lost connection, and fails if it cannot prove that it has missed no event.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use muster_base::process;
use muster_base::util::backoff::Backoff;
use muster_proto::{Event, RangeRequest, WatchCreateRequest, WatchOperation, WatchRequest, WatchResponse};

use super::V3Backend;
use super::events::to_v2_events;
use super::path::KeyPath;
use super::state::revision_to_index;
use crate::backend::{BackendFuture, BackendWatch};
use crate::error::{ClientError, EVENT_INDEX_CLEARED, EtcdError};
use crate::grpc::V3Stream;
use crate::response::WatchEvent;

/// Time for which a stream must stay open before the retry backoff is reset.
const BACKOFF_RESET_DELAY: Duration = Duration::from_secs(1);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(2);

/// The watch events that follow the previous batch, up to and including `revision`.
struct EventBatch {
    events: VecDeque<WatchEvent>,
    revision: i64,
}

type BatchSender = mpsc::Sender<Result<EventBatch, ClientError>>;
type BatchReceiver = mpsc::Receiver<Result<EventBatch, ClientError>>;

pub(super) struct V3BackendWatch {
    backend: V3Backend,
    key: String,
    recursive: bool,
    /// Revision up to which all events have been returned. One revision can have several events.
    reported: Option<i64>,
    batch: Option<EventBatch>,
    /// Background task that reads the stream. It is a separate task so that canceling `next_event` does not abort a
    /// request in progress.
    reader: Option<(BatchReceiver, AbortOnDropHandle<()>)>,
}

impl V3BackendWatch {
    pub(crate) fn new(backend: V3Backend, key: &str, recursive: bool, after: Option<u64>) -> Self {
        let reported = after.map(|after| after.try_into().unwrap_or(i64::MAX));
        Self { backend, key: key.into(), recursive, reported, batch: None, reader: None }
    }

    fn new_reader(&self) -> Result<WatchStreamReader, ClientError> {
        let (backend, path) = (self.backend.clone(), KeyPath::parse(&self.key)?);
        Ok(WatchStreamReader {
            backend,
            path,
            recursive: self.recursive,
            after: self.reported,
            cluster_id: None,
        })
    }

    fn spawn_reader(&mut self, reader: WatchStreamReader, stream: Option<V3Stream<WatchRequest>>) {
        let (sender, receiver) = mpsc::channel(1);
        self.reader = Some((receiver, AbortOnDropHandle::new(process::spawn(reader.run(stream, sender)))));
    }

    fn pop_event(&mut self) -> Option<WatchEvent> {
        let batch = self.batch.as_mut()?;
        let event = batch.events.pop_front();
        let next_revision =
            batch.events.front().and_then(|next| i64::try_from(next.node.modified_index).ok());
        self.reported = Some(next_revision.map_or(batch.revision, |next| next - 1));
        self.batch.take_if(|batch| batch.events.is_empty());
        event
    }
}

impl BackendWatch for V3BackendWatch {
    fn connect(&mut self) -> BackendFuture<'_, ()> {
        Box::pin(async {
            if self.reader.is_none() {
                let mut reader = self.new_reader()?;
                let stream = reader.open().await?;
                self.reported = reader.after;
                self.spawn_reader(reader, Some(stream));
            }
            Ok(())
        })
    }

    fn next_event(&mut self) -> BackendFuture<'_, WatchEvent> {
        Box::pin(async {
            loop {
                if let Some(event) = self.pop_event() {
                    return Ok(event);
                }
                let Some((batches, _)) = &mut self.reader else {
                    self.spawn_reader(self.new_reader()?, None);
                    continue;
                };
                let ended = || Err(history_cleared_error("the watch task has ended".into(), 0));
                match batches.recv().await.unwrap_or_else(ended) {
                    Ok(batch) => self.batch = Some(batch),
                    Err(error) => {
                        self.reader = None;
                        return Err(error);
                    }
                }
            }
        })
    }

    fn last_delivered_index(&self) -> Option<u64> {
        self.reported.map(revision_to_index)
    }
}

struct WatchStreamReader {
    backend: V3Backend,
    path: KeyPath,
    recursive: bool,
    /// Revision up to which all events have been received.
    after: Option<i64>,
    cluster_id: Option<u64>,
}

impl WatchStreamReader {
    async fn run(mut self, mut stream: Option<V3Stream<WatchRequest>>, batches: BatchSender) {
        let mut backoff = Backoff::with_max_delay(MAX_RETRY_DELAY);
        loop {
            let since = Instant::now();
            match self.forward_events(stream.take(), &batches).await {
                Err(error) if !error.is_unavailable() => return drop(batches.send(Err(error)).await),
                outcome => {
                    tracing::debug!(key = self.path.as_str(), ?outcome, "watch stream ended; reconnecting")
                }
            }
            if since.elapsed() >= BACKOFF_RESET_DELAY {
                backoff.reset();
            }
            backoff.wait().await;
        }
    }

    async fn forward_events(
        &mut self,
        stream: Option<V3Stream<WatchRequest>>,
        batches: &BatchSender,
    ) -> Result<(), ClientError> {
        let mut stream = match stream {
            Some(stream) => stream,
            None => self.open().await?,
        };
        let mut batch = EventBatch { events: VecDeque::new(), revision: self.after.unwrap_or_default() };
        while batches.send(Ok(batch)).await.is_ok() {
            let response = stream.next().await.map_err(|error| self.backend.read_error(error, &self.path))?;
            let Some(response) = response else { break };
            batch = self.translate_response(&response)?;
        }
        Ok(())
    }

    async fn open(&mut self) -> Result<V3Stream<WatchRequest>, ClientError> {
        let (key, range_end) = self.path.watch_range(self.recursive);
        let (client, failed) = (&self.backend.watches, |error| self.backend.read_error(error, &self.path));
        // Send a read before opening the watch. Unlike a watch, a read detects a replaced cluster and renews an expired
        // auth token.
        let read = client.call(RangeRequest { key: key.clone(), count_only: true, ..Default::default() });
        let header = read.await.map_err(failed)?.header.unwrap_or_default();
        let after = *self.after.get_or_insert(header.revision);
        if *self.cluster_id.get_or_insert(header.cluster_id) != header.cluster_id || header.revision < after {
            return Err(history_cleared_error("the store was replaced or restored".into(), header.revision));
        }
        // Start at `after` instead of `after + 1`. Some etcd versions accept a watch that starts exactly at the
        // compaction revision, but omit that revision's deletions.
        let start_revision = after.max(1);
        let create = WatchCreateRequest {
            key,
            range_end,
            start_revision,
            prev_kv: true,
            progress_notify: true,
            ..Default::default()
        };
        let request = WatchRequest { request_union: Some(WatchOperation::Create(create)) };
        let mut stream = client.open_stream(request).await.map_err(failed)?;
        let created = stream.next().await.map_err(failed)?;
        self.require_not_canceled(&created.unwrap_or_default())?;
        Ok(stream)
    }

    fn require_not_canceled(&self, response: &WatchResponse) -> Result<(), ClientError> {
        if response.compact_revision != 0 {
            let cause = format!("the history before revision {} is compacted", response.compact_revision);
            return Err(history_cleared_error(cause, response.compact_revision));
        }
        if !response.canceled {
            return Ok(());
        }
        // Treat this as temporary. If the cause is a missing permission, the read in the next `open` reports it.
        Err(self
            .backend
            .unavailable_error(&format!("the server canceled a watch: {}", response.cancel_reason)))
    }

    fn translate_response(&mut self, response: &WatchResponse) -> Result<EventBatch, ClientError> {
        self.require_not_canceled(response)?;
        let after = self.after.unwrap_or_default();
        let revision_of = |event: &Event| event.kv.as_ref().map_or(0, |entry| entry.mod_revision);
        let revisions = response.events.chunk_by(|a, b| revision_of(a) == revision_of(b));
        let events = revisions
            .filter(|events| events.iter().any(|event| revision_of(event) > after))
            .flat_map(|events| to_v2_events(&self.path, self.recursive, events))
            .collect();
        // Use the header's revision only for a progress notification, which guarantees that no older event follows.
        let progress =
            || response.header.as_ref().filter(|_| !response.created).map(|header| header.revision);
        let revision = response.events.last().map(revision_of).or_else(progress).unwrap_or(after).max(after);
        self.after = Some(revision);
        Ok(EventBatch { events, revision })
    }
}

fn history_cleared_error(cause: String, revision: i64) -> ClientError {
    let message = "The event in requested index is outdated and cleared".into();
    let refusal = EtcdError { code: EVENT_INDEX_CLEARED, message, cause, index: revision_to_index(revision) };
    ClientError::HistoryCleared { refusal }
}
