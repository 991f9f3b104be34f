//! Compares a response from Muster with one from etcd.

use jiff::Timestamp;
use serde_json::Value;

use crate::common::http::RawResponse;

/// Headers with server-specific values; only their presence is compared.
const SERVER_SPECIFIC_HEADERS: [&str; 4] = ["Date", "X-Raft-Index", "X-Raft-Term", "X-Etcd-Cluster-Id"];

/// Framing headers, which are ignored because the body itself is compared.
const FRAMING_HEADERS: [&str; 2] = ["Content-Length", "Transfer-Encoding"];

/// Allowed time difference between two servers that are queried one after the other.
pub const SLACK_SECONDS: i64 = 2;

/// Describes how `ours` differs from `theirs`, or returns `None` if they match.
///
/// Status, case-sensitive header names, header values and body bytes must be equal. Expiry times and TTLs may differ by
/// [`SLACK_SECONDS`].
pub fn difference(ours: &RawResponse, theirs: &RawResponse) -> Option<String> {
    difference_within(ours, theirs, SLACK_SECONDS)
}

/// Like [`difference`], with a time tolerance of `slack` seconds.
pub fn difference_within(ours: &RawResponse, theirs: &RawResponse, slack: i64) -> Option<String> {
    if ours.status != theirs.status {
        return Some(format!("status {} instead of {}", ours.status, theirs.status));
    }
    let (our_headers, their_headers) = (comparable_headers(ours), comparable_headers(theirs));
    if our_headers != their_headers {
        let lacks: Vec<_> = their_headers.iter().filter(|h| !our_headers.contains(h)).collect();
        let extra: Vec<_> = our_headers.iter().filter(|h| !their_headers.contains(h)).collect();
        return Some(format!("headers lack {lacks:?} and have {extra:?}"));
    }
    body_difference_within(&ours.body, &theirs.body, slack)
}

/// Like [`difference`], for a body or a single watch event.
pub fn body_difference(ours: &[u8], theirs: &[u8]) -> Option<String> {
    body_difference_within(ours, theirs, SLACK_SECONDS)
}

/// Like [`body_difference`], with a time tolerance of `slack` seconds.
pub fn body_difference_within(ours: &[u8], theirs: &[u8], slack: i64) -> Option<String> {
    let (our_text, our_times) = extract_times(ours);
    let (their_text, their_times) = extract_times(theirs);
    if our_text != their_text || our_times.len() != their_times.len() {
        return Some("bodies".into());
    }
    let apart = |(a, b): (&i64, &i64)| (a - b).abs() > slack;
    our_times.iter().zip(&their_times).any(apart).then(|| format!("times {our_times:?}, {their_times:?}"))
}

/// Returns whether two listings match, ignoring node order and time differences of up to `slack` seconds. etcd's order
/// is random without `sorted=true`.
pub fn equal_ignoring_order(ours: &[u8], theirs: &[u8], slack: i64) -> bool {
    let bytes = |body: &[u8]| {
        let (mut text, _) = extract_times(body);
        text.sort_unstable();
        text
    };
    let nodes = |body: &[u8]| {
        let mut value: Value = serde_json::from_slice(body).ok()?;
        sort_nodes(&mut value);
        Some(value)
    };
    let (Some(our_nodes), Some(their_nodes)) = (nodes(ours), nodes(theirs)) else { return false };
    json_equal_within(&our_nodes, &their_nodes, slack) && bytes(ours) == bytes(theirs)
}

/// Sorts a listing recursively by each node's text without times. Sorting by key is not enough, because different keys
/// can have the same JSON form.
fn sort_nodes(value: &mut Value) {
    if let Some(members) = value.as_object_mut() {
        members.values_mut().for_each(sort_nodes);
    }
    if let Some(nodes) = value.as_array_mut() {
        nodes.iter_mut().for_each(sort_nodes);
        nodes.sort_by_cached_key(|node| {
            let (text, _) = extract_times(node.to_string().as_bytes());
            text
        });
    }
}

/// Returns whether two values are equal, allowing times to differ by `slack` seconds.
fn json_equal_within(ours: &Value, theirs: &Value, slack: i64) -> bool {
    match (ours, theirs) {
        (Value::Object(ours), Value::Object(theirs)) => {
            ours.len() == theirs.len()
                && ours.iter().all(|(name, our)| {
                    theirs.get(name).is_some_and(|their| {
                        match time_field_seconds(name, our).zip(time_field_seconds(name, their)) {
                            Some((our, their)) => (our - their).abs() <= slack,
                            None => json_equal_within(our, their, slack),
                        }
                    })
                })
        }
        (Value::Array(ours), Value::Array(theirs)) => {
            ours.len() == theirs.len()
                && ours.iter().zip(theirs).all(|(our, their)| json_equal_within(our, their, slack))
        }
        _ => ours == theirs,
    }
}

fn time_field_seconds(name: &str, value: &Value) -> Option<i64> {
    match name {
        "expiration" => parse_go_timestamp(value.as_str()?.as_bytes()),
        "ttl" => value.as_i64(),
        _ => None,
    }
}

fn comparable_headers(answer: &RawResponse) -> Vec<(&str, &str)> {
    let mut headers: Vec<(&str, &str)> = answer
        .headers
        .iter()
        .filter(|(name, _)| !FRAMING_HEADERS.iter().any(|f| f.eq_ignore_ascii_case(name)))
        .map(|(name, value)| {
            (
                name.as_str(),
                if SERVER_SPECIFIC_HEADERS.contains(&name.as_str()) { "" } else { value.as_str() },
            )
        })
        .collect();
    headers.sort_unstable();
    headers
}

/// Splits a body into its text without times and those times in seconds.
fn extract_times(body: &[u8]) -> (Vec<u8>, Vec<i64>) {
    let mut out = Vec::with_capacity(body.len());
    let mut times = Vec::new();
    let expired = body.starts_with(b"{\"action\":\"expire\"");
    let mut rest = body;
    while !rest.is_empty() {
        // This cannot match inside a value, where quotes are escaped.
        if let Some(after) = rest.strip_prefix(b"\"expiration\":\"") {
            let end = after.iter().position(|b| *b == b'"').unwrap_or(after.len());
            match parse_go_timestamp(&after[..end]) {
                Some(time) => times.push(time),
                None => out.extend_from_slice(&after[..end]),
            }
            out.extend_from_slice(b"\"expiration\":\"");
            rest = &after[end..];
        } else if let Some(after) = rest.strip_prefix(b"\"ttl\":") {
            let end = after.iter().position(|b| !b.is_ascii_digit() && *b != b'-').unwrap_or(after.len());
            let left = std::str::from_utf8(&after[..end]).ok().and_then(|t| t.parse::<i64>().ok());
            rest = &after[end..];
            if expired && left.is_some_and(|left| left < 0) {
                // A negative TTL appears only if the server expired the key late, so ignore it.
                rest = rest.strip_prefix(b",").unwrap_or(rest);
                continue;
            }
            times.extend(left);
            out.extend_from_slice(b"\"ttl\":");
        } else {
            let next_quote = rest[1..].iter().position(|b| *b == b'"').map_or(rest.len(), |at| at + 1);
            out.extend_from_slice(&rest[..next_quote]);
            rest = &rest[next_quote..];
        }
    }
    (out, times)
}

/// Parses a timestamp into Unix seconds. Accepts only Go's format: UTC, without trailing zeros in the fraction.
fn parse_go_timestamp(text: &[u8]) -> Option<i64> {
    let text = std::str::from_utf8(text).ok()?;
    let time: Timestamp = text.parse().ok()?;
    (time.to_string() == text).then(|| time.as_second())
}

#[test]
fn only_the_order_of_a_listing_may_differ() {
    let body = |nodes: &str| format!("{{\"node\":{{\"nodes\":[{nodes}]}}}}").into_bytes();
    let same = |ours: &[u8], theirs: &[u8]| equal_ignoring_order(ours, theirs, 2);
    let (a, b) = ("{\"key\":\"/a\",\"value\":\"1\"}", "{\"key\":\"/b\",\"value\":\"2\"}");
    let original = body(&format!("{a},{b}"));
    assert!(same(&original, &body(&format!("{b},{a}"))));
    assert!(!same(&original, &body(a)));
    assert!(!same(&original, &body(&format!("{b},{}", a.replace('1', "3")))));
    // The same bytes, but the values have changed places.
    let swapped = original.iter().map(|byte| match byte {
        b'1' => b'2',
        b'2' => b'1',
        byte => *byte,
    });
    assert!(!same(&original, &swapped.collect::<Vec<u8>>()));
    let with_ttl = |ttl: u64| body(&format!("{b},{}", a.replace('}', &format!(",\"ttl\":{ttl}}}"))));
    assert!(same(&with_ttl(100), &with_ttl(101)));
    assert!(!same(&with_ttl(100), &with_ttl(110)), "a lifetime");
    assert!(!same(&with_ttl(100), &original), "a lifetime that is missing");
}

#[test]
fn altered_response_is_detected() {
    let header = |name: &str, value: &str| (name.to_string(), value.to_string());
    let body = br#"{"action":"get","node":{"key":"/a","value":"1","expiration":"2026-01-01T00:00:00.5Z","ttl":9,"modifiedIndex":7}}"#;
    let original = RawResponse {
        status: 200,
        headers: vec![
            header("Content-Type", "application/json"),
            header("X-Etcd-Index", "7"),
            header("X-Raft-Index", "9"),
            header("Date", "Sun, 06 Nov 1994 08:49:37 GMT"),
        ],
        body: body.to_vec(),
    };
    assert_eq!(difference(&original, &original), None);
    let damaged = |damage: &dyn Fn(&mut RawResponse)| {
        let mut answer = original.clone();
        damage(&mut answer);
        difference(&answer, &original)
    };
    assert_eq!(damaged(&|a| a.headers[2].1 = "10".into()), None, "raft's index is a server's own");
    assert_ne!(damaged(&|a| a.status = 201), None);
    for header in 0..4 {
        assert_ne!(damaged(&|a| drop(a.headers.remove(header))), None, "header {header} is gone");
        assert_ne!(damaged(&|a| a.headers[header].0.make_ascii_lowercase()), None, "header {header}");
    }
    assert_ne!(damaged(&|a| a.headers[1].1 = "8".into()), None);
    assert_ne!(damaged(&|a| a.headers.push(header("X-Other", "1"))), None);
    let text = std::str::from_utf8(body).expect("text");
    let digits = ["00.5Z", "0.5Z", "5Z", "9,\"mod"].map(|part| text.find(part).expect("in the body"));
    for at in 0..body.len() {
        // Changing these digits keeps the times within the tolerance.
        if !digits.contains(&at) {
            assert_ne!(damaged(&|a| a.body[at] ^= 1), None, "byte {at}");
        }
        assert_ne!(damaged(&|a| a.body = [&body[..at], &body[at + 1..]].concat()), None, "byte {at} is gone");
    }
    assert_ne!(damaged(&|a| a.body.push(b'\n')), None);
}
