//! What is written on many machines, read through their agents and told as one.

mod entry;
mod follow;
mod moment;
mod past;

pub(super) use super::terminal::say::printable;
pub(super) use entry::{Entry, Style};
pub(super) use follow::{Followers, Heard};
pub(super) use moment::moment;
pub(super) use past::past;

use crate::client::{Agents, Lines};
use crate::ids::{MachineId, UnitName};

/// Which entries are wanted.
#[derive(Clone, Debug, Default)]
pub(super) struct Question {
    /// The units that write them.
    pub units: Vec<UnitName>,
    /// How many of the last ones; all if nothing is said.
    pub lines: Option<u32>,
    /// Not those before this moment, in microseconds since 1970.
    pub since: Option<i64>,
    /// Not those after this one.
    pub until: Option<i64>,
    /// Only those that match this pattern.
    pub grep: Option<String>,
}

/// Why a machine tells nothing more.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Trouble {
    /// It refuses, and will again.
    Refused(String),
    /// It is not there, or does not answer.
    Lost(String),
}

impl Question {
    /// As parameters of an agent's page.
    fn parameters(&self) -> Vec<(&'static str, String)> {
        let mut all: Vec<_> = self.units.iter().map(|unit| ("unit", unit.to_string())).collect();
        all.extend(self.lines.map(|lines| ("lines", lines.to_string())));
        all.extend(self.since.map(|since| ("since", since.to_string())));
        all.extend(self.until.map(|until| ("until", until.to_string())));
        all.extend(self.grep.clone().map(|pattern| ("grep", pattern)));
        all
    }
}

/// What a machine answers.
struct Answer {
    machine: MachineId,
    lines: Lines,
    /// Where to go on afterwards.
    position: Option<String>,
}

impl Answer {
    async fn begin(
        agents: &Agents,
        machine: MachineId,
        parameters: &[(&str, String)],
    ) -> Result<Self, Trouble> {
        let lines = agents.get(&machine, "journal", parameters).await.map_err(Trouble::Lost)?;
        Ok(Self { machine, lines, position: None })
    }

    /// The next entry; `None` when there will be no more.
    async fn next(&mut self) -> Result<Option<Entry>, Trouble> {
        while let Some(line) = self.lines.next().await.map_err(Trouble::Lost)? {
            match entry::read(&self.machine, &line) {
                None => {}
                Some(entry::Line::Entry(entry)) => {
                    self.position = Some(entry.cursor.clone());
                    return Ok(Some(entry));
                }
                Some(entry::Line::Position(reached)) => self.position = reached,
                Some(entry::Line::Error(error)) => return Err(Trouble::Refused(error)),
            }
        }
        Ok(None)
    }
}
