//! Journal queries and their result streams.

use std::io;
use std::process::Stdio;
use std::sync::Arc;

use serde::Deserialize;
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::process::{Child, ChildStdout, Command};

use muster_base::ids::UnitName;

use super::wakeup::{self, JournalctlWaker};
use crate::boot_id;

/// Journal entries larger than this are skipped. Normal service output stays well below this size, because journald
/// splits lines at 48 KiB (`LineMax=` in journald.conf(5)).
const MAX_ENTRY_BYTES: u64 = 1 << 20;

/// Fields included in JSON entries.
const OUTPUT_FIELDS: &str =
    "MESSAGE,PRIORITY,SYSLOG_IDENTIFIER,SYSLOG_PID,_PID,_SYSTEMD_UNIT,UNIT,OBJECT_SYSTEMD_UNIT,_BOOT_ID";

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct JournalQuery {
    /// Selects the output of these units and systemd's messages about them.
    pub units: Vec<UnitName>,
    /// Limits the result to this many of the newest entries.
    pub lines: Option<u32>,
    /// Earliest timestamp, in Unix microseconds.
    pub since: Option<i64>,
    /// Latest timestamp, in Unix microseconds.
    pub until: Option<i64>,
    /// PCRE2 pattern that the message must match.
    pub grep: Option<String>,
    /// Cursor after which to start.
    pub after: Option<String>,
    /// Limits the result to the current boot.
    pub this_boot: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JournalReadMode {
    /// Existing entries, one JSON object per line.
    Once,
    /// Existing and new entries, as JSON.
    Follow,
    /// Entries in the given journalctl `--output=` format. If the flag is true, new entries are streamed too.
    Formatted(String, bool),
}

#[derive(Debug, thiserror::Error)]
pub enum JournalError {
    /// journalctl cannot be started or its output cannot be read.
    #[error("cannot run journalctl: {0}")]
    Run(#[from] io::Error),
    /// journalctl rejected the query, such as an invalid pattern. Holds its stderr.
    #[error("{0}")]
    Refused(String),
}

/// Entries streamed from a journalctl process.
#[derive(Debug)]
pub struct JournalEntryStream {
    journalctl: Child,
    lines: BufReader<ChildStdout>,
    /// The bytes of the next entry read so far.
    partial_entry: Vec<u8>,
    last_cursor: Option<String>,
    /// Cursor of an entry to omit, because the caller received it in an earlier query.
    cursor_to_skip: Option<String>,
    _waker: Option<Arc<JournalctlWaker>>,
}

#[derive(Deserialize)]
struct EntryCursor {
    #[serde(rename = "__CURSOR")]
    cursor: String,
}

impl JournalQuery {
    /// Starts journalctl for this query.
    pub fn read(&self, mode: &JournalReadMode) -> Result<JournalEntryStream, JournalError> {
        let mut command = self.journalctl();
        if *mode == JournalReadMode::Once && self.is_reversed() {
            command.arg("--reverse");
        }
        let (output_mode, follows) = match mode {
            JournalReadMode::Once => ("json", false),
            JournalReadMode::Follow => ("json", true),
            JournalReadMode::Formatted(output_mode, follows) => (output_mode.as_str(), *follows),
        };
        command.arg(format!("--output={output_mode}"));
        if output_mode == "json" {
            // Only JSON needs `--all`, to keep long messages. In text it would let control sequences through.
            command.args(["--all".to_string(), format!("--output-fields={OUTPUT_FIELDS}")]);
        }
        // Use `--cursor` and skip that entry here. Before systemd 254, `--after-cursor` drops the first matching entry
        // even if the cursor belongs to another unit's entry.
        let cursor_to_skip = self.after.clone().filter(|_| output_mode == "json" && self.lines.is_none());
        let option = if cursor_to_skip.is_some() { "--cursor" } else { "--after-cursor" };
        command.args(self.after.as_ref().map(|cursor| format!("{option}={cursor}")));
        let mut waker = None;
        if follows {
            command.arg("--follow");
            if self.lines.is_none() {
                command.arg("--no-tail");
            }
            let machine_id = std::fs::read_to_string("/etc/machine-id").unwrap_or_default();
            match wakeup::prepare_follow_directory(machine_id.trim()) {
                Ok((directory, shared_waker)) => {
                    command.arg(format!("--directory={}", directory.display()));
                    waker = Some(shared_waker);
                }
                Err(error) => {
                    tracing::debug!(%error, "cannot watch the journal for changes; new entries are delayed")
                }
            }
        }
        let mut journalctl = command.spawn()?;
        let output = journalctl.stdout.take().ok_or_else(|| io::Error::from(io::ErrorKind::BrokenPipe))?;
        let lines = BufReader::with_capacity(64 << 10, output);
        Ok(JournalEntryStream {
            journalctl,
            lines,
            partial_entry: Vec::new(),
            last_cursor: None,
            cursor_to_skip,
            _waker: waker,
        })
    }

    /// Returns the journalctl command that selects this query's entries, except for `after`.
    pub(super) fn journalctl(&self) -> Command {
        let mut command = Command::new("journalctl");
        command.args(["--no-pager", "--quiet"]).args(self.journalctl_args());
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
        command
    }

    fn journalctl_args(&self) -> Vec<String> {
        let mut options: Vec<String> = self.units.iter().map(|unit| format!("--unit={unit}")).collect();
        let seconds =
            |micros: i64| format!("@{}.{:06}", micros.div_euclid(1_000_000), micros.rem_euclid(1_000_000));
        options.extend(self.lines.map(|lines| format!("--lines={lines}")));
        options.extend(self.since.map(|since| format!("--since={}", seconds(since))));
        options.extend(self.until.map(|until| format!("--until={}", seconds(until))));
        options.extend(self.grep.as_ref().map(|pattern| format!("--grep={pattern}")));
        if self.this_boot {
            // Pass the boot id explicitly: in a container, a sandboxed service sees a different one than systemd.
            options.push(format!("--boot={}", boot_id().unwrap_or_default().replace('-', "")));
        }
        options
    }

    /// Returns whether journalctl must run with `--reverse`, which yields the newest entries first. This is needed if
    /// `--lines` is combined with a pattern or time range, because journalctl would otherwise not select the latest
    /// matches.
    pub fn is_reversed(&self) -> bool {
        self.lines.is_some() && (self.grep.is_some() || self.since.is_some() || self.until.is_some())
    }

    /// Returns the cursor of the journal's newest entry, or `None` if the journal is empty.
    pub async fn end_cursor() -> Result<Option<String>, JournalError> {
        let mut last = Self { lines: Some(1), ..Self::default() }.read(&JournalReadMode::Once)?;
        while last.next().await?.is_some() {}
        Ok(last.last_cursor)
    }
}

impl JournalEntryStream {
    /// Returns the next entry or line with its newline, or `None` at the end. Skips oversized entries. Cancel-safe.
    pub async fn next(&mut self) -> Result<Option<Vec<u8>>, JournalError> {
        loop {
            let remaining = MAX_ENTRY_BYTES - self.partial_entry.len() as u64;
            (&mut self.lines).take(remaining).read_until(b'\n', &mut self.partial_entry).await?;
            if self.partial_entry.is_empty() {
                return self.wait_for_exit().await;
            }
            if self.partial_entry.last() != Some(&b'\n') && self.partial_entry.len() as u64 == MAX_ENTRY_BYTES
            {
                tracing::debug!(max_bytes = MAX_ENTRY_BYTES, "skipping an oversized journal entry");
                skip_line(&mut self.lines).await?;
                self.partial_entry.clear();
                continue;
            }
            let line = std::mem::take(&mut self.partial_entry);
            if let Ok(EntryCursor { cursor }) = serde_json::from_slice(&line) {
                if self.cursor_to_skip.as_ref() == Some(&cursor) {
                    continue;
                }
                self.last_cursor = Some(cursor);
            }
            return Ok(Some(line));
        }
    }

    /// Returns whether another complete entry is buffered.
    pub fn has_buffered_entry(&self) -> bool {
        self.lines.buffer().contains(&b'\n')
    }

    pub fn last_cursor(&self) -> Option<&String> {
        self.last_cursor.as_ref()
    }

    /// Waits for journalctl to exit, and returns its stderr as an error if it failed.
    async fn wait_for_exit(&mut self) -> Result<Option<Vec<u8>>, JournalError> {
        let mut stderr = String::new();
        if let Some(errors) = self.journalctl.stderr.take() {
            errors.take(MAX_ENTRY_BYTES).read_to_string(&mut stderr).await?;
        }
        let status = self.journalctl.wait().await?;
        // Since systemd 254, journalctl fails without a message if a pattern matches nothing.
        if status.success() || stderr.trim().is_empty() {
            return Ok(None);
        }
        Err(JournalError::Refused(stderr.trim().into()))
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
    fn query_maps_to_journalctl_arguments() {
        let query = JournalQuery {
            units: vec!["a.service".parse().unwrap(), "b@1.service".parse().unwrap()],
            lines: Some(5),
            since: Some(1_700_000_000_000_001),
            grep: Some("a b".into()),
            ..JournalQuery::default()
        };
        let options = [
            "--unit=a.service",
            "--unit=b@1.service",
            "--lines=5",
            "--since=@1700000000.000001",
            "--grep=a b",
        ];
        assert_eq!(query.journalctl_args(), options);
        assert!(JournalQuery::default().journalctl_args().is_empty());
    }

    #[tokio::test]
    async fn skip_line_stops_at_the_next_line() {
        let mut lines = BufReader::with_capacity(4, &b"a long line\nthe next\n"[..]);
        skip_line(&mut lines).await.unwrap();
        let mut next = String::new();
        lines.read_line(&mut next).await.unwrap();
        assert_eq!(next, "the next\n");
        skip_line(&mut lines).await.unwrap();
    }
}
