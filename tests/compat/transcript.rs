//! Records and replays transcripts. A transcript has one step per line, followed by its facts on indented lines.
//!
//! | step | facts |
//! |---|---|
//! | `$ COMMAND` | exit status of a shell command, and the JSON fields of its output |
//! | `= COMMAND` | exit status and every line of output |
//! | `& COMMAND` | none; starts a daemon |
//! | `METHOD $URL/PATH [BODY]` | status, headers, and JSON fields or metrics; the method `*` stands for six methods |
//! | `? STEP` | those of `STEP`, which is repeated until it shows them |
//!
//! Lines that start with `#` are comments.

use std::thread::sleep;
use std::time::{Duration, Instant};

use crate::facts::{Facts, is_observable};
use crate::sandbox::Sandbox;

const INDENT: &str = "    ";
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const POLL_TIMEOUT: Duration = Duration::from_secs(60);
/// Delay before a repeatable step is recorded. The recorder has no facts to wait for.
const SETTLE_DELAY: Duration = Duration::from_secs(1);

fn is_step(line: &str) -> bool {
    !line.is_empty() && !line.starts_with(['#', ' '])
}

/// Runs the steps and returns the transcript with the observed facts.
pub fn record(sandbox: &mut Sandbox, transcript: &str) -> String {
    let mut recorded = String::new();
    for line in transcript.lines().filter(|line| !line.starts_with(INDENT)) {
        recorded += &format!("{line}\n");
        if is_step(line) {
            let step = line.strip_prefix("? ").inspect(|_| sleep(SETTLE_DELAY)).unwrap_or(line);
            let observation = sandbox.observe(step);
            eprintln!("{line}\n{INDENT}{:.300}", observation.output.trim().replace('\n', " "));
            recorded.extend(observation.facts.iter().map(|fact| format!("{INDENT}{fact}\n")));
        }
    }
    recorded
}

/// Runs the steps and returns a report for each one that lacks a recorded fact.
pub fn replay(sandbox: &mut Sandbox, transcript: &str) -> Vec<String> {
    let mut failures = Vec::new();
    let lines: Vec<&str> = transcript.lines().collect();
    for (index, line) in lines.iter().enumerate().filter(|(_, line)| is_step(line)) {
        let recorded = lines[index + 1..].iter().map_while(|line| line.strip_prefix(INDENT));
        let expected: Facts = recorded.filter(|fact| is_observable(fact)).map(String::from).collect();
        assert!(!expected.is_empty() || line.starts_with('&'), "step was never recorded: {line}");
        let step = line.trim_start_matches("? ");
        // Once the test has failed, further full timeouts would only delay the report.
        let deadline = Instant::now() + if failures.is_empty() { POLL_TIMEOUT } else { SETTLE_DELAY };
        let mut observed = sandbox.observe(step);
        while line.starts_with('?') && !expected.is_subset(&observed.facts) && Instant::now() < deadline {
            sleep(POLL_INTERVAL);
            observed = sandbox.observe(step);
        }
        let missing: String =
            expected.difference(&observed.facts).map(|fact| format!("  missing: {fact}\n")).collect();
        if !missing.is_empty() {
            let added = &observed.facts - &expected;
            failures.push(format!(
                "line {}: {line}\n{missing}  new: {added:?}\n  output: {:.1000}\n",
                index + 1,
                observed.output
            ));
        }
    }
    failures
}
