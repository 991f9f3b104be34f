//! Regression tests for vulnerabilities known from other stores: revocation on every listener, stalled handshakes,
//! unbounded messages and watches that leak keys.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Command, Output};

use tokio::io::{AsyncReadExt, AsyncWriteExt};

use muster_config::{ClientTls, KeyPairFiles};
use muster_trust::{MaybeTlsStream, TlsClient};

use crate::common;
use common::certs::{Authority, CertFiles, CertOverrides};
use common::daemon::Daemon;
use common::ports::free_ports;
use common::{TIMEOUT, wait_for};

const REVOKED_SERIAL: u64 = 7;

/// The first bytes of a peer connection.
const PREFACE: &[u8] = b"MUSTER-PEER/2\n";

/// A node with two client and two peer listeners, all with client certificate authentication and a revocation list.
struct MutualTlsNode {
    folder: tempfile::TempDir,
    authority: Authority,
    node: Daemon,
    clients: Vec<u16>,
    peers: Vec<u16>,
}

impl MutualTlsNode {
    /// Starts a node that requires client certificates.
    fn start() -> Self {
        Self::start_with("true", "")
    }

    /// Starts a node with the given `store.tls.client_cert_auth` value and extra `[store]` settings.
    fn start_with(client_cert_auth: &str, settings: &str) -> Self {
        let directory = tempfile::tempdir().expect("create a temporary directory");
        let settings = format!("[store]\n{settings}\n[store.tls]\nclient_cert_auth = {client_cert_auth}\n");
        std::fs::write(directory.path().join("muster.toml"), settings).expect("a configuration");
        let authority = Authority::new(directory.path(), "ca");
        let revoked = authority.revoke(&[REVOKED_SERIAL]);
        let ports = free_ports(4);
        let (clients, peers) = (ports[..2].to_vec(), ports[2..].to_vec());
        let urls = |ports: &[u16]| {
            let all: Vec<String> = ports.iter().map(|port| format!("https://127.0.0.1:{port}")).collect();
            all.join(",")
        };
        let pair = authority.issue("store", &["127.0.0.1"]);
        let path = |path: &Path| path.display().to_string();
        let mut command = Command::new(env!("CARGO_BIN_EXE_muster"));
        command
            .current_dir(directory.path())
            .env("MUSTER_CONFIG", directory.path())
            .args(["store", "--name", "n"]);
        command.arg(format!("--listen-client-urls={}", urls(&clients)));
        command.arg(format!("--advertise-client-urls={}", urls(&clients)));
        command.arg(format!("--listen-peer-urls={}", urls(&peers)));
        command.arg(format!("--initial-advertise-peer-urls={}", urls(&peers[..1])));
        command.arg(format!("--initial-cluster=n={}", urls(&peers[..1])));
        for side in ["", "peer-"] {
            command.args([
                format!("--{side}cert-file={}", path(&pair.cert)),
                format!("--{side}key-file={}", path(&pair.key)),
                format!("--{side}trusted-ca-file={}", path(&authority.file)),
            ]);
        }
        command.arg("--peer-client-cert-auth");
        command.arg(format!("--client-crl-file={}", path(&revoked)));
        command.arg(format!("--peer-crl-file={}", path(&revoked)));
        let mut node = Daemon::start(&mut command, &directory.path().join("log"));
        node.wait_for_log("ready to serve client requests");
        Self { folder: directory, authority, node, clients, peers }
    }

    fn curl(&self, port: u16, path: &str, identity: &CertFiles, extra_args: &[&str]) -> Output {
        let mut command = Command::new("curl");
        command.args(["-sS", "--max-time", "20"]).args(extra_args);
        command.arg("--cacert").arg(&self.authority.file).arg("--cert").arg(&identity.cert);
        command.arg("--key").arg(&identity.key).arg(format!("https://127.0.0.1:{port}{path}"));
        command.output().expect("curl runs")
    }

    /// Opens a TLS connection, optionally with a client certificate.
    async fn connect(&self, port: u16, identity: Option<CertFiles>) -> MaybeTlsStream {
        let client = TlsClient::new(&ClientTls {
            trusted_ca_file: Some(self.authority.file.clone()),
            identity: identity.map(|CertFiles { cert, key }| KeyPairFiles { cert, key }),
            ..ClientTls::default()
        });
        let stream =
            tokio::net::TcpStream::connect(("127.0.0.1", port)).await.expect("set up the connection");
        client.expect("a client").connect(stream, "127.0.0.1").await.expect("a handshake")
    }
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// In etcd's GHSA-3wh4-j44w-pg92, a second listener ignored the revocation list.
#[test]
fn revoked_certificate_is_rejected_on_every_listener() {
    let server = MutualTlsNode::start();
    let good = server.authority.issue("good", &["127.0.0.1"]);
    let revoked = CertOverrides { serial: Some(REVOKED_SERIAL), ..CertOverrides::default() };
    let revoked = server.authority.issue_with("revoked", &["127.0.0.1"], revoked);
    for port in &server.clients {
        let output = server.curl(*port, "/version", &good, &[]);
        assert!(text(&output.stdout).contains("etcdserver"), "port {port}: {output:?}");
    }
    for port in server.clients.iter().chain(&server.peers) {
        let output = server.curl(*port, "/version", &revoked, &[]);
        assert!(output.stdout.is_empty(), "port {port}: {output:?}");
        assert!(text(&output.stderr).contains("revoked"), "port {port}: {output:?}");
    }
    wait_for("the reason in the log", TIMEOUT, || {
        server.node.log().contains("the peer's certificate was revoked")
    });
}

/// See etcd#22141: connections that start a handshake and never finish it.
#[test]
fn stalled_handshakes_are_closed_and_block_no_other_client() {
    let server = MutualTlsNode::start();
    let good = server.authority.issue("good", &["127.0.0.1"]);
    let begin = |port: &u16| {
        let mut stream = TcpStream::connect(("127.0.0.1", *port)).expect("set up the connection");
        stream.write_all(&[0x16]).expect("the first byte");
        stream
    };
    for ports in [&server.clients, &server.peers] {
        let mut silent: Vec<TcpStream> = (0..400).map(|_| begin(&ports[0])).collect();
        // Another source address can still connect, and the stalled connections are closed soon.
        let output = server.curl(server.clients[0], "/version", &good, &["--interface", "127.0.0.2"]);
        assert!(text(&output.stdout).contains("etcdserver"), "{output:?}");
        for stream in &mut silent {
            stream.set_read_timeout(Some(TIMEOUT)).expect("a limit");
            // The connection may be closed cleanly or reset.
            let mut received = Vec::new();
            let ended = stream.read_to_end(&mut received);
            let reset = |error: &std::io::Error| error.kind() == std::io::ErrorKind::ConnectionReset;
            assert!(ended.as_ref().map_or_else(reset, |_| true), "{ended:?}");
        }
    }
}

/// If the cluster issues certificates, anonymous clients must leave connections free for certificate holders.
#[tokio::test]
async fn anonymous_clients_are_limited_to_half_the_connections() {
    let server = MutualTlsNode::start_with("\"optional\"", "max_connections = 40");
    let good = server.authority.issue("root", &[]);
    let own = std::fs::read_to_string(&server.authority.file).expect("the authority");
    let known = serde_json::json!({ "certificates": own, "since": "2026-01-01T00:00:00Z" }).to_string();
    let port = server.clients[0];
    let written = ["-XPUT", "--data-urlencode", &format!("value={known}")];
    let written = server.curl(port, "/v2/keys/muster/certificates/authority", &good, &written);
    assert!(text(&written.stdout).contains("createdIndex"), "{written:?}");

    let anonymous_request = || {
        let mut command = Command::new("curl");
        command.args(["-sS", "--max-time", "20", "--cacert"]).arg(&server.authority.file);
        text(&command.arg(format!("https://127.0.0.1:{port}/version")).output().expect("curl runs").stdout)
    };
    // Retry, because the first connections may arrive before the node has loaded the CA record.
    let mut tries = 0..20;
    let held = loop {
        assert!(tries.next().is_some(), "anonymous connections are not limited");
        let mut held = Vec::new();
        for _ in 0..25 {
            held.push(server.connect(port, None).await);
        }
        if anonymous_request().contains("too many client connections") {
            break held;
        }
    };
    let output = server.curl(port, "/version", &good, &[]);
    assert!(text(&output.stdout).contains("etcdserver"), "{output:?}");
    drop(held);
    wait_for("anonymous clients to be accepted again", TIMEOUT, || {
        anonymous_request().contains("etcdserver")
    });
}

/// See etcd#22147: a peer's oversized frame length must be rejected before memory is allocated for it.
#[tokio::test]
async fn oversized_peer_frame_closes_the_connection() {
    let server = MutualTlsNode::start();
    for claimed in [u32::MAX, 1 << 30, 64 << 20] {
        let member = server.authority.issue("member", &["127.0.0.1"]);
        let mut stream = server.connect(server.peers[1], Some(member)).await;
        stream.write_all(PREFACE).await.expect("the first line");
        stream.write_all(&claimed.to_be_bytes()).await.expect("a length");
        stream.flush().await.expect("a length");
        let mut received = Vec::new();
        // The connection may close with or without a TLS alert.
        let ended = tokio::time::timeout(TIMEOUT, stream.read_to_end(&mut received)).await;
        assert!(ended.is_ok(), "{claimed} bytes are waited for");
    }
}

/// In etcd's GHSA-xg4h-6gfc-h4m8, permission to read one key allowed watching the keys after it.
#[test]
fn watch_reveals_only_readable_keys() {
    let server = MutualTlsNode::start();
    let [root, alice] = ["root", "alice"].map(|name| server.authority.issue(name, &[]));
    let port = server.clients[0];
    let muster = |arguments: &[&str]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_muster"));
        command.args(arguments).env("MUSTER_CONFIG", server.folder.path());
        command.arg("--endpoints").arg(format!("https://127.0.0.1:{port}"));
        command.arg("--cacert").arg(&server.authority.file);
        command.arg("--cert").arg(&root.cert).arg("--key").arg(&root.key);
        let output = command.output().expect("muster runs");
        assert!(output.status.success(), "{arguments:?}: {output:?}");
    };
    muster(&["kv", "user", "add", "root:secret"]);
    muster(&["kv", "user", "add", "alice:secret"]);
    muster(&["kv", "role", "add", "one"]);
    muster(&["kv", "role", "grant", "one", "--path", "/open", "--read"]);
    muster(&["kv", "user", "grant", "alice", "--roles", "one"]);
    muster(&["kv", "auth", "enable"]);
    muster(&["kv", "role", "revoke", "guest", "--path", "/*", "--readwrite"]);
    for hidden in ["/open?wait=true&recursive=true", "/?wait=true&recursive=true", "/opened?wait=true"] {
        let output = server.curl(port, &format!("/v2/keys{hidden}"), &alice, &[]);
        assert!(text(&output.stdout).contains("\"errorCode\":110"), "{hidden}: {output:?}");
    }
    let watch = std::thread::scope(|scope| {
        let watch = scope.spawn(|| server.curl(port, "/v2/keys/open?wait=true", &alice, &[]));
        let is_watched = || {
            let metrics = server.curl(port, "/metrics", &root, &[]);
            let metrics = text(&metrics.stdout);
            metrics
                .lines()
                .any(|line| line.starts_with("etcd_debugging_store_watchers ") && line.ends_with(" 1"))
        };
        wait_for("the watch", TIMEOUT, is_watched);
        for key in ["/opened", "/open.secret", "/p"] {
            muster(&["kv", "set", key, "hidden"]);
        }
        muster(&["kv", "set", "/open", "told"]);
        watch.join().expect("the watch ended")
    });
    let watch = text(&watch.stdout);
    assert!(watch.contains("told") && !watch.contains("hidden"), "{watch}");
}
