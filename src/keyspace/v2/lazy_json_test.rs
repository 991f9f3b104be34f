use std::sync::Arc;

use muster_base::clock::LogEntryTimestamp;

use super::*;
use crate::{Command, CompareCondition, Key, KeyError, Keyspace, WriteContent};

fn key() -> Key {
    Key::parse(b"/k").expect("a key")
}

fn set(keyspace: &mut Keyspace, value: &[u8]) -> Arc<KeyspaceEvent> {
    let content = WriteContent { value: value.into(), ..WriteContent::default() };
    let done = keyspace.apply(
        &Command::Set { key: key(), dir: false, content },
        LogEntryTimestamp::default(),
        &mut Vec::new(),
    );
    done.expect("a change").output.event().cloned().expect("a change")
}

fn collect_chunks(mut lazy: LazyJson, bytes: usize) -> Vec<u8> {
    let mut out = Vec::new();
    while !lazy.is_empty() {
        let chunk = lazy.next_chunk(bytes);
        assert!(
            !chunk.is_empty() && chunk.len() < bytes.max(1) + 6 * ENCODE_CHUNK_BYTES + (16 << 10),
            "{}",
            chunk.len()
        );
        out.extend(chunk);
    }
    out
}

#[test]
fn chunked_event_equals_the_complete_json() {
    let values = [&b"short"[..], &"\u{2028}<x>é\u{1F600}\n".repeat(9000).into_bytes(), &[0xff; 70_000], b""];
    for before in values {
        for after in values {
            let mut keyspace = Keyspace::new(10);
            for event in [set(&mut keyspace, before), set(&mut keyspace, after)] {
                let lazy = event.lazy_json();
                assert!(lazy.len() <= event.to_json_line().len());
                for bytes in [1, 64 << 10, usize::MAX >> 1] {
                    assert!(collect_chunks(event.lazy_json(), bytes) == event.to_json_line(), "{bytes}");
                }
            }
        }
    }
}

#[test]
fn large_value_is_shared_instead_of_copied() {
    let mut keyspace = Keyspace::new(10);
    let event = set(&mut keyspace, &[b'x'; 100_000]);
    let value = event.node.node.blob().expect("a value");
    let lazy = event.lazy_json();
    assert!(lazy.parts.iter().all(|(_, part)| part.is_shared_with(value)));
    assert_eq!((lazy.parts.len(), lazy.len() > 100_000), (1, true));
}

#[test]
fn compare_failure_cause_is_encoded_as_a_json_string() {
    for value in [&b"\xc3 is"[..], &[b'<'; 30_000]] {
        let mut keyspace = Keyspace::new(10);
        set(&mut keyspace, value);
        let compare = CompareCondition { value: Some(b"given\n"[..].into()), index: Some(7) };
        let swap = Command::CompareAndSwap { key: key(), compare, content: WriteContent::default() };
        let refused =
            keyspace.apply(&swap, LogEntryTimestamp::default(), &mut Vec::new()).expect_err("another value");
        let KeyError::CompareFailed(mismatch) = &refused.error else { panic!("{refused:?}") };
        let mut lazy = LazyJson::default();
        lazy.push_mismatch_cause(mismatch);
        let mut expected = Vec::new();
        crate::json_string(&mut expected, &refused.error.cause());
        assert_eq!(collect_chunks(lazy, 1 << 10), expected);
    }
}
