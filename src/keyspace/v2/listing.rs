//! Renders the JSON response to a GET request in chunks. Between chunks the renderer holds only a cursor and a snapshot
//! of the key tree. The snapshot shares unchanged nodes with the live tree.

use std::mem;
use std::sync::Arc;

use super::json;
use crate::{KeyTree, TreeNode};

/// Maximum number of tree nodes visited while rendering one chunk of a directory listing. Hidden keys count too,
/// although they are not listed.
const MAX_NODES_PER_CHUNK: usize = 4096;

/// Maximum number of bytes of a large value that are JSON-escaped at a time. The escaped output can be six times as
/// long.
const VALUE_CHUNK_BYTES: usize = 16 << 10;

const MAX_PREALLOCATED_BYTES: usize = 128 << 10;

/// Renders the JSON response to a GET request for a key or directory, one chunk at a time.
#[derive(Debug)]
pub struct ListingRenderer {
    /// Snapshot of the key tree from which a directory is listed. It is left empty if the request is for a single key.
    tree: KeyTree,
    state: RenderState,
}

/// Part of the response to write next.
#[derive(Debug)]
enum RenderStage {
    Begin,
    /// The rest of this key's value is written next, starting at the given byte offset.
    Value(Arc<TreeNode>, usize),
    /// The remaining entries of the directory listing are written next.
    Nodes,
    End,
}

#[derive(Debug)]
struct RenderState {
    /// The requested key or directory; `None` for the root.
    requested_node: Option<Arc<TreeNode>>,
    recursive: bool,
    /// Cluster clock time used to compute remaining TTLs.
    clock: i64,
    stage: RenderStage,
    /// Position at which the listing resumes: the last visited key, and whether to skip that key's descendants. `None`
    /// before the first key.
    cursor: Option<(Arc<TreeNode>, bool)>,
    /// Subdirectories whose JSON objects have been started but not closed yet, outermost first.
    open_directories: Vec<Arc<TreeNode>>,
    /// Whether no child of the current directory has been written yet.
    is_first_child: bool,
    /// Whether the `nodes` array of the requested directory has been opened.
    has_nodes_array: bool,
}

impl ListingRenderer {
    /// Creates a renderer for the node `requested` (`None` for the root) and its children, or all descendants if
    /// `recursive`. Omits hidden nodes and computes TTLs at cluster time `clock`.
    pub(crate) fn new(tree: &KeyTree, requested: Option<Arc<TreeNode>>, recursive: bool, clock: i64) -> Self {
        let is_file = requested.as_ref().is_some_and(|node| !node.is_dir());
        let tree = if is_file { KeyTree::default() } else { tree.clone() };
        let cursor = requested.clone().map(|node| (node, false));
        let state = RenderState {
            requested_node: requested,
            recursive,
            clock,
            stage: RenderStage::Begin,
            cursor,
            open_directories: Vec::new(),
            is_first_child: true,
            has_nodes_array: false,
        };
        Self { tree, state }
    }

    pub fn is_finished(&self) -> bool {
        matches!(self.state.stage, RenderStage::End)
    }

    /// Renders the next chunk of JSON. `bytes` is the target size, which the chunk can exceed by about 100 KiB. Each
    /// call visits a limited number of nodes, so the chunk can be short or empty if many of them are hidden.
    pub fn next_chunk(&mut self, bytes: usize) -> Vec<u8> {
        let Self { tree, state } = self;
        let mut out = Vec::with_capacity(state.capacity_hint().min(bytes).min(MAX_PREALLOCATED_BYTES));
        let mut node_budget = MAX_NODES_PER_CHUNK;
        while out.len() < bytes && node_budget > 0 {
            match mem::replace(&mut state.stage, RenderStage::End) {
                RenderStage::Begin => state.write_start(&mut out, bytes),
                RenderStage::Value(node, from) => state.write_value_chunk(node, from, &mut out, bytes),
                RenderStage::Nodes => state.write_nodes(tree, &mut out, bytes, &mut node_budget),
                RenderStage::End => break,
            }
        }
        out
    }
}

impl RenderState {
    /// Returns the expected size of the next chunk, or `usize::MAX` if unknown.
    fn capacity_hint(&self) -> usize {
        match &self.stage {
            RenderStage::Begin => 256 + self.requested_node.as_ref().map_or(0, |node| node.value().len()),
            RenderStage::Value(..) | RenderStage::Nodes => usize::MAX,
            RenderStage::End => 0,
        }
    }

    fn write_start(&mut self, out: &mut Vec<u8>, limit: usize) {
        out.extend_from_slice(b"{\"action\":\"get\",\"node\":{");
        self.stage = match self.requested_node.clone() {
            None => {
                out.extend_from_slice(b"\"dir\":true");
                RenderStage::Nodes
            }
            Some(node) if node.is_dir() => {
                json::write_fields_before_children(out, &node, node.seconds_left(self.clock));
                RenderStage::Nodes
            }
            Some(node) => return self.write_file(node, out, limit),
        };
    }

    /// Writes a key and its value as JSON. If the value is long, writes only the text before it. Later calls to
    /// `write_value_chunk` write the rest.
    fn write_file(&mut self, node: Arc<TreeNode>, out: &mut Vec<u8>, limit: usize) {
        if node.value().len() <= value_chunk_bytes(limit) {
            json::write_fields_before_children(out, &node, node.seconds_left(self.clock));
            return self.end_file(&node, out);
        }
        json::write_key_field(out, &node);
        out.extend_from_slice(b",\"value\":\"");
        self.stage = RenderStage::Value(node, 0);
    }

    fn write_value_chunk(&mut self, node: Arc<TreeNode>, from: usize, out: &mut Vec<u8>, limit: usize) {
        let value = node.value();
        let to = json::floor_char_boundary(value, from + value_chunk_bytes(limit));
        json::write_escaped(out, &value[from..to]);
        if to < value.len() {
            self.stage = RenderStage::Value(node, to);
            return;
        }
        out.push(b'"');
        json::write_ttl_fields(out, &node, node.seconds_left(self.clock));
        self.end_file(&node, out);
    }

    fn end_file(&mut self, node: &TreeNode, out: &mut Vec<u8>) {
        json::write_index_fields(out, node);
        out.push(b'}');
        self.stage = RenderStage::Nodes;
        if self.requested_node.as_ref().is_some_and(|requested| !requested.is_dir()) {
            out.extend_from_slice(b"}\n");
            self.stage = RenderStage::End;
        }
    }

    /// Appends the next entries of the directory listing to `out`. Stops when `out` reaches `limit` bytes, when
    /// `node_budget` runs out, or at a value that is too long to write at once. Uses no recursion, so deep trees cannot
    /// overflow the stack.
    fn write_nodes(&mut self, tree: &KeyTree, out: &mut Vec<u8>, limit: usize, node_budget: &mut usize) {
        self.stage = RenderStage::Nodes;
        let requested = self.requested_node.clone();
        let dir = requested.as_ref().map_or(&b""[..], |node| node.key.as_bytes());
        let start = self.cursor.take();
        let mut cursor = start.as_ref().map(|(node, skip_subtree)| (node, *skip_subtree));
        let path = start.as_ref().map_or(dir, |(node, _)| node.key.as_bytes());
        let mut following =
            tree.nodes_after(path, start.as_ref().is_some_and(|(_, skip_subtree)| *skip_subtree));
        while out.len() < limit && *node_budget > 0 && matches!(self.stage, RenderStage::Nodes) {
            let Some(node) = following.next().filter(|node| node.key.is_below(dir)) else {
                self.write_end(out);
                return;
            };
            *node_budget -= 1;
            let path = node.key.as_bytes();
            while self
                .open_directories
                .last()
                .is_some_and(|ancestor| !node.key.is_below(ancestor.key.as_bytes()))
            {
                self.close_directory(out);
            }
            let hidden = node.key.is_hidden_from(parent(path));
            if !hidden {
                self.write_child(node, out, limit);
            }
            let skip_subtree = node.is_dir() && (hidden || !self.recursive);
            cursor = Some((node, skip_subtree));
            if skip_subtree {
                following = tree.nodes_after(path, true);
            }
        }
        self.cursor = cursor.map(|(node, skip_subtree)| (node.clone(), skip_subtree));
    }

    /// Writes one entry of the directory listing. In a recursive listing, a subdirectory's JSON object is left unclosed
    /// so that its children can follow.
    fn write_child(&mut self, node: &Arc<TreeNode>, out: &mut Vec<u8>, limit: usize) {
        out.extend_from_slice(if self.is_first_child { b",\"nodes\":[{" } else { b",{" });
        self.is_first_child = false;
        self.has_nodes_array |= self.open_directories.is_empty();
        if !node.is_dir() {
            return self.write_file(node.clone(), out, limit);
        }
        json::write_fields_before_children(out, node, node.seconds_left(self.clock));
        if self.recursive {
            self.open_directories.push(node.clone());
            self.is_first_child = true;
        } else {
            json::write_index_fields(out, node);
            out.push(b'}');
        }
    }

    /// Closes the JSON object of the innermost open directory.
    fn close_directory(&mut self, out: &mut Vec<u8>) {
        if !mem::take(&mut self.is_first_child) {
            out.push(b']');
        }
        if let Some(node) = self.open_directories.pop() {
            json::write_index_fields(out, &node);
        }
        out.push(b'}');
    }

    fn write_end(&mut self, out: &mut Vec<u8>) {
        while !self.open_directories.is_empty() {
            self.close_directory(out);
        }
        if self.has_nodes_array {
            out.push(b']');
        }
        if let Some(requested) = &self.requested_node {
            json::write_index_fields(out, requested);
        }
        out.extend_from_slice(b"}}\n");
        self.stage = RenderStage::End;
    }
}

/// Returns how many bytes of a value to write per step, given a chunk size of `limit` bytes. The result is at least
/// four, so that any UTF-8 character fits.
fn value_chunk_bytes(limit: usize) -> usize {
    limit.clamp(4, VALUE_CHUNK_BYTES)
}

fn parent(path: &[u8]) -> &[u8] {
    let end = path.iter().rposition(|b| *b == b'/').unwrap_or(0);
    &path[..end]
}

#[cfg(test)]
#[path = "listing_test.rs"]
mod tests;
