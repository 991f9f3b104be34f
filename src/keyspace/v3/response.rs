//! Results of v3 commands.

use std::sync::Arc;

use muster_proto::{
    AlarmResponse, CompactionResponse, DeleteRangeResponse, LeaseGrantResponse, LeaseKeepAliveResponse,
    LeaseRevokeResponse, PutResponse, RangeRequest, ResponseHeader, TxnResponse, TxnResult, V3Error,
};

use super::cancel::CancelFlag;
use super::cost::RequestCost;
use super::entry::KeyEntry;
use super::list::SharedList;
use super::view::V3View;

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
    /// A `Txn` or `DeleteRange` response that is too large to build on Raft's thread. Call [`UnfinishedResponse::finish`].
    Unfinished(UnfinishedResponse),
}

/// A response without its large key lists, plus the data from which those lists are built later.
#[derive(Clone, Debug)]
pub struct UnfinishedResponse(Arc<(V3Response, DeferredKeyLists)>);

#[derive(Debug, Default)]
pub(super) struct DeferredKeyLists {
    /// Empty if `cost` exceeds the limit, because the result is then never built.
    lists: Vec<DeferredKeyList>,
    cost: RequestCost,
}

impl DeferredKeyLists {
    pub(crate) fn push(&mut self, path: &[usize], cost: RequestCost, source: impl FnOnce() -> KeyListSource) {
        self.cost = self.cost + cost;
        if self.cost.is_within(RequestCost::MAX_READ) {
            self.lists.push(DeferredKeyList { path: path.to_vec(), source: source() });
        } else {
            self.lists.clear();
        }
    }
}

/// A key list that was left out of a response because it is too large to build on Raft's thread.
#[derive(Debug)]
struct DeferredKeyList {
    /// Position of the operation that returns these keys, as one index per level of transaction nesting. Empty if the
    /// request is not a transaction.
    path: Vec<usize>,
    source: KeyListSource,
}

#[derive(Debug)]
pub(super) enum KeyListSource {
    Range(Box<V3View>, RangeRequest),
    Deleted(SharedList<KeyEntry>),
}

impl PartialEq for UnfinishedResponse {
    fn eq(&self, other: &Self) -> bool {
        self.finish(&CancelFlag::default()) == other.finish(&CancelFlag::default())
    }
}

impl Eq for UnfinishedResponse {}

impl V3Response {
    pub(super) fn with_deferred_key_lists(self, parts: DeferredKeyLists) -> Self {
        if parts.cost == RequestCost::default() {
            self
        } else {
            Self::Unfinished(UnfinishedResponse(Arc::new((self, parts))))
        }
    }

    /// Returns the response as far as it is built. It has the revision and the outcome of the compares.
    pub fn summary(&self) -> &Self {
        match self {
            Self::Unfinished(unfinished) => &unfinished.0.0,
            complete => complete,
        }
    }
}

impl UnfinishedResponse {
    /// Returns the cost of [`Self::finish`].
    pub fn cost(&self) -> RequestCost {
        self.0.1.cost
    }

    /// Builds the missing key lists. Fails if their cost exceeds the limit; the write has taken effect regardless.
    pub fn finish(&self, cancel: &CancelFlag) -> Result<V3Response, V3Error> {
        self.cost().check_read()?;
        let (response, parts) = &*self.0;
        let mut response = response.clone();
        for DeferredKeyList { path, source } in cancel.until_cancelled(parts.lists.iter()) {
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
                    *range = view.select_unchecked(request, cancel).to_response();
                }
                (KeyListSource::Deleted(entries), _, Some(delete)) => {
                    delete.prev_kvs.reserve_exact(entries.len());
                    delete.prev_kvs.extend(entries.iter().map(KeyEntry::to_key_value));
                }
                _ => unreachable!("a missing part has the path of its operation"),
            }
        }
        cancel.check().map(|()| response)
    }
}

fn txn_result_at_path<'a>(txn: &'a mut TxnResponse, path: &[usize]) -> Option<&'a mut TxnResult> {
    let (index, rest) = path.split_first()?;
    match txn.responses.get_mut(*index)?.response.as_mut()? {
        TxnResult::Txn(nested) => txn_result_at_path(nested, rest),
        result => Some(result),
    }
}
