//! The v3 keys at and around one path, and their translation to v2 nodes.

use std::collections::BTreeMap;

use muster_base::util::collect::CollectMap;
use muster_proto::{
    Bytes, KeyValue, RangeRequest, RequestOp, ResponseHeader, TxnOperation, TxnRequest, TxnResponse,
    TxnResult,
};

use super::path::{self, KeyPath};
use crate::error::{ClientError, EtcdError};
use crate::response::{KeyNode, KeyResponse};

/// Error codes of etcd's v2 API that the v3 backend emulates.
#[derive(Clone, Copy, Debug)]
pub(super) enum V2ErrorCode {
    KeyNotFound = 100,
    CompareFailed = 101,
    NotAFile = 102,
    NotADirectory = 104,
    KeyExists = 105,
    RootIsReadOnly = 107,
    DirectoryNotEmpty = 108,
}

/// Snapshot, at one revision, of the v3 keys for `path`, its parent directories and its contents.
#[derive(Clone, Debug)]
pub(super) struct PathSnapshot {
    pub path: KeyPath,
    pub header: ResponseHeader,
    /// The v3 keys that represent `path` and its parent directories: `KEY` for a file, and `KEY/` for a directory.
    pub entries: BTreeMap<Bytes, KeyValue>,
    /// Keys read so far below the path, excluding the directory marker and tombstones.
    pub contents: Vec<KeyValue>,
    /// Last key read into `contents` if the server has more keys to list; `None` once the listing is complete.
    pub more_after: Option<Bytes>,
}

/// Returns the v3 keys to look up for `path` and its parents: a file key and a directory marker key for each.
pub(super) fn file_and_marker_keys(path: &KeyPath) -> impl Iterator<Item = Bytes> {
    let paths = path.parents().chain((!path.is_root()).then(|| path.as_str()));
    paths.flat_map(|path| [path::to_bytes(path), path::dir_marker_key(path)])
}

/// Converts a revision to a v2 index.
pub(super) fn revision_to_index(revision: i64) -> u64 {
    revision.try_into().unwrap_or_default()
}

pub(super) fn to_request_op(request: TxnOperation) -> RequestOp {
    RequestOp { request: Some(request) }
}

/// Converts a v3 key to a v2 node. A key that ends in `/` becomes a directory. The node's TTL and children are left
/// unset.
pub(super) fn to_v2_node(entry: &KeyValue) -> KeyNode {
    let key = String::from_utf8_lossy(&entry.key);
    let dir = key.strip_suffix('/');
    KeyNode {
        key: dir.unwrap_or(&key).into(),
        dir: dir.is_some(),
        value: dir.is_none().then(|| String::from_utf8_lossy(&entry.value).into()),
        created_index: revision_to_index(entry.create_revision),
        modified_index: revision_to_index(entry.mod_revision),
        ..KeyNode::default()
    }
}

pub(super) fn key_response(
    action: &str,
    node: KeyNode,
    prev_node: Option<KeyNode>,
    header: &ResponseHeader,
) -> KeyResponse {
    let (index, raft_term) = (revision_to_index(header.revision), header.raft_term);
    KeyResponse { action: action.into(), node, prev_node, index, raft_index: 0, raft_term }
}

impl PathSnapshot {
    /// Returns a read-only transaction that fetches a `PathSnapshot`, with at most `limit` keys below `path`.
    pub(crate) fn build_read_txn(path: &KeyPath, limit: i64, serializable: bool) -> TxnRequest {
        let entries = file_and_marker_keys(path).map(|key| RangeRequest { key, ..Default::default() });
        let ranges = entries.chain([RangeRequest { limit, ..path.contents_range() }]);
        let read = |range| to_request_op(TxnOperation::Range(RangeRequest { serializable, ..range }));
        TxnRequest { success: ranges.map(read).collect(), ..Default::default() }
    }

    /// Parses the response to [`PathSnapshot::build_read_txn`]. Returns `None` if it has an unexpected shape.
    pub(crate) fn parse(path: &KeyPath, response: TxnResponse) -> Option<Self> {
        let ranges = response.responses.into_iter().map(|result| match result.response {
            Some(TxnResult::Range(range)) => Some(range),
            _ => None,
        });
        let mut ranges: Vec<_> = ranges.collect::<Option<_>>()?;
        let page = ranges.pop().filter(|_| ranges.len() == file_and_marker_keys(path).count())?;
        let entries = ranges.into_iter().flat_map(|range| range.kvs).map(|entry| (entry.key.clone(), entry));
        let (header, entries) = (response.header?, entries.collect_map());
        let mut state = Self { path: path.clone(), header, entries, contents: Vec::new(), more_after: None };
        state.add_page(page.kvs, page.more);
        Some(state)
    }

    pub(crate) fn add_page(&mut self, page: Vec<KeyValue>, has_more: bool) {
        self.more_after = page.last().filter(|_| has_more).map(|last| last.key.clone());
        let marker = path::dir_marker_key(self.path.as_str());
        self.contents
            .extend(page.into_iter().filter(|entry| entry.key != marker && !path::is_tombstone(&entry.key)));
    }

    /// Returns the first key of the next page of a directory listing, or `None` if the listing is complete. A
    /// non-recursive listing skips the remaining keys of the subdirectory in which the previous page ended.
    pub(crate) fn next_page_start(&self, recursive: bool) -> Option<Bytes> {
        let last = self.more_after.as_ref().filter(|_| self.file().is_none())?;
        let name_start = self.path.as_str().len() + 1;
        let slash = last.iter().skip(name_start).position(|byte| *byte == b'/');
        Some(match slash.filter(|_| !recursive && !path::is_tombstone(last)) {
            Some(slash) => [&last[..name_start + slash], b"0"].concat().into(),
            None => [&last[..], b"\0"].concat().into(),
        })
    }

    pub(crate) fn file(&self) -> Option<&KeyValue> {
        self.entries.get(self.path.as_str().as_bytes())
    }

    pub(crate) fn dir_marker_entry(&self, dir: &str) -> Option<&KeyValue> {
        self.entries.get(&path::dir_marker_key(dir))
    }

    /// Returns the v3 entry for the path: its file key or its directory marker key (`DIR/`).
    pub(crate) fn entry(&self) -> Option<&KeyValue> {
        self.file().or_else(|| self.dir_marker_entry(self.path.as_str()))
    }

    pub(crate) fn has_keys_below(&self) -> bool {
        !self.contents.is_empty() || self.more_after.is_some()
    }

    /// Returns whether the path is a directory. The key `PATH/` normally marks a directory. Other v3 clients do not
    /// write that key, so any key below the path also counts.
    pub(crate) fn is_dir(&self) -> bool {
        self.file().is_none() && (self.path.is_root() || self.entry().is_some() || self.has_keys_below())
    }

    /// Returns the lease id of the nearest parent directory that has a lease, or 0 if no parent has one.
    pub(crate) fn inherited_lease(&self) -> i64 {
        let leases =
            self.path.parents().filter_map(|parent| self.dir_marker_entry(parent)).map(|marker| marker.lease);
        leases.filter(|lease| *lease != 0).last().unwrap_or(0)
    }

    /// Returns the id of the lease attached to this path. Returns `None` if there is no lease, or if the lease is
    /// inherited from a parent directory.
    pub(crate) fn own_lease(&self) -> Option<i64> {
        self.entry().map(|entry| entry.lease).filter(|lease| ![0, self.inherited_lease()].contains(lease))
    }

    /// Returns the v2 node for this path, or `None` if the path does not exist. The node's TTL and children are left
    /// unset.
    pub(crate) fn node(&self) -> Option<KeyNode> {
        let unmarked = || KeyNode { key: self.path.as_str().into(), dir: true, ..KeyNode::default() };
        self.entry().map(to_v2_node).or_else(|| self.is_dir().then(unmarked))
    }

    pub(crate) fn require_parents_are_dirs(&self) -> Result<(), ClientError> {
        match self.path.parents().find(|parent| self.entries.contains_key(parent.as_bytes())) {
            Some(file) => Err(self.v2_error_with_cause(V2ErrorCode::NotADirectory, file)),
            None => Ok(()),
        }
    }

    pub(crate) fn require_node(&self) -> Result<KeyNode, ClientError> {
        self.require_parents_are_dirs()?;
        self.node().ok_or_else(|| self.v2_error(V2ErrorCode::KeyNotFound))
    }

    pub(crate) fn v2_error(&self, refusal: V2ErrorCode) -> ClientError {
        self.v2_error_with_cause(refusal, self.path.as_str())
    }

    pub(crate) fn v2_error_with_cause(&self, refusal: V2ErrorCode, cause: &str) -> ClientError {
        let message = match refusal {
            V2ErrorCode::KeyNotFound => "Key not found",
            V2ErrorCode::CompareFailed => "Compare failed",
            V2ErrorCode::NotAFile => "Not a file",
            V2ErrorCode::NotADirectory => "Not a directory",
            V2ErrorCode::KeyExists => "Key already exists",
            V2ErrorCode::RootIsReadOnly => "Root is read only",
            V2ErrorCode::DirectoryNotEmpty => "Directory not empty",
        };
        let (code, index) = (refusal as u32, revision_to_index(self.header.revision));
        ClientError::Api(EtcdError { code, message: message.into(), cause: cause.into(), index })
    }

    /// Returns the v2 node for this path, with its children sorted by name. Calls `on_lease` with each node that has
    /// its own lease, so that the caller can fill in the TTL.
    pub(crate) fn node_with_children(
        &self,
        recursive: bool,
        on_lease: &mut impl FnMut(&mut KeyNode, i64),
    ) -> Result<KeyNode, ClientError> {
        let mut top = self.require_node()?;
        if let Some(lease) = self.own_lease() {
            on_lease(&mut top, lease);
        }
        if top.dir {
            let visible = self.contents.iter().filter_map(|entry| {
                let relative =
                    path::relative_path(std::str::from_utf8(&entry.key).ok()?, self.path.as_str())?;
                (!path::is_hidden(relative)).then_some((relative, entry))
            });
            let lease = self.own_lease().unwrap_or_else(|| self.inherited_lease());
            let depth = if recursive { MAX_LISTING_DEPTH } else { 1 };
            top.nodes = build_child_nodes(&top.key, &visible.collect::<Vec<_>>(), lease, depth, on_lease);
        }
        Ok(top)
    }
}

/// Maximum depth of a recursive listing. It bounds the recursion if other tools have written deeply nested keys.
const MAX_LISTING_DEPTH: usize = 32;

/// Builds the v2 child nodes of `dir`. `entries` holds the v3 keys below `dir` in key order, each with its path
/// relative to `dir`.
fn build_child_nodes(
    dir: &str,
    mut entries: &[(&str, &KeyValue)],
    dir_lease: i64,
    depth: usize,
    on_lease: &mut impl FnMut(&mut KeyNode, i64),
) -> Vec<KeyNode> {
    let mut nodes = Vec::new();
    while let Some((relative, first)) = entries.first().filter(|_| depth > 0) {
        let (mut child, lease, count) = match relative.split_once('/') {
            None => (to_v2_node(first), first.lease, 1),
            Some((name, rest)) => {
                let below =
                    entries.iter().map_while(|(key, entry)| Some((path::relative_path(key, name)?, *entry)));
                let below: Vec<_> = below.collect();
                let has_marker = rest.is_empty();
                let unmarked = || KeyNode { key: format!("{dir}/{name}"), dir: true, ..KeyNode::default() };
                let (mut child, lease) =
                    if has_marker { (to_v2_node(first), first.lease) } else { (unmarked(), dir_lease) };
                child.nodes = build_child_nodes(
                    &child.key,
                    &below[usize::from(has_marker)..],
                    lease,
                    depth - 1,
                    on_lease,
                );
                (child, lease, below.len())
            }
        };
        if lease != 0 && lease != dir_lease {
            on_lease(&mut child, lease);
        }
        nodes.push(child);
        entries = &entries[count..];
    }
    nodes.sort_by(|a, b| a.key.cmp(&b.key));
    nodes
}
