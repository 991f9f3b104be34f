//! Corrupts each file of a data directory, after SIGKILL and after a clean shutdown. The node must either refuse to
//! start and report the corruption, or start with every acknowledged write.

use crate::common;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use common::http::Connection;
use common::ports::free_ports;
use tempfile::TempDir;

/// Number of positions corrupted per file; `MUSTER_TORTURE_PLACES` overrides it.
const POSITIONS_PER_FILE: usize = 3;

/// Time within which a node must serve requests or exit.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// Keys that are written, some of them several times.
const KEYS: usize = 400;

type AcknowledgedWrites = BTreeMap<String, String>;

/// A single store node that is killed on drop.
struct Node {
    url: String,
    child: Child,
    log: PathBuf,
}

impl Node {
    fn launch(data: &Path, log: &Path) -> Self {
        let ports = free_ports(2);
        let [client, peer] = [ports[0], ports[1]].map(|port| format!("http://127.0.0.1:{port}"));
        // The member ID derives from the advertised peer URL, so that must be constant. Nothing connects to it.
        let own = "http://127.0.0.1:1";
        let child = Command::new(env!("CARGO_BIN_EXE_muster"))
            .args([
                "store",
                "--name",
                "n",
                "--listen-client-urls",
                &client,
                "--advertise-client-urls",
                &client,
            ])
            .args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", own])
            .args(["--initial-cluster", &format!("n={own}"), "--snapshot-count", "250"])
            .args(["--heartbeat-interval", "10", "--election-timeout", "50"])
            .arg("--data-dir")
            .arg(data)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(fs::File::create(log).expect("a log file"))
            .spawn()
            .expect("the node starts");
        Self { url: client, child, log: log.to_path_buf() }
    }

    /// Waits until the node is healthy (`true`) or has exited (`false`).
    fn starts_serving(&mut self) -> bool {
        let until = Instant::now() + START_TIMEOUT;
        loop {
            if let Some(status) = self.child.try_wait().expect("poll the node process") {
                assert!(!status.success(), "the node exited with status 0");
                return false;
            }
            let answer = common::http::request(&self.url, "GET", "/health", None);
            if answer.is_ok_and(|answer| answer.status == 200) {
                return true;
            }
            assert!(Instant::now() < until, "neither serves nor ends:\n{}", self.read_log());
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    fn read_log(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }

    /// Returns the acknowledged keys that the node lacks or holds with another value.
    fn missing_keys(&self, written: &AcknowledgedWrites) -> Vec<String> {
        let answer = common::http::request(&self.url, "GET", "/v2/keys/d?recursive=true", None)
            .expect("receive a response");
        let answer = answer.json();
        let nodes = answer["node"]["nodes"].as_array().cloned().unwrap_or_default();
        let found: BTreeMap<&str, &str> =
            nodes.iter().filter_map(|node| Some((node["key"].as_str()?, node["value"].as_str()?))).collect();
        written
            .iter()
            .filter(|(k, v)| found.get(k.as_str()) != Some(&v.as_str()))
            .map(|(k, _)| k.clone())
            .collect()
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        // The process may already have exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Fills a data directory with snapshots and log segments and returns the acknowledged writes.
fn fill(data: &Path, clean: bool) -> AcknowledgedWrites {
    let mut node = Node::launch(data, &data.with_extension("fill.log"));
    assert!(node.starts_serving(), "{}", node.read_log());
    let mut written = AcknowledgedWrites::new();
    let mut connection = Connection::open(&node.url).expect("set up the connection");
    for round in 0..3 {
        for key in 0..KEYS {
            if round > 0 && key % 3 != round {
                continue;
            }
            let (key, long) = (format!("/d/{key}"), if key % 40 == 7 { 90_000 } else { 600 });
            let value = format!("{round}-{}", "x".repeat(long));
            let put = connection.request("PUT", &format!("/v2/keys{key}"), Some(&format!("value={value}")));
            assert!(put.is_ok_and(|answer| answer.status < 300));
            written.insert(key, value);
        }
    }
    let signal = if clean { nix::sys::signal::Signal::SIGTERM } else { nix::sys::signal::Signal::SIGKILL };
    let pid = nix::unistd::Pid::from_raw(i32::try_from(node.child.id()).expect("a process id"));
    nix::sys::signal::kill(pid, signal).expect("the node takes signals");
    node.child.wait().expect("it ended");
    written
}

fn files(directory: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory).expect("access the directory") {
        let path = entry.expect("an entry").path();
        if path.is_dir() { found.extend(files(&path)) } else { found.push(path) }
    }
    found.sort();
    found
}

fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("access the directory");
    for entry in fs::read_dir(from).expect("access the directory") {
        let path = entry.expect("an entry").path();
        let target = to.join(path.file_name().expect("a name"));
        if path.is_dir() {
            copy(&path, &target);
        } else {
            fs::copy(&path, target).expect("a copy");
        }
    }
}

/// Returns a file's length without trailing zeros, because log segments are preallocated.
fn used_length(file: &Path) -> usize {
    let bytes = fs::read(file).expect("the file");
    bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1)
}

#[derive(Clone, Copy, Debug)]
enum Damage {
    /// Flips one bit at this offset.
    Flip(usize),
    /// Truncates the file at this offset.
    Cut(usize),
    /// Zeroes 4 KiB from this offset.
    Zero(usize),
    /// Deletes the file.
    Gone,
}

impl Damage {
    fn apply(self, path: &Path) {
        let mut bytes = fs::read(path).expect("the file");
        match self {
            Self::Flip(at) => bytes[at] ^= 1 << (at % 8),
            Self::Cut(at) => bytes.truncate(at),
            Self::Zero(at) => {
                let end = bytes.len().min(at + 4096);
                bytes[at..end].fill(0);
            }
            Self::Gone => return fs::remove_file(path).expect("the file goes"),
        }
        fs::write(path, bytes).expect("the damage");
    }
}

/// A seeded random number generator.
struct Xorshift(u64);

impl Xorshift {
    fn below(&mut self, limit: usize) -> usize {
        // xorshift64
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        usize::try_from(self.0 % limit.max(1) as u64).expect("it is below a usize")
    }
}

fn env_number(name: &str, default: usize) -> usize {
    std::env::var(name).ok().map_or(default, |text| text.parse().unwrap_or_else(|e| panic!("{name}: {e}")))
}

/// Corrupts a copy of `base` and starts a node on it.
///
/// # Errors
/// An acknowledged write is lost, or the node does not report the corruption on every start.
fn start_on_corrupted_copy(
    base: &Path,
    file: &Path,
    damage: Damage,
    written: &AcknowledgedWrites,
) -> Result<StartOutcome, String> {
    let directory = TempDir::new().expect("create a temporary directory");
    let data = directory.path().join("data");
    copy(base, &data);
    damage.apply(&data.join(file));
    let mut node = Node::launch(&data, &directory.path().join("log"));
    if node.starts_serving() {
        let missing = node.missing_keys(written);
        return if missing.is_empty() {
            Ok(StartOutcome::Intact)
        } else {
            Err(format!("{} acknowledged writes are silently lost: {missing:?}", missing.len()))
        };
    }
    let log = node.read_log();
    let last = log.lines().rfind(|line| line.starts_with("muster:")).unwrap_or_default();
    // A changed format number cannot be told from a file of another version.
    let is_named = last.contains("damaged") || file == Path::new("version") && last.contains(" format ");
    if !last.contains(&data.display().to_string()) || !is_named {
        return Err(format!("the damage is not named:\n{log}"));
    }
    let mut again = Node::launch(&data, &directory.path().join("log"));
    if again.starts_serving() {
        return Err(format!("it refused once, and at the next start all seems well:\n{log}"));
    }
    Ok(StartOutcome::Refused(last.to_string()))
}

enum StartOutcome {
    /// The node refused to start with this message.
    Refused(String),
    /// The node started with every acknowledged write.
    Intact,
}

fn corrupt_each_file(clean: bool) {
    let seed = env_number("MUSTER_TORTURE_SEED", 1);
    let positions = env_number("MUSTER_TORTURE_PLACES", POSITIONS_PER_FILE);
    let mut rng = Xorshift(0x9E37_79B9_7F4A_7C15 ^ ((seed as u64) << 1) ^ u64::from(clean));
    let directory = TempDir::new().expect("create a temporary directory");
    let base = directory.path().join("base");
    let written = fill(&base, clean);
    let (mut refused, mut intact) = (0, 0);
    let mut failures = Vec::new();
    for file in files(&base) {
        let length = used_length(&file);
        let name = file.strip_prefix(&base).expect("below the folder").to_path_buf();
        let mut damages = vec![Damage::Gone];
        // The log holds most of the data.
        let weight = if name.starts_with("log") { 4 } else { 1 };
        for _ in 0..positions * weight {
            if length > 0 {
                damages.push(Damage::Flip(rng.below(length)));
            }
        }
        for _ in 0..(positions * weight).div_ceil(3) {
            let last = length.saturating_sub(1 + rng.below(6000));
            damages.extend([rng.below(length), last].map(Damage::Zero));
            damages.extend([rng.below(length), last].map(Damage::Cut));
        }
        for damage in damages {
            match start_on_corrupted_copy(&base, &name, damage, &written) {
                Ok(StartOutcome::Refused(message)) => {
                    refused += 1;
                    println!(
                        "{} {damage:?}: {}",
                        name.display(),
                        message.chars().take(300).collect::<String>()
                    );
                }
                Ok(StartOutcome::Intact) => {
                    intact += 1;
                    println!("{} {damage:?}: nothing lost", name.display());
                }
                Err(reason) => failures.push(format!("{} {damage:?}: {reason}", name.display())),
            }
        }
    }
    println!("seed {seed}: {refused} refused by name, {intact} without any loss");
    assert!(failures.is_empty(), "{} of them went wrong:\n{}", failures.len(), failures.join("\n"));
    assert!(refused > 0, "no damage was noticed");
}

#[test]
fn corruption_after_sigkill_is_reported_or_harmless() {
    corrupt_each_file(false);
}

#[test]
fn corruption_after_clean_shutdown_is_reported_or_harmless() {
    corrupt_each_file(true);
}
