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

fn entry(section: &str, key: &str, value: &str, line: usize) -> UnitFileEntry {
    UnitFileEntry { section: section.into(), key: key.into(), value: value.into(), line }
}

#[test]
fn equivalence_ignores_whitespace_and_comments() {
    let one = "[Unit]\nDescription=a b\n[Service]\nExecStart=/bin/a\n";
    assert!(is_equivalent(one, "# c\n[Unit]\nDescription = a b\n\n[Service]\nExecStart=/bin/a"));
    assert!(!is_equivalent(one, &one.replace("/bin/a", "/bin/b")));
    assert!(
        !is_equivalent(one, "no unit")
            && is_equivalent("no unit", "no unit")
            && !is_equivalent("no unit", "another")
    );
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
fn bom_is_skipped_and_nul_or_overlong_lines_are_rejected() {
    assert_eq!(parse("\u{feff}[S]\r\nA=b\r\n").unwrap(), [entry("S", "A", "b", 2)]);
    assert_eq!(parse("[S]\nA=b\0c").unwrap_err(), UnitFileError::Binary { line: 2, byte: 0 });
    let long = format!("[S]\nA={}", "x".repeat(MAX_LINE_BYTES));
    assert_eq!(parse(&long).unwrap_err(), UnitFileError::LineTooLong { line: 2 });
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
