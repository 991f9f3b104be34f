//! Questions to the journal, and the entries that answer them.

use std::io;
use std::process::Stdio;
use std::sync::Arc;

use serde::Deserialize;
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::process::{Child, ChildStdout, Command};

use super::bell::{self, Bell};
use crate::ids::UnitName;
use crate::systemd::boot_id;

/// Bytes that one entry may have; a longer one is left out. What services print has lines of 48 KiB at most (`LineMax=` in
/// journald.conf(5)).
const LONGEST: u64 = 1 << 20;

/// What an entry is told with.
const FIELDS: &str =
    "MESSAGE,PRIORITY,SYSLOG_IDENTIFIER,SYSLOG_PID,_PID,_SYSTEMD_UNIT,UNIT,OBJECT_SYSTEMD_UNIT,_BOOT_ID";

/// What is asked for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Query {
    /// The units whose entries they are, and what systemd says of them.
    pub units: Vec<UnitName>,
    /// How many of the last ones; all if nothing is said.
    pub lines: Option<u32>,
    /// Not those before this moment, in microseconds since 1970.
    pub since: Option<i64>,
    /// Not those after this one.
    pub until: Option<i64>,
    /// Only those whose message matches this regular expression (PCRE2).
    pub grep: Option<String>,
    /// Only those after the entry with this cursor.
    pub after: Option<String>,
    /// Only those of this boot.
    pub this_boot: bool,
}

/// How entries are read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum How {
    /// Those that there are, one JSON object in a line.
    Once,
    /// Those that are to come as well.
    Follow,
    /// In a form of journalctl's own (its option `--output=`); those to come as well if that is said.
    As(String, bool),
}

/// Why entries cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum JournalError {
    /// There is no journalctl, or no more processes.
    #[error("journalctl cannot be run: {0}")]
    Run(#[from] io::Error),
    /// journalctl does not take the question, such as for a bad pattern. In its own words.
    #[error("{0}")]
    Refused(String),
}

/// Entries, the oldest first.
#[derive(Debug)]
pub struct Entries {
    journalctl: Child,
    lines: BufReader<ChildStdout>,
    /// What has come of the next entry.
    begun: Vec<u8>,
    /// The cursor of the last entry that was read.
    last: Option<String>,
    /// Cursor of the entry that the reader has already.
    skip: Option<String>,
    _bell: Option<Arc<Bell>>,
}

/// What of an entry tells where it stands.
#[derive(Deserialize)]
struct Place {
    #[serde(rename = "__CURSOR")]
    cursor: String,
}

impl Query {
    /// Begins to read.
    ///
    /// # Errors
    /// `Run`.
    pub fn read(&self, how: &How) -> Result<Entries, JournalError> {
        let mut command = Command::new("journalctl");
        command.args(["--no-pager", "--quiet"]).args(self.options());
        if *how == How::Once && self.is_backwards() {
            command.arg("--reverse");
        }
        let (form, follows) = match how {
            How::Once => ("json", false),
            How::Follow => ("json", true),
            How::As(form, follows) => (form.as_str(), *follows),
        };
        command.arg(format!("--output={form}"));
        if form == "json" {
            // Without the first, long texts are left out; elsewhere it lets through what steers terminals.
            command.args(["--all".to_string(), format!("--output-fields={FIELDS}")]);
        }
        // Before systemd 254, --after-cursor skips the first matching entry even if the cursor is another unit's.
        let skip = self.after.clone().filter(|_| form == "json" && self.lines.is_none());
        let option = if skip.is_some() { "--cursor" } else { "--after-cursor" };
        command.args(self.after.as_ref().map(|cursor| format!("{option}={cursor}")));
        let mut woken = None;
        if follows {
            command.arg("--follow");
            if self.lines.is_none() {
                command.arg("--no-tail");
            }
            let machine_id = std::fs::read_to_string("/etc/machine-id").unwrap_or_default();
            match bell::ring(machine_id.trim()) {
                Ok((folder, bell)) => {
                    command.arg(format!("--directory={}", folder.display()));
                    woken = Some(bell);
                }
                Err(error) => tracing::debug!(%error, "followers of the journal are not woken"),
            }
        }
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
        let mut journalctl = command.spawn()?;
        let output = journalctl.stdout.take().ok_or_else(|| io::Error::from(io::ErrorKind::BrokenPipe))?;
        let lines = BufReader::with_capacity(64 << 10, output);
        Ok(Entries { journalctl, lines, begun: Vec::new(), last: None, skip, _bell: woken })
    }

    fn options(&self) -> Vec<String> {
        let mut options: Vec<String> = self.units.iter().map(|unit| format!("--unit={unit}")).collect();
        let seconds =
            |micros: i64| format!("@{}.{:06}", micros.div_euclid(1_000_000), micros.rem_euclid(1_000_000));
        options.extend(self.lines.map(|lines| format!("--lines={lines}")));
        options.extend(self.since.map(|since| format!("--since={}", seconds(since))));
        options.extend(self.until.map(|until| format!("--until={}", seconds(until))));
        options.extend(self.grep.as_ref().map(|pattern| format!("--grep={pattern}")));
        if self.this_boot {
            // In a container, the kernel tells a locked up service another boot than systemd.
            options.push(format!("--boot={}", boot_id().unwrap_or_default().replace('-', "")));
        }
        options
    }

    /// Whether the newest entries come first when they are read once: journalctl counts the last ones that match only from the end, and would
    /// give the first ones since a moment, and none until one.
    pub fn is_backwards(&self) -> bool {
        self.lines.is_some() && (self.grep.is_some() || self.since.is_some() || self.until.is_some())
    }

    /// Where the journal ends now, whatever is asked for; `None` if it is empty.
    ///
    /// # Errors
    /// See [`JournalError`].
    pub async fn end() -> Result<Option<String>, JournalError> {
        let mut last = Self { lines: Some(1), ..Self::default() }.read(&How::Once)?;
        while last.next().await?.is_some() {}
        Ok(last.last)
    }
}

impl Entries {
    /// The next entry, or line, with its end; `None` after the last one. An entry that is too long is passed over. May be dropped and
    /// called again at any time.
    ///
    /// # Errors
    /// See [`JournalError`].
    pub async fn next(&mut self) -> Result<Option<Vec<u8>>, JournalError> {
        loop {
            let room = LONGEST - self.begun.len() as u64;
            (&mut self.lines).take(room).read_until(b'\n', &mut self.begun).await?;
            if self.begun.is_empty() {
                return self.ended().await;
            }
            if self.begun.last() != Some(&b'\n') && self.begun.len() as u64 == LONGEST {
                tracing::debug!("an entry of the journal of more than {LONGEST} bytes is left out");
                skip_line(&mut self.lines).await?;
                self.begun.clear();
                continue;
            }
            let line = std::mem::take(&mut self.begun);
            if let Ok(Place { cursor }) = serde_json::from_slice(&line) {
                if self.skip.as_ref() == Some(&cursor) {
                    continue;
                }
                self.last = Some(cursor);
            }
            return Ok(Some(line));
        }
    }

    /// Whether the next entry is here already.
    pub fn has_more(&self) -> bool {
        self.lines.buffer().contains(&b'\n')
    }

    /// The cursor of the last entry that was read.
    pub fn last(&self) -> Option<&String> {
        self.last.as_ref()
    }

    /// How journalctl has ended.
    async fn ended(&mut self) -> Result<Option<Vec<u8>>, JournalError> {
        let mut words = String::new();
        if let Some(errors) = self.journalctl.stderr.take() {
            errors.take(LONGEST).read_to_string(&mut words).await?;
        }
        let status = self.journalctl.wait().await?;
        // Since systemd 254 it ends so, too, when nothing matches a pattern.
        if status.success() || words.trim().is_empty() {
            return Ok(None);
        }
        Err(JournalError::Refused(words.trim().into()))
    }
}

/// Reads to the end of a line without keeping it.
async fn skip_line(lines: &mut (impl AsyncBufRead + Unpin)) -> io::Result<()> {
    loop {
        let buffer = lines.fill_buf().await?;
        let end = buffer.iter().position(|byte| *byte == b'\n');
        let (length, is_over) = (end.map_or(buffer.len(), |end| end + 1), end.is_some() || buffer.is_empty());
        lines.consume(length);
        if is_over {
            return Ok(());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_question_becomes_options_of_journalctl() {
        let query = Query {
            units: vec!["a.service".parse().unwrap(), "b@1.service".parse().unwrap()],
            lines: Some(5),
            since: Some(1_700_000_000_000_001),
            grep: Some("a b".into()),
            ..Query::default()
        };
        let options = [
            "--unit=a.service",
            "--unit=b@1.service",
            "--lines=5",
            "--since=@1700000000.000001",
            "--grep=a b",
        ];
        assert_eq!(query.options(), options);
        assert!(Query::default().options().is_empty());
    }

    #[tokio::test]
    async fn a_line_that_nobody_wants_ends_where_the_next_begins() {
        let mut lines = BufReader::with_capacity(4, &b"a long line\nthe next\n"[..]);
        skip_line(&mut lines).await.unwrap();
        let mut next = String::new();
        lines.read_line(&mut next).await.unwrap();
        assert_eq!(next, "the next\n");
        skip_line(&mut lines).await.unwrap();
    }
}
