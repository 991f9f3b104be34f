//! Formats the journal entries that agents send.

use jiff::Timestamp;
use jiff::tz::TimeZone;

use muster_base::util::text::strip_controls;

use crate::log_entry::JournalEntry;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TimestampStyle {
    /// journalctl's default timestamp format.
    #[default]
    Short,
    /// ISO 8601 with microseconds and offset.
    Long,
}

/// Formats a journal entry. Each line of the message is prefixed with the machine's `name`, the time and the source.
pub fn format_entry(entry: &JournalEntry, name: &str, style: TimestampStyle) -> String {
    let time =
        Timestamp::from_microsecond(entry.time).unwrap_or_default().to_zoned_datetime(TimeZone::system());
    let time = match style {
        TimestampStyle::Short => time.strftime("%b %d %H:%M:%S"),
        TimestampStyle::Long => time.strftime("%Y-%m-%dT%H:%M:%S%.6f%:z"),
    };
    // Prefer the unit name: the identifier is often just a shell.
    let is_systemd = entry.identifier == "systemd" && entry.pid == "1";
    let source = if is_systemd {
        &entry.identifier
    } else {
        entry.unit.strip_suffix(".service").unwrap_or(&entry.unit)
    };
    let source = if source.is_empty() { &entry.identifier } else { source };
    let pid = if entry.pid.is_empty() { String::new() } else { format!("[{}]", entry.pid) };
    let prefix = strip_controls(&format!("{name} {time} {source}{pid}: "));
    let mut lines = entry.message.lines().map(strip_controls).peekable();
    if lines.peek().is_none() {
        return format!("{prefix}\n");
    }
    lines.map(|line| format!("{prefix}{line}\n")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_have_a_machine_prefix_and_no_control_characters() {
        let entry = JournalEntry {
            time: 0,
            machine: "m1".parse().unwrap(),
            unit: "web@1.service".into(),
            identifier: "sh".into(),
            pid: "7".into(),
            priority: "6".into(),
            message: "\u{1b}[1;31mred\u{1b}[0m\tone\u{7}\ntwo".into(),
            cursor: String::new(),
        };
        assert_eq!(strip_controls("a\u{1b}]0;title\u{7}b\u{1b}]8;;x\u{1b}\\c"), "abc");
        let shown = format_entry(&entry, "m1", TimestampStyle::Short);
        let lines: Vec<&str> = shown.lines().collect();
        assert!(lines[0].starts_with("m1 ") && lines[0].ends_with(" web@1[7]: red\tone"), "{shown}");
        assert!(lines[1].ends_with(" web@1[7]: two"), "{shown}");
        let systemd =
            JournalEntry { identifier: "systemd".into(), pid: "1".into(), message: String::new(), ..entry };
        assert!(format_entry(&systemd, "m1", TimestampStyle::Long).ends_with(" systemd[1]: \n"));
    }
}
