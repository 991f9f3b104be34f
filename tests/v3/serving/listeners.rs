//! What each listener serves, and the settings that close parts of the API.

use std::net::TcpStream;
use std::process::Command;

use serde_json::json;

use muster_enrollment::EnrollmentFile;
use muster_proto::{Code, Rpc, StatusRequest};

use super::{JsonStream, TIMEOUT, base64, grpc_frames, put, wait_for, wait_for_metric};
use crate::common::enrolled::EnrolledCluster;
use crate::common::http::{self, Connection};
use crate::common::ports::free_ports;
use crate::common::store::{Cluster, Node};
use crate::v3::gateway::Gateway;

/// Returns the HTTP status, or 0 if the request fails.
fn status(url: &str, method: &str, path: &str) -> u16 {
    http::request(url, method, path, None).map_or(0, |response| response.status)
}

fn free_url() -> String {
    format!("http://127.0.0.1:{}", free_ports(1)[0])
}

#[tokio::test]
async fn each_listener_serves_only_its_part() {
    let (http, metrics) = (free_url(), free_url());
    let mut cluster =
        Cluster::prepare(1, &["--listen-client-http-urls", &http, "--listen-metrics-urls", &metrics]);
    cluster.nodes[0].launch();
    wait_for("readiness", TIMEOUT, || status(&metrics, "GET", "/readyz") == 200);
    let urls = [cluster.nodes[0].url(), http, metrics];
    let statuses = |method, path| urls.each_ref().map(|url| status(url, method, path));
    for path in ["/metrics", "/health", "/livez", "/readyz/non_learner"] {
        assert_eq!(statuses("GET", path), [404, 200, 200], "{path}");
    }
    for path in ["/v2/keys", "/%762/keys", "/v2/members", "/ui/", "/debug/vars", "/muster/v1/version"] {
        assert_eq!(statuses("GET", path), [404, 200, 404], "{path}");
    }
    assert_eq!(statuses("POST", "/v3/maintenance/status"), [404, 200, 404]);
    for (url, expected) in urls.iter().zip([Code::Ok, Code::Unimplemented, Code::Unimplemented]) {
        assert_eq!(grpc_frames::send(url, StatusRequest::PATH, "identity", &[]).await, expected);
    }
}

#[test]
fn a_node_whose_own_urls_collide_does_not_blame_another_program() {
    for flag in ["--listen-metrics-urls", "--listen-client-http-urls"] {
        // The settings show the first collision, and only binding shows the second.
        for (url_of, is_mapped) in [(Node::url as fn(&Node) -> String, false), (Node::peer_url, true)] {
            let mut cluster = Cluster::prepare(1, &[]);
            let node = &mut cluster.nodes[0];
            let url = url_of(node);
            let (host, port) = url.strip_prefix("http://").and_then(|it| it.split_once(':')).expect("a URL");
            let url = if is_mapped { format!("http://[::ffff:{host}]:{port}") } else { url.clone() };
            node.add_arguments(&[flag, &url]);
            assert!(node.try_start().is_err());
            let log = node.log();
            assert!(log.contains("also listens on http") && !log.contains("another program"), "{log}");
        }
    }
}

#[test]
fn metrics_listener_has_its_own_connection_limit() {
    let metrics = free_url();
    let cluster = Cluster::start(1, &["--listen-metrics-urls", &metrics, "--max-connections=8"]);
    let clients = cluster.nodes[0].url();
    for (full, other) in [(&clients, &metrics), (&metrics, &clients)] {
        let mut idle = Vec::new();
        wait_for("the limit", TIMEOUT, || {
            idle.extend((0..8).map(|_| TcpStream::connect(full.trim_start_matches("http://"))));
            status(full, "GET", "/livez") == 503
        });
        wait_for("the other listener", TIMEOUT, || status(other, "GET", "/livez") == 200);
    }
}

#[test]
fn disabled_v2_api_has_no_route_to_its_keys_but_members_still_join() {
    let mut cluster = Cluster::start(1, &["--enable-v2=false"]);
    let url = cluster.nodes[0].url();
    for (method, path) in [
        ("GET", "/v2/keys"),
        ("PUT", "/v2/keys/a"),
        ("PUT", "/%762/keys/a"),
        ("GET", "/v2/auth/users"),
        ("GET", "/v2/stats/store"),
        ("GET", "/new"),
        ("POST", "/muster/v1/writes"),
        ("GET", "/muster/v1/journal"),
    ] {
        let response = cluster.nodes[0].request(method, path, None);
        assert!(response.status == 404 && response.text().contains("enable_v2"), "{path}");
    }
    let report = Command::new(&cluster.nodes[0].program[0])
        .args(["--endpoints", &url, "--timeout", "60s", "status"])
        .output();
    assert_eq!(report.expect("muster runs").status.code(), Some(3), "refused, which is not a lost quorum");
    let joiner = cluster.add_node(&["--enable-v2=false", "--enable-grpc-gateway=false", "--join", &url]);
    cluster.nodes[joiner].start();
    assert_eq!(put(&url, "a", "1"), 2);
    assert_eq!(status(&cluster.nodes[joiner].url(), "POST", "/v3/maintenance/status"), 404);
}

#[tokio::test]
async fn max_concurrent_streams_limits_connections_and_the_gateway() {
    let cluster = Cluster::start(1, &["--max-concurrent-streams=1"]);
    let (node, url) = (&cluster.nodes[0], cluster.nodes[0].url());
    let socket =
        tokio::net::TcpStream::connect(url.trim_start_matches("http://")).await.expect("a connection");
    let (mut client, connection) = h2::client::handshake(socket).await.expect("a handshake");
    tokio::spawn(connection);
    let request = hyper::Request::get(format!("{url}/version")).body(()).expect("a request");
    client.send_request(request, true).expect("a stream").0.await.expect("a response");
    assert_eq!(client.current_max_send_streams(), 1);

    let watch = JsonStream::watch(&url, &json!({"key": base64("a")}));
    let mut waiting = Connection::open_with_timeout(&url, TIMEOUT).expect("a connection");
    let refusal = waiting.request("POST", "/v3/maintenance/status", None).expect("a response");
    assert!(refusal.status == 429 && refusal.text().contains("max_concurrent_streams"));
    drop(watch);
    wait_for_metric(node, "muster_v3_streams", 0);
    put(&url, "a", "1");
}

#[tokio::test]
async fn certificates_of_the_cluster_keep_a_disabled_v2_api() {
    let mut cluster = EnrolledCluster::start(1, 0).await;
    cluster.stop();
    cluster.flags.push("--enable-v2=false");
    cluster.launch(None);
    let machine = &cluster.machines[0];
    let path = |file| machine.directory.path(file).display().to_string();
    let anonymous = Gateway::new(&machine.url).with(&["-k"]);
    let root = anonymous.with(&[
        "--cert",
        &path(EnrollmentFile::Root),
        "--key",
        &path(EnrollmentFile::Root.key_file()),
    ]);
    wait_for("the v2 keys", TIMEOUT, || root.status("GET", "/v2/keys") == "200");
    assert_eq!(anonymous.status("GET", "/v2/keys"), "404");
}
