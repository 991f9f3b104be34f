//! Responses that are rendered while they are sent, and the limit on the memory they retain.

use std::mem;

use super::Store;
use super::limits::{MAX_RETAINED_BYTES, RESPONSE_CHUNK_BYTES, ResourcePermit, SMALL_RESPONSE_BYTES};
use crate::keyspace::{Key, LazyJson, ListingRenderer};
use crate::raft::drop_in_background;

/// JSON body of a response.
#[derive(Debug)]
pub enum ResponseContent {
    /// A fully rendered body.
    Small(Vec<u8>),
    /// A body that exceeds 64 KiB or requires visiting many nodes.
    Large(Box<LargeResponse>),
}

/// A response that is rendered while it is sent. It keeps old values in memory even after they are overwritten, so the
/// sender must enforce a timeout and check [`Store::exceeds_retained_bytes`].
#[derive(Debug)]
pub struct LargeResponse {
    key: Key,
    first_chunk: Vec<u8>,
    rest: Option<UnsentContent>,
    /// Value of the keyspace's overwritten-bytes counter when the response was created. The counter's later growth shows
    /// how much old data the response may keep in memory.
    overwritten_at_start: u64,
    _permit: ResourcePermit,
}

#[derive(Debug)]
pub(super) enum UnsentContent {
    /// The result of a read.
    Listing(ListingRenderer),
    /// The event or error of a write.
    Json(LazyJson),
}

impl LargeResponse {
    pub(super) fn new(
        key: &Key,
        first: Vec<u8>,
        rest: UnsentContent,
        overwritten_at_start: u64,
        permit: ResourcePermit,
    ) -> Self {
        Self { key: key.clone(), first_chunk: first, rest: Some(rest), overwritten_at_start, _permit: permit }
    }

    pub fn key(&self) -> &Key {
        &self.key
    }

    /// Renders the next chunk; call it when the socket is writable. A run of hidden nodes can yield an empty chunk.
    /// Returns `None` at the end.
    pub fn next_chunk(&mut self) -> Option<Vec<u8>> {
        if !self.first_chunk.is_empty() {
            return Some(mem::take(&mut self.first_chunk));
        }
        match self.rest.as_mut()? {
            UnsentContent::Listing(rest) => {
                (!rest.is_finished()).then(|| rest.next_chunk(RESPONSE_CHUNK_BYTES))
            }
            UnsentContent::Json(rest) => (!rest.is_empty()).then(|| rest.next_chunk(RESPONSE_CHUNK_BYTES)),
        }
    }
}

impl Drop for LargeResponse {
    fn drop(&mut self) {
        // Drop in the background, because this may be the last reference to many removed nodes.
        drop_in_background(self.rest.take());
    }
}

impl Store {
    /// Prepares the response body for a write to `key`. Returns `None` if it is large and no permit becomes free in
    /// time.
    pub async fn response_content(&self, key: &Key, json: LazyJson) -> Option<ResponseContent> {
        if json.len() <= SMALL_RESPONSE_BYTES {
            return Some(ResponseContent::Small(json.into_bytes()));
        }
        // Start tracking the old data that this response keeps in memory before waiting for a permit. Subtracting the
        // response size makes its own values count toward the limit.
        let overwritten_at_start = {
            let replica = self.node.state().read();
            replica.keyspace.track_listing(replica.keyspace.index());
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
    pub fn exceeds_retained_bytes(&self, response: &LargeResponse) -> bool {
        exceeds_limit(self.node.state().read().keyspace.overwritten_bytes(), response.overwritten_at_start)
    }
}

/// Whether the count of overwritten bytes has grown by more than [`MAX_RETAINED_BYTES`]. Also true if the count has
/// dropped: then a Raft snapshot has replaced the keyspace, and the response keeps the whole old keyspace in memory.
fn exceeds_limit(overwritten: u64, overwritten_at_start: u64) -> bool {
    overwritten.checked_sub(overwritten_at_start).is_none_or(|retained| retained > MAX_RETAINED_BYTES)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retained_bytes_are_limited() {
        assert!(!exceeds_limit(10, 10));
        assert!(!exceeds_limit(MAX_RETAINED_BYTES, 0));
        assert!(exceeds_limit(MAX_RETAINED_BYTES + 1, 0));
        assert!(exceeds_limit(9, 10), "all was replaced");
    }
}
