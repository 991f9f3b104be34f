//! Responses that are rendered while they are sent, and the limit on the memory they retain.

use std::mem;

use muster_keyspace::{Key, LazyJson, ListingRenderer};
use muster_raft::drop_in_background;

use crate::Store;
use crate::limits::{
    MAX_RETAINED_OLD_VALUE_BYTES, MAX_SMALL_RESPONSE_BYTES, RESPONSE_CHUNK_BYTES, ResourcePermit,
};

/// JSON body of a response.
#[derive(Debug)]
pub enum ResponseContent {
    /// A fully rendered body.
    Small(Vec<u8>),
    /// A body that is rendered while it is sent. Used if the body exceeds 64 KiB or if rendering it has to visit many
    /// keys.
    Large(Box<LargeResponse>),
}

/// A response that is rendered while it is sent. It keeps old values in memory even after they are overwritten, so the
/// sender must enforce a timeout and check [`Store::exceeds_memory_limit`].
#[derive(Debug)]
pub struct LargeResponse {
    key: Key,
    first_chunk: Vec<u8>,
    unsent_content: Option<UnsentContent>,
    /// Value of the keyspace's counter of overwritten bytes when this response was created. The counter's growth since
    /// then estimates how much old data the response keeps in memory.
    overwritten_bytes_at_start: u64,
    _permit: ResourcePermit,
}

#[derive(Debug)]
pub(crate) enum UnsentContent {
    /// The result of a read.
    Listing(ListingRenderer),
    /// The JSON response to a write, describing either the change or the error.
    Json(LazyJson),
}

impl LargeResponse {
    pub(crate) fn new(
        key: &Key,
        first: Vec<u8>,
        rest: UnsentContent,
        overwritten_at_start: u64,
        permit: ResourcePermit,
    ) -> Self {
        Self {
            key: key.clone(),
            first_chunk: first,
            unsent_content: Some(rest),
            overwritten_bytes_at_start: overwritten_at_start,
            _permit: permit,
        }
    }

    pub fn key(&self) -> &Key {
        &self.key
    }

    /// Renders the next chunk of the response, or returns `None` at the end. Call it when the socket is writable. A
    /// chunk can be empty if all keys visited for it are hidden from listings.
    pub fn next_chunk(&mut self) -> Option<Vec<u8>> {
        if !self.first_chunk.is_empty() {
            return Some(mem::take(&mut self.first_chunk));
        }
        match self.unsent_content.as_mut()? {
            UnsentContent::Listing(rest) => {
                (!rest.is_finished()).then(|| rest.next_chunk(RESPONSE_CHUNK_BYTES))
            }
            UnsentContent::Json(rest) => (!rest.is_empty()).then(|| rest.next_chunk(RESPONSE_CHUNK_BYTES)),
        }
    }
}

impl Drop for LargeResponse {
    fn drop(&mut self) {
        // Drop in the background, because the response may hold the last reference to many deleted keys.
        drop_in_background(self.unsent_content.take());
    }
}

impl Store {
    /// Prepares the response body for a write to `key`. A large body must reserve memory first. Returns `None` if that
    /// reservation times out.
    pub async fn response_content(&self, key: &Key, json: LazyJson) -> Option<ResponseContent> {
        if json.len() <= MAX_SMALL_RESPONSE_BYTES {
            return Some(ResponseContent::Small(json.into_bytes()));
        }
        // Start tracking overwritten data now, because waiting for a permit can take long. Lower the starting count by
        // the response size, so that the response's own values count toward the memory limit.
        let overwritten_at_start = {
            let replica = self.node.state().read();
            replica.keyspace.track_listing_snapshot(replica.keyspace.index());
            replica.keyspace.overwritten_bytes().saturating_sub(json.len() as u64)
        };
        let permit = match self.limits.try_reserve_response_memory() {
            Some(permit) => permit,
            None => self.limits.reserve_response_memory().await?,
        };
        Some(ResponseContent::Large(Box::new(LargeResponse::new(
            key,
            Vec::new(),
            UnsentContent::Json(json),
            overwritten_at_start,
            permit,
        ))))
    }

    /// Returns whether `response` must be aborted because it may be keeping too much overwritten data in memory.
    pub fn exceeds_memory_limit(&self, response: &LargeResponse) -> bool {
        exceeds_retained_memory_limit(
            self.node.state().read().keyspace.overwritten_bytes(),
            response.overwritten_bytes_at_start,
        )
    }
}

/// Returns whether a response keeps too much old data in memory. The arguments are the keyspace's count of overwritten
/// bytes, now and at the start of the response. The result is `true` in two cases:
///
/// - The count has grown by more than [`MAX_RETAINED_OLD_VALUE_BYTES`].
/// - The count has decreased. This means that a Raft snapshot has replaced the keyspace, and the response still holds
///   the entire old keyspace.
fn exceeds_retained_memory_limit(overwritten: u64, overwritten_at_start: u64) -> bool {
    overwritten
        .checked_sub(overwritten_at_start)
        .is_none_or(|retained| retained > MAX_RETAINED_OLD_VALUE_BYTES)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retained_bytes_are_limited() {
        assert!(!exceeds_retained_memory_limit(10, 10));
        assert!(!exceeds_retained_memory_limit(MAX_RETAINED_OLD_VALUE_BYTES, 0));
        assert!(exceeds_retained_memory_limit(MAX_RETAINED_OLD_VALUE_BYTES + 1, 0));
        assert!(exceeds_retained_memory_limit(9, 10), "all was replaced");
    }
}
