//! Reads of the keys and their history.
//!
//! Only the current keys are indexed by key. A read at an older revision undoes the later changes in its range, so it
//! takes time in proportion to the history after that revision.

use std::collections::BTreeMap;

use muster_proto::{
    Code, KeyValue, RangeRequest, RangeResponse, ResponseOp, TxnOperation, TxnRequest, TxnResponse,
    TxnResult, V3Error,
};

use super::cancel::CancelFlag;
use super::change::{Change, KeyChange};
use super::compare::choose_branch;
use super::entry::KeyEntry;
use super::key_range::KeyRange;
use super::list::SharedList;
use super::selection::{RangeSelection, header};

pub(super) const ALL_KEYS: KeyRange<'static> = KeyRange { key: &[], range_end: &[0] };

/// The v3 keys and their history at one revision. Cloning takes constant time, and a clone does not see later writes.
#[derive(Clone, Debug)]
pub struct V3View {
    /// Current keys, sorted by key.
    pub(super) keys: SharedList<KeyEntry>,
    /// Changes, oldest first. Includes every revision after `compact_revision`, and usually `compact_revision` itself.
    pub(super) history: SharedList<Change>,
    pub(super) revision: i64,
    pub(super) compact_revision: i64,
    pub(super) overwritten_bytes: u64,
}

impl Default for V3View {
    fn default() -> Self {
        Self {
            keys: SharedList::default(),
            history: SharedList::default(),
            revision: 1,
            compact_revision: -1,
            overwritten_bytes: 0,
        }
    }
}

impl V3View {
    /// Returns the revision of the last change; 1 if there was none.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// Returns the oldest revision that can be read; -1 before the first compaction, as in etcd.
    pub fn compact_revision(&self) -> i64 {
        self.compact_revision
    }

    /// Returns the total size of the entries that were overwritten or deleted since this state was loaded. Its growth
    /// bounds the old data that an earlier view keeps in memory. It differs between members.
    pub fn overwritten_bytes(&self) -> u64 {
        self.overwritten_bytes
    }

    pub fn key_count(&self) -> usize {
        self.keys.len()
    }

    pub fn get(&self, key: &[u8]) -> Option<KeyValue> {
        self.entry(key).map(KeyEntry::to_key_value)
    }

    pub(super) fn entry(&self, key: &[u8]) -> Option<&KeyEntry> {
        self.keys.get(self.keys.partition_point(|entry| entry.key() < key)).filter(|entry| entry.key() == key)
    }

    /// Runs a range request.
    ///
    /// # Errors
    /// `Compacted` or `FutureRevision`.
    pub fn range(&self, request: &RangeRequest) -> Result<RangeResponse, V3Error> {
        Ok(self.select(request, &CancelFlag::default())?.to_response())
    }

    /// Selects the keys of a range request without building the response, so that a large result can be sent in pieces.
    pub fn select(&self, request: &RangeRequest, cancel: &CancelFlag) -> Result<RangeSelection, V3Error> {
        self.check_revision(request.revision)?;
        let selection = self.select_unchecked(request, cancel);
        cancel.check().map(|()| selection)
    }

    /// Selects the keys of a range request. The caller must have checked its revision with [`Self::check_revision`],
    /// and must check `cancel` afterwards.
    pub(super) fn select_unchecked(&self, request: &RangeRequest, cancel: &CancelFlag) -> RangeSelection {
        let range = KeyRange::new(&request.key, &request.range_end);
        let keys = self.keys_at(range, request.revision, cancel);
        let positions = range.positions(&keys);
        RangeSelection::new(keys, positions, request, self.revision, cancel)
    }

    /// Checks that `revision` can be read. Zero and below mean the current one.
    pub(super) fn check_revision(&self, revision: i64) -> Result<(), V3Error> {
        match revision {
            _ if revision > self.revision => Err(V3Error::FutureRevision),
            1.. if revision < self.compact_revision => Err(V3Error::Compacted),
            _ => Ok(()),
        }
    }

    /// Checks that a range request inside a transaction can read `revision`. As in etcd, a negative revision fails with
    /// `Compacted` if it is below the compact revision. Outside a transaction it would mean the current revision.
    pub(super) fn check_revision_in_txn(&self, revision: i64) -> Result<(), V3Error> {
        if revision < self.compact_revision.min(0) {
            return Err(V3Error::Compacted);
        }
        self.check_revision(revision)
    }

    /// Whether reading `range` at `revision` has to scan the history. A compacted revision fails without a scan.
    pub(super) fn needs_rollback(&self, range: KeyRange<'_>, revision: i64) -> bool {
        let is_unchanged =
            || self.entry(range.key).is_some_and(|entry| entry.metadata().mod_revision <= revision);
        (self.compact_revision.max(1)..self.revision).contains(&revision)
            && !(range.range_end.is_empty() && is_unchanged())
    }

    /// Returns a copy of the key list with the keys in `range` rolled back to `revision`. Other keys keep their current
    /// values.
    fn keys_at(&self, range: KeyRange<'_>, revision: i64, cancel: &CancelFlag) -> SharedList<KeyEntry> {
        let is_single = range.range_end.is_empty();
        let mut keys = self.keys.clone();
        if !self.needs_rollback(range, revision) {
            return keys;
        }
        let later = self.changes_from(revision + 1).flat_map(|change| change.key_changes(range));
        let mut old_entries = BTreeMap::new();
        for KeyChange { key, previous, .. } in
            cancel.until_cancelled(later).take(if is_single { 1 } else { usize::MAX })
        {
            old_entries.entry(key).or_insert(previous);
        }
        for (key, old) in cancel.until_cancelled(old_entries.into_iter()) {
            let positions = KeyRange::new(key, &[]).positions(&keys);
            match old {
                Some(old) if positions.is_empty() => keys.insert(positions.start, old.clone()),
                Some(old) => drop(keys.replace(positions.start, old.clone())),
                None => keys.remove(positions),
            }
        }
        keys
    }

    /// Returns the position in the history of the first change at or after `revision`.
    pub(super) fn history_position(&self, revision: i64) -> usize {
        self.history.partition_point(|change| change.revision() < revision)
    }

    pub(super) fn changes_from(&self, revision: i64) -> impl Iterator<Item = &Change> {
        self.history.range(self.history_position(revision)..self.history.len())
    }

    /// Returns the oldest revision in the history, or the current revision plus one if the history is empty.
    pub(super) fn first_history_revision(&self) -> i64 {
        self.history.first().map_or(self.revision + 1, Change::revision)
    }

    /// Runs a transaction that [writes nothing](super::is_read_only).
    pub fn txn(&self, request: &TxnRequest, cancel: &CancelFlag) -> Result<TxnResponse, V3Error> {
        Ok(TxnResponse { header: header(self.revision), ..self.nested_txn(request, cancel)? })
    }

    fn nested_txn(&self, request: &TxnRequest, cancel: &CancelFlag) -> Result<TxnResponse, V3Error> {
        let (succeeded, operations) = choose_branch(&self.keys, request, cancel);
        cancel.check()?;
        let responses = operations.map(|operation| {
            let result = match operation {
                TxnOperation::Range(range) => {
                    self.check_revision_in_txn(range.revision)?;
                    TxnResult::Range(self.select(range, cancel)?.to_response())
                }
                TxnOperation::Txn(txn) => TxnResult::Txn(self.nested_txn(txn, cancel)?),
                TxnOperation::Put(_) | TxnOperation::DeleteRange(_) => {
                    return Err(V3Error::Other(
                        Code::Internal,
                        "a read-only transaction cannot write".into(),
                    ));
                }
            };
            Ok(ResponseOp { response: Some(result) })
        });
        Ok(TxnResponse { header: header(0), succeeded, responses: responses.collect::<Result<_, _>>()? })
    }

    /// Returns a checksum of the keys and history as of `revision`; 0 means the current revision. Members with the same
    /// compact revision return the same checksum. This reads all keys, so do not call it under the state machine's
    /// lock.
    pub fn hash(&self, revision: i64, cancel: &CancelFlag) -> Result<u32, V3Error> {
        self.check_revision(revision)?;
        let revision = if revision > 0 { revision } else { self.revision };
        let mut hasher = crc32fast::Hasher::new();
        let mut add = |entry: &KeyEntry| {
            let metadata = entry.metadata();
            let lengths = [entry.key().len() as i64, entry.value().len() as i64];
            let numbers = [metadata.mod_revision, metadata.create_revision, metadata.version, metadata.lease];
            lengths.iter().chain(&numbers).for_each(|number| hasher.update(&number.to_le_bytes()));
            hasher.update(entry.key());
            hasher.update(entry.value());
        };
        cancel.until_cancelled(self.keys_at(ALL_KEYS, revision, cancel).iter()).for_each(&mut add);
        let changes = self.history.range(0..self.history_position(revision + 1));
        cancel
            .until_cancelled(changes)
            .flat_map(|change| change.key_changes(ALL_KEYS))
            .filter_map(|change| change.previous)
            .for_each(add);
        cancel.check().map(|()| hasher.finalize())
    }
}
