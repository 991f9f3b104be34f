//! Reads some v2 nodes of a backup, and streams the backup with some of them replaced. The store decides none of that.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io::{self, Read};
use std::sync::Arc;

use muster_base::clock::NANOS_PER_SECOND;
use muster_base::util::collect::CollectMap;
use muster_format::VERSION_0_2;
use muster_keyspace::auth::AuthState;
use muster_keyspace::backup::{
    BackupAccessControl, BackupEncoder, BackupError, BackupReader, BackupSummary, for_each_record,
};
use muster_keyspace::v3::V3Record;
use muster_keyspace::{Deadline, Key, KeyspaceRecord, NodeKind, TreeNode};
use muster_model::tree::{NodeEdits, StoredNode, StoredNodes};

const READ_BUFFER_BYTES: usize = 1 << 20;

/// The v2 users and roles of a cluster, which outlast a restore.
#[derive(Clone)]
pub struct KeptAccess(Arc<AuthState>);

/// Finds the v2 users and roles in a backup that arrives in pieces.
#[derive(Default)]
pub struct AccessReader {
    reader: BackupReader,
    found: Option<KeptAccess>,
}

impl AccessReader {
    pub fn push(&mut self, bytes: &[u8]) -> Result<(), BackupError> {
        self.reader.push(bytes);
        while let Some(chunk) = self.reader.next_chunk()? {
            for_each_record(&chunk, |record| {
                if let KeyspaceRecord::Auth(auth) = record {
                    self.found = Some(KeptAccess(auth));
                }
                Ok::<_, BackupError>(())
            })?;
        }
        Ok(())
    }

    /// Returns the users and roles if they keep anonymous clients out better than those of `other`.
    pub fn finish(self, other: BackupAccessControl) -> Result<Option<KeptAccess>, BackupError> {
        let own = self.reader.finish()?.access;
        let is_stricter = !other.is_v2_enabled || other.has_guest_permissions && !own.has_guest_permissions;
        Ok(self.found.filter(|_| own.is_v2_enabled && is_stricter))
    }
}

/// Decodes a backup that has been verified, a part at a time.
struct Records<R> {
    input: R,
    /// `None` after the end.
    reader: Option<BackupReader>,
    expected: BackupSummary,
    buffer: Vec<u8>,
}

impl<R: Read> Records<R> {
    fn new(input: R, summary: &BackupSummary) -> Self {
        Self {
            input,
            reader: Some(BackupReader::default()),
            expected: summary.clone(),
            buffer: vec![0; READ_BUFFER_BYTES],
        }
    }

    /// Returns the next records, of which there may be none yet, or `None` at the end.
    fn next(&mut self) -> io::Result<Option<Vec<KeyspaceRecord>>> {
        let Some(mut reader) = self.reader.take() else { return Ok(None) };
        let length = self.input.read(&mut self.buffer)?;
        if length == 0 {
            let is_unchanged = reader.finish().map_err(io::Error::other)? == self.expected;
            return if is_unchanged {
                Ok(None)
            } else {
                Err(io::Error::other("the file changed while being read"))
            };
        }
        reader.push(&self.buffer[..length]);
        let mut records = Vec::new();
        while let Some(chunk) = reader.next_chunk().map_err(io::Error::other)? {
            let collect = |record| {
                records.push(record);
                Ok::<_, BackupError>(())
            };
            for_each_record(&chunk, collect).map_err(io::Error::other)?;
        }
        self.reader = Some(reader);
        Ok(Some(records))
    }
}

/// Returns `directories` and the nodes below them. Leaves out hidden keys, as a listing does, and nodes that are not text.
pub fn read_nodes(
    input: impl Read,
    summary: &BackupSummary,
    directories: &[&str],
) -> io::Result<StoredNodes> {
    let (mut records, mut nodes, mut clock) = (Records::new(input, summary), StoredNodes::new(), 0);
    while let Some(part) = records.next()? {
        for record in part {
            match record {
                KeyspaceRecord::Head { now, .. } => clock = now.clock,
                KeyspaceRecord::Node(node) => {
                    let contains = |directory: &[u8]| {
                        node.key.as_bytes() == directory
                            || node.key.is_below(directory) && !node.key.is_hidden_from(directory)
                    };
                    if directories.iter().any(|directory| contains(directory.as_bytes())) {
                        nodes.extend(stored_node(&node, clock));
                    }
                }
                _ => {}
            }
        }
    }
    Ok(nodes)
}

fn stored_node(node: &TreeNode, clock: i64) -> Option<(String, StoredNode)> {
    let [key, value] =
        [node.key.as_bytes(), node.value()].map(|bytes| str::from_utf8(bytes).ok().map(String::from));
    let stored = StoredNode {
        value: (!node.is_dir()).then_some(value?),
        created_index: node.created,
        modified_index: node.modified,
        ttl: node.deadline.as_ref().map(|deadline| deadline.seconds_left(clock)),
    };
    Some((key?, stored))
}

/// A backup file with edited nodes. A directory that is left out takes its content along, and one that an added node needs is
/// added.
pub struct EditedBackup<R> {
    records: Records<R>,
    /// `None` after the end.
    encoder: Option<BackupEncoder>,
    output: VecDeque<u8>,
    /// The edits whose place in the order of the keys has not come yet.
    edits: BTreeMap<Key, Option<StoredNode>>,
    /// The directories that added nodes need, until their place has come.
    parents: BTreeSet<Key>,
    /// The last node that was left out, or replaced by a value.
    dropped: Option<Key>,
    /// The backup's index, raised to that of the newest edit.
    index: u64,
    /// The time of the backup on the cluster clock and the wall clock, from which its TTLs count.
    taken_at: (i64, i64),
    revision_bump: u64,
    /// The backup's format can hold a v3 revision, and the backup has none.
    lacks_v3_head: bool,
    access: Option<KeptAccess>,
}

impl<R: Read> EditedBackup<R> {
    pub fn new(input: R, summary: &BackupSummary, edits: NodeEdits) -> io::Result<Self> {
        let (encoder, start) =
            BackupEncoder::begin(&summary.info, summary.required_version).map_err(io::Error::other)?;
        let edits = edits
            .into_iter()
            .filter_map(|(key, node)| Some((Key::parse(key.as_bytes())?, node)))
            .collect_map();
        let added = edits.iter().filter(|(_, node)| node.is_some());
        let parents = added
            .flat_map(|(key, _)| key.ancestors().filter_map(Key::parse))
            .filter(|key| !key.is_root())
            .collect();
        Ok(Self {
            records: Records::new(input, summary),
            encoder: Some(encoder),
            output: start.to_vec().into(),
            index: edits.values().flatten().map(|node| node.modified_index).fold(summary.index, u64::max),
            edits,
            parents,
            dropped: None,
            taken_at: (0, 0),
            revision_bump: 0,
            access: None,
            lacks_v3_head: summary.v3.is_none() && summary.required_version >= VERSION_0_2,
        })
    }

    /// Adds `amount` to the store index and to the v3 revision, and marks all earlier revisions as compacted.
    pub fn with_bumped_revision(self, amount: u64) -> Self {
        Self { revision_bump: amount, ..self }
    }

    /// Replaces the backup's v2 users and roles.
    pub fn with_access(self, access: Option<KeptAccess>) -> Self {
        Self { access, ..self }
    }

    fn push(&mut self, record: &KeyspaceRecord) -> Result<(), BackupError> {
        if let Some(encoder) = &mut self.encoder {
            self.output.extend(encoder.push(record)?.as_deref().unwrap_or_default());
        }
        Ok(())
    }

    /// Writes the node that `key` has after the edits. `original` is the backup's.
    fn push_node(&mut self, key: Key, original: Option<Arc<TreeNode>>) -> Result<(), BackupError> {
        let is_dropped = self.dropped.as_ref().is_some_and(|dropped| key.is_below(dropped.as_bytes()));
        let node = match self.edits.remove(&key) {
            Some(edit) => edit.map(|node| self.tree_node(&key, node)),
            None => original.filter(|_| !is_dropped),
        };
        let node = match self.parents.remove(&key) {
            true if node.as_ref().is_none_or(|node| !node.is_dir()) => Some(self.tree_node(
                &key,
                StoredNode { created_index: self.index, modified_index: self.index, ..Default::default() },
            )),
            _ => node,
        };
        if !is_dropped && node.as_ref().is_none_or(|node| !node.is_dir()) {
            self.dropped = Some(key);
        }
        node.map_or(Ok(()), |node| self.push(&KeyspaceRecord::Node(node)))
    }

    fn tree_node(&self, key: &Key, node: StoredNode) -> Arc<TreeNode> {
        let (clock, wall) = self.taken_at;
        let nanos = node.ttl.map(|seconds| seconds.max(1).saturating_mul(NANOS_PER_SECOND));
        Arc::new(TreeNode {
            key: key.clone(),
            kind: node.value.map_or(NodeKind::Dir, |value| NodeKind::File(value.as_str().into())),
            created: node.created_index,
            modified: node.modified_index,
            deadline: nanos.map(|nanos| {
                Box::new(Deadline { clock: clock.saturating_add(nanos), wall: wall.saturating_add(nanos) })
            }),
        })
    }

    /// Writes the added nodes that sort before `end`, or all that remain.
    fn push_added_nodes(&mut self, end: Option<&Key>) -> Result<(), BackupError> {
        loop {
            let next = self.edits.keys().next().into_iter().chain(self.parents.first()).min();
            let Some(key) = next.filter(|key| end.is_none_or(|end| *key < end)).cloned() else {
                return Ok(());
            };
            self.push_node(key, None)?;
        }
    }

    fn edit(&mut self, record: KeyspaceRecord) -> Result<(), BackupError> {
        match record {
            KeyspaceRecord::Head { now, members, .. } => {
                self.taken_at = (now.clock, now.wall);
                let index = self.index.saturating_add(self.revision_bump);
                self.push(&KeyspaceRecord::Head { index, now, members })
            }
            KeyspaceRecord::V3(V3Record::Head { revision, last_lease_id, alarms, .. })
                if self.revision_bump > 0 =>
            {
                let revision = revision.saturating_add_unsigned(self.revision_bump);
                let head = V3Record::Head { revision, compact_revision: revision, last_lease_id, alarms };
                self.push(&KeyspaceRecord::V3(head))
            }
            KeyspaceRecord::Node(node) => {
                self.push_added_nodes(Some(&node.key))?;
                self.push_node(node.key.clone(), Some(node))
            }
            KeyspaceRecord::Auth(_) if self.access.is_some() => Ok(()),
            other => self.push(&other),
        }
    }

    fn finish(&mut self) -> Result<(), BackupError> {
        self.push_added_nodes(None)?;
        if let Some(KeptAccess(auth)) = self.access.take() {
            self.push(&KeyspaceRecord::Auth(auth))?;
        }
        if self.revision_bump > 0 && self.lacks_v3_head {
            let head =
                V3Record::Head { revision: 1, compact_revision: -1, last_lease_id: 0, alarms: Vec::new() };
            self.edit(KeyspaceRecord::V3(head))?;
        }
        if let Some(encoder) = self.encoder.take() {
            self.output.extend(&encoder.finish()?[..]);
        }
        Ok(())
    }
}

impl<R: Read> Read for EditedBackup<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.output.is_empty() && self.encoder.is_some() {
            let edited = match self.records.next()? {
                Some(part) => part.into_iter().try_for_each(|record| self.edit(record)),
                None => self.finish(),
            };
            edited.map_err(io::Error::other)?;
        }
        self.output.read(buffer)
    }
}
