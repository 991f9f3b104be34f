//! Operator endpoints: Prometheus metrics, debug variables and the log level.

use crate::common;

use common::http::{self, Connection};
use common::store::{Cluster, Node};
use common::{TIMEOUT, wait_for};

fn scrape(node: &Node) -> String {
    let answer = node.request("GET", "/metrics", None);
    assert_eq!(answer.status, 200);
    answer.text()
}

/// Returns the value of a metric. `name` includes the labels exactly as printed.
fn metric_value(text: &str, name: &str) -> Option<f64> {
    let line = text.lines().find(|line| line.strip_prefix(name).is_some_and(|rest| rest.starts_with(' ')))?;
    line.rsplit(' ').next()?.parse().ok()
}

#[test]
fn metrics_are_served_in_prometheus_format_for_any_method() {
    let cluster = Cluster::start(1, &[]);
    let node = &cluster.nodes[0];
    for method in ["GET", "HEAD", "PUT", "POST", "DELETE", "PATCH", "FOO"] {
        let answer = node.request(method, "/metrics", None);
        assert_eq!(answer.status, 200, "{method}");
        let kind = answer.header("content-type");
        assert_eq!(kind, Some("text/plain; version=0.0.4; charset=utf-8"), "{method}");
    }
    assert_eq!(node.request("GET", "/metrics/", None).status, 404);
    for line in scrape(node).lines().filter(|line| !line.starts_with('#')) {
        let (name, number) = line.rsplit_once(' ').expect("a name and a number");
        assert!(number.parse::<f64>().is_ok() && !name.is_empty(), "{line}");
    }
}

#[test]
fn metrics_reflect_requests_and_expiry() {
    let cluster = Cluster::start(1, &[]);
    let node = &cluster.nodes[0];
    let before = scrape(node);
    node.request("PUT", "/v2/keys/d/a", Some("value=1"));
    // The write of `/d/c` gets the next index, and its expiry the one after.
    let expiry_index = node.request("PUT", "/v2/keys/d/b?ttl=1000", Some("value=1")).index() + 2;
    node.request("PUT", "/v2/keys/d/a?prevValue=no", Some("value=1"));
    node.request("DELETE", "/v2/keys/none", None);
    node.request("GET", "/v2/keys/d?recursive=true", None);
    node.request("GET", "/v2/keys/none", None);
    let mut watch = Connection::open(&node.url()).expect("set up the connection");
    watch
        .send("GET", &format!("/v2/keys/d/c?wait=true&waitIndex={expiry_index}"), None)
        .expect("send the request");
    assert_eq!(watch.read_head().expect("headers").status, 200);
    assert_eq!(metric_value(&scrape(node), "etcd_debugging_store_watchers"), Some(1.0));
    node.request("PUT", "/v2/keys/d/c?ttl=1", Some("value=1"));
    watch.chunk().expect("the key runs out");
    // Watchers are notified before the proposal completes.
    wait_for("the expiry has its result", TIMEOUT, || {
        let text = scrape(node);
        metric_value(&text, "etcd_server_proposals_pending") == Some(0.0)
            && metric_value(&text, "muster_watch_events_total") > Some(0.0)
    });
    let after = scrape(node);
    let increase = |name: &str| {
        metric_value(&after, name).unwrap_or_default() - metric_value(&before, name).unwrap_or_default()
    };
    for (name, by) in [
        ("etcd_debugging_store_writes_total{action=\"set\"}", 3.0),
        ("etcd_debugging_store_writes_failed_total{action=\"compareAndSwap\"}", 1.0),
        ("etcd_debugging_store_writes_failed_total{action=\"delete\"}", 1.0),
        ("etcd_debugging_store_reads_total{action=\"getRecursive\"}", 1.0),
        ("etcd_debugging_store_reads_failed_total{action=\"get\"}", 1.0),
        ("etcd_debugging_store_expires_total", 1.0),
        ("etcd_debugging_store_watch_requests_total", 1.0),
        ("muster_watch_events_total", 1.0),
        ("muster_http_requests_total{method=\"PUT\",route=\"keys\",status=\"2xx\"}", 3.0),
        ("muster_http_requests_total{method=\"PUT\",route=\"keys\",status=\"4xx\"}", 1.0),
        ("muster_http_requests_total{method=\"GET\",route=\"watch\",status=\"2xx\"}", 1.0),
        ("muster_keyspace_files", 2.0),
        ("muster_keyspace_directories", 1.0),
        ("muster_keyspace_ttl_keys", 1.0),
        ("muster_keyspace_index", 4.0),
    ] {
        assert_eq!(increase(name), by, "{name}");
    }
    for name in [
        "etcd_disk_wal_fsync_duration_seconds_count",
        "etcd_disk_wal_write_bytes_total",
        "etcd_server_proposals_applied_total",
        "etcd_server_proposals_committed_total",
        "muster_raft_batch_commands_count",
    ] {
        assert!(increase(name) > 0.0, "{name}");
    }
    for (name, number) in [
        ("etcd_server_has_leader", 1.0),
        ("etcd_server_is_leader", 1.0),
        ("etcd_server_leader_changes_seen_total", 1.0),
        ("etcd_server_proposals_pending", 0.0),
        ("muster_history_oldest_index", 1.0),
    ] {
        assert_eq!(metric_value(&after, name), Some(number), "{name}");
    }
    for name in ["process_open_fds", "process_resident_memory_bytes", "process_start_time_seconds"] {
        assert!(metric_value(&after, name).is_some_and(|number| number > 0.0), "{name}");
    }
}

#[test]
fn metrics_report_leadership_and_peer_connections() {
    let mut cluster = Cluster::start(3, &[]);
    let leader = cluster.leader();
    let id =
        |node: &Node| node.request("GET", "/v2/stats/self", None).json()["id"].as_str().map(str::to_string);
    let other = (leader + 1) % 3;
    let other_id = id(&cluster.nodes[other]).expect("an id");
    wait_for("appends to be answered", TIMEOUT, || {
        let text = scrape(&cluster.nodes[leader]);
        let name = format!("etcd_network_peer_round_trip_time_seconds_count{{To=\"{other_id}\"}}");
        let matched = format!("muster_raft_matched_index{{To=\"{other_id}\"}}");
        metric_value(&text, &name) > Some(0.0) && metric_value(&text, &matched) > Some(0.0)
    });
    assert_eq!(metric_value(&scrape(&cluster.nodes[other]), "etcd_server_is_leader"), Some(0.0));
    assert_eq!(metric_value(&scrape(&cluster.nodes[other]), "etcd_server_has_leader"), Some(1.0));
    cluster.nodes[other].kill();
    wait_for("failures to be counted", TIMEOUT, || {
        let name = format!("etcd_network_peer_sent_failures_total{{To=\"{other_id}\"}}");
        metric_value(&scrape(&cluster.nodes[leader]), &name) > Some(0.0)
    });
}

#[test]
fn exported_metrics_match_the_documentation() {
    let cluster = Cluster::start(3, &[]);
    let leader = &cluster.nodes[cluster.leader()];
    leader.request("PUT", "/v2/keys/a", Some("value=1"));
    leader.request("GET", "/v2/keys/a?wait=true&waitIndex=1", None);
    leader.request("POST", "/v3/kv/range", Some("{}"));
    leader.request("GET", "/readyz", None);
    let mut text = String::new();
    wait_for("all metrics to be exported", TIMEOUT, || {
        text = scrape(leader);
        text.contains("etcd_network_peer_sent_failures_total{")
    });
    muster_base::manual::assert_metrics_table("Store nodes", &text);
}

#[test]
fn debug_vars_are_json() {
    let cluster = Cluster::start(1, &[]);
    let node = &cluster.nodes[0];
    let answer = node.request("GET", "/debug/vars", None);
    assert_eq!(answer.header("content-type"), Some("application/json; charset=utf-8"));
    let vars = answer.json();
    let command = vars["cmdline"].as_array().expect("a list");
    assert!(command[0].as_str().is_some_and(|word| word.ends_with("muster")), "{vars}");
    assert_eq!(command.len(), 1, "a password may be among the arguments");
    assert!(vars["file_descriptor_limit"].as_u64() > Some(0) && vars["memstats"]["Sys"].as_u64() > Some(0));
    assert_eq!(vars["raft.status"]["raftState"], "StateLeader");
}

#[test]
fn log_level_changes_at_runtime() {
    let cluster = Cluster::start(1, &[]);
    let node = &cluster.nodes[0];
    let log = || std::fs::read_to_string(cluster.directory().join("n0.log")).expect("a log");
    let set = |level: &str| {
        let mut connection = Connection::open(&node.url()).expect("set up the connection");
        let body = format!("{{\"Level\":\"{level}\"}}");
        let head =
            format!("PUT /config/local/log HTTP/1.1\r\nHost: h\r\nContent-Length: {}\r\n\r\n", body.len());
        connection.send_raw(format!("{head}{body}").as_bytes()).expect("send the request");
        let head = connection.read_head().expect("receive a response");
        connection.read_body("PUT", head).expect("read the body")
    };
    // A malformed request is logged only at debug level.
    let send_malformed = || {
        let mut connection = Connection::open(&node.url()).expect("set up the connection");
        connection.send_raw(b"nonsense\r\n\r\n").expect("send the request");
        // The response is sent before the log line is written.
        let _ = connection.read_head();
    };
    send_malformed();
    assert_eq!(set("DEBUG").status, 204);
    wait_for("a line at debug", TIMEOUT, || {
        send_malformed();
        log().contains("DEBUG muster_")
    });
    assert_eq!(set("error").status, 204);
    let refused = set("NOPE");
    assert_eq!(
        (refused.status, refused.text()),
        (400, "{\"message\":\"Invalid log level NOPE\"}".to_string())
    );
    let lines = log().lines().count();
    send_malformed();
    assert!(http::request(&node.url(), "GET", "/version", None).is_ok());
    assert_eq!(log().lines().count(), lines);
}
