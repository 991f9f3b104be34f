//! Data directories of all earlier versions must stay readable. The fixtures are in `tests/data/VERSION/folder` with
//! trailing zeros removed; `tests/data/VERSION/sizes.txt` lists the full sizes.
//!
//! If a version changes the format, add its fixture with `cargo nextest run --run-ignored only --test integration
//! record_a_data_folder` and keep the older ones unchanged.

use crate::common;

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use common::store::{Cluster, Node};
use common::{TIMEOUT, wait_for};

const RECORDED_VERSIONS: [&str; 4] = ["0.1", "0.2", "0.3", "0.4"];

/// Number of keys. The last ones are only in the log, not in a snapshot.
const KEYS: usize = 45;

const SNAPSHOT_COUNT: &str = "20";

const LONG_TTL_SECONDS: u64 = 3_000_000_000;

fn fixture_dir(version: &str) -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/data").join(version)
}

fn put(node: &Node, key: &str, form: &str) {
    let answer = node.request("PUT", &format!("/v2/keys{key}"), Some(form));
    assert!([200, 201].contains(&answer.status), "{key}: {}", answer.text());
}

/// Writes every kind of record that a data directory can hold.
fn write_fixture_data(node: &Node) {
    // The first v3 writes end up in a snapshot, and the last one only in the log.
    v3(node, "lease/grant", &format!(r#"{{"ID":7,"TTL":{LONG_TTL_SECONDS}}}"#));
    v3(node, "kv/put", r#"{"key":"YQ==","value":"MQ==","lease":7}"#);
    for number in 0..KEYS {
        put(node, &format!("/kept/{number}"), &format!("value=v{number}"));
    }
    put(node, "/mortal", &format!("value=x&ttl={LONG_TTL_SECONDS}"));
    put(node, "/gone", "value=x");
    node.request("DELETE", "/v2/keys/gone", None);
    for number in 0..3 {
        let answer = node.request("POST", "/v2/keys/ordered", Some(&format!("value=o{number}")));
        assert_eq!(answer.status, 201, "{}", answer.text());
    }
    let user = r#"{"user":"root","password":"secret","roles":["root"]}"#;
    let answer = node.request("PUT", "/v2/auth/users/root", Some(user));
    assert_eq!(answer.status, 200, "{}", answer.text());
    v3(node, "kv/put", r#"{"key":"YQ==","value":"Mg=="}"#);
}

/// Calls a route of the v3 gateway.
fn v3(node: &Node, route: &str, request: &str) -> serde_json::Value {
    let response = node.request("POST", &format!("/v3/{route}"), Some(request));
    assert_eq!(response.status, 200, "{route}: {}", response.text());
    response.json()
}

fn assert_v3_fixture_data(node: &Node) {
    let at = |revision| {
        v3(node, "kv/range", &format!(r#"{{"key":"YQ==","revision":{revision}}}"#))["kvs"][0].take()
    };
    assert_eq!([&at(2)["value"], &at(2)["lease"], &at(3)["value"]], ["MQ==", "7", "Mg=="]);
    assert_eq!(v3(node, "lease/timetolive", r#"{"ID":7}"#)["grantedTTL"], LONG_TTL_SECONDS.to_string());
}

fn assert_fixture_data(node: &Node, version: &str) {
    if version != "0.1" {
        assert_v3_fixture_data(node);
    }
    let json = |target: &str| node.request("GET", target, None).json();
    for number in 0..KEYS {
        let node = &json(&format!("/v2/keys/kept/{number}"))["node"];
        assert_eq!(node["value"], format!("v{number}"), "{version}");
        assert_eq!(node["createdIndex"], node["modifiedIndex"], "{version}");
    }
    let left = json("/v2/keys/mortal")["node"]["ttl"].as_u64();
    assert!(
        left.is_some_and(|left| (LONG_TTL_SECONDS - 60..=LONG_TTL_SECONDS).contains(&left)),
        "{version}: {left:?}"
    );
    assert_eq!(node.request("GET", "/v2/keys/gone", None).status, 404, "{version}");
    let ordered = json("/v2/keys/ordered?sorted=true");
    let values = ordered["node"]["nodes"].as_array().into_iter().flatten();
    let values: Vec<&str> = values.filter_map(|node| node["value"].as_str()).collect();
    assert_eq!(values, ["o0", "o1", "o2"], "{version}");
    assert_eq!(json("/v2/auth/users/root")["user"], "root", "{version}");
    assert_eq!(json("/v2/members")["members"][0]["name"], "n0", "{version}");
    // The watch history is preserved too: it contains the creation of the last key.
    let made =
        json(&format!("/v2/keys/kept/{}", KEYS - 1))["node"]["createdIndex"].as_u64().expect("an index");
    let event = json(&format!("/v2/keys/kept?wait=true&recursive=true&waitIndex={made}"));
    assert_eq!(event["node"]["value"], format!("v{}", KEYS - 1), "{version}");
}

/// The files below `directory`, relative to it.
fn files(directory: &Path, below: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(directory.join(below)).expect("access the directory") {
        let path = below.join(entry.expect("an entry").file_name());
        match directory.join(&path).is_dir() {
            true => found.extend(files(directory, &path)),
            false => found.push(path),
        }
    }
    found.sort();
    found
}

fn unpack(version: &str, to: &Path) {
    let sizes =
        std::fs::read_to_string(fixture_dir(version).join("sizes.txt")).expect("the sizes of the files");
    for line in sizes.lines() {
        let (size, name) = line.split_once(' ').expect("a size and a name");
        let target = to.join(name);
        std::fs::create_dir_all(target.parent().expect("it has a folder")).expect("access the directory");
        std::fs::copy(fixture_dir(version).join("folder").join(name), &target).expect("a recorded file");
        let file = std::fs::OpenOptions::new().write(true).open(&target).expect("the copy");
        file.set_len(size.parse().expect("a size")).expect("room for it");
    }
}

#[test]
fn data_directories_of_all_versions_stay_usable() {
    for version in RECORDED_VERSIONS {
        let mut cluster = Cluster::start_prepared(1, &["--snapshot-count", SNAPSHOT_COUNT], |arguments| {
            let flag = arguments.iter().position(|word| word == "--data-dir").expect("it has a data folder");
            unpack(version, Path::new(&arguments[flag + 1]));
        });
        let node = &mut cluster.nodes[0];
        assert_fixture_data(node, version);
        wait_for("the cluster version to rise", TIMEOUT, || {
            let current = muster_format::CURRENT_VERSION.to_string();
            node.request("GET", "/muster/v1/version", None).json()["cluster"] == current
        });
        for number in 0..KEYS {
            put(node, &format!("/more/{number}"), "value=x");
        }
        node.terminate();
        node.start();
        assert_fixture_data(node, version);
        assert_eq!(node.request("GET", "/v2/keys/more/0", None).status, 200, "{version}");
    }
}

/// Connects to a node's peer port as an unknown peer and sends the handshake.
fn connect_as_peer(node: &Node, preface: &[u8]) -> TcpStream {
    let address = node.peer_url();
    let mut stream = TcpStream::connect(address.trim_start_matches("http://")).expect("the peer port");
    stream.set_read_timeout(Some(Duration::from_secs(30))).expect("a limit");
    stream.write_all(preface).expect("the other end listens");
    // A version 0.4 handshake in which the cluster ID, the six sender identity fields and the recipient are zero.
    send(&mut stream, 0, &[6, 0, 0, 0, 0, 0, 0, 0, 4, 4, 4]);
    stream
}

/// Sends a frame: a length, a number, a message.
fn send(stream: &mut TcpStream, number: u64, message: &[u8]) {
    let length = u32::try_from(8 + message.len()).expect("a short message");
    let frame = [&length.to_be_bytes(), &number.to_be_bytes()[..], message].concat();
    stream.write_all(&frame).expect("the other end listens");
}

/// The next frame's number and message.
fn receive(stream: &mut TcpStream) -> (u64, Vec<u8>) {
    let mut head = [0; 12];
    stream.read_exact(&mut head).expect("a frame");
    let length = u32::from_be_bytes(head[..4].try_into().expect("four bytes")) as usize;
    let mut message = vec![0; length - 8];
    stream.read_exact(&mut message).expect("a message");
    (u64::from_be_bytes(head[4..].try_into().expect("eight bytes")), message)
}

#[test]
fn unknown_peer_request_is_answered_and_connection_stays_open() {
    let cluster = Cluster::start(1, &[]);
    let mut stream = connect_as_peer(&cluster.nodes[0], b"MUSTER-PEER/2\n");
    let (number, welcome) = receive(&mut stream);
    assert_eq!((number, &welcome[..2]), (0, &[0, 4][..]), "both speak 0.4");
    // Request kind 200 does not exist, so its payload is ignored.
    send(&mut stream, 1, &[200, 1, 9, 9, 9]);
    assert_eq!(receive(&mut stream), (1, vec![14, 200, 1, 4]), "unknown kind 200, and what is known is 0.4");
    // An introduction request without URLs.
    send(&mut stream, 2, &[8, 0]);
    let (number, introduced) = receive(&mut stream);
    assert_eq!((number, introduced[0]), (2, 9));
}

#[test]
fn old_peer_protocol_is_rejected_and_logged() {
    let cluster = Cluster::start(1, &[]);
    let node = &cluster.nodes[0];
    let mut stream = connect_as_peer(node, b"MUSTER-PEER/1\n");
    let mut rest = Vec::new();
    // The node closes the connection, possibly with a reset.
    let _ = stream.read_to_end(&mut rest);
    assert!(rest.is_empty(), "{rest:?}");
    wait_for("the rejection in the log", TIMEOUT, || {
        node.log().contains("refused a connection from a peer")
            && node.log().contains("the peer runs an earlier version")
    });
}

#[test]
#[ignore = "overwrites tests/data; run it only for an unreleased version"]
fn record_a_data_folder() {
    let version = RECORDED_VERSIONS.last().expect("there is one");
    let mut cluster = Cluster::start(1, &["--snapshot-count", SNAPSHOT_COUNT]);
    write_fixture_data(&cluster.nodes[0]);
    cluster.nodes[0].terminate();
    let (from, to) = (cluster.directory().join("n0"), fixture_dir(version).join("folder"));
    if to.exists() {
        std::fs::remove_dir_all(&to).expect("the folder goes");
    }
    let mut sizes = String::new();
    // Skip partial files, which the node deletes at startup, and the journal, which it can do without.
    let is_needed =
        |name: &PathBuf| name.extension() != Some("part".as_ref()) && !name.starts_with("journal");
    let names = files(&from, Path::new("")).into_iter().filter(is_needed);
    for name in names {
        let bytes = std::fs::read(from.join(&name)).expect("access the file");
        sizes += &format!("{} {}\n", bytes.len(), name.display());
        let used = bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
        let target = to.join(&name);
        std::fs::create_dir_all(target.parent().expect("it has a folder")).expect("access the directory");
        std::fs::write(target, &bytes[..used]).expect("access the file");
    }
    std::fs::write(fixture_dir(version).join("sizes.txt"), sizes).expect("access the file");
}
