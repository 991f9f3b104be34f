//! The last lines that a copy of a unit has printed, to show them beside its failure.

use std::fmt;
use std::time::Duration;

use jiff::Timestamp;
use serde::Serialize;

use muster_base::ids::{MachineId, UnitName};
use muster_client::AgentClient;
use muster_cluster::ClusterView;
use muster_model::bounded;

use super::{JournalEntry, JournalReadError, JournalResponse, LogQuery};

const MAX_SHOWN_LINES: usize = 10;
/// Exceeds [`MAX_SHOWN_LINES`], because systemd and podman log several lines for each start and end.
const MAX_READ_LINES: u32 = 60;
const MAX_LINE_BYTES: usize = 300;
const READ_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Debug, Serialize)]
pub struct LogExcerpt {
    pub unit: UnitName,
    pub machine: MachineId,
    #[serde(skip)]
    machine_name: String,
    pub lines: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

impl fmt::Display for LogExcerpt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { unit, machine_name, .. } = self;
        match &self.error {
            Some(error) => write!(f, "cannot read the log of {unit} on {machine_name}: {error}"),
            None if self.lines.is_empty() => write!(f, "{unit} has printed nothing on {machine_name}"),
            None => write!(f, "last lines of {unit} on {machine_name}:\n    {}", self.lines.join("\n    ")),
        }
    }
}

/// Reads the lines of a copy's last run before `until`, or before now.
pub async fn read_last_lines(
    agents: &AgentClient,
    view: &ClusterView,
    (unit, machine): (UnitName, MachineId),
    until: Option<Timestamp>,
) -> LogExcerpt {
    let until = until.map(Timestamp::as_microsecond);
    let query =
        LogQuery { units: vec![unit.clone()], lines: Some(MAX_READ_LINES), until, ..LogQuery::default() };
    let read = async {
        let mut response = JournalResponse::open(agents, machine.clone(), &query.parameters()).await?;
        let mut entries = Vec::new();
        while entries.len() < MAX_READ_LINES as usize
            && let Some(entry) = response.next().await?
        {
            entries.push(entry);
        }
        Ok(entries)
    };
    let (lines, error) = match tokio::time::timeout(READ_TIMEOUT, read).await {
        Ok(Ok(entries)) => (program_output(&entries), None),
        Ok(Err(JournalReadError::Refused(error) | JournalReadError::Unreachable(error))) => {
            (Vec::new(), Some(bounded::line(&error, MAX_LINE_BYTES).into()))
        }
        Err(_) => (Vec::new(), Some("its agent does not answer".into())),
    };
    LogExcerpt { machine_name: view.machine_name(&machine), unit, machine, lines, error }
}

/// Returns whether a line is one of podman's events, or the id of a new container.
pub(crate) fn is_from_podman(line: &str) -> bool {
    line.contains(" m=+") || line.len() == 64 && line.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Omits what precedes the last stop, systemd's messages, podman's events and ids, and the repeats of a crash loop.
fn program_output(entries: &[JournalEntry]) -> Vec<String> {
    let is_from_systemd = |entry: &JournalEntry| entry.pid == "1";
    let is_output = |entry: &JournalEntry| !is_from_systemd(entry) && !is_from_podman(&entry.message);
    let is_stop = |entry: &JournalEntry| is_from_systemd(entry) && entry.message.starts_with("Stopped ");
    let is_restart =
        |entry: &JournalEntry| is_from_systemd(entry) && entry.message.contains("Scheduled restart job");
    // systemd before version 254 also logs a stop at each automatic restart.
    let is_requested_stop =
        |at: &usize| is_stop(&entries[*at]) && !entries[..*at].last().is_some_and(is_restart);
    let start = (0..entries.len()).rfind(is_requested_stop).unwrap_or(0);
    let mut lines: Vec<String> = Vec::new();
    for entry in entries[start..].iter().rev().filter(|entry| is_output(entry)) {
        let line = bounded::line(entry.message.trim_end(), MAX_LINE_BYTES).into_owned();
        if lines.len() < MAX_SHOWN_LINES && !lines.contains(&line) {
            lines.push(line);
        }
    }
    lines.reverse();
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_programs_lines_since_its_last_stop_are_shown() {
        let log = "7 serving|1 Stopped a.service.|8 no port|1 a.service: Scheduled restart job|1 Stopped a.service.|\
                   9 2030-01-01 00:00:00 +0000 UTC m=+0.1 container died|9 no port|1 a.service: Scheduled restart job|\
                   1 Stopped a.service.";
        let entry = |line: &str| JournalEntry {
            time: 0,
            machine: "m1".parse().unwrap(),
            unit: String::new(),
            identifier: String::new(),
            pid: line[..1].into(),
            priority: String::new(),
            message: line[2..].into(),
            cursor: String::new(),
        };
        assert_eq!(program_output(&Vec::from_iter(log.split('|').map(entry))), ["no port"]);
    }
}
