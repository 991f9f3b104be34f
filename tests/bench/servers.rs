//! Runs a local three-node cluster of Muster or etcd, with the same settings for both.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tempfile::TempDir;
use tokio_rustls::rustls::client::Resumption;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::{CipherSuite, ClientConfig, NamedGroup, RootCertStore};

use crate::client::Connection;
use crate::common::certs::{Authority, CertFiles};
use crate::common::http::default_provider;
use crate::common::ports::free_ports;
use crate::load::Endpoint;

const START_TIMEOUT: Duration = Duration::from_secs(600);

const STOP_TIMEOUT: Duration = Duration::from_secs(30);

/// Whether the first `etcd` in `PATH` can serve the v2 API, which 3.6 has dropped.
pub static ETCD_HAS_V2: LazyLock<bool> = LazyLock::new(|| etcd_output("--help").contains("--enable-v2 "));

pub fn etcd_output(flag: &str) -> String {
    let output = Command::new("etcd").arg(flag).output().expect("etcd is installed");
    String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServerKind {
    Muster,
    Etcd,
    /// Serves only plaintext PUTs; see [`crate::ceiling`].
    Ceiling,
}

/// A three-node cluster. Dropping it stops the nodes and deletes their data.
pub struct Cluster {
    pub kind: ServerKind,
    nodes: Vec<Node>,
    directory: TempDir,
    /// Client TLS configuration, if the cluster uses TLS.
    tls: Option<Arc<ClientConfig>>,
}

struct Node {
    client_port: u16,
    /// Client port for TLS. Unused in a plaintext cluster.
    tls_port: u16,
    arguments: Vec<String>,
    log: PathBuf,
    child: Option<Child>,
}

impl Cluster {
    /// Starts three nodes without TLS and waits until they serve.
    pub fn start(kind: ServerKind) -> Self {
        Self::start_with(kind, false)
    }

    /// Starts three nodes and waits until they are healthy. With TLS, peers and clients need certificates, and a second,
    /// plaintext port serves status requests.
    pub fn start_with(kind: ServerKind, with_tls: bool) -> Self {
        let directory = TempDir::with_prefix("muster-bench-").expect("create the data directory");
        let ports = free_ports(9);
        let (tls, tls_flags) = if with_tls { certificates(directory.path()) } else { Default::default() };
        let scheme = if with_tls { "https" } else { "http" };
        let peer = |i: usize| format!("{scheme}://127.0.0.1:{}", ports[3 + i]);
        let members: Vec<String> = (0..3).map(|i| format!("n{i}={}", peer(i))).collect();
        let node = |i: usize| {
            let client = format!("http://127.0.0.1:{}", ports[i]);
            let listen = match with_tls {
                true => format!("{client},https://127.0.0.1:{}", ports[6 + i]),
                false => client.clone(),
            };
            let data = directory.path().join(format!("n{i}"));
            let pairs = [
                ("--name", format!("n{i}")),
                ("--data-dir", data.display().to_string()),
                ("--listen-client-urls", listen),
                ("--advertise-client-urls", client),
                ("--listen-peer-urls", peer(i)),
                ("--initial-advertise-peer-urls", peer(i)),
                ("--initial-cluster", members.join(",")),
                ("--heartbeat-interval", "100".into()),
                ("--election-timeout", "1000".into()),
            ];
            let pairs = pairs.into_iter().flat_map(|(flag, value)| [flag.to_string(), value]);
            let arguments = pairs.chain(tls_flags.clone()).collect();
            let log = directory.path().join(format!("n{i}.log"));
            Node { client_port: ports[i], tls_port: ports[6 + i], arguments, log, child: None }
        };
        let nodes = (0..3).map(node).collect();
        let mut cluster = Self { kind, nodes, directory, tls };
        for index in 0..3 {
            cluster.launch(index);
        }
        cluster.wait_until_healthy();
        cluster
    }

    /// Starts a node without waiting.
    pub fn launch(&mut self, index: usize) {
        let (kind, node) = (self.kind, &mut self.nodes[index]);
        let mut command = match kind {
            ServerKind::Muster => Command::new(muster_binary()),
            ServerKind::Etcd => Command::new("etcd"),
            ServerKind::Ceiling => Command::new(std::env::current_exe().expect("find this program")),
        };
        match kind {
            ServerKind::Muster => command.arg("store"),
            ServerKind::Etcd => command.args(ETCD_HAS_V2.then_some("--enable-v2")),
            ServerKind::Ceiling => command.arg("ceiling"),
        };
        let log = File::options().create(true).append(true).open(&node.log).expect("a log file");
        let out = log.try_clone().expect("a log file");
        let child = command.args(&node.arguments).stdin(Stdio::null()).stdout(out).stderr(log).spawn();
        node.child = Some(child.expect("the server starts"));
    }

    /// Restarts the nodes one at a time with an additional flag.
    pub fn restart_with(&mut self, flag: &str) {
        for index in 0..3 {
            self.stop_node(index, Signal::SIGTERM);
            self.nodes[index].arguments.push(flag.into());
            self.launch(index);
            self.wait_until_healthy();
        }
    }

    fn wait_until_healthy(&mut self) {
        let deadline = Instant::now() + START_TIMEOUT;
        while !(0..3).all(|index| self.is_healthy(index)) {
            for node in &mut self.nodes {
                if let Some(status) =
                    node.child.as_mut().and_then(|child| child.try_wait().expect("a process"))
                {
                    let log = std::fs::read_to_string(&node.log).unwrap_or_default();
                    panic!("{:?} has ended with {status}:\n{log}", self.kind);
                }
            }
            assert!(
                Instant::now() < deadline,
                "{:?} does not serve: see {}",
                self.kind,
                self.directory.path().display()
            );
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    pub fn is_healthy(&self, index: usize) -> bool {
        self.get_body(index, "/health").is_some_and(|body| body.contains("\"true\""))
    }

    /// Returns the response body of a GET request to a node.
    pub fn get_body(&self, index: usize, path: &str) -> Option<String> {
        let mut connection = Connection::open(self.port(index)).ok()?;
        let response =
            connection.request(format!("GET {path} HTTP/1.1\r\nHost: h\r\n\r\n").as_bytes()).ok()?;
        Some(String::from_utf8_lossy(response.body).into_owned())
    }

    /// Returns a node's plaintext client port.
    pub fn port(&self, index: usize) -> u16 {
        self.nodes[index].client_port
    }

    /// Returns a node's client endpoint, with TLS if enabled. TLS sessions are never resumed.
    pub fn endpoint(&self, index: usize) -> Endpoint {
        match &self.tls {
            Some(tls) => Endpoint { port: self.nodes[index].tls_port, tls: Some(tls.clone()) },
            None => self.port(index).into(),
        }
    }

    /// Waits for a leader and returns its index.
    pub fn leader(&self) -> usize {
        let deadline = Instant::now() + START_TIMEOUT;
        loop {
            let running = (0..3).filter(|index| self.nodes[*index].child.is_some());
            for index in running {
                if self
                    .get_body(index, "/metrics")
                    .is_some_and(|page| page.contains("\netcd_server_is_leader 1"))
                {
                    return index;
                }
            }
            assert!(Instant::now() < deadline, "{:?} has no leader", self.kind);
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// Signals a node and waits for it to exit.
    pub fn stop_node(&mut self, index: usize, signal: Signal) {
        let mut child = self.nodes[index].child.take().expect("the node runs");
        let id = i32::try_from(child.id()).expect("a process id");
        kill(Pid::from_raw(id), signal).expect("signal the node");
        child.wait().expect("the node ended");
    }

    pub fn resident_bytes(&self, index: usize) -> u64 {
        let child = self.nodes[index].child.as_ref().expect("the node runs");
        let status = std::fs::read_to_string(format!("/proc/{}/status", child.id())).expect("a process");
        let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).expect("a VmRSS line");
        line.trim().trim_end_matches(" kB").parse::<u64>().expect("a number") * 1024
    }

    pub fn data_dir(&self, index: usize) -> PathBuf {
        self.directory.path().join(format!("n{index}"))
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        let mut children: Vec<Child> = self.nodes.iter_mut().filter_map(|node| node.child.take()).collect();
        // Send SIGTERM first: an instrumented binary writes its profile on a clean exit.
        for child in &children {
            // The node may have exited already.
            let _ = i32::try_from(child.id()).map(|id| kill(Pid::from_raw(id), Signal::SIGTERM));
        }
        let deadline = Instant::now() + STOP_TIMEOUT;
        for child in &mut children {
            while matches!(child.try_wait(), Ok(None)) && Instant::now() < deadline {
                std::thread::sleep(Duration::from_millis(5));
            }
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

/// Issues one certificate for all nodes and clients. Returns the client configuration and the server flags.
fn certificates(directory: &Path) -> (Option<Arc<ClientConfig>>, Vec<String>) {
    let authority = Authority::new(directory, "authority");
    let pair = authority.issue("bench", &["127.0.0.1"]);
    let file = |path: &Path| path.display().to_string();
    let flags = ["", "peer-"].into_iter().flat_map(|side| {
        [
            format!("--{side}cert-file={}", file(&pair.cert)),
            format!("--{side}key-file={}", file(&pair.key)),
            format!("--{side}trusted-ca-file={}", file(&authority.file)),
            format!("--{side}client-cert-auth"),
        ]
    });
    (Some(client_config(&authority, &pair)), flags.collect())
}

/// Configures TLS like Muster's own client: AES-128 first, and a full handshake on every connection.
fn client_config(authority: &Authority, pair: &CertFiles) -> Arc<ClientConfig> {
    let read = |path: &Path| CertificateDer::from_pem_file(path).expect("a certificate");
    let mut roots = RootCertStore::empty();
    roots.add(read(&authority.file)).expect("a CA certificate");
    let mut provider = default_provider();
    // The same key exchange with both servers and either crypto library.
    provider.kx_groups.retain(|group| group.name() == NamedGroup::X25519);
    let preferred =
        [CipherSuite::TLS13_AES_128_GCM_SHA256, CipherSuite::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256];
    provider.cipher_suites.sort_by_key(|suite| !preferred.contains(&suite.suite()));
    let mut config = ClientConfig::builder_with_provider(provider.into())
        .with_safe_default_protocol_versions()
        .expect("TLS versions")
        .with_root_certificates(roots)
        .with_client_auth_cert(
            vec![read(&pair.cert)],
            PrivateKeyDer::from_pem_file(&pair.key).expect("a key"),
        )
        .expect("a client certificate");
    config.resumption = Resumption::disabled();
    Arc::new(config)
}

/// Returns the release binary that `contrib/bench` sets in `MUSTER_BIN`, or else this build's binary.
fn muster_binary() -> std::ffi::OsString {
    std::env::var_os("MUSTER_BIN").unwrap_or_else(|| env!("CARGO_BIN_EXE_muster").into())
}
