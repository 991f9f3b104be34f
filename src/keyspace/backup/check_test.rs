//! Property tests of the backup validator: it accepts every valid keyspace and rejects corrupted ones.

use proptest::collection::vec;
use proptest::prelude::*;

use muster_base::clock::{LogEntryTimestamp, NANOS_PER_SECOND};

use super::*;
use crate::{Command, Keyspace, Ttl, WriteContent};

fn keyspace() -> impl Strategy<Value = Keyspace> {
    let path = vec(prop::sample::select(vec!["a", "a!", "b", "_h"]), 1..4);
    let ttl = prop::option::weighted(0.3, 100u64..200);
    vec((path, any::<bool>(), ttl), 1..30).prop_map(|writes| {
        let mut keyspace = Keyspace::new(10);
        for (path, dir, ttl) in writes {
            let key = Key::parse(path.join("/").as_bytes()).expect("a key");
            let content = WriteContent { value: "v".into(), ttl: ttl.map(Ttl::from_secs), refresh: false };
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
