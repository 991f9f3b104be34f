//! Writes JSON byte for byte as etcd does, with the same field order, omitted fields and escapes.

use std::io::Write;

use crate::{Blob, KeyspaceEvent, NodeKind, NodeWithTtl, TreeNode};

pub(crate) trait JsonSink {
    /// Returns the buffer for text that needs no escaping.
    fn raw_buffer(&mut self) -> &mut Vec<u8>;

    /// Writes arbitrary bytes as a JSON string.
    fn write_value(&mut self, value: &Blob);
}

impl JsonSink for Vec<u8> {
    fn raw_buffer(&mut self) -> &mut Vec<u8> {
        self
    }

    fn write_value(&mut self, value: &Blob) {
        write_json_string(self, value);
    }
}

impl KeyspaceEvent {
    /// Encodes the event as one line of JSON, as sent in write and watch responses. The result is not cached, because it
    /// would use more memory than the event itself.
    pub fn to_json_line(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(256 + self.value_bytes());
        write_event(&mut out, self);
        out
    }

    /// Returns the combined size of the new and the previous value.
    pub fn value_bytes(&self) -> usize {
        self.node.node.value().len() + self.prev.as_ref().map_or(0, |prev| prev.node.value().len())
    }
}

/// Writes `{"action":…,"node":…,"prevNode":…}` and a newline.
pub(crate) fn write_event(out: &mut impl JsonSink, event: &KeyspaceEvent) {
    out.raw_buffer().extend_from_slice(b"{\"action\":\"");
    out.raw_buffer().extend_from_slice(event.action.as_str().as_bytes());
    out.raw_buffer().extend_from_slice(b"\",\"node\":{");
    write_node_fields(out, &event.node);
    out.raw_buffer().push(b'}');
    if let Some(prev) = &event.prev {
        out.raw_buffer().extend_from_slice(b",\"prevNode\":{");
        write_node_fields(out, prev);
        out.raw_buffer().push(b'}');
    }
    out.raw_buffer().extend_from_slice(b"}\n");
}

/// Writes the JSON fields of a key or directory in etcd's order.
fn write_node_fields(out: &mut impl JsonSink, view: &NodeWithTtl) {
    write_fields_before_children(out, &view.node, view.ttl);
    write_index_fields(out.raw_buffer(), &view.node);
}

/// Writes the JSON fields of `node` that come before its list of children: the key, the value or directory flag, and the
/// expiry. `ttl` is the remaining TTL in seconds.
pub(crate) fn write_fields_before_children(out: &mut impl JsonSink, node: &TreeNode, ttl: i64) {
    write_key_field(out.raw_buffer(), node);
    match &node.kind {
        NodeKind::File(value) => {
            out.raw_buffer().extend_from_slice(b",\"value\":");
            out.write_value(value);
        }
        NodeKind::Dir | NodeKind::RemovedDir => out.raw_buffer().extend_from_slice(b",\"dir\":true"),
        NodeKind::RemovedFile => {}
    }
    write_ttl_fields(out.raw_buffer(), node, ttl);
}

pub(crate) fn write_key_field(out: &mut Vec<u8>, node: &TreeNode) {
    out.extend_from_slice(b"\"key\":");
    write_json_string(out, node.key.as_bytes());
}

/// Writes the `expiration` and `ttl` fields if the node has a TTL.
pub(crate) fn write_ttl_fields(out: &mut Vec<u8>, node: &TreeNode, ttl: i64) {
    if let Some(deadline) = &node.deadline {
        out.extend_from_slice(b",\"expiration\":\"");
        out.extend_from_slice(format_rfc3339(deadline.wall).as_bytes());
        out.push(b'"');
        if ttl != 0 {
            let _ = write!(out, ",\"ttl\":{ttl}");
        }
    }
}

/// Writes the last two JSON fields of `node`: `modifiedIndex` and `createdIndex`.
pub(crate) fn write_index_fields(out: &mut Vec<u8>, node: &TreeNode) {
    let _ = write!(out, ",\"modifiedIndex\":{},\"createdIndex\":{}", node.modified, node.created);
}

/// Formats nanoseconds since 1970 as RFC 3339 in UTC, without trailing zeros in the fraction.
pub(crate) fn format_rfc3339(nanos: i64) -> String {
    match jiff::Timestamp::from_nanosecond(nanos.into()) {
        Ok(time) => time.to_string(),
        Err(_) => "0001-01-01T00:00:00Z".into(),
    }
}

/// Writes arbitrary bytes as a JSON string, escaped like Go's `encoding/json`: `<`, `>`, `&`, U+2028, U+2029 and control
/// characters are escaped, and each byte of invalid UTF-8 becomes an escaped U+FFFD.
pub fn write_json_string(out: &mut Vec<u8>, bytes: &[u8]) {
    out.push(b'"');
    write_escaped(out, bytes);
    out.push(b'"');
}

/// Writes the escaped contents of a JSON string, without the quotes. A long string can be written in several calls if it
/// is split at offsets returned by [`floor_char_boundary`].
pub(crate) fn write_escaped(out: &mut Vec<u8>, bytes: &[u8]) {
    if bytes.iter().all(|byte| needs_no_escape(*byte)) {
        out.extend_from_slice(bytes);
        return;
    }
    for chunk in bytes.utf8_chunks() {
        write_escaped_str(out, chunk.valid());
        for _ in chunk.invalid() {
            out.extend_from_slice(b"\\ufffd");
        }
    }
}

/// Returns the last offset at or before `offset` that does not split a UTF-8 character. Steps back at most three bytes.
pub(crate) fn floor_char_boundary(bytes: &[u8], offset: usize) -> usize {
    let is_continuation =
        |position: usize| bytes.get(position).is_some_and(|byte| (0x80..0xc0).contains(byte));
    // A UTF-8 character has at most three continuation bytes, so there is no need to step back further.
    let offset = offset.min(bytes.len());
    (offset.saturating_sub(3)..=offset).rev().find(|position| !is_continuation(*position)).unwrap_or(offset)
}

/// Whether `byte` is ASCII that needs no escaping.
fn needs_no_escape(byte: u8) -> bool {
    matches!(byte, 0x20..0x80) && !matches!(byte, b'"' | b'\\' | b'<' | b'>' | b'&')
}

fn write_escaped_str(out: &mut Vec<u8>, text: &str) {
    let bytes = text.as_bytes();
    let mut plain = 0;
    let mut offset = 0;
    while offset < bytes.len() {
        let byte = bytes[offset];
        let width = match byte {
            b'"' | b'\\' | b'<' | b'>' | b'&' | 0..0x20 => 1,
            0xe2 if bytes[offset..].starts_with("\u{2028}".as_bytes()) => 3,
            0xe2 if bytes[offset..].starts_with("\u{2029}".as_bytes()) => 3,
            _ => {
                offset += 1;
                continue;
            }
        };
        out.extend_from_slice(&bytes[plain..offset]);
        match byte {
            b'"' => out.extend_from_slice(b"\\\""),
            b'\\' => out.extend_from_slice(b"\\\\"),
            b'\n' => out.extend_from_slice(b"\\n"),
            b'\r' => out.extend_from_slice(b"\\r"),
            b'\t' => out.extend_from_slice(b"\\t"),
            0xe2 => out.extend_from_slice(if bytes[offset + 2] == 0xa8 { b"\\u2028" } else { b"\\u2029" }),
            _ => {
                let _ = write!(out, "\\u{byte:04x}");
            }
        }
        offset += width;
        plain = offset;
    }
    out.extend_from_slice(&bytes[plain..]);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn quoted(bytes: &[u8]) -> String {
        let mut out = Vec::new();
        write_json_string(&mut out, bytes);
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn escapes_match_go() {
        assert_eq!(
            quoted(b"<a&b>\"\\\n\r\t\x08\x7f"),
            r#""\u003ca\u0026b\u003e\"\\\n\r\t\u0008"#.to_string() + "\x7f\""
        );
        assert_eq!(quoted("ä\u{2028}\u{2029}€\u{fffd}".as_bytes()), "\"ä\\u2028\\u2029€\u{fffd}\"");
        assert_eq!(quoted(b"a\xff\xfeb"), r#""a\ufffd\ufffdb""#);
        assert_eq!(quoted(b"\xe2\x80"), r#""\ufffd\ufffd""#);
    }

    #[test]
    fn timestamps_trim_zeros() {
        assert_eq!(format_rfc3339(1_500_000_000), "1970-01-01T00:00:01.5Z");
        assert_eq!(format_rfc3339(2_000_000_000), "1970-01-01T00:00:02Z");
        assert_eq!(format_rfc3339(123_456_789), "1970-01-01T00:00:00.123456789Z");
    }
}
