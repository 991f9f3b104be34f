//! One change of a record, with helpers to describe it.

use std::collections::BTreeMap;

use serde_json::Value;

use muster_model::bounded::Bounded;
use muster_model::journal::JournalKeyChange;

use crate::event::{EventKind, Severity, State, TimelineEvent};

/// Length of the machine id prefix that is shown if the host name is unknown.
const SHORT_ID_CHARS: usize = 8;

/// Reasons are cut to this length, so that an event stays one line.
const MAX_REASON_CHARS: usize = 400;

pub(super) struct RecordChange<'a> {
    pub raw: &'a JournalKeyChange,
    /// The previous value; `Null` if the record did not exist or is not JSON.
    pub old: Value,
    pub new: Value,
    /// Event with only the index, time and user set. Every event for this change starts as a copy of it.
    pub blank: TimelineEvent,
    pub hostnames: &'a BTreeMap<String, String>,
}

impl RecordChange<'_> {
    pub(crate) fn parse_values(raw: &JournalKeyChange) -> (Value, Value) {
        let parse = |text: &Option<String>| text.as_deref().map(parse_record).unwrap_or_default();
        (parse(&raw.prev_value), parse(&raw.value))
    }

    pub(crate) fn is_new(&self) -> bool {
        self.raw.prev_index.is_none()
    }

    pub(crate) fn is_field_changed(&self, field: &str) -> bool {
        self.old[field] != self.new[field]
    }

    /// Whether the change switches the flag `field` on.
    pub(crate) fn is_flag_turned_on(&self, field: &str) -> bool {
        self.new[field] == true && self.is_field_changed(field)
    }

    pub(crate) fn hostname(&self, id: &str) -> String {
        hostname_or_id(self.hostnames, id)
    }

    pub(crate) fn event(&self, kind: EventKind, text: String) -> TimelineEvent {
        self.blank.clone().with_kind(kind, text)
    }
}

/// Returns `Null` if `text` is not JSON.
pub(crate) fn parse_record(text: &str) -> Value {
    serde_json::from_str::<Bounded<Value>>(text).unwrap_or_default().0
}

pub(crate) fn hostname_or_id(hostnames: &BTreeMap<String, String>, id: &str) -> String {
    hostnames.get(id).cloned().unwrap_or_else(|| id.chars().take(SHORT_ID_CHARS).collect())
}

/// Returns a JSON string's text; empty for any other value.
pub(super) fn str_or_empty(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

impl TimelineEvent {
    pub(super) fn with_kind(self, kind: EventKind, text: impl Into<String>) -> Self {
        Self { kind, text: text.into(), ..self }
    }

    pub(super) fn with_unit(self, unit: &str) -> Self {
        Self { unit: Some(unit.into()), ..self }
    }

    pub(super) fn with_machine(self, machine: &str) -> Self {
        Self { machine: Some(machine.into()), ..self }
    }

    pub(super) fn with_state(self, state: State) -> Self {
        Self { state: Some(state), ..self }
    }

    pub(super) fn into_warning(self) -> Self {
        Self { severity: Severity::Warning, ..self }
    }

    pub(super) fn into_error(self) -> Self {
        Self { severity: Severity::Error, ..self }
    }

    /// Sets the event's reason and appends it to the event's text. Does nothing if `reason` is empty.
    pub(super) fn with_reason(self, reason: &str) -> Self {
        let words: Vec<&str> = reason.split_whitespace().collect();
        let reason: String = words.join(" ").chars().take(MAX_REASON_CHARS).collect();
        if reason.is_empty() {
            return self;
        }
        Self { text: format!("{}: {reason}", self.text), reason: Some(reason), ..self }
    }
}
