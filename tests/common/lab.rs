//! Real systemd machines for tests: a handle on one lab of `contrib/lab`.

use std::fs::File;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::process::{Child, Command, Output, Stdio};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use nix::sched::{CloneFlags, setns};
use rustix::process::setpriority_process;

use super::http;

/// Nice value of a timed test's threads, which take the measurements.
const TIMED_NICE: i32 = -10;
/// `MUSTER_LAB_WEIGHT` of a timed test's lab; other labs have 100. With more, their agents starve and miss their TTLs.
const TIMED_WEIGHT: &str = "200";

/// `--timeout` for `muster status` and `doctor`. They open dozens of TLS connections at once, which takes longer than the
/// default timeout while other tests leave the lab a few percent of a processor.
pub const REPORT_TIMEOUT: &str = "20s";

/// Delay between two observations of a test that measures a time or watches an invariant.
pub const SAMPLE_INTERVAL: Duration = Duration::from_millis(150);
/// Delay between two writes of a background writer. A faster one keeps three debug builds of the store busy.
pub const WRITE_INTERVAL: Duration = Duration::from_millis(100);
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(100);
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Perl HTTP server that answers every request with 200, on the port given as its argument.
pub const WEB_SERVER: &str = r#"#!/usr/bin/perl
use IO::Socket::INET;
my $door = IO::Socket::INET->new(LocalPort => $ARGV[0], Listen => 128, ReuseAddr => 1) or die $!;
while (1) {
    my $customer = $door->accept or next;
    while (<$customer>) { last unless /\w/ }
    print $customer "HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\nok\n";
}"#;

/// A lab owned by one test and taken down on drop. If the test is killed, the next test removes the orphaned lab.
pub struct Lab {
    name: String,
    count: usize,
}

impl Lab {
    /// Boots `count` machines with the Muster package and forms a cluster with `muster init` and `muster join`.
    #[track_caller]
    pub fn up(count: usize) -> Lab {
        Lab::boot(count, &[], &[])
    }

    /// As [`Lab::up`], for a test that asserts short times: it gets twice the processor share of other labs.
    #[track_caller]
    pub fn up_timed(count: usize) -> Lab {
        setpriority_process(None, TIMED_NICE).expect("root may raise its priority");
        Lab::boot(count, &[], &[("MUSTER_LAB_WEIGHT", TIMED_WEIGHT)])
    }

    /// Like [`Lab::up`], but assigns the given Debian releases (`bookworm trixie`) to the machines round-robin.
    #[track_caller]
    pub fn up_with_releases(count: usize, releases: &str) -> Lab {
        Lab::boot(count, &[], &[("MUSTER_LAB_SUITE", releases)])
    }

    /// Boots `count` machines with the Muster package installed but not configured or started.
    #[track_caller]
    pub fn up_installed(count: usize) -> Lab {
        Lab::boot(count, &["--installed"], &[])
    }

    /// Boots `count` machines without Muster.
    #[track_caller]
    pub fn up_bare(count: usize) -> Lab {
        Lab::boot(count, &["--bare"], &[])
    }

    /// Runs `contrib/lab up` with these options and environment variables.
    #[track_caller]
    pub fn boot(count: usize, options: &[&str], environment: &[(&str, &str)]) -> Lab {
        static MADE: AtomicU32 = AtomicU32::new(0);
        let process = std::process::id();
        let name = format!("test-{process}-{}", MADE.fetch_add(1, Ordering::Relaxed));
        let lab = Lab { name, count };
        let mut command = lab.command("up");
        command.args(options).arg(count.to_string()).env("MUSTER_LAB_OWNER", process.to_string());
        // Flushes would make each lab wait for the writes of all others. A killed machine keeps its page cache anyway.
        command.env("MUSTER_LAB_SYNC", "no").env("MUSTER_BIN", binary()).envs(environment.iter().copied());
        step("lab up", || expect_success(&mut command));
        if options.is_empty() {
            lab.wait_until_agents_have_registered();
        }
        lab
    }

    /// Waits until units can be placed on every machine, which is later than systemd reports the agents as started.
    #[track_caller]
    pub fn wait_until_agents_have_registered(&self) {
        wait_for("all agents to register", Duration::from_secs(90), || {
            let listed = text(&self.machine(1).run(&["muster", "machine", "ls"]).stdout);
            let is_ready = |line: &&str| {
                ["unreachable", "agent starting", "agent stopped"].iter().all(|note| !line.contains(note))
            };
            listed.lines().skip(1).filter(is_ready).count() == self.count
        });
    }

    /// The lab's name, as in `MUSTER_LAB`.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// One machine, counted from 1.
    #[track_caller]
    pub fn machine(&self, number: usize) -> Machine<'_> {
        assert!((1..=self.count).contains(&number), "the lab has no machine {number}");
        Machine { lab: self, number }
    }

    pub fn machines(&self) -> impl Iterator<Item = Machine<'_>> {
        (1..=self.count).map(|number| Machine { lab: self, number })
    }

    #[track_caller]
    pub fn machine_running(&self, unit: &str) -> Machine<'_> {
        self.machines()
            .find(|machine| machine.succeeds(&["systemctl", "is-active", "--quiet", unit]))
            .unwrap_or_else(|| panic!("{unit} runs nowhere"))
    }

    /// Permanently moves this thread and its future children into the lab's network namespace. If m1 has a root
    /// certificate, HTTPS connections use it from now on.
    pub fn enter_network(&self) {
        let read = |file: &str| self.machine(1).run(&["cat", &format!("/etc/muster/tls/{file}")]);
        let root = ["ca.crt", "root.crt", "root.key"].map(read);
        if root.iter().all(|file| file.status.success()) {
            let [authority, certificate, key] = root.map(|file| text(&file.stdout));
            http::configure_tls(&authority, &certificate, &key);
        }
        let path = format!("/run/netns/muster-{}", self.name);
        let network = File::open(&path).unwrap_or_else(|e| panic!("{path}: {e}"));
        setns(network, CloneFlags::CLONE_NEWNET).expect("enter the network namespace");
    }

    /// Builds a host command that runs in the lab's network namespace.
    pub fn exec(&self, args: &[&str]) -> Command {
        let mut command = self.command("exec");
        command.args(args);
        command
    }

    /// A `contrib/lab` command on this lab.
    fn command(&self, verb: &str) -> Command {
        let script: PathBuf = [env!("CARGO_MANIFEST_DIR"), "contrib", "lab"].iter().collect();
        let mut command = Command::new(script);
        command.arg(verb).env("MUSTER_LAB", &self.name).stdin(Stdio::null());
        command
    }

    /// Prints the lab's status and the end of each machine's journal.
    fn print_diagnostics(&self) {
        let show = |command: &mut Command| {
            if let Ok(output) = command.output() {
                eprint!("{}{}", text(&output.stdout), text(&output.stderr));
            }
        };
        show(&mut self.command("status"));
        for machine in self.machines() {
            // A command on a frozen machine would never end.
            let _ = machine.lab_command("resume").output();
            eprintln!("--- m{}: the end of its journal", machine.number);
            show(&mut machine.command(&[
                "journalctl",
                "-b",
                "-n",
                "80",
                "--no-pager",
                "-o",
                "short-precise",
            ]));
        }
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.print_diagnostics();
        }
        let down = self.command("down").output();
        let gone = matches!(&down, Ok(output) if output.status.success());
        if !gone {
            eprintln!("lab {} could not be taken down: {down:?}", self.name);
        }
        // A second panic during the first would abort and hide it.
        assert!(gone || std::thread::panicking(), "lab {} is still there", self.name);
    }
}

#[derive(Clone, Copy)]
pub struct Machine<'a> {
    lab: &'a Lab,
    number: usize,
}

impl Machine<'_> {
    /// Returns the host name, such as `m1`.
    pub fn name(&self) -> String {
        format!("m{}", self.number)
    }

    pub fn address(&self) -> String {
        format!("10.77.0.{}", self.number + 10)
    }

    /// Returns the client URL of the store node that `muster init` or `muster join` sets up.
    pub fn url(&self) -> String {
        format!("https://{}:2379", self.address())
    }

    /// Writes a file on the machine and creates its parent directories.
    #[track_caller]
    pub fn write(&self, path: &str, text: &str) {
        let script = format!("mkdir -p \"$(dirname {path})\" && cat >{path} <<'THE-END'\n{text}\nTHE-END\n");
        self.ok(&["sh", "-c", &script]);
    }

    /// A command that will run on the machine as root.
    pub fn command(&self, args: &[&str]) -> Command {
        let mut command = self.lab_command("shell");
        command.args(args);
        command
    }

    /// Runs a command on the machine without checking its exit status.
    #[track_caller]
    pub fn run(&self, args: &[&str]) -> Output {
        self.command(args).output().expect("contrib/lab can be run")
    }

    /// Runs a command that must succeed. Returns its standard output without trailing white space.
    #[track_caller]
    pub fn ok(&self, args: &[&str]) -> String {
        expect_success(&mut self.command(args))
    }

    /// Returns the output of `muster status`, for a healthy or a degraded cluster.
    #[track_caller]
    pub fn status(&self) -> String {
        let output = self.run(&["muster", "--timeout", REPORT_TIMEOUT, "status"]);
        assert!(output.status.code().is_some_and(|code| code < 2), "{}", text(&output.stderr));
        text(&output.stdout)
    }

    /// Whether a command succeeds on the machine.
    pub fn succeeds(&self, args: &[&str]) -> bool {
        self.run(args).status.success()
    }

    /// Whether `muster machine ls` on this machine lists `name` as present.
    pub fn sees(&self, name: &str) -> bool {
        let listed = String::from_utf8_lossy(&self.run(&["muster", "machine", "ls"]).stdout).into_owned();
        listed
            .lines()
            .any(|line| line.split_whitespace().nth(1) == Some(name) && !line.contains("unreachable"))
    }

    /// Starts a command on the machine with its output piped; it ends when the child is killed.
    #[track_caller]
    pub fn spawn(&self, args: &[&str]) -> Child {
        let mut command = self.command(args);
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        command.spawn().expect("contrib/lab can be run")
    }

    /// Returns the current boot id, or `None` while the machine is down.
    pub fn boot_id(&self) -> Option<String> {
        let output = self.run(&["cat", "/proc/sys/kernel/random/boot_id"]);
        output.status.success().then(|| text(&output.stdout).trim().to_string())
    }

    /// Returns the output of `systemctl is-system-running`, which is empty while the machine is down.
    pub fn state(&self) -> String {
        text(&self.run(&["systemctl", "is-system-running"]).stdout).trim().to_string()
    }

    /// Waits until the machine has finished booting, with a boot id other than `before`.
    #[track_caller]
    pub fn wait_until_booted(&self, before: Option<&str>) {
        wait_for(&format!("m{} to boot", self.number), Duration::from_secs(120), || {
            // Read the boot id first, so that the state cannot come from an earlier boot.
            let Some(boot) = self.boot_id() else { return false };
            let state = self.state();
            Some(boot.as_str()) != before && (state == "running" || state == "degraded")
        });
    }

    /// Starts its store member and waits until that serves reads, which is later than systemd reports it as started.
    #[track_caller]
    pub fn start_store(&self) {
        self.ok(&["systemctl", "start", "muster-store"]);
        wait_for(&format!("the store on m{} to serve", self.number), Duration::from_secs(90), || {
            self.succeeds(&["muster", "--endpoints", &self.url(), "kv", "ls", "/"])
        });
    }

    /// Partitions the machine: its link stays up, but all packets are dropped.
    #[track_caller]
    pub fn cut(&self) {
        expect_success(&mut self.lab_command("cut"));
    }

    /// Ends the partition.
    #[track_caller]
    pub fn heal(&self) {
        expect_success(&mut self.lab_command("heal"));
    }

    /// Freezes all of its processes.
    #[track_caller]
    pub fn pause(&self) {
        expect_success(&mut self.lab_command("pause"));
    }

    /// Thaws the processes that `pause` froze.
    #[track_caller]
    pub fn resume(&self) {
        expect_success(&mut self.lab_command("resume"));
    }

    /// Kills the machine, like a power failure.
    #[track_caller]
    pub fn kill(&self) {
        expect_success(&mut self.lab_command("kill"));
    }

    /// Boots it again after [`Machine::kill`] or a power-off. Does not wait for the end of its boot.
    #[track_caller]
    pub fn start(&self) {
        expect_success(&mut self.lab_command("start"));
    }

    fn lab_command(&self, verb: &str) -> Command {
        let mut command = self.lab.command(verb);
        command.arg(self.number.to_string());
        command
    }
}

/// Returns the path of the binary under test: `MUSTER_BIN`, or this build's.
pub fn binary() -> &'static str {
    static PATH: LazyLock<Option<String>> = LazyLock::new(|| std::env::var("MUSTER_BIN").ok());
    PATH.as_deref().unwrap_or(env!("CARGO_BIN_EXE_muster"))
}

/// Runs one step of a test and prints its duration. A failure names the step.
#[track_caller]
pub fn step<T>(name: &str, run: impl FnOnce() -> T) -> T {
    // Print the name first, so that the output of a timed-out test ends with the step that hung.
    println!("step {name}");
    let started = Instant::now();
    let Ok(result) = catch_unwind(AssertUnwindSafe(run)) else {
        panic!("step {name} failed after {:.1?}", started.elapsed());
    };
    println!("  took {:.1?}", started.elapsed());
    result
}

/// Waits until `condition` holds. Polls ever less often, because each poll starts processes on a machine.
#[track_caller]
pub fn wait_for(what: &str, timeout: Duration, condition: impl FnMut() -> bool) {
    poll(what, timeout, |waited| (waited / 4).clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL), condition);
}

/// As [`wait_for`] at a constant, short interval: for measured times, brief states and invariants.
#[track_caller]
pub fn sample_until(what: &str, timeout: Duration, condition: impl FnMut() -> bool) {
    poll(what, timeout, |_| SAMPLE_INTERVAL, condition);
}

#[track_caller]
fn poll(what: &str, timeout: Duration, delay: fn(Duration) -> Duration, mut condition: impl FnMut() -> bool) {
    let started = Instant::now();
    while !condition() {
        assert!(started.elapsed() < timeout, "timed out after {timeout:?} waiting for: {what}");
        std::thread::sleep(delay(started.elapsed()));
    }
}

/// Runs a command and returns its standard output. Panics with the full output if it fails.
#[track_caller]
pub fn expect_success(command: &mut Command) -> String {
    let output = command.output().expect("the command can be run");
    let (out, err) = (text(&output.stdout), text(&output.stderr));
    assert!(output.status.success(), "{command:?}: {}\n{out}{err}", output.status);
    out.trim_end().to_string()
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
