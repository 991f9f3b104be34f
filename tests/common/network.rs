//! One network namespace per node, connected by a router namespace in which the clients run. Traffic between nodes can
//! be dropped, delayed or throttled, in one or both directions, without any socket error. Connections can be reset.

use std::fmt::Write as _;
use std::fs::File;
use std::io::{BufRead, BufReader, Write as _};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use nix::sched::{CloneFlags, setns};

/// Prefix of namespace names, followed by the process id and a counter.
const PREFIX: &str = "muster-torture-";

/// A set of network namespaces, removed on drop.
pub struct Network {
    name: String,
    pub count: usize,
    /// The running `delay.py`.
    delay: Option<Child>,
}

/// Packet loss from one node to another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Loss {
    pub from: usize,
    pub to: usize,
    pub percent: u32,
}

impl Network {
    /// Returns the reason why this machine cannot create a network, if any.
    pub fn missing_prerequisite() -> Option<String> {
        if !nix::unistd::geteuid().is_root() {
            return Some("network namespaces need root".into());
        }
        ["ip", "nft", "tc", "nsenter", "python3"].into_iter().find_map(|name| {
            let found = Command::new(name).arg("-V").stdout(Stdio::null()).stderr(Stdio::null()).status();
            found.err().map(|_| {
                format!("{name} is not on this machine (Debian: iproute2, nftables, util-linux, python3)")
            })
        })
    }

    /// Makes a network and moves this thread to its router; `None` if the test must be skipped.
    pub fn enter_new(count: usize) -> Option<Self> {
        if let Some(reason) = Self::missing_prerequisite() {
            super::skip(&reason);
            return None;
        }
        let network = Self::create(count);
        network.enter();
        Some(network)
    }

    /// Makes the namespaces for `count` nodes and removes those that a killed test left behind.
    pub fn create(count: usize) -> Self {
        static MADE: AtomicU32 = AtomicU32::new(0);
        remove_stale();
        let name = format!("{PREFIX}{}-{}", std::process::id(), MADE.fetch_add(1, Ordering::Relaxed));
        let network = Self { name, count, delay: None };
        let router = network.router();
        ip(&["netns", "add", &router]);
        ip(&["-n", &router, "link", "set", "lo", "up"]);
        for node in 0..count {
            let namespace = network.namespace(node);
            ip(&["netns", "add", &namespace]);
            let (link, subnet) = (format!("n{node}"), format!("10.78.{node}"));
            ip(&[
                "-n", &router, "link", "add", &link, "type", "veth", "peer", "name", "eth0", "netns",
                &namespace,
            ]);
            ip(&["-n", &router, "address", "add", &format!("{subnet}.1/24"), "dev", &link]);
            ip(&["-n", &router, "link", "set", &link, "up"]);
            // The table is empty unless packets are delayed.
            ip(&["-n", &router, "rule", "add", "iif", &link, "lookup", "100"]);
            ip(&["-n", &namespace, "address", "add", &format!("{subnet}.2/24"), "dev", "eth0"]);
            ip(&["-n", &namespace, "link", "set", "lo", "up"]);
            ip(&["-n", &namespace, "link", "set", "eth0", "up"]);
            ip(&["-n", &namespace, "route", "add", "default", "via", &format!("{subnet}.1")]);
        }
        run(Command::new("nsenter").args([
            &network.nsenter_flag(&router),
            "sh",
            "-c",
            "cd /proc/sys/net/ipv4 && echo 1 >ip_forward && echo 0 | tee conf/*/rp_filter",
        ]));
        network
    }

    /// Moves this thread, and threads that it starts, to the router.
    pub fn enter(&self) {
        let file = File::open(format!("/run/netns/{}", self.router())).expect("the router's namespace");
        setns(file, CloneFlags::CLONE_NEWNET).expect("enter the network namespace");
    }

    pub fn address(&self, node: usize) -> String {
        format!("10.78.{node}.2")
    }

    /// A command that runs in a node's namespace.
    pub fn command(&self, node: usize, program: &str) -> Command {
        let mut command = Command::new("nsenter");
        command.arg(self.nsenter_flag(&self.namespace(node))).arg(program);
        command
    }

    /// Replaces all packet loss rules with `losses`.
    pub fn drop_packets(&self, losses: &[Loss]) {
        self.replace_rules("losses", losses, "drop");
    }

    /// Replaces all rules that answer packets to `port` with a reset, as a firewall or a failing proxy does. That
    /// ends or refuses a connection that the sender has opened.
    pub fn reset_connections(&self, resets: &[Loss], port: impl std::fmt::Display) {
        self.replace_rules("resets", resets, &format!("tcp dport {port} reject with tcp reset"));
    }

    fn replace_rules(&self, table: &str, losses: &[Loss], action: &str) {
        let mut rules = format!("table ip {table}\ndelete table ip {table}\ntable ip {table} {{\n");
        rules += "chain pass {\ntype filter hook forward priority 0;\niifname \"delay\" accept\n";
        for Loss { from, to, percent } in losses {
            let (from, to) = (self.address(*from), self.address(*to));
            let probability =
                if *percent >= 100 { String::new() } else { format!("numgen random mod 100 < {percent} ") };
            writeln!(rules, "ip saddr {from} ip daddr {to} {probability}{action}")
                .expect("write to a String");
        }
        rules += "}\n}\n";
        let mut nft = Command::new("nsenter")
            .args([&self.nsenter_flag(&self.router()), "nft", "-f", "-"])
            .stdin(Stdio::piped())
            .spawn()
            .expect("nft can be run");
        nft.stdin.take().expect("a pipe").write_all(rules.as_bytes()).expect("nft reads");
        assert!(nft.wait().expect("nft ends").success(), "nft refused:\n{rules}");
    }

    /// Drops `percent` of the packets between any two nodes, in each direction.
    pub fn set_uniform_loss(&self, percent: u32) {
        let pairs =
            (0..self.count).flat_map(|from| (0..self.count).map(move |to| Loss { from, to, percent }));
        self.drop_packets(&pairs.collect::<Vec<_>>());
    }

    /// Adds `round_trip` of latency between each `distant` node and all other nodes. Replaces any earlier delay.
    pub fn delay(&mut self, distant: &[usize], round_trip: Duration) {
        self.end_delay();
        if round_trip.is_zero() {
            return;
        }
        let mut command = Command::new("nsenter");
        // A real network does not get slower when the processors are busy.
        command.args([
            &self.nsenter_flag(&self.router()),
            "nice",
            "-n",
            "-15",
            "python3",
            "-c",
            include_str!("delay.py"),
        ]);
        command.arg((round_trip / 2).as_secs_f64().to_string());
        command.args(distant.iter().map(|node| self.address(*node)));
        let child =
            self.delay.insert(command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("nsenter"));
        let ready = BufReader::new(child.stdout.take().expect("a pipe")).lines().next();
        assert!(ready.is_some(), "delay.py has failed");
    }

    pub fn end_delay(&mut self) {
        if let Some(mut child) = self.delay.take() {
            // Waiting closes its input, which ends it.
            child.wait().expect("delay.py ends");
        }
    }

    /// Limits a node's inbound bandwidth, in kbit/s. `None` removes the limit.
    pub fn limit_bandwidth(&self, node: usize, kilobits: Option<u32>) {
        let (router, link) = (self.router(), format!("n{node}"));
        // This fails if no limit was set.
        let _ = Command::new("tc")
            .args(["-n", &router, "qdisc", "del", "dev", &link, "root"])
            .stderr(Stdio::null())
            .status();
        if let Some(kilobits) = kilobits {
            let rate = format!("{kilobits}kbit");
            run(Command::new("tc")
                .args(["-n", &router, "qdisc", "add", "dev", &link, "root", "tbf", "rate", &rate])
                .args(["burst", "8kb", "latency", "400ms"]));
        }
    }

    fn router(&self) -> String {
        format!("{}-router", self.name)
    }

    pub fn namespace(&self, node: usize) -> String {
        format!("{}-n{node}", self.name)
    }

    fn nsenter_flag(&self, namespace: &str) -> String {
        format!("--net=/run/netns/{namespace}")
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        self.end_delay();
        for node in 0..self.count {
            remove(&self.namespace(node));
        }
        remove(&self.router());
    }
}

fn remove(namespace: &str) {
    // A failed test may not have created the namespace.
    let _ = Command::new("ip").args(["netns", "del", namespace]).stderr(Stdio::null()).status();
}

/// Kills the nodes and removes the namespaces that killed tests left behind.
fn remove_stale() {
    let Ok(entries) = std::fs::read_dir("/run/netns") else { return };
    for entry in entries.flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        let owner = name.strip_prefix(PREFIX).and_then(|rest| rest.split('-').next()?.parse::<u32>().ok());
        let Some(owner) = owner.filter(|pid| !std::path::Path::new(&format!("/proc/{pid}")).exists()) else {
            continue;
        };
        eprintln!("removing {name}, left behind by process {owner}");
        if let Ok(output) = Command::new("ip").args(["netns", "pids", &name]).output() {
            for pid in
                String::from_utf8_lossy(&output.stdout).lines().filter_map(|line| line.trim().parse().ok())
            {
                // The process may have exited already.
                let _ = nix::sys::signal::kill(
                    nix::unistd::Pid::from_raw(pid),
                    nix::sys::signal::Signal::SIGKILL,
                );
            }
        }
        remove(&name);
    }
}

fn ip(args: &[&str]) {
    run(Command::new("ip").args(args));
}

#[track_caller]
fn run(command: &mut Command) {
    let output = command.output().expect("the command can be run");
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
}
