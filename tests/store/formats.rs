//! Data folders that earlier versions wrote are read for ever: they lie in `tests/data/VERSION/folder`, without the
//! zeros at the end of their files, whose whole sizes stand in `tests/data/VERSION/sizes.txt`.
//!
//! A version that writes something new gets a folder of its own, made by
//! `cargo nextest run --run-ignored only --test store record_a_data_folder`; the others stay as they are.

use crate::common;

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use common::store::{Cluster, Node};
use common::wait_for;

/// The versions whose folders are there.
const RECORDED: [&str; 1] = ["0.1"];

/// So many keys, of which the last are only in the log.
const KEYS: usize = 45;

/// Snapshots come after so many entries.
const SNAPSHOT_COUNT: &str = "20";

/// A lifetime that no test outlives, in seconds.
const LONG: u64 = 3_000_000_000;

fn data(version: &str) -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/data").join(version)
}

fn put(node: &Node, key: &str, form: &str) {
    let answer = node.request("PUT", &format!("/v2/keys{key}"), Some(form));
    assert!([200, 201].contains(&answer.status), "{key}: {}", answer.text());
}

/// Every kind of thing that a folder may hold.
fn fill(node: &Node) {
    for number in 0..KEYS {
        put(node, &format!("/kept/{number}"), &format!("value=v{number}"));
    }
    put(node, "/mortal", &format!("value=x&ttl={LONG}"));
    put(node, "/gone", "value=x");
    node.request("DELETE", "/v2/keys/gone", None);
    for number in 0..3 {
        let answer = node.request("POST", "/v2/keys/ordered", Some(&format!("value=o{number}")));
        assert_eq!(answer.status, 201, "{}", answer.text());
    }
    let user = r#"{"user":"root","password":"secret","roles":["root"]}"#;
    let answer = node.request("PUT", "/v2/auth/users/root", Some(user));
    assert_eq!(answer.status, 200, "{}", answer.text());
}

/// All of it is there.
fn look(node: &Node, version: &str) {
    let json = |target: &str| node.request("GET", target, None).json();
    for number in 0..KEYS {
        let node = &json(&format!("/v2/keys/kept/{number}"))["node"];
        assert_eq!(node["value"], format!("v{number}"), "{version}");
        assert_eq!(node["createdIndex"], node["modifiedIndex"], "{version}");
    }
    let left = json("/v2/keys/mortal")["node"]["ttl"].as_u64();
    assert!(left.is_some_and(|left| (LONG - 60..=LONG).contains(&left)), "{version}: {left:?}");
    assert_eq!(node.request("GET", "/v2/keys/gone", None).status, 404, "{version}");
    let ordered = json("/v2/keys/ordered?sorted=true");
    let values = ordered["node"]["nodes"].as_array().into_iter().flatten();
    let values: Vec<&str> = values.filter_map(|node| node["value"].as_str()).collect();
    assert_eq!(values, ["o0", "o1", "o2"], "{version}");
    assert_eq!(json("/v2/auth/users/root")["user"], "root", "{version}");
    assert_eq!(json("/v2/members")["members"][0]["name"], "n0", "{version}");
    // Changes from before are remembered: the last key was made by one of them.
    let made =
        json(&format!("/v2/keys/kept/{}", KEYS - 1))["node"]["createdIndex"].as_u64().expect("an index");
    let event = json(&format!("/v2/keys/kept?wait=true&recursive=true&waitIndex={made}"));
    assert_eq!(event["node"]["value"], format!("v{}", KEYS - 1), "{version}");
}

/// The files below `folder`, relative to it.
fn files(folder: &Path, below: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(folder.join(below)).expect("a folder") {
        let path = below.join(entry.expect("an entry").file_name());
        match folder.join(&path).is_dir() {
            true => found.extend(files(folder, &path)),
            false => found.push(path),
        }
    }
    found.sort();
    found
}

fn unpack(version: &str, to: &Path) {
    let sizes = std::fs::read_to_string(data(version).join("sizes.txt")).expect("the sizes of the files");
    for line in sizes.lines() {
        let (size, name) = line.split_once(' ').expect("a size and a name");
        let target = to.join(name);
        std::fs::create_dir_all(target.parent().expect("it has a folder")).expect("a folder");
        std::fs::copy(data(version).join("folder").join(name), &target).expect("a recorded file");
        let file = std::fs::OpenOptions::new().write(true).open(&target).expect("the copy");
        file.set_len(size.parse().expect("a size")).expect("room for it");
    }
}

#[test]
fn data_folders_of_all_versions_are_read_and_go_on() {
    for version in RECORDED {
        let mut cluster = Cluster::start_prepared(1, &["--snapshot-count", SNAPSHOT_COUNT], |arguments| {
            let flag = arguments.iter().position(|word| word == "--data-dir").expect("it has a data folder");
            unpack(version, Path::new(&arguments[flag + 1]));
        });
        let node = &mut cluster.nodes[0];
        look(node, version);
        for number in 0..KEYS {
            put(node, &format!("/more/{number}"), "value=x");
        }
        node.terminate();
        node.start();
        look(node, version);
        assert_eq!(node.request("GET", "/v2/keys/more/0", None).status, 200, "{version}");
    }
}

/// A connection to a node's peer port, as a stranger makes it.
fn call(node: &Node, preface: &[u8]) -> TcpStream {
    let address = node.peer_url();
    let mut stream = TcpStream::connect(address.trim_start_matches("http://")).expect("the peer port");
    stream.set_read_timeout(Some(Duration::from_secs(30))).expect("a limit");
    stream.write_all(preface).expect("the other end listens");
    // Of no cluster, from nobody (a card of six numbers) to nobody, in version 0.1.
    send(&mut stream, 0, &[6, 0, 0, 0, 0, 0, 0, 0, 1, 1, 1]);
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
fn a_request_that_a_node_does_not_know_is_answered_and_the_conversation_goes_on() {
    let cluster = Cluster::start(1, &[]);
    let mut stream = call(&cluster.nodes[0], b"MUSTER-PEER/2\n");
    let (number, welcome) = receive(&mut stream);
    assert_eq!((number, &welcome[..2]), (0, &[0, 1][..]), "both speak 0.1");
    // Kind 200 does not exist; what is in it is not looked at.
    send(&mut stream, 1, &[200, 1, 9, 9, 9]);
    assert_eq!(receive(&mut stream), (1, vec![14, 200, 1, 1]), "unknown kind 200, and what is known is 0.1");
    // Introduce, with no URL.
    send(&mut stream, 2, &[8, 0]);
    let (number, introduced) = receive(&mut stream);
    assert_eq!((number, introduced[0]), (2, 9));
}

#[test]
fn a_member_of_before_is_refused_by_name() {
    let cluster = Cluster::start(1, &[]);
    let node = &cluster.nodes[0];
    let mut stream = call(node, b"MUSTER-PEER/1\n");
    let mut rest = Vec::new();
    // The other end closes, with or without taking what was sent.
    let _ = stream.read_to_end(&mut rest);
    assert!(rest.is_empty(), "{rest:?}");
    wait_for("a word about it", Duration::from_secs(10), || {
        node.log().contains("peer refused") && node.log().contains("the peer runs an earlier version")
    });
}

#[test]
#[ignore = "it writes tests/data anew, which only a version may that is not released"]
fn record_a_data_folder() {
    let version = RECORDED.last().expect("there is one");
    let mut cluster = Cluster::start(1, &["--snapshot-count", SNAPSHOT_COUNT]);
    fill(&cluster.nodes[0]);
    cluster.nodes[0].terminate();
    let (from, to) = (cluster.folder().join("n0"), data(version).join("folder"));
    if to.exists() {
        std::fs::remove_dir_all(&to).expect("the folder goes");
    }
    let mut sizes = String::new();
    // What is half made is removed at a start.
    let names =
        files(&from, Path::new("")).into_iter().filter(|name| name.extension() != Some("part".as_ref()));
    for name in names {
        let bytes = std::fs::read(from.join(&name)).expect("a file");
        sizes += &format!("{} {}\n", bytes.len(), name.display());
        let used = bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
        let target = to.join(&name);
        std::fs::create_dir_all(target.parent().expect("it has a folder")).expect("a folder");
        std::fs::write(target, &bytes[..used]).expect("a file");
    }
    std::fs::write(data(version).join("sizes.txt"), sizes).expect("a file");
}
