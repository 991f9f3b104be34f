//! Cheap point-in-time copies of the keyspace, and their conversion to and from records.

use std::sync::Arc;

use muster_base::clock::LogEntryTimestamp;
use muster_format as format;
use muster_format::Version;

use super::auth::AuthState;
use super::backup::BackupError;
use super::backup::StagedRestore;
use super::v3::V3State;
use super::{
    Blob, HistoryLimits, HistoryState, Key, KeyTree, Keyspace, KeyspaceHistory, KeyspaceRecord,
    MemberAttributeMap, MemberList, OperationCounters, StagedRestoreHeader, TreeNode,
};

/// An immutable copy of the keyspace that shares unchanged data with the live one.
#[derive(Clone, Debug)]
pub struct KeyspaceSnapshot {
    tree: KeyTree,
    history: KeyspaceHistory,
    members: MemberAttributeMap,
    auth: Arc<AuthState>,
    counters: OperationCounters,
    member_list: MemberList,
    index: u64,
    now: LogEntryTimestamp,
    history_state: HistoryState,
    raised_index: u64,
    version: Version,
    staged_restore: Option<(StagedRestoreHeader, Option<Box<KeyspaceSnapshot>>)>,
    v3: V3State,
}

impl KeyspaceSnapshot {
    pub fn v3_revision(&self) -> i64 {
        self.v3.revision()
    }

    /// Returns the records of a Raft snapshot in file order: the `Head` record, the keys in tree order, users and roles,
    /// the v3 keyspace, the event history, and then all remaining state.
    pub fn records(&self) -> impl Iterator<Item = KeyspaceRecord> {
        let history_state = (self.history_state != HistoryState::default())
            .then(|| KeyspaceRecord::Past(self.history_state.clone()));
        let staging = self.staged_restore.iter().flat_map(|(head, snapshot)| {
            let head = KeyspaceRecord::Staging(head.clone());
            let keys =
                snapshot.iter().flat_map(|snapshot| snapshot.key_and_auth_records(snapshot.now, false));
            std::iter::once(head)
                .chain(keys.map(|record| KeyspaceRecord::Staged(encode_staged_record(&record))))
        });
        self.key_and_auth_records(self.now, false)
            .chain(history_state)
            .chain((self.raised_index > 0).then_some(KeyspaceRecord::RaisedIndex(self.raised_index)))
            .chain(self.history.iter().map(|event| KeyspaceRecord::Event(event.clone())))
            .chain(std::iter::once(KeyspaceRecord::Counters(self.counters)))
            .chain(std::iter::once(KeyspaceRecord::Roster(self.member_list.clone())))
            .chain(std::iter::once(KeyspaceRecord::Version(self.version)))
            .chain(staging)
    }

    /// Returns the records of a backup taken at cluster time `clock`. A backup contains only the `Head` record, the
    /// keys, the users and roles, and the v3 keyspace.
    pub fn backup_records(&self, clock: i64) -> impl Iterator<Item = KeyspaceRecord> {
        self.key_and_auth_records(
            LogEntryTimestamp { clock: clock.max(self.now.clock), wall: self.now.wall },
            true,
        )
    }

    /// Returns the version needed to read the records.
    pub fn version(&self) -> Version {
        self.version
    }

    /// Drops the oldest events until the history fits in about `bytes`. After this snapshot is loaded, a watch that
    /// requests a dropped event gets a "history cleared" error.
    pub fn shorten_history(&mut self, bytes: u64) {
        self.history.shrink_to_bytes(bytes);
        self.history_state.last_dropped_index = self.history.last_dropped_index();
    }

    pub fn index(&self) -> u64 {
        self.index
    }

    /// Returns the direct subdirectories of `path` that are empty and have no TTL. Does not descend into
    /// subdirectories.
    pub fn empty_directories<'a>(&'a self, path: &'a str) -> impl Iterator<Item = Key> + use<'a> {
        let path = path.as_bytes();
        let next = move |node: &&'a Arc<TreeNode>| {
            self.tree
                .nodes_after(node.key.as_bytes(), true)
                .next()
                .filter(move |next| next.key.is_below(path))
        };
        let children = std::iter::successors(self.tree.descendants(path).next(), next);
        let is_empty = |node: &&Arc<TreeNode>| {
            node.is_dir() && node.deadline.is_none() && !self.tree.has_children(node.key.as_bytes())
        };
        children.filter(is_empty).map(|node| node.key.clone())
    }

    /// Returns the records that snapshots and backups have in common: the header, all keys, the users and roles, and the v3
    /// keyspace.
    fn key_and_auth_records(
        &self,
        now: LogEntryTimestamp,
        is_backup: bool,
    ) -> impl Iterator<Item = KeyspaceRecord> {
        let head = KeyspaceRecord::Head { index: self.index, now, members: self.members.clone() };
        std::iter::once(head)
            .chain(self.tree.iter().map(|node| KeyspaceRecord::Node(node.clone())))
            .chain(self.auth.is_initialized().then(|| KeyspaceRecord::Auth(self.auth.clone())))
            .chain(self.v3.records(is_backup).map(KeyspaceRecord::V3))
    }
}

impl Keyspace {
    pub fn snapshot(&self) -> KeyspaceSnapshot {
        KeyspaceSnapshot {
            history: self.history.clone(),
            history_state: HistoryState {
                last_dropped_index: self.history.last_dropped_index(),
                last_restore: self.last_restore,
                backup_clock: self.backup_clock,
            },
            staged_restore: self
                .staged_restore
                .as_ref()
                .map(|staging| (staging.header.clone(), snapshot_staged_keys(staging).map(Box::new))),
            ..self.snapshot_for_backup()
        }
    }

    /// Takes a snapshot for a [backup](KeyspaceSnapshot::backup_records). The snapshot omits the event history and any
    /// unfinished restore, so that it does not keep them in memory.
    pub fn snapshot_for_backup(&self) -> KeyspaceSnapshot {
        KeyspaceSnapshot {
            tree: self.tree.clone(),
            history: KeyspaceHistory::new(HistoryLimits::from(0)),
            members: self.members.clone(),
            auth: self.auth.clone(),
            counters: self.counters,
            member_list: self.member_list.clone(),
            index: self.index,
            now: self.now,
            history_state: HistoryState::default(),
            raised_index: self.raised_index,
            version: self.version,
            staged_restore: None,
            v3: self.v3.clone(),
        }
    }

    /// Loads one snapshot record. To load a snapshot, start with [`Keyspace::new`] and call this for each record in order.
    ///
    /// # Errors
    /// Fails if the snapshot is damaged, for example if its events are out of order or a record is invalid.
    pub fn load_record(&mut self, record: KeyspaceRecord) -> Result<(), BackupError> {
        match record {
            KeyspaceRecord::Head { index, now, members } => {
                self.index = index;
                self.now = now;
                self.members = members;
            }
            KeyspaceRecord::Roster(member_list) => self.member_list = member_list,
            KeyspaceRecord::Node(node) => {
                self.deadlines.insert(&node);
                self.tree.insert(node);
            }
            KeyspaceRecord::Event(event) => {
                if event.index > self.index || event.index <= self.history.newest_index() {
                    return Err(BackupError::Damaged { what: "its events are out of order".into() });
                }
                if event.index > self.history.last_dropped_index() {
                    self.history.push(event);
                }
            }
            KeyspaceRecord::Auth(auth) => self.auth = auth,
            KeyspaceRecord::Counters(counters) => self.counters = counters,
            KeyspaceRecord::Past(HistoryState {
                last_dropped_index: cleared,
                last_restore: restored,
                backup_clock,
            }) => {
                self.history.clear(cleared);
                self.last_restore = restored;
                self.backup_clock = backup_clock;
            }
            KeyspaceRecord::Staging(head) => self.staged_restore = Some(StagedRestore::new(head)),
            KeyspaceRecord::Staged(bytes) => {
                let damaged =
                    |detail: &dyn std::fmt::Display| BackupError::Damaged { what: detail.to_string() };
                let record = format::decode(&bytes).map_err(|e| damaged(&e))?;
                let staging = self
                    .staged_restore
                    .as_mut()
                    .ok_or_else(|| damaged(&"a staged record has no staging header"))?;
                staging.add_record(record)?;
            }
            KeyspaceRecord::RaisedIndex(index) => self.raised_index = index,
            KeyspaceRecord::Version(version) => self.version = version,
            KeyspaceRecord::V3(record) => {
                self.v3.load_record(record).map_err(|what| BackupError::Damaged { what: what.into() })?;
            }
        }
        Ok(())
    }
}

/// Takes a snapshot of the keys that an unfinished restore has received. Returns `None` if no record has arrived yet.
fn snapshot_staged_keys(staging: &StagedRestore) -> Option<KeyspaceSnapshot> {
    staging.validator.index().map(|_| staging.keyspace.snapshot())
}

/// Encodes a record of an unfinished backup restore, for storage in a snapshot. Encoding cannot fail, because the record
/// was decoded from the same format earlier.
fn encode_staged_record(record: &KeyspaceRecord) -> Blob {
    format::encode(record).unwrap_or_default().into()
}
