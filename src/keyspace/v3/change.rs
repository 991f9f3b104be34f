//! Items of the v3 history. Each item records what one operation did to one or many keys.

use muster_proto::{Event, EventType, KeyValue};

use super::entry::KeyEntry;
use super::key_range::KeyRange;
use super::list::{ListItem, ListTotals, SharedList};

/// Fixed cost of a put when the size of the history is computed. The replaced value is counted in addition. The new
/// value is not, because it counts toward the current keys.
const PUT_OVERHEAD_BYTES: u64 = 32;

#[derive(Clone, Debug)]
pub(super) enum Change {
    Put {
        entry: KeyEntry,
        previous: Option<KeyEntry>,
    },
    Delete {
        revision: i64,
        previous: KeyEntry,
    },
    /// Deletion of many keys at once; `previous` holds them in key order. It must behave exactly like one `Delete` per
    /// key, because snapshots store it in that form.
    DeleteMany {
        revision: i64,
        previous: Box<SharedList<KeyEntry>>,
    },
}

/// The change of one key.
#[derive(Clone, Copy, Debug)]
pub(super) struct KeyChange<'a> {
    pub revision: i64,
    pub key: &'a [u8],
    /// The new entry; `None` if the key was deleted.
    pub entry: Option<&'a KeyEntry>,
    pub previous: Option<&'a KeyEntry>,
}

impl Change {
    pub(crate) fn revision(&self) -> i64 {
        match self {
            Self::Put { entry, .. } => entry.metadata().mod_revision,
            Self::Delete { revision, .. } | Self::DeleteMany { revision, .. } => *revision,
        }
    }

    /// Returns the entries of the lowest and the highest changed key.
    pub(crate) fn bounds(&self) -> Option<(&KeyEntry, &KeyEntry)> {
        match self {
            Self::Put { entry, .. } | Self::Delete { previous: entry, .. } => Some((entry, entry)),
            Self::DeleteMany { previous, .. } => Some((previous.first()?, previous.get(previous.len() - 1)?)),
        }
    }

    /// Returns the changes of the keys in `range`.
    pub(crate) fn key_changes<'a>(
        &'a self,
        range: KeyRange<'_>,
    ) -> impl Iterator<Item = KeyChange<'a>> + use<'a> {
        let deletion = |revision: i64, previous: &'a KeyEntry| KeyChange {
            revision,
            key: previous.key(),
            entry: None,
            previous: Some(previous),
        };
        let (single, many) = match self {
            Self::Put { entry, previous } if range.contains(entry.key()) => {
                let (revision, previous) = (self.revision(), previous.as_ref());
                (Some(KeyChange { revision, key: entry.key(), entry: Some(entry), previous }), None)
            }
            Self::Delete { revision, previous } if range.contains(previous.key()) => {
                (Some(deletion(*revision, previous)), None)
            }
            Self::DeleteMany { revision, previous } => {
                let entries = previous.range(range.positions(previous));
                (None, Some(entries.map(move |entry| deletion(*revision, entry))))
            }
            Self::Put { .. } | Self::Delete { .. } => (None, None),
        };
        single.into_iter().chain(many.into_iter().flatten())
    }
}

impl ListItem for Change {
    fn totals(&self) -> ListTotals {
        let removed = match self {
            Self::Put { entry, previous } => {
                let bytes = PUT_OVERHEAD_BYTES + previous.as_ref().map_or(0, KeyEntry::size_bytes);
                ListTotals { bytes, key_bytes: entry.key().len() as u64, ..ListTotals::default() }
            }
            Self::Delete { previous, .. } => previous.totals(),
            Self::DeleteMany { previous, .. } => previous.totals(),
        };
        ListTotals { items: 1, leased: 0, deleted: removed.items, ..removed }
    }
}

impl KeyChange<'_> {
    pub(crate) fn size_bytes(&self) -> u64 {
        self.entry.into_iter().chain(self.previous).map(KeyEntry::size_bytes).sum()
    }

    /// Returns the watch event. As in etcd, an event at `compact_revision` has no previous value.
    pub(crate) fn to_event(self, compact_revision: i64) -> Event {
        let previous = self.previous.map(KeyEntry::to_key_value);
        let (kind, kv) = match self.entry {
            Some(entry) => (EventType::Put, entry.to_key_value()),
            None => {
                let key = previous.as_ref().map(|previous| previous.key.clone()).unwrap_or_default();
                (EventType::Delete, KeyValue { key, mod_revision: self.revision, ..KeyValue::default() })
            }
        };
        Event {
            kind: kind.into(),
            kv: Some(kv),
            prev_kv: previous.filter(|_| self.revision > compact_revision),
        }
    }
}

/// Finds the changes of one revision by key, so that each watch need not read them all. It is sorted by lowest key.
#[derive(Debug)]
pub(super) struct ChangeIndex(Vec<IndexedChange>);

#[derive(Debug)]
struct IndexedChange {
    /// Position of the change within its revision.
    position: usize,
    lowest: KeyEntry,
    /// The highest key of this change and of all that sort before it.
    highest_so_far: KeyEntry,
}

impl ChangeIndex {
    pub(super) fn new(changes: &SharedList<Change>) -> Self {
        let index_change = |(position, change): (usize, &Change)| {
            let (lowest, highest) = change.bounds()?;
            Some(IndexedChange { position, lowest: lowest.clone(), highest_so_far: highest.clone() })
        };
        let mut index = Vec::from_iter(changes.iter().enumerate().filter_map(index_change));
        index.sort_by(|a, b| a.lowest.key().cmp(b.lowest.key()));
        for next in 1..index.len() {
            if index[next].highest_so_far.key() < index[next - 1].highest_so_far.key() {
                index[next].highest_so_far = index[next - 1].highest_so_far.clone();
            }
        }
        Self(index)
    }

    /// Returns the lowest and the highest changed key.
    pub(super) fn key_bounds(&self) -> Option<(&[u8], &[u8])> {
        Some((self.0.first()?.lowest.key(), self.0.last()?.highest_so_far.key()))
    }

    /// Returns the positions of the changes that may have keys in `range`, in order. It includes others only where the
    /// bounds of a delete enclose further changes.
    pub(super) fn positions(&self, range: KeyRange<'_>) -> Vec<usize> {
        let first = self.0.partition_point(|change| change.highest_so_far.key() < range.key);
        let overlapping =
            self.0[first..].iter().take_while(|change| range.contains(range.key.max(change.lowest.key())));
        let mut positions = Vec::from_iter(overlapping.map(|change| change.position));
        positions.sort_unstable();
        positions
    }
}
