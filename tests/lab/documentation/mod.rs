//! Runs every console block of the documentation on real machines and compares its output.
//!
//! A block begins with a prompt. `m2# ` is root on machine 2. `$ ` and `# ` run on a machine outside the cluster, if the
//! lab has one. The comparison ignores ids, times, larger numbers and the machine that the scheduler chose; `…` matches
//! anything. A command without documented output must succeed. A comment `<!-- run m2# COMMAND -->` runs a hidden
//! command. Without a command, it runs the next `sh` block. `<!-- write m2# FILE -->` saves the next block in a file.
//! [`guides`] has stricter rules and more comments.

mod guides;
mod reboot_hooks;

use crate::common;

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, ChildStdin, Stdio};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use common::TIMEOUT;
use common::daemon::Daemon;
use common::lab::{Lab, expect_success, step, wait_for};

/// Timeout for a command that neither exits nor prints the expected output.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);
/// Time to wait for a command such as `logs -f` to exit after it has printed the expected output.
const EXIT_GRACE_PERIOD: Duration = Duration::from_secs(8);
/// Time allowed for a change to reach every machine.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Marker printed after each command's output, followed by the exit status.
const END_MARKER: &str = "@@end ";

#[derive(Clone, Copy, Debug, PartialEq)]
enum Action {
    Run,
    /// Runs the command until it succeeds.
    Repeat,
    KillMachine,
}

/// A documented command and its expected output.
#[derive(Debug)]
struct Step {
    line: usize,
    /// Machine number, or `None` for the user's workstation.
    machine: Option<usize>,
    action: Action,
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
    let mut lines = page.lines().zip(1..);
    let step = |line, (machine, command): (Option<usize>, &str), action| Step {
        line,
        machine,
        action,
        command: command.into(),
        expected: Vec::new(),
    };
    let is_fence = |(line, _): &(&str, usize)| line.starts_with("```");
    while let Some((line, number)) = lines.next() {
        if line == "```console" {
            let mut continues = false;
            for (line, number) in lines.by_ref().take_while(|it| !is_fence(it)) {
                if continues {
                    steps.last_mut().expect("a current step").command.push_str(&format!("\n{line}"));
                } else if let Some(prompt) = parse_prompt(line) {
                    steps.push(step(number, prompt, Action::Run));
                } else {
                    steps.last_mut().expect("a block begins with a prompt").expected.push(line.into());
                    continue;
                }
                continues = line.ends_with('\\');
            }
            continue;
        }
        let Some(comment) = line.strip_prefix("<!-- ").and_then(|rest| rest.strip_suffix("-->")) else {
            continue;
        };
        let (verb, rest) = comment.split_once(' ').expect("a verb and a prompt");
        let (machine, argument) = parse_prompt(rest).expect("a prompt");
        let mut next_block = || -> String {
            lines.find(is_fence).expect("a block");
            lines.by_ref().take_while(|it| !is_fence(it)).map(|(line, _)| format!("{line}\n")).collect()
        };
        let (command, action) = match (verb, argument.trim_end()) {
            ("run", "") => (next_block(), Action::Run),
            ("run", command) => (command.into(), Action::Run),
            ("write", file) => (format!("cat >{file} <<'THE-END'\n{}THE-END", next_block()), Action::Run),
            ("until", command) => (command.into(), Action::Repeat),
            ("kill", "") => (String::new(), Action::KillMachine),
            _ => panic!("line {number}: unknown comment {line}"),
        };
        steps.push(step(number, (machine, &command), action));
    }
    steps
}

fn read_steps(page: &str) -> Vec<Step> {
    parse_steps(&std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(page)).expect("the page"))
}

/// The join token that a page's commands have printed last. The documentation abbreviates it.
#[derive(Default)]
struct JoinToken(String);

impl JoinToken {
    fn update_from(&mut self, output: &[String]) {
        let mut words = output.iter().flat_map(|line| line.split_whitespace());
        if let Some(found) = words.find(|word| word.starts_with("muster1_")) {
            self.0 = found.into();
        }
    }

    fn insert_into(&self, command: &str) -> String {
        let Some((before, rest)) = command.split_once("muster1_") else { return command.into() };
        format!("{before}{}{}", self.0, rest.split_once('…').map_or("", |(_, rest)| rest))
    }
}

/// A persistent shell, which keeps jobs and variables between commands.
struct Shell {
    child: Child,
    stdin: ChildStdin,
    output: Arc<Mutex<Vec<String>>>,
}

impl Shell {
    fn start(lab: &Lab, machine: usize) -> Self {
        Self::run_as(lab, machine, &["bash", "-c", "cd /root && exec 2>&1 && exec bash"])
    }

    fn run_as(lab: &Lab, machine: usize, shell: &[&str]) -> Self {
        let mut command = lab.machine(machine).command(shell);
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

    /// Runs a command and returns its output and exit status, or no status if it is still running. Stops waiting
    /// shortly after `is_enough` accepts the output.
    fn run(
        &mut self,
        command: &str,
        timeout: Duration,
        is_enough: impl Fn(&[String]) -> bool,
    ) -> (Vec<String>, Option<u8>) {
        self.output.lock().expect("lines").clear();
        // Redirect the input, so that an interactive command cannot consume the next line of the script.
        let script = format!("{{ {command}\n}} </dev/null\nprintf '\\n{END_MARKER}%s\\n' $?\n");
        self.stdin.write_all(script.as_bytes()).expect("keys");
        let (started, mut enough_since) = (Instant::now(), None);
        loop {
            let mut actual = self.output();
            if let Some(end) = actual.iter().position(|line| line.starts_with(END_MARKER)) {
                let status = actual[end][END_MARKER.len()..].parse().expect("an exit status");
                actual.truncate(end);
                while actual.last().is_some_and(String::is_empty) {
                    actual.pop();
                }
                return (actual, Some(status));
            }
            if is_enough(&actual) {
                let since = *enough_since.get_or_insert_with(Instant::now);
                if since.elapsed() > EXIT_GRACE_PERIOD {
                    return (actual, None);
                }
            }
            if started.elapsed() > timeout {
                return (actual, None);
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
    let mut shells: BTreeMap<usize, Shell> = BTreeMap::new();
    let (mut token, mut mismatches, mut open) = (JoinToken::default(), Vec::new(), Vec::new());
    for step in read_steps(page) {
        assert_eq!(step.action, Action::Run, "{page}:{}: this comment works only in guides", step.line);
        let machine = step.machine.unwrap_or(workstation);
        let shell = shells.entry(machine).or_insert_with(|| Shell::start(lab, machine));
        let command = token.insert_into(&step.command);
        let is_missing = |actual: &[String]| {
            differences(&step.expected, actual).iter().any(|what| what.starts_with("missing"))
        };
        let (mut actual, status) =
            shell.run(&command, COMMAND_TIMEOUT, |actual| !step.expected.is_empty() && !is_missing(actual));
        let is_running = status.is_none();
        let mut differing = differences(&step.expected, &actual);
        // Retry read-only commands until earlier changes have propagated.
        let started = Instant::now();
        while !is_running
            && !differing.is_empty()
            && is_read_only(&command)
            && started.elapsed() < SETTLE_TIMEOUT
        {
            std::thread::sleep(Duration::from_millis(500));
            actual = shell.run(&command, COMMAND_TIMEOUT, |_| false).0;
            differing = differences(&step.expected, &actual);
        }
        if is_running {
            // Leave the command running and ignore further output, like a reader who opens another terminal.
            differing.retain(|what| what.starts_with("missing"));
            open.extend(shells.remove(&machine));
        }
        if step.expected.is_empty() && status != Some(0) {
            differing.push(format!("status {status:?}"));
        }
        token.update_from(&actual);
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

/// Returns the reference pages with console blocks that do not create their own cluster. `MUSTER_DOC_PAGES="units jobs"`
/// selects some of them.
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
    if let Ok(selected) = std::env::var("MUSTER_DOC_PAGES") {
        pages.retain(|page| selected.split(' ').any(|name| page.ends_with(&format!("/{name}.md"))));
    }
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

/// Follows the README as the user ann of the `workstation`. Each command must succeed, and print no undocumented line.
pub fn follow_readme(lab: &Lab, workstation: usize) {
    let (mut shells, started) = (BTreeMap::new(), Instant::now());
    for step in read_steps("README.md") {
        let shell = shells.entry(step.machine).or_insert_with(|| match step.machine {
            Some(machine) => Shell::start(lab, machine),
            None => Shell::run_as(lab, workstation, &["runuser", "-l", "ann", "-c", "exec 2>&1; exec bash"]),
        });
        let (output, status) = shell.run(&step.command, guides::STEP_TIMEOUT, |_| false);
        println!("$ {}    (ended after {:.1?})\n{}", step.command, started.elapsed(), output.join("\n"));
        assert_eq!(
            (status, differences(&step.expected, &output)),
            (Some(0), Vec::new()),
            "README.md:{}",
            step.line
        );
    }
}

#[test]
fn tour_examples_match_output() {
    let lab = Lab::up_installed(4);
    assert_no_mismatches(&check_page(&lab, "contrib/doc/guides/tour.md", 4));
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
    let check = |page: &String| step(page, || check_page(&lab, page, 4));
    let mismatches: Vec<String> = other_pages().iter().flat_map(check).collect();
    assert_no_mismatches(&mismatches);
}

#[test]
fn comments_and_blocks_become_steps() {
    let page =
        "<!-- write m2# a -->\n```ini\nx\n```\n```console\n$ one \\\n  two\nout\n```\n<!-- kill m3# -->\n";
    let steps = parse_steps(page);
    let steps: Vec<_> =
        steps.iter().map(|it| (it.machine, it.action, &*it.command, it.expected.len())).collect();
    let expected = [
        (Some(2), Action::Run, "cat >a <<'THE-END'\nx\nTHE-END", 0),
        (None, Action::Run, "one \\\n  two", 1),
        (Some(3), Action::KillMachine, "", 0),
    ];
    assert_eq!(steps, expected);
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
