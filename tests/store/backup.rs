//! Backups of a running cluster, restored into the same cluster or a new one.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};

use muster_base::ids::AdmissionId;
use muster_keyspace::KeyspaceRecord;
use muster_keyspace::backup::{self, BackupError};
use muster_model::records::certificate::{self, CA_RECORD_KEY};
use muster_model::records::token;
use muster_store::{OfflineBackupError, read_backup};

use crate::common;
use common::http::{self, Connection, RawResponse};
use common::store::{Cluster, Node};
use common::writer::Writer;
use common::{TIMEOUT, wait_for};

/// Builds a `muster` command that uses `nodes` as its endpoints.
fn command(nodes: &[Node], arguments: &[&str]) -> Command {
    let endpoints: Vec<String> = nodes.iter().map(Node::url).collect();
    let mut command = Command::new(env!("CARGO_BIN_EXE_muster"));
    command.args(arguments).stdin(Stdio::null());
    if !endpoints.is_empty() {
        command.env("MUSTER_ENDPOINTS", endpoints.join(","));
    }
    command
}

fn run(nodes: &[Node], arguments: &[&str]) -> Output {
    command(nodes, arguments).output().expect("muster runs")
}

#[track_caller]
fn run_ok(nodes: &[Node], arguments: &[&str]) -> String {
    let output = run(nodes, arguments);
    let (text, errors) = (text(&output.stdout), text(&output.stderr));
    assert!(output.status.success(), "{arguments:?}: {}: {errors}", output.status);
    text
}

/// Runs a command that must fail and returns its exit status and standard error.
#[track_caller]
fn run_failing(nodes: &[Node], arguments: &[&str]) -> (i32, String) {
    let output = run(nodes, arguments);
    assert!(!output.status.success(), "{arguments:?} succeeded");
    (output.status.code().expect("an exit status"), text(&output.stderr))
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

fn path(cluster: &Cluster, name: &str) -> (PathBuf, String) {
    let path = cluster.directory().join(name);
    let text = path.display().to_string();
    (path, text)
}

#[track_caller]
fn put(node: &Node, key: &str, form: &str) {
    let answer = node.request("PUT", &format!("/v2/keys{key}"), Some(form));
    assert!(matches!(answer.status, 200 | 201), "{key}: {}", answer.text());
}

/// Returns the recursive listing of `key` without the time-dependent `ttl` and `expiration` fields.
fn tree(node: &Node, key: &str) -> serde_json::Value {
    let target = format!("/v2/keys{key}?recursive=true&sorted=true&quorum=true");
    let mut tree = node.request("GET", &target, None).json();
    strip_expiry(&mut tree);
    tree
}

fn strip_expiry(value: &mut serde_json::Value) {
    match value {
        serde_json::Value::Object(members) => {
            members.retain(|name, _| name != "ttl" && name != "expiration");
            members.values_mut().for_each(strip_expiry);
        }
        serde_json::Value::Array(items) => items.iter_mut().for_each(strip_expiry),
        _ => {}
    }
}

/// Returns the keys and values in a backup, excluding directories.
fn read_backup_keys(file: &Path) -> BTreeMap<String, Vec<u8>> {
    let mut files = BTreeMap::new();
    let mut input = std::fs::File::open(file).expect("the backup");
    let take = |chunk: &[u8]| {
        backup::for_each_record(chunk, |record| {
            if let KeyspaceRecord::Node(node) = record
                && !node.is_dir()
            {
                files.insert(text(node.key.as_bytes()), node.value().to_vec());
            }
            Ok::<(), BackupError>(())
        })
        .map_err(OfflineBackupError::from)
    };
    read_backup(&mut input, take).expect("a whole backup");
    files
}

#[test]
fn restore_replaces_keyspace_on_all_nodes_under_writes() {
    let cluster = Cluster::start(3, &[]);
    let nodes = &cluster.nodes;
    for n in 0..200 {
        put(&nodes[n % 3], &format!("/d/{}/{n}", n % 7), &format!("value=v{n}"));
    }
    put(&nodes[0], "/d/_hidden/x", "value=h");
    put(&nodes[0], "/d/empty", "dir=true");
    put(&nodes[0], "/d/brief", "value=b&ttl=1000");
    let before = tree(&nodes[0], "");
    let (file, name) = path(&cluster, "backup");
    let stdout = run_ok(nodes, &["backup", "-o", "json", &name]);
    let stdout: serde_json::Value = serde_json::from_str(&stdout).expect("JSON");
    let whole = std::fs::metadata(&file).expect("the file").len();
    assert_eq!((stdout["keys"].as_u64(), stdout["bytes"].as_u64()), (Some(202), Some(whole)));

    let writer = Writer::start(nodes.iter().map(Node::url).collect(), "w");
    let deleted = nodes[1].request("DELETE", "/v2/keys/d/3?recursive=true", None);
    assert_eq!(deleted.status, 200, "{}", deleted.text());
    put(&nodes[2], "/d/0/0", "value=changed");
    put(&nodes[2], "/new/x", "value=new");
    put(&nodes[2], "/d/brief", "value=permanent");
    let mut watch = Connection::open(&nodes[1].url()).expect("set up the connection");
    watch.send("GET", "/v2/keys/nowhere?wait=true", None).expect("a watch");
    let head = watch.read_head().expect("the head of the watch");
    let watch_index = head.index();

    let stdout = run_ok(nodes, &["restore", "-o", "json", "--yes", &name]);
    let index = serde_json::from_str::<serde_json::Value>(&stdout).expect("JSON")["index"].as_u64();
    let index = index.expect("an index");
    assert!(index > watch_index, "{index} is not above {watch_index}");
    assert_eq!(watch.read_body("GET", head).expect("the end of the watch").body, b"");

    let written = writer.stop();
    assert!(written.count() > 10);
    for node in nodes {
        assert_eq!(tree(node, "/d")["node"], root_child(&before, "/d"), "{}", node.url());
        assert_eq!(node.request("GET", "/v2/keys/new", None).status, 404);
        let brief = node.request("GET", "/v2/keys/d/brief", None).json();
        assert!((900..=1000).contains(&brief["node"]["ttl"].as_i64().expect("a ttl")), "{brief}");
        for since in [1, watch_index, index] {
            let target = format!("/v2/keys/d?wait=true&recursive=true&waitIndex={since}");
            let answer = node.request("GET", &target, None);
            assert_eq!((answer.status, answer.json()["errorCode"].as_u64()), (400, Some(401)));
        }
    }
    assert_eq!(tree(&nodes[0], ""), tree(&nodes[2], ""));
    put(&nodes[0], "/d/after", "value=x");
    let target = format!("/v2/keys/d?wait=true&recursive=true&waitIndex={}", index + 1);
    let event = nodes[1].request("GET", &target, None).json();
    assert_eq!(event["node"]["key"], "/d/after");
}

fn root_child(tree: &serde_json::Value, key: &str) -> serde_json::Value {
    let nodes = tree["node"]["nodes"].as_array().expect("children");
    nodes.iter().find(|node| node["key"] == key).expect(key).clone()
}

#[test]
fn backup_is_consistent_under_concurrent_writes() {
    let cluster = Cluster::start(3, &[]);
    let nodes = &cluster.nodes;
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        for (writer, node) in nodes.iter().enumerate() {
            let stop = &stop;
            scope.spawn(move || {
                let mut connection = Connection::open(&node.url()).expect("set up the connection");
                for n in 0.. {
                    if stop.load(Ordering::Relaxed) {
                        return;
                    }
                    for half in ["first", "second"] {
                        let target = format!("/v2/keys/{half}/{writer}/{}", n % 500);
                        let form = format!("value={n}");
                        connection.request("PUT", &target, Some(&form)).expect("receive a response");
                    }
                }
            });
        }
        let mut seen = 0;
        for turn in 0..12 {
            let (file, name) = path(&cluster, &format!("backup{turn}"));
            let output = run(&nodes[turn % 3..], &["backup", &name]);
            if !output.status.success() {
                stop.store(true, Ordering::Relaxed);
                panic!("{}", text(&output.stderr));
            }
            let files = read_backup_keys(&file);
            for (key, value) in files.iter().filter(|(key, _)| key.starts_with("/second")) {
                let number = |value: &[u8]| text(value).parse::<u64>().expect("a number");
                let first = files.get(&key.replace("/second", "/first"));
                let whole = first.is_some_and(|first| number(first) >= number(value));
                if !whole {
                    stop.store(true, Ordering::Relaxed);
                }
                assert!(whole, "{key} is {} without what was written before", text(value));
                seen += 1;
            }
        }
        stop.store(true, Ordering::Relaxed);
        assert!(seen > 100, "only {seen} pairs were seen");
    });
}

/// Sends one request with a binary body.
fn request_with_bytes(node: &Node, method: &str, target: &str, body: &[u8]) -> RawResponse {
    let mut connection = Connection::open(&node.url()).expect("set up the connection");
    let head = format!("{method} {target} HTTP/1.1\r\nHost: h\r\nContent-Length: {}\r\n\r\n", body.len());
    connection.send_raw(&[head.as_bytes(), body].concat()).expect("the request is sent");
    let head = connection.read_head().expect("receive a response");
    connection.read_body(method, head).expect("read the body")
}

/// Returns the index of the last log entry that the node applied.
fn raft_index(node: &Node) -> u64 {
    let answer = node.request("GET", "/v2/keys/?quorum=false", None);
    answer.header("x-raft-index").and_then(|index| index.parse().ok()).expect("an index of the log")
}

/// A child process that is killed on drop.
struct ChildGuard(Child);

impl Drop for ChildGuard {
    fn drop(&mut self) {
        // The process may already have exited.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn restore_survives_crash_of_leader_and_endpoint() {
    let mut cluster = Cluster::start(3, &["--snapshot-count", "20"]);
    let big = "x".repeat(200_000);
    for n in 0..60 {
        put(&cluster.nodes[0], &format!("/d/{n}"), &format!("value={n}{big}"));
    }
    let (_, name) = path(&cluster, "backup");
    run_ok(&cluster.nodes, &["backup", &name]);
    let before = tree(&cluster.nodes[0], "/d")["node"].clone();
    for round in 0..2 {
        put(&cluster.nodes[1], "/d/5", "value=changed");
        put(&cluster.nodes[1], "/other", "value=new");
        let leader = cluster.leader();
        // The first round connects to the leader. The second connects to a follower that survives it.
        cluster.nodes.swap(0, (leader + round) % 3);
        let victim = cluster.leader();
        let begin = raft_index(&cluster.nodes[victim]);
        let restore = command(&cluster.nodes, &["restore", "--yes", &name])
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .expect("muster runs");
        let mut restore = ChildGuard(restore);
        wait_for("a part of the backup to arrive", TIMEOUT, || {
            raft_index(&cluster.nodes[victim]) >= begin + 4
        });
        cluster.nodes[victim].kill();
        let mut status = None;
        wait_for("the restore's end", TIMEOUT, || {
            status = restore.0.try_wait().expect("poll the process");
            status.is_some()
        });
        assert!(status.is_some_and(|status| status.success()), "{status:?}");
        cluster.nodes[victim].start();
        for node in &cluster.nodes {
            assert_eq!(tree(node, "/d")["node"], before, "round {round}: {}", node.url());
            assert_eq!(node.request("GET", "/v2/keys/other", None).status, 404);
        }
    }
}

#[test]
fn uncommitted_restore_has_no_effect_across_restarts() {
    let mut cluster = Cluster::start(3, &["--snapshot-count", "5"]);
    put(&cluster.nodes[0], "/a", "value=old");
    let (file, name) = path(&cluster, "backup");
    run_ok(&cluster.nodes, &["backup", &name]);
    put(&cluster.nodes[0], "/a", "value=new");
    let (mut chunks, mut input) = (Vec::new(), std::fs::File::open(&file).expect("the backup"));
    let summary = read_backup::<OfflineBackupError>(&mut input, |chunk| {
        chunks.push(chunk.to_vec());
        Ok(())
    });
    let chain = summary.expect("a whole backup").chunks_checksum.map(|byte| format!("{byte:02x}")).concat();
    let page = |node: &Node, method: &str, rest: &str, body: &[u8]| {
        request_with_bytes(node, method, &format!("/muster/v1/restore/ab{rest}"), body)
    };
    assert_eq!(page(&cluster.nodes[0], "POST", "", b"").status, 200);
    assert_eq!(page(&cluster.nodes[1], "PUT", "/0", &chunks[0]).status, 200);
    // Trigger a snapshot, so that the staged restore has to survive one.
    for n in 0..12 {
        put(&cluster.nodes[2], &format!("/n/{n}"), "value=x");
    }
    cluster.nodes.iter_mut().for_each(Node::kill);
    cluster.nodes.iter_mut().for_each(Node::launch);
    cluster.nodes.iter_mut().for_each(Node::wait_until_healthy);
    for node in &cluster.nodes {
        assert_eq!(node.request("GET", "/v2/keys/a", None).json()["node"]["value"], "new");
    }
    let wrong = format!("/commit?chunks=1&chain={}", "0".repeat(64));
    let missing = format!("/commit?chunks=2&chain={chain}");
    for (method, rest, body, status) in [
        ("POST", "?version=0.1", &b""[..], 200),
        ("POST", "?version=9.9", b"", 409),
        ("POST", "?version=x", b"", 400),
        ("PUT", "/2", b"", 409),
        ("PUT", "/x", b"", 400),
        ("POST", "/commit?chunks=1", b"", 400),
        ("GET", "", b"", 405),
        ("GET", "/commit", b"", 405),
        ("GET", "/1/2", b"", 404),
    ] {
        let answer = page(&cluster.nodes[2], method, rest, body);
        assert_eq!(answer.status, status, "{method} {rest}: {}", answer.text());
    }
    let good = page(&cluster.nodes[2], "POST", &format!("/commit?chunks=1&chain={chain}"), b"");
    assert_eq!(good.status, 200, "{}", good.text());
    let index = good.json()["index"].clone();
    assert_eq!(cluster.nodes[0].request("GET", "/v2/keys/a", None).json()["node"]["value"], "old");
    put(&cluster.nodes[0], "/later", "value=x");
    let again = page(&cluster.nodes[1], "POST", &format!("/commit?chunks=1&chain={chain}"), b"");
    assert_eq!(again.json()["index"], index, "a repeated commit is the same one");
    assert_eq!(cluster.nodes[0].request("GET", "/v2/keys/later", None).status, 200);

    for commit in [wrong, missing] {
        let ask = |method: &str, rest: &str, body: &[u8]| {
            request_with_bytes(&cluster.nodes[0], method, &format!("/muster/v1/restore/cd{rest}"), body)
        };
        assert_eq!(ask("POST", "", b"").status, 200);
        assert_eq!(ask("PUT", "/0", &chunks[0]).status, 200);
        let answer = ask("POST", &commit, b"");
        assert_eq!(answer.status, 400, "{}", answer.text());
        assert_eq!(ask("POST", &commit, b"").status, 409, "it was dropped");
    }
    assert_eq!(cluster.nodes[0].request("GET", "/v2/keys/later", None).status, 200);
}

/// A restore keeps the current CA and revocation records and drops the backup's join tokens.
#[test]
fn restore_keeps_revocations_and_drops_join_tokens() {
    let cluster = Cluster::start(1, &[]);
    let node = &cluster.nodes[0];
    let revocation = certificate::revocation_key(&AdmissionId::new(7));
    let token = token::key("a");
    for key in [CA_RECORD_KEY, &token, "/app"] {
        put(node, key, "value=before");
    }
    let (_, name) = path(&cluster, "backup");
    run_ok(&cluster.nodes, &["backup", &name]);
    for key in [CA_RECORD_KEY, &revocation, "/app"] {
        put(node, key, "value=after");
    }
    run_ok(&cluster.nodes, &["restore", &name, "--yes"]);
    let value = |key: &str| {
        let answer = node.request("GET", &format!("/v2/keys{key}"), None).json();
        answer["node"]["value"].as_str().map(str::to_string)
    };
    let values = [CA_RECORD_KEY, &revocation, &token, "/app"].map(value);
    assert_eq!(values.each_ref().map(Option::as_deref), [Some("after"), Some("after"), None, Some("before")]);
}

#[test]
fn a_new_cluster_starts_with_the_keys_of_a_backup() {
    let old = Cluster::start(1, &[]);
    for n in 0..50 {
        put(&old.nodes[0], &format!("/d/{n}"), &format!("value=v{n}"));
    }
    put(&old.nodes[0], "/brief", "value=x&ttl=500");
    let (_, name) = path(&old, "backup");
    run_ok(&old.nodes, &["backup", &name]);
    let before = tree(&old.nodes[0], "");
    let index = old.nodes[0].request("GET", "/v2/keys/", None).index();
    let old_id = old.nodes[0].request("GET", "/v2/keys/", None);
    let old_id = old_id.header("x-etcd-cluster-id").expect("a cluster id").to_string();
    let keep = tempfile::tempdir().expect("create a temporary directory");
    let copy = keep.path().join("backup").display().to_string();
    std::fs::copy(&name, &copy).expect("a copy of the backup");
    drop(old);
    let flags =
        ["--name", "--data-dir", "--initial-advertise-peer-urls", "--initial-cluster"].map(str::to_string);
    let mut new = Cluster::start_prepared(3, &["--snapshot-count", "10"], |arguments| {
        let pairs = arguments.chunks(2).filter(|pair| flags.contains(&pair[0])).flatten();
        let pairs: Vec<&str> = pairs.map(String::as_str).collect();
        let arguments = [&["restore", &copy][..], &pairs].concat();
        run_ok(&[], &arguments);
        let (status, reason) = run_failing(&[], &arguments);
        assert!(status == 64 && reason.contains("not empty"), "{status}: {reason}");
    });
    for node in &new.nodes {
        assert_eq!(tree(node, ""), before);
        let answer = node.request("GET", "/v2/keys/brief", None);
        assert!(answer.index() > index);
        assert_ne!(answer.header("x-etcd-cluster-id"), Some(old_id.as_str()));
        let brief = answer.json();
        assert!((400..=500).contains(&brief["node"]["ttl"].as_i64().expect("a ttl")), "{brief}");
        let answer = node.request("GET", "/v2/keys/d?wait=true&waitIndex=2", None);
        assert_eq!(answer.json()["errorCode"], 401);
    }
    let members = new.nodes[0].request("GET", "/v2/members", None).json();
    assert_eq!(members["members"].as_array().map(Vec::len), Some(3));
    for n in 0..30 {
        put(&new.nodes[n % 3], "/d/new", "value=x");
    }
    new.nodes[0].kill();
    new.nodes[0].start();
    assert_eq!(tree(&new.nodes[0], ""), tree(&new.nodes[1], ""));
    let expirations: Vec<_> = new
        .nodes
        .iter()
        .map(|node| node.request("GET", "/v2/keys/brief", None).json()["node"]["expiration"].clone())
        .collect();
    assert!(expirations.iter().all(|e| *e == expirations[0] && e.is_string()), "{expirations:?}");
}

#[test]
fn invalid_backup_is_rejected_without_side_effects() {
    let cluster = Cluster::start(1, &[]);
    let nodes = &cluster.nodes;
    put(&nodes[0], "/a", "value=1");
    let (file, name) = path(&cluster, "backup");
    run_ok(nodes, &["backup", &name]);
    put(&nodes[0], "/a", "value=2");
    let index = nodes[0].request("GET", "/v2/keys/a", None).index();
    let whole = std::fs::read(&file).expect("the backup");
    let mut flipped = whole.clone();
    flipped[whole.len() / 2] ^= 4;
    let (newer, older, ahead) = (
        [&b"muster backup 4 0.1\n"[..], &whole[20..]].concat(),
        [&b"muster backup 0\n"[..], &whole[20..]].concat(),
        [&b"muster backup 2 9.9\n"[..], &whole[20..]].concat(),
    );
    let longer = [&whole[..], b"x"].concat();
    let (bad, bad_name) = path(&cluster, "bad");
    let fresh = cluster.directory().join("fresh").display().to_string();
    for (bytes, reason) in [
        (&flipped[..], "damaged"),
        (&whole[..whole.len() - 1], "truncated"),
        (&whole[..20], "truncated"),
        (b"", "truncated"),
        (&newer, "a later version of Muster"),
        (&older, "an earlier version"),
        (&ahead, "needs Muster 9.9 or later"),
        (&longer, "damaged"),
        (b"{\"action\":\"get\"}", "not a Muster backup"),
    ] {
        std::fs::write(&bad, bytes).expect("a bad backup");
        for arguments in [
            &["restore", "--yes", &bad_name][..],
            &["restore", &bad_name, "--data-dir", &fresh],
            &["backup", "--verify", &bad_name],
        ] {
            let (status, stderr) = run_failing(nodes, arguments);
            assert!(status == 1 && stderr.contains(reason), "{arguments:?}: {status}: {stderr}");
        }
        assert!(!Path::new(&fresh).exists(), "{reason}: a data folder was made");
    }
    for (arguments, reason) in [
        (&["restore", "--yes", "-"][..], "file"),
        (&["restore", &name, "--name", "x"], "--data-dir"),
        (&["restore", &name, "--data-dir", &fresh, "--name", "x", "--initial-cluster", "y=http://h:1"], "x"),
        (&["backup", &name], "--force"),
        (&["backup"], "FILE"),
    ] {
        let (status, stderr) = run_failing(nodes, arguments);
        assert!(status == 64 && stderr.contains(reason), "{arguments:?}: {status}: {stderr}");
    }
    let answer = nodes[0].request("GET", "/v2/keys/a", None);
    assert_eq!((answer.json()["node"]["value"].as_str(), answer.index()), (Some("2"), index));
    assert_eq!(std::fs::read(&file).expect("the backup"), whole);
    let (status, stderr) = run_failing(&[], &["--endpoints", "127.0.0.1:1", "backup", "--force", &name]);
    assert!(status == 1 && stderr.contains("127.0.0.1:1"), "{status}: {stderr}");
    assert!(!cluster.directory().join("backup.part").exists());
    assert_eq!(std::fs::read(&file).expect("the backup"), whole);
}

#[test]
fn backup_fails_over_to_a_reachable_node() {
    let mut cluster = Cluster::start(3, &[]);
    put(&cluster.nodes[0], "/a", "value=1");
    cluster.nodes[0].kill();
    let output = run(&cluster.nodes, &["backup", "-"]);
    assert!(output.status.success(), "{}", text(&output.stderr));
    assert!(output.stdout.starts_with(b"muster backup 2 0.4\n"));
    assert!(text(&output.stderr).contains("Keys: 1"), "{}", text(&output.stderr));
    cluster.nodes[1].kill();
    let (status, stderr) = run_failing(&cluster.nodes, &["--timeout", "3s", "backup", "-"]);
    assert!(status == 1 && stderr.contains("no store endpoint"), "{status}: {stderr}");
}

#[test]
fn a_command_that_cannot_verify_the_backup_is_told_that_it_is_too_old() {
    let cluster = Cluster::start(1, &[]);
    let download = |agent: &str| {
        let url = format!("{}/muster/v1/backup", cluster.nodes[0].url());
        text(
            &Command::new("curl")
                .args(["-s", "--noproxy", "*", "-A", agent, &url])
                .output()
                .expect("curl")
                .stdout,
        )
    };
    wait_for("the refusal", TIMEOUT, || download("muster/0.3.0").contains("Muster 0.3 is too old"));
    assert!(!download("muster/0.4.0").contains("too old") && !download("curl/0.1.0").contains("too old"));
}

#[test]
fn an_offline_backup_has_the_state_of_the_running_member_after_a_restore() {
    let mut cluster = Cluster::start(1, &[]);
    let [(_, early), (live, live_name), (offline, offline_name)] =
        ["early", "live", "offline"].map(|name| path(&cluster, name));
    put(&cluster.nodes[0], "/a", "value=good");
    run_ok(&cluster.nodes, &["backup", &early]);
    run_ok(&cluster.nodes, &["kv", "rm", "/a"]);
    put(&cluster.nodes[0], "/junk", "value=1");
    run_ok(&cluster.nodes, &["restore", &early, "--yes"]);
    put(&cluster.nodes[0], "/a", "value=newer&prevValue=good");
    run_ok(&cluster.nodes, &["backup", &live_name]);
    cluster.nodes[0].kill();
    let directory = cluster.nodes[0].data_dir().display().to_string();
    run_ok(&[], &["backup", "--data-dir", &directory, &offline_name]);
    assert_eq!(read_backup_keys(&offline), read_backup_keys(&live));
    assert_eq!(read_backup_keys(&offline)["/a"], b"newer");
}

#[test]
fn offline_backup_requires_a_stopped_node() {
    let mut cluster = Cluster::start(1, &["--snapshot-count", "10"]);
    for n in 0..35 {
        put(&cluster.nodes[0], &format!("/d/{n}"), &format!("value=v{n}"));
    }
    let (file, name) = path(&cluster, "backup");
    let directory = cluster.directory().join("n0").display().to_string();
    let (status, stderr) = run_failing(&[], &["backup", "--data-dir", &directory, &name]);
    assert!(status == 1 && stderr.contains("another process"), "{status}: {stderr}");
    let (status, stderr) = run_failing(&[], &["backup", "--data-dir", "/nowhere", &name]);
    assert!(status == 1 && stderr.contains("/nowhere"), "{status}: {stderr}");
    assert!(!file.exists());
    cluster.nodes[0].kill();
    run_ok(&[], &["backup", "--data-dir", &directory, &name]);
    let files = read_backup_keys(&file);
    assert_eq!(files.len(), 35);
    assert_eq!(files.get("/d/34").map(Vec::as_slice), Some(&b"v34"[..]));
    cluster.nodes[0].start();
    assert_eq!(cluster.nodes[0].request("GET", "/v2/keys/d/34", None).json()["node"]["value"], "v34");
}

#[test]
fn backup_and_restore_require_root() {
    let cluster = Cluster::start(1, &[]);
    let node = &cluster.nodes[0];
    put(node, "/a", "value=1");
    let (file, name) = path(&cluster, "backup");
    run_ok(&cluster.nodes, &["backup", &name]);
    let user = br#"{"user":"root","password":"pw"}"#;
    assert_eq!(request_with_bytes(node, "PUT", "/v2/auth/users/root", user).status, 201);
    assert_eq!(request_with_bytes(node, "PUT", "/v2/auth/enable", b"").status, 200);
    for (method, page) in
        [("GET", "backup"), ("POST", "restore/1"), ("PUT", "restore/1/0"), ("DELETE", "restore/1")]
    {
        assert_eq!(
            request_with_bytes(node, method, &format!("/muster/v1/{page}"), b"").status,
            401,
            "{method} {page}"
        );
    }
    let before = std::fs::read(&file).expect("the backup");
    for arguments in [&["backup", "--force", &name][..], &["restore", "--yes", &name]] {
        let (status, stderr) = run_failing(&cluster.nodes, arguments);
        assert!(status == 1 && stderr.contains("Insufficient credentials"), "{status}: {stderr}");
    }
    assert_eq!(std::fs::read(&file).expect("the backup"), before);
    put(node, "/a", "value=2");
}

#[test]
fn backup_credentials_come_from_flags_environment_or_config() {
    let cluster = Cluster::start(1, &[]);
    let node = &cluster.nodes[0];
    put(node, "/a", "value=1");
    let ((before, open), (file, closed)) = (path(&cluster, "open"), path(&cluster, "closed"));
    run_ok(&cluster.nodes, &["backup", &open]);
    let user = |name: &str, password: &str| {
        let body = format!("{{\"user\":\"{name}\",\"password\":\"{password}\"}}");
        request_with_bytes(node, "PUT", &format!("/v2/auth/users/{name}"), body.as_bytes())
    };
    assert_eq!((user("root", "p:w").status, user("u", "pw").status), (201, 201));
    assert_eq!(request_with_bytes(node, "PUT", "/v2/auth/enable", b"").status, 200);

    run_ok(&cluster.nodes, &["backup", "-u", "root:p:w", &closed]);
    for credentials in ["root:mistyped", "u:pw", "nobody:pw"] {
        let (status, stderr) =
            run_failing(&cluster.nodes, &["backup", "--force", "-u", credentials, &closed]);
        assert!(
            status == 1 && stderr.contains("Insufficient credentials"),
            "{credentials}: {status}: {stderr}"
        );
        let (status, stderr) = run_failing(&cluster.nodes, &["restore", "--yes", "-u", credentials, &closed]);
        assert!(
            status == 1 && stderr.contains("Insufficient credentials"),
            "{credentials}: {status}: {stderr}"
        );
        assert!(!stderr.contains(":pw") && !stderr.contains("mistyped"), "{stderr}");
    }
    let whole = read_backup_keys(&file);
    assert_eq!(whole.get("/a").map(Vec::as_slice), Some(&b"1"[..]));

    let config = cluster.directory().join("muster.toml");
    std::fs::write(&config, "[client]\nusername = \"root\"\npassword = \"p:w\"\n").expect("write succeeds");
    let config = config.display().to_string();
    type Variables<'a> = &'a [(&'a str, &'a str)];
    let cases: [(&[&str], Variables<'_>); 4] = [
        (&["--config", &config], &[]),
        (&[], &[("MUSTER_USERNAME", "root"), ("MUSTER_PASSWORD", "p:w")]),
        (&[], &[("MUSTER_USERNAME", "root:p:w")]),
        (&[], &[("MUSTER_CLIENT_USERNAME", "root"), ("MUSTER_CLIENT_PASSWORD", "p:w")]),
    ];
    for (flags, variables) in cases {
        put(node, "/a", "value=2");
        for arguments in
            [&["backup", "--force", &format!("{closed}.more")][..], &["restore", "--yes", &closed]]
        {
            let mut command = command(&cluster.nodes, &[flags, arguments].concat());
            let output = command.envs(variables.iter().copied()).output().expect("muster runs");
            assert!(output.status.success(), "{arguments:?} {variables:?}: {}", text(&output.stderr));
        }
        assert_eq!(tree(node, "/a")["node"]["value"], "1");
    }

    // A restore brings back the backup's users and passwords.
    let words = ["kv", "-u", "root:p:w", "user", "remove", "u"];
    run_ok(&cluster.nodes, &words);
    run_ok(&cluster.nodes, &["restore", "--yes", "-u", "root:p:w", &closed]);
    let listed = run_ok(&cluster.nodes, &["kv", "-u", "root:p:w", "user", "list"]);
    assert_eq!(listed.lines().collect::<Vec<_>>(), ["root", "u"]);

    // Restoring a backup from before access control was enabled leaves it on.
    run_ok(&cluster.nodes, &["restore", "--yes", "-u", "root:p:w", &open]);
    assert_eq!(request_with_bytes(node, "GET", "/v2/auth/enable", b"").text(), "{\"enabled\":true}\n");
    run_ok(&cluster.nodes, &["backup", "--force", "-u", "root:p:w", &open]);
    assert_eq!(read_backup_keys(&before), whole);
}

#[test]
fn large_backup_uses_little_memory_and_restores_fully() {
    const VALUES: u64 = 100;
    let cluster = Cluster::start(1, &[]);
    let node = &cluster.nodes[0];
    let mut connection = Connection::open(&node.url()).expect("set up the connection");
    let big = "x".repeat(1 << 20);
    for n in 0..VALUES {
        let form = format!("value={n}{big}");
        connection.request("PUT", &format!("/v2/keys/d/{n}"), Some(&form)).expect("receive a response");
    }
    let (file, name) = path(&cluster, "backup");
    let before = node.resident_bytes();
    let mut peak = before;
    let backup = command(&cluster.nodes, &["backup", &name]).stdout(Stdio::null()).spawn();
    let mut backup = ChildGuard(backup.expect("muster runs"));
    wait_for("the backup", TIMEOUT, || {
        peak = peak.max(node.resident_bytes());
        backup.0.try_wait().expect("poll the process").is_some()
    });
    assert!(peak - before < 40 << 20, "the copy took {} MiB", (peak - before) >> 20);
    assert!(std::fs::metadata(&file).expect("the backup").len() > VALUES << 20);
    let deleted =
        http::request(&node.url(), "DELETE", "/v2/keys/d?recursive=true", None).expect("receive a response");
    assert_eq!(deleted.status, 200);
    let stdout = run_ok(&cluster.nodes, &["restore", "--yes", &name]);
    assert!(stdout.contains(&format!("Restored: {VALUES} keys")), "{stdout}");
    let last = node.request("GET", &format!("/v2/keys/d/{}", VALUES - 1), None);
    assert_eq!(last.json()["node"]["value"].as_str().map(str::len), Some(big.len() + 2));
}

#[test]
fn the_built_in_roles_are_current_after_the_restore_of_an_earlier_release() {
    let cluster = Cluster::start(1, &[]);
    let as_root =
        |arguments: &[&str]| run_ok(&cluster.nodes, &[&["--username", "root:p"], arguments].concat());
    let auth = |path: &str, body: &str| {
        let answer =
            request_with_bytes(&cluster.nodes[0], "PUT", &format!("/v2/auth/{path}"), body.as_bytes());
        assert!(answer.status < 300, "{path}");
    };
    auth("users/root", r#"{"user":"root","password":"p"}"#);
    auth("roles/operator", r#"{"role":"operator","permissions":{"kv":{"write":["/muster/units/*"]}}}"#);
    auth("enable", "");
    let ((current, current_name), (earlier, earlier_name)) =
        (path(&cluster, "current"), path(&cluster, "earlier"));
    as_root(&["backup", &current_name]);
    let file = std::fs::read(current).expect("the backup");
    let mut records = Vec::new();
    let summary = read_backup(&mut &file[..], |chunk| {
        let collect = |record| {
            records.push(record);
            Ok::<_, BackupError>(())
        };
        backup::for_each_record(chunk, collect).map_err(OfflineBackupError::from)
    });
    let (mut encoder, start) =
        backup::BackupEncoder::begin(&summary.expect("a summary").info, muster_format::VERSION_0_2)
            .expect("a header");
    let mut file = start.to_vec();
    records
        .iter()
        .for_each(|record| file.extend(encoder.push(record).expect("a record").unwrap_or_default()));
    file.extend(encoder.finish().expect("an end"));
    std::fs::write(earlier, file).expect("write the backup");

    for (name, is_extended) in [(current_name, false), (earlier_name, true)] {
        as_root(&["restore", "--yes", &name]);
        assert_eq!(as_root(&["role", "get", "operator"]).contains("/muster/flags/"), is_extended, "{name}");
    }
}
