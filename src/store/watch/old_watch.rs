//! Serves watches whose start index is older than the in-memory event history. Such a watch reads the on-disk journal
//! until it has caught up with that history.

use super::hub::{Subscription, WatchMode, WatchRequest};
use crate::{Store, StoreError, history_and_index};

fn max_replay_events(mode: WatchMode) -> usize {
    if mode == WatchMode::One { 1 } else { usize::MAX }
}

impl Store {
    /// Starts a watch from the journal. Call it after [`Self::watch`] has failed with `refusal` because the in-memory
    /// history no longer has the requested events.
    ///
    /// # Errors
    /// Returns `refusal` if the journal cannot reproduce the events either.
    pub async fn watch_from_journal(
        &self,
        request: WatchRequest,
        refusal: StoreError,
    ) -> Result<Subscription, StoreError> {
        let raised_index = self.node.state().read().keyspace.raised_index();
        let start_index = request.start_index.filter(|index| *index > raised_index);
        let Some((journal, start_index)) = self.feed.journal.as_ref().zip(start_index) else {
            return Err(refusal);
        };
        let replay = journal.replay_watch(
            &request.path,
            request.recursive,
            start_index,
            max_replay_events(request.mode),
        );
        let replay = replay.await.ok_or(refusal)?;
        let request = WatchRequest { start_index: Some(replay.next_index), ..request };
        let (state, hub) = (self.node.state(), &self.feed.hub);
        hub.subscribe_after_replay(request, &replay.events, || state.read(), history_and_index)
            .map_err(|error| self.map_subscribe_error(error))
    }

    /// Queues the next journal events for a watch that started in the journal. Returns false if the watch cannot
    /// continue.
    pub async fn advance_watch_from_journal(&self, subscription: &mut Subscription) -> bool {
        let Some((journal, (recursive, next_index))) =
            self.feed.journal.as_ref().zip(subscription.journal_cursor())
        else {
            return false;
        };
        let path = subscription.path().to_vec();
        let Some(replay) = journal.replay_watch(&path, recursive, next_index, usize::MAX).await else {
            return false;
        };
        subscription.queue_replay(&replay.events, replay.next_index);
        !replay.events.is_empty() || self.advance_watch(subscription).is_ok()
    }
}
