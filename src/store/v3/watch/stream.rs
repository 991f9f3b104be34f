//! Serves the watches of one `Watch` call.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::FutureExt;
use tokio::time::Instant;

use muster_keyspace::v3::auth::RangeAccess;
use muster_keyspace::v3::{KeyRange, LargeRevision};
use muster_proto::{
    Bytes, Event, EventType, ResponseHeader, V3Error, WatchCreateRequest, WatchOperation, WatchRequest,
    WatchResponse,
};

use super::hub::Subscription;
use super::index::{EventsByKey, WatchedRange};
use super::replay::{EVENT_PAGE_BYTES, EventBatch, ReplayCursor, event_bytes, event_revision};
use super::watcher::{Watcher, write_events};
use crate::limits::MAX_SMALL_RESPONSE_BYTES;
use crate::v3::call::V3Call;
use crate::v3::caller::AuthChangeWatcher;
use crate::v3::reply::ResponseSender;
use crate::v3::requests::RequestStream;
use crate::v3::writer::MessageWriter;

/// Watch id of a response that belongs to no single watch.
const NO_WATCH_ID: i64 = -1;

/// Maximum number of waiting requests that are handled before their responses are flushed together.
const MAX_REQUESTS_PER_FLUSH: usize = 64;

struct WatchStream<'a> {
    call: &'a V3Call,
    writer: MessageWriter<'a>,
    subscription: Subscription,
    watchers: BTreeMap<i64, Watcher>,
    /// Next watch id to try if a client creates a watch without choosing an id.
    next_id: i64,
    /// Time of the next round of progress notifications; `None` if no watch wants them.
    progress_due: Option<Instant>,
    auth: AuthChangeWatcher,
}

/// Serves `Watch`. The watches continue after the client has finished sending.
pub(crate) async fn serve(
    call: &V3Call,
    mut requests: RequestStream<WatchRequest>,
    out: &ResponseSender<WatchResponse>,
) -> Result<(), V3Error> {
    let mut stream = WatchStream {
        call,
        writer: MessageWriter::for_stream(&out.pieces, out.encoding, &call.store.v3.pools.stream_chunks),
        subscription: Subscription::new(&call.store),
        watchers: BTreeMap::new(),
        next_id: 0,
        progress_due: None,
        auth: AuthChangeWatcher::subscribe(&call.store),
    };
    let mut is_receiving = true;
    loop {
        let progress_due = stream.progress_due;
        let progress = async {
            Box::pin(tokio::time::sleep_until(progress_due?)).await;
            Some(())
        };
        // The handlers are boxed, so that an idle stream holds little memory.
        tokio::select! {
            () = stream.auth.changed() => Box::pin(stream.cancel_unauthorized_watches()).await?,
            () = stream.subscription.changed() => drop(Box::pin(stream.send_queued()).await?),
            Some(()) = progress => Box::pin(stream.notify_progress()).await?,
            request = requests.next(call), if is_receiving => match request? {
                Some(request) => Box::pin(stream.handle_ready_requests(request, &mut requests)).await?,
                None => is_receiving = false,
            },
        }
        stream.writer.flush().await?;
    }
}

impl WatchStream<'_> {
    /// Fails unless the caller may read `range`.
    fn check_access(&self, range: &WatchedRange) -> Result<(), V3Error> {
        self.call
            .check_rights(|rights| rights.check_range(RangeAccess::Read, &range.start, &range.end))
            .map(drop)
    }

    /// Cancels the watches whose ranges the caller may no longer read.
    async fn cancel_unauthorized_watches(&mut self) -> Result<(), V3Error> {
        let denied = |id: &i64| Some((*id, self.check_access(self.subscription.range(*id)?).err()?));
        for (id, error) in self.watchers.keys().filter_map(denied).collect::<Vec<_>>() {
            let (header, cancel_reason) = (self.call.current_header(), cancel_reason(&error));
            self.cancel(id, WatchResponse { header, cancel_reason, ..Default::default() }).await?;
        }
        Ok(())
    }

    /// Handles the request `first`, then the requests in `rest` that have already arrived. Does not wait for more.
    async fn handle_ready_requests(
        &mut self,
        first: WatchRequest,
        rest: &mut RequestStream<WatchRequest>,
    ) -> Result<(), V3Error> {
        self.handle(first).await?;
        for _ in 1..MAX_REQUESTS_PER_FLUSH {
            let Some(request) = rest.next(self.call).now_or_never().transpose()?.flatten() else { break };
            self.handle(request).await?;
        }
        Ok(())
    }

    async fn handle(&mut self, request: WatchRequest) -> Result<(), V3Error> {
        tokio::task::coop::consume_budget().await;
        match request.request_union {
            Some(WatchOperation::Create(create)) => self.create(create).await,
            Some(WatchOperation::Cancel(cancel)) => {
                let response = WatchResponse { header: self.call.current_header(), ..Default::default() };
                self.cancel(cancel.watch_id, response).await
            }
            Some(WatchOperation::Progress(_)) => self.answer_progress_request().await,
            None => Ok(()),
        }
    }

    async fn answer_progress_request(&mut self) -> Result<(), V3Error> {
        self.subscription.catch_up();
        let revision = self.send_queued().await?;
        let header = self.call.header(revision);
        for watch_id in progress_recipients(&self.watchers, revision) {
            let response = WatchResponse { header: header.clone(), watch_id, ..Default::default() };
            self.writer.write_message(&response).await?;
        }
        Ok(())
    }

    /// Creates a watch and sends it the past events that it asks for.
    async fn create(&mut self, request: WatchCreateRequest) -> Result<(), V3Error> {
        // No key is empty, so the lowest possible key stands in for an empty one.
        let start = if request.key.is_empty() { Bytes::from_static(b"\0") } else { request.key.clone() };
        let range = WatchedRange { start, end: request.range_end.clone() };
        if self.check_access(&range).is_err() {
            Box::pin(self.call.store.catch_up_before_denial()).await;
        }
        let header = self.call.current_header();
        let now = header.as_ref().map_or(0, |header| header.revision);
        let created = WatchResponse { header, created: true, ..Default::default() };
        let (watch_id, queued_after) = match self.subscribe(request.watch_id, &range) {
            Ok(subscribed) => subscribed,
            Err(cancel_reason) => {
                let refusal =
                    WatchResponse { watch_id: NO_WATCH_ID, canceled: true, cancel_reason, ..created };
                return self.writer.write_message(&refusal).await;
            }
        };
        let first = if request.start_revision == 0 { now + 1 } else { request.start_revision };
        self.watchers.insert(watch_id, Watcher::new(&request, first));
        if request.progress_notify {
            self.progress_due.get_or_insert(next_progress_time(self.call));
        }
        self.writer.write_message(&WatchResponse { watch_id, ..created }).await?;
        self.send_history(ReplayCursor { next: first, last: queued_after }, Some(watch_id)).await?;
        if let Some(watcher) = self.watchers.get_mut(&watch_id) {
            // The shared queue may hold earlier events for other watches; this watch must skip them.
            watcher.next_revision = watcher.next_revision.max(queued_after + 1);
        }
        Ok(())
    }

    /// Registers a new watch with the hub. Returns the watch's id and the last revision that the hub has already
    /// distributed. `Err` holds the cancel reason for the client.
    fn subscribe(&mut self, requested_id: i64, range: &WatchedRange) -> Result<(i64, i64), String> {
        self.check_access(range).map_err(|error| cancel_reason(&error))?;
        if range.is_empty() {
            return Err("mvcc: watcher range is empty".into());
        }
        if requested_id != 0 && self.watchers.contains_key(&requested_id) {
            return Err("mvcc: duplicate watch ID provided on the WatchStream".into());
        }
        let mut id = requested_id;
        if requested_id == 0 {
            id = (self.next_id..).find(|id| !self.watchers.contains_key(id)).unwrap_or_default();
            self.next_id = id + 1;
        }
        Ok((id, self.subscription.add(id, range.clone()).map_err(|error| error.to_string())?))
    }

    /// Ends a watch, if it exists, with `response` as its last message.
    async fn cancel(&mut self, watch_id: i64, response: WatchResponse) -> Result<(), V3Error> {
        if self.watchers.remove(&watch_id).is_none() {
            return Ok(());
        }
        self.subscription.remove(watch_id);
        self.writer.write_message(&WatchResponse { watch_id, canceled: true, ..response }).await
    }

    /// Sends the queued events. Returns the revision up to which all watches have now received their events.
    async fn send_queued(&mut self) -> Result<i64, V3Error> {
        let queued = self.subscription.take();
        if let Some(next) = queued.missed_from {
            Box::pin(self.send_history(ReplayCursor { next, last: queued.revision }, None)).await?;
        }
        let call = self.call;
        let sending = async {
            for batch in &queued.batches {
                let mut rest = &batch.events[..];
                while let Some(events) =
                    rest.split_off(..next_batch_event_count(rest)).filter(|events| !events.is_empty())
                {
                    self.send_events(events, None, None).await?;
                }
                self.send_large(batch.large.as_ref(), None).await?;
            }
            Ok(())
        };
        limit_pinned_events(call, &queued.batches, sending).await?;
        Ok(queued.revision)
    }

    /// Sends events from the history to all watches, or to a single watch if `only` is set. Cancels any watch that
    /// needs a compacted revision.
    async fn send_history(&mut self, mut replay: ReplayCursor, only: Option<i64>) -> Result<(), V3Error> {
        let range = only.map_or_else(
            || self.subscription.index().covering_range(),
            |id| self.subscription.range(id).cloned(),
        );
        let Some(range) = &range else { return Ok(()) };
        let range = KeyRange::new(&range.start, &range.end);
        while !replay.is_finished() && only.is_none_or(|id| self.watchers.contains_key(&id)) {
            match replay.next_page(self.call.view(), range) {
                Ok(batch) => {
                    let call = self.call;
                    let revision = batch.large.as_ref().map_or(replay.next, |large| large.revision) - 1;
                    let sending = async {
                        self.send_events(&batch.events, only, Some(revision)).await?;
                        self.send_large(batch.large.as_ref(), only).await
                    };
                    limit_pinned_events(call, std::slice::from_ref(&batch), sending).await?;
                }
                Err(compacted) => {
                    replay.next = compacted.compact_revision;
                    self.cancel_compacted_watches(compacted.compact_revision, only).await?;
                }
            }
            tokio::task::yield_now().await;
        }
        Ok(())
    }

    async fn cancel_compacted_watches(
        &mut self,
        compact_revision: i64,
        only: Option<i64>,
    ) -> Result<(), V3Error> {
        let candidates = self.watchers.range(only.map_or(i64::MIN..=i64::MAX, |id| id..=id));
        let behind = candidates.filter(|(_, watcher)| watcher.next_revision < compact_revision);
        for id in behind.map(|(id, _)| *id).collect::<Vec<_>>() {
            let response =
                WatchResponse { header: self.call.header(0), compact_revision, ..Default::default() };
            self.cancel(id, response).await?;
        }
        Ok(())
    }

    /// Sends each watch the `events` that match it. `events` must not contain only part of a revision.
    ///
    /// The response header reports `revision`, or the revision of the response's last event if `revision` is `None`.
    /// Clients resume from the reported revision, so reporting a later one would make them skip events.
    async fn send_events(
        &mut self,
        events: &[Arc<Event>],
        only: Option<i64>,
        revision: Option<i64>,
    ) -> Result<(), V3Error> {
        if self.auth.changed_since_last_check(&self.call.store) {
            Box::pin(self.cancel_unauthorized_watches()).await?;
        }
        let mut matches: Vec<(&WatchedRange, i64)> = Vec::new();
        match only {
            Some(id) => matches.extend(self.subscription.range(id).map(|range| (range, id))),
            None => {
                for (range, ids) in self.subscription.index().matches(&EventsByKey::new(events, |_| true)) {
                    matches.extend(ids.iter().map(|id| (range, *id)));
                }
            }
        }
        let [puts, deletes] = [EventType::Put, EventType::Delete]
            .map(|kind| EventsByKey::new(events, |event| event.kind() == kind));
        let header = self.call.header(0).unwrap_or_default();
        for (range, watch_id) in matches {
            tokio::task::coop::consume_budget().await;
            let Some(watcher) = self.watchers.get_mut(&watch_id) else { continue };
            if events.last().is_none_or(|last| event_revision(last) < watcher.next_revision) {
                continue;
            }
            let mut wanted: Vec<&Event> = watcher
                .filter(range, &puts, &deletes)
                .into_iter()
                .map(|position| &*events[position])
                .collect();
            wanted.retain(|event| event_revision(event) >= watcher.next_revision);
            let Some(last) = wanted.last().map(|event| event_revision(event)) else { continue };
            (watcher.next_revision, watcher.has_new_events) = (last + 1, true);
            let header = Some(ResponseHeader { revision: revision.unwrap_or(last), ..header.clone() });
            let response = WatchResponse { header, watch_id, ..Default::default() };
            let messages = || (0..wanted.len()).map(|index| watcher.to_message(wanted[index]));
            write_events(&mut self.writer, response, messages, watcher.fragment_bytes(self.call)).await?;
            self.call.metrics().events.inc_by(wanted.len() as u64);
        }
        Ok(())
    }

    /// Sends each watch, or `only` one, its events of a large revision. A client that stops reading meanwhile is
    /// disconnected, to free the deleted keys.
    async fn send_large(&mut self, large: Option<&LargeRevision>, only: Option<i64>) -> Result<(), V3Error> {
        let Some(large) = large else { return Ok(()) };
        if self.auth.changed_since_last_check(&self.call.store) {
            Box::pin(self.cancel_unauthorized_watches()).await?;
        }
        self.writer.set_stall_timeout_enabled(true);
        for watch_id in only.map_or_else(|| self.subscription.index().candidates_for(large), |id| [id].into())
        {
            tokio::task::yield_now().await;
            let watcher =
                self.watchers.get_mut(&watch_id).filter(|watcher| watcher.next_revision <= large.revision);
            let Some((watcher, range)) = watcher.zip(self.subscription.range(watch_id)) else { continue };
            let response =
                WatchResponse { header: self.call.header(large.revision), watch_id, ..Default::default() };
            let messages = || watcher.large_messages(large, range);
            let writing =
                write_events(&mut self.writer, response, messages, watcher.fragment_bytes(self.call));
            let count = Box::pin(writing).await?;
            if count > 0 {
                (watcher.next_revision, watcher.has_new_events) = (large.revision + 1, true);
                self.call.metrics().events.inc_by(count as u64);
            }
        }
        self.writer.set_stall_timeout_enabled(false);
        Ok(())
    }

    /// Sends a progress notification to each watch that requested them and has had no recent events.
    async fn notify_progress(&mut self) -> Result<(), V3Error> {
        let revision = self.send_queued().await?;
        let header = self.call.header(revision);
        self.progress_due = None;
        for (&watch_id, watcher) in self.watchers.iter_mut().filter(|(_, watcher)| watcher.wants_progress) {
            self.progress_due.get_or_insert_with(|| next_progress_time(self.call));
            if !std::mem::take(&mut watcher.has_new_events) && watcher.next_revision <= revision + 1 {
                let response = WatchResponse { header: header.clone(), watch_id, ..Default::default() };
                self.writer.write_message(&response).await?;
            }
        }
        Ok(())
    }
}

/// Runs `sending`, which holds `batches`, within the node's limit on pinned data.
async fn limit_pinned_events(
    call: &V3Call,
    batches: &[EventBatch],
    sending: impl Future<Output = Result<(), V3Error>>,
) -> Result<(), V3Error> {
    let (bytes, sending) = (batches.iter().map(EventBatch::bytes).sum::<usize>(), Box::pin(sending));
    if bytes <= MAX_SMALL_RESPONSE_BYTES {
        return sending.await;
    }
    Box::pin(call.limit_pinned_bytes(bytes as u64, sending)).await
}

/// Returns the ids of the watches that may get a progress notification for `revision`. If all may, returns just
/// [`NO_WATCH_ID`].
///
/// Omits watches that start after `revision`, such as a watch that has resumed on a lagging member. The notification
/// would make their client resume from too early a revision and receive events twice.
fn progress_recipients(watchers: &BTreeMap<i64, Watcher>, revision: i64) -> Vec<i64> {
    let reached = watchers.iter().filter(|(_, watcher)| watcher.next_revision <= revision + 1);
    let ids: Vec<i64> = reached.map(|(id, _)| *id).collect();
    if ids.len() == watchers.len() { vec![NO_WATCH_ID] } else { ids }
}

fn next_progress_time(call: &V3Call) -> Instant {
    Instant::now() + call.store.v3_settings().watch_progress_interval
}

/// Returns how many of the leading `events` go into one response. Adds whole revisions until their size reaches
/// [`EVENT_PAGE_BYTES`].
fn next_batch_event_count(events: &[Arc<Event>]) -> usize {
    let (mut length, mut bytes) = (0, 0);
    for revision in events.chunk_by(|a, b| event_revision(a) == event_revision(b)) {
        if bytes >= EVENT_PAGE_BYTES {
            break;
        }
        length += revision.len();
        bytes += revision.iter().map(|event| event_bytes(event)).sum::<usize>();
    }
    length
}

/// Formats `error` as Go prints a gRPC error, which is the text that etcd's clients look for.
fn cancel_reason(error: &V3Error) -> String {
    format!("rpc error: code = {:?} desc = {error}", error.code())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_is_not_reported_to_a_watch_that_starts_later() {
        let watcher = |next_revision: i64| Watcher::new(&WatchCreateRequest::default(), next_revision);
        let watchers = BTreeMap::from([(0, watcher(5)), (1, watcher(9))]);
        assert_eq!(progress_recipients(&watchers, 8), [NO_WATCH_ID]);
        assert_eq!(progress_recipients(&watchers, 7), [0]);
        assert!(progress_recipients(&watchers, 3).is_empty());
        assert_eq!(progress_recipients(&BTreeMap::new(), 3), [NO_WATCH_ID]);
    }
}
