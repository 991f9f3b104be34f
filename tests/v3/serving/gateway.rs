//! The gateway answers as a real etcd does.

use serde_json::{Value, json};

use super::{JsonStream, base64, call, put};
use crate::common::etcd::Etcd;
use crate::common::http;
use crate::common::store::Cluster;

/// Requests as `PATH BODY`. The keys `YQ==`, `Yg==` and `Yw==` are a, b and c.
const REQUESTS: &str = r#"
/v3/kv/range {"key":"YQ=="}
/v3/kv/put {"key":"YQ==","value":"MQ=="}
/v3beta/kv/put {"key":"YQ==","value":"Mg==","prev_kv":true}
/v3/kv/put {"key":"Yg==","value":"Mw=="} trailing
/v3/kv/put {}
/v3/kv/put {"key":"Yw==","ignore_value":true}
/v3/kv/put {"key":"Yw==","lease":9}
/v3/kv/range {"key":"AA==","range_end":"AA==","limit":1,"sort_order":"DESCEND"}
/v3/kv/range {"key":"YQ==","revision":"2","serializable":true}
/v3/kv/range {"key":"YQ==","range_end":"eg==","count_only":true}
/v3/kv/range {"key":"YQ==","revision":99}
/v3/kv/txn {}
/v3/kv/txn {"compare":[{"key":"YQ==","target":"VERSION","version":2}],"success":[{"request_range":{"key":"Yg=="}}]}
/v3/kv/txn {"compare":[{"key":"YQ==","target":"CREATE","create_revision":0}],"failure":[{"request_txn":{"success":[{"request_put":{"key":"Yw=="}}]}}]}
/v3/kv/txn {"success":[{"request_put":{"key":"YQ=="}},{"request_put":{"key":"YQ=="}}]}
/v3/lease/grant {"TTL":600,"ID":7}
/v3/lease/grant {"TTL":600,"ID":7}
/v3/kv/put {"key":"Yw==","lease":"7"}
/v3/lease/keepalive {"ID":7}
/v3/lease/keepalive {"ID":8}
/v3/lease/leases {}
/v3/kv/lease/leases {}
/v3/kv/lease/timetolive {"ID":8}
/v3/kv/lease/revoke {"ID":7}
/v3/lease/revoke {"ID":7}
/v3/kv/deleterange {"key":"YQ==","range_end":"eg==","prev_kv":true}
/v3/kv/compaction {"revision":3}
/v3/kv/compaction {"revision":3}
/v3/kv/range {"key":"YQ==","revision":2}
/v3/kv/nothing {}
"#;

/// Removes the ids and the Raft term, which differ between clusters.
fn without_ids(mut value: Value) -> Value {
    let message = if value.get("result").is_some() { &mut value["result"] } else { &mut value };
    if let Some(header) = message.get_mut("header").and_then(Value::as_object_mut) {
        for field in ["cluster_id", "member_id", "raft_term"] {
            assert!(header.remove(field).is_some(), "the header has no {field}");
        }
    }
    value
}

fn answer(url: &str, method: &str, path: &str, body: &str) -> (u16, Option<String>, Value) {
    let reply = http::request(url, method, path, Some(body)).expect("a response");
    let content = serde_json::from_slice(&reply.body).map_or_else(|_| reply.text().into(), without_ids);
    (reply.status, reply.header("content-type").map(str::to_string), content)
}

#[test]
fn unary_answers_equal_etcds() {
    let Some(etcd) = Etcd::start() else { return };
    let cluster = Cluster::start(1, &[]);
    let (ours, theirs) = (cluster.nodes[0].url(), etcd.url());
    let compare = |method, path, body: &str| {
        let (ours, theirs) = (answer(&ours, method, path, body), answer(&theirs, method, path, body));
        assert!(
            ours == theirs,
            "{path} {body:.200}\nMuster: {:.900}\netcd: {:.900}",
            json!(ours).to_string(),
            json!(theirs).to_string()
        );
    };
    for (path, body) in REQUESTS.lines().filter_map(|line| line.split_once(' ')) {
        compare("POST", path, body);
    }
    compare("GET", "/v3/kv/range", "");
    compare("POST", "/v3/kv/put", "");
    // The first two are stored, the third is too large to write, and the fourth is too large to receive.
    for (key, bytes) in [("a", 70_000), ("b", 300_000), ("c", 1_700_000), ("d", 2_700_000)] {
        compare(
            "POST",
            "/v3/kv/put",
            &json!({"key": base64(key), "value": base64(&"x".repeat(bytes))}).to_string(),
        );
    }
    compare("POST", "/v3/kv/range", r#"{"key":"AA==","range_end":"AA=="}"#);
    compare("POST", "/v3/kv/txn", r#"{"success":[{"request_range":{"key":"AA==","range_end":"AA=="}}]}"#);
    compare("POST", "/v3/kv/deleterange", r#"{"key":"AA==","range_end":"AA==","prev_kv":true}"#);
    assert_eq!(answer(&ours, "POST", "/v3alpha/kv/range", r#"{"key":"YQ=="}"#).0, 200);
    for invalid in ["{x", "[]", r#"{"key":"YQ=="#, r#"{"key":5}"#] {
        let (status, _, body) = answer(&ours, "POST", "/v3/kv/put", invalid);
        assert_eq!((status, &body["code"]), (400, &json!(3)), "{invalid}");
    }
}

#[test]
fn watch_answers_equal_etcds() {
    let Some(etcd) = Etcd::start() else { return };
    let cluster = Cluster::start(1, &[]);
    let create = |request: Value| json!({"create_request": request});
    let (a, z) = (base64("a"), base64("z"));
    let transcript = |url: &str| {
        put(url, "a", "1");
        put(url, "b", "2");
        put(url, "a", "3");
        call(url, "kv/deleterange", &json!({"key": a, "range_end": z}));
        let mut messages = Vec::new();
        let mut record = |requests: &[Value], count: usize| {
            let mut stream = JsonStream::open(url, "watch", requests);
            messages.extend((0..count).map(|_| without_ids(stream.next())));
        };
        record(&[create(json!({"key": a, "start_revision": 1, "prev_kv": true}))], 2);
        record(&[create(json!({"key": a, "range_end": z, "start_revision": 3, "filters": ["NODELETE"]}))], 2);
        record(
            &[create(json!({"range_end": "AA==", "start_revision": 2, "filters": ["NOPUT"], "watch_id": 4}))],
            2,
        );
        let chosen = create(json!({"key": a, "watch_id": 1}));
        record(&[chosen.clone(), chosen, create(json!({"key": a})), create(json!({"key": a}))], 4);
        record(&[create(json!({"key": z, "range_end": a})), json!({"progress_request": {}})], 2);
        let cancel = |id: i64| json!({"cancel_request": {"watch_id": id}});
        record(&[create(json!({"key": a})), cancel(9), cancel(0)], 2);
        call(url, "kv/compaction", &json!({"revision": 4}));
        record(&[create(json!({"key": a, "start_revision": 3}))], 2);
        let mut live = JsonStream::watch(url, &json!({"key": a, "start_revision": 7, "prev_kv": true}));
        put(url, "a", "early");
        put(url, "a", "wanted");
        messages.push(without_ids(live.next()));
        messages
    };
    for (ours, theirs) in transcript(&cluster.nodes[0].url()).iter().zip(&transcript(&etcd.url())) {
        assert_eq!(ours, theirs);
    }
}
