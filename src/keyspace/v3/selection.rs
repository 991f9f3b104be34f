//! The result of a range request: filtering, sorting, the limit, and conversion to messages in pieces.

use std::cmp::Ordering;
use std::ops::Range;

use super::entry::KeyEntry;
use super::list::SharedList;
use crate::proto::{Bytes, KeyValue, RangeRequest, RangeResponse, ResponseHeader, SortOrder, SortTarget};

/// Returns a response header that holds only the revision. The service adds the ids and the Raft term.
pub(super) fn header(revision: i64) -> Option<ResponseHeader> {
    Some(ResponseHeader { revision, ..ResponseHeader::default() })
}

/// The keys selected by a range request. They are shared with the keyspace, so cloning is cheap.
#[derive(Clone, Debug)]
pub struct RangeSelection {
    entries: SharedList<KeyEntry>,
    /// Positions in `entries` of the keys to return.
    positions: Range<usize>,
    keys_only: bool,
    count: usize,
    more: bool,
    revision: i64,
}

impl RangeSelection {
    /// Filters, sorts and limits keys as `request` asks. `positions` locates the keys of the requested range in
    /// `entries`.
    pub(super) fn new(
        mut entries: SharedList<KeyEntry>,
        mut positions: Range<usize>,
        request: &RangeRequest,
        revision: i64,
    ) -> Self {
        let count = positions.len();
        let limit = usize::try_from(request.limit).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX);
        if request.count_only {
            positions = 0..0;
        } else if count > 0 && !is_unfiltered_ascending_scan(request) {
            // With a sort target but no order and no filter, etcd applies the limit before it sorts.
            let is_cut_first = request.sort_order() == SortOrder::None && !has_filter(request);
            let candidates =
                entries.range(positions).take(if is_cut_first { limit.saturating_add(1) } else { count });
            let mut selected: Vec<_> = candidates.filter(|entry| passes_filter(request, entry)).collect();
            selected.sort_by(|a, b| match request.sort_order() {
                SortOrder::Descend => compare_by(request.sort_target(), b, a),
                SortOrder::None | SortOrder::Ascend => compare_by(request.sort_target(), a, b),
            });
            let sorted: SharedList<_> = selected.into_iter().take(limit.saturating_add(1)).cloned().collect();
            positions = 0..sorted.len();
            entries = sorted;
        }
        let more = positions.len() > limit;
        positions.end = positions.start + positions.len().min(limit);
        Self { entries, positions, keys_only: request.keys_only, count, more, revision }
    }

    /// Returns the number of keys that the response holds.
    pub fn len(&self) -> usize {
        self.positions.len()
    }

    pub fn is_empty(&self) -> bool {
        self.positions.is_empty()
    }

    /// Returns the response without its keys.
    pub fn summary(&self) -> RangeResponse {
        RangeResponse {
            header: header(self.revision),
            kvs: Vec::new(),
            more: self.more,
            count: self.count as i64,
        }
    }

    pub fn key_values(&self) -> impl Iterator<Item = KeyValue> {
        self.entries.range(self.positions.clone()).map(|entry| {
            let key_value = entry.to_key_value();
            if self.keys_only { KeyValue { value: Bytes::new(), ..key_value } } else { key_value }
        })
    }

    pub fn to_response(&self) -> RangeResponse {
        RangeResponse { kvs: self.key_values().collect(), ..self.summary() }
    }

    /// Returns the keys in pieces. A piece ends once its size reaches `piece_bytes`.
    pub fn into_chunks(mut self, piece_bytes: usize) -> impl Iterator<Item = Vec<KeyValue>> + Send + 'static {
        std::iter::from_fn(move || {
            let (mut piece, mut bytes) = (Vec::new(), 0);
            for key_value in self.key_values() {
                bytes += key_value.key.len() + key_value.value.len() + size_of::<KeyValue>();
                piece.push(key_value);
                if bytes >= piece_bytes {
                    break;
                }
            }
            self.positions.start += piece.len();
            (!piece.is_empty()).then_some(piece)
        })
    }
}

/// Whether `request` asks for ascending key order and has no filter, so that its keys need no sorting or filtering.
pub(super) fn is_unfiltered_ascending_scan(request: &RangeRequest) -> bool {
    request.sort_target() == SortTarget::Key
        && request.sort_order() != SortOrder::Descend
        && !has_filter(request)
}

fn has_filter(request: &RangeRequest) -> bool {
    [
        request.min_mod_revision,
        request.max_mod_revision,
        request.min_create_revision,
        request.max_create_revision,
    ] != [0; 4]
}

fn passes_filter(request: &RangeRequest, entry: &KeyEntry) -> bool {
    let is_within = |revision: i64, min: i64, max: i64| revision >= min && (max == 0 || revision <= max);
    let metadata = entry.metadata();
    is_within(metadata.mod_revision, request.min_mod_revision, request.max_mod_revision)
        && is_within(metadata.create_revision, request.min_create_revision, request.max_create_revision)
}

fn compare_by(target: SortTarget, a: &KeyEntry, b: &KeyEntry) -> Ordering {
    match target {
        SortTarget::Key => a.key().cmp(b.key()),
        SortTarget::Version => a.metadata().version.cmp(&b.metadata().version),
        SortTarget::Create => a.metadata().create_revision.cmp(&b.metadata().create_revision),
        SortTarget::Mod => a.metadata().mod_revision.cmp(&b.metadata().mod_revision),
        SortTarget::Value => a.value().cmp(b.value()),
    }
}
