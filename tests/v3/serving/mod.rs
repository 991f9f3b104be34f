//! The transports and the KV, Watch and Lease services.

mod clients;
mod cost;
mod gateway;
mod grpc_frames;
mod limits;
mod listeners;
mod monitoring;
mod watches;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use crate::common::http::{self, Connection};
use crate::common::store::Node;
use crate::common::{TIMEOUT, wait_for};

fn base64(text: &str) -> String {
    STANDARD.encode(text)
}

/// Calls a method of the gateway, which must succeed.
fn call(url: &str, route: &str, body: &Value) -> Value {
    let reply =
        http::request(url, "POST", &format!("/v3/{route}"), Some(&body.to_string())).expect("a response");
    assert_eq!(reply.status, 200, "{route}: {}", reply.text());
    reply.json()
}

/// Returns the revision of the write.
fn put(url: &str, key: &str, value: &str) -> i64 {
    number(&call(url, "kv/put", &json!({"key": base64(key), "value": base64(value)}))["header"]["revision"])
}

/// Reads a 64-bit field, which the gateway writes as a string and omits if it is zero.
fn number(field: &Value) -> i64 {
    field.as_str().map_or(0, |text| text.parse().expect("a number"))
}

fn metric(node: &Node, name: &str) -> i64 {
    let text = node.request("GET", "/metrics", None).text();
    let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok());
    value.unwrap_or_else(|| panic!("no metric {name}"))
}

fn wait_for_metric(node: &Node, name: &str, value: i64) {
    wait_for(&format!("{name} = {value}"), TIMEOUT, || metric(node, name) == value);
}

/// A stream of the gateway. Each HTTP chunk must be one message, because clients rely on that.
struct JsonStream(Connection);

impl JsonStream {
    fn open(url: &str, route: &str, requests: &[Value]) -> Self {
        let mut connection = Connection::open_with_timeout(url, TIMEOUT).expect("a connection");
        let body: String = requests.iter().map(Value::to_string).collect();
        connection.send("POST", &format!("/v3/{route}"), Some(&body)).expect("send the request");
        assert_eq!(connection.read_head().expect("the response head").status, 200);
        Self(connection)
    }

    /// Opens one watch and reads its confirmation.
    fn watch(url: &str, request: &Value) -> Self {
        let mut stream = Self::open(url, "watch", &[json!({"create_request": request})]);
        let created = stream.next();
        assert!(created["result"]["created"] == true && created["result"]["canceled"].is_null(), "{created}");
        stream
    }

    fn next(&mut self) -> Value {
        serde_json::from_slice(&self.0.chunk().expect("a chunk").expect("a further message"))
            .expect("one message")
    }

    /// Reads events up to revision `last` and returns their revisions.
    fn revisions_until(&mut self, last: i64) -> Vec<i64> {
        let mut revisions = Vec::new();
        while revisions.last().is_none_or(|revision| *revision < last) {
            let message = self.next();
            let events =
                message["result"]["events"].as_array().unwrap_or_else(|| panic!("no events in {message}"));
            revisions.extend(events.iter().map(|event| number(&event["kv"]["mod_revision"])));
        }
        revisions
    }
}
