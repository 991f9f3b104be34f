//! Key reads. A read takes a snapshot under the state lock and renders it after releasing the lock.

use muster_keyspace::{CommandError, Key, ListingRenderer, OperationCount};
use muster_raft::drop_in_background;

use super::large_response::{LargeResponse, ResponseContent, UnsentContent};
use crate::limits::MAX_SMALL_RESPONSE_BYTES;
use crate::{Consistency, Store, StoreError};

#[derive(Debug)]
pub struct GetResponse {
    pub body: ResponseContent,
    /// Store index at the time of the read.
    pub index: u64,
    /// Index of the last log entry applied on this node.
    pub raft_index: u64,
    pub raft_term: u64,
}

struct ListingSnapshot {
    listing: ListingRenderer,
    index: u64,
    raft_index: u64,
    /// Value of the keyspace's counter of overwritten bytes when this snapshot was taken. The counter's growth since
    /// then estimates how much old data the snapshot keeps in memory.
    overwritten_bytes_at_start: u64,
}

impl Store {
    /// Reads a key's value, or a directory with its children (all descendants if `recursive`). For `contains`, see
    /// [`ListingRenderer::containing`].
    ///
    /// # Errors
    /// `Refused` if the key does not exist, `TimedOut` if `consistency` cannot be met, or `Busy` if too many large
    /// responses are in flight.
    pub async fn get(
        &self,
        key: &Key,
        recursive: bool,
        contains: &[Vec<u8>],
        consistency: Consistency,
    ) -> Result<GetResponse, StoreError> {
        self.wait_for_consistency(consistency).await?;
        let mut permit = None;
        loop {
            let snapshot = self.snapshot_listing(key, recursive);
            let (raft_term, _) = self.node.term_and_last_index();
            let result = snapshot.map(|mut snapshot| {
                snapshot.listing = snapshot.listing.containing(contains);
                (snapshot.listing.next_chunk(MAX_SMALL_RESPONSE_BYTES), snapshot)
            });
            let is_large = result.as_ref().is_ok_and(|(_, snapshot)| !snapshot.listing.is_finished());
            if is_large && permit.is_none() {
                permit = self.limits.try_reserve_response_memory();
            }
            if is_large && permit.is_none() {
                // Release the keyspace snapshot before waiting for a permit. Otherwise many waiting reads would each
                // keep old data in memory.
                drop_in_background(result.map(|(_, snapshot)| snapshot.listing));
                permit = Some(self.limits.reserve_response_memory().await.ok_or(StoreError::Busy)?);
                continue;
            }
            self.count_get(recursive, result.is_ok());
            let (
                first,
                ListingSnapshot { listing, index, raft_index, overwritten_bytes_at_start: overwritten },
            ) = result?;
            let body = match permit.filter(|_| is_large) {
                None => ResponseContent::Small(first),
                Some(permit) => {
                    self.node.state().read().keyspace.track_listing_snapshot(index);
                    let rest = UnsentContent::Listing(listing);
                    ResponseContent::Large(Box::new(LargeResponse::new(
                        key,
                        first,
                        rest,
                        overwritten,
                        permit,
                    )))
                }
            };
            return Ok(GetResponse { body, index, raft_index, raft_term });
        }
    }

    fn snapshot_listing(&self, key: &Key, recursive: bool) -> Result<ListingSnapshot, CommandError> {
        let clock = self.node.read_clock();
        let replica = self.node.state().read();
        let listing = replica.keyspace.start_listing(key, recursive, clock)?;
        let raft_index = replica.applied.map_or(0, |id| id.index);
        let (index, overwritten) = (replica.keyspace.index(), replica.keyspace.overwritten_bytes());
        Ok(ListingSnapshot { listing, index, raft_index, overwritten_bytes_at_start: overwritten })
    }

    fn count_get(&self, recursive: bool, succeeded: bool) {
        self.count_gets(OperationCount { success: u64::from(succeeded), fail: u64::from(!succeeded) });
        let metrics = &self.feed.metrics;
        let kind = if recursive { &metrics.recursive_gets } else { &metrics.gets };
        kind.count(succeeded);
    }
}
