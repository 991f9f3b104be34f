//! The result of a range request: filtering, sorting, the limit, and conversion to messages in pieces.

use std::cmp::Ordering;
use std::collections::BinaryHeap;
use std::ops::Range;

use muster_proto::{Bytes, KeyValue, RangeRequest, RangeResponse, ResponseHeader, SortOrder, SortTarget};

use super::cancel::CancelFlag;
use super::entry::{KeyEntry, compare_values};
use super::list::SharedList;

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
        cancel: &CancelFlag,
    ) -> Self {
        let count = positions.len();
        let limit = key_limit(request);
        if request.count_only {
            positions = 0..0;
        } else if count > 0 && !is_unfiltered_ascending_scan(request) {
            // With a sort target but no order and no filter, etcd applies the limit before it sorts.
            let is_cut_first = request.sort_order() == SortOrder::None && !has_filter(request);
            let candidates =
                entries.range(positions).take(if is_cut_first { limit.saturating_add(1) } else { count });
            let selected = cancel.until_cancelled(candidates).filter(|entry| passes_filter(request, entry));
            let sorted = first_in_sort_order(selected, request, limit.saturating_add(1).min(count), cancel);
            positions = 0..sorted.len();
            entries = sorted;
        }
        let more = positions.len() > limit;
        positions.end = positions.start + positions.len().min(limit);
        Self { entries, positions, keys_only: request.keys_only, count, more, revision }
    }

    /// Returns a copy that keeps only the selected keys in memory, not the whole keyspace.
    pub fn detached(&self) -> Self {
        Self { entries: self.entries.slice(self.positions.clone()), positions: 0..self.len(), ..*self }
    }

    /// Returns the size of the keys and values that the selection keeps in memory.
    pub fn pinned_bytes(&self) -> u64 {
        self.entries.totals().bytes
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
        // Growing the vector would take up to three times the estimated memory.
        let mut kvs = Vec::with_capacity(self.len());
        kvs.extend(self.key_values());
        RangeResponse { kvs, ..self.summary() }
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

pub(super) fn key_limit(request: &RangeRequest) -> usize {
    usize::try_from(request.limit).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX)
}

/// Returns the first `count` of `entries` in the order that `request` asks for. Ties stay in key order. Uses a heap,
/// which holds only `count` entries and, unlike a sort, can be abandoned.
fn first_in_sort_order<'a>(
    entries: impl Iterator<Item = &'a KeyEntry>,
    request: &RangeRequest,
    count: usize,
    cancel: &CancelFlag,
) -> SharedList<KeyEntry> {
    let (target, is_descending) = (request.sort_target(), request.sort_order() == SortOrder::Descend);
    if target == SortTarget::Key && !is_descending {
        return entries.take(count).cloned().collect();
    }
    let mut heap = BinaryHeap::with_capacity(count);
    for (position, entry) in (0..).zip(entries) {
        let key = match target {
            SortTarget::Key => SortKey::Number(position),
            SortTarget::Version => SortKey::Number(entry.metadata().version),
            SortTarget::Create => SortKey::Number(entry.metadata().create_revision),
            SortTarget::Mod => SortKey::Number(entry.metadata().mod_revision),
            SortTarget::Value => SortKey::Value(entry.value()),
        };
        let item = SortItem { position, key, is_descending, entry };
        if heap.len() < count {
            heap.push(item);
        } else if let Some(mut last) = heap.peek_mut().filter(|last| item < **last) {
            *last = item;
        }
    }
    let mut reversed = Vec::with_capacity(heap.len());
    reversed.extend(cancel.until_cancelled(std::iter::from_fn(|| Some(heap.pop()?.entry))));
    reversed.into_iter().rev().cloned().collect()
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum SortKey<'a> {
    Number(i64),
    Value(&'a [u8]),
}

#[derive(PartialEq, Eq)]
struct SortItem<'a> {
    position: i64,
    key: SortKey<'a>,
    is_descending: bool,
    entry: &'a KeyEntry,
}

impl Ord for SortItem<'_> {
    fn cmp(&self, other: &Self) -> Ordering {
        let ascending = match (&self.key, &other.key) {
            (SortKey::Value(a), SortKey::Value(b)) => compare_values(a, b),
            (a, b) => a.cmp(b),
        };
        let order = if self.is_descending { ascending.reverse() } else { ascending };
        order.then(self.position.cmp(&other.position))
    }
}

impl PartialOrd for SortItem<'_> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}
