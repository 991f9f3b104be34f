//! Audit records, as JSON lines in the log and as journal fields.

use std::collections::BTreeMap;
use std::io::Write;
use std::net::TcpStream;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixDatagram;
use std::process::Command;

use muster_client::{Client, DeleteOptions, PutOptions};
use muster_config::{ClientFragment, ClientSettings};

use crate::common;
use common::daemon::Daemon;
use common::ports::free_ports;
use common::store::Cluster;
use common::{TIMEOUT, wait_for};

fn client(url: &str, user: &str, password: &str) -> Client {
    let fragment = ClientFragment {
        endpoints: Some(vec![url.into()]),
        username: Some(user.into()),
        password: Some(password.into()),
        ..ClientFragment::default()
    };
    Client::new(&ClientSettings::try_from(fragment).expect("valid settings")).expect("a client")
}

fn put_options(value: &str) -> PutOptions {
    PutOptions { value: Some(value.into()), ..PutOptions::default() }
}

/// Creates the users `root` and `ann`, enables access control and returns their clients.
async fn enable_auth(url: &str) -> (Client, Client) {
    let root = client(url, "root", "hunter2");
    root.put_user("root", "hunter2").await.expect("a user");
    root.set_auth_enabled(true).await.expect("access control");
    root.put_user("ann", "hunter2").await.expect("a user");
    (root, client(url, "ann", "hunter2"))
}

/// Parses the audit records in a log.
fn audit_records(log: &str) -> Vec<serde_json::Value> {
    log.lines()
        .filter(|line| line.contains("\"MUSTER_AUDIT\""))
        .filter_map(|line| serde_json::from_str(line).ok())
        .collect()
}

fn records_for_key<'a>(lines: &'a [serde_json::Value], key: &str) -> Vec<[&'a str; 4]> {
    let word = |line: &'a serde_json::Value, name: &str| line[name].as_str().unwrap_or("-");
    let about = lines.iter().filter(|line| line["MUSTER_AUDIT_KEY"] == key);
    about
        .map(|line| {
            ["MUSTER_AUDIT_USER", "MUSTER_AUDIT_ACTION", "MUSTER_AUDIT_CONDITION", "MUSTER_AUDIT_OUTCOME"]
                .map(|name| word(line, name))
        })
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn audit_records_user_and_action_but_never_the_value() {
    let mut cluster = Cluster::prepare(1, &[]);
    cluster.nodes[0].environment = vec![("MUSTER_LOG".into(), "debug".into())];
    cluster.nodes[0].start();
    let node = &cluster.nodes[0];
    let open = client(&node.url(), "root", "hunter2");
    open.put("/before", &put_options("hunter2")).await.expect("a write");
    let (root, ann) = enable_auth(&node.url()).await;
    let written = root.put("/app/key", &put_options("hunter2")).await.expect("a write");
    let swap = PutOptions { prev_value: Some("other".into()), ..put_options("hunter2") };
    assert!(root.put("/app/key", &swap).await.expect_err("another value").is_compare_failed());
    assert!(
        ann.put("/app/key", &put_options("hunter2")).await.expect_err("permission is denied").is_denied()
    );
    assert!(ann.remove_user("root").await.expect_err("permission is denied").is_denied());
    let refresh =
        PutOptions { refresh: true, ttl: Some(60), prev_exist: Some(true), ..PutOptions::default() };
    root.put("/app/key", &refresh).await.expect("a refresh");
    root.delete("/app", &DeleteOptions { recursive: true, ..DeleteOptions::default() })
        .await
        .expect("a removal");
    wait_for("the last line", TIMEOUT, || !records_for_key(&audit_records(&node.log()), "/app").is_empty());
    let lines = audit_records(&node.log());
    assert_eq!(
        records_for_key(&lines, "/app/key"),
        [
            ["root", "set", "-", "done"],
            ["root", "compareAndSwap", "prevValue", "refused"],
            ["ann", "write", "-", "denied"],
        ]
    );
    assert_eq!(records_for_key(&lines, "/app"), [["root", "delete", "recursive", "done"]]);
    assert_eq!(records_for_key(&lines, "/v2/auth/enable"), [["root", "access control", "-", "done"]]);
    assert_eq!(records_for_key(&lines, "/v2/auth/users/ann"), [["root", "user", "-", "done"]]);
    assert_eq!(
        records_for_key(&lines, "/v2/auth/users/root"),
        [["ann", "user", "-", "denied"]],
        "it was off before"
    );
    assert!(records_for_key(&lines, "/before").is_empty());
    let set = lines.iter().find(|line| line["MUSTER_AUDIT_ACTION"] == "set").expect("a line");
    assert_eq!(set["MUSTER_AUDIT_INDEX"], written.node.modified_index);
    assert_eq!(
        (&set["MUSTER_AUDIT_FROM"], &set["MUSTER_AUDIT_METHOD"]),
        (&"127.0.0.1".into(), &"PUT".into())
    );
    assert!(!node.log().contains("hunter2"), "no value and no password");
}

/// Endpoints that authenticate by token or certificate ignore basic auth. The unverified user name must not be audited,
/// and such requests must not delay password users.
#[tokio::test(flavor = "multi_thread")]
async fn unverified_user_name_is_not_audited_and_blocks_no_user() {
    const CALLERS: usize = 1100;
    let cluster = Cluster::start(1, &[]);
    let node = &cluster.nodes[0];
    let (root, _) = enable_auth(&node.url()).await;
    let head = "POST /muster/v1/join HTTP/1.1\r\nHost: h\r\nAuthorization: Basic YW5uOng=\r\nContent-Length: 9\r\n\r\n{";
    let connect = |_| {
        let mut stream =
            TcpStream::connect(node.url().trim_start_matches("http://")).expect("set up the connection");
        stream.write_all(head.as_bytes()).expect("send the request");
        stream
    };
    let callers: Vec<TcpStream> = (0..CALLERS).map(connect).collect();
    root.put("/beside", &put_options("x")).await.expect("password users are still served");
    drop(callers);
    let about = || {
        records_for_key(&audit_records(&node.log()), "/muster/v1/join")
            .iter()
            .map(|line| line[0].to_string())
            .collect::<Vec<_>>()
    };
    wait_for("a line", TIMEOUT, || !about().is_empty());
    assert!(about().iter().all(|user| user == "-"), "{:?}", about());
}

#[tokio::test(flavor = "multi_thread")]
async fn audit_all_includes_refreshes_and_off_logs_nothing() {
    let mut cluster = Cluster::prepare(1, &[]);
    for (scope, count) in [("all", 2), ("off", 0)] {
        let node = &mut cluster.nodes[0];
        node.environment = vec![("MUSTER_STORE_AUDIT".into(), scope.into())];
        node.start();
        let url = node.url();
        let root = if scope == "all" { enable_auth(&url).await.0 } else { client(&url, "root", "hunter2") };
        let key = format!("/{scope}");
        root.put(&key, &put_options("x")).await.expect("a write");
        let refresh =
            PutOptions { refresh: true, ttl: Some(60), prev_exist: Some(true), ..PutOptions::default() };
        root.put(&key, &refresh).await.expect("a refresh");
        // The node flushes all audit records before it exits.
        node.terminate();
        assert_eq!(records_for_key(&audit_records(&node.log()), &key).len(), count, "{scope}");
    }
}

/// Parses an entry of the native journal protocol. A field is `NAME=VALUE`, or a name, a length and that many bytes.
fn parse_journal_entry(mut entry: &[u8]) -> BTreeMap<String, String> {
    let mut fields = BTreeMap::new();
    while let Some(end) = entry.iter().position(|byte| *byte == b'\n') {
        let (line, rest) = (&entry[..end], &entry[end + 1..]);
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        match line.iter().position(|byte| *byte == b'=') {
            Some(equals) => {
                fields.insert(text(&line[..equals]), text(&line[equals + 1..]));
                entry = rest;
            }
            None => {
                let (length, rest) = rest.split_first_chunk::<8>().expect("a length");
                let length = usize::try_from(u64::from_le_bytes(*length)).expect("a length");
                fields.insert(text(line), text(&rest[..length]));
                entry = &rest[length + 1..];
            }
        }
    }
    fields
}

mod privileged {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn audit_entries_reach_the_journal_as_fields() {
        if !nix::unistd::geteuid().is_root() {
            common::skip("a private journal socket requires root");
            return;
        }
        let directory = tempfile::tempdir().expect("create a temporary directory");
        let journal = UnixDatagram::bind(directory.path().join("socket")).expect("a journal");
        journal.set_read_timeout(Some(TIMEOUT)).expect("a limit");
        let log_path = directory.path().join("said");
        let about =
            std::fs::File::create(&log_path).and_then(|file| file.metadata()).expect("access the file");
        let ports = free_ports(2);
        let [url, peer] = [ports[0], ports[1]].map(|port| format!("http://127.0.0.1:{port}"));
        // A private mount namespace replaces the journal socket with the test's socket.
        let setup = "mount -t tmpfs tmpfs /run && mkdir -p /run/systemd/journal && \
                 mount --bind \"$0\" /run/systemd/journal && exec \"$@\"";
        let mut command = Command::new("unshare");
        command.args(["--mount", "sh", "-c", setup]).arg(directory.path()).arg(env!("CARGO_BIN_EXE_muster"));
        command.args(["store", "--name", "a", "--data-dir"]).arg(directory.path().join("data"));
        command.args([
            "--listen-client-urls",
            &url,
            "--advertise-client-urls",
            &url,
            "--listen-peer-urls",
            &peer,
        ]);
        command.args(["--initial-advertise-peer-urls", &peer, "--initial-cluster", &format!("a={peer}")]);
        command.env("JOURNAL_STREAM", format!("{}:{}", about.dev(), about.ino()));
        let mut node = Daemon::start(&mut command, &log_path);
        let entries = std::thread::spawn(move || {
            let mut entry = vec![0; 1 << 16];
            loop {
                let length = journal.recv(&mut entry).expect("an entry");
                let fields = parse_journal_entry(&entry[..length]);
                if fields.get("MUSTER_AUDIT_KEY").is_some_and(|key| key == "/app/a\nb") {
                    return fields;
                }
            }
        });
        node.wait_for_http_ok(&url, "/health");
        let (root, _) = enable_auth(&url).await;
        root.put("/app/a\nb", &put_options("hunter2")).await.expect("a write");
        let fields = entries.join().expect("the entry");
        for (name, value) in [
            ("MUSTER_AUDIT", "1"),
            ("MUSTER_AUDIT_USER", "root"),
            ("MUSTER_AUDIT_FROM", "127.0.0.1"),
            ("MUSTER_AUDIT_ACTION", "set"),
            ("MUSTER_AUDIT_OUTCOME", "done"),
            ("SYSLOG_IDENTIFIER", "muster"),
            ("MESSAGE", "root: set /app/a\\nb: done"),
        ] {
            assert_eq!(fields.get(name).map(String::as_str), Some(value), "{name}: {fields:?}");
        }
        assert!(fields.contains_key("MUSTER_AUDIT_INDEX"), "{fields:?}");
    }
}
