//! JSON output whose long values are encoded only when they are sent. The unencoded values are shared with the tree's
//! nodes, so a waiting response uses little memory.

use std::collections::VecDeque;
use std::mem;

use super::json::{self, JsonSink};
use super::mismatch::{CompareMismatch, ErrorCauseSegment};
use crate::{Blob, KeyspaceEvent};

/// Values of at least this size are JSON-escaped only when the response is sent. Shorter values are escaped immediately.
const LAZY_ENCODING_THRESHOLD_BYTES: usize = 4 << 10;

/// Number of bytes of a large value that are JSON-escaped at a time. The escaped output can be six times as long.
const ENCODE_CHUNK_BYTES: usize = 16 << 10;

/// A JSON document that is produced in chunks. Large values are escaped only when their chunk is requested.
#[derive(Debug, Default)]
pub struct LazyJson {
    /// Pending output, in order. Each pair holds finished JSON text, followed by a large value that still has to be
    /// escaped.
    parts: VecDeque<(Vec<u8>, Blob)>,
    /// Number of bytes of the first large value in `parts` that have already been written.
    offset: usize,
    /// Finished JSON text that ends the document. It is output after everything in `parts`.
    trailing_text: Vec<u8>,
}

impl JsonSink for LazyJson {
    fn raw_buffer(&mut self) -> &mut Vec<u8> {
        &mut self.trailing_text
    }

    fn write_value(&mut self, value: &Blob) {
        self.trailing_text.push(b'"');
        self.push_escaped(value);
        self.trailing_text.push(b'"');
    }
}

impl LazyJson {
    /// Appends text without escaping it.
    pub fn push(&mut self, text: &[u8]) {
        self.trailing_text.extend_from_slice(text);
    }

    /// Appends the cause of a failed comparison as a JSON string.
    pub fn push_mismatch_cause(&mut self, mismatch: &CompareMismatch) {
        self.trailing_text.push(b'"');
        for part in mismatch.cause_parts() {
            match part {
                ErrorCauseSegment::Text(text) => {
                    json::write_escaped(&mut self.trailing_text, text.as_bytes())
                }
                ErrorCauseSegment::Value(value) => self.push_escaped(value),
            }
        }
        self.trailing_text.push(b'"');
    }

    fn push_escaped(&mut self, value: &Blob) {
        if value.len() < LAZY_ENCODING_THRESHOLD_BYTES {
            json::write_escaped(&mut self.trailing_text, value);
        } else {
            self.parts.push_back((mem::take(&mut self.trailing_text), value.clone()));
        }
    }

    /// Returns a lower bound on the remaining output, in bytes.
    pub fn len(&self) -> usize {
        let parts = self.parts.iter().map(|(text, value)| text.len() + value.len());
        parts.sum::<usize>() - self.offset + self.trailing_text.len()
    }

    pub fn is_empty(&self) -> bool {
        self.parts.is_empty() && self.trailing_text.is_empty()
    }

    /// Encodes the whole document at once. Use only for small documents.
    pub fn into_bytes(mut self) -> Vec<u8> {
        self.next_chunk(usize::MAX)
    }

    /// Returns the next chunk of JSON. `bytes` is the target size, which the chunk can exceed by about 100 KiB.
    pub fn next_chunk(&mut self, bytes: usize) -> Vec<u8> {
        let mut out = Vec::new();
        while out.len() < bytes {
            let Some((text, value)) = self.parts.front_mut() else {
                out.append(&mut self.trailing_text);
                break;
            };
            out.append(text);
            let to = json::floor_char_boundary(value, self.offset + ENCODE_CHUNK_BYTES);
            json::write_escaped(&mut out, &value[self.offset..to]);
            self.offset = to;
            if to == value.len() {
                self.offset = 0;
                self.parts.pop_front();
            }
        }
        out
    }
}

impl KeyspaceEvent {
    /// Returns the same JSON as [`Self::to_json_line`], in a form that is encoded chunk by chunk.
    pub fn lazy_json(&self) -> LazyJson {
        let mut out = LazyJson::default();
        json::write_event(&mut out, self);
        out
    }
}

#[cfg(test)]
mod tests {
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
        let values =
            [&b"short"[..], &"\u{2028}<x>é\u{1F600}\n".repeat(9000).into_bytes(), &[0xff; 70_000], b""];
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
            let refused = keyspace
                .apply(&swap, LogEntryTimestamp::default(), &mut Vec::new())
                .expect_err("another value");
            let KeyError::CompareFailed(mismatch) = &refused.error else { panic!("{refused:?}") };
            let mut lazy = LazyJson::default();
            lazy.push_mismatch_cause(mismatch);
            let mut expected = Vec::new();
            crate::json_string(&mut expected, &refused.error.cause());
            assert_eq!(collect_chunks(lazy, 1 << 10), expected);
        }
    }
}
