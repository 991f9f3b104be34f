//! Results of v3 commands.

use std::sync::Arc;

use super::entry::KeyEntry;
use super::list::SharedList;
use super::view::{V3View, check_txn_result_keys};
use crate::proto::{
    AlarmResponse, CompactionResponse, DeleteRangeResponse, LeaseGrantResponse, LeaseKeepAliveResponse,
    LeaseRevokeResponse, PutResponse, RangeRequest, ResponseHeader, TxnResponse, TxnResult, V3Error,
};

/// Response to a [`V3Request`](super::V3Request), with one variant per request type. Only the revision is set in the
/// response header.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum V3Response {
    Put(PutResponse),
    DeleteRange(DeleteRangeResponse),
    Txn(TxnResponse),
    Compact(CompactionResponse),
    LeaseGrant(LeaseGrantResponse),
    LeaseRevoke(LeaseRevokeResponse),
    /// The TTL in this response is 0 if the lease does not exist.
    LeaseKeepAlive(LeaseKeepAliveResponse),
    Alarm(AlarmResponse),
    Auth(ResponseHeader),
    /// A `Txn` or `DeleteRange` response that is too large to build on Raft's thread. Call [`V3Response::finish`].
    Unfinished(UnfinishedResponse),
}

/// A response without its large key lists, plus the data from which those lists are built later.
#[derive(Clone, Debug)]
pub struct UnfinishedResponse(Arc<(V3Response, Vec<DeferredKeyList>)>);

/// A key list that was left out of a response because it is too large to build on Raft's thread.
#[derive(Debug)]
pub(super) struct DeferredKeyList {
    /// Position of the operation that returns these keys, as one index per level of transaction nesting. Empty if the
    /// request is not a transaction.
    pub path: Vec<usize>,
    pub source: KeyListSource,
}

#[derive(Debug)]
pub(super) enum KeyListSource {
    Range(Box<V3View>, RangeRequest),
    Deleted(SharedList<KeyEntry>),
}

impl PartialEq for UnfinishedResponse {
    fn eq(&self, other: &Self) -> bool {
        self.finish() == other.finish()
    }
}

impl Eq for UnfinishedResponse {}

impl V3Response {
    pub(super) fn with_deferred_key_lists(self, parts: Vec<DeferredKeyList>) -> Self {
        if parts.is_empty() { self } else { Self::Unfinished(UnfinishedResponse(Arc::new((self, parts)))) }
    }

    /// Fails if [`Self::finish`] would build too large a result. This check may sort many keys, so it must not run on
    /// Raft's thread.
    pub fn check_result_size(&self) -> Result<(), V3Error> {
        let Self::Unfinished(unfinished) = self else { return Ok(()) };
        let (_, parts) = &*unfinished.0;
        let keys = parts.iter().map(|part| match &part.source {
            KeyListSource::Range(view, request) => view.select_unchecked(request).len(),
            // Deleted keys need no limit: each occurs once, so they cannot outnumber the keyspace.
            KeyListSource::Deleted(_) => 0,
        });
        check_txn_result_keys(keys.sum())
    }

    /// Builds the key lists that an `Unfinished` response lacks, which takes time proportional to their length. Returns
    /// any other response unchanged.
    pub fn finish(self) -> Self {
        match self {
            Self::Unfinished(unfinished) => unfinished.finish(),
            complete => complete,
        }
    }
}

impl UnfinishedResponse {
    fn finish(&self) -> V3Response {
        let (response, parts) = &*self.0;
        let mut response = response.clone();
        for DeferredKeyList { path, source } in parts {
            let (range, delete) = match &mut response {
                V3Response::DeleteRange(delete) => (None, Some(delete)),
                V3Response::Txn(txn) => match txn_result_at_path(txn, path) {
                    Some(TxnResult::Range(range)) => (Some(range), None),
                    Some(TxnResult::DeleteRange(delete)) => (None, Some(delete)),
                    _ => (None, None),
                },
                _ => (None, None),
            };
            match (source, range, delete) {
                (KeyListSource::Range(view, request), Some(range), _) => {
                    *range = view.select_unchecked(request).to_response();
                }
                (KeyListSource::Deleted(entries), _, Some(delete)) => {
                    delete.prev_kvs = entries.iter().map(KeyEntry::to_key_value).collect();
                }
                _ => unreachable!("a missing part has the path of its operation"),
            }
        }
        response
    }
}

fn txn_result_at_path<'a>(txn: &'a mut TxnResponse, path: &[usize]) -> Option<&'a mut TxnResult> {
    let (index, rest) = path.split_first()?;
    match txn.responses.get_mut(*index)?.response.as_mut()? {
        TxnResult::Txn(nested) => txn_result_at_path(nested, rest),
        result => Some(result),
    }
}
