//! Runs a command in all four combinations of client (etcdctl, the link) and server (etcd, Muster).

use std::io::Write;
use std::os::unix::fs::symlink;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};

use tempfile::TempDir;

use crate::common::etcd::Etcd;
use crate::common::store::Cluster;
use crate::common::{TIMEOUT, http, wait_for};

/// The real etcdctl and Muster's link of the same name.
pub struct Programs {
    link: PathBuf,
    _folder: TempDir,
}

impl Programs {
    /// Returns `None` if etcdctl is not installed; the test is then skipped.
    pub fn find() -> Option<Self> {
        let has =
            Command::new("etcdctl").arg("--version").stdout(Stdio::null()).stderr(Stdio::null()).status();
        if has.is_err() {
            crate::common::skip("no etcdctl on this machine (Debian: apt install etcd-client)");
            return None;
        }
        let directory = TempDir::new().expect("create a temporary directory");
        let link = directory.path().join("etcdctl");
        symlink(env!("CARGO_BIN_EXE_muster"), &link).expect("a link");
        Some(Self { link, _folder: directory })
    }

    pub fn both(&self) -> [(&'static str, &Path); 2] {
        [("etcdctl", Path::new("etcdctl")), ("the link", &self.link)]
    }
}

pub fn command(program: &Path, url: &str, args: &[&str]) -> Command {
    let mut command = Command::new(program);
    for name in ["ETCDCTL_ENDPOINT", "ETCDCTL_PEERS", "ETCDCTL_USERNAME", "ETCDCTL_CA_FILE"] {
        command.env_remove(name);
    }
    command.env("ETCDCTL_API", "2").env("ETCDCTL_ENDPOINTS", url).args(args);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CommandOutput {
    /// The exit status, or the signal with 128 added.
    pub status: i32,
    pub stdout: String,
    pub stderr: String,
}

/// The exit status, or the signal with 128 added.
pub fn exit_code(status: ExitStatus) -> i32 {
    status.code().or(status.signal().map(|signal| signal + 128)).expect("the process exited")
}

/// Writes `input` to the child and waits for it to exit.
pub fn wait_with_input(mut child: Child, input: &str) -> CommandOutput {
    let mut stdin = child.stdin.take().expect("piped stdin");
    // A command that reads no input may have exited already.
    let _ = stdin.write_all(input.as_bytes());
    drop(stdin);
    let output = child.wait_with_output().expect("run the command");
    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).expect("text");
    CommandOutput {
        status: exit_code(output.status),
        stdout: text(&output.stdout),
        stderr: text(&output.stderr),
    }
}

/// Two etcd and two Muster servers, so that each client has its own server of each kind.
pub struct Matrix {
    programs: Programs,
    etcds: [Etcd; 2],
    ours: [Cluster; 2],
}

/// A client and its server.
pub struct Pair<'a> {
    pub name: String,
    pub program: &'a Path,
    pub url: String,
}

impl Matrix {
    /// `None` when etcd or its client is not installed.
    pub fn start() -> Option<Self> {
        let programs = Programs::find()?;
        let etcds = [Etcd::start()?, Etcd::start()?];
        let matrix = Self { programs, etcds, ours: [Cluster::start(1, &[]), Cluster::start(1, &[])] };
        matrix.pairs().iter().for_each(|pair| wait_until_named(&pair.url));
        matrix.align_indexes();
        Some(matrix)
    }

    pub fn pairs(&self) -> Vec<Pair<'_>> {
        let urls = |n: usize| [("etcd", self.etcds[n].url()), ("Muster", self.ours[n].nodes[0].url())];
        let of = |(n, (client, program))| {
            urls(n).map(|(server, url)| Pair { name: format!("{client} with {server}"), program, url })
        };
        self.programs.both().into_iter().enumerate().flat_map(of).collect()
    }

    /// Brings all servers to the same index with filler writes, so that outputs are comparable. Returns that index.
    pub fn align_indexes(&self) -> u64 {
        let pairs = self.pairs();
        loop {
            let index = |pair: &Pair| {
                http::request(&pair.url, "GET", "/v2/keys/?quorum=true", None).expect("a response").index()
            };
            let indexes: Vec<u64> = pairs.iter().map(index).collect();
            let highest = indexes.iter().copied().max().expect("four");
            let lower = indexes.iter().zip(&pairs).filter(|(index, _)| **index < highest);
            let mut level = true;
            for (index, pair) in lower {
                level = false;
                for _ in *index..highest {
                    http::request(&pair.url, "PUT", "/v2/keys/_level", Some("value=")).expect("written");
                }
            }
            if level {
                return highest;
            }
        }
    }

    /// Runs a command in all pairs at once.
    fn run_all(&self, args: &[&str], input: &str) -> Vec<(String, CommandOutput)> {
        let pairs = self.pairs();
        // etcdctl's default timeouts are too short on a loaded machine.
        let args = &[&["--timeout", "60s", "--total-timeout", "60s"], args].concat()[..];
        std::thread::scope(|scope| {
            let run = |pair: &Pair| {
                let child = command(pair.program, &pair.url, args).spawn().expect("spawn the command");
                let result = wait_with_input(child, input);
                let stdout = normalize(&pair.url, result.stdout);
                let stdout = if args.contains(&"ls") { sort_listing(args, stdout) } else { stdout };
                (pair.name.clone(), CommandOutput { stdout, ..result })
            };
            let running: Vec<_> = pairs.iter().map(|pair| scope.spawn(move || run(pair))).collect();
            running.into_iter().map(|thread| thread.join().expect("no panic")).collect()
        })
    }

    /// Asserts that a command has the same output and the exit status `status` in all pairs. Returns its standard
    /// output.
    #[track_caller]
    pub fn run(&self, args: &[&str], input: &str, status: i32) -> String {
        let results = self.run_all(args, input);
        let (_, expected) = &results[0];
        assert_eq!(expected.status, status, "etcdctl {args:?}: {expected:?}");
        for (name, result) in &results[1..] {
            assert_eq!(
                (&result.stdout, result.status),
                (&expected.stdout, expected.status),
                "{name}: {args:?}: {result:?} instead of {expected:?}"
            );
            if expected.stderr.starts_with("Error:  ") {
                assert_eq!(result.stderr, expected.stderr, "{name}: {args:?}");
            }
        }
        expected.stdout.clone()
    }

    /// One request to each server.
    pub fn request(&self, method: &str, target: &str, form: Option<&str>) {
        for pair in self.pairs() {
            http::request(&pair.url, method, target, form).expect("a response");
        }
    }
}

/// Waits until the member has published its name, which advances the index shortly after startup.
fn wait_until_named(url: &str) {
    wait_for("the member to publish its name", TIMEOUT, || {
        let members = http::request(url, "GET", "/v2/members", None).expect("a response");
        !members.text().contains("\"name\":\"\"")
    });
}

/// Sorts a text listing, whose order is unspecified without `--sort`.
fn sort_listing(args: &[&str], stdout: String) -> String {
    if args.contains(&"--sort") || stdout.starts_with('{') {
        return stdout;
    }
    let mut lines: Vec<&str> = stdout.lines().collect();
    lines.sort_unstable();
    lines.iter().map(|line| format!("{line}\n")).collect()
}

/// Replaces server-specific names, ids, URLs and times with placeholders.
pub fn normalize(url: &str, mut text: String) -> String {
    let members = http::request(url, "GET", "/v2/members", None).expect("a response").json();
    for member in members["members"].as_array().expect("members") {
        for list in ["clientURLs", "peerURLs"] {
            for url in member[list].as_array().expect("URLs") {
                text = text.replace(url.as_str().expect("a URL"), list);
            }
        }
        text = text.replace(member["id"].as_str().expect("an id"), "ID");
        let name = member["name"].as_str().expect("a name");
        if !name.is_empty() {
            text = text.replace(&format!("name={name} "), "name=NAME ");
        }
    }
    let text = mask_values(&text, "TTL: ", "\n");
    let text = mask_values(&text, "\"ttl\":", "}");
    mask_values(&text, "\"expiration\":\"", "\"")
}

/// Masks each value between `before` and `after`, unless it is 0. Used for TTLs and expiry times.
fn mask_values(text: &str, before: &str, after: &str) -> String {
    let mut parts = text.split(before);
    let mut out = parts.next().unwrap_or_default().to_string();
    for part in parts {
        let end = part.find(after).expect("it ends");
        let kept = if &part[..end] == "0" { "0" } else { "SOME" };
        out.push_str(&format!("{before}{kept}{}", &part[end..]));
    }
    out
}
