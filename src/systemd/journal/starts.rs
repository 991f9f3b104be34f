//! Reads when systemd started and stopped units. The journal knows this even after systemd has unloaded a unit.

use std::collections::BTreeMap;
use std::io;
use std::process::Stdio;
use std::time::Duration;

use serde::Deserialize;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;

use muster_base::ids::UnitName;
use muster_base::util::collect::CollectMap;

use super::tail::{current_boot_option, sync_journal};

const QUERY_TIMEOUT: Duration = Duration::from_secs(10);

/// Matches systemd's messages "Starting …" and "Started …" (`sd-messages.h`). A unit that starts at once has only the
/// second.
const START_MESSAGES: [&str; 3] =
    ["_PID=1", "MESSAGE_ID=7d4958e842da4a758f6c1cdc7b36dcc5", "MESSAGE_ID=39f53479d3a045ac8e11786248231fbf"];

/// Message ids of `sd-messages.h`.
const EVENT_MESSAGES: [(&str, LoggedEventKind); 5] = [
    ("7d4958e842da4a758f6c1cdc7b36dcc5", LoggedEventKind::Starting),
    ("9d1aaa27d60140bd96365438aad20286", LoggedEventKind::Stopped),
    ("d9b373ed55a64feb8242e02dbe79a49c", LoggedEventKind::Failed),
    ("0e4284a0caca4bfc81c0bb6786972673", LoggedEventKind::Skipped),
    ("be02cf6855d2428ba40df7e9d022f03d", LoggedEventKind::DependencyFailed),
];
const MAX_EVENTS: usize = 200;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LoggedEvent {
    pub kind: LoggedEventKind,
    pub monotonic_us: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LoggedEventKind {
    /// A start has begun. systemd omits this for a unit that is active at once.
    Starting,
    /// A stop job has ended the unit.
    Stopped,
    Failed,
    /// `ExecCondition=` has refused the start.
    Skipped,
    /// The start job has failed because of a required unit.
    DependencyFailed,
}

#[derive(Deserialize)]
struct ManagerEntry {
    #[serde(rename = "MESSAGE_ID")]
    message_id: String,
    #[serde(rename = "JOB_RESULT", default)]
    job_result: String,
    #[serde(rename = "__MONOTONIC_TIMESTAMP")]
    monotonic_us: String,
    #[serde(rename = "UNIT")]
    unit: String,
    #[serde(rename = "_SOURCE_REALTIME_TIMESTAMP")]
    sent_wall_us: String,
    #[serde(rename = "__REALTIME_TIMESTAMP")]
    received_wall_us: String,
}

impl ManagerEntry {
    /// Returns the monotonic time at which systemd sent the entry. A busy journald receives it much later.
    fn sent_monotonic_us(&self) -> Option<u64> {
        let delay_us =
            self.received_wall_us.parse::<i64>().ok()?.checked_sub(self.sent_wall_us.parse().ok()?)?;
        Some(self.monotonic_us.parse::<u64>().ok()?.saturating_sub(delay_us.try_into().unwrap_or(0)))
    }
}

/// Returns the time of the last start of each unit that has started since `since_us`. Times are monotonic, which rules
/// out `journalctl --since`.
///
/// # Errors
/// journalctl cannot be run, fails or times out.
pub(crate) async fn last_start_times(since_us: u64) -> io::Result<BTreeMap<UnitName, u64>> {
    let is_older =
        |entry: &ManagerEntry| entry.monotonic_us.parse().is_ok_and(|time_us: u64| time_us < since_us);
    let entries = query(START_MESSAGES.map(String::from).into(), is_older).await?;
    let parse = |entry: &ManagerEntry| Some((entry.unit.parse().ok()?, entry.sent_monotonic_us()?));
    Ok(entries.iter().rev().filter_map(parse).filter(|(_, time_us)| *time_us >= since_us).collect_map())
}

/// Returns the latest events of `unit` in this boot, newest first.
pub(crate) async fn logged_events(unit: &UnitName) -> io::Result<Vec<LoggedEvent>> {
    let parse = |entry: &ManagerEntry| {
        let (_, kind) = EVENT_MESSAGES.into_iter().find(|(id, _)| *id == entry.message_id)?;
        let is_wanted = kind != LoggedEventKind::DependencyFailed || entry.job_result == "dependency";
        is_wanted.then_some(LoggedEvent { kind, monotonic_us: entry.monotonic_us.parse().ok()? })
    };
    let mut arguments = vec![format!("--lines={MAX_EVENTS}"), "_PID=1".into(), format!("UNIT={unit}")];
    arguments.extend(EVENT_MESSAGES.map(|(id, _)| format!("MESSAGE_ID={id}")));
    Ok(query(arguments, |_| false).await?.iter().filter_map(parse).collect())
}

/// Returns the matching entries of this boot, from the newest back to the first that `is_older` rejects.
async fn query(
    arguments: Vec<String>,
    is_older: impl Fn(&ManagerEntry) -> bool,
) -> io::Result<Vec<ManagerEntry>> {
    sync_journal().await;
    let mut command = Command::new("journalctl");
    command
        .arg(current_boot_option())
        .args(["--quiet", "--no-pager", "--output=json", "--reverse"])
        .args(arguments);
    let mut journal = command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()?;
    let mut lines = BufReader::new(journal.stdout.take().expect("stdout is piped")).split(b'\n');
    let read = async move {
        let mut entries = Vec::new();
        while let Some(line) = lines.next_segment().await? {
            let Ok(entry) = serde_json::from_slice(&line) else { continue };
            if is_older(&entry) {
                return Ok(entries);
            }
            entries.push(entry);
        }
        let output = journal.wait_with_output().await?;
        if !output.status.success() {
            let message = String::from_utf8_lossy(&output.stderr);
            return Err(io::Error::other(format!("journalctl failed: {}", message.trim())));
        }
        Ok(entries)
    };
    tokio::time::timeout(QUERY_TIMEOUT, read).await?
}
