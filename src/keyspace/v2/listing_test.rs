//! Compares chunked listings with a naive renderer.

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
        let _ = keyspace.apply(&command, LogEntryTimestamp { clock: 0, wall: WALL_NANOS }, &mut Vec::new());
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
    prop::collection::vec(name, 1..5).prop_map(|names| names.iter().map(|name| format!("/{name}")).collect())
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
    let kept =
        || nodes.iter().filter_map(std::sync::Weak::upgrade).map(|node| node.value().len()).sum::<usize>();
    assert_eq!(kept(), 500 * 5000);
    let counted = keyspace.overwritten_bytes() - before;
    assert!((500 * 5000..500 * 5500).contains(&counted), "{counted}");
    let rewrite = Command::Set {
        key: key("/new"),
        dir: false,
        content: WriteContent { value: vec![b'x'; 9000].into(), ..WriteContent::default() },
    };
    for _ in 0..10 {
        keyspace.apply(&rewrite, LogEntryTimestamp { clock: 0, wall: WALL_NANOS }, &mut Vec::new()).unwrap();
    }
    assert_eq!(keyspace.overwritten_bytes() - before, counted, "the listing retains no later writes");
    drop(listing);
    assert!(kept() <= 10 * 5000, "only the history retains nodes");
}
