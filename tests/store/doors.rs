//! Holes that other stores had in their doors, tried on a running node: revocation on every listener, handshakes that never
//! end, bodies without a bound, watches that tell more than one may read.

use crate::common;

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Command, Output};
use std::time::Duration;

use common::certs::{Authority, Odd, Pair};
use common::daemon::Daemon;
use common::ports::free_ports;
use common::wait_for;
use muster::config::{ClientTls, KeyPairFiles};
use muster::trust::{MaybeTlsStream, TlsClient};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

const LIMIT: Duration = Duration::from_secs(30);

/// The number of the certificate that is revoked.
const REVOKED: u64 = 7;

/// What a connection between members begins with.
const PREFACE: &[u8] = b"MUSTER-PEER/2\n";

/// A node with two ports for clients and two for members, all of which ask for certificates and know who is revoked.
struct Guarded {
    folder: tempfile::TempDir,
    authority: Authority,
    node: Daemon,
    clients: Vec<u16>,
    peers: Vec<u16>,
}

impl Guarded {
    /// A node that lets nobody in without a certificate.
    fn start() -> Self {
        Self::start_with("true", "")
    }

    /// With this in `client_cert_auth` of `[store.tls]`, and these settings in `[store]`.
    fn start_with(client_cert_auth: &str, settings: &str) -> Self {
        let folder = tempfile::tempdir().expect("a folder");
        let settings = format!("[store]\n{settings}\n[store.tls]\nclient_cert_auth = {client_cert_auth}\n");
        std::fs::write(folder.path().join("muster.toml"), settings).expect("a configuration");
        let authority = Authority::new(folder.path(), "ca");
        let revoked = authority.revoke(&[REVOKED]);
        let ports = free_ports(4);
        let (clients, peers) = (ports[..2].to_vec(), ports[2..].to_vec());
        let urls = |ports: &[u16]| {
            let all: Vec<String> = ports.iter().map(|port| format!("https://127.0.0.1:{port}")).collect();
            all.join(",")
        };
        let pair = authority.issue("store", &["127.0.0.1"]);
        let path = |path: &Path| path.display().to_string();
        let mut command = Command::new(env!("CARGO_BIN_EXE_muster"));
        command.current_dir(folder.path()).env("MUSTER_CONFIG", folder.path()).args(["store", "--name", "n"]);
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
        let mut node = Daemon::start(&mut command, &folder.path().join("log"));
        node.wait_until_said("ready to serve client requests");
        Self { folder, authority, node, clients, peers }
    }

    fn curl(&self, port: u16, path: &str, shown: &Pair, more: &[&str]) -> Output {
        let mut command = Command::new("curl");
        command.args(["-sS", "--max-time", "20"]).args(more);
        command.arg("--cacert").arg(&self.authority.file).arg("--cert").arg(&shown.cert);
        command.arg("--key").arg(&shown.key).arg(format!("https://127.0.0.1:{port}{path}"));
        command.output().expect("curl runs")
    }

    /// A connection with this certificate, if any.
    async fn call(&self, port: u16, shown: Option<Pair>) -> MaybeTlsStream {
        let client = TlsClient::new(&ClientTls {
            trusted_ca_file: Some(self.authority.file.clone()),
            identity: shown.map(|Pair { cert, key }| KeyPairFiles { cert, key }),
            ..ClientTls::default()
        });
        let stream = tokio::net::TcpStream::connect(("127.0.0.1", port)).await.expect("a connection");
        client.expect("a client").connect(stream, "127.0.0.1").await.expect("a handshake")
    }
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// As in etcd before GHSA-3wh4-j44w-pg92, where a second listener passed over the list.
#[test]
fn who_is_revoked_is_refused_on_every_port() {
    let guarded = Guarded::start();
    let good = guarded.authority.issue("good", &["127.0.0.1"]);
    let revoked = Odd { serial: Some(REVOKED), ..Odd::default() };
    let revoked = guarded.authority.issue_odd("revoked", &["127.0.0.1"], revoked);
    for port in &guarded.clients {
        let output = guarded.curl(*port, "/version", &good, &[]);
        assert!(text(&output.stdout).contains("etcdserver"), "port {port}: {output:?}");
    }
    for port in guarded.clients.iter().chain(&guarded.peers) {
        let output = guarded.curl(*port, "/version", &revoked, &[]);
        assert!(output.stdout.is_empty(), "port {port}: {output:?}");
        assert!(text(&output.stderr).contains("revoked"), "port {port}: {output:?}");
    }
    wait_for("the reason in the log", LIMIT, || {
        guarded.node.said().contains("the peer's certificate was revoked")
    });
}

/// As in etcd#22141: connections that begin a handshake and never go on.
#[test]
fn handshakes_that_never_end_are_few_and_are_closed() {
    let guarded = Guarded::start();
    let good = guarded.authority.issue("good", &["127.0.0.1"]);
    let begin = |port: &u16| {
        let mut stream = TcpStream::connect(("127.0.0.1", *port)).expect("a connection");
        stream.write_all(&[0x16]).expect("the first byte");
        stream
    };
    for ports in [&guarded.clients, &guarded.peers] {
        let mut silent: Vec<TcpStream> = (0..400).map(|_| begin(&ports[0])).collect();
        // Whoever calls from elsewhere has room, and the others do not wait for long.
        let output = guarded.curl(guarded.clients[0], "/version", &good, &["--interface", "127.0.0.2"]);
        assert!(text(&output.stdout).contains("etcdserver"), "{output:?}");
        for stream in &mut silent {
            stream.set_read_timeout(Some(LIMIT)).expect("a limit");
            // It ends, with or without a last word.
            let mut said = Vec::new();
            let ended = stream.read_to_end(&mut said);
            let reset = |error: &std::io::Error| error.kind() == std::io::ErrorKind::ConnectionReset;
            assert!(ended.as_ref().map_or_else(reset, |_| true), "{ended:?}");
        }
    }
}

/// Whoever has no certificate, where everybody who belongs to the cluster has one, leaves room for those who do.
#[tokio::test]
async fn strangers_get_half_of_the_places_and_hear_it_over_tls() {
    let guarded = Guarded::start_with("\"optional\"", "max_connections = 40");
    let good = guarded.authority.issue("root", &[]);
    let own = std::fs::read_to_string(&guarded.authority.file).expect("the authority");
    let known = serde_json::json!({ "certificates": own, "since": "2026-01-01T00:00:00Z" }).to_string();
    let port = guarded.clients[0];
    let written = ["-XPUT", "--data-urlencode", &format!("value={known}")];
    let written = guarded.curl(port, "/v2/keys/muster/certificates/authority", &good, &written);
    assert!(text(&written.stdout).contains("createdIndex"), "{written:?}");

    let stranger = || {
        let mut command = Command::new("curl");
        command.args(["-sS", "--max-time", "20", "--cacert"]).arg(&guarded.authority.file);
        text(&command.arg(format!("https://127.0.0.1:{port}/version")).output().expect("curl runs").stdout)
    };
    // The first ones may come before the node has looked at what was written.
    let mut tries = 0..20;
    let held = loop {
        assert!(tries.next().is_some(), "strangers take as many places as they like");
        let mut held = Vec::new();
        for _ in 0..25 {
            held.push(guarded.call(port, None).await);
        }
        if stranger().contains("too many client connections") {
            break held;
        }
    };
    let output = guarded.curl(port, "/version", &good, &[]);
    assert!(text(&output.stdout).contains("etcdserver"), "{output:?}");
    drop(held);
    wait_for("room for strangers", LIMIT, || stranger().contains("etcdserver"));
}

/// As in etcd#22147: what a member claims to send is not believed beyond a bound, and nothing is set aside for it.
#[tokio::test]
async fn a_member_that_claims_to_send_gigabytes_is_cut_off() {
    let guarded = Guarded::start();
    for claimed in [u32::MAX, 1 << 30, 64 << 20] {
        let member = guarded.authority.issue("member", &["127.0.0.1"]);
        let mut stream = guarded.call(guarded.peers[1], Some(member)).await;
        stream.write_all(PREFACE).await.expect("the first line");
        stream.write_all(&claimed.to_be_bytes()).await.expect("a length");
        stream.flush().await.expect("a length");
        let mut said = Vec::new();
        // With or without a last word of TLS.
        let ended = tokio::time::timeout(LIMIT, stream.read_to_end(&mut said)).await;
        assert!(ended.is_ok(), "{claimed} bytes are waited for");
    }
}

/// As in etcd before GHSA-xg4h-6gfc-h4m8, where the right to read one key was enough to hear of those behind it.
#[test]
fn a_watch_tells_of_nothing_but_what_one_may_read() {
    let guarded = Guarded::start();
    let [root, alice] = ["root", "alice"].map(|name| guarded.authority.issue(name, &[]));
    let port = guarded.clients[0];
    let muster = |arguments: &[&str]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_muster"));
        command.args(arguments).env("MUSTER_CONFIG", guarded.folder.path());
        command.arg("--endpoints").arg(format!("https://127.0.0.1:{port}"));
        command.arg("--cacert").arg(&guarded.authority.file);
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
        let output = guarded.curl(port, &format!("/v2/keys{hidden}"), &alice, &[]);
        assert!(text(&output.stdout).contains("\"errorCode\":110"), "{hidden}: {output:?}");
    }
    let watch = std::thread::scope(|scope| {
        let watch = scope.spawn(|| guarded.curl(port, "/v2/keys/open?wait=true", &alice, &[]));
        let is_watched = || {
            let metrics = guarded.curl(port, "/metrics", &root, &[]);
            let metrics = text(&metrics.stdout);
            metrics
                .lines()
                .any(|line| line.starts_with("etcd_debugging_store_watchers ") && line.ends_with(" 1"))
        };
        wait_for("the watch", LIMIT, is_watched);
        for key in ["/opened", "/open.secret", "/p"] {
            muster(&["kv", "set", key, "hidden"]);
        }
        muster(&["kv", "set", "/open", "told"]);
        watch.join().expect("the watch ended")
    });
    let watch = text(&watch.stdout);
    assert!(watch.contains("told") && !watch.contains("hidden"), "{watch}");
}
