//! Renders the response to a get in chunks. Between chunks it holds only a cursor and a snapshot of the tree, which
//! shares unchanged nodes with the live one.

use std::mem;
use std::sync::Arc;

use super::json;
use super::{KeyTree, TreeNode};

/// Limit on the nodes visited per chunk, including hidden ones that produce no output.
const MAX_NODES_PER_CHUNK: usize = 4096;

/// Bytes of a value that are written per step. Escaping can expand them sixfold.
const VALUE_STEP_BYTES: usize = 16 << 10;

const MAX_PREALLOCATED_BYTES: usize = 128 << 10;

/// Incremental JSON renderer for the response to a get.
#[derive(Debug)]
pub struct ListingRenderer {
    /// Snapshot of the whole tree; empty if a file was requested.
    tree: KeyTree,
    walk: RenderState,
}

/// Part of the response to write next.
#[derive(Debug)]
enum RenderStage {
    Begin,
    /// A file's value, from this byte offset.
    Value(Arc<TreeNode>, usize),
    /// The nodes after the cursor.
    Nodes,
    End,
}

#[derive(Debug)]
struct RenderState {
    /// The requested node; `None` for the root.
    requested: Option<Arc<TreeNode>>,
    recursive: bool,
    /// Cluster clock time used to compute remaining TTLs.
    clock: i64,
    stage: RenderStage,
    /// Last visited node, and whether to skip its descendants; `None` before the first node.
    cursor: Option<(Arc<TreeNode>, bool)>,
    /// Directories between the requested one and the cursor, outermost first.
    open: Vec<Arc<TreeNode>>,
    /// True until a child of the innermost open directory has been written.
    first: bool,
    /// Whether the `nodes` array of the requested directory has been opened.
    opened: bool,
}

impl ListingRenderer {
    /// Creates a renderer for the node `asked` (`None` for the root) and its children, or all descendants if
    /// `recursive`. Omits hidden nodes and computes TTLs at cluster time `clock`.
    pub(super) fn new(tree: &KeyTree, asked: Option<Arc<TreeNode>>, recursive: bool, clock: i64) -> Self {
        let is_file = asked.as_ref().is_some_and(|node| !node.is_dir());
        let tree = if is_file { KeyTree::default() } else { tree.clone() };
        let place = asked.clone().map(|node| (node, false));
        let walk = RenderState {
            requested: asked,
            recursive,
            clock,
            stage: RenderStage::Begin,
            cursor: place,
            open: Vec::new(),
            first: true,
            opened: false,
        };
        Self { tree, walk }
    }

    pub fn is_finished(&self) -> bool {
        matches!(self.walk.stage, RenderStage::End)
    }

    /// Renders about `bytes` of JSON, exceeding that by up to roughly 100 KiB. The work per call is bounded, so a run of
    /// hidden nodes can yield a short or empty chunk.
    pub fn next_chunk(&mut self, bytes: usize) -> Vec<u8> {
        let Self { tree, walk } = self;
        let mut out = Vec::with_capacity(walk.capacity_hint().min(bytes).min(MAX_PREALLOCATED_BYTES));
        let mut left = MAX_NODES_PER_CHUNK;
        while out.len() < bytes && left > 0 {
            match mem::replace(&mut walk.stage, RenderStage::End) {
                RenderStage::Begin => walk.begin(&mut out, bytes),
                RenderStage::Value(node, from) => walk.value(node, from, &mut out, bytes),
                RenderStage::Nodes => walk.nodes(tree, &mut out, bytes, &mut left),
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
            RenderStage::Begin => 256 + self.requested.as_ref().map_or(0, |node| node.value().len()),
            RenderStage::Value(..) | RenderStage::Nodes => usize::MAX,
            RenderStage::End => 0,
        }
    }

    fn begin(&mut self, out: &mut Vec<u8>, limit: usize) {
        out.extend_from_slice(b"{\"action\":\"get\",\"node\":{");
        self.stage = match self.requested.clone() {
            None => {
                out.extend_from_slice(b"\"dir\":true");
                RenderStage::Nodes
            }
            Some(node) if node.is_dir() => {
                json::leading_fields(out, &node, node.seconds_left(self.clock));
                RenderStage::Nodes
            }
            Some(node) => return self.file(node, out, limit),
        };
    }

    /// Writes a file node. Stops before a long value, which is then written in steps.
    fn file(&mut self, node: Arc<TreeNode>, out: &mut Vec<u8>, limit: usize) {
        if node.value().len() <= value_bytes(limit) {
            json::leading_fields(out, &node, node.seconds_left(self.clock));
            return self.end_file(&node, out);
        }
        json::key(out, &node);
        out.extend_from_slice(b",\"value\":\"");
        self.stage = RenderStage::Value(node, 0);
    }

    fn value(&mut self, node: Arc<TreeNode>, from: usize, out: &mut Vec<u8>, limit: usize) {
        let value = node.value();
        let to = json::floor_char_boundary(value, from + value_bytes(limit));
        json::escaped(out, &value[from..to]);
        if to < value.len() {
            self.stage = RenderStage::Value(node, to);
            return;
        }
        out.push(b'"');
        json::ttl_fields(out, &node, node.seconds_left(self.clock));
        self.end_file(&node, out);
    }

    fn end_file(&mut self, node: &TreeNode, out: &mut Vec<u8>) {
        json::index_fields(out, node);
        out.push(b'}');
        self.stage = RenderStage::Nodes;
        if self.requested.as_ref().is_some_and(|asked| !asked.is_dir()) {
            out.extend_from_slice(b"}\n");
            self.stage = RenderStage::End;
        }
    }

    /// Writes nodes until the chunk is full or a long value follows. Iterative, so deep trees cannot overflow the stack.
    fn nodes(&mut self, tree: &KeyTree, out: &mut Vec<u8>, limit: usize, left: &mut usize) {
        self.stage = RenderStage::Nodes;
        let asked = self.requested.clone();
        let dir = asked.as_ref().map_or(&b""[..], |node| node.key.as_bytes());
        let start = self.cursor.take();
        let mut place = start.as_ref().map(|(node, behind)| (node, *behind));
        let path = start.as_ref().map_or(dir, |(node, _)| node.key.as_bytes());
        let mut following = tree.following(path, start.as_ref().is_some_and(|(_, behind)| *behind));
        while out.len() < limit && *left > 0 && matches!(self.stage, RenderStage::Nodes) {
            let Some(node) = following.next().filter(|node| node.key.is_below(dir)) else {
                self.end(out);
                return;
            };
            *left -= 1;
            let path = node.key.as_bytes();
            while self.open.last().is_some_and(|above| !node.key.is_below(above.key.as_bytes())) {
                self.close(out);
            }
            let hidden = node.key.is_hidden_from(parent(path));
            if !hidden {
                self.write_child(node, out, limit);
            }
            let behind = node.is_dir() && (hidden || !self.recursive);
            place = Some((node, behind));
            if behind {
                following = tree.following(path, true);
            }
        }
        self.cursor = place.map(|(node, behind)| (node.clone(), behind));
    }

    /// Writes one child node. In a recursive listing a directory stays open for its children.
    fn write_child(&mut self, node: &Arc<TreeNode>, out: &mut Vec<u8>, limit: usize) {
        out.extend_from_slice(if self.first { b",\"nodes\":[{" } else { b",{" });
        self.first = false;
        self.opened |= self.open.is_empty();
        if !node.is_dir() {
            return self.file(node.clone(), out, limit);
        }
        json::leading_fields(out, node, node.seconds_left(self.clock));
        if self.recursive {
            self.open.push(node.clone());
            self.first = true;
        } else {
            json::index_fields(out, node);
            out.push(b'}');
        }
    }

    /// Closes the JSON object of the innermost open directory.
    fn close(&mut self, out: &mut Vec<u8>) {
        if !mem::take(&mut self.first) {
            out.push(b']');
        }
        if let Some(node) = self.open.pop() {
            json::index_fields(out, &node);
        }
        out.push(b'}');
    }

    fn end(&mut self, out: &mut Vec<u8>) {
        while !self.open.is_empty() {
            self.close(out);
        }
        if self.opened {
            out.push(b']');
        }
        if let Some(asked) = &self.requested {
            json::index_fields(out, asked);
        }
        out.extend_from_slice(b"}}\n");
        self.stage = RenderStage::End;
    }
}

/// Returns the value bytes to write per step for chunks of `limit` bytes. At least four, so that any UTF-8 character
/// fits.
fn value_bytes(limit: usize) -> usize {
    limit.clamp(4, VALUE_STEP_BYTES)
}

fn parent(path: &[u8]) -> &[u8] {
    let end = path.iter().rposition(|b| *b == b'/').unwrap_or(0);
    &path[..end]
}

#[cfg(test)]
#[path = "listing_test.rs"]
mod tests;
