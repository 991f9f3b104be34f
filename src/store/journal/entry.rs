//! On-disk encoding of journal entries. It does not use serde, so that decoded entries can borrow from the input and
//! encoding only copies bytes.

use std::io;
use std::sync::Arc;

use jiff::Timestamp;

use muster_base::util::text::holds_private_key;
use muster_keyspace::{Deadline, EventAction, Key, KeyspaceEvent, NodeKind, NodeWithTtl, TreeNode};
use muster_model::journal::JournalPosition;
use muster_model::records::token::TOKENS_DIR;

/// Maximum size of a value that the journal stores. A change with a larger value is recorded without the value.
pub(crate) const MAX_VALUE_BYTES: usize = 1 << 20;

/// Placeholder that the journal stores instead of a join token's key, because the real key contains the secret's hash.
const MASKED_TOKEN_KEY: &[u8] = b"/muster/tokens/(secret)";

/// Key actions in the order of their on-disk tags: an action's index in this list is the tag of its journal entries.
const ACTIONS_BY_TAG: [EventAction; 7] = [
    EventAction::Set,
    EventAction::Create,
    EventAction::Update,
    EventAction::CompareAndSwap,
    EventAction::Delete,
    EventAction::CompareAndDelete,
    EventAction::Expire,
];
const NON_KEY_ENTRY_TAG: u64 = 15;

/// Flag bit in an entry's tag: the entry includes the key's previous state. The low 4 bits hold the entry's kind.
const HAS_PREV_NODE_FLAG: u64 = 16;
const HAS_REMOVED_KEYS_FLAG: u64 = 32;
const HAS_USER_FLAG: u64 = 64;

pub(crate) fn corruption_error(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what.to_string())
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StoredNodeContent<'a> {
    Value(&'a [u8]),
    Directory,
    RemovedValue,
    RemovedDirectory,
    /// The value was not stored, because it is secret or too large.
    Withheld,
    /// The value is not repeated here. It is stored in the earlier entry that wrote it, whose index is the key's
    /// `modified` index. Both entries are in the same journal part.
    Earlier,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StoredNode<'a> {
    pub content: StoredNodeContent<'a>,
    pub created: u64,
    pub modified: u64,
    /// Expiry time in nanoseconds since 1970, and the remaining TTL in seconds. `None` if the key has no TTL.
    pub expiry: Option<(i64, i64)>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StoredChange<'a> {
    pub action: EventAction,
    pub key: &'a [u8],
    pub node: StoredNode<'a>,
    pub prev: Option<StoredNode<'a>>,
    /// Keys that the directory contained, if this change removed a directory.
    pub removed: Vec<&'a [u8]>,
    pub removed_more: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum StoredEntryBody<'a> {
    Change(StoredChange<'a>),
    /// An event other than a key change, such as a leader election, as the JSON of a `JournalChange`.
    Note(&'a [u8]),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StoredEntry<'a> {
    pub position: JournalPosition,
    /// Time of the change, in milliseconds since 1970.
    pub time: i64,
    /// Name of the user who made the change; empty if unknown.
    pub user: &'a [u8],
    pub body: StoredEntryBody<'a>,
}

pub(crate) fn timestamp_from_millis(time: i64) -> Timestamp {
    Timestamp::from_millisecond(time).unwrap_or_default()
}

pub(crate) fn is_token_key(key: &[u8]) -> bool {
    key.strip_prefix(TOKENS_DIR.as_bytes()).is_some_and(|rest| rest.starts_with(b"/"))
}

fn mask_token_key(key: &Key) -> &[u8] {
    if is_token_key(key.as_bytes()) { MASKED_TOKEN_KEY } else { key.as_bytes() }
}

impl<'a> StoredNode<'a> {
    /// Converts a key to its journal form. Set `is_stored_earlier` if an earlier entry of the current journal part
    /// already holds the key's value; the value is then not stored again.
    fn new(view: &'a NodeWithTtl, is_token: bool, is_stored_earlier: bool) -> Self {
        let node = &*view.node;
        let content = match &node.kind {
            NodeKind::File(_) if is_token => StoredNodeContent::Withheld,
            // A key with a TTL cannot refer to an earlier entry: a refresh changes its index but is not journaled.
            NodeKind::File(_) if is_stored_earlier && node.deadline.is_none() => StoredNodeContent::Earlier,
            NodeKind::File(value) if value.len() > MAX_VALUE_BYTES || holds_private_key(value) => {
                StoredNodeContent::Withheld
            }
            NodeKind::File(value) => StoredNodeContent::Value(value),
            NodeKind::Dir => StoredNodeContent::Directory,
            NodeKind::RemovedFile => StoredNodeContent::RemovedValue,
            NodeKind::RemovedDir => StoredNodeContent::RemovedDirectory,
        };
        let expiry = node.deadline.as_ref().map(|deadline| (deadline.wall, view.ttl));
        Self { content, created: node.created, modified: node.modified, expiry }
    }

    pub(crate) fn value(&self) -> Option<&'a [u8]> {
        if let StoredNodeContent::Value(value) = self.content { Some(value) } else { None }
    }

    fn to_node(self, key: &Key) -> Option<NodeWithTtl> {
        let kind = match self.content {
            StoredNodeContent::Value(value) => NodeKind::File(value.into()),
            StoredNodeContent::Directory => NodeKind::Dir,
            StoredNodeContent::RemovedValue => NodeKind::RemovedFile,
            StoredNodeContent::RemovedDirectory => NodeKind::RemovedDir,
            StoredNodeContent::Withheld | StoredNodeContent::Earlier => return None,
        };
        let deadline = self.expiry.map(|(wall, _)| Box::new(Deadline { clock: 0, wall }));
        let node =
            TreeNode { key: key.clone(), kind, created: self.created, modified: self.modified, deadline };
        Some(NodeWithTtl { node: Arc::new(node), ttl: self.expiry.map_or(0, |(_, ttl)| ttl) })
    }

    fn encode(&self, index: u64, out: &mut Vec<u8>) {
        let kind = match self.content {
            StoredNodeContent::Value(_) => 0,
            StoredNodeContent::Directory => 1,
            StoredNodeContent::RemovedValue => 2,
            StoredNodeContent::RemovedDirectory => 3,
            StoredNodeContent::Withheld => 4,
            StoredNodeContent::Earlier => 5,
        };
        write_leb128(out, kind << 1 | u64::from(self.expiry.is_some()));
        write_leb128(out, index.wrapping_sub(self.modified));
        write_leb128(out, self.modified.wrapping_sub(self.created));
        if let Some((wall, ttl)) = self.expiry {
            write_leb128(out, wall.cast_unsigned());
            write_leb128(out, ttl.cast_unsigned());
        }
        if let StoredNodeContent::Value(value) = self.content {
            write_length_prefixed(out, value);
        }
    }

    fn decode(index: u64, input: &mut EntryDecoder<'a>) -> io::Result<Self> {
        let flags = input.read_leb128()?;
        let modified = index.wrapping_sub(input.read_leb128()?);
        let created = modified.wrapping_sub(input.read_leb128()?);
        let expiry = match flags & 1 {
            0 => None,
            _ => Some((input.read_leb128()?.cast_signed(), input.read_leb128()?.cast_signed())),
        };
        let content = match flags >> 1 {
            0 => StoredNodeContent::Value(input.bytes()?),
            1 => StoredNodeContent::Directory,
            2 => StoredNodeContent::RemovedValue,
            3 => StoredNodeContent::RemovedDirectory,
            4 => StoredNodeContent::Withheld,
            5 => StoredNodeContent::Earlier,
            _ => return Err(corruption_error("a node is of an unknown kind")),
        };
        Ok(Self { content, created, modified, expiry })
    }
}

impl<'a> StoredChange<'a> {
    /// Converts an event to its journal form, without secrets. The journal already has all values written after store
    /// index `stored_after`. If the key's previous value is one of them, only a reference to that value is stored.
    pub(crate) fn new(
        event: &'a KeyspaceEvent,
        removed: &'a [Key],
        removed_more: bool,
        stored_after: u64,
    ) -> Self {
        let is_token = is_token_key(event.key().as_bytes());
        let stored_prev =
            |prev: &'a NodeWithTtl| StoredNode::new(prev, is_token, prev.node.modified > stored_after);
        Self {
            action: event.action,
            key: mask_token_key(event.key()),
            node: StoredNode::new(&event.node, is_token, false),
            prev: event.prev.as_ref().map(stored_prev),
            removed: removed.iter().map(mask_token_key).collect(),
            removed_more,
        }
    }

    /// Removes the old and the new value. Returns whether the change had one.
    pub(crate) fn withhold_values(&mut self) -> bool {
        let mut had_value = false;
        for node in self.prev.iter_mut().chain([&mut self.node]) {
            if matches!(node.content, StoredNodeContent::Value(_) | StoredNodeContent::Earlier) {
                (node.content, had_value) = (StoredNodeContent::Withheld, true);
            }
        }
        had_value
    }

    /// Rebuilds the watch event for this change. Returns `None` if the journal did not store one of its values.
    pub(crate) fn to_event(&self, index: u64) -> Option<KeyspaceEvent> {
        let key = Key::parse(self.key).filter(|_| !is_token_key(self.key))?;
        let prev = match self.prev {
            Some(prev) => Some(prev.to_node(&key)?),
            None => None,
        };
        Some(KeyspaceEvent::new(self.action, index, self.node.to_node(&key)?, prev, false))
    }
}

impl<'a> StoredEntry<'a> {
    /// Appends the encoded entry to `out`. Its index and time are stored as deltas from `base`, which holds those of
    /// the previous entry in the chunk, or zeros for the first entry.
    pub(crate) fn encode(&self, base: (u64, i64), out: &mut Vec<u8>) {
        let flag = |is_set: bool, flag: u64| if is_set { flag } else { 0 };
        let tag = match &self.body {
            StoredEntryBody::Note(_) => NON_KEY_ENTRY_TAG,
            StoredEntryBody::Change(change) => {
                ACTIONS_BY_TAG.iter().position(|action| *action == change.action).unwrap_or_default() as u64
                    | flag(change.prev.is_some(), HAS_PREV_NODE_FLAG)
                    | flag(!change.removed.is_empty(), HAS_REMOVED_KEYS_FLAG)
            }
        };
        write_leb128(out, tag | flag(!self.user.is_empty(), HAS_USER_FLAG));
        write_leb128(out, self.position.index.wrapping_sub(base.0));
        write_leb128(out, self.time.wrapping_sub(base.1).cast_unsigned());
        if !self.user.is_empty() {
            write_length_prefixed(out, self.user);
        }
        match &self.body {
            StoredEntryBody::Note(json) => {
                write_leb128(out, self.position.term);
                write_length_prefixed(out, json);
            }
            StoredEntryBody::Change(change) => {
                write_length_prefixed(out, change.key);
                change.node.encode(self.position.index, out);
                change.prev.iter().for_each(|prev| prev.encode(self.position.index, out));
                if !change.removed.is_empty() {
                    write_leb128(out, (change.removed.len() as u64) << 1 | u64::from(change.removed_more));
                    change.removed.iter().for_each(|key| write_length_prefixed(out, key));
                }
            }
        }
    }

    fn decode(base: (u64, i64), input: &mut EntryDecoder<'a>) -> io::Result<Self> {
        let tag = input.read_leb128()?;
        let mut position = JournalPosition::at(base.0.wrapping_add(input.read_leb128()?));
        let time = base.1.wrapping_add(input.read_leb128()?.cast_signed());
        let user = if tag & HAS_USER_FLAG == 0 { &[] } else { input.bytes()? };
        if tag & NON_KEY_ENTRY_TAG == NON_KEY_ENTRY_TAG {
            position.term = input.read_leb128()?;
            return Ok(Self { position, time, user, body: StoredEntryBody::Note(input.bytes()?) });
        }
        let action = *ACTIONS_BY_TAG
            .get((tag & NON_KEY_ENTRY_TAG) as usize)
            .ok_or_else(|| corruption_error("an action is unknown"))?;
        let (key, node) = (input.bytes()?, StoredNode::decode(position.index, input)?);
        let prev =
            (tag & HAS_PREV_NODE_FLAG != 0).then(|| StoredNode::decode(position.index, input)).transpose()?;
        let count = if tag & HAS_REMOVED_KEYS_FLAG == 0 { 0 } else { input.read_leb128()? };
        let removed = (0..count >> 1).map(|_| input.bytes()).collect::<io::Result<_>>()?;
        let change = StoredChange { action, key, node, prev, removed, removed_more: count & 1 == 1 };
        Ok(Self { position, time, user, body: StoredEntryBody::Change(change) })
    }

    pub(crate) fn decode_chunk(chunk: &'a [u8]) -> io::Result<Vec<Self>> {
        let (mut input, mut entries) = (EntryDecoder(chunk), Vec::<Self>::new());
        while !input.0.is_empty() {
            let base = entries.last().map_or((0, 0), |last| (last.position.index, last.time));
            entries.push(Self::decode(base, &mut input)?);
        }
        Ok(entries)
    }
}

/// Appends `number` as LEB128.
pub(crate) fn write_leb128(out: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

pub(crate) fn write_length_prefixed(out: &mut Vec<u8>, bytes: &[u8]) {
    write_leb128(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

/// Decoder for journal entries. Holds the input that has not been read yet.
pub(crate) struct EntryDecoder<'a>(pub &'a [u8]);

impl<'a> EntryDecoder<'a> {
    pub(crate) fn read_leb128(&mut self) -> io::Result<u64> {
        let mut number = 0;
        for (position, byte) in self.0.iter().take(10).enumerate() {
            number |= u64::from(byte & 0x7f) << (7 * position);
            if byte & 0x80 == 0 {
                self.0 = &self.0[position + 1..];
                return Ok(number);
            }
        }
        Err(corruption_error("a number is truncated"))
    }

    pub(crate) fn bytes(&mut self) -> io::Result<&'a [u8]> {
        let length = usize::try_from(self.read_leb128()?).unwrap_or(usize::MAX);
        let (bytes, rest) =
            self.0.split_at_checked(length).ok_or_else(|| corruption_error("a value is truncated"))?;
        self.0 = rest;
        Ok(bytes)
    }
}
