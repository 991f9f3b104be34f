//! Property tests that generate unit files and parse them back.

use proptest::collection::vec;
use proptest::prelude::*;

use super::*;

/// An assignment with its formatting: the preceding blank lines and comments, and the value split into continuation
/// lines.
#[derive(Clone, Debug)]
struct FormattedEntry {
    section: &'static str,
    key: &'static str,
    pieces: Vec<&'static str>,
    before: Vec<&'static str>,
}

fn formatted_entry() -> impl Strategy<Value = FormattedEntry> {
    let section = prop::sample::select(vec!["Unit", "Service", "X-Fleet", "X-Muster", "Install"]);
    let key = prop::sample::select(vec!["Description", "ExecStart", "Conflicts", "A"]);
    let piece = prop::sample::select(vec!["", "x", "a b", "a=b", "[c]", "\"q\"", "%i", "é"]);
    let before = prop::sample::select(vec!["", "# a comment", "; another", "   ", "\t# with a blank before"]);
    (section, key, vec(piece, 1..4), vec(before, 0..3))
        .prop_map(|(section, key, pieces, before)| FormattedEntry { section, key, pieces, before })
}

/// Returns the generated file and the entries expected from parsing it.
fn text(all: &[FormattedEntry]) -> (String, Vec<UnitFileEntry>) {
    let (mut lines, mut entries, mut current) = (Vec::<String>::new(), Vec::new(), None);
    for FormattedEntry { section, key, pieces, before } in all {
        lines.extend(before.iter().map(|line| line.to_string()));
        if current != Some(section) {
            lines.push(format!("[{section}]"));
            current = Some(section);
        }
        let line = lines.len() + 1;
        // Comments are allowed between continuation lines.
        let assignment = format!(" {key} = {}", pieces.join(" \\\n# between\n  "));
        lines.extend(assignment.split('\n').map(String::from));
        let value = pieces.join("  ").trim().to_string();
        entries.push(UnitFileEntry { section: (*section).into(), key: key.to_string(), value, line });
    }
    (lines.join("\n"), entries)
}

fn without_blanks(entries: &[UnitFileEntry]) -> Vec<(String, String, Vec<String>, usize)> {
    let words = |value: &str| value.split_whitespace().map(String::from).collect();
    entries.iter().map(|e| (e.section.to_string(), e.key.clone(), words(&e.value), e.line)).collect()
}

proptest! {
    #[test]
    fn generated_files_parse_to_their_entries(all in vec(formatted_entry(), 0..12)) {
        let (text, entries) = text(&all);
        let read = parse(&text);
        prop_assert!(read.is_ok(), "{}\n{:?}", text, read);
        prop_assert_eq!(without_blanks(&read.unwrap_or_default()), without_blanks(&entries), "{}", text);
    }

    #[test]
    fn arbitrary_text_gives_valid_line_numbers(text in "[\\[\\]A-C=#;\\\\ \n]{0,60}") {
        let count = text.lines().count();
        match parse(&text) {
            Ok(entries) => {
                prop_assert!(entries.iter().all(|entry| (1..=count).contains(&entry.line)));
                prop_assert!(entries.is_sorted_by_key(|entry| entry.line));
                prop_assert!(entries.iter().all(|entry| !entry.key.contains('=')));
            }
            Err(UnitFileError::Syntax { line, .. } | UnitFileError::NoSection { line, .. }) => {
                prop_assert!((1..=count).contains(&line), "line {} of {}", line, count);
            }
            Err(other) => prop_assert!(false, "{:?} is no matter of syntax", other),
        }
    }

    #[test]
    fn different_texts_have_different_hashes(one in "[ab\n]{0,5}", other in "[ab\n]{0,5}") {
        prop_assert_eq!(hash(&one) == hash(&other), one == other);
        prop_assert!(hash(&one).len() == 40 && hash(&one).bytes().all(|byte| byte.is_ascii_hexdigit()));
    }
}

#[test]
fn entries_share_their_section_name() {
    let text = format!("[{}]\n{}", "x".repeat((1 << 20) - 2), "a=\n".repeat(100_000));
    let entries = parse(&text).unwrap();
    assert_eq!(entries.len(), 100_000);
    assert!(entries.iter().all(|entry| std::sync::Arc::ptr_eq(&entry.section, &entries[0].section)));
}
