//! A store of three members. Its files are in the working directory.

use std::fs::File;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{LazyLock, Mutex};
use std::time::Duration;

use url::Url;

use muster_client::Client;
use muster_config::{ClientFragment, ClientSettings, KeyPairFiles};

use crate::certs::Authority;
use crate::progress::begin_step;
use crate::workload::POLL_INTERVAL;

/// The members' addresses inside the network namespace. With loopback addresses, every rebootd would take the members
/// for its own and refuse to reboot. A client keeps its TLS sessions by address.
pub const ADDRESSES: [&str; 3] = ["10.0.0.1", "10.0.0.2", "10.0.0.3"];
pub const MEMBERS: [usize; 3] = [0, 1, 2];

const CA_FILE: &str = "ca.pem";
const CERT_FILE: &str = "cert.pem";
const KEY_FILE: &str = "key.pem";

/// Request timeout of the measuring clients, which must outlast an overloaded store.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);

/// Whether clients use TLS with certificates. Set once, at startup.
pub static USES_TLS: AtomicBool = AtomicBool::new(true);

pub fn client_url(member: usize) -> Url {
    let scheme = if USES_TLS.load(Ordering::Relaxed) { "https" } else { "http" };
    format!("{scheme}://{}:{}", ADDRESSES[member], 2370 + member).parse().expect("valid URL")
}

fn peer_url(member: usize) -> String {
    format!("http://127.0.0.1:{}", 2380 + member)
}

/// Returns the settings of every machine. All list the members in the same order, as after `muster join`.
pub fn client_settings() -> ClientSettings {
    let endpoints = Some(MEMBERS.map(|member| client_url(member).to_string()).into());
    let mut settings = ClientSettings::try_from(ClientFragment { endpoints, ..ClientFragment::default() })
        .expect("valid client settings");
    settings.tls.trusted_ca_file = Some(CA_FILE.into());
    settings.tls.identity = Some(KeyPairFiles { cert: CERT_FILE.into(), key: KEY_FILE.into() });
    settings
}

/// Returns a measuring client for one member.
pub fn member_client(member: usize) -> Client {
    let settings = ClientSettings {
        endpoints: vec![client_url(member)],
        request_timeout: REQUEST_TIMEOUT,
        ..client_settings()
    };
    Client::new(&settings).expect("create a client").with_attempt_timeout(REQUEST_TIMEOUT)
}

static BINARY: LazyLock<Mutex<String>> =
    LazyLock::new(|| Mutex::new(std::env::var("MUSTER_BIN").expect("contrib/scale sets MUSTER_BIN")));

pub fn binary() -> String {
    BINARY.lock().expect("binary lock poisoned").clone()
}

/// Makes later members and commands run `path`.
pub fn select_binary(path: &str) {
    *BINARY.lock().expect("binary lock poisoned") = path.into();
}

/// Returns a command that ignores this computer's configuration and logs to `muster.log`.
fn isolated_command(program: &str, config: &str) -> Command {
    let log = File::options().create(true).append(true).open("muster.log").expect("open the log");
    let mut command = Command::new(program);
    command.env_clear().env("MUSTER_CONFIG", config).stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
    command
}

/// Returns a `muster` command that is configured as a client of the store.
pub fn client_command(args: &[&str]) -> Command {
    let mut command = isolated_command(&binary(), "client.toml");
    command.args(args);
    command
}

/// Runs a `muster` command to its end.
pub fn run_client(args: &[&str]) {
    let status = client_command(args).status().expect("run muster");
    assert!(status.success(), "muster {} failed: {status}", args.join(" "));
}

/// Returns a command that prints the event stream of a dashboard page on the first member.
pub fn dashboard_stream_command() -> Command {
    dashboard_command("stream")
}

/// Returns a command that prints the answer to a route of the dashboard's API.
pub fn dashboard_command(route: &str) -> Command {
    let mut command = Command::new("curl");
    command.args(["--silent", "--show-error", "--fail", "--no-buffer", "--noproxy", "*"]);
    command.args(["--cacert", CA_FILE, "--cert", CERT_FILE, "--key", KEY_FILE]);
    command.arg(format!("{}ui/api/{route}", client_url(0)));
    command
}

/// A child process that is killed when dropped.
pub struct Process(pub Child);

impl Process {
    pub fn spawn(command: &mut Command) -> Self {
        Self(command.spawn().expect("start a process"))
    }

    pub fn pid(&self) -> u32 {
        self.0.id()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

pub struct Store {
    pub members: Vec<Process>,
    pub client: Client,
}

impl Store {
    pub async fn start() -> Self {
        begin_step("start the store");
        let pair = Authority::new(Path::new("."), "ca").issue("root", &ADDRESSES);
        std::fs::rename(pair.cert, CERT_FILE).expect("rename the certificate");
        std::fs::rename(pair.key, KEY_FILE).expect("rename the key");
        let endpoints = MEMBERS.map(|member| client_url(member).to_string());
        let config = format!(
            "[client]\nendpoints = {endpoints:?}\n\
             [client.tls]\ntrusted_ca_file = {CA_FILE:?}\ncert_file = {CERT_FILE:?}\nkey_file = {KEY_FILE:?}\n"
        );
        std::fs::write("client.toml", config).expect("write the client configuration");
        std::fs::write("store.toml", "").expect("write the store configuration");
        Self::start_empty().await
    }

    /// Starts members without data. Any earlier ones must have ended.
    pub async fn start_empty() -> Self {
        for name in MEMBERS.map(|member| format!("n{member}")).iter().filter(|name| Path::new(name).exists())
        {
            std::fs::remove_dir_all(name).expect("remove a data directory");
        }
        let mut store = Self { members: Vec::new(), client: member_client(0) };
        store.start_members().await;
        store
    }

    pub fn kill_members(&mut self) {
        self.members.clear();
    }

    /// Starts all members and waits until they are healthy.
    pub async fn start_members(&mut self) {
        self.members = MEMBERS.map(start_member).into();
        for url in MEMBERS.map(client_url) {
            while !self.client.get_raw(&url, "/health").await.is_ok_and(|(status, _)| status == 200) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
    }

    pub async fn metrics(&self, member: usize) -> Metrics {
        Metrics(self.client.get_raw(&client_url(member), "/metrics").await.expect("read the metrics").1)
    }

    /// Returns the number of key writes so far, including refreshes.
    pub async fn writes(&self) -> f64 {
        self.metrics(0).await.sum("etcd_debugging_store_writes_total")
    }
}

fn start_member(member: usize) -> Process {
    let (name, client, peer) =
        (format!("n{member}"), client_url(member).origin().ascii_serialization(), peer_url(member));
    let cluster = MEMBERS.map(|member| format!("n{member}={}", peer_url(member))).join(",");
    let security: &[&str] = match USES_TLS.load(Ordering::Relaxed) {
        true => &[
            "--cert-file",
            CERT_FILE,
            "--key-file",
            KEY_FILE,
            "--trusted-ca-file",
            CA_FILE,
            "--client-cert-auth",
        ],
        false => &[],
    };
    // A session has its own share of the processors (autogroups in sched(7)). Otherwise the simulated machines would
    // starve the member's low-priority threads, which perform the TLS handshakes.
    Process::spawn(
        isolated_command("setsid", "store.toml")
            .arg(binary())
            .args(["store", "--name", &name, "--data-dir", &name, "--initial-cluster", &cluster])
            .args(["--listen-client-urls", &client, "--advertise-client-urls", &client])
            .args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer])
            .args(security),
    )
}

/// A member's metrics in Prometheus text format.
pub struct Metrics(pub String);

impl Metrics {
    /// Sums a metric over all its labels.
    pub fn sum(&self, name: &str) -> f64 {
        let series = self.0.lines().filter(|line| line.split(['{', ' ']).next() == Some(name));
        let values = series.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok());
        values.reduce(|sum, value| sum + value).unwrap_or_else(|| panic!("metric {name} is missing"))
    }
}
