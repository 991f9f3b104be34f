//! Formats audit events as one JSON document per line, for logs that do not go to the journal.

use std::fmt;

use serde_json::{Map, Value};
use tracing::field::{Field, Visit};
use tracing::{Event, Subscriber};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::registry::LookupSpan;

use crate::clock::wall_time;

/// Log formatter that writes each audit event as one line of JSON. The JSON keys match the event's field names in the
/// systemd journal.
pub(crate) struct JsonAuditFormat;

impl<S, N> FormatEvent<S, N> for JsonAuditFormat
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(
        &self,
        _: &FmtContext<'_, S, N>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let mut fields = JsonFieldVisitor(Map::new());
        fields.0.insert("TIME".into(), format!("{:.3}", wall_time()).into());
        event.record(&mut fields);
        writeln!(writer, "{}", Value::Object(fields.0))
    }
}

struct JsonFieldVisitor(Map<String, Value>);

impl JsonFieldVisitor {
    fn insert_field(&mut self, field: &Field, value: impl Into<Value>) {
        let name = if field.name() == "message" { "MESSAGE" } else { field.name() };
        self.0.insert(name.into(), value.into());
    }
}

impl Visit for JsonFieldVisitor {
    fn record_str(&mut self, field: &Field, value: &str) {
        self.insert_field(field, value);
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.insert_field(field, value);
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.insert_field(field, value);
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.insert_field(field, format!("{value:?}"));
    }
}
