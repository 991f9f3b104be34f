//! Runs every console block of the documentation on real machines and compares its output.
//!
//! A block begins with a prompt. `m2# ` is root on machine 2. `$ ` and `# ` run on a machine outside the cluster, if the
//! lab has one. The comparison ignores ids, times, larger numbers and the machine that the scheduler chose; `…` matches
//! anything. A comment `<!-- run m2# COMMAND -->` runs a hidden command. Without a command, it runs the next `sh` block.

use crate::common;

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, ChildStdin, Stdio};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use common::TIMEOUT;
use common::daemon::Daemon;
use common::lab::{Lab, expect_success, wait_for};

/// Timeout for a command that neither exits nor prints the expected output.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);
/// Time to wait for a command such as `logs -f` to exit after it has printed the expected output.
const EXIT_GRACE_PERIOD: Duration = Duration::from_secs(8);
/// Time allowed for a change to reach every machine.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Marker printed after each command's output.
const END_MARKER: &str = "@@end";

/// A documented command and its expected output.
#[derive(Debug)]
struct Step {
    line: usize,
    /// Machine number, or `None` for the user's workstation.
    machine: Option<usize>,
    command: String,
    expected: Vec<String>,
}

/// Splits a prompt line into the machine number and the command.
fn parse_prompt(line: &str) -> Option<(Option<usize>, &str)> {
    if let Some(command) = line.strip_prefix("$ ").or_else(|| line.strip_prefix("# ")) {
        return Some((None, command));
    }
    let (number, command) = line.strip_prefix('m')?.split_once("# ")?;
    Some((Some(number.parse().ok()?), command))
}

fn parse_steps(page: &str) -> Vec<Step> {
    let mut steps: Vec<Step> = Vec::new();
    let (mut in_block, mut continues, mut in_script, mut script) = (false, false, false, None);
    for (index, line) in page.lines().enumerate() {
        let begin = |(machine, command): (Option<usize>, &str)| Step {
            line: index + 1,
            machine,
            command: command.into(),
            expected: Vec::new(),
        };
        if let Some(machine) = script.take_if(|_| line == "```sh") {
            steps.push(begin((machine, "")));
            in_script = true;
        } else if in_script && line != "```" {
            steps.last_mut().expect("a current step").command.push_str(&format!("{line}\n"));
        } else if in_script {
            in_script = false;
        } else if !in_block {
            in_block = line == "```console";
            if line == "<!-- run $ -->" {
                script = Some(None);
            }
            let hidden = line.strip_prefix("<!-- run ").and_then(|rest| rest.strip_suffix(" -->"));
            steps.extend(hidden.and_then(parse_prompt).map(begin));
        } else if line == "```" {
            in_block = false;
        } else if continues {
            let step = steps.last_mut().expect("a current step");
            step.command.push_str(&format!("\n{line}"));
            continues = line.ends_with('\\');
        } else if let Some(found) = parse_prompt(line) {
            continues = line.ends_with('\\');
            steps.push(begin(found));
        } else {
            steps.last_mut().expect("a block begins with a prompt").expected.push(line.into());
        }
    }
    steps
}

/// A persistent shell, which keeps jobs and variables between commands.
struct Shell {
    child: Child,
    stdin: ChildStdin,
    output: Arc<Mutex<Vec<String>>>,
}

impl Shell {
    fn start(lab: &Lab, machine: usize) -> Self {
        let mut command = lab.machine(machine).command(&["bash", "-c", "cd /root && exec 2>&1 && exec bash"]);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("a shell");
        let (stdin, output) = (child.stdin.take().expect("keys"), child.stdout.take().expect("output"));
        let actual = Arc::new(Mutex::new(Vec::new()));
        let shared_output = Arc::clone(&actual);
        std::thread::spawn(move || {
            for line in BufReader::new(output).lines().map_while(Result::ok) {
                shared_output.lock().expect("lines").push(line);
            }
        });
        Self { child, stdin, output: actual }
    }

    fn output(&self) -> Vec<String> {
        self.output.lock().expect("lines").clone()
    }

    /// Runs a command and returns its output and whether it is still running. Stops waiting shortly after `is_enough`
    /// accepts the output.
    fn run(&mut self, command: &str, is_enough: impl Fn(&[String]) -> bool) -> (Vec<String>, bool) {
        self.output.lock().expect("lines").clear();
        // Redirect the input, so that an interactive command cannot consume the next line of the script.
        let script = format!("{{ {command}\n}} </dev/null\necho; echo '{END_MARKER}'\n");
        self.stdin.write_all(script.as_bytes()).expect("keys");
        let (started, mut enough_since) = (Instant::now(), None);
        loop {
            let mut actual = self.output();
            if let Some(end) = actual.iter().position(|line| line == END_MARKER) {
                actual.truncate(end);
                while actual.last().is_some_and(String::is_empty) {
                    actual.pop();
                }
                return (actual, false);
            }
            if is_enough(&actual) {
                let since = *enough_since.get_or_insert_with(Instant::now);
                if since.elapsed() > EXIT_GRACE_PERIOD {
                    return (actual, true);
                }
            }
            if started.elapsed() > COMMAND_TIMEOUT {
                return (actual, true);
            }
            std::thread::sleep(Duration::from_millis(50));
        }
    }
}

impl Drop for Shell {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Replaces the parts of a line that vary between runs with placeholders.
fn normalize(line: &str) -> String {
    let is_part = |letter: char| letter.is_alphanumeric() || letter == '.' || letter == '_';
    let mut words = Vec::new();
    for word in line.split_whitespace() {
        let mut text = String::new();
        let mut rest = word;
        while let Some(first) = rest.chars().next() {
            let length = rest.find(|letter: char| is_part(letter) != is_part(first)).unwrap_or(rest.len());
            let (part, others) = rest.split_at(length);
            text.push_str(&if is_part(first) { placeholder(part) } else { part.to_string() });
            rest = others;
        }
        words.push(text.replace("M/#", "M"));
    }
    words.join(" ")
}

/// Returns a placeholder if `part` is an id, time, address, machine or multi-digit number; otherwise `part`.
fn placeholder(part: &str) -> String {
    // fleet marks a truncated id with three dots.
    let part = part.trim_end_matches("...");
    let is_hex = part.len() >= 7 && part.chars().all(|letter| letter.is_ascii_hexdigit());
    let has_digit = part.chars().any(|letter| letter.is_ascii_digit());
    let is_machine = matches!(part, "m1" | "m2" | "m3");
    let is_span = has_digit
        && part.trim_end_matches(['d', 'h', 'm', 's']).len() < part.len()
        && part.chars().all(|letter| letter.is_ascii_digit() || "dhms.".contains(letter));
    let is_time = part.len() > 2
        && part.starts_with(|letter: char| letter.is_ascii_digit())
        && part.chars().all(|letter| letter.is_ascii_digit() || "TZ.".contains(letter));
    let is_month = "Jan Feb Mar Apr May Jun Jul Aug Sep Oct Nov Dec".split(' ').any(|month| month == part);
    let is_number = part.len() > 1 && part.chars().all(|letter| letter.is_ascii_digit() || letter == '.');
    match () {
        () if is_machine => "M".into(),
        () if is_hex || is_span || is_time || is_month || is_number => "#".into(),
        () => part.into(),
    }
}

/// Whether an output line matches the documented line, in which `…` matches anything.
fn line_matches(expected: &str, actual: &str) -> bool {
    let actual = normalize(actual);
    if !expected.contains('…') {
        return normalize(expected) == actual;
    }
    let mut rest = actual.as_str();
    expected.split('…').all(|piece| {
        // A word that is cut off is not compared.
        let whole = if expected.ends_with(piece) {
            piece
        } else {
            piece.rsplit_once(' ').map_or("", |(whole, _)| whole)
        };
        let known = normalize(whole);
        rest.find(&known).map(|at| rest = &rest[at + known.len()..]).is_some()
    })
}

/// Returns the missing and the unexpected output lines.
fn differences(expected: &[String], actual: &[String]) -> Vec<String> {
    let mut left: Vec<&String> = actual.iter().filter(|line| !line.trim().is_empty()).collect();
    let mut missing = Vec::new();
    for line in expected.iter().filter(|line| line.trim() != "…" && !line.trim().is_empty()) {
        match left.iter().position(|actual| line_matches(line, actual)) {
            Some(found) => drop(left.remove(found)),
            None => missing.push(format!("missing: {line}")),
        }
    }
    let is_whole = !expected.is_empty() && !expected.iter().any(|line| line.trim() == "…");
    if is_whole {
        missing.extend(left.into_iter().map(|line| format!("besides: {line}")));
    }
    missing
}

/// Runs a page's commands in order and returns the mismatches.
fn check_page(lab: &Lab, page: &str, workstation: usize) -> Vec<String> {
    let text = std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(page)).expect("the page");
    let mut shells: BTreeMap<usize, Shell> = BTreeMap::new();
    let (mut token, mut mismatches, mut open) = (String::new(), Vec::new(), Vec::new());
    for step in parse_steps(&text) {
        let machine = step.machine.unwrap_or(workstation);
        let shell = shells.entry(machine).or_insert_with(|| Shell::start(lab, machine));
        // The documentation abbreviates join tokens, so substitute the real one.
        let command = match step.command.split_once("muster1_") {
            Some((before, rest)) => {
                format!("{before}{token}{}", rest.split_once('…').map_or("", |(_, rest)| rest))
            }
            None => step.command.clone(),
        };
        let is_missing = |actual: &[String]| {
            differences(&step.expected, actual).iter().any(|what| what.starts_with("missing"))
        };
        let (mut actual, is_running) =
            shell.run(&command, |actual| !step.expected.is_empty() && !is_missing(actual));
        let mut differing = differences(&step.expected, &actual);
        // Retry read-only commands until earlier changes have propagated.
        let started = Instant::now();
        while !is_running
            && !differing.is_empty()
            && is_read_only(&command)
            && started.elapsed() < SETTLE_TIMEOUT
        {
            std::thread::sleep(Duration::from_millis(500));
            actual = shell.run(&command, |_| false).0;
            differing = differences(&step.expected, &actual);
        }
        if is_running {
            // Leave the command running and ignore further output, like a reader who opens another terminal.
            differing.retain(|what| what.starts_with("missing"));
            open.extend(shells.remove(&machine));
        }
        if let Some(found) =
            actual.iter().flat_map(|line| line.split_whitespace()).find(|word| word.starts_with("muster1_"))
        {
            token = found.to_string();
        }
        if !differing.is_empty() {
            mismatches.push(format!(
                "{page}:{}: {command}\n  {}\n  actual output:\n    {}",
                step.line,
                differing.join("\n  "),
                actual.join("\n    ")
            ));
        }
    }
    mismatches
}

fn is_read_only(command: &str) -> bool {
    ["status", " ls", " get ", "list-", "cat ", "doctor"].iter().any(|word| command.contains(word))
}

/// Returns the pages with console blocks that do not create their own cluster.
fn other_pages() -> Vec<String> {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("contrib/doc");
    let names =
        std::fs::read_dir(directory).expect("the pages").map(|entry| entry.expect("a page").file_name());
    let mut pages: Vec<String> =
        names.map(|name| format!("contrib/doc/{}", name.to_string_lossy())).collect();
    pages.retain(|page| page.ends_with(".md"));
    pages.retain(|page| {
        let text =
            std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(page)).expect("the page");
        text.contains("```console") && !text.contains("\nm1# muster init")
    });
    pages.sort();
    pages
}

/// Starts an etcd with a few keys in the lab's network, as the cluster to migrate from.
fn start_etcd(lab: &Lab) -> (Daemon, tempfile::TempDir) {
    const URL: &str = "http://10.77.0.1:2379";
    let directory = tempfile::tempdir().expect("create a directory");
    let mut command =
        lab.exec(&["etcd", "--enable-v2", "--listen-client-urls", URL, "--advertise-client-urls", URL]);
    command
        .args(["--listen-peer-urls", "http://127.0.0.1:2380", "--data-dir"])
        .arg(directory.path().join("data"));
    let daemon = Daemon::start(&mut command, &directory.path().join("said"));
    for (key, value) in [("colour", "blue"), ("size", "7")] {
        let address = format!("{URL}/v2/keys/app/{key}");
        let form = format!("value={value}");
        let put = [
            "curl",
            "--silent",
            "--fail",
            "--retry",
            "30",
            "--retry-connrefused",
            "-XPUT",
            "-d",
            &form,
            &address,
        ];
        expect_success(&mut lab.exec(&put));
    }
    (daemon, directory)
}

#[track_caller]
fn assert_no_mismatches(mismatches: &[String]) {
    assert!(
        mismatches.is_empty(),
        "{} commands differ from the documentation:\n\n{}",
        mismatches.len(),
        mismatches.join("\n\n")
    );
}

#[test]
fn tour_examples_match_output() {
    let lab = Lab::up_installed(4);
    assert_no_mismatches(&check_page(&lab, "contrib/doc/tour.md", 4));
}

#[test]
fn certificate_examples_match_output() {
    let lab = Lab::up_installed(3);
    assert_no_mismatches(&check_page(&lab, "contrib/doc/certificates.md", 3));
}

#[test]
fn other_examples_match_output() {
    let lab = Lab::up_installed(4);
    let line = lab.machine(1).ok(&["muster", "init"]);
    for number in 2..=3 {
        lab.machine(number).ok(&["sh", "-c", &line]);
    }
    wait_for("all machines", TIMEOUT, || (1..=3).all(|number| lab.machine(1).sees(&format!("m{number}"))));
    let _old = start_etcd(&lab);
    let mismatches: Vec<String> = other_pages().iter().flat_map(|page| check_page(&lab, page, 4)).collect();
    assert_no_mismatches(&mismatches);
}

#[test]
fn comparison_ignores_only_variable_parts() {
    assert!(line_matches(
        "web@1.service: active (running) on m1/8cd4acaf",
        "web@1.service: active (running) on m3/0123abcd"
    ));
    assert!(!line_matches("web@1.service: active", "web@2.service: active"));
    assert!(line_matches(
        "muster: web@4.service cannot be placed: …",
        "muster: web@4.service cannot be placed: m2 is full"
    ));
    assert!(!line_matches("db: at most 1 of 3 may be unavailable", "db: at most 2 of 3 may be unavailable"));
    assert_eq!(differences(&["a".into()], &["a".into(), "b".into()]), ["besides: b"]);
    assert_eq!(differences(&["a".into(), "…".into()], &["b".into()]), ["missing: a"]);
}
