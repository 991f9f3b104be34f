//! Validates that a sequence of records forms a keyspace. Checksums only prove that the bytes are unchanged, not that
//! the writer was correct.

use crate::auth::GUEST_ROLE;
use crate::v3::{V3Counts, V3Record, V3RecordValidator};
use crate::{Key, KeyspaceRecord, NodeKind, TreeNode};

/// Exclusive upper bound on the store index in a backup, so that incrementing it cannot overflow.
const STORE_INDEX_LIMIT: u64 = 1 << 62;

/// A backup can be restored only if its store index is below this value. The limit leaves half of all valid indexes for
/// later writes.
pub(crate) const RESTORABLE_STORE_INDEX_LIMIT: u64 = STORE_INDEX_LIMIT / 2;

/// Validates the sequence of records in a backup. The header record must come first, keys must be sorted with parents
/// before children, and there may be at most one auth record.
#[derive(Clone, Debug, Default)]
pub struct BackupValidator {
    /// Store index and cluster time at which the backup was taken. `None` until the backup's header record has been
    /// read.
    index_and_clock: Option<(u64, i64)>,
    /// Parent directories of the most recently validated key, outermost first. Includes that key if it is a directory.
    ancestors: Vec<Key>,
    last_key: Option<Key>,
    has_auth: bool,
    has_secrets: bool,
    access: BackupAccessControl,
    counts: KeyCounts,
    v3: V3RecordValidator,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize)]
pub struct KeyCounts {
    /// Number of keys that hold a value, as opposed to directories.
    pub keys: u64,
    /// Number of directories, excluding the root.
    pub directories: u64,
    /// Number of keys and directories with a TTL.
    pub expiring: u64,
}

/// The parts of a backup that decide what anonymous clients may do.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BackupAccessControl {
    pub is_v2_enabled: bool,
    pub is_v3_enabled: bool,
    pub has_guest_permissions: bool,
}

/// A backup record is invalid or out of order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidRecordError(&'static str);

impl TreeNode {
    /// Returns whether the node holds the ciphertext of a secret.
    pub fn is_secret(&self) -> bool {
        !self.is_dir() && self.key.is_below(b"/muster/secrets")
    }
}

impl BackupValidator {
    /// Returns the store index at which the backup was taken, or `None` if its header record has not been read yet.
    pub fn index(&self) -> Option<u64> {
        self.index_and_clock.map(|(index, _)| index)
    }

    /// Returns the cluster time at which the backup was taken, in nanoseconds. Returns `None` if the backup's header
    /// record has not been read yet.
    pub fn clock(&self) -> Option<i64> {
        self.index_and_clock.map(|(_, clock)| clock)
    }

    pub fn counts(&self) -> KeyCounts {
        self.counts
    }

    pub fn has_secrets(&self) -> bool {
        self.has_secrets
    }

    pub fn access(&self) -> BackupAccessControl {
        self.access
    }

    /// Returns the backup's v3 revision, key count and lease count; `None` if it has no v3 data.
    pub fn v3_counts(&self) -> Option<V3Counts> {
        self.v3.counts()
    }

    /// Fails if the backup's index has reached [`RESTORABLE_STORE_INDEX_LIMIT`].
    pub fn check_restore_index_limit(&self) -> Result<(), InvalidRecordError> {
        match self.index() {
            Some(index) if index >= RESTORABLE_STORE_INDEX_LIMIT => {
                Err(InvalidRecordError("the store index is too large to allow further writes"))
            }
            _ => Ok(()),
        }
    }

    /// Validates the next record. After an error the whole backup must be discarded.
    pub fn validate_record(&mut self, record: &KeyspaceRecord) -> Result<(), InvalidRecordError> {
        match (record, self.index_and_clock) {
            (KeyspaceRecord::Head { index, now, .. }, None) => {
                if *index >= STORE_INDEX_LIMIT || now.clock < 0 {
                    return Err(InvalidRecordError("its index or its clock is out of range"));
                }
                self.index_and_clock = Some((*index, now.clock));
                Ok(())
            }
            (KeyspaceRecord::Head { .. }, Some(_)) => Err(InvalidRecordError("duplicate header record")),
            (_, None) => Err(InvalidRecordError("the first record is not the header")),
            (KeyspaceRecord::Node(node), Some((index, _))) => self.validate_node(node, index),
            (KeyspaceRecord::V3(record), Some(_)) => {
                if let V3Record::Auth(auth) = record {
                    self.access.is_v3_enabled = auth.is_enabled();
                }
                self.v3.validate(record).map_err(InvalidRecordError)
            }
            (KeyspaceRecord::Auth(auth), Some(_)) if !self.has_auth => {
                self.has_auth = true;
                self.access.is_v2_enabled = auth.is_enabled();
                self.access.has_guest_permissions =
                    auth.role(GUEST_ROLE.as_bytes()).is_some_and(|role| !role.permissions.is_empty());
                Ok(())
            }
            (
                KeyspaceRecord::Auth(_)
                | KeyspaceRecord::Counters(_)
                | KeyspaceRecord::Event(_)
                | KeyspaceRecord::Past(_)
                | KeyspaceRecord::RaisedIndex(_)
                | KeyspaceRecord::Staging(_)
                | KeyspaceRecord::Staged(_)
                | KeyspaceRecord::Roster(_)
                | KeyspaceRecord::Version(_),
                Some(_),
            ) => Err(InvalidRecordError("unexpected record type")),
        }
    }

    fn validate_node(&mut self, node: &TreeNode, index: u64) -> Result<(), InvalidRecordError> {
        let key = &node.key;
        if key.is_root() || self.last_key.as_ref().is_some_and(|last| last >= key) {
            return Err(InvalidRecordError("its keys are not in order"));
        }
        if node.created > node.modified || node.modified > index {
            return Err(InvalidRecordError("a key's index is out of range"));
        }
        while self.ancestors.last().is_some_and(|dir| !key.is_below(dir.as_bytes())) {
            self.ancestors.pop();
        }
        let parent = key.ancestors().last().unwrap_or_default();
        if self.ancestors.last().map_or(&[][..], Key::as_bytes) != parent {
            return Err(InvalidRecordError("a key has no parent directory"));
        }
        self.has_secrets |= node.is_secret();
        match node.kind {
            NodeKind::File(_) => self.counts.keys += 1,
            NodeKind::Dir => {
                self.counts.directories += 1;
                self.ancestors.push(key.clone());
            }
            NodeKind::RemovedFile | NodeKind::RemovedDir => {
                return Err(InvalidRecordError("it contains a deleted key"));
            }
        }
        self.counts.expiring += u64::from(node.deadline.is_some());
        self.last_key = Some(key.clone());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use proptest::collection::vec;
    use proptest::prelude::*;

    use muster_base::clock::{LogEntryTimestamp, NANOS_PER_SECOND};

    use super::*;
    use crate::MemberAttributeMap;
    use crate::{Command, Keyspace, Ttl, WriteContent};

    fn head(index: u64) -> KeyspaceRecord {
        KeyspaceRecord::Head {
            index,
            now: LogEntryTimestamp::default(),
            members: MemberAttributeMap::default(),
        }
    }

    fn node(path: &str, kind: NodeKind, modified: u64) -> KeyspaceRecord {
        let key = Key::parse(path.as_bytes()).unwrap();
        KeyspaceRecord::Node(Arc::new(TreeNode { key, kind, created: 1, modified, deadline: None }))
    }

    fn file(path: &str) -> KeyspaceRecord {
        node(path, NodeKind::File("x".into()), 1)
    }

    fn dir(path: &str) -> KeyspaceRecord {
        node(path, NodeKind::Dir, 1)
    }

    #[test]
    fn sorted_tree_is_accepted_and_counted() {
        let records =
            [head(5), dir("/a"), dir("/a/b"), file("/a/b/c"), file("/a/c"), file("/a!"), file("/b")];
        assert_eq!(check(&records), Ok(KeyCounts { keys: 4, directories: 2, expiring: 0 }));
    }

    #[test]
    fn invalid_tree_is_rejected() {
        let refused = [
            vec![file("/a")],
            vec![head(5), head(5)],
            vec![head(u64::MAX)],
            vec![head(5), file("/b"), file("/a")],
            vec![head(5), file("/a"), file("/a")],
            vec![head(5), file("/")],
            vec![head(5), file("/a/b")],
            vec![head(5), file("/a"), file("/a/b")],
            vec![head(5), dir("/a"), dir("/b"), file("/b/c/d")],
            vec![head(5), node("/a", NodeKind::RemovedFile, 1)],
            vec![head(5), node("/a", NodeKind::Dir, 6)],
            vec![head(5), KeyspaceRecord::Staged("".into())],
        ];
        for records in refused {
            assert!(check(&records).is_err(), "{records:?}");
        }
    }

    fn keyspace() -> impl Strategy<Value = Keyspace> {
        let path = vec(prop::sample::select(vec!["a", "a!", "b", "_h"]), 1..4);
        let ttl = prop::option::weighted(0.3, 100u64..200);
        vec((path, any::<bool>(), ttl), 1..30).prop_map(|writes| {
            let mut keyspace = Keyspace::new(10);
            for (path, dir, ttl) in writes {
                let key = Key::parse(path.join("/").as_bytes()).expect("a key");
                let content =
                    WriteContent { value: "v".into(), ttl: ttl.map(Ttl::from_secs), refresh: false };
                // Commands whose parent is a file fail; the others build the tree.
                let at =
                    LogEntryTimestamp { clock: 5 * NANOS_PER_SECOND, wall: 1_790_000_000 * NANOS_PER_SECOND };
                let _ = keyspace.apply(&Command::Create { key, dir, content }, at, &mut Vec::new());
            }
            keyspace
        })
    }

    fn records(keyspace: &Keyspace) -> Vec<KeyspaceRecord> {
        keyspace.snapshot().backup_records(7 * NANOS_PER_SECOND).collect()
    }

    fn check(records: &[KeyspaceRecord]) -> Result<KeyCounts, InvalidRecordError> {
        let mut check = BackupValidator::default();
        records.iter().try_for_each(|record| check.validate_record(record))?;
        Ok(check.counts())
    }

    fn with_modified_node(record: &KeyspaceRecord, change: impl FnOnce(&mut TreeNode)) -> KeyspaceRecord {
        let KeyspaceRecord::Node(node) = record else { return record.clone() };
        let mut node = TreeNode::clone(node);
        change(&mut node);
        KeyspaceRecord::Node(node.into())
    }

    proptest! {
        #[test]
        fn every_keyspace_passes_and_is_counted(keyspace in keyspace()) {
            let records = records(&keyspace);
            let counts = check(&records);
            prop_assert!(counts.is_ok(), "{:?}", counts);
            let KeyCounts { keys, directories, expiring } = counts.unwrap_or_default();
            prop_assert_eq!(keys + directories, keyspace.len() as u64);
            prop_assert_eq!(directories, keyspace.size().directories as u64);
            prop_assert_eq!(expiring, keyspace.ttl_key_count() as u64);
            let mut check = BackupValidator::default();
            records.iter().try_for_each(|record| check.validate_record(record)).expect("it has passed");
            prop_assert_eq!((check.index(), check.clock()), (Some(keyspace.index()), Some(7 * NANOS_PER_SECOND)));
        }

        #[test]
        fn swapped_records_are_rejected(keyspace in keyspace(), one in any::<prop::sample::Index>()) {
            let mut records = records(&keyspace);
            prop_assume!(records.len() > 2);
            let at = one.index(records.len() - 1);
            records.swap(at, at + 1);
            prop_assert!(check(&records).is_err());
        }

        #[test]
        fn duplicate_record_is_rejected(keyspace in keyspace(), one in any::<prop::sample::Index>()) {
            let mut records = records(&keyspace);
            let at = one.index(records.len());
            records.insert(at, records[at].clone());
            prop_assert!(check(&records).is_err());
        }

        #[test]
        fn missing_parent_directory_is_rejected(
            keyspace in keyspace(),
            one in any::<prop::sample::Index>(),
        ) {
            let mut records = records(&keyspace);
            let removed = records.remove(one.index(records.len()));
            let is_needed = match &removed {
                KeyspaceRecord::Node(removed) => records.iter().any(|record| {
                    matches!(record, KeyspaceRecord::Node(node) if node.key.is_below(removed.key.as_bytes()))
                }),
                _ => !records.is_empty(),
            };
            prop_assert_eq!(check(&records).is_err(), is_needed, "without {:?}", removed);
        }

        #[test]
        fn invalid_node_is_rejected(keyspace in keyspace(), one in any::<prop::sample::Index>(), corruption in 0usize..5) {
            let mut records = records(&keyspace);
            prop_assume!(records.len() > 1);
            let at = 1 + one.index(records.len() - 1);
            let index = keyspace.index();
            records[at] = with_modified_node(&records[at], |node| match corruption {
                0 => node.modified = index + 1,
                1 => node.created = node.modified + 1,
                2 => node.kind = NodeKind::RemovedFile,
                3 => node.kind = NodeKind::RemovedDir,
                _ => node.key = Key::root(),
            });
            prop_assert!(check(&records).is_err(), "{:?}", records[at]);
        }
    }
}
