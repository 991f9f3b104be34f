//! The store over TLS: clients, members, certificates as users.

use crate::common;

use std::net::TcpStream;
use std::path::Path;
use std::process::{Command, Output};
use std::time::Duration;

use common::certs::{Authority, Pair};
use common::daemon::Daemon;
use common::ports::free_ports;
use common::wait_for;
use muster::config::ClientTls;
use muster::trust::TlsClient;
use tokio_rustls::rustls::ClientConnection;

const LIMIT: Duration = Duration::from_secs(30);

/// Nodes whose ports for clients and for members speak TLS, with certificates of one authority.
struct Secured {
    folder: tempfile::TempDir,
    authority: Authority,
    nodes: Vec<Daemon>,
    urls: Vec<String>,
}

impl Secured {
    fn start(count: usize, more: &[(&str, &str)]) -> Self {
        let folder = tempfile::tempdir().expect("a folder");
        let authority = Authority::new(folder.path(), "ca");
        let ports = free_ports(2 * count);
        let urls: Vec<String> =
            ports[..count].iter().map(|port| format!("https://127.0.0.1:{port}")).collect();
        let peers: Vec<String> =
            ports[count..].iter().map(|port| format!("https://127.0.0.1:{port}")).collect();
        let all: Vec<String> = peers.iter().enumerate().map(|(i, url)| format!("n{i}={url}")).collect();
        let pair = authority.issue("store", &["127.0.0.1", "localhost"]);
        let path = |path: &Path| path.display().to_string();
        let node = |i: usize| {
            let mut command = Command::new(env!("CARGO_BIN_EXE_muster"));
            command.arg("store").current_dir(folder.path()).envs([
                ("MUSTER_CONFIG", path(folder.path())),
                ("MUSTER_STORE_NAME", format!("n{i}")),
                ("MUSTER_STORE_INITIAL_CLUSTER", all.join(",")),
                ("MUSTER_STORE_LISTEN_CLIENT_URLS", urls[i].clone()),
                ("MUSTER_STORE_ADVERTISE_CLIENT_URLS", urls[i].clone()),
                ("MUSTER_STORE_LISTEN_PEER_URLS", peers[i].clone()),
                ("MUSTER_STORE_INITIAL_ADVERTISE_PEER_URLS", peers[i].clone()),
                ("MUSTER_STORE_TLS_CERT_FILE", path(&pair.cert)),
                ("MUSTER_STORE_TLS_KEY_FILE", path(&pair.key)),
                ("MUSTER_STORE_TLS_TRUSTED_CA_FILE", path(&authority.file)),
                ("MUSTER_STORE_TLS_CLIENT_CERT_AUTH", "optional".into()),
                ("MUSTER_STORE_PEER_TLS_CERT_FILE", path(&pair.cert)),
                ("MUSTER_STORE_PEER_TLS_KEY_FILE", path(&pair.key)),
                ("MUSTER_STORE_PEER_TLS_TRUSTED_CA_FILE", path(&authority.file)),
            ]);
            command.envs(more.iter().copied());
            Daemon::start(&mut command, &folder.path().join(format!("n{i}.log")))
        };
        let nodes = (0..count).map(node).collect();
        let mut secured = Self { folder, authority, nodes, urls };
        for node in &mut secured.nodes {
            node.wait_until_said("ready to serve client requests");
        }
        secured
    }

    /// A command against all nodes that trusts their authority.
    fn muster(&self, arguments: &[&str], shown: Option<&Pair>) -> Output {
        let mut command = Command::new(env!("CARGO_BIN_EXE_muster"));
        command
            .args(arguments)
            .args(["--endpoints", &self.urls.join(",")])
            .arg("--cacert")
            .arg(&self.authority.file);
        if let Some(Pair { cert, key }) = shown {
            command.arg("--cert").arg(cert).arg("--key").arg(key);
        }
        command.env("MUSTER_CONFIG", self.folder.path()).output().expect("muster runs")
    }

    /// What a command that succeeds prints.
    #[track_caller]
    fn says(&self, arguments: &[&str], shown: Option<&Pair>) -> String {
        let output = self.muster(arguments, shown);
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_string();
        assert!(output.status.success(), "{arguments:?}: {}", text(&output.stderr));
        text(&output.stdout)
    }
}

#[test]
fn three_nodes_and_their_clients_speak_tls_alone() {
    let store = Secured::start(3, &[]);
    assert_eq!(store.says(&["kv", "set", "/a", "b"], None), "b");
    for url in &store.urls {
        let output = Command::new("curl")
            .args(["-sS", &format!("{url}/v2/keys/a"), "--cacert"])
            .arg(&store.authority.file)
            .output()
            .expect("curl runs");
        assert!(String::from_utf8_lossy(&output.stdout).contains("\"value\":\"b\""), "{output:?}");
        let plain = url.replace("https", "http");
        let output = Command::new("curl")
            .args(["-sS", "-i", &format!("{plain}/v2/keys/a")])
            .output()
            .expect("curl runs");
        let answer = String::from_utf8_lossy(&output.stdout);
        assert!(answer.contains("400") && answer.contains("HTTP request to an HTTPS server"), "{answer}");
    }
    let status = store.says(&["member", "ls"], None);
    assert_eq!(status.matches("https://").count(), 6, "{status}");
    // Large values, and watches, over TLS as well.
    let large = "x".repeat(900_000);
    let file = store.folder.path().join("large");
    std::fs::write(&file, &large).expect("a file");
    let curl = |arguments: &[&str]| {
        let output = Command::new("curl").args(arguments).arg("--cacert").arg(&store.authority.file).output();
        String::from_utf8(output.expect("curl runs").stdout).expect("text")
    };
    let metrics = curl(&["-sS", &format!("{}/metrics", store.urls[0])]);
    for listener in ["tls", "peer_tls"] {
        let name = format!("muster_tls_certificate_seconds_left{{listener=\"{listener}\"}} ");
        let left = metrics.lines().find_map(|line| line.strip_prefix(&name)?.parse::<i64>().ok());
        assert!(left.is_some_and(|left| (80_000..=86_400).contains(&left)), "{name}: {left:?}");
    }
    let key = format!("{}/v2/keys/large", store.urls[0]);
    curl(&["-sS", "-XPUT", &key, "--data-urlencode", &format!("value@{}", file.display())]);
    let listed = curl(&["-sS", &format!("{}/v2/keys/?recursive=true", store.urls[1])]);
    assert!(listed.contains(&large), "{} bytes", listed.len());
    let watched = curl(&["-sS", "--http1.0", &format!("{key}?wait=true&waitIndex=1")]);
    assert!(watched.contains(&large), "{} bytes", watched.len());
}

#[test]
fn handshakes_are_made_on_threads_that_give_way() {
    let store = Secured::start(1, &[]);
    let trusted_ca_file = Some(store.authority.file.clone());
    let tls = TlsClient::new(&ClientTls { trusted_ca_file, ..ClientTls::default() }).expect("an authority");
    let address = store.urls[0].trim_start_matches("https://");
    // What proc(5) says of each thread with that name: how nice it is, and how much it has worked.
    let threads = || -> Vec<(i32, u64)> {
        let all = std::fs::read_dir(format!("/proc/{}/task", store.nodes[0].id())).expect("a process");
        let stat = all.filter_map(|thread| std::fs::read_to_string(thread.ok()?.path().join("stat")).ok());
        let read = |stat: String| {
            let fields: Vec<&str> = stat.split_once("(handshakes) ")?.1.split(' ').collect();
            Some((fields[16].parse().ok()?, fields[11].parse().ok()?))
        };
        stat.filter_map(read).collect()
    };
    wait_for("the threads work", LIMIT, || {
        let mut socket = TcpStream::connect(address).expect("a connection");
        let name = "127.0.0.1".try_into().expect("an address");
        let mut session = ClientConnection::new(tls.config().into(), name).expect("a client");
        while session.is_handshaking() {
            session.complete_io(&mut socket).expect("a handshake");
        }
        threads().iter().map(|(_, worked)| worked).sum::<u64>() > 5
    });
    assert!(threads().iter().all(|(nice, _)| *nice > 0), "{:?}", threads());
}

#[test]
fn a_certificate_says_who_asks_where_access_is_controlled() {
    let store = Secured::start(1, &[]);
    let root = store.authority.issue("root", &[]);
    let alice = store.authority.issue("alice", &[]);
    let nobody = store.authority.issue("nobody", &[]);
    store.says(&["kv", "user", "add", "root:secret"], None);
    store.says(&["kv", "user", "add", "alice:secret"], None);
    store.says(&["kv", "role", "add", "reader"], None);
    store.says(&["kv", "role", "grant", "reader", "--path", "/*", "--read"], None);
    store.says(&["kv", "user", "grant", "alice", "--roles", "reader"], None);
    store.says(&["kv", "auth", "enable"], None);
    store.says(&["kv", "role", "revoke", "guest", "--path", "/*", "--readwrite"], Some(&root));
    store.says(&["kv", "set", "/a", "1"], Some(&root));
    assert_eq!(store.says(&["kv", "get", "/a"], Some(&alice)), "1");
    for (shown, arguments) in [
        (Some(&alice), &["kv", "set", "/a", "2"][..]),
        (Some(&nobody), &["kv", "get", "/a"]),
        (None, &["kv", "get", "/a"]),
        (Some(&alice), &["kv", "user", "ls"]),
    ] {
        let output = store.muster(arguments, shown);
        assert!(!output.status.success(), "{arguments:?} by {shown:?}");
    }
    // A name and a password count before the certificate.
    assert_eq!(store.says(&["-u", "root:secret", "kv", "set", "/a", "3"], Some(&alice)), "3");
}

#[test]
fn a_member_of_another_authority_is_refused_and_both_say_why() {
    let store = Secured::start(1, &[]);
    let others = Authority::new(store.folder.path(), "others");
    let pair = others.issue("intruder", &["127.0.0.1"]);
    let peer = store.says(&["member", "ls", "-o", "json"], None);
    let peer: serde_json::Value = serde_json::from_str(&peer).expect("JSON");
    let url = peer[0]["peerURLs"][0].as_str().expect("a URL").to_string();
    let ports = free_ports(2);
    let log = store.folder.path().join("intruder.log");
    let mut command = Command::new(env!("CARGO_BIN_EXE_muster"));
    let at = |port: u16| format!("https://127.0.0.1:{port}");
    command.current_dir(store.folder.path()).args(["store", "--name", "x", "--initial-cluster"]);
    command.arg(format!("n0={url},x={}", at(ports[1]))).env("MUSTER_CONFIG", store.folder.path());
    command.args(["--listen-peer-urls", &at(ports[1]), "--initial-advertise-peer-urls", &at(ports[1])]);
    command.args(["--listen-client-urls", &format!("http://127.0.0.1:{}", ports[0])]);
    command
        .env("MUSTER_STORE_PEER_TLS_CERT_FILE", &pair.cert)
        .env("MUSTER_STORE_PEER_TLS_KEY_FILE", &pair.key);
    command.env("MUSTER_STORE_PEER_TLS_TRUSTED_CA_FILE", &store.authority.file);
    let intruder = Daemon::start(&mut command, &log);
    wait_for("the reason in the log of the member", LIMIT, || {
        store.nodes[0].said().contains("the peer's certificate is not signed by a trusted CA")
    });
    assert!(!intruder.said().contains("ready to serve"));
}
