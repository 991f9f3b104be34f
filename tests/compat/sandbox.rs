//! Observes a binary in a temporary directory, apart from this computer's configuration, cluster and system bus.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::symlink;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use tempfile::TempDir;

use crate::common::daemon::Daemon;
use crate::common::http::{Connection, RawResponse};
use crate::common::ports::free_ports;
use crate::facts::{self, Facts};

const METHODS: [&str; 6] = ["GET", "HEAD", "PUT", "POST", "PATCH", "DELETE"];
/// Variables that each hold the URL of a reserved loopback port. Nothing listens on `CLOSED`.
const URL_VARIABLES: [&str; 7] = ["STORE", "PEER", "AGENT", "REBOOTD", "DNS", "DNS_METRICS", "CLOSED"];
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Default)]
pub struct Observation {
    pub facts: Facts,
    /// Raw output, which is not compared.
    pub output: String,
}

pub struct Sandbox {
    daemons: Vec<Daemon>,
    urls: BTreeMap<&'static str, String>,
    /// The transcript's directory, which steps know as `$DATA`.
    data_directory: PathBuf,
    /// A socket that never replies. An agent that uses it as its bus serves its API but cannot act.
    _silent_bus: UnixListener,
    directory: TempDir,
}

impl Sandbox {
    pub fn new(binary: &Path, data_directory: &Path) -> Self {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let binary = binary.canonicalize().expect("the binary exists");
        for name in ["muster", "etcd", "etcd2", "etcdctl", "etcdutl", "fleetctl", "locksmithctl"] {
            symlink(&binary, directory.path().join(name)).expect("a link");
        }
        std::fs::write(directory.path().join("profile"), include_str!("profile.sh")).expect("a file");
        let bus = UnixListener::bind(directory.path().join("silent-bus")).expect("a socket");
        let urls = free_ports(URL_VARIABLES.len()).into_iter().map(|port| format!("http://127.0.0.1:{port}"));
        Self {
            daemons: Vec::new(),
            urls: URL_VARIABLES.into_iter().zip(urls).collect(),
            data_directory: data_directory.into(),
            _silent_bus: bus,
            directory,
        }
    }

    /// Runs one step of a transcript.
    pub fn observe(&mut self, step: &str) -> Observation {
        match step.split_once(' ').expect("a step has a kind and an argument") {
            ("$", line) => self.run(line, facts::of_json),
            ("=", line) => {
                self.run(line, |text| text.lines().map(|line| format!("prints {line:?}")).collect())
            }
            ("&", line) => {
                let log = self.directory.path().join(format!("daemon-{}.log", self.daemons.len()));
                let mut command = self.shell(&format!("exec env {line}"));
                self.daemons.push(Daemon::start(&mut command, &log));
                Observation::default()
            }
            ("*", request) => {
                let mut all = Observation::default();
                for method in METHODS {
                    let one = self.observe(&format!("{method} {request}"));
                    all.facts.extend(one.facts.iter().map(|fact| format!("{method} {fact}")));
                    all.output += &one.output;
                }
                all
            }
            (method, request) => match self.send(method, request) {
                Ok(response) => Observation { facts: facts::of_response(&response), output: response.text() },
                Err(error) => Observation { facts: Facts::new(), output: error.to_string() },
            },
        }
    }

    pub fn shell(&self, line: &str) -> Command {
        let mut command = Command::new("/bin/sh");
        command.arg("-c").arg(format!(". ./profile; {line}")).current_dir(self.directory.path());
        command.env_clear().envs(&self.urls).env("DATA", &self.data_directory);
        command
    }

    fn run(&self, line: &str, facts_of: fn(&str) -> Facts) -> Observation {
        let output = self.shell(line).output().expect("the shell starts");
        let stdout = String::from_utf8_lossy(&output.stdout);
        let mut facts = facts_of(&stdout);
        facts.extend(output.status.code().map(|code| format!("exit {code}")));
        Observation { facts, output: format!("{}{stdout}", String::from_utf8_lossy(&output.stderr)) }
    }

    /// Sends a request of the form `$URL/PATH [BODY]`.
    fn send(&self, method: &str, request: &str) -> io::Result<RawResponse> {
        let (target, body) = request.split_once(' ').unwrap_or((request, ""));
        let (variable, path) = target.trim_start_matches('$').split_once('/').expect("a path");
        let mut connection = Connection::open_with_timeout(&self.urls[variable], REQUEST_TIMEOUT)?;
        let format = if body.starts_with(['{', '[']) { "json" } else { "x-www-form-urlencoded" };
        let (host, length) = (connection.host(), body.len());
        let text = format!(
            "{method} /{path} HTTP/1.1\r\nHost: {host}\r\nFleet-Lock-Protocol: true\r\nMuster-Dashboard: 1\r\n\
             Content-Type: application/{format}\r\nContent-Length: {length}\r\n\r\n{body}"
        );
        connection.send_raw(text.as_bytes())?;
        let head = connection.read_head()?;
        connection.read_body(method, head)
    }
}
