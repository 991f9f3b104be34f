//! Reads a unit's last lines from the journal.

use std::process::Stdio;
use std::time::Duration;

use serde::Deserialize;
use serde_json::Value;
use tokio::process::Command;

use muster_base::ids::UnitName;

use crate::boot_id;

const TAIL_LINE_COUNT: &str = "10";

const MAX_LINE_CHARS: usize = 300;

const JOURNALCTL_TIMEOUT: Duration = Duration::from_secs(2);

/// Number of attempts to read a unit's last lines. An empty result is retried, because journald stores output with a
/// short delay and only root may sync the journal.
const MAX_READ_ATTEMPTS: usize = 3;
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Returns the last journal lines of a unit's latest run, oldest first. Returns none if the journal cannot be read. An earlier run
/// may have printed a secret that the present version of the unit no longer has.
pub async fn last_lines(unit: &UnitName) -> Vec<String> {
    sync_journal().await;
    for _ in 1..MAX_READ_ATTEMPTS {
        let lines = read_unit_tail(unit).await;
        if !lines.is_empty() {
            return lines;
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
    read_unit_tail(unit).await
}

/// Syncs the journal and returns the last lines from the unit's processes, without systemd's own messages.
pub(crate) async fn last_process_output(unit: &UnitName) -> Vec<String> {
    sync_journal().await;
    read_tail(&[&format!("_SYSTEMD_UNIT={unit}")]).await
}

/// Like [`last_process_output`], but omits lines from before `since_us`, which is in Unix microseconds. With
/// `stdout_only`, also omits what the processes logged through syslog or the journal's own protocol.
pub(crate) async fn process_output_since(unit: &UnitName, since_us: i64, stdout_only: bool) -> Vec<String> {
    sync_journal().await;
    let since = since_option(since_us);
    // Without `--reverse`, journalctl may return the first lines after that time instead of the last.
    let of_unit = format!("_SYSTEMD_UNIT={unit}");
    let mut args = vec!["--reverse", &since, &of_unit];
    args.extend(stdout_only.then_some("_TRANSPORT=stdout"));
    let mut lines = read_tail(&args).await;
    lines.reverse();
    lines
}

/// Waits up to [`JOURNALCTL_TIMEOUT`] for journald to store pending entries.
pub(super) async fn sync_journal() {
    let mut journal = Command::new("journalctl");
    let done = journal.arg("--sync").stdin(Stdio::null()).kill_on_drop(true).output();
    if !matches!(tokio::time::timeout(JOURNALCTL_TIMEOUT, done).await, Ok(Ok(_))) {
        tracing::debug!("cannot sync the journal; the last lines may be missing");
    }
}

async fn read_unit_tail(unit: &UnitName) -> Vec<String> {
    let fields = "--output-fields=MESSAGE,INVOCATION_ID,_SYSTEMD_INVOCATION_ID,_SYSTEMD_UNIT,JOB_RESULT";
    lines_of_last_run(
        unit.as_str(),
        &read_entries(&["--output=json", "--all", fields], &["--unit", unit.as_str()]).await,
    )
}

/// systemd names the run in `INVOCATION_ID` of its own messages, and journald in `_SYSTEMD_INVOCATION_ID`, unless the process has
/// already exited. Other units, such as systemd-coredump, write about the unit under their own run.
fn lines_of_last_run(unit: &str, entries: &str) -> Vec<String> {
    let entries: Vec<Value> = entries.lines().filter_map(|line| serde_json::from_str(line).ok()).collect();
    let run = |entry: &Value| {
        entry
            .get(if entry["_SYSTEMD_UNIT"] == unit { "_SYSTEMD_INVOCATION_ID" } else { "INVOCATION_ID" })
            .cloned()
    };
    let last_run = entries.iter().rev().find_map(run);
    let other_run = entries.iter().rposition(|entry| run(entry).is_some_and(|other| Some(other) != last_run));
    // A start that fails because of a dependency begins no run, but may be of a new version all the same.
    let refused_start = entries.iter().rposition(|entry| entry["JOB_RESULT"] == "dependency");
    let start = other_run.map(|index| index + 1).max(refused_start).unwrap_or(0);
    let message = |entry: &Value| match &entry["MESSAGE"] {
        Value::String(text) => text.clone(),
        // A message with control characters or invalid UTF-8 is a list of bytes.
        bytes => String::from_utf8_lossy(&Vec::<u8>::deserialize(bytes).unwrap_or_default()).into(),
    };
    entries[start..].iter().flat_map(|entry| sanitize_lines(&message(entry))).collect()
}

/// Returns the last journal lines of the current boot that match the journalctl arguments `filter_args`.
async fn read_tail(filter_args: &[&str]) -> Vec<String> {
    sanitize_lines(&read_entries(&["--output=cat"], filter_args).await)
}

async fn read_entries(format_args: &[&str], filter_args: &[&str]) -> String {
    let boot = current_boot_option();
    let mut journal = Command::new("journalctl");
    journal
        .args([&boot, "--quiet", "--no-pager", "--lines", TAIL_LINE_COUNT])
        .args(format_args)
        .args(filter_args);
    let read = journal.stdin(Stdio::null()).kill_on_drop(true).output();
    match tokio::time::timeout(JOURNALCTL_TIMEOUT, read).await {
        Ok(Ok(output)) => String::from_utf8_lossy(&output.stdout).into(),
        Ok(Err(error)) => {
            tracing::debug!(filter = ?filter_args, %error, "cannot read a unit's last journal lines");
            String::new()
        }
        Err(_) => String::new(),
    }
}

pub(super) fn current_boot_option() -> String {
    // Pass the boot id explicitly: in a container, a sandboxed service sees a different one than systemd.
    format!("--boot={}", boot_id().unwrap_or_default().replace('-', ""))
}

fn since_option(since_us: i64) -> String {
    format!("--since=@{}.{:06}", since_us / 1_000_000, since_us % 1_000_000)
}

fn sanitize_lines(text: &str) -> Vec<String> {
    let plain = |line: &str| line.chars().filter(|c| !c.is_control()).take(MAX_LINE_CHARS).collect();
    text.lines().map(plain).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_last_run_is_returned() {
        let entries = r#"{"MESSAGE":"old password"}
            {"MESSAGE":"Failed","INVOCATION_ID":"a"}
            {"MESSAGE":"Started","INVOCATION_ID":"b"}
            {"MESSAGE":[104,7,105]}
            {"MESSAGE":"one\ntwo","_SYSTEMD_INVOCATION_ID":"b","_SYSTEMD_UNIT":"a.service"}
            {"MESSAGE":"core","_SYSTEMD_INVOCATION_ID":"c","_SYSTEMD_UNIT":"systemd-coredump@1.service"}"#;
        assert_eq!(lines_of_last_run("a.service", entries), ["Started", "hi", "one", "two", "core"]);
        let refused = r#"{"MESSAGE":"Dependency failed","INVOCATION_ID":"b","JOB_RESULT":"dependency"}"#;
        assert_eq!(lines_of_last_run("a.service", &format!("{entries}\n{refused}")), ["Dependency failed"]);
    }

    #[test]
    fn lines_are_truncated_and_stripped_of_control_characters() {
        let long = "x".repeat(1000);
        assert_eq!(
            sanitize_lines(&format!("a\u{1b}[2Jb\n{long}\n")),
            ["a[2Jb".to_string(), "x".repeat(MAX_LINE_CHARS)]
        );
    }
}
