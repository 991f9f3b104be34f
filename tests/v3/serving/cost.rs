//! Requests that are small to send but expensive to serve.

use std::time::Duration;

use serde_json::{Value, json};

use super::{JsonStream, TIMEOUT, base64, call, metric, number, put, wait_for_metric};
use crate::common::http::{Connection, RawResponse};
use crate::common::store::{Cluster, Node};
use crate::common::wait_for;
use crate::v3::gateway::Gateway;

fn send(node: &Node, route: &str, token: &str, body: &Value) -> Connection {
    let mut connection = Connection::open_with_timeout(&node.url(), TIMEOUT).expect("a connection");
    let body = body.to_string();
    let head = format!("POST /v3/{route} HTTP/1.1\r\nHost: a\r\nAuthorization: {token}\r\n");
    let request = format!("{head}Content-Length: {}\r\n\r\n{body}", body.len());
    connection.send_raw(request.as_bytes()).expect("send the request");
    connection
}

#[track_caller]
fn expect_status(mut connection: Connection, status: u16) -> RawResponse {
    let head = connection.read_head().expect("the response head");
    assert_eq!(head.status, status);
    connection.read_body("POST", head).expect("the body")
}

/// Returns a node that allows long transactions, with `keys` keys of `bytes` bytes.
fn start(keys: usize, bytes: usize) -> Cluster {
    let cluster = Cluster::start(1, &["--max-txn-ops", "5000"]);
    for puts in puts(keys, &json!({"value": base64(&"v".repeat(bytes))})).chunks((1 << 20) / bytes) {
        call(&cluster.nodes[0].url(), "kv/txn", &json!({"success": puts}));
    }
    cluster
}

fn puts(count: usize, fields: &Value) -> Vec<Value> {
    let put = |n| {
        let mut put = json!({"request_put": fields});
        put["request_put"]["key"] = base64(&format!("a{n:04}")).into();
        put
    };
    (0..count).map(put).collect()
}

fn all_keys(mut fields: Value) -> Value {
    (fields["key"], fields["range_end"]) = (base64("a").into(), base64("b").into());
    fields
}

fn ranges(count: usize, fields: Value) -> Vec<Value> {
    vec![json!({"request_range": all_keys(fields)}); count]
}

fn write_txn(mut operations: Vec<Value>) -> Value {
    operations.push(json!({"request_put": {"key": base64("written")}}));
    json!({"success": operations})
}

fn write_count(node: &Node) -> i64 {
    number(&call(&node.url(), "kv/range", &json!({"key": base64("written")}))["kvs"][0]["version"])
}

/// Enables auth and returns the tokens of root and of a user with one prefix.
fn enable_auth(node: &Node) -> [String; 2] {
    let gateway = Gateway::new(node.url());
    gateway.add_users();
    gateway.ok("auth/enable", json!({}));
    [gateway.token("root", "r"), gateway.token("ann", "a")]
}

#[test]
fn txn_over_a_limit_is_refused_before_it_takes_effect() {
    let cluster = start(1000, 4096);
    let nested = json!({"request_txn": {"success": ranges(200, json!({"limit": 1}))}});
    let by_value = json!({"limit": 1, "sort_order": "ASCEND", "sort_target": "VALUE"});
    let mut compares = write_txn(vec![]);
    compares["compare"] =
        vec![all_keys(json!({"target": "VALUE", "value": base64(&"v".repeat(4096))})); 100].into();
    for (txn, status, reason) in [
        (write_txn(vec![nested; 100]), 400, "too many operations"),
        (write_txn(ranges(3000, by_value)), 429, "the request would compare"),
        (write_txn(ranges(4500, json!({}))), 429, "the request would hold"),
        (json!({"failure": ranges(4500, json!({}))}), 429, "the request would hold"),
        (compares, 400, "applying the write would compare"),
    ] {
        let text = expect_status(send(&cluster.nodes[0], "kv/txn", "", &txn), status).text();
        assert!(text.contains(reason), "{text}");
    }
    assert_eq!(write_count(&cluster.nodes[0]), 0);
}

#[test]
fn write_waits_for_the_memory_of_its_result_before_it_takes_effect() {
    let cluster = start(2, 500_000);
    let (node, txn) = (&cluster.nodes[0], write_txn(ranges(4500, json!({}))));
    let mut first = send(node, "kv/txn", "", &txn);
    assert_eq!(first.read_head().expect("the response head").status, 200);
    std::thread::scope(|scope| {
        let second = scope.spawn(|| expect_status(send(node, "kv/txn", "", &txn), 429));
        call(&node.url(), "kv/txn", &json!({"success": ranges(100, json!({"keys_only": true}))}));
        while !second.is_finished() {
            first.chunk().expect("a chunk");
            std::thread::sleep(Duration::from_millis(100));
        }
    });
    assert_eq!(write_count(node), 1);
}

#[test]
fn expensive_reads_end_when_their_clients_leave() {
    let cluster = start(4000, 1);
    let node = &cluster.nodes[0];
    let txn = json!({"success": ranges(2000, json!({"limit": 1, "sort_order": "DESCEND", "revision": 1}))});
    let connections = [(); 2].map(|()| send(node, "kv/txn", "", &txn));
    drop(connections);
    let labels = r#"grpc_code="Canceled",grpc_method="Txn",grpc_service="etcdserverpb.KV",grpc_type="unary""#;
    let line = format!("grpc_server_handled_total{{{labels}}} 2");
    wait_for(&line, TIMEOUT, || node.request("GET", "/metrics", None).text().contains(&line));
}

#[test]
fn slow_reader_is_cut_off_only_if_it_may_pin_too_much() {
    let cluster = start(32, 1 << 20);
    let node = &cluster.nodes[0];
    let mut readers = [(); 8].map(|()| send(node, "kv/range", "", &all_keys(json!({}))));
    readers.iter_mut().for_each(|reader| drop(reader.read_head().expect("the response head")));
    for _ in 0..9 {
        readers.iter_mut().for_each(|reader| drop(reader.chunk()));
        call(&node.url(), "kv/txn", &json!({"success": puts(32, &json!({"ignore_value": true}))}));
    }
    // Seven of the responses fit into the budget for pinned data.
    wait_for_metric(node, "muster_http_slow_readers_total", 1);
}

#[test]
fn unfinished_bodies_do_not_block_clients_with_more_rights() {
    let cluster = Cluster::start(1, &[]);
    let node = &cluster.nodes[0];
    put(&node.url(), "a", "");
    let tokens = enable_auth(node);
    let large_put = json!({"key": base64("a"), "value": base64(&"v".repeat(1_500_000))});
    for (path, token, writers) in [
        ("/v3/auth/authenticate", "", &tokens[..]),
        ("/muster/v1/writes", "", &tokens[..]),
        ("/v3/kv/put", &tokens[1][..], &tokens[..1]),
    ] {
        let request = format!(
            "POST {path} HTTP/1.1\r\nHost: a\r\nAuthorization: {token}\r\nContent-Length: 2000000\r\n\
             Content-Type: application/x-www-form-urlencoded\r\n\r\n{{{}",
            " ".repeat(300_000)
        );
        let mut connections = Vec::new();
        while metric(node, "muster_http_large_bodies_bytes") < 63 << 20 {
            assert!(connections.len() < 900, "{path} reserves no memory");
            let mut connection = Connection::open_with_timeout(&node.url(), TIMEOUT).expect("a connection");
            connection.send_raw(request.as_bytes()).expect("send a part of the request");
            connections.push(connection);
        }
        for token in writers {
            expect_status(send(node, "kv/put", token, &large_put), 200);
        }
        drop(connections);
        wait_for_metric(node, "muster_http_large_bodies_bytes", 0);
    }
}

#[test]
fn txn_that_took_effect_without_a_result_is_audited_as_done() {
    let cluster = start(1, 1);
    let node = &cluster.nodes[0];
    let [_, token] = enable_auth(node);
    // The ranges are expensive only after the transaction's own puts.
    let operations = [puts(2400, &json!({})), ranges(2400, json!({}))].concat();
    let text = expect_status(send(node, "kv/txn", &token, &json!({"success": operations})), 429).text();
    assert!(text.contains("was executed"), "{text}");
    let line = || node.log().lines().find(|line| line.contains("v3 txn")).map(str::to_owned);
    wait_for("the audit line", TIMEOUT, || line().is_some());
    assert!(line().is_some_and(|line| line.contains("done") && !line.contains("refused")), "{:?}", line());
}

#[test]
fn deletes_search_a_limited_number_of_leases() {
    let cluster = start(0, 1);
    let node = &cluster.nodes[0];
    for id in 1..=25 {
        call(&node.url(), "lease/grant", &json!({"ID": id, "TTL": 3600}));
    }
    call(&node.url(), "kv/txn", &json!({"success": puts(100, &json!({"lease": 1}))}));
    let deletes =
        |count| json!({"success": vec![json!({"request_delete_range": all_keys(json!({}))}); count]});
    let text = expect_status(send(node, "kv/txn", "", &deletes(4001)), 400).text();
    assert!(text.contains("would search 100025 leases"), "{text}");
    let response = call(&node.url(), "kv/txn", &deletes(4000));
    assert_eq!(number(&response["responses"][0]["response_delete_range"]["deleted"]), 100);
}

#[test]
fn concurrent_compares_are_checked_against_the_keys_that_earlier_ones_add() {
    let value = base64(&"v".repeat(512));
    let by_value = json!({"target": "VALUE", "value": value});
    // Each transaction is within the limits, until one of them has added its keys.
    for (keys, compare, added) in [(1000, json!({"result": "GREATER"}), 1001), (0, by_value, 600)] {
        let cluster = start(keys, 1);
        let (node, puts) = (&cluster.nodes[0], puts(added, &json!({"value": value})));
        let mut txn = json!({"compare": vec![all_keys(compare); 1000]});
        txn[if keys == 0 { "failure" } else { "success" }] = puts.into();
        let body = txn.to_string();
        let request =
            format!("POST /v3/kv/txn HTTP/1.1\r\nHost: a\r\nContent-Length: {}\r\n\r\n{body}", body.len());
        let (most, last_byte) = request.as_bytes().split_at(request.len() - 1);
        let mut connections =
            [(); 4].map(|()| Connection::open_with_timeout(&node.url(), TIMEOUT).expect("a connection"));
        for part in [most, last_byte] {
            connections.iter_mut().for_each(|connection| connection.send_raw(part).expect("send a part"));
        }
        let is_refused = connections.map(|mut connection| {
            let head = connection.read_head().expect("the response head");
            let text = connection.read_body("POST", head).expect("the body").text();
            text.contains("applying the write would") || text.contains("too many requests")
        });
        assert_eq!(is_refused.into_iter().filter(|refused| *refused).count(), 3, "{keys} keys");
    }
}

#[test]
fn stalled_watch_is_cut_off_only_if_it_may_pin_too_much() {
    let cluster = start(18, 1 << 20);
    let node = &cluster.nodes[0];
    let overwrite =
        || call(&node.url(), "kv/txn", &json!({"success": puts(18, &json!({"ignore_value": true}))}));
    // An event holds two values, so the streams pin just over 7 * 36 + 2 * 2 = 256 MiB.
    let ranges = [vec![all_keys(json!({})); 7], vec![json!({"key": base64("a0000")}); 2]].concat();
    let mut streams = Vec::new();
    for range in ranges {
        // Many watches make the response larger than the sockets' buffers.
        let creates = vec![json!({"create_request": range}); 64];
        let mut stream = JsonStream::open(&node.url(), "watch", &creates);
        assert!(creates.iter().all(|_| stream.next()["result"]["created"] == true));
        streams.push(stream);
    }
    overwrite();
    streams.iter_mut().for_each(|stream| drop(stream.0.chunk().expect("the first events")));
    (0..14).for_each(|_| drop(overwrite()));
    assert_eq!(metric(node, "muster_http_slow_readers_total"), 0);
    overwrite();
    wait_for_metric(node, "muster_http_slow_readers_total", 1);
    wait_for_metric(node, "etcd_debugging_mvcc_watcher_total", 8 * 64);
}

#[test]
fn watches_get_a_large_delete_whole_and_in_order_live_and_from_the_history() {
    let cluster = start(5000, 256);
    let url = cluster.nodes[0].url();
    let watch = |fields: Value| JsonStream::watch(&url, &all_keys(fields));
    let live = watch(json!({"prev_kv": true}));
    let mut puts_only = watch(json!({"filters": ["NODELETE"]}));
    let mut narrow = JsonStream::watch(&url, &json!({"key": base64("a0007")}));
    let revision = number(&call(&url, "kv/deleterange", &all_keys(json!({})))["header"]["revision"]);
    put(&url, "after", "v");
    let past = watch(json!({"prev_kv": true, "start_revision": revision}));
    for mut stream in [live, past] {
        let deleted = stream.next()["result"].take();
        assert_eq!(number(&deleted["header"]["revision"]), revision);
        let keys =
            deleted["events"].as_array().expect("events").iter().map(|event| event["prev_kv"]["key"].clone());
        assert!(keys.eq((0..5000).map(|number| json!(base64(&format!("a{number:04}"))))));
        assert_eq!(stream.next()["result"]["events"][0]["kv"]["key"], base64("after"));
    }
    assert_eq!(puts_only.next()["result"]["events"][0]["kv"]["key"], base64("after"));
    assert_eq!(narrow.next()["result"]["events"].as_array().map(Vec::len), Some(1));
}

#[test]
fn the_status_can_be_closed_to_anonymous_clients() {
    let cluster = Cluster::start(1, &["--anonymous-status=false"]);
    let gateway = Gateway::new(cluster.nodes[0].url());
    gateway.ok("maintenance/status", json!({}));
    let [_, user] = enable_auth(&cluster.nodes[0]);
    for route in ["maintenance/status", "cluster/member/list"] {
        assert_eq!(gateway.error(route, json!({})), "etcdserver: user name is empty");
        gateway.with_token(&user).ok(route, json!({}));
    }
}
