//! The torture test's nodes: processes in separate network namespaces, with data and logs in one directory.

use std::ffi::OsString;
use std::fs::OpenOptions;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::Stopwatch;
use crate::common::http::{Connection, RawResponse};
use crate::common::network::Network;

/// Time within which nodes must start or complete a membership change.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Time within which a node must exit after SIGTERM.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(15);

/// Timeout of the driver's own requests.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

pub const PEER_PORT: u16 = 2380;

/// Exit status of a node that was removed from its cluster.
const EXIT_REMOVED: i32 = 3;

/// Where Debian puts libfaketime.
const LIBFAKETIME_PATHS: [&str; 2] = [
    "/usr/lib/x86_64-linux-gnu/faketime/libfaketime.so.1",
    "/usr/lib/aarch64-linux-gnu/faketime/libfaketime.so.1",
];

pub struct Cluster {
    pub network: Network,
    pub nodes: Vec<Node>,
    directory: PathBuf,
    /// Path of libfaketime, if installed.
    faketime: Option<&'static str>,
    /// The binary under test: `MUSTER_BIN`, or this build's.
    binary: OsString,
}

pub struct Node {
    pub url: String,
    child: Option<Child>,
    pub paused: bool,
    /// Whether the node may exit because of an injected disk failure.
    pub may_fail: bool,
    /// Whether the node may have been removed from the cluster.
    pub may_leave: bool,
    /// Whether the node must exit because its data directory does not match the cluster's record.
    pub refused: bool,
    /// Comma-separated client URLs for `--join`, set once the node has to rejoin as a new member.
    pub join: Option<String>,
}

impl Cluster {
    /// Starts `count` nodes with their data below `directory` and waits until each serves. Moves this thread into their
    /// network.
    pub fn start(count: usize, directory: &Path) -> Self {
        let network = Network::create(count);
        network.enter();
        let url = |i: usize| format!("http://{}:2379", network.address(i));
        let nodes = (0..count)
            .map(|i| Node {
                url: url(i),
                child: None,
                paused: false,
                may_fail: false,
                may_leave: false,
                refused: false,
                join: None,
            })
            .collect();
        let faketime = LIBFAKETIME_PATHS.into_iter().find(|path| Path::new(path).exists());
        let binary = std::env::var_os("MUSTER_BIN").unwrap_or_else(|| env!("CARGO_BIN_EXE_muster").into());
        let mut cluster = Self { network, nodes, directory: directory.to_path_buf(), faketime, binary };
        (0..count).for_each(|node| cluster.launch(node));
        cluster.wait_until_healthy();
        cluster
    }

    pub fn urls(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.url.clone()).collect()
    }

    pub fn count(&self) -> usize {
        self.nodes.len()
    }

    pub fn has_faketime(&self) -> bool {
        self.faketime.is_some()
    }

    pub fn peer_url(&self, node: usize) -> String {
        format!("http://{}:{PEER_PORT}", self.network.address(node))
    }

    pub fn data_dir(&self, node: usize) -> PathBuf {
        self.directory.join(format!("n{node}"))
    }

    /// Starts a stopped node.
    pub fn launch(&mut self, node: usize) {
        let peers: Vec<String> = (0..self.count()).map(|i| format!("n{i}={}", self.peer_url(i))).collect();
        let origin = match &self.nodes[node].join {
            Some(url) => ["--join".to_string(), url.clone()],
            None => ["--initial-cluster".to_string(), peers.join(",")],
        };
        let log = OpenOptions::new().create(true).append(true).open(self.log(node)).expect("a log file");
        let mut command = self.network.command(node, "env");
        if let Some(library) = self.faketime {
            let clock = self.directory.join(format!("n{node}.clock"));
            if !clock.exists() {
                std::fs::write(&clock, "+0").expect("a clock file");
            }
            command
                .arg(format!("LD_PRELOAD={library}"))
                .arg(format!("FAKETIME_TIMESTAMP_FILE={}", clock.display()));
            command.args(["FAKETIME_DONT_FAKE_MONOTONIC=1", "FAKETIME_CACHE_DURATION=1"]);
        }
        let child = command
            .arg(&self.binary)
            .args(["store", "--name", &format!("n{node}"), "--listen-client-urls", &self.nodes[node].url])
            .args([
                "--advertise-client-urls",
                &self.nodes[node].url,
                "--listen-peer-urls",
                &self.peer_url(node),
            ])
            .args(["--initial-advertise-peer-urls", &self.peer_url(node), "--snapshot-count", "400"])
            .args(origin)
            .args(["--heartbeat-interval", "60", "--election-timeout", "400"])
            .arg("--data-dir")
            .arg(self.data_dir(node))
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log)
            .spawn()
            .expect("the node starts");
        self.nodes[node].child = Some(child);
        self.nodes[node].paused = false;
    }

    /// Kills a node with SIGKILL.
    pub fn kill(&mut self, node: usize) {
        if let Some(mut child) = self.nodes[node].child.take() {
            // The process may already have exited.
            let _ = child.kill();
            child.wait().expect("the node ended");
        }
    }

    pub fn signal(&mut self, node: usize, signal: Signal) {
        if let Some(child) = &self.nodes[node].child {
            // The process may already have exited.
            let _ = kill(pid(child), signal);
        }
    }

    /// Pauses or resumes a node with SIGSTOP or SIGCONT.
    pub fn pause(&mut self, node: usize, paused: bool) {
        self.signal(node, if paused { Signal::SIGSTOP } else { Signal::SIGCONT });
        self.nodes[node].paused = paused;
    }

    /// Sends SIGTERM and waits for the node to exit.
    pub fn terminate(&mut self, node: usize) {
        self.signal(node, Signal::SIGTERM);
        let Some(mut child) = self.nodes[node].child.take() else { return };
        let mut watch = Stopwatch::start();
        while watch.elapsed() < SHUTDOWN_TIMEOUT {
            if child.try_wait().expect("poll the node process").is_some() {
                return;
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        let _ = child.kill();
        child.wait().expect("the node ended");
        panic!("n{node} did not end within {SHUTDOWN_TIMEOUT:?} of SIGTERM");
    }

    /// Sets the offset of a node's wall clock.
    pub fn shift_clock(&self, node: usize, seconds: i64) {
        let (file, part) = (format!("n{node}.clock"), format!("n{node}.clock.part"));
        std::fs::write(self.directory.join(&part), format!("{seconds:+}")).expect("a clock file");
        std::fs::rename(self.directory.join(part), self.directory.join(file)).expect("a clock file");
    }

    /// Limits the node's file size to 128 KiB, so that log and snapshot writes fail.
    pub fn inject_disk_failure(&mut self, node: usize) {
        const MAX_FILE_BYTES: u64 = 128 << 10;
        self.nodes[node].may_fail = true;
        let Some(child) = &self.nodes[node].child else { return };
        let limit = format!("--fsize={MAX_FILE_BYTES}:{MAX_FILE_BYTES}");
        // The process may already have exited.
        let _ = Command::new("prlimit")
            .args(["--pid", &child.id().to_string(), &limit])
            .stderr(Stdio::null())
            .status();
    }

    /// Asks another node to remove this member. The request may be rejected or take effect later.
    pub fn remove_member(&mut self, node: usize) {
        let name = format!("n{node}");
        for other in (0..self.count()).filter(|other| *other != node) {
            let Ok(list) = self.nodes[other].get("/v2/members") else { continue };
            let list = list.json();
            let members = list["members"].as_array().into_iter().flatten();
            let found =
                members.filter(|member| member["name"] == name.as_str()).find_map(|m| m["id"].as_str());
            let Some(id) = found else { continue };
            self.nodes[node].may_leave = true;
            let connection = Connection::open_with_timeout(&self.nodes[other].url, REQUEST_TIMEOUT);
            // The outcome is handled when the cluster heals.
            let _ = connection.and_then(|mut c| c.request("DELETE", &format!("/v2/members/{id}"), None));
            return;
        }
    }

    /// Returns whether the driver started the node and has not stopped it since.
    pub fn is_started(&self, node: usize) -> bool {
        self.nodes[node].child.is_some()
    }

    /// Returns the exit code of a node that exited on its own. As in a shell, a signal gives 128 plus its number.
    pub fn exit_code(&mut self, node: usize) -> Option<i32> {
        let status = self.nodes[node].child.as_mut()?.try_wait().expect("poll the node process")?;
        status.code().or(status.signal().map(|signal| 128 + signal))
    }

    /// Removes a rejected member, retrying as needed, and rejoins it with an empty data directory.
    ///
    /// # Errors
    /// The removal timed out.
    pub fn remove_and_rejoin(&mut self, node: usize) -> Result<(), String> {
        let name = format!("n{node}");
        let mut watch = Stopwatch::start();
        loop {
            self.remove_member(node);
            let other = (node + 1) % self.count();
            let list = self.nodes[other].get("/v2/members?quorum=true").map(|list| list.json());
            let members = list.ok().and_then(|list| list["members"].as_array().cloned());
            if members.is_some_and(|members| !members.iter().any(|member| member["name"] == name.as_str())) {
                break;
            }
            if watch.elapsed() > TIMEOUT {
                return Err(format!("n{node} was refused, and the others do not remove it"));
            }
            std::thread::sleep(Duration::from_millis(200));
        }
        self.nodes[node].child = None;
        self.nodes[node].refused = false;
        self.join_again(node);
        Ok(())
    }

    /// Restarts a removed member with an empty data directory.
    fn join_again(&mut self, node: usize) {
        std::fs::remove_dir_all(self.data_dir(node)).expect("the data of a member that was removed");
        self.nodes[node].may_leave = false;
        // List all other nodes, because any one of them may fail next.
        let others =
            (0..self.count()).filter(|other| *other != node).map(|other| self.nodes[other].url.clone());
        self.nodes[node].join = Some(others.collect::<Vec<_>>().join(","));
        self.launch(node);
    }

    /// Clears packet loss and rate limits, resumes paused nodes and restarts stopped ones.
    ///
    /// # Errors
    /// A node exited unexpectedly.
    pub fn heal(&mut self) -> Result<(), String> {
        self.network.drop_packets(&[]);
        self.network.reset_connections(&[], PEER_PORT);
        for node in 0..self.count() {
            self.network.limit_bandwidth(node, None);
            if self.nodes[node].paused {
                self.pause(node, false);
            }
            // `replace_rejected_nodes` handles these nodes.
            if self.nodes[node].refused {
                continue;
            }
            if self.nodes[node].may_fail {
                self.kill(node);
            }
            if let Some(child) = &mut self.nodes[node].child
                && let Some(status) = child.try_wait().expect("poll the node process")
            {
                if status.code() == Some(EXIT_REMOVED) && self.nodes[node].may_leave {
                    self.nodes[node].child = None;
                    self.join_again(node);
                    continue;
                }
                return Err(format!("n{node} has ended by itself ({status}):\n{}", self.tail(node, 15)));
            }
            self.nodes[node].may_fail = false;
            if self.nodes[node].child.is_none() {
                self.launch(node);
            }
        }
        Ok(())
    }

    /// Returns the leader according to the first node that responds.
    pub fn leader(&self) -> Option<usize> {
        let running = self.nodes.iter().filter(|node| node.child.is_some() && !node.paused);
        let answers = running.filter_map(|node| node.get("/v2/members/leader").ok());
        let name = answers.filter(|answer| answer.status == 200).find_map(|answer| {
            answer.json()["name"].as_str().filter(|name| !name.is_empty()).map(str::to_string)
        })?;
        name.strip_prefix('n')?.parse().ok()
    }

    /// Waits until every node reports healthy.
    pub fn wait_until_healthy(&mut self) {
        let mut watch = Stopwatch::start();
        for node in 0..self.count() {
            while !self.nodes[node].get("/health").is_ok_and(|answer| answer.status == 200) {
                let ended = self.nodes[node]
                    .child
                    .as_mut()
                    .and_then(|c| c.try_wait().expect("poll the node process"));
                if ended.is_some_and(|status| status.code() == Some(EXIT_REMOVED))
                    && self.nodes[node].may_leave
                {
                    self.nodes[node].child = None;
                    self.join_again(node);
                    continue;
                }
                assert!(ended.is_none(), "n{node} ended: {ended:?}\n{}", self.tail(node, 15));
                assert!(watch.elapsed() < TIMEOUT, "n{node} does not serve:\n{}", self.tail(node, 15));
                std::thread::sleep(Duration::from_millis(30));
            }
        }
    }

    fn log(&self, node: usize) -> PathBuf {
        self.directory.join(format!("n{node}.log"))
    }

    /// Returns the last lines of a node's log.
    pub fn tail(&self, node: usize, lines: usize) -> String {
        let log = std::fs::read_to_string(self.log(node)).unwrap_or_default();
        let all: Vec<&str> = log.lines().collect();
        all[all.len().saturating_sub(lines)..].join("\n")
    }

    /// Lines of all nodes' logs that contain `text`.
    pub fn grep_logs(&self, text: &str) -> Vec<String> {
        let logs = (0..self.count()).map(|node| std::fs::read_to_string(self.log(node)).unwrap_or_default());
        logs.flat_map(|log| log.lines().filter(|l| l.contains(text)).map(str::to_string).collect::<Vec<_>>())
            .collect()
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for node in 0..self.count() {
            if let Some(mut child) = self.nodes[node].child.take() {
                // SIGKILL ends a paused process, too.
                let _ = child.kill();
                let _ = child.wait();
            }
        }
    }
}

impl Node {
    /// Sends a GET request on a new connection.
    pub fn get(&self, target: &str) -> std::io::Result<RawResponse> {
        Connection::open_with_timeout(&self.url, REQUEST_TIMEOUT)?.request("GET", target, None)
    }
}

fn pid(child: &Child) -> Pid {
    Pid::from_raw(i32::try_from(child.id()).expect("a process id"))
}
