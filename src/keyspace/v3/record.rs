//! The v3 state as records of a snapshot or backup.
//!
//! Loading the records replays the history, so that the current keys and the history share their entries in memory.
//! After `Head` come the users and roles, the leases, the keys that no change in the history touches, and then the
//! changes. If a change replaces an entry from before the history, that entry precedes it as a `Key`.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::V3State;
use super::auth::V3AuthState;
use super::change::{Change, KeyChange};
use super::entry::KeyEntry;
use super::key_range::KeyRange;
use super::lease::{Lease, MAX_LEASE_TTL_SECONDS};
use super::list::SharedList;
use super::view::ALL_KEYS;
use super::write::DELETE_MANY_THRESHOLD;
use crate::Blob;

/// Exclusive upper bound on revisions and versions in a record, so that incrementing them cannot overflow.
const REVISION_LIMIT: i64 = 1 << 62;

/// One record of the v3 state in a snapshot or backup. Append new variants at the end, and never change existing ones.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum V3Record {
    Head {
        revision: i64,
        compact_revision: i64,
        last_lease_id: i64,
        alarms: Vec<(u64, i32)>,
    },
    /// A lease. Its `deadline` is in nanoseconds on the cluster clock.
    Lease {
        id: i64,
        granted_ttl: i64,
        deadline: i64,
    },
    /// A key with the value that it had before the history begins. Later `Put` and `Delete` records may change it.
    Key(KeyEntry),
    Put {
        entry: KeyEntry,
        is_new_key: bool,
    },
    Delete {
        revision: i64,
        key: Blob,
    },
    Auth(Arc<V3AuthState>),
}

/// Revision and numbers of v3 keys and leases in a backup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct V3Counts {
    pub revision: i64,
    pub keys: u64,
    pub leases: u64,
    /// Number of current and old values and of deletions.
    #[serde(skip)]
    pub key_revisions: u64,
}

/// Checks that the v3 records of a backup are in order and that their numbers are valid. Also counts keys and leases.
#[derive(Clone, Debug, Default)]
pub(crate) struct V3RecordValidator {
    /// Revision, keys and leases seen so far; `None` until the `Head` record has been read.
    counts: Option<V3Counts>,
    last_change_revision: i64,
}

impl V3RecordValidator {
    pub(crate) fn counts(&self) -> Option<V3Counts> {
        self.counts
    }

    pub(crate) fn validate(&mut self, record: &V3Record) -> Result<(), &'static str> {
        let Some(counts) = &mut self.counts else {
            let V3Record::Head { revision, compact_revision, .. } = record else {
                return Err("the first v3 record is not the v3 header");
            };
            self.counts = Some(V3Counts { revision: *revision, ..V3Counts::default() });
            let is_valid =
                (1..REVISION_LIMIT).contains(revision) && (-1..=*revision).contains(compact_revision);
            return if is_valid { Ok(()) } else { Err("its v3 revision is out of range") };
        };
        if let V3Record::Key(entry) | V3Record::Put { entry, .. } = record {
            let metadata = entry.metadata();
            if !(0..=counts.revision).contains(&metadata.mod_revision)
                || !(0..=metadata.mod_revision).contains(&metadata.create_revision)
                || !(0..REVISION_LIMIT).contains(&metadata.version)
            {
                return Err("a v3 key's revision is out of range");
            }
        }
        let change_revision = match record {
            V3Record::Head { .. } => return Err("duplicate v3 header record"),
            V3Record::Lease { id, granted_ttl, .. } => {
                counts.leases += 1;
                let is_valid = *id != 0 && (1..=MAX_LEASE_TTL_SECONDS).contains(granted_ttl);
                return if is_valid { Ok(()) } else { Err("a lease's id or TTL is out of range") };
            }
            V3Record::Auth(_) => return Ok(()),
            V3Record::Key(_) => {
                counts.keys += 1;
                counts.key_revisions += 1;
                return Ok(());
            }
            V3Record::Put { entry, is_new_key } => {
                counts.keys += u64::from(*is_new_key);
                entry.metadata().mod_revision
            }
            V3Record::Delete { revision, .. } => {
                counts.keys = counts.keys.checked_sub(1).ok_or("its v3 history deletes a missing key")?;
                *revision
            }
        };
        if !(self.last_change_revision..=counts.revision).contains(&change_revision) {
            return Err("its v3 history is not in order");
        }
        counts.key_revisions += 1;
        self.last_change_revision = change_revision;
        Ok(())
    }
}

impl V3State {
    /// Whether the v3 state differs from the empty state of a new cluster.
    pub fn was_ever_written(&self) -> bool {
        (self.revision(), self.compact_revision(), self.last_lease_id) != (1, -1, 0)
            || !self.leases.is_empty()
            || !self.alarms.is_empty()
            || *self.auth != V3AuthState::default()
    }

    /// Returns the v3 state as snapshot records. A state that was never written yields no records. If `is_backup` is
    /// set, the token signing key is omitted.
    pub(crate) fn records(&self, is_backup: bool) -> impl Iterator<Item = V3Record> {
        let head = self.was_ever_written().then(|| V3Record::Head {
            revision: self.revision(),
            compact_revision: self.compact_revision(),
            last_lease_id: self.last_lease_id,
            alarms: self.alarms.iter().copied().collect(),
        });
        let leases = self.leases.iter();
        let leases =
            leases.map(|(id, Lease { granted_ttl, deadline })| V3Record::Lease { id, granted_ttl, deadline });
        let first_revision = self.current.first_history_revision();
        let old_entry = move |entry: &KeyEntry| {
            (entry.metadata().mod_revision < first_revision).then(|| V3Record::Key(entry.clone()))
        };
        let changes = self.current.history.iter().flat_map(|change| change.key_changes(ALL_KEYS));
        let changes = changes.flat_map(move |KeyChange { revision, key, entry, previous }| {
            let change = match entry {
                Some(entry) => V3Record::Put { entry: entry.clone(), is_new_key: previous.is_none() },
                None => V3Record::Delete { revision, key: key.to_vec().into() },
            };
            previous.and_then(old_entry).into_iter().chain([change])
        });
        let auth = if is_backup { Arc::new(self.auth.for_backup()) } else { self.auth.clone() };
        let auth = (*auth != V3AuthState::default()).then_some(V3Record::Auth(auth));
        head.into_iter()
            .chain(auth)
            .chain(leases)
            .chain(self.current.keys.iter().filter_map(old_entry))
            .chain(changes)
    }

    /// Loads the next record of a snapshot or backup. Loading must start from an empty `V3State`.
    pub(crate) fn load_record(&mut self, record: V3Record) -> Result<(), &'static str> {
        match record {
            V3Record::Head { revision, compact_revision, last_lease_id, alarms } => {
                (self.current.revision, self.current.compact_revision) = (revision, compact_revision);
                (self.last_lease_id, self.alarms) = (last_lease_id, alarms.into_iter().collect());
            }
            V3Record::Lease { id, granted_ttl, deadline } => {
                self.leases.set(id, Lease { granted_ttl, deadline })
            }
            V3Record::Auth(auth) => self.auth = auth,
            V3Record::Key(entry) => {
                if self.load_entry(entry).is_some() {
                    return Err("it holds a v3 key twice");
                }
            }
            V3Record::Put { entry, is_new_key } => {
                let previous = self.load_entry(entry.clone()).filter(|_| !is_new_key);
                self.current.history.push(Change::Put { entry, previous });
            }
            V3Record::Delete { revision, key } => {
                let previous =
                    self.remove_entry(&key).ok_or("its v3 history deletes a key that it does not hold")?;
                self.load_deletion(revision, previous);
            }
        }
        Ok(())
    }

    /// Appends a deletion to the history. A snapshot has one record for each key of a large delete. They become one item
    /// again, so that reads and watches cost no more on a member that has restarted.
    fn load_deletion(&mut self, revision: i64, entry: KeyEntry) {
        let history = &mut self.current.history;
        let (mut start, end) = (history.len(), history.len());
        let precedes = |last: Option<&KeyEntry>| last.is_some_and(|last| last.key() < entry.key());
        let mut deleted = SharedList::default();
        match history.get(end.wrapping_sub(1)).filter(|last| last.revision() == revision) {
            Some(Change::DeleteMany { previous, .. }) if precedes(previous.get(previous.len() - 1)) => {
                (start, deleted) = (end - 1, SharedList::clone(previous));
            }
            Some(Change::Delete { previous, .. }) if precedes(Some(previous)) => {
                let first = end.saturating_sub(DELETE_MANY_THRESHOLD);
                let run = history.range(first..end).map_while(|change| match change {
                    Change::Delete { revision: at, previous } if *at == revision => Some(previous),
                    _ => None,
                });
                let run: Vec<_> = run.collect();
                if run.len() == DELETE_MANY_THRESHOLD && run.is_sorted_by(|a, b| a.key() < b.key()) {
                    (start, deleted) = (first, run.into_iter().cloned().collect());
                }
            }
            _ => {}
        }
        if start == end {
            return history.push(Change::Delete { revision, previous: entry });
        }
        history.remove(start..end);
        deleted.push(entry);
        history.push(Change::DeleteMany { revision, previous: Box::new(deleted) });
    }

    /// Removes a key without adding a change to the history. Returns the removed entry.
    pub(super) fn remove_entry(&mut self, key: &[u8]) -> Option<KeyEntry> {
        let positions = KeyRange::new(key, &[]).positions(&self.current.keys);
        let previous = self.current.keys.range(positions.clone()).next()?.clone();
        self.current.keys.remove(positions);
        self.leases.detach(&previous);
        Some(previous)
    }

    fn load_entry(&mut self, entry: KeyEntry) -> Option<KeyEntry> {
        let positions = KeyRange::new(entry.key(), &[]).positions(&self.current.keys);
        self.store_entry(positions, entry)
    }

    /// Replaces the live state with `restored`, which comes from a backup. Returns both old values for the caller to
    /// free.
    ///
    /// If the live state ever held a key, clients may have seen its revisions, which must not be reused. In that case
    /// the new revision is higher than both the live and the restored one. The history is then dropped too, so that
    /// every watcher reads the keys again.
    pub(crate) fn replace_with_restored(&mut self, restored: Self) -> [Self; 2] {
        let mut next = restored.clone();
        if self.revision() > 1 {
            next.skip_to_revision(self.revision().max(restored.revision()) + 1);
        }
        next.last_lease_id = restored.last_lease_id.max(self.last_lease_id);
        [std::mem::replace(self, next), restored]
    }

    /// Adds `amount` to the revision and drops the history. Returns `None` if too few revisions would be left.
    pub(crate) fn bump_revision(&mut self, amount: u64) -> Option<()> {
        let revision = self.revision().checked_add_unsigned(amount)?;
        (revision < REVISION_LIMIT / 2).then(|| self.skip_to_revision(revision))
    }

    fn skip_to_revision(&mut self, revision: i64) {
        (self.current.revision, self.current.compact_revision) = (revision, revision);
        self.current.history = SharedList::default();
    }

    /// Adds `nanos` to every lease deadline. A restore uses this to give each lease the remaining TTL that it had in
    /// the backup.
    pub(crate) fn shift_lease_deadlines(&mut self, nanos: i64) {
        self.leases.shift_deadlines(nanos);
    }
}
