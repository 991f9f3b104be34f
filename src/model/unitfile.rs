//! Unit files: systemd's syntax (systemd.syntax(7)), and the sections that are for the cluster and not for systemd.
//!
//! systemd ignores sections whose names begin with `X-`. `[X-Fleet]` holds fleet's options with fleet's meaning;
//! `[X-Muster]` is reserved for options of our own.

use std::sync::Arc;

use sha1::{Digest, Sha1};

use crate::ids::UnitName;

/// The longest line that systemd reads, in bytes (LONG_LINE_MAX in its src/basic/fileio.h).
const LINE_BYTES: usize = 1 << 20;

/// U+FEFF, as files of other systems begin.
const BYTE_ORDER_MARK: char = '\u{feff}';

/// One assignment in a unit file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The section's name, without brackets; all entries of a section share it, however long it is.
    pub section: Arc<str>,
    /// Left of `=`.
    pub key: String,
    /// Right of `=`, continued lines joined by blanks.
    pub value: String,
    /// The line it starts on, counted from 1.
    pub line: usize,
}

impl Entry {
    /// Returns an error that quotes this assignment.
    pub fn error(&self, problem: String) -> UnitFileError {
        UnitFileError::Value { line: self.line, key: self.key.clone(), value: self.value.clone(), problem }
    }
}

/// Why a text is no unit file, or asks for something the cluster does not understand.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UnitFileError {
    /// There is nothing in it.
    #[error("the file is empty, which systemd takes for a mask (systemd.unit(5))")]
    Empty,
    /// Neither a section, a comment nor an assignment.
    #[error("line {line}: \"{text}\" is neither [Section] nor Key=value")]
    Syntax {
        /// Counted from 1.
        line: usize,
        /// The line.
        text: String,
    },
    /// A character that systemd takes for the end of the file, or that no text has.
    #[error("line {line}: a unit file is text, and this line holds a byte that is not: {byte:#04x}")]
    Binary {
        /// Counted from 1.
        line: usize,
        /// The byte.
        byte: u8,
    },
    /// A line that systemd does not read.
    #[error("line {line} is longer than {LINE_BYTES} bytes")]
    Long {
        /// Counted from 1.
        line: usize,
    },
    /// An assignment before the first section.
    #[error("line {line}: {key}= stands before the first [Section]")]
    NoSection {
        /// Counted from 1.
        line: usize,
        /// The key.
        key: String,
    },
    /// A key that the cluster's sections do not have.
    #[error("line {line}: [{section}] has no option {key}={}", meant.map(|meant| format!(": did you mean {meant}=?")).unwrap_or_default())]
    UnknownKey {
        /// Counted from 1.
        line: usize,
        /// `X-Fleet` or `X-Muster`.
        section: String,
        /// The key.
        key: String,
        /// The option that may have been meant.
        meant: Option<&'static str>,
    },
    /// A value of a cluster option that makes no sense.
    #[error("line {line}: {key}={value}: {problem}")]
    Value {
        /// Counted from 1.
        line: usize,
        /// The key.
        key: String,
        /// The value as written.
        value: String,
        /// What is wrong with it.
        problem: String,
    },
    /// Options that exclude each other.
    #[error(transparent)]
    Options(#[from] OptionsError),
}

/// Options that exclude each other, as in fleet.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OptionsError {
    /// Two options that may not stand in one unit.
    #[error("[X-Fleet]: {one}= and {other}= cannot be combined")]
    Exclusive {
        /// The first option.
        one: &'static str,
        /// The second option.
        other: &'static str,
    },
    /// An option that names too many units.
    #[error("[X-Fleet]: {option}= names more than {most} units")]
    TooMany {
        /// The option.
        option: &'static str,
        /// How many it may name.
        most: usize,
    },
    /// A unit that must and must not be on the same machine.
    #[error("[X-Fleet]: MachineOf={target} matches the unit's own {by}={pattern}")]
    Contradiction {
        /// The unit it wants to be with.
        target: UnitName,
        /// `Conflicts` or `Replaces`.
        by: &'static str,
        /// The pattern that matches it.
        pattern: String,
    },
}

/// Makes sure that systemd does with a unit what the cluster wants of it, whatever the unit is for.
///
/// # Errors
/// It would not; and what [`parse`] refuses.
pub fn expect_manageable(text: &str) -> Result<(), UnitFileError> {
    if text.is_empty() {
        return Err(UnitFileError::Empty);
    }
    let entries = parse(text)?;
    let last = |key: &str| last_boolean(&entries, "Unit", key);
    let mut refuses = ["RefuseManualStart", "RefuseManualStop"].into_iter().filter_map(last);
    match refuses.find(|entry| boolean(&entry.value) == Some(true)) {
        None => Ok(()),
        Some(entry) => Err(entry.error("the cluster could not do that".into())),
    }
}

/// Returns the last valid assignment to a boolean option; systemd ignores invalid ones.
fn last_boolean<'a>(entries: &'a [Entry], section: &str, key: &str) -> Option<&'a Entry> {
    entries
        .iter()
        .rfind(|entry| &*entry.section == section && entry.key == key && boolean(&entry.value).is_some())
}

/// Returns the value of a boolean option whose default is false.
pub fn is_enabled(entries: &[Entry], section: &str, key: &str) -> bool {
    last_boolean(entries, section, key).is_some_and(|entry| boolean(&entry.value) == Some(true))
}

/// A truth value as systemd reads it (systemd.syntax(7)); `None` if it is none.
pub fn boolean(text: &str) -> Option<bool> {
    match text.to_ascii_lowercase().as_str() {
        "1" | "yes" | "y" | "true" | "t" | "on" => Some(true),
        "0" | "no" | "n" | "false" | "f" | "off" => Some(false),
        _ => None,
    }
}

/// Decodes a file from disk. Like systemd, accepts UTF-8 only, and a lone carriage return as a line ending.
///
/// # Errors
/// The file has another encoding.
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
/// A line that systemd would complain about too.
pub fn parse(text: &str) -> Result<Vec<Entry>, UnitFileError> {
    // Editors of other systems put it there, and systemd passes over it.
    let text = text.strip_prefix(BYTE_ORDER_MARK).unwrap_or(text);
    for (number, line) in text.lines().enumerate() {
        let line_number = number + 1;
        if line.len() > LINE_BYTES {
            return Err(UnitFileError::Long { line: line_number });
        }
        // Within a line systemd takes it for the end of that.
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
        let is_ours = matches!(section.as_deref(), Some("X-Fleet" | "X-Muster"));
        let logical = joined(first, &mut lines, is_ours);
        let follows_backslash = std::mem::replace(&mut ends_in_backslash, logical.ends_with('\\'));
        if let Some(name) = logical.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
            section = Some(name.into());
            continue;
        }
        let Some((key, value)) = logical.split_once('=') else {
            // systemd skips the rest of a broken continuation with a warning, and stored units may contain one.
            if follows_backslash && !is_ours {
                continue;
            }
            return Err(UnitFileError::Syntax { line, text: logical });
        };
        let key = key.trim().to_string();
        let Some(section) = &section else { return Err(UnitFileError::NoSection { line, key }) };
        entries.push(Entry { section: section.clone(), key, value: value.trim().into(), line });
    }
    Ok(entries)
}

/// Whether two texts say the same to systemd: they may differ in comments and blanks.
pub fn is_same(one: &str, other: &str) -> bool {
    let said = |text: &str| {
        let entries = parse(text).ok()?;
        Some(entries.into_iter().map(|entry| (entry.section, entry.key, entry.value)).collect::<Vec<_>>())
    };
    one == other || said(one).is_some_and(|one| said(other) == Some(one))
}

/// `first` with the lines that continue it. Comments between them are left out, as systemd does.
/// `allow_blanks` accepts blanks after the backslash, which systemd does not.
fn joined<'a>(
    first: &'a str,
    lines: &mut impl Iterator<Item = (usize, &'a str)>,
    allow_blanks: bool,
) -> String {
    let mut whole = String::new();
    let mut part = first;
    while is_continued(if allow_blanks { part.trim_end() } else { part }) {
        whole.push_str(part.trim_end());
        whole.pop();
        whole.push(' ');
        part = lines.map(|(_, next)| next.trim_start()).find(|next| !is_comment(next)).unwrap_or_default();
    }
    whole.push_str(part.trim_end());
    whole
}

/// Whether `line` ends in an unescaped backslash.
pub fn is_continued(line: &str) -> bool {
    line.bytes().rev().take_while(|byte| *byte == b'\\').count() % 2 == 1
}

fn is_comment(line: &str) -> bool {
    line.starts_with(['#', ';'])
}

/// The SHA-1 of a unit's text in 40 hex digits: its key among the stored texts.
pub fn hash(text: &str) -> String {
    let hash: String = Sha1::digest(text.as_bytes()).iter().map(|byte| format!("{byte:02x}")).collect();
    debug_assert!(hash.len() == 40, "{hash} is no SHA-1");
    hash
}

#[cfg(test)]
#[path = "unitfile_test.rs"]
mod more_tests;

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(section: &str, key: &str, value: &str, line: usize) -> Entry {
        Entry { section: section.into(), key: key.into(), value: value.into(), line }
    }

    #[test]
    fn blanks_and_comments_make_no_other_unit() {
        let one = "[Unit]\nDescription=a b\n[Service]\nExecStart=/bin/a\n";
        assert!(is_same(one, "# c\n[Unit]\nDescription = a b\n\n[Service]\nExecStart=/bin/a"));
        assert!(!is_same(one, &one.replace("/bin/a", "/bin/b")));
        assert!(!is_same(one, "no unit") && is_same("no unit", "no unit") && !is_same("no unit", "another"));
    }

    #[test]
    fn sections_comments_and_repeated_keys() {
        let text = "# c\n[Unit]\nDescription = a b \n\n; c\n[Service]\nExecStart=/bin/a=b\nExecStart=\n";
        assert_eq!(
            parse(text).unwrap(),
            [
                entry("Unit", "Description", "a b", 3),
                entry("Service", "ExecStart", "/bin/a=b", 7),
                entry("Service", "ExecStart", "", 8),
            ]
        );
    }

    #[test]
    fn a_backslash_continues_a_line_over_comments() {
        let text = "[Service]\nExecStart=/bin/a \\\n# not this\n  b \\\n  c\nType=simple";
        assert_eq!(
            parse(text).unwrap(),
            [entry("Service", "ExecStart", "/bin/a  b  c", 2), entry("Service", "Type", "simple", 6)]
        );
    }

    #[test]
    fn what_is_no_text_is_named_and_a_byte_order_mark_is_none_of_it() {
        assert_eq!(parse("\u{feff}[S]\r\nA=b\r\n").unwrap(), [entry("S", "A", "b", 2)]);
        assert_eq!(parse("[S]\nA=b\0c").unwrap_err(), UnitFileError::Binary { line: 2, byte: 0 });
        let long = format!("[S]\nA={}", "x".repeat(LINE_BYTES));
        assert_eq!(parse(&long).unwrap_err(), UnitFileError::Long { line: 2 });
    }

    #[test]
    fn a_backslash_on_the_last_line_continues_nothing() {
        assert_eq!(parse("[S]\nA=b\\").unwrap(), [entry("S", "A", "b", 2)]);
    }

    #[test]
    fn errors_name_the_line() {
        assert_eq!(parse("\nA=b").unwrap_err(), UnitFileError::NoSection { line: 2, key: "A".into() });
        assert_eq!(
            parse("[A]\nnonsense").unwrap_err(),
            UnitFileError::Syntax { line: 2, text: "nonsense".into() }
        );
    }

    #[test]
    fn the_hash_is_the_sha1_of_the_text() {
        assert_eq!(hash("abc"), "a9993e364706816aba3e25717850c26c9cd0d89d");
    }

    #[test]
    fn only_an_unescaped_final_backslash_continues_a_line() {
        for (end, count) in [(r"\", 1), (r"\\", 2), (r"\\\", 1), (r"\\\\", 2), (r"\ ", 2), ("\\\r", 1)] {
            assert_eq!(parse(&format!("[S]\nA=b{end}\nC=d")).unwrap().len(), count, "{end:?}");
        }
    }

    #[test]
    fn stored_units_with_broken_continuations_still_parse() {
        assert_eq!(parse("[S]\nA=b\\\\\n c\\ \n d").unwrap(), [entry("S", "A", r"b\\", 2)]);
        assert_eq!(parse("[X-Fleet]\nA=b\\ \nc").unwrap(), [entry("X-Fleet", "A", "b c", 2)]);
    }

    #[test]
    fn decoding_accepts_each_line_ending_and_names_a_wrong_encoding() {
        assert_eq!(decode(b"[S]\rA=b\r").unwrap(), "[S]\nA=b\n");
        assert_eq!(decode(b"[S]\r\n").unwrap(), "[S]\r\n");
        assert!(decode(b"[S]\n# caf\xe9").unwrap_err().starts_with("line 2"));
        assert!(decode(b"\xff\xfe[\0").unwrap_err().contains("UTF-16"));
    }
}
