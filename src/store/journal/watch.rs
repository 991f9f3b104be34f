//! Reads events from the journal for a watch whose start index is older than the in-memory event history.

use std::io;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::{Duration, Instant};

use muster_keyspace::KeyspaceEvent;
use muster_model::journal::{JournalPosition, JournalQuery};

use super::Journal;
use super::entry::{StoredEntryBody, is_token_key};
use super::read::{SearchTarget, matches_watch, search, with_previous_value};
use super::view::JournalView;
use crate::watch::event_queue::MAX_QUEUED_EVENTS;

/// A batch of watch events that is read from the journal ends once its values total this many bytes.
const TARGET_EVENT_BATCH_BYTES: usize = 64 << 10;

/// Time limit for searching the journal for a watch's next event. After it, the watch fails with "history cleared".
const REPLAY_TIMEOUT: Duration = Duration::from_secs(5);

/// A batch of consecutive events that were read from the journal for one watch.
#[derive(Debug, Default)]
pub(crate) struct WatchReplay {
    pub events: Vec<Arc<KeyspaceEvent>>,
    /// Store index from which the watch continues.
    pub next_index: u64,
}

impl Journal {
    /// Returns the next batch of events for a watch on `path`, from `start_index` on. The batch is empty if the journal
    /// has no further match. Returns `None` if the journal cannot reproduce the events exactly, for example after a
    /// gap.
    pub(crate) async fn replay_watch(
        &self,
        path: &[u8],
        recursive: bool,
        mut start_index: u64,
        max_events: usize,
    ) -> Option<WatchReplay> {
        let started = Instant::now();
        while started.elapsed() < REPLAY_TIMEOUT && !is_token_key(path) {
            let (view, path) = (self.current_view().await.ok()?, path.to_vec());
            let head = view.head.index;
            let read =
                move |view: &JournalView| read_watch_events(view, &path, recursive, start_index, max_events);
            let replay = self.spawn_blocking_read(view, read).await.ok()??;
            if !replay.events.is_empty() || replay.next_index > head {
                return Some(replay);
            }
            start_index = replay.next_index;
        }
        None
    }
}

fn read_watch_events(
    view: &JournalView,
    path: &[u8],
    recursive: bool,
    start_index: u64,
    max_events: usize,
) -> io::Result<Option<WatchReplay>> {
    if start_index <= view.complete_after
        || view.parts.first().is_none_or(|part| start_index <= part.begins_after)
    {
        return Ok(None);
    }
    let after = Some(JournalPosition { index: start_index - 1, term: u64::MAX });
    let bounds = JournalQuery { after, ..JournalQuery::for_key("", recursive) };
    let (mut events, mut bytes, mut withheld_index) = (Vec::new(), 0, None);
    let end = search(view, &SearchTarget::Key(path), &bounds, |part, entry| {
        if let StoredEntryBody::Change(change) = &entry.body
            && matches_watch(change, path, recursive)
        {
            match with_previous_value(part, change, |change| change.to_event(entry.position.index))? {
                Some(event) => {
                    bytes += event.value_bytes();
                    events.push(Arc::new(event));
                }
                None => withheld_index = Some(entry.position.index),
            }
        }
        let is_full = events.len() >= max_events.min(MAX_QUEUED_EVENTS) || bytes >= TARGET_EVENT_BATCH_BYTES;
        Ok(if is_full || withheld_index.is_some() {
            ControlFlow::Break(())
        } else {
            ControlFlow::Continue(())
        })
    })?;
    let next_index = withheld_index.unwrap_or(end.unwrap_or(view.head).index + 1);
    Ok((withheld_index.is_none() || !events.is_empty()).then_some(WatchReplay { events, next_index }))
}
