//! Parses the entries of systemd's journal that agents send.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use muster_base::ids::MachineId;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct JournalEntry {
    /// Time of the entry in microseconds since the Unix epoch, according to the machine that logged it.
    #[serde(rename = "time_us")]
    pub time: i64,
    pub machine: MachineId,
    /// The unit that logged the entry or that the entry is about.
    pub unit: String,
    /// `SYSLOG_IDENTIFIER`, usually the program name.
    pub identifier: String,
    pub pid: String,
    /// syslog(3) priority, from 0 (emergency) to 7 (debug).
    pub priority: String,
    pub message: String,
    /// Journal cursor of the entry.
    pub cursor: String,
}

/// One line of an agent's journal response.
pub(crate) enum JournalItem {
    Entry(JournalEntry),
    /// Marks that the agent has sent all existing journal entries. Holds the journal cursor from which to read newer
    /// entries.
    Position(Option<String>),
    /// The agent failed to run the query.
    Error(String),
}

#[derive(Deserialize)]
#[serde(untagged)]
enum RawJournalItem {
    Entry(Box<JournalFields>),
    Error { error: String },
    Position { position: Option<String> },
}

#[derive(Deserialize)]
struct JournalFields {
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
    source_unit: Value,
    #[serde(rename = "UNIT", default)]
    subject_unit: Value,
    #[serde(rename = "OBJECT_SYSTEMD_UNIT", default)]
    object_unit: Value,
}

/// Parses a response line. Returns `None` if it is empty or malformed.
pub(crate) fn parse_line(machine: &MachineId, line: &[u8]) -> Option<JournalItem> {
    if line.is_empty() {
        return None;
    }
    let fields = match serde_json::from_slice(line).ok()? {
        RawJournalItem::Entry(fields) => fields,
        RawJournalItem::Error { error } => return Some(JournalItem::Error(error)),
        RawJournalItem::Position { position } => return Some(JournalItem::Position(position)),
    };
    // systemd's own messages name the unit in `UNIT`, not in `_SYSTEMD_UNIT`.
    let unit = [&fields.subject_unit, &fields.object_unit, &fields.source_unit]
        .into_iter()
        .map(field_text)
        .find(|unit| !unit.is_empty());
    Some(JournalItem::Entry(JournalEntry {
        time: fields.time.parse().ok()?,
        machine: machine.clone(),
        unit: unit.unwrap_or_default(),
        identifier: field_text(&fields.identifier),
        pid: field_text(&fields.pid),
        priority: field_text(&fields.priority),
        message: field_text(&fields.message),
        cursor: fields.cursor,
    }))
}

/// Converts a journal field to text. In systemd's "Journal JSON Format", a field is a string, a byte array or a list of
/// such values. For a list, the first value is used.
fn field_text(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Array(all) if all.iter().all(Value::is_number) => {
            let bytes = all.iter().filter_map(|byte| byte.as_u64()?.try_into().ok()).collect::<Vec<u8>>();
            String::from_utf8_lossy(&bytes).into_owned()
        }
        Value::Array(all) => all.first().map(field_text).unwrap_or_default(),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::Object(_) => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(line: &str) -> JournalEntry {
        match parse_line(&"m1".parse().unwrap(), line.as_bytes()) {
            Some(JournalItem::Entry(entry)) => entry,
            _ => panic!("{line}"),
        }
    }

    #[test]
    fn binary_null_and_repeated_fields_are_parsed() {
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
            parse_line(&"m1".parse().unwrap(), b"").is_none()
                && parse_line(&"m1".parse().unwrap(), b"nonsense").is_none()
        );
        assert!(matches!(
            parse_line(&"m1".parse().unwrap(), br#"{"position":null}"#),
            Some(JournalItem::Position(None))
        ));
        assert!(matches!(
            parse_line(&"m1".parse().unwrap(), br#"{"error":"no"}"#),
            Some(JournalItem::Error(_))
        ));
    }
}
