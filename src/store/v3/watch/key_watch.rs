//! A single watch for handlers that wait for keys to change, such as locks and elections.

use muster_keyspace::v3::KeyRange;
use muster_proto::{Bytes, Event, V3Error};

use super::hub::Subscription;
use super::index::WatchedRange;
use super::replay::{ReplayCursor, event_revision};
use crate::v3::call::V3Call;

pub(crate) struct KeyWatch<'a> {
    call: &'a V3Call,
    subscription: Subscription,
    range: WatchedRange,
    start_revision: i64,
    replay: ReplayCursor,
}

impl<'a> KeyWatch<'a> {
    /// Watches `key`, or the range up to `range_end`, from `start_revision` on. It checks no permissions.
    pub(crate) fn new(
        call: &'a V3Call,
        key: Bytes,
        range_end: Bytes,
        start_revision: i64,
    ) -> Result<Self, V3Error> {
        let (mut subscription, range) =
            (Subscription::new(&call.store), WatchedRange { start: key, end: range_end });
        let last = subscription.add(0, range.clone())?;
        Ok(Self {
            call,
            subscription,
            range,
            start_revision,
            replay: ReplayCursor { next: start_revision, last },
        })
    }

    /// Waits for the next events. Cancel-safe.
    ///
    /// # Errors
    /// `Compacted` if events were lost or are too many to hold. Read the keys again and start a new watch.
    pub(crate) async fn next(&mut self) -> Result<Vec<Event>, V3Error> {
        loop {
            let batches = if self.replay.is_finished() {
                self.subscription.changed().await;
                let queued = self.subscription.take();
                if let Some(missed_from) = queued.missed_from {
                    self.replay =
                        ReplayCursor { next: missed_from.max(self.start_revision), last: queued.revision };
                }
                queued.batches
            } else {
                tokio::task::yield_now().await;
                let range = KeyRange::new(&self.range.start, &self.range.end);
                vec![self.replay.next_page(self.call.view(), range).map_err(|_| V3Error::Compacted)?]
            };
            if batches.iter().any(|batch| batch.large.is_some()) {
                return Err(V3Error::Compacted);
            }
            let queued = batches.iter().flat_map(|batch| &batch.events);
            let wanted = queued.filter(|event| event_revision(event) >= self.start_revision);
            let events: Vec<_> = wanted.map(|event| Event::clone(event)).collect();
            if !events.is_empty() {
                return Ok(events);
            }
        }
    }
}
