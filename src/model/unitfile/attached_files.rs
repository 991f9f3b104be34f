//! Stores the files of `File=` in a unit's text, so that one hash identifies a version of them all.
//!
//! Each line of a file is one quoted entry. No content can therefore act as a section, option or comment, diffs stay
//! readable, and fleet's API, which keeps only entries, preserves every byte.
//!
//! ```ini
//! [X-Muster-File web.conf]
//! Line="[Service]"
//! Text="no newline follows this"
//! ```

use muster_base::util::text::BYTE_ORDER_MARK;
use std::collections::BTreeMap;

use super::sections::{append_section, remove_sections};
use super::{UnitFileEntry, UnitFileError};

const SECTION_PREFIX: &str = "X-Muster-File ";

/// Longer lines are split into several entries, to stay below systemd's line limit.
const MAX_ENTRY_BYTES: usize = 16 << 10;

/// systemd's limit for the name of a credential.
const MAX_PATH_BYTES: usize = 255;

/// Contents by path, relative to the unit file's folder.
pub(crate) type AttachedFiles = BTreeMap<String, Vec<u8>>;

/// Returns the path of the file that a section holds, or `None` for other sections.
pub(crate) fn section_path(section: &str) -> Option<&str> {
    section.strip_prefix(SECTION_PREFIX)
}

/// Returns `path` without `.` components. The result is safe below any directory, and needs no quoting in a unit file.
pub(crate) fn normalize_path(path: &str) -> Result<String, String> {
    let components: Vec<&str> = path.split('/').filter(|it| !matches!(*it, "" | ".")).collect();
    let normalized = components.join("/");
    if path.starts_with(['/', '~']) || components.contains(&"..") {
        Err("the path leaves the unit's folder; put the file next to the unit file or in a subfolder".into())
    } else if normalized.is_empty() || path.ends_with('/') {
        Err("the path is a directory; name each file on a line of its own".into())
    } else if path.contains('%') {
        Err("specifiers are not supported, because all instances share the file".into())
    } else if !path.chars().all(|c| c.is_ascii_alphanumeric() || "-_.@+/".contains(c)) {
        Err("the path may contain only ASCII letters, digits and -_.@+/".into())
    } else if normalized.len() > MAX_PATH_BYTES {
        Err(format!("the path is longer than {MAX_PATH_BYTES} bytes"))
    } else {
        Ok(normalized)
    }
}

pub(crate) fn append(text: &mut String, path: &str, content: &[u8]) {
    let pieces = content.split_inclusive(|byte| *byte == b'\n').flat_map(|line| line.chunks(MAX_ENTRY_BYTES));
    let entry = |piece: &[u8]| match piece.strip_suffix(b"\n") {
        Some(line) => format!("Line=\"{}\"\n", escape(line)),
        None => format!("Text=\"{}\"\n", escape(piece)),
    };
    let lines = if content.is_empty() { entry(content) } else { pieces.map(entry).collect() };
    append_section(text, &format!("{SECTION_PREFIX}{path}"), &lines);
}

pub(crate) fn remove_all(text: &str) -> String {
    remove_sections(text, |name| section_path(name).is_some())
}

/// Decodes the files in a unit's text. The caller validates their paths.
pub(crate) fn parse(entries: &[UnitFileEntry]) -> Result<AttachedFiles, UnitFileError> {
    let mut files = AttachedFiles::new();
    for entry in entries {
        let Some(path) = section_path(&entry.section) else { continue };
        if path.len() > MAX_PATH_BYTES {
            return Err(entry.error(format!("the file's path is longer than {MAX_PATH_BYTES} bytes")));
        }
        let quoted = entry.value.strip_prefix('"').and_then(|rest| rest.strip_suffix('"'));
        let bytes = quoted.filter(|_| matches!(&*entry.key, "Line" | "Text")).and_then(unescape).ok_or_else(
            || {
                entry
                    .error(format!(r#"expected Line="TEXT" in [{}], with \\ for a backslash"#, entry.section))
            },
        )?;
        let newline = (entry.key == "Line").then_some(b'\n');
        files.entry(path.into()).or_default().extend(bytes.into_iter().chain(newline));
    }
    Ok(files)
}

/// Returns whether `c` is one of Unicode's noncharacters, which systemd takes for invalid UTF-8.
pub(crate) fn is_noncharacter(c: char) -> bool {
    ('\u{fdd0}'..='\u{fdef}').contains(&c) || u32::from(c) & 0xfffe == 0xfffe
}

fn escape(bytes: &[u8]) -> String {
    let hex = |byte: &u8| format!("\\x{byte:02x}");
    let mut text = String::new();
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            match c {
                '\\' => text.push_str(r"\\"),
                '\r' => text.push_str(r"\r"),
                _ if c.is_control() && c != '\t' || BYTE_ORDER_MARK.contains(c) || is_noncharacter(c) => {
                    text.extend(c.encode_utf8(&mut [0; 4]).as_bytes().iter().map(hex));
                }
                _ => text.push(c),
            }
        }
        text.extend(chunk.invalid().iter().map(hex));
    }
    text
}

fn unescape(mut text: &str) -> Option<Vec<u8>> {
    let mut bytes = Vec::new();
    while let Some((plain, rest)) = text.split_once('\\') {
        let (byte, length) = match rest.chars().next()? {
            '\\' => (b'\\', 1),
            'r' => (b'\r', 1),
            'x' => (u8::from_str_radix(rest.get(1..3)?, 16).ok()?, 3),
            _ => return None,
        };
        bytes.extend(plain.bytes().chain([byte]));
        text = &rest[length..];
    }
    bytes.extend(text.bytes());
    Some(bytes)
}
