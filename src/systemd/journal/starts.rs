//! Reads from the journal when systemd started units. The journal knows this even after systemd has unloaded a unit.

use std::collections::BTreeMap;
use std::io;
use std::process::Stdio;
use std::time::Duration;

use serde::Deserialize;
use tokio::process::Command;

use super::tail::{current_boot_option, since_option, sync_journal};
use crate::ids::UnitName;

const QUERY_TIMEOUT: Duration = Duration::from_secs(10);

/// Matches systemd's messages "Starting …" and "Started …" (`sd-messages.h`). A unit that starts at once has only the
/// second.
const START_MESSAGES: [&str; 3] =
    ["_PID=1", "MESSAGE_ID=7d4958e842da4a758f6c1cdc7b36dcc5", "MESSAGE_ID=39f53479d3a045ac8e11786248231fbf"];

#[derive(Deserialize)]
struct StartEntry {
    #[serde(rename = "UNIT")]
    unit: String,
    #[serde(rename = "_SOURCE_REALTIME_TIMESTAMP")]
    time_us: String,
}

/// Returns the time of the last start of each unit that has started since `since_us`. Times are Unix microseconds.
///
/// # Errors
/// journalctl cannot be run, fails or times out.
pub async fn last_start_times(since_us: i64) -> io::Result<BTreeMap<UnitName, i64>> {
    sync_journal().await;
    let mut journal = Command::new("journalctl");
    journal.args([current_boot_option(), since_option(since_us)]).args(START_MESSAGES);
    journal.args(["--quiet", "--no-pager", "--output=json"]);
    let read = journal.stdin(Stdio::null()).kill_on_drop(true).output();
    let output = tokio::time::timeout(QUERY_TIMEOUT, read).await??;
    if !output.status.success() {
        let message = String::from_utf8_lossy(&output.stderr);
        return Err(io::Error::other(format!("journalctl failed: {}", message.trim())));
    }
    let parse = |line| {
        let entry: StartEntry = serde_json::from_str(line).ok()?;
        Some((entry.unit.parse().ok()?, entry.time_us.parse().ok()?))
    };
    Ok(String::from_utf8_lossy(&output.stdout).lines().filter_map(parse).collect())
}
