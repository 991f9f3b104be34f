//! Keeps the manual's tables equal to the declarations that they describe. Only tests use this.

use std::fs::File;
use std::io::{Read, Seek, Write};
use std::ops::Range;

/// With this variable set, a test writes its table instead of comparing it.
const RECORD_VARIABLE: &str = "MUSTER_RECORD_TABLES";

/// Asserts that the first table below `## heading` in a page of `contrib/doc` has these rows, of which the first is its head.
#[track_caller]
pub fn assert_table<const COLUMNS: usize>(page: &str, heading: &str, rows: &[[String; COLUMNS]]) {
    assert!(rows.len() > 1, "{heading} has no rows");
    let line = |row: &[String; COLUMNS]| {
        format!("| {} |\n", row.each_ref().map(|cell| cell.replace('|', "\\|")).join(" | "))
    };
    let body: String = rows[1..].iter().map(line).collect();
    let table = format!("{}{}|\n{body}", line(&rows[0]), "|---".repeat(COLUMNS));

    let path = format!("{}/../../contrib/doc/{page}", env!("CARGO_MANIFEST_DIR"));
    let is_recording = std::env::var_os(RECORD_VARIABLE).is_some();
    let mut file = File::options().read(true).write(is_recording).open(&path).expect("the page");
    // The tests of several crates write to one page.
    file.lock().expect("lock the page");
    let mut text = String::new();
    file.read_to_string(&mut text).expect("read the page");
    let range = find_table(&text, heading).unwrap_or_else(|| panic!("{page} has no table below {heading}"));
    if is_recording {
        text.replace_range(range, &table);
        file.set_len(0).and_then(|()| file.rewind()).expect("empty the page");
        file.write_all(text.as_bytes()).expect("write the page");
        return;
    }
    assert!(
        text[range] == table,
        "{page}: the table below {heading} is outdated; run this test with {RECORD_VARIABLE}=1 to write\n{table}"
    );
}

/// Asserts that a table of `details/metrics.md` lists the metrics of a scrape in Prometheus's text format.
#[track_caller]
pub fn assert_metrics_table(heading: &str, scrape: &str) {
    let mut rows = Vec::new();
    for family in scrape.split("# HELP ").skip(1) {
        let mut lines = family.lines();
        let (name, help) =
            lines.next().and_then(|line| line.split_once(' ')).expect("a name and a help text");
        let kind = lines.next().and_then(|line| line.rsplit(' ').next()).expect("a type");
        let labels = lines.next().and_then(|sample| sample.split_once('{')).map_or("", |(_, labels)| labels);
        let labels = labels.split("\",").filter_map(|label| Some(label.split_once('=')?.0));
        let labels: Vec<_> =
            labels.filter(|label| *label != "le").map(|label| format!("`{label}`")).collect();
        rows.push([format!("`{name}`"), kind.into(), labels.join(", "), help.into()]);
    }
    rows.sort();
    rows.insert(0, ["name", "type", "labels", "meaning"].map(String::from));
    assert_table("details/metrics.md", heading, &rows);
}

fn find_table(text: &str, heading: &str) -> Option<Range<usize>> {
    let section = text.find(&format!("\n## {heading}\n"))?;
    let start = section + text[section..].find("\n|")? + 1;
    let rows = text[start..].split_inclusive('\n').take_while(|line| line.starts_with('|'));
    Some(start..start + rows.map(str::len).sum::<usize>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_table_ends_with_its_last_row() {
        let text = "# T\n\n## A\n\n| a |\n\n## B\n\nText.\n\n| b |\n|---|\n| 1 |\n\nMore.\n";
        assert_eq!(find_table(text, "B").map(|range| &text[range]), Some("| b |\n|---|\n| 1 |\n"));
        assert_eq!(find_table(text, "C"), None);
    }
}
