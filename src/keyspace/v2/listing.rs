//! Renders the JSON response to a GET request in chunks. Between chunks the renderer holds only a cursor and a snapshot
//! of the key tree. The snapshot shares unchanged nodes with the live tree.

use std::collections::VecDeque;
use std::mem;
use std::sync::Arc;

use aho_corasick::{AhoCorasick, AhoCorasickKind};

use super::json;
use crate::{KeyTree, TreeNode};

/// Maximum number of tree nodes visited while rendering one chunk of a directory listing. Hidden keys count too,
/// although they are not listed.
const MAX_NODES_PER_CHUNK: usize = 4096;

/// Number of searched bytes that count as one more node.
const SEARCHED_BYTES_PER_NODE: usize = 1024;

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
    filter: Option<Box<ListingFilter>>,
}

/// Selects the files whose key or value contains one of some texts, and the directories above them.
#[derive(Debug)]
struct ListingFilter {
    texts: AhoCorasick,
    /// The directories around the cursor that have no selected file yet, outermost first.
    unselected: Vec<Arc<TreeNode>>,
    /// The selected nodes that have not been written yet.
    selected: VecDeque<Arc<TreeNode>>,
}

impl ListingFilter {
    /// Takes the next node in tree order.
    fn visit(&mut self, node: &Arc<TreeNode>) {
        while self.unselected.pop_if(|directory| !node.key.is_below(directory.key.as_bytes())).is_some() {}
        if node.is_dir() {
            self.unselected.push(node.clone());
        } else if self.texts.is_match(node.key.as_bytes()) || self.texts.is_match(node.value()) {
            self.selected.extend(self.unselected.drain(..).chain([node.clone()]));
        }
    }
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
            filter: None,
        };
        Self { tree, state }
    }

    /// Leaves out the files below the requested directory whose key and value contain none of `texts`, and the directories
    /// that are then empty. Without texts, it leaves out nothing.
    ///
    /// # Panics
    /// If the texts have gigabytes.
    pub fn containing(mut self, texts: &[Vec<u8>]) -> Self {
        self.state.filter = (!texts.is_empty()).then(|| {
            // A DFA would take hundreds of bytes for each byte that a client sends.
            let texts = AhoCorasick::builder().kind(Some(AhoCorasickKind::ContiguousNFA)).build(texts);
            let texts = texts.expect("the texts of a request are short");
            Box::new(ListingFilter { texts, unselected: Vec::new(), selected: VecDeque::new() })
        });
        self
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
            if let Some(node) = self.filter.as_mut().and_then(|filter| filter.selected.pop_front()) {
                self.write_child(&node, out, limit);
                continue;
            }
            let Some(node) = following.next().filter(|node| node.key.is_below(dir)) else {
                self.write_end(out);
                return;
            };
            *node_budget -= 1;
            let path = node.key.as_bytes();
            let hidden = node.key.is_hidden_from(parent(path));
            match &mut self.filter {
                _ if hidden => {}
                None => self.write_child(node, out, limit),
                Some(filter) => {
                    filter.visit(node);
                    let searched = path.len() + node.value().len();
                    *node_budget = node_budget.saturating_sub(searched / SEARCHED_BYTES_PER_NODE);
                }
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
        while self.open_directories.last().is_some_and(|ancestor| !node.key.is_below(ancestor.key.as_bytes()))
        {
            self.close_directory(out);
        }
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
mod tests {
    use proptest::prelude::*;

    use muster_base::clock::{LogEntryTimestamp, NANOS_PER_SECOND};

    use super::*;
    use crate::{Command, Key, Keyspace, KeyspaceRecord, Ttl, WriteContent};

    /// A wall clock reading in 2026.
    const WALL_NANOS: i64 = 1_790_000_000 * NANOS_PER_SECOND;

    const CLOCK_NANOS: i64 = 3 * NANOS_PER_SECOND / 2;

    fn key(text: &str) -> Key {
        Key::parse(text.as_bytes()).unwrap()
    }

    fn keyspace(writes: impl IntoIterator<Item = (String, Vec<u8>, bool, Option<u64>)>) -> Keyspace {
        let mut keyspace = Keyspace::new(10);
        for (path, value, dir, ttl) in writes {
            let content = WriteContent { value: value.into(), ttl: ttl.map(Ttl::from_secs), refresh: false };
            let command = Command::Set { key: key(&path), dir, content };
            // Commands whose parent is a file fail, which is harmless here.
            let _ =
                keyspace.apply(&command, LogEntryTimestamp { clock: 0, wall: WALL_NANOS }, &mut Vec::new());
        }
        keyspace
    }

    /// Reference renderer that writes the whole listing at once.
    fn reference_listing(nodes: &[Arc<TreeNode>], requested: &Key, recursive: bool) -> Vec<u8> {
        let mut out = b"{\"action\":\"get\",\"node\":{".to_vec();
        if requested.is_root() {
            out.extend_from_slice(b"\"dir\":true");
            children(&mut out, nodes, b"", recursive);
        } else {
            let node = nodes.iter().find(|node| node.key == *requested).unwrap();
            json::write_fields_before_children(&mut out, node, node.seconds_left(CLOCK_NANOS));
            children(&mut out, nodes, requested.as_bytes(), recursive);
            json::write_index_fields(&mut out, node);
        }
        out.extend_from_slice(b"}}\n");
        out
    }

    fn children(out: &mut Vec<u8>, nodes: &[Arc<TreeNode>], dir: &[u8], recursive: bool) {
        let right_below = |node: &&Arc<TreeNode>| parent(node.key.as_bytes()) == dir && !node.key.is_root();
        let shown = nodes.iter().filter(right_below).filter(|node| !node.key.is_hidden_from(dir));
        for (position, node) in shown.enumerate() {
            out.extend_from_slice(if position == 0 { b",\"nodes\":[{" } else { b",{" });
            json::write_fields_before_children(out, node, node.seconds_left(CLOCK_NANOS));
            if recursive {
                children(out, nodes, node.key.as_bytes(), true);
            }
            json::write_index_fields(out, node);
            out.push(b'}');
        }
        if nodes.iter().filter(right_below).any(|node| !node.key.is_hidden_from(dir)) {
            out.push(b']');
        }
    }

    fn collect_chunks(mut listing: ListingRenderer, bytes: usize) -> Vec<u8> {
        let mut out = Vec::new();
        while !listing.is_finished() {
            let chunk = listing.next_chunk(bytes);
            let slack = 6 * VALUE_CHUNK_BYTES.min(bytes.max(4)) + 1000;
            assert!(chunk.len() <= bytes.saturating_add(slack), "{} bytes instead of {bytes}", chunk.len());
            out.extend(chunk);
        }
        assert!(listing.next_chunk(bytes).is_empty());
        out
    }

    fn nodes(keyspace: &Keyspace) -> Vec<Arc<TreeNode>> {
        let records = keyspace.snapshot().records().collect::<Vec<_>>();
        records
            .into_iter()
            .filter_map(|r| if let KeyspaceRecord::Node(node) = r { Some(node) } else { None })
            .collect()
    }

    /// Generates key paths from a small set of names, so that many paths share a directory. Some names contain bytes that
    /// sort before `/`, to test the key order.
    fn path() -> impl Strategy<Value = String> {
        let name =
            prop_oneof![Just("a"), Just("b"), Just("a!"), Just("_h"), Just("ä"), Just("x_"), Just("\u{1}")];
        prop::collection::vec(name, 1..5)
            .prop_map(|names| names.iter().map(|name| format!("/{name}")).collect())
    }

    fn value() -> impl Strategy<Value = Vec<u8>> {
        let text = prop_oneof![
            Just("plain".as_bytes().to_vec()),
            Just("ä\u{2028}€😀\"\\\n<".as_bytes().to_vec()),
            Just(vec![0x80; 9]),
            Just(b"\xf0\x9f\x98\xe2\x82\xff".to_vec()),
            prop::collection::vec(any::<u8>(), 0..12),
        ];
        prop::collection::vec(text, 0..4).prop_map(|parts| parts.concat())
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 400, failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn listing_is_independent_of_chunk_size(
            writes in prop::collection::vec((path(), value(), prop::bool::weighted(0.2), prop::option::weighted(0.2, 1..9u64)), 0..40),
            size in prop_oneof![1..40usize, Just(500), Just(usize::MAX)],
            recursive: bool,
            chosen: prop::sample::Index,
        ) {
            let keyspace = keyspace(writes);
            let nodes = nodes(&keyspace);
            let mut requested: Vec<Key> = nodes.iter().map(|node| node.key.clone()).collect();
            requested.push(Key::root());
            let requested = chosen.get(&requested);
            let listing = keyspace.start_listing(requested, recursive, CLOCK_NANOS).unwrap();
            let ours = String::from_utf8(collect_chunks(listing, size)).unwrap();
            prop_assert_eq!(ours, String::from_utf8(reference_listing(&nodes, requested, recursive)).unwrap());
        }
    }

    #[test]
    fn long_value_is_split_at_any_chunk_size() {
        let value = "aä€😀\"".repeat(9000).into_bytes();
        let keyspace =
            keyspace([("/d/long".into(), value, false, Some(5)), ("/d/next".into(), vec![], false, None)]);
        let whole = reference_listing(&nodes(&keyspace), &key("/d"), true);
        for size in [1, 2, 3, 4, 5, 1000, 40_000, usize::MAX] {
            for (path, wanted) in
                [("/d", &whole), ("/d/long", &reference_listing(&nodes(&keyspace), &key("/d/long"), true))]
            {
                let listing = keyspace.start_listing(&key(path), true, CLOCK_NANOS).unwrap();
                assert!(collect_chunks(listing, size) == *wanted, "{path} in pieces of {size}");
            }
        }
    }

    #[test]
    fn hidden_nodes_count_towards_the_chunk_limit() {
        let hidden = (0..2 * MAX_NODES_PER_CHUNK).map(|n| (format!("/d/_{n}"), vec![], false, None));
        let keyspace = keyspace(hidden.chain([("/d/shown".into(), b"x".to_vec(), false, None)]));
        let mut listing = keyspace.start_listing(&key("/d"), true, CLOCK_NANOS).unwrap();
        let chunks = std::iter::from_fn(|| (!listing.is_finished()).then(|| listing.next_chunk(1 << 20)));
        let chunks: Vec<Vec<u8>> = chunks.collect();
        assert_eq!(chunks.len(), 3);
        assert!(chunks[1].is_empty());
        assert!(chunks.concat() == reference_listing(&nodes(&keyspace), &key("/d"), true));
    }

    #[test]
    fn listing_is_isolated_from_later_writes() {
        let mut keyspace = keyspace((0..500).map(|n| (format!("/d/{n}"), vec![b'x'; 50], false, None)));
        let before = reference_listing(&nodes(&keyspace), &key("/d"), true);
        let mut listing = keyspace.start_listing(&key("/d"), true, CLOCK_NANOS).unwrap();
        let begun = listing.next_chunk(1000);
        let rm = Command::Delete { key: key("/d"), dir: true, recursive: true };
        keyspace.apply(&rm, LogEntryTimestamp { clock: 0, wall: WALL_NANOS }, &mut Vec::new()).unwrap();
        assert!([begun, collect_chunks(listing, 1000)].concat() == before);
    }

    #[test]
    fn retained_nodes_are_counted_and_freed_on_drop() {
        let mut keyspace = keyspace((0..500).map(|n| (format!("/d/{n}"), vec![b'x'; 5000], false, None)));
        let nodes: Vec<_> = nodes(&keyspace).iter().map(Arc::downgrade).collect();
        let before = keyspace.overwritten_bytes();
        let mut listing = keyspace.start_listing(&key("/d"), true, CLOCK_NANOS).unwrap();
        keyspace.track_listing_snapshot(keyspace.index());
        listing.next_chunk(1000);
        let rm = Command::Delete { key: key("/d"), dir: true, recursive: true };
        keyspace.apply(&rm, LogEntryTimestamp { clock: 0, wall: WALL_NANOS }, &mut Vec::new()).unwrap();
        drop(keyspace.take_deferred_drops());
        let kept = || {
            nodes.iter().filter_map(std::sync::Weak::upgrade).map(|node| node.value().len()).sum::<usize>()
        };
        assert_eq!(kept(), 500 * 5000);
        let counted = keyspace.overwritten_bytes() - before;
        assert!((500 * 5000..500 * 5500).contains(&counted), "{counted}");
        let rewrite = Command::Set {
            key: key("/new"),
            dir: false,
            content: WriteContent { value: vec![b'x'; 9000].into(), ..WriteContent::default() },
        };
        for _ in 0..10 {
            keyspace
                .apply(&rewrite, LogEntryTimestamp { clock: 0, wall: WALL_NANOS }, &mut Vec::new())
                .unwrap();
        }
        assert_eq!(keyspace.overwritten_bytes() - before, counted, "the listing retains no later writes");
        drop(listing);
        assert!(kept() <= 10 * 5000, "only the history retains nodes");
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 400, failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn a_filtered_listing_has_the_matching_files_and_their_directories(
            writes in prop::collection::vec((path(), value(), prop::bool::weighted(0.2), prop::option::weighted(0.2, 1..9u64)), 0..40),
            size in prop_oneof![1..40usize, Just(500), Just(usize::MAX)],
            samples in prop::collection::vec(any::<(prop::sample::Index, prop::sample::Index, bool)>(), 1..3),
        ) {
            let keyspace = keyspace(writes);
            let all = nodes(&keyspace);
            prop_assume!(!all.is_empty());
            let texts = Vec::from_iter(samples.iter().map(|(node, start, is_value)| {
                let node = node.get(&all);
                let text = if *is_value && !node.value().is_empty() { node.value() } else { node.key.as_bytes() };
                text[start.index(text.len())..].to_vec()
            }));
            let has_text = |bytes: &[u8]| texts.iter().any(|text| bytes.windows(text.len()).any(|it| it == text));
            let is_selected = |node: &TreeNode| {
                !node.is_dir() && !node.key.is_hidden_from(b"") && (has_text(node.key.as_bytes()) || has_text(node.value()))
            };
            let mut kept = all.clone();
            kept.retain(|node| is_selected(node) || all.iter().any(|it| is_selected(it) && it.key.is_below(node.key.as_bytes())));
            let listing = keyspace.start_listing(&Key::root(), true, CLOCK_NANOS).unwrap().containing(&texts);
            let ours = String::from_utf8(collect_chunks(listing, size)).unwrap();
            prop_assert_eq!(ours, String::from_utf8(reference_listing(&kept, &Key::root(), true)).unwrap());
        }
    }

    #[test]
    fn searched_bytes_count_towards_the_chunk_limit() {
        let value = vec![b'x'; MAX_NODES_PER_CHUNK * SEARCHED_BYTES_PER_NODE];
        let keyspace = keyspace(["/d/a", "/d/b"].map(|path| (path.into(), value.clone(), false, None)));
        let mut listing =
            keyspace.start_listing(&key("/d"), true, CLOCK_NANOS).unwrap().containing(&[b"none".into()]);
        assert_eq!(
            std::iter::from_fn(|| (!listing.is_finished()).then(|| listing.next_chunk(1 << 20))).count(),
            3
        );
    }
}
