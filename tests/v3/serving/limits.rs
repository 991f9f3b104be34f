//! Limits, deadlines and the protocol selection of the client port.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Command;

use serde_json::json;

use super::{JsonStream, TIMEOUT, base64};
use crate::common::http::{Connection, RawResponse};
use crate::common::store::Cluster;
use crate::common::wait_for;

fn post_with_header(url: &str, path: &str, header: &str, body: &str) -> (Connection, RawResponse) {
    let mut connection = Connection::open_with_timeout(url, TIMEOUT).expect("a connection");
    let request = format!(
        "POST {path} HTTP/1.1\r\nHost: a\r\n{header}\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    );
    connection.send_raw(request.as_bytes()).expect("send the request");
    let head = connection.read_head().expect("the response head");
    (connection, head)
}

#[test]
fn calls_without_a_leader_end_as_the_client_asked() {
    let mut cluster = Cluster::start(3, &[]);
    let (url, require_leader) = (cluster.nodes[0].url(), "Grpc-Metadata-hasleader: true");
    let mut watch = None;
    wait_for("a watch", TIMEOUT, || {
        let (connection, head) =
            post_with_header(&url, "/v3/watch", require_leader, r#"{"create_request":{}}"#);
        watch = Some(JsonStream(connection));
        head.status == 200
    });
    let mut watch = watch.expect("a watch");
    assert_eq!(watch.next()["result"]["created"], true);
    cluster.nodes[1].kill();
    cluster.nodes[2].kill();
    let expected = json!({"grpc_code": 14, "http_code": 503, "message": "etcdserver: no leader", "http_status": "Service Unavailable"});
    assert_eq!(watch.next()["error"], expected);

    let range = |header: &str, body: &str| {
        let (mut connection, head) = post_with_header(&url, "/v3/kv/range", header, body);
        let reply = connection.read_body("POST", head).expect("the body");
        (reply.status, reply.json()["error"].take())
    };
    let (linearizable, local) = (r#"{"key":"YQ=="}"#, r#"{"key":"YQ==","serializable":true}"#);
    assert_eq!(range(require_leader, local), (503, json!("etcdserver: no leader")));
    assert_eq!(range("Grpc-Timeout: 50m", linearizable), (504, json!("context deadline exceeded")));
    assert_eq!(range("Accept: */*", local).0, 200);
}

#[test]
fn watches_and_streams_stop_at_max_watchers() {
    let cluster = Cluster::start(1, &["--max-watchers", "2"]);
    let url = cluster.nodes[0].url();
    let create = json!({"create_request": {"key": base64("a")}});
    let mut first = JsonStream::open(&url, "watch", &[create.clone(), create.clone(), create.clone()]);
    let reasons = [(); 3].map(|()| first.next()["result"]["cancel_reason"].take());
    assert_eq!(
        json!(reasons),
        json!([null, null, "too many watches: this node has reached max_watchers (2)"])
    );
    let _second = JsonStream::open(&url, "watch", std::slice::from_ref(&create));
    assert_eq!(cluster.nodes[0].request("POST", "/v3/watch", Some(&create.to_string())).status, 429);
}

#[test]
fn http2_is_detected_and_serves_all_but_the_v2_keys() {
    let cluster = Cluster::start(1, &[]);
    let url = cluster.nodes[0].url();
    let mut socket = TcpStream::connect(url.trim_start_matches("http://")).expect("a connection");
    socket.set_nodelay(true).and_then(|()| socket.set_read_timeout(Some(TIMEOUT))).expect("socket options");
    for byte in b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" {
        socket.write_all(&[*byte]).expect("send the preface");
        std::thread::sleep(std::time::Duration::from_millis(2));
    }
    let mut frame_header = [0; 9];
    socket.read_exact(&mut frame_header).expect("a frame");
    assert_eq!(frame_header[3], 4, "the server begins with SETTINGS");

    let curl = |path: &str, arguments: &[&str]| {
        let mut curl = Command::new("curl");
        curl.args(["-s", "--http2-prior-knowledge", "-w", " %{http_version} %{http_code}"]).args(arguments);
        String::from_utf8(curl.arg(format!("{url}{path}")).output().expect("run curl").stdout).expect("text")
    };
    assert_eq!(curl("/version", &[]), r#"{"etcdserver":"3.5.30","etcdcluster":"3.5.0"} 2 200"#);
    assert!(curl("/v3/kv/put", &["-d", r#"{"key":"YQ=="}"#]).ends_with(" 2 200"));
    assert_eq!(curl("/v2/keys/a", &["-X", "PUT"]), r#"{"message":"the v2 keys API needs HTTP/1.1"} 2 505"#);
    assert_eq!(cluster.nodes[0].request("GET", "/v2/keys/a", None).status, 404);
}
