//! The documentation is true: every console block in it is run on real machines, and prints what stands there.
//!
//! A block begins with a prompt: `m2# ` is root on machine 2, `$ ` and `# ` are somebody on a machine that belongs to no cluster where there is one.
//! What differs each time (ids, times, larger numbers, the machine that the engine chose) is left out of the comparison, `…` stands for anything. A comment
//! `<!-- run m2# COMMAND -->` is run as well, and no reader sees it; without a command it has the next block of `sh` run.

use crate::common;

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, ChildStdin, Stdio};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use common::daemon::Daemon;
use common::lab::{Lab, expect_success, wait_for};

/// How long a command may take that does not say what stands there.
const LIMIT: Duration = Duration::from_secs(60);
/// One that has said everything and goes on, such as `logs -f`, is ended after that.
const GOES_ON: Duration = Duration::from_secs(8);
/// How long a cluster may take until every machine knows what was done.
const SETTLED: Duration = Duration::from_secs(15);
/// Follows on each command's output.
const END: &str = "@@end";

/// A command of a page, and what it prints there.
#[derive(Debug)]
struct Step {
    line: usize,
    /// `None`: somebody's own computer.
    machine: Option<usize>,
    command: String,
    expected: Vec<String>,
}

/// Whose prompt a line begins with, and the command behind it.
fn prompt(line: &str) -> Option<(Option<usize>, &str)> {
    if let Some(command) = line.strip_prefix("$ ").or_else(|| line.strip_prefix("# ")) {
        return Some((None, command));
    }
    let (number, command) = line.strip_prefix('m')?.split_once("# ")?;
    Some((Some(number.parse().ok()?), command))
}

fn steps(page: &str) -> Vec<Step> {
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
            steps.last_mut().expect("it was begun").command.push_str(&format!("{line}\n"));
        } else if in_script {
            in_script = false;
        } else if !in_block {
            in_block = line == "```console";
            if line == "<!-- run $ -->" {
                script = Some(None);
            }
            let hidden = line.strip_prefix("<!-- run ").and_then(|rest| rest.strip_suffix(" -->"));
            steps.extend(hidden.and_then(prompt).map(begin));
        } else if line == "```" {
            in_block = false;
        } else if continues {
            let step = steps.last_mut().expect("it was begun");
            step.command.push_str(&format!("\n{line}"));
            continues = line.ends_with('\\');
        } else if let Some(found) = prompt(line) {
            continues = line.ends_with('\\');
            steps.push(begin(found));
        } else {
            steps.last_mut().expect("a block begins with a prompt").expected.push(line.into());
        }
    }
    steps
}

/// A shell that stays, so that jobs and variables do.
struct Shell {
    child: Child,
    keys: ChildStdin,
    said: Arc<Mutex<Vec<String>>>,
}

impl Shell {
    fn start(lab: &Lab, machine: usize) -> Self {
        let mut command = lab.machine(machine).command(&["bash", "-c", "cd /root && exec 2>&1 && exec bash"]);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("a shell");
        let (keys, output) = (child.stdin.take().expect("keys"), child.stdout.take().expect("output"));
        let said = Arc::new(Mutex::new(Vec::new()));
        let heard = Arc::clone(&said);
        std::thread::spawn(move || {
            for line in BufReader::new(output).lines().map_while(Result::ok) {
                heard.lock().expect("lines").push(line);
            }
        });
        Self { child, keys, said }
    }

    fn said(&self) -> Vec<String> {
        self.said.lock().expect("lines").clone()
    }

    /// Runs a command, and gives what it prints until it ends, or goes on although there `is_enough`: then with `true`.
    fn run(&mut self, command: &str, is_enough: impl Fn(&[String]) -> bool) -> (Vec<String>, bool) {
        self.said.lock().expect("lines").clear();
        // One that asks for something must not take the next line for the answer.
        let script = format!("{{ {command}\n}} </dev/null\necho; echo '{END}'\n");
        self.keys.write_all(script.as_bytes()).expect("keys");
        let (began, mut enough_since) = (Instant::now(), None);
        loop {
            let mut said = self.said();
            if let Some(end) = said.iter().position(|line| line == END) {
                said.truncate(end);
                while said.last().is_some_and(String::is_empty) {
                    said.pop();
                }
                return (said, false);
            }
            if is_enough(&said) {
                let since = *enough_since.get_or_insert_with(Instant::now);
                if since.elapsed() > GOES_ON {
                    return (said, true);
                }
            }
            if began.elapsed() > LIMIT {
                return (said, true);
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

/// A line without what differs each time.
fn bare(line: &str) -> String {
    let is_part = |letter: char| letter.is_alphanumeric() || letter == '.' || letter == '_';
    let mut words = Vec::new();
    for word in line.split_whitespace() {
        let mut text = String::new();
        let mut rest = word;
        while let Some(first) = rest.chars().next() {
            let length = rest.find(|letter: char| is_part(letter) != is_part(first)).unwrap_or(rest.len());
            let (part, others) = rest.split_at(length);
            text.push_str(&if is_part(first) { stand_in(part) } else { part.to_string() });
            rest = others;
        }
        words.push(text.replace("M/#", "M"));
    }
    words.join(" ")
}

/// What stands for an id, a time, an address, a machine or a larger number.
fn stand_in(part: &str) -> String {
    // fleet's way to say that an id goes on.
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

/// Whether a line is what the page says; `…` stands for anything.
fn is_like(expected: &str, said: &str) -> bool {
    let said = bare(said);
    if !expected.contains('…') {
        return bare(expected) == said;
    }
    let mut rest = said.as_str();
    expected.split('…').all(|piece| {
        // A word that is cut off is not compared.
        let whole = if expected.ends_with(piece) {
            piece
        } else {
            piece.rsplit_once(' ').map_or("", |(whole, _)| whole)
        };
        let known = bare(whole);
        rest.find(&known).map(|at| rest = &rest[at + known.len()..]).is_some()
    })
}

/// What the page says and the command did not, or did besides.
fn differences(expected: &[String], said: &[String]) -> Vec<String> {
    let mut left: Vec<&String> = said.iter().filter(|line| !line.trim().is_empty()).collect();
    let mut missing = Vec::new();
    for line in expected.iter().filter(|line| line.trim() != "…" && !line.trim().is_empty()) {
        match left.iter().position(|said| is_like(line, said)) {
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

/// Runs a page's commands in their order; gives what was not true.
fn check(lab: &Lab, page: &str, elsewhere: usize) -> Vec<String> {
    let text = std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(page)).expect("the page");
    let mut shells: BTreeMap<usize, Shell> = BTreeMap::new();
    let (mut token, mut wrong, mut open) = (String::new(), Vec::new(), Vec::new());
    for step in steps(&text) {
        let machine = step.machine.unwrap_or(elsewhere);
        let shell = shells.entry(machine).or_insert_with(|| Shell::start(lab, machine));
        // Nobody would put a whole token into a text.
        let command = match step.command.split_once("muster1_") {
            Some((before, rest)) => {
                format!("{before}{token}{}", rest.split_once('…').map_or("", |(_, rest)| rest))
            }
            None => step.command.clone(),
        };
        let is_missing = |said: &[String]| {
            differences(&step.expected, said).iter().any(|what| what.starts_with("missing"))
        };
        let (mut said, goes_on) = shell.run(&command, |said| !step.expected.is_empty() && !is_missing(said));
        let mut differing = differences(&step.expected, &said);
        // Some need a moment until the whole cluster knows what was done before.
        let began = Instant::now();
        while !goes_on && !differing.is_empty() && is_a_look(&command) && began.elapsed() < SETTLED {
            std::thread::sleep(Duration::from_millis(500));
            said = shell.run(&command, |_| false).0;
            differing = differences(&step.expected, &said);
        }
        if goes_on {
            // It is the reader's to end, who has another terminal; what it says later is nobody's.
            differing.retain(|what| what.starts_with("missing"));
            open.extend(shells.remove(&machine));
        }
        if let Some(found) =
            said.iter().flat_map(|line| line.split_whitespace()).find(|word| word.starts_with("muster1_"))
        {
            token = found.to_string();
        }
        if !differing.is_empty() {
            wrong.push(format!(
                "{page}:{}: {command}\n  {}\n  it said:\n    {}",
                step.line,
                differing.join("\n  "),
                said.join("\n    ")
            ));
        }
    }
    wrong
}

/// Whether a command only looks, and may be repeated.
fn is_a_look(command: &str) -> bool {
    ["status", " ls", " get ", "list-", "cat "].iter().any(|word| command.contains(word))
}

/// Other pages with console blocks that need no machines of their own.
fn others() -> Vec<String> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("contrib/doc");
    let names = std::fs::read_dir(folder).expect("the pages").map(|entry| entry.expect("a page").file_name());
    let mut pages: Vec<String> =
        names.map(|name| format!("contrib/doc/{}", name.to_string_lossy())).collect();
    pages.retain(|page| {
        let text =
            std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(page)).expect("the page");
        text.contains("```console") && !text.contains("\nm1# muster init")
    });
    pages.sort();
    pages
}

/// An old cluster beside the lab's machines, with a few keys.
fn etcd(lab: &Lab) -> (Daemon, tempfile::TempDir) {
    const URL: &str = "http://10.77.0.1:2379";
    let folder = tempfile::tempdir().expect("a folder");
    let mut command =
        lab.exec(&["etcd", "--enable-v2", "--listen-client-urls", URL, "--advertise-client-urls", URL]);
    command
        .args(["--listen-peer-urls", "http://127.0.0.1:2380", "--data-dir"])
        .arg(folder.path().join("data"));
    let daemon = Daemon::start(&mut command, &folder.path().join("said"));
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
    (daemon, folder)
}

#[track_caller]
fn all_true(wrong: &[String]) {
    assert!(wrong.is_empty(), "{} commands say something else:\n\n{}", wrong.len(), wrong.join("\n\n"));
}

#[test]
fn the_tour_is_true() {
    let lab = Lab::up_installed(4);
    all_true(&check(&lab, "contrib/doc/tour.md", 4));
}

#[test]
fn the_page_on_certificates_is_true() {
    let lab = Lab::up_installed(3);
    all_true(&check(&lab, "contrib/doc/certificates.md", 3));
}

#[test]
fn every_other_page_is_true() {
    let lab = Lab::up_installed(4);
    let line = lab.machine(1).ok(&["muster", "init"]);
    for number in 2..=3 {
        lab.machine(number).ok(&["sh", "-c", &line]);
    }
    wait_for("all machines", Duration::from_secs(60), || {
        (1..=3).all(|number| lab.machine(1).sees(&format!("m{number}")))
    });
    let _old = etcd(&lab);
    let wrong: Vec<String> = others().iter().flat_map(|page| check(&lab, page, 4)).collect();
    all_true(&wrong);
}

#[test]
fn what_differs_each_time_is_left_out_and_nothing_else() {
    assert!(is_like(
        "web@1.service: active (running) on m1/8cd4acaf",
        "web@1.service: active (running) on m3/0123abcd"
    ));
    assert!(!is_like("web@1.service: active", "web@2.service: active"));
    assert!(is_like(
        "muster: web@4.service cannot be placed: …",
        "muster: web@4.service cannot be placed: m2 is full"
    ));
    assert!(!is_like("db: at most 1 of 3 may be unavailable", "db: at most 2 of 3 may be unavailable"));
    assert_eq!(differences(&["a".into()], &["a".into(), "b".into()]), ["besides: b"]);
    assert_eq!(differences(&["a".into(), "…".into()], &["b".into()]), ["missing: a"]);
}
