//! Reads the latest lines of many units with two processes, instead of one for each unit.
//!
//! journalctl's `short` format does not name an entry's unit. So the same entries are also read as JSON, which does.

use serde::Deserialize;
use tokio::io::AsyncReadExt;

use muster_base::ids::UnitName;

use super::JournalQuery;

/// Limit on the entries that are read for all units together.
const MAX_ENTRIES: u32 = 2000;

const MAX_OUTPUT_BYTES: u64 = 4 << 20;

/// The fields by which `journalctl --unit` selects an entry of a unit that is no slice.
const ORIGIN_FIELDS: &str =
    "--output-fields=_SYSTEMD_UNIT,UNIT,OBJECT_SYSTEMD_UNIT,COREDUMP_UNIT,MESSAGE_ID,_PID,_UID";

/// `MESSAGE_ID` of the entries of systemd-coredump(8).
const COREDUMP_MESSAGE_ID: &str = "fc2e22bc6ee647b6b90729ab34a250b1";

#[derive(Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
struct EntryOrigin {
    #[serde(rename = "__CURSOR")]
    cursor: String,
    #[serde(rename = "_SYSTEMD_UNIT")]
    writer: Option<String>,
    #[serde(rename = "_PID")]
    pid: Option<String>,
    #[serde(rename = "_UID")]
    uid: Option<String>,
    unit: Option<String>,
    object_systemd_unit: Option<String>,
    coredump_unit: Option<String>,
    message_id: Option<String>,
}

impl EntryOrigin {
    /// Returns whether the entry is from `unit`, or about it. Only systemd and root may speak about another unit.
    fn belongs_to(&self, unit: &UnitName) -> bool {
        let names = |field: &Option<String>| field.as_deref() == Some(unit.as_str());
        let is_coredump = self.message_id.as_deref() == Some(COREDUMP_MESSAGE_ID);
        names(&self.writer)
            || self.pid.as_deref() == Some("1") && names(&self.unit)
            || self.uid.as_deref() == Some("0")
                && (names(&self.object_systemd_unit) || is_coredump && names(&self.coredump_unit))
    }
}

/// Returns the last `lines` entries of this boot for each of `units`, in the `short` format. A unit gets `None` if it
/// must be read alone, for example because the other units have logged much more.
pub async fn latest_lines_by_unit(units: &[UnitName], lines: u32) -> Vec<Option<String>> {
    // Twice the minimum, because units do not log in turns.
    let limit = lines.saturating_mul(units.len() as u32).saturating_mul(2).min(MAX_ENTRIES);
    let query =
        JournalQuery { units: units.into(), lines: Some(limit), this_boot: true, ..Default::default() };
    let outputs = tokio::join!(
        read_output(&query, ["--output=json", ORIGIN_FIELDS]),
        read_output(&query, ["--output=short", "--show-cursor"])
    );
    let entries =
        outputs.0.as_deref().zip(outputs.1.as_deref()).and_then(|(json, text)| pair_entries(json, text));
    // An entry of no unit shows that this journalctl selects by other rules.
    let entries =
        entries.filter(|all| all.iter().all(|(origin, _)| units.iter().any(|unit| origin.belongs_to(unit))));
    units.iter().map(|unit| latest_lines(entries.as_ref()?, limit as usize, unit, lines as usize)).collect()
}

async fn read_output(query: &JournalQuery, options: [&str; 2]) -> Option<String> {
    let (mut journalctl, mut output) = (query.journalctl().args(options).spawn().ok()?, Vec::new());
    journalctl.stdout.take()?.take(MAX_OUTPUT_BYTES).read_to_end(&mut output).await.ok()?;
    let is_complete = (output.len() as u64) < MAX_OUTPUT_BYTES && journalctl.wait().await.ok()?.success();
    is_complete.then(|| String::from_utf8_lossy(&output).into_owned())
}

/// Returns each entry with its text. Returns `None` unless both outputs have the same number of entries and end with
/// the same one.
fn pair_entries(json: &str, text: &str) -> Option<Vec<(EntryOrigin, String)>> {
    let origins: Vec<EntryOrigin> =
        json.lines().map(|line| serde_json::from_str(line).ok()).collect::<Option<_>>()?;
    let text = text.strip_suffix(&format!("-- cursor: {}\n", origins.last()?.cursor))?;
    let mut texts: Vec<String> = Vec::new();
    for line in text.split_inclusive('\n') {
        match texts.last_mut() {
            // The further lines of a message are indented.
            Some(entry) if line.starts_with(' ') => entry.push_str(line),
            _ => texts.push(line.into()),
        }
    }
    (texts.len() == origins.len()).then(|| origins.into_iter().zip(texts).collect())
}

/// Returns the last `lines` entries of `unit`, or `None` if `limit` may have cut some off.
fn latest_lines(
    entries: &[(EntryOrigin, String)],
    limit: usize,
    unit: &UnitName,
    lines: usize,
) -> Option<String> {
    let own: Vec<&str> =
        entries.iter().filter(|(origin, _)| origin.belongs_to(unit)).map(|(_, text)| text.as_str()).collect();
    let is_complete = (own.len() >= lines || entries.len() < limit) && !unit.as_str().ends_with(".slice");
    is_complete.then(|| own[own.len().saturating_sub(lines)..].concat())
}

/// Fuzz target for journalctl's two outputs, which a NUL byte separates in `input`; see `tests/fuzz`.
#[cfg(feature = "test-hooks")]
pub fn fuzz_journal_outputs(input: &[u8]) {
    let input = String::from_utf8_lossy(input);
    let Some((json, text)) = input.split_once('\0') else { return };
    let Some(entries) = pair_entries(json, text) else { return };
    let texts: String = entries.iter().map(|(_, text)| text.as_str()).collect();
    assert!(text.strip_prefix(&texts).is_some_and(|rest| rest.starts_with("-- cursor: ")));
    let unit = "a.service".parse().expect("a unit name");
    let latest = |lines| latest_lines(&entries, usize::MAX, &unit, lines).expect("no entry is cut off");
    assert!(latest(10).ends_with(&latest(1)));
}

#[cfg(test)]
mod tests {
    use super::*;

    const JSON: &str = r#"{"__CURSOR":"1","_PID":"1","_UID":"0","_SYSTEMD_UNIT":"init.scope","UNIT":"a.service"}
{"__CURSOR":"2","_PID":"7","_UID":"33","_SYSTEMD_UNIT":"b.service","UNIT":"a.service","OBJECT_SYSTEMD_UNIT":"a.service"}
{"__CURSOR":"3","_PID":"8","_UID":"0","_SYSTEMD_UNIT":"a.service"}
"#;
    const TEXT: &str = "started a\nb forges\n   a second line\na works\n-- cursor: 3\n";

    fn lines_of(unit: &str, limit: usize, lines: usize) -> Option<String> {
        latest_lines(&pair_entries(JSON, TEXT).unwrap(), limit, &unit.parse().unwrap(), lines)
    }

    #[test]
    fn a_unit_gets_its_own_entries_and_those_of_systemd_about_it() {
        assert_eq!(lines_of("a.service", 9, 10).unwrap(), "started a\na works\n");
        assert_eq!(lines_of("a.service", 9, 1).unwrap(), "a works\n");
        assert_eq!(lines_of("b.service", 9, 10).unwrap(), "b forges\n   a second line\n");
        assert_eq!(lines_of("c.service", 9, 10).unwrap(), "");
    }

    #[test]
    fn a_unit_whose_entries_may_be_cut_off_is_read_alone() {
        assert!(lines_of("a.service", 3, 2).is_some());
        assert_eq!(lines_of("b.service", 3, 2), None);
    }

    #[test]
    fn outputs_that_differ_are_not_paired() {
        for text in [TEXT.replace("cursor: 3", "cursor: 4"), TEXT.replace("started a\n", ""), String::new()] {
            assert!(pair_entries(JSON, &text).is_none(), "{text}");
        }
    }

    #[test]
    fn only_a_core_dump_belongs_to_the_unit_that_it_names() {
        for (id, expected) in [(COREDUMP_MESSAGE_ID, true), ("0", false)] {
            let entry =
                format!(r#"{{"__CURSOR":"1","_UID":"0","COREDUMP_UNIT":"a.service","MESSAGE_ID":"{id}"}}"#);
            let origin: EntryOrigin = serde_json::from_str(&entry).unwrap();
            assert_eq!(origin.belongs_to(&"a.service".parse().unwrap()), expected);
        }
    }
}
