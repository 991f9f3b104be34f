//! Renders the output formats of etcdctl for API v2. Performs no I/O.
//!
//! - `simple`: the value, or the previous value for a delete.
//! - `extended`: the key, indexes and TTL, then the value.
//! - `json`: one line with etcdctl's field order and escapes, which differ slightly from the API's.

use std::io;

use serde::Serialize;
use serde_json::ser::{CharEscape, CompactFormatter, Formatter, Serializer};

use muster_client::{KeyNode, KeyResponse, WatchEvent};

use crate::Format;

/// Value of `action` in the store's response to a delete request.
const DELETE_ACTION: &str = "delete";

/// Fields common to a response and a watch event.
pub(crate) struct KeyResponseView<'a> {
    action: &'a str,
    node: &'a KeyNode,
    prev_node: Option<&'a KeyNode>,
    index: u64,
}

impl<'a> From<&'a KeyResponse> for KeyResponseView<'a> {
    fn from(response: &'a KeyResponse) -> Self {
        let KeyResponse { action, node, prev_node, index, .. } = response;
        Self { action, node, prev_node: prev_node.as_ref(), index: *index }
    }
}

/// Converts a watch event for printing. `index` is set to the store index at which the watch started.
impl<'a> From<&'a WatchEvent> for KeyResponseView<'a> {
    fn from(event: &'a WatchEvent) -> Self {
        let WatchEvent { action, node, prev_node, index } = event;
        Self { action, node, prev_node: prev_node.as_ref(), index: *index }
    }
}

/// Renders a response or a watch event.
pub(crate) fn format_response(shown: &KeyResponseView<'_>, format: Format) -> String {
    let value_before = shown.prev_node.map(value_or_empty);
    match format {
        Format::Simple if shown.action == DELETE_ACTION => {
            format!("PrevNode.Value: {}\n", value_before.unwrap_or_default())
        }
        Format::Simple => format!("{}\n", value_or_empty(shown.node)),
        Format::Extended => {
            let node = shown.node;
            let mut text = format!(
                "Key: {}\nCreated-Index: {}\nModified-Index: {}\n",
                node.key, node.created_index, node.modified_index
            );
            if let Some(before) = value_before {
                text.push_str(&format!("PrevNode.Value: {before}\n"));
            }
            text.push_str(&format!("TTL: {}\nIndex: {}\n", node.ttl.unwrap_or(0), shown.index));
            if shown.action != DELETE_ACTION {
                text.push_str(&format!("\n{}\n", value_or_empty(node)));
            }
            text
        }
        Format::Json => format_json(shown),
    }
}

/// Renders the line that precedes each event of a recursive watch.
pub(crate) fn event_heading(event: &WatchEvent) -> String {
    format!("[{}] {}\n", event.action, event.node.key)
}

/// Lists the keys in the directory `node` depth first, one per line. If `node` is a plain key, lists only that key.
pub(crate) fn format_listing(node: &KeyNode, mark_directories: bool) -> String {
    fn append_subtree(node: &KeyNode, mark_directories: bool, output: &mut String) {
        let mark = if node.dir && mark_directories { "/" } else { "" };
        output.push_str(&format!("{}{mark}\n", node.key));
        node.nodes.iter().for_each(|child| append_subtree(child, mark_directories, output));
    }
    let mut text = String::new();
    if !node.dir {
        append_subtree(node, mark_directories, &mut text);
    }
    node.nodes.iter().for_each(|child| append_subtree(child, mark_directories, &mut text));
    text
}

fn value_or_empty(node: &KeyNode) -> &str {
    node.value.as_deref().unwrap_or_default()
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct KeyResponseDocument<'a> {
    action: &'a str,
    node: NodeDocument<'a>,
    prev_node: Option<NodeDocument<'a>>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct NodeDocument<'a> {
    key: &'a str,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    dir: bool,
    value: &'a str,
    nodes: Option<Vec<NodeDocument<'a>>>,
    created_index: u64,
    modified_index: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    expiration: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    ttl: Option<i64>,
}

impl<'a> From<&'a KeyNode> for NodeDocument<'a> {
    fn from(node: &'a KeyNode) -> Self {
        Self {
            key: &node.key,
            dir: node.dir,
            value: value_or_empty(node),
            nodes: Some(node.nodes.iter().map(NodeDocument::from).collect())
                .filter(|nodes: &Vec<_>| !nodes.is_empty()),
            created_index: node.created_index,
            modified_index: node.modified_index,
            expiration: node.expiration.as_deref(),
            ttl: node.ttl.filter(|ttl| *ttl != 0),
        }
    }
}

fn format_json(view: &KeyResponseView<'_>) -> String {
    let document = KeyResponseDocument {
        action: view.action,
        node: view.node.into(),
        prev_node: view.prev_node.map(NodeDocument::from),
    };
    let mut text = Vec::new();
    let written = document.serialize(&mut Serializer::with_formatter(&mut text, GoJsonFormatter));
    assert!(written.is_ok(), "serializing strings and numbers cannot fail: {written:?}");
    text.push(b'\n');
    String::from_utf8_lossy(&text).into_owned()
}

/// JSON formatter that, like Go, writes `<`, `>`, `&`, U+2028, U+2029, backspace and form feed as Unicode escapes.
struct GoJsonFormatter;

impl Formatter for GoJsonFormatter {
    fn write_string_fragment<W: ?Sized + io::Write>(
        &mut self,
        output: &mut W,
        fragment: &str,
    ) -> io::Result<()> {
        let needs_escape = |c: char| matches!(c, '<' | '>' | '&' | '\u{2028}' | '\u{2029}');
        for part in fragment.split_inclusive(needs_escape) {
            let plain = part.trim_end_matches(needs_escape);
            output.write_all(plain.as_bytes())?;
            for c in part[plain.len()..].chars() {
                write!(output, "\\u{:04x}", u32::from(c))?;
            }
        }
        Ok(())
    }

    fn write_char_escape<W: ?Sized + io::Write>(
        &mut self,
        output: &mut W,
        escape: CharEscape,
    ) -> io::Result<()> {
        match escape {
            CharEscape::Backspace => output.write_all(b"\\u0008"),
            CharEscape::FormFeed => output.write_all(b"\\u000c"),
            other => CompactFormatter.write_char_escape(output, other),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(json: &str) -> KeyNode {
        serde_json::from_str(json).expect("a node")
    }

    fn key_response(action: &str, index: u64, now: &str, before: Option<&str>) -> KeyResponse {
        KeyResponse {
            action: action.into(),
            node: node(now),
            prev_node: before.map(node),
            index,
            raft_index: 0,
            raft_term: 0,
        }
    }

    fn rendered(response: &KeyResponse, format: Format) -> String {
        format_response(&KeyResponseView::from(response), format)
    }

    #[test]
    fn set_shows_value_and_indexes() {
        let set = key_response(
            "set",
            5,
            r#"{"key":"/a","value":"2","modifiedIndex":5,"createdIndex":5}"#,
            Some(r#"{"key":"/a","value":"1","modifiedIndex":4,"createdIndex":4}"#),
        );
        assert_eq!(rendered(&set, Format::Simple), "2\n");
        assert_eq!(
            rendered(&set, Format::Extended),
            "Key: /a\nCreated-Index: 5\nModified-Index: 5\nPrevNode.Value: 1\nTTL: 0\nIndex: 5\n\n2\n"
        );
        assert_eq!(
            rendered(&set, Format::Json),
            concat!(
                r#"{"action":"set","node":{"key":"/a","value":"2","nodes":null,"createdIndex":5,"modifiedIndex":5},"#,
                r#""prevNode":{"key":"/a","value":"1","nodes":null,"createdIndex":4,"modifiedIndex":4}}"#,
                "\n"
            )
        );
    }

    #[test]
    fn a_delete_shows_the_value_before_and_no_blank_line() {
        let delete = key_response(
            "delete",
            14,
            r#"{"key":"/a","modifiedIndex":14,"createdIndex":6}"#,
            Some(r#"{"key":"/a","value":"3","modifiedIndex":6,"createdIndex":6}"#),
        );
        assert_eq!(rendered(&delete, Format::Simple), "PrevNode.Value: 3\n");
        assert_eq!(
            rendered(&delete, Format::Extended),
            "Key: /a\nCreated-Index: 6\nModified-Index: 14\nPrevNode.Value: 3\nTTL: 0\nIndex: 14\n"
        );
    }

    #[test]
    fn a_conditional_delete_shows_an_empty_line() {
        let delete = key_response(
            "compareAndDelete",
            27,
            r#"{"key":"/m","modifiedIndex":27,"createdIndex":26}"#,
            Some(r#"{"key":"/m","value":"5","modifiedIndex":26,"createdIndex":26}"#),
        );
        assert_eq!(rendered(&delete, Format::Simple), "\n");
        assert!(rendered(&delete, Format::Extended).ends_with("PrevNode.Value: 5\nTTL: 0\nIndex: 27\n\n\n"));
    }

    #[test]
    fn json_fields_and_order_match_etcdctl() {
        let list = key_response(
            "get",
            13,
            r#"{"key":"/d","dir":true,"modifiedIndex":7,"createdIndex":7,"nodes":[
                {"key":"/d/x","value":"v","expiration":"2030-01-01T00:00:00Z","ttl":100,"modifiedIndex":11,"createdIndex":11}]}"#,
            None,
        );
        assert_eq!(
            rendered(&list, Format::Json),
            concat!(
                r#"{"action":"get","node":{"key":"/d","dir":true,"value":"","nodes":["#,
                r#"{"key":"/d/x","value":"v","nodes":null,"createdIndex":11,"modifiedIndex":11,"expiration":"2030-01-01T00:00:00Z","ttl":100}],"#,
                r#""createdIndex":7,"modifiedIndex":7},"prevNode":null}"#,
                "\n"
            )
        );
    }

    #[test]
    fn json_escapes_what_go_escapes() {
        let mut get = key_response("get", 1, "{}", None);
        get.node.value = Some("<a>&&\u{2028}\u{2029}\u{8}\u{c}\n\t\r\u{1}\u{7f}\"\\\u{e4}\u{fffd}".into());
        let json = rendered(&get, Format::Json);
        assert!(
            json.contains(concat!(
                r#""value":"\u003ca\u003e\u0026\u0026\u2028\u2029\u0008\u000c\n\t\r\u0001"#,
                "\u{7f}",
                r#"\"\\"#,
                "\u{e4}\u{fffd}\""
            )),
            "{json}"
        );
    }

    #[test]
    fn listings_go_into_directories_and_a_file_lists_itself() {
        let tree = node(
            r#"{"key":"/d","dir":true,"nodes":[
                {"key":"/d/sub","dir":true,"nodes":[{"key":"/d/sub/y","value":"1"}]},{"key":"/d/x","value":"v"}]}"#,
        );
        assert_eq!(format_listing(&tree, false), "/d/sub\n/d/sub/y\n/d/x\n");
        assert_eq!(format_listing(&tree, true), "/d/sub/\n/d/sub/y\n/d/x\n");
        assert_eq!(format_listing(&node(r#"{"key":"/m","value":"1"}"#), true), "/m\n");
        assert_eq!(format_listing(&node(r#"{"dir":true}"#), true), "");
    }
}
