//! The store over TLS: clients, members, certificates as users.

use std::net::TcpStream;
use std::path::Path;
use std::process::{Command, Output};

use tokio_rustls::rustls::ClientConnection;

use muster_config::ClientTls;
use muster_trust::TlsClient;

use crate::common;
use common::certs::{Authority, CertFiles};
use common::daemon::Daemon;
use common::ports::free_ports;
use common::{TIMEOUT, wait_for};

/// A cluster with TLS on its client and peer listeners, using one CA.
struct TlsCluster {
    folder: tempfile::TempDir,
    authority: Authority,
    nodes: Vec<Daemon>,
    urls: Vec<String>,
}

impl TlsCluster {
    fn start(count: usize, extra_env: &[(&str, &str)]) -> Self {
        let directory = tempfile::tempdir().expect("create a temporary directory");
        let authority = Authority::new(directory.path(), "ca");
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
            command.arg("store").current_dir(directory.path()).envs([
                ("MUSTER_CONFIG", path(directory.path())),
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
            command.envs(extra_env.iter().copied());
            Daemon::start(&mut command, &directory.path().join(format!("n{i}.log")))
        };
        let nodes = (0..count).map(node).collect();
        let mut cluster = Self { folder: directory, authority, nodes, urls };
        for node in &mut cluster.nodes {
            node.wait_for_log("ready to serve client requests");
        }
        cluster
    }

    /// Runs `muster` against all nodes, trusting their CA.
    fn muster(&self, arguments: &[&str], identity: Option<&CertFiles>) -> Output {
        let mut command = Command::new(env!("CARGO_BIN_EXE_muster"));
        command
            .args(arguments)
            .args(["--endpoints", &self.urls.join(",")])
            .arg("--cacert")
            .arg(&self.authority.file);
        if let Some(CertFiles { cert, key }) = identity {
            command.arg("--cert").arg(cert).arg("--key").arg(key);
        }
        command.env("MUSTER_CONFIG", self.folder.path()).output().expect("muster runs")
    }

    /// Runs a command that must succeed and returns its trimmed standard output.
    #[track_caller]
    fn run_ok(&self, arguments: &[&str], identity: Option<&CertFiles>) -> String {
        let output = self.muster(arguments, identity);
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_string();
        assert!(output.status.success(), "{arguments:?}: {}", text(&output.stderr));
        text(&output.stdout)
    }
}

#[test]
fn tls_cluster_serves_https_and_rejects_plain_http() {
    let store = TlsCluster::start(3, &[]);
    assert_eq!(store.run_ok(&["kv", "set", "/a", "b"], None), "b");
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
    let status = store.run_ok(&["member", "ls"], None);
    assert_eq!(status.matches("https://").count(), 6, "{status}");
    // Large values, and watches, over TLS as well.
    let large = "x".repeat(900_000);
    let file = store.folder.path().join("large");
    std::fs::write(&file, &large).expect("access the file");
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
fn handshakes_run_on_low_priority_threads() {
    let store = TlsCluster::start(1, &[]);
    let trusted_ca_file = Some(store.authority.file.clone());
    let tls = TlsClient::new(&ClientTls { trusted_ca_file, ..ClientTls::default() }).expect("an authority");
    let address = store.urls[0].trim_start_matches("https://");
    // Returns the nice value and user CPU time of each handshake thread; see proc(5).
    let threads = || -> Vec<(i32, u64)> {
        let all = std::fs::read_dir(format!("/proc/{}/task", store.nodes[0].id())).expect("a process");
        let stat = all.filter_map(|thread| std::fs::read_to_string(thread.ok()?.path().join("stat")).ok());
        let read = |stat: String| {
            let fields: Vec<&str> = stat.split_once("(handshakes) ")?.1.split(' ').collect();
            Some((fields[16].parse().ok()?, fields[11].parse().ok()?))
        };
        stat.filter_map(read).collect()
    };
    wait_for("the threads work", TIMEOUT, || {
        let mut socket = TcpStream::connect(address).expect("set up the connection");
        let name = "127.0.0.1".try_into().expect("an address");
        let mut session = ClientConnection::new(tls.config().into(), name).expect("a client");
        while session.is_handshaking() {
            session.complete_io(&mut socket).expect("a handshake");
        }
        threads().iter().map(|(_, cpu_ticks)| cpu_ticks).sum::<u64>() > 5
    });
    assert!(threads().iter().all(|(nice, _)| *nice > 0), "{:?}", threads());
}

#[test]
fn client_certificate_authenticates_the_user() {
    let store = TlsCluster::start(1, &[]);
    let root = store.authority.issue("root", &[]);
    let alice = store.authority.issue("alice", &[]);
    let nobody = store.authority.issue("nobody", &[]);
    store.run_ok(&["kv", "user", "add", "root:secret"], None);
    store.run_ok(&["kv", "user", "add", "alice:secret"], None);
    store.run_ok(&["kv", "role", "add", "reader"], None);
    store.run_ok(&["kv", "role", "grant", "reader", "--path", "/*", "--read"], None);
    store.run_ok(&["kv", "user", "grant", "alice", "--roles", "reader"], None);
    store.run_ok(&["kv", "auth", "enable"], None);
    store.run_ok(&["kv", "role", "revoke", "guest", "--path", "/*", "--readwrite"], Some(&root));
    store.run_ok(&["kv", "set", "/a", "1"], Some(&root));
    assert_eq!(store.run_ok(&["kv", "get", "/a"], Some(&alice)), "1");
    for (identity, arguments) in [
        (Some(&alice), &["kv", "set", "/a", "2"][..]),
        (Some(&nobody), &["kv", "get", "/a"]),
        (None, &["kv", "get", "/a"]),
        (Some(&alice), &["kv", "user", "ls"]),
    ] {
        let output = store.muster(arguments, identity);
        assert!(!output.status.success(), "{arguments:?} by {identity:?}");
    }
    // Basic auth takes precedence over the certificate.
    assert_eq!(store.run_ok(&["-u", "root:secret", "kv", "set", "/a", "3"], Some(&alice)), "3");
}

#[test]
fn peer_from_another_ca_is_rejected_and_logged() {
    let store = TlsCluster::start(1, &[]);
    let others = Authority::new(store.folder.path(), "others");
    let pair = others.issue("intruder", &["127.0.0.1"]);
    let peer = store.run_ok(&["member", "ls", "-o", "json"], None);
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
    wait_for("the reason in the log of the member", TIMEOUT, || {
        store.nodes[0].log().contains("the peer's certificate is not signed by a trusted CA")
    });
    assert!(!intruder.log().contains("ready to serve"));
}
