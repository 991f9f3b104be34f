//! One entry of a journal, as agents send it and as people read it.

use jiff::Timestamp;
use jiff::tz::TimeZone;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::cli::terminal::say::printable;
use crate::ids::MachineId;

/// An entry.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub(in crate::cli) struct Entry {
    /// When it was written, in microseconds since 1970, by the clock of its machine.
    #[serde(rename = "time_us")]
    pub time: i64,
    /// The machine.
    pub machine: MachineId,
    /// The unit that has written it, or that it is about.
    pub unit: String,
    /// Who has written it: a program's name.
    pub identifier: String,
    /// That program's process.
    pub pid: String,
    /// From 0, an emergency, to 7, for developers (syslog(3)).
    pub priority: String,
    /// The text.
    pub message: String,
    /// Where it stands in its journal.
    pub cursor: String,
}

/// How entries are shown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::cli) enum Style {
    /// As journalctl has them, with the machine in front.
    #[default]
    Short,
    /// With the date as a whole.
    Long,
}

/// A line of an agent's answer.
pub(super) enum Line {
    Entry(Entry),
    /// There are no more, and the next will come after this place.
    Position(Option<String>),
    /// It cannot answer, and why.
    Error(String),
}

#[derive(Deserialize)]
#[serde(untagged)]
enum Raw {
    Entry(Box<Fields>),
    Error { error: String },
    Position { position: Option<String> },
}

#[derive(Deserialize)]
struct Fields {
    #[serde(rename = "__CURSOR")]
    cursor: String,
    #[serde(rename = "__REALTIME_TIMESTAMP")]
    time: String,
    #[serde(rename = "MESSAGE", default)]
    message: Value,
    #[serde(rename = "PRIORITY", default)]
    priority: Value,
    #[serde(rename = "SYSLOG_IDENTIFIER", default)]
    identifier: Value,
    #[serde(rename = "_PID", default)]
    pid: Value,
    #[serde(rename = "_SYSTEMD_UNIT", default)]
    from: Value,
    #[serde(rename = "UNIT", default)]
    about: Value,
    #[serde(rename = "OBJECT_SYSTEMD_UNIT", default)]
    concerned: Value,
}

/// Reads a line; `None` for one that says nothing, or nothing that is understood.
pub(super) fn read(machine: &MachineId, line: &[u8]) -> Option<Line> {
    if line.is_empty() {
        return None;
    }
    let fields = match serde_json::from_slice(line).ok()? {
        Raw::Entry(fields) => fields,
        Raw::Error { error } => return Some(Line::Error(error)),
        Raw::Position { position } => return Some(Line::Position(position)),
    };
    // What systemd says of a unit comes from no unit of that name.
    let unit =
        [&fields.about, &fields.concerned, &fields.from].into_iter().map(text).find(|unit| !unit.is_empty());
    Some(Line::Entry(Entry {
        time: fields.time.parse().ok()?,
        machine: machine.clone(),
        unit: unit.unwrap_or_default(),
        identifier: text(&fields.identifier),
        pid: text(&fields.pid),
        priority: text(&fields.priority),
        message: text(&fields.message),
        cursor: fields.cursor,
    }))
}

/// A field's value: a text, the bytes of one that is not UTF-8, or several of either (systemd's "Journal JSON Format").
fn text(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Array(all) if all.iter().all(Value::is_number) => {
            let bytes = all.iter().filter_map(|byte| byte.as_u64()?.try_into().ok()).collect::<Vec<u8>>();
            String::from_utf8_lossy(&bytes).into_owned()
        }
        Value::Array(all) => all.first().map(text).unwrap_or_default(),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::Object(_) => String::new(),
    }
}

impl Entry {
    /// The entry for people, of the machine that they call `name`: a line for each of its lines.
    pub fn shown(&self, name: &str, style: Style) -> String {
        let time = Timestamp::from_microsecond(self.time).unwrap_or_default().to_zoned(TimeZone::system());
        let time = match style {
            Style::Short => time.strftime("%b %d %H:%M:%S"),
            Style::Long => time.strftime("%Y-%m-%dT%H:%M:%S%.6f%:z"),
        };
        // A unit's name says more than that of a shell in it.
        let is_systemd = self.identifier == "systemd" && self.pid == "1";
        let writer = if is_systemd {
            &self.identifier
        } else {
            self.unit.strip_suffix(".service").unwrap_or(&self.unit)
        };
        let writer = if writer.is_empty() { &self.identifier } else { writer };
        let pid = if self.pid.is_empty() { String::new() } else { format!("[{}]", self.pid) };
        let head = printable(&format!("{name} {time} {writer}{pid}: "));
        let mut lines = self.message.lines().map(printable).peekable();
        if lines.peek().is_none() {
            return format!("{head}\n");
        }
        lines.map(|line| format!("{head}{line}\n")).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(line: &str) -> Entry {
        match read(&"m1".parse().unwrap(), line.as_bytes()) {
            Some(Line::Entry(entry)) => entry,
            _ => panic!("{line}"),
        }
    }

    #[test]
    fn entries_are_read_whatever_their_fields_hold() {
        let written = entry(
            r#"{"__CURSOR":"s=1;i=2","__REALTIME_TIMESTAMP":"1700000000000001","MESSAGE":[104,105,255],"_PID":"7","_SYSTEMD_UNIT":"web.service","SYSLOG_IDENTIFIER":"sh","PRIORITY":"6"}"#,
        );
        assert_eq!(
            (written.message.as_str(), written.unit.as_str(), written.time),
            ("hi\u{fffd}", "web.service", 1_700_000_000_000_001)
        );
        let about = entry(
            r#"{"__CURSOR":"s","__REALTIME_TIMESTAMP":"1","MESSAGE":null,"_PID":"1","_SYSTEMD_UNIT":"init.scope","UNIT":"web.service","SYSLOG_IDENTIFIER":["systemd","x"]}"#,
        );
        assert_eq!(
            (about.unit.as_str(), about.identifier.as_str(), about.message.as_str()),
            ("web.service", "systemd", "")
        );
        assert!(
            read(&"m1".parse().unwrap(), b"").is_none()
                && read(&"m1".parse().unwrap(), b"nonsense").is_none()
        );
        assert!(matches!(read(&"m1".parse().unwrap(), br#"{"position":null}"#), Some(Line::Position(None))));
        assert!(matches!(read(&"m1".parse().unwrap(), br#"{"error":"no"}"#), Some(Line::Error(_))));
    }

    #[test]
    fn every_line_has_its_machine_in_front_and_steers_no_terminal() {
        let entry = Entry {
            time: 0,
            machine: "m1".parse().unwrap(),
            unit: "web@1.service".into(),
            identifier: "sh".into(),
            pid: "7".into(),
            priority: "6".into(),
            message: "\u{1b}[1;31mred\u{1b}[0m\tone\u{7}\ntwo".into(),
            cursor: String::new(),
        };
        assert_eq!(printable("a\u{1b}]0;title\u{7}b\u{1b}]8;;x\u{1b}\\c"), "abc");
        let shown = entry.shown("m1", Style::Short);
        let lines: Vec<&str> = shown.lines().collect();
        assert!(lines[0].starts_with("m1 ") && lines[0].ends_with(" web@1[7]: red\tone"), "{shown}");
        assert!(lines[1].ends_with(" web@1[7]: two"), "{shown}");
        let systemd =
            Entry { identifier: "systemd".into(), pid: "1".into(), message: String::new(), ..entry };
        assert!(systemd.shown("m1", Style::Long).ends_with(" systemd[1]: \n"));
    }
}
