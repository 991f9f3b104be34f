//! Fuzz target for unit files; see `tests/fuzz`.

use jiff::Timestamp;
use jiff::tz::TimeZone;

use muster_base::ids::UnitName;

use super::options::conditions::{Condition, CopySpecifiers};
use super::options::credentials::{CredentialOptions, LocalPath, attach_files};
use super::options::{UnitOptions, UnitPatterns};
use super::records::expectation::{Expectation, Ping, parse_expectation_key};
use super::records::notify::{ChannelFormat, ChannelUrl};
use super::time::job_calendar::JobCalendar;
use super::unitfile::command_line::{join, split};
use super::unitfile::quadlet::{self, QuadletFiles};
use super::unitfile::{UnitFileEntry, drop_ins, parse, warnings};

/// The first line is the unit's name, the rest its text.
pub fn unit_file(bytes: &[u8]) {
    let input = String::from_utf8_lossy(bytes);
    let (name, text) = input.split_once('\n').unwrap_or(("", &input));
    let unit = name.parse().unwrap_or_else(|_| web());
    if let Ok(entries) = parse(text) {
        let again = parse(&format_entries(&entries)).expect("what was read can be written and read again");
        let describe = |entries: &[UnitFileEntry]| -> Vec<String> {
            entries
                .iter()
                .filter(|e| is_plain(e))
                .map(|e| format!("{}/{}={}", e.section, e.key, e.value))
                .collect()
        };
        assert_eq!(describe(&entries), describe(&again));
    }
    if let Ok(options) = CredentialOptions::of_unit_file(text) {
        options.rewrite_unit_file(text, "/run");
        let values = options.secrets.keys().map(|name| (name.clone(), Vec::new())).collect();
        for file in options.delivered_files(&values).unwrap_or_default() {
            assert!(file.path.split('/').all(|part| !["", ".."].contains(&part)), "{}", file.path);
        }
    }
    attached_file(bytes);
    quadlet_file(&unit, text);
    drop_ins::directory_names(name);
    if let Some(image) = super::unitfile::image::TaggedImage::find(text) {
        let digest = format!("sha256:{}", "0".repeat(64)).try_into().expect("a digest");
        super::unitfile::image::pinned_digest(&image.pin(text, &digest));
    }
    let _ = super::options::heartbeat::parse_options(&unit, text);
    if let Ok(options) = UnitOptions::parse(&unit, text) {
        let record = serde_json::to_string(&options).expect("options can be written");
        assert_eq!(serde_json::from_str::<UnitOptions>(&record).expect("decode the encoded value"), options);
        for patterns in [&options.conflicts, &options.replaces] {
            UnitPatterns::new(patterns).matches(&unit);
        }
    }
}

/// Checks that no accepted text makes the agent write outside the generator's directory.
fn quadlet_file(unit: &UnitName, text: &str) {
    warnings::setting_warnings(unit, text);
    let text = quadlet::translate_dependencies(text).unwrap_or_else(|| text.into());
    if let (Ok(()), Ok(Some(files))) = (quadlet::check(unit, &text), QuadletFiles::parse(&text)) {
        files.podman_name(unit);
        assert!(files.generator_input(unit).keys().all(|name| !name.contains('/')));
    }
}

/// Checks that the content of a `File=` survives in the unit's text, and adds no setting to it.
pub(super) fn attached_file(content: &[u8]) {
    const UNIT: &str = "[X-Muster]\nFile=a\n";
    const MAX_CONTENT_BYTES: usize = 128 << 10;
    let content = content.get(..MAX_CONTENT_BYTES).unwrap_or(content);
    let text = attach_files(UNIT.into(), |_| Ok(LocalPath::File(content.into()))).expect("the file fits");
    let options = CredentialOptions::of_unit_file(&text).expect("any content is valid");
    assert_eq!(options.files["a"], content);
    assert_eq!(
        options.rewrite_unit_file(&text, ""),
        format!("{UNIT}\n[Service]\nLoadCredential=a:/files/a\nEnvironment=CREDENTIALS_DIRECTORY=%d\n")
    );
}

pub fn condition(input: &[u8]) {
    if let Ok(condition) = String::from_utf8_lossy(input).parse::<Condition>() {
        assert_eq!(condition.to_string().parse().as_ref(), Ok(&condition));
        condition.expand(&CopySpecifiers::without_machine(&web())).has_specifier("Hm");
    }
}

pub fn job_calendar(input: &[u8]) {
    if let Ok(calendar) = JobCalendar::parse(&String::from_utf8_lossy(input), &TimeZone::UTC) {
        let again =
            JobCalendar::parse(calendar.as_str(), &TimeZone::unknown()).expect("the stored text is valid");
        let now = Timestamp::constant(1_800_000_000, 0);
        assert_eq!(calendar.next(now), again.next(now));
        assert!(calendar.next(now).is_none_or(|run| run > now));
    }
}

pub fn command_line(input: &[u8]) {
    if let Ok(words) = split(&String::from_utf8_lossy(input)) {
        assert_eq!(split(&join(&words)), Ok(words));
    }
}

fn web() -> UnitName {
    "web@1.service".parse().expect("a unit's name")
}

fn format_entries(entries: &[UnitFileEntry]) -> String {
    let line = |entry: &UnitFileEntry| format!("[{}]\n{}={}\n", entry.section, entry.key, entry.value);
    entries.iter().filter(|entry| is_plain(entry)).map(line).collect()
}

/// Returns whether an entry can be written as one line without looking like a section header or a continuation.
fn is_plain(entry: &UnitFileEntry) -> bool {
    !entry.key.starts_with('[') && !entry.value.ends_with('\\')
}

pub fn url(input: &[u8]) {
    if let Ok(url) = ChannelUrl::parse(input, ChannelFormat::Json) {
        assert!(["http", "https"].contains(&url.expose().scheme()) && !url.host().is_empty());
    }
    if let Ok(ping) = Ping::parse(&String::from_utf8_lossy(input)) {
        assert_eq!(parse_expectation_key(Expectation::key(&ping.name).path()), Some(ping.name));
    }
}
