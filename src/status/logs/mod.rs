//! Reads the journals of many machines through their agents and merges them.

mod entry;
mod follow;
mod history;
mod last_lines;
mod time;

pub use crate::log_entry::JournalEntry;
pub use entry::{TimestampStyle, format_entry};
pub use follow::{FollowEvent, JournalFollowers};
pub use history::{JournalHistory, read_history};
pub(crate) use last_lines::is_from_podman;
pub use last_lines::{LogExcerpt, read_last_lines};
pub use time::parse_time;

use muster_base::ids::{MachineId, UnitName};
use muster_client::{AgentClient, ResponseLineReader};

use crate::log_entry::{JournalItem, parse_line};

#[derive(Clone, Debug, Default)]
pub struct LogQuery {
    pub units: Vec<UnitName>,
    /// Number of most recent entries; `None` for all.
    pub lines: Option<u32>,
    /// Earliest time, in microseconds since the Unix epoch.
    pub since: Option<i64>,
    /// Latest time, in microseconds since the Unix epoch.
    pub until: Option<i64>,
    /// Regular expression that messages must match.
    pub grep: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum JournalReadError {
    /// The agent rejected the query; retrying will not help.
    Refused(String),
    Unreachable(String),
}

impl LogQuery {
    /// Returns the query parameters for the agent's `journal` route.
    fn parameters(&self) -> Vec<(&'static str, String)> {
        let mut all: Vec<_> = self.units.iter().map(|unit| ("unit", unit.to_string())).collect();
        all.extend(self.lines.map(|lines| ("lines", lines.to_string())));
        all.extend(self.since.map(|since| ("since", since.to_string())));
        all.extend(self.until.map(|until| ("until", until.to_string())));
        all.extend(self.grep.clone().map(|pattern| ("grep", pattern)));
        all
    }
}

/// Stream of entries from one machine.
struct JournalResponse {
    machine: MachineId,
    lines: ResponseLineReader,
    /// Latest journal cursor in this response. A later request can resume from it.
    cursor: Option<String>,
}

impl JournalResponse {
    async fn open(
        agents: &AgentClient,
        machine: MachineId,
        parameters: &[(&str, String)],
    ) -> Result<Self, JournalReadError> {
        let lines =
            agents.get(&machine, "journal", parameters).await.map_err(JournalReadError::Unreachable)?;
        Ok(Self { machine, lines, cursor: None })
    }

    /// Returns the next entry, or `None` at the end of the stream.
    async fn next(&mut self) -> Result<Option<JournalEntry>, JournalReadError> {
        while let Some(line) = self.lines.next().await.map_err(JournalReadError::Unreachable)? {
            match parse_line(&self.machine, &line) {
                None => {}
                Some(JournalItem::Entry(entry)) => {
                    self.cursor = Some(entry.cursor.clone());
                    return Ok(Some(entry));
                }
                Some(JournalItem::Position(reached)) => self.cursor = reached,
                Some(JournalItem::Error(error)) => return Err(JournalReadError::Refused(error)),
            }
        }
        Ok(None)
    }
}
