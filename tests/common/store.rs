//! Runs store nodes as child processes, on ports chosen by the kernel.

use std::ffi::OsString;
use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use tempfile::TempDir;

use super::http::{self, RawResponse};
use super::network::Network;
use super::ports::free_ports;
use super::wait_for;

const START_TIMEOUT: Duration = Duration::from_secs(60);
const PURGE_TIMEOUT: Duration = Duration::from_secs(90);

/// A cluster of store nodes, killed on drop.
pub struct Cluster {
    pub nodes: Vec<Node>,
    directory: TempDir,
}

/// One node, running or not.
pub struct Node {
    name: String,
    /// The program and its first argument.
    pub program: [OsString; 2],
    /// Network namespace, if it has one of its own.
    namespace: Option<String>,
    address: String,
    client_port: u16,
    peer_port: u16,
    arguments: Vec<String>,
    data_dir: PathBuf,
    log: PathBuf,
    child: Option<Child>,
    /// Environment variables for the node's next start.
    pub environment: Vec<(String, String)>,
}

impl Cluster {
    /// Starts `count` nodes with further arguments and waits until each of them serves.
    pub fn start(count: usize, extra_args: &[&str]) -> Self {
        Self::start_prepared(count, extra_args, |_| {})
    }

    /// As [`Cluster::start`]; before they start, `prepare` is called with each node's arguments.
    pub fn start_prepared(count: usize, extra_args: &[&str], prepare: impl Fn(&[String])) -> Self {
        let mut cluster = Self::prepare(count, extra_args);
        cluster.nodes.iter().for_each(|node| prepare(&node.arguments));
        cluster.start_all();
        cluster
    }

    /// As [`Cluster::start`], with one node in each namespace of `network`.
    pub fn start_on(network: &Network, extra_args: &[&str]) -> Self {
        let mut cluster = Self::prepare(network.count, extra_args);
        cluster.move_to_network(network);
        cluster.start_all();
        cluster
    }

    /// Starts all nodes and waits until each of them serves.
    pub fn start_all(&mut self) {
        self.nodes.iter_mut().for_each(Node::launch);
        self.nodes.iter_mut().for_each(Node::wait_until_healthy);
    }

    /// Moves each node from loopback into its namespace of `network`. Call it before the node's first start.
    pub fn move_to_network(&mut self, network: &Network) {
        for index in 0..self.nodes.len() {
            let node = &mut self.nodes[index];
            let old_urls = [node.url(), node.peer_url()];
            (node.address, node.namespace) = (network.address(index), Some(network.namespace(index)));
            for (old, new) in old_urls.into_iter().zip([node.url(), node.peer_url()]) {
                let arguments = self.nodes.iter_mut().flat_map(|node| &mut node.arguments);
                arguments.for_each(|argument| *argument = argument.replace(&old, &new));
            }
        }
    }

    /// Configures a cluster of `count` nodes with extra arguments, without starting it.
    pub fn prepare(count: usize, extra_args: &[&str]) -> Self {
        let directory = TempDir::new().expect("create the data directory");
        let ports = free_ports(count * 2);
        let peer = |i: usize| format!("http://127.0.0.1:{}", ports[count + i]);
        let list: Vec<String> = (0..count).map(|i| format!("n{i}={}", peer(i))).collect();
        let list = list.join(",");
        let first = ["--initial-cluster", list.as_str()];
        let extra_args = [first.as_slice(), extra_args].concat();
        let node = |i: usize| Node::new(i, directory.path(), [ports[i], ports[count + i]], &extra_args);
        let nodes = (0..count).map(node).collect();
        Self { nodes, directory }
    }

    /// Adds a node without starting it and returns its index.
    pub fn add_node(&mut self, extra_args: &[&str]) -> usize {
        let index = self.nodes.len();
        let ports = free_ports(2);
        self.nodes.push(Node::new(index, self.directory.path(), [ports[0], ports[1]], extra_args));
        index
    }

    /// Waits until a running node reports a leader and returns the leader's index.
    pub fn leader(&self) -> usize {
        let mut found = None;
        wait_for("a leader", START_TIMEOUT, || {
            let running = self.nodes.iter().filter(|node| node.child.is_some());
            found = running.filter_map(Node::leader_name).next();
            found.is_some()
        });
        let name = found.expect("the condition held");
        self.nodes.iter().position(|node| node.name == name).expect("the leader is a known node")
    }

    /// Where the nodes keep their data and logs.
    pub fn directory(&self) -> &std::path::Path {
        self.directory.path()
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for node in &self.nodes {
                let log = std::fs::read_to_string(&node.log).unwrap_or_default();
                let tail: Vec<&str> = log.lines().rev().take(20).collect();
                eprintln!("---- {}:", node.name);
                tail.iter().rev().for_each(|line| eprintln!("{line}"));
            }
        }
        for node in &mut self.nodes {
            node.stop_with(nix::sys::signal::Signal::SIGKILL);
        }
    }
}

impl Node {
    fn new(index: usize, directory: &std::path::Path, ports: [u16; 2], extra_args: &[&str]) -> Self {
        let name = format!("n{index}");
        let [client, peer] = ports.map(|port| format!("http://127.0.0.1:{port}"));
        let data = directory.join(&name);
        let mut arguments: Vec<String> = [
            ("--name", name.as_str()),
            ("--data-dir", &data.display().to_string()),
            ("--listen-client-urls", &client),
            ("--advertise-client-urls", &client),
            ("--listen-peer-urls", &peer),
            ("--initial-advertise-peer-urls", &peer),
        ]
        .iter()
        .flat_map(|(flag, value)| [flag.to_string(), value.to_string()])
        .collect();
        arguments.extend(extra_args.iter().map(|word| word.to_string()));
        let log = directory.join(format!("{name}.log"));
        let [client_port, peer_port] = ports;
        // `MUSTER_BIN` overrides the binary under test.
        let binary = std::env::var_os("MUSTER_BIN").unwrap_or_else(|| env!("CARGO_BIN_EXE_muster").into());
        Self {
            name,
            program: [binary, "store".into()],
            namespace: None,
            address: "127.0.0.1".into(),
            client_port,
            peer_port,
            arguments,
            data_dir: data,
            log,
            child: None,
            environment: Vec::new(),
        }
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    pub fn peer_url(&self) -> String {
        format!("http://{}:{}", self.address, self.peer_port)
    }

    /// Assigns a new peer port, which takes effect at the next start.
    pub fn move_peer_port(&mut self) {
        let (old, new) = (self.peer_url(), free_ports(1)[0]);
        self.peer_port = new;
        let new = self.peer_url();
        self.arguments.iter_mut().filter(|word| **word == old).for_each(|word| word.clone_from(&new));
    }

    /// Adds arguments for its next starts.
    pub fn add_arguments(&mut self, extra_args: &[&str]) {
        self.arguments.extend(extra_args.iter().map(|word| word.to_string()));
    }

    pub fn remove_arguments(&mut self, args: &[&str]) {
        self.arguments.retain(|word| !args.contains(&word.as_str()));
    }

    /// Returns the value of `--initial-cluster`.
    pub fn initial_cluster(&self) -> String {
        let flag = self.arguments.iter().position(|word| word == "--initial-cluster");
        let value = flag.and_then(|at| self.arguments.get(at + 1));
        value.cloned().unwrap_or_default()
    }

    pub fn data_dir(&self) -> &std::path::Path {
        &self.data_dir
    }

    /// Deletes the data directory, as if the disk were lost.
    pub fn wipe(&mut self) {
        assert!(self.child.is_none(), "a running node needs its data");
        std::fs::remove_dir_all(&self.data_dir).expect("remove the data directory");
    }

    pub fn wait_for_exit(&mut self, limit: Duration) -> ExitStatus {
        let child = self.child.as_mut().expect("the node runs");
        let mut status = None;
        wait_for(&format!("the end of {}", self.name), limit, || {
            status = child.try_wait().expect("the node's state");
            status.is_some()
        });
        self.child = None;
        status.expect("the condition held")
    }

    /// Returns the node's log, including earlier runs.
    pub fn log(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap_or_default()
    }

    /// Writes to a filler key until this node has purged its log. A member that is away meanwhile needs a snapshot.
    pub fn write_until_log_is_purged(&self) {
        let purges = || self.log().matches("purged the Raft log").count();
        let before = purges();
        wait_for("the log to be purged", PURGE_TIMEOUT, || {
            for _ in 0..10 {
                assert!(self.request("PUT", "/v2/keys/filler", Some("value=x")).status < 300);
            }
            purges() > before
        });
    }

    pub fn url(&self) -> String {
        format!("http://{}:{}", self.address, self.client_port)
    }

    /// Starts the node with its existing data and waits until it is healthy.
    pub fn start(&mut self) {
        self.launch();
        self.wait_until_healthy();
    }

    /// Starts the node with its existing data. Returns an error if it exits before it is healthy.
    pub fn try_start(&mut self) -> Result<(), String> {
        self.launch();
        let deadline = Instant::now() + START_TIMEOUT;
        while !self.is_healthy() {
            let ended = self.child.as_mut().and_then(|child| child.try_wait().expect("the node's state"));
            if let Some(status) = ended {
                self.child = None;
                return Err(format!("{} ended at its start: {status}", self.name));
            }
            assert!(Instant::now() < deadline, "{} does not serve after {START_TIMEOUT:?}", self.name);
            std::thread::sleep(Duration::from_millis(20));
        }
        Ok(())
    }

    /// Starts the node without waiting for it.
    pub fn launch(&mut self) {
        let log = std::fs::OpenOptions::new().create(true).append(true).open(&self.log).expect("a log file");
        let mut command =
            Command::new(if self.namespace.is_some() { "nsenter".as_ref() } else { &*self.program[0] });
        if let Some(namespace) = &self.namespace {
            command.arg(format!("--net=/run/netns/{namespace}")).arg(&self.program[0]);
        }
        let child = command
            .arg(&self.program[1])
            .args(&self.arguments)
            .envs(self.environment.iter().cloned())
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log)
            .spawn()
            .expect("the node starts");
        self.child = Some(child);
    }

    /// Waits until `/health` succeeds and the node has published its client URL.
    pub fn wait_until_healthy(&mut self) {
        let deadline = Instant::now() + START_TIMEOUT;
        while !self.is_healthy() || !self.is_published() {
            let ended = self.child.as_mut().and_then(|child| child.try_wait().expect("the node's state"));
            assert!(ended.is_none(), "{} ended at its start: {ended:?}", self.name);
            assert!(Instant::now() < deadline, "{} does not serve after {START_TIMEOUT:?}", self.name);
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    pub fn is_healthy(&self) -> bool {
        self.try_request("GET", "/health", None).is_ok_and(|response| response.status == 200)
    }

    /// Whether the node has published its name and URL. Publishing advances the store index.
    fn is_published(&self) -> bool {
        let list = self.try_request("GET", "/v2/members", None);
        list.is_ok_and(|list| list.text().contains(&format!("\"clientURLs\":[\"{}\"]", self.url())))
    }

    /// Sends SIGKILL and waits for the node to exit.
    pub fn kill(&mut self) {
        let status = self.stop_with(nix::sys::signal::Signal::SIGKILL).expect("the node ran");
        assert_eq!(status.signal(), Some(9));
    }

    /// Sends SIGTERM and asserts that the node exits successfully.
    pub fn terminate(&mut self) {
        let status = self.stop_with(nix::sys::signal::Signal::SIGTERM).expect("the node ran");
        assert!(status.success(), "{} ended with {status}", self.name);
    }

    pub fn resident_bytes(&self) -> u64 {
        let pid = self.child.as_ref().expect("the node runs").id();
        let status = std::fs::read_to_string(format!("/proc/{pid}/status")).expect("a process");
        let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).expect("a VmRSS line");
        line.trim().trim_end_matches(" kB").parse::<u64>().expect("a number") * 1024
    }

    /// Returns how often the threads called `name` have gone to sleep.
    pub fn voluntary_switches(&self, name: &str) -> u64 {
        let pid = self.child.as_ref().expect("the node runs").id();
        let threads = std::fs::read_dir(format!("/proc/{pid}/task")).expect("a process").flatten();
        let statuses =
            threads.filter_map(|thread| std::fs::read_to_string(thread.path().join("status")).ok());
        let count = |status: String| {
            status
                .lines()
                .find_map(|line| line.strip_prefix("voluntary_ctxt_switches:\t")?.parse::<u64>().ok())
        };
        statuses.filter(|status| status.starts_with(&format!("Name:\t{name}\n"))).filter_map(count).sum()
    }

    pub fn cpu_time(&self) -> Duration {
        let pid = self.child.as_ref().expect("the node runs").id();
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).expect("a process");
        // Skip the command name, which may contain spaces; see proc(5).
        let fields: Vec<&str> = stat.rsplit(')').next().unwrap_or_default().split_whitespace().collect();
        let ticks = |field: usize| fields[field].parse::<u64>().expect("a number");
        Duration::from_millis(10 * (ticks(11) + ticks(12)))
    }

    /// Returns the exit status, or `None` if the node is running or was already reaped.
    pub fn try_wait(&mut self) -> Option<ExitStatus> {
        let status = self.child.as_mut()?.try_wait().expect("the node's state")?;
        self.child = None;
        Some(status)
    }

    /// Limits the size of the running node's files. Writes beyond `bytes` fail with EFBIG.
    pub fn limit_file_size(&self, bytes: u64) {
        let pid = self.child.as_ref().expect("the node runs").id().to_string();
        let limit = format!("--fsize={bytes}:{bytes}");
        let status =
            Command::new("prlimit").args(["--pid", &pid, &limit]).status().expect("prlimit (util-linux)");
        assert!(status.success(), "prlimit {limit}");
    }

    /// Sends a signal. After SIGSTOP, waits until all threads have stopped.
    pub fn signal(&self, signal: nix::sys::signal::Signal) {
        let child = self.child.as_ref().expect("the node runs");
        let pid = nix::unistd::Pid::from_raw(i32::try_from(child.id()).expect("a process id"));
        nix::sys::signal::kill(pid, signal).expect("signal the node");
        if signal == nix::sys::signal::Signal::SIGSTOP {
            wait_for("the node to pause", START_TIMEOUT, || {
                let threads = std::fs::read_dir(format!("/proc/{pid}/task")).expect("a process").flatten();
                threads
                    .filter_map(|thread| std::fs::read_to_string(thread.path().join("status")).ok())
                    .all(|status| status.contains("State:\tT"))
            });
        }
    }

    fn stop_with(&mut self, signal: nix::sys::signal::Signal) -> Option<ExitStatus> {
        // Signalling a reaped process would fail.
        if !matches!(self.child.as_mut()?.try_wait(), Ok(Some(_))) {
            self.signal(signal);
        }
        self.child.take()?.wait().ok()
    }

    /// Sends one request on a new connection.
    pub fn request(&self, method: &str, target: &str, form: Option<&str>) -> RawResponse {
        self.try_request(method, target, form)
            .unwrap_or_else(|e| panic!("{} {method} {target}: {e}", self.name))
    }

    pub fn try_request(
        &self,
        method: &str,
        target: &str,
        form: Option<&str>,
    ) -> std::io::Result<RawResponse> {
        http::request(&self.url(), method, target, form)
    }

    /// Runs a command of `muster` against this node, and returns its standard output and error.
    pub fn muster(&self, arguments: &[&str]) -> String {
        let mut command = Command::new(env!("CARGO_BIN_EXE_muster"));
        let output =
            command.args(["--endpoints", &self.url()]).args(arguments).output().expect("muster runs");
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
    }

    pub fn leader_name(&self) -> Option<String> {
        let response =
            self.try_request("GET", "/v2/members/leader", None).ok().filter(|a| a.status == 200)?;
        // A member has no name until it has published it.
        response.json()["name"].as_str().filter(|name| !name.is_empty()).map(str::to_string)
    }
}
