//! Edits the text of a unit file and leaves all other lines as they are.

use std::collections::BTreeMap;

use muster_base::util::text::strip_bom;

use super::{has_line_continuation, is_comment};

/// Returns the lines of a unit file with their line endings, each with the name of the section that it opens, if any.
pub(super) fn lines_with_section_names(text: &str) -> impl Iterator<Item = (&str, Option<&str>)> {
    lines_with_continuation_flags(text).map(|(line, is_continuation)| {
        let header = strip_bom(line).trim().strip_prefix('[');
        (line, header.and_then(|rest| rest.strip_suffix(']')).filter(|_| !is_continuation))
    })
}

/// Returns each line with whether it continues an earlier one.
fn lines_with_continuation_flags(text: &str) -> impl Iterator<Item = (&str, bool)> {
    let mut is_continued = false;
    text.split_inclusive('\n').map(move |line| {
        let is_continuation = is_continued;
        if !is_comment(strip_bom(line).trim_start()) {
            is_continued = has_line_continuation(line.trim_end_matches(['\r', '\n']));
        }
        (line, is_continuation)
    })
}

/// Appends a section after an empty line, which also ends a line continuation at the end of `text`.
pub fn append_section(text: &mut String, name: &str, lines: &str) {
    text.push_str(if text.ends_with('\n') { "\n" } else { "\n\n" });
    text.push_str(&format!("[{name}]\n{lines}"));
}

/// Reverses [`append_section`] for the sections whose names match.
pub fn remove_sections(text: &str, matches: impl Fn(&str) -> bool) -> String {
    let (mut kept, mut is_removing) = (String::new(), false);
    for (line, header) in lines_with_section_names(text) {
        is_removing = header.map_or(is_removing, &matches);
        if !is_removing {
            kept.push_str(line);
        }
    }
    if is_removing && (kept.ends_with("\n\n") || kept.ends_with("\n\r\n")) {
        kept.truncate(kept.len() - if kept.ends_with("\r\n") { 2 } else { 1 });
    }
    kept
}

/// Replaces the entries that start at the given 1-based line numbers, including their continuation lines.
pub fn replace_entries(text: &str, replacements: &BTreeMap<usize, String>) -> String {
    let (mut result, mut is_replaced) = (String::new(), false);
    for (number, (line, is_continuation)) in (1..).zip(lines_with_continuation_flags(text)) {
        let replacement = replacements.get(&number);
        is_replaced = replacement.is_some() || is_replaced && is_continuation;
        result.extend(replacement.map(|entry| format!("{entry}\n")));
        if !is_replaced {
            result.push_str(line);
        }
    }
    result
}
