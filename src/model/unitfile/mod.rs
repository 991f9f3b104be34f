//! Unit file parser (systemd.syntax(7)).
//!
//! systemd ignores sections whose names start with `X-`. `[X-Fleet]` holds fleet's options, with the same meaning as in
//! fleet, and `[X-Muster]` holds Muster's options.

pub(crate) mod attached_files;
pub mod command_line;
pub mod drop_ins;
pub mod image;
pub mod lint;
pub mod passwords;
pub mod quadlet;
pub mod reserved_units;
pub mod secret_versions;
pub mod sections;
pub mod socket;
pub mod specifiers;
pub mod start_check;
pub mod trigger;
pub mod warnings;

use std::sync::Arc;
use std::time::Duration;

use sha1::{Digest, Sha1};

use muster_base::ids::UnitName;
use muster_base::util::text::{strip_bom, to_hex};

/// The longest line that systemd reads, in bytes (LONG_LINE_MAX in its src/basic/fileio.h).
const MAX_LINE_BYTES: usize = 1 << 20;

/// One assignment in a unit file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnitFileEntry {
    /// Section name without brackets. Shared between entries because it can be very long.
    pub section: Arc<str>,
    pub key: String,
    /// Value of the assignment, with continuation lines joined by spaces.
    pub value: String,
    /// 1-based number of the entry's first line.
    pub line: usize,
}

impl UnitFileEntry {
    /// Returns an error that quotes this assignment.
    pub fn error(&self, problem: String) -> UnitFileError {
        UnitFileError::Value { line: self.line, key: self.key.clone(), value: self.value.clone(), problem }
    }
}

/// A syntax error or an invalid cluster option in a unit file. Line numbers start at 1.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UnitFileError {
    #[error("the file is empty, so systemd would treat the unit as masked (systemd.unit(5))")]
    Empty,
    #[error("line {line}: \"{text}\" is neither [Section] nor Key=value")]
    Syntax { line: usize, text: String },
    /// A line contains a control character other than tab.
    #[error("line {line}: invalid control character {byte:#04x}; a unit file must be plain text")]
    Binary { line: usize, byte: u8 },
    #[error("line {line} is longer than {MAX_LINE_BYTES} bytes")]
    LineTooLong { line: usize },
    /// An assignment before the first section.
    #[error("line {line}: {key}= appears before the first [Section]")]
    NoSection { line: usize, key: String },
    /// The content of a file that travels with the unit is refused.
    #[error("{0}")]
    AttachedFile(String),
    /// An unknown option in `[X-Fleet]` or `[X-Muster]`.
    #[error("line {line}: [{section}] has no option {key}={}", meant.map(|meant| format!(": did you mean {meant}=?")).unwrap_or_default())]
    UnknownKey {
        line: usize,
        /// Section that contains the unknown option: `X-Fleet` or `X-Muster`.
        section: String,
        key: String,
        /// Most similar valid option.
        meant: Option<&'static str>,
    },
    #[error("line {line}: [{section}] has no option {key}=: it belongs in [{right_section}]")]
    WrongSection { line: usize, section: String, key: String, right_section: &'static str },
    /// An option has an invalid value.
    #[error("line {line}: {key}={value}: {problem}")]
    Value { line: usize, key: String, value: String, problem: String },
    #[error("no line names the file {path}; add File={path} to [X-Muster], or remove the file's section")]
    UnusedFile { path: String },
    #[error(transparent)]
    Options(#[from] OptionsError),
}

/// An invalid combination of options, following fleet's rules.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OptionsError {
    #[error("[X-Fleet]: {one}= and {other}= cannot be combined")]
    Exclusive { one: &'static str, other: &'static str },
    #[error("[X-Muster]: a unit with Sticky=yes cannot move after a failure; use restart instead of move")]
    StickyMove,
    #[error("[X-Fleet]: {option}= names more than {most} units")]
    TooMany { option: &'static str, most: usize },
    /// `MachineOf=` requires `target` on the same machine, but `Conflicts=` or `Replaces=` forbids it there.
    #[error("[X-Fleet]: MachineOf={target} matches the unit's own {by}={pattern}")]
    Contradiction {
        target: UnitName,
        /// Option that contradicts `MachineOf=`: `Conflicts` or `Replaces`.
        by: &'static str,
        pattern: String,
    },
}

/// Checks that the cluster can start and stop the unit.
///
/// # Errors
/// The file is empty or invalid, or enables `RefuseManualStart=` or `RefuseManualStop=`.
pub fn check_can_start_and_stop(text: &str) -> Result<(), UnitFileError> {
    if text.is_empty() {
        return Err(UnitFileError::Empty);
    }
    let entries = parse(text)?;
    let last = |key: &str| last_boolean_entry(&entries, "Unit", key);
    let mut refuses = ["RefuseManualStart", "RefuseManualStop"].into_iter().filter_map(last);
    match refuses.find(|entry| parse_bool(&entry.value) == Some(true)) {
        None => Ok(()),
        Some(entry) => {
            Err(entry
                .error("not supported, because the cluster must be able to start and stop the unit".into()))
        }
    }
}

/// Returns the last valid assignment to a boolean option; systemd ignores invalid ones.
fn last_boolean_entry<'a>(
    entries: &'a [UnitFileEntry],
    section: &str,
    key: &str,
) -> Option<&'a UnitFileEntry> {
    entries
        .iter()
        .rfind(|entry| &*entry.section == section && entry.key == key && parse_bool(&entry.value).is_some())
}

/// Returns the value of a boolean option whose default is false.
pub fn is_option_true(entries: &[UnitFileEntry], section: &str, key: &str) -> bool {
    last_boolean_entry(entries, section, key).is_some_and(|entry| parse_bool(&entry.value) == Some(true))
}

/// Parses a boolean as systemd does (systemd.syntax(7)).
pub fn parse_bool(text: &str) -> Option<bool> {
    match text.to_ascii_lowercase().as_str() {
        "1" | "yes" | "y" | "true" | "t" | "on" => Some(true),
        "0" | "no" | "n" | "false" | "f" | "off" => Some(false),
        _ => None,
    }
}

/// Parses a time span as in systemd.time(7). A bare number means seconds.
pub fn parse_time_span(text: &str) -> Option<Duration> {
    match text.parse::<f64>() {
        Ok(seconds) => Duration::try_from_secs_f64(seconds).ok(),
        Err(_) => humantime::parse_duration(text).ok(),
    }
}

/// Decodes the bytes of a unit file as UTF-8. Like systemd, accepts a carriage return alone as a line ending.
///
/// # Errors
/// The file is not valid UTF-8.
pub fn decode(bytes: &[u8]) -> Result<String, String> {
    if matches!(bytes, [0xff, 0xfe, ..] | [0xfe, 0xff, ..]) {
        return Err("the file is UTF-16; save it as UTF-8".into());
    }
    let text = std::str::from_utf8(bytes).map_err(|error| {
        let line = bytes[..error.valid_up_to()].split(|byte| *byte == b'\n').count();
        format!("line {line} is not valid UTF-8; save the file as UTF-8")
    })?;
    Ok(if text.contains('\n') { text.into() } else { text.replace('\r', "\n") })
}

/// Splits a unit file into its assignments, in order.
///
/// # Errors
/// A line is not valid in systemd's unit file syntax.
pub fn parse(text: &str) -> Result<Vec<UnitFileEntry>, UnitFileError> {
    // systemd skips the byte order mark that some editors add.
    let text = strip_bom(text);
    for (number, line) in text.lines().enumerate() {
        let line_number = number + 1;
        if line.len() > MAX_LINE_BYTES {
            return Err(UnitFileError::LineTooLong { line: line_number });
        }
        // Allow a carriage return only at the end, because systemd treats it as a line break.
        let line = line.strip_suffix('\r').unwrap_or(line);
        if let Some(byte) = line.bytes().find(|byte| byte.is_ascii_control() && *byte != b'\t') {
            return Err(UnitFileError::Binary { line: line_number, byte });
        }
    }
    let mut entries = Vec::new();
    let mut section: Option<Arc<str>> = None;
    let mut lines = text.lines().enumerate();
    let mut ends_in_backslash = false;
    while let Some((number, first)) = lines.next() {
        let line = number + 1;
        let first = first.trim_start();
        if first.is_empty() || is_comment(first) {
            continue;
        }
        let is_cluster_section = matches!(section.as_deref(), Some("X-Fleet" | "X-Muster"));
        let logical = join_continuations(first, &mut lines, is_cluster_section);
        let follows_backslash = std::mem::replace(&mut ends_in_backslash, logical.ends_with('\\'));
        if let Some(name) = logical.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
            section = Some(name.into());
            continue;
        }
        let Some((key, value)) = logical.split_once('=') else {
            // Skip a line without `=` if the previous line ends in a backslash that did not continue it. systemd only
            // warns about such a line, so stored units may contain one.
            if follows_backslash && !is_cluster_section {
                continue;
            }
            return Err(UnitFileError::Syntax { line, text: logical });
        };
        let key = key.trim().to_string();
        let Some(section) = &section else { return Err(UnitFileError::NoSection { line, key }) };
        entries.push(UnitFileEntry { section: section.clone(), key, value: value.trim().into(), line });
    }
    Ok(entries)
}

/// Returns whether two unit files are equal apart from comments and white space.
pub fn is_equivalent(one: &str, other: &str) -> bool {
    let assignments = |text: &str| {
        let entries = parse(text).ok()?;
        Some(entries.into_iter().map(|entry| (entry.section, entry.key, entry.value)).collect::<Vec<_>>())
    };
    one == other || assignments(one).is_some_and(|one| assignments(other) == Some(one))
}

/// Joins the line `first` with its continuation lines, and skips comment lines between them. If `allow_blanks` is set, a
/// backslash continues a line even if white space follows it. systemd itself does not allow that.
fn join_continuations<'a>(
    first: &'a str,
    lines: &mut impl Iterator<Item = (usize, &'a str)>,
    allow_blanks: bool,
) -> String {
    let mut joined = String::new();
    let mut part = first;
    while has_line_continuation(if allow_blanks { part.trim_end() } else { part }) {
        joined.push_str(part.trim_end());
        joined.pop();
        joined.push(' ');
        part = lines.map(|(_, next)| next.trim_start()).find(|next| !is_comment(next)).unwrap_or_default();
    }
    joined.push_str(part.trim_end());
    joined
}

/// Whether `line` ends in an unescaped backslash.
pub fn has_line_continuation(line: &str) -> bool {
    line.bytes().rev().take_while(|byte| *byte == b'\\').count() % 2 == 1
}

fn is_comment(line: &str) -> bool {
    line.starts_with(['#', ';'])
}

/// Returns the hex SHA-1 of a unit file, under which the file is stored.
pub fn hash(text: &str) -> String {
    let hash = to_hex(&Sha1::digest(text.as_bytes()));
    debug_assert!(hash.len() == 40, "{hash} is not a SHA-1 hash");
    hash
}

#[cfg(test)]
mod tests;
