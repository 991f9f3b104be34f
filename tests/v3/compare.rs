//! Sends the same seeded random requests to Muster and to a real etcd, and compares the answers, errors and events.

use serde_json::{Value, json};

use muster_proto::*;

use crate::common::TIMEOUT;
use crate::common::etcd::Etcd;
use crate::common::http::Connection;
use crate::common::seeded_rng::SeededRng;
use crate::common::store::Cluster;

/// Go's sort keeps equal items in order only for up to 12 of them, so there are fewer keys than that.
const KEYS: [&str; 8] = ["a", "a/1", "a/2", "b", "b\0", "c", "d", "\u{7f}"];

struct Generator {
    rng: SeededRng,
    /// The last revision that etcd reported.
    revision: i64,
}

impl Generator {
    fn number(&mut self, limit: usize) -> i64 {
        self.rng.below(limit) as i64
    }

    fn key(&mut self) -> Bytes {
        if self.rng.percent(1) { Bytes::new() } else { Bytes::from(*self.rng.pick(&KEYS)) }
    }

    fn range_end(&mut self) -> Bytes {
        Bytes::from(*self.rng.pick(&["", "", "\0", "\0", "a0", "b", "d", "z"]))
    }

    /// Returns a revision near the current one in `percent` of all cases, and otherwise 0.
    fn revision(&mut self, percent: usize) -> i64 {
        if self.rng.percent(percent) { self.revision + 2 - self.number(16) } else { 0 }
    }

    fn range(&mut self) -> RangeRequest {
        RangeRequest {
            key: self.key(),
            range_end: self.range_end(),
            limit: *self.rng.pick(&[0, 0, 0, -1, 1, 2, 3]),
            revision: self.revision(30),
            sort_order: *self.rng.pick(&[0, 0, 1, 2]),
            sort_target: *self.rng.pick(&[0, 0, 0, 1, 2, 3, 4]),
            serializable: false,
            keys_only: self.rng.percent(15),
            count_only: self.rng.percent(10),
            min_mod_revision: self.revision(8),
            max_mod_revision: self.revision(8),
            min_create_revision: self.revision(8),
            max_create_revision: self.revision(8),
        }
    }

    fn put(&mut self, may_ignore: bool) -> PutRequest {
        PutRequest {
            key: self.key(),
            value: Bytes::from(*self.rng.pick(&["", "", "x", "y", "xy"])),
            lease: *self.rng.pick(&[0, 0, 0, 0, 0, 1, 2]),
            prev_kv: self.rng.percent(50),
            ignore_value: may_ignore && self.rng.percent(8),
            ignore_lease: may_ignore && self.rng.percent(8),
        }
    }

    fn delete(&mut self) -> DeleteRangeRequest {
        let range_end = if self.rng.percent(30) { self.range_end() } else { Bytes::new() };
        DeleteRangeRequest { key: self.key(), range_end, prev_kv: self.rng.percent(50) }
    }

    fn compare(&mut self) -> Compare {
        let operands = [
            CompareOperand::Version(self.number(3)),
            CompareOperand::CreateRevision(self.revision(60)),
            CompareOperand::ModRevision(self.revision(60)),
            CompareOperand::Value("x".into()),
            CompareOperand::Lease(self.number(3)),
        ];
        let target = self.rng.below(5);
        let operand = if self.rng.percent(90) { target } else { self.rng.below(6) };
        Compare {
            result: self.number(4) as i32,
            target: target as i32,
            key: self.key(),
            range_end: if self.rng.percent(30) { self.range_end() } else { Bytes::new() },
            target_union: operands.get(operand).cloned(),
        }
    }

    fn branch(&mut self, depth: usize) -> Vec<RequestOp> {
        // etcd panics if a put keeps the value of a key that a delete without an upper bound has just removed.
        let may_ignore = depth == 0 && self.rng.percent(50);
        let operations = (0..self.number(4)).map(|_| match self.number(10) {
            0..4 => TxnOperation::Put(self.put(may_ignore)),
            4..6 if !may_ignore => TxnOperation::DeleteRange(self.delete()),
            6..8 if !may_ignore && depth < 2 => TxnOperation::Txn(self.txn(depth + 1)),
            _ => TxnOperation::Range(self.range()),
        });
        operations.map(|operation| RequestOp { request: Some(operation) }).collect()
    }

    fn txn(&mut self, depth: usize) -> TxnRequest {
        let compare = (0..self.number(3)).map(|_| self.compare()).collect();
        TxnRequest { compare, success: self.branch(depth), failure: self.branch(depth) }
    }

    /// Returns a route of the gateway and a request body.
    fn request(&mut self) -> (&'static str, String) {
        let (style, id) = (JsonStyle::Gateway, 1 + self.number(2));
        match self.number(100) {
            0..25 => ("kv/put", self.put(true).to_json(style)),
            25..50 => ("kv/range", self.range().to_json(style)),
            50..55 => ("kv/deleterange", self.delete().to_json(style)),
            55..87 => ("kv/txn", self.txn(0).to_json(style)),
            87..89 => ("kv/compaction", json!({"revision": self.revision(90), "physical": true}).to_string()),
            89..95 => (
                "lease/grant",
                json!({"ID": id, "TTL": self.rng.pick(&[900, 900, 9_000_000_001_i64])}).to_string(),
            ),
            95..97 => ("lease/revoke", json!({"ID": id}).to_string()),
            _ => ("lease/timetolive", json!({"ID": id, "keys": true}).to_string()),
        }
    }
}

fn connect(url: &str) -> Connection {
    Connection::open_with_timeout(url, TIMEOUT).expect("a connection")
}

/// Returns the status and the answer, without the fields that differ between any two clusters.
fn call(url: &str, route: &str, body: &str) -> (u16, Value) {
    let reply =
        crate::common::http::request(url, "POST", &format!("/v3/{route}"), Some(body)).expect("a response");
    let mut answer = reply.json();
    if let Some(header) = answer.get_mut("header").and_then(Value::as_object_mut) {
        header.retain(|name, _| name == "revision");
    }
    if let Some(lease) = answer.as_object_mut().filter(|answer| answer.contains_key("grantedTTL")) {
        lease.remove("TTL");
        lease
            .get_mut("keys")
            .and_then(Value::as_array_mut)
            .into_iter()
            .for_each(|keys| keys.sort_by_key(Value::to_string));
    }
    (reply.status, answer)
}

fn number(field: &Value) -> i64 {
    field.as_str().map_or(0, |text| text.parse().expect("a number"))
}

/// Returns the events of all keys from revision `from` to `last`.
fn events(url: &str, from: i64, last: i64) -> Vec<Value> {
    let create = json!({"create_request": {"key": "AA==", "range_end": "AA==", "start_revision": from, "prev_kv": true}});
    let mut connection = connect(url);
    connection.send("POST", "/v3/watch", Some(&create.to_string())).expect("send the request");
    connection.read_head().expect("the response head");
    let (mut events, mut text) = (Vec::<Value>::new(), Vec::new());
    while events.last().is_none_or(|event| number(&event["kv"]["mod_revision"]) < last) {
        text.extend(connection.chunk().expect("a chunk").expect("a further message"));
        if let Ok(message) = serde_json::from_slice::<Value>(&text) {
            assert!(message["result"]["canceled"].is_null(), "{message}");
            events.extend(message["result"]["events"].as_array().into_iter().flatten().cloned());
            text.clear();
        }
    }
    events
}

/// `MUSTER_TEST_SEED` and `MUSTER_COMPARE_REQUESTS` select another or a longer run.
#[test]
fn random_requests_get_the_answers_of_etcd() {
    let Some(etcd) = Etcd::start() else { return };
    let cluster = Cluster::start(1, &[]);
    let urls = [etcd.url(), cluster.nodes[0].url()];
    let variable =
        |name, default| std::env::var(name).map_or(default, |text| text.parse().expect("a number"));
    let mut generator = Generator { rng: SeededRng::new(crate::common::seed(), 0), revision: 1 };
    let (requests, mut unwatched, mut successes) = (variable("MUSTER_COMPARE_REQUESTS", 800), 2, 0);
    for index in 0..requests {
        let (route, body) = generator.request();
        if route == "kv/compaction" && unwatched <= generator.revision {
            let [expected, actual] = urls.each_ref().map(|url| events(url, unwatched, generator.revision));
            actual.iter().zip(&expected).for_each(|(actual, expected)| assert_eq!(actual, expected));
            assert_eq!(actual.len(), expected.len(), "events from revision {unwatched}");
            unwatched = generator.revision + 1;
        }
        let [expected, actual] = urls.each_ref().map(|url| call(url, route, &body));
        assert!(
            actual == expected,
            "request {index}: {route} {body}\netcd:   {}\nMuster: {}",
            expected.1,
            actual.1
        );
        generator.revision = generator.revision.max(number(&expected.1["header"]["revision"]));
        successes += u64::from(expected.0 == 200);
    }
    assert!(successes > requests / 2 && successes < requests, "{successes} of {requests} requests succeeded");
}
