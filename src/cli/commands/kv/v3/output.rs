//! etcdctl's output formats and exit statuses.

use std::fmt::Display;

use muster_proto::{JsonMessage, JsonStyle, KeyValue, Message, ResponseHeader};

use super::go_text::{self, quote};
use crate::Failure;
use crate::terminal::say;

pub const CONNECTION_ERROR_EXIT_STATUS: u8 = 2;
pub(super) const INVALID_INPUT_EXIT_STATUS: u8 = 3;
pub(super) const UNSUPPORTED_EXIT_STATUS: u8 = 4;
pub(super) const INTERRUPTED_EXIT_STATUS: u8 = 5;
pub(super) const BAD_ARGUMENTS_EXIT_STATUS: u8 = 128;

pub fn bad_arguments(message: impl Display) -> Failure {
    Failure::with_code(BAD_ARGUMENTS_EXIT_STATUS, message)
}

pub(super) fn invalid_input(message: impl Display) -> Failure {
    Failure::with_code(INVALID_INPUT_EXIT_STATUS, message)
}

pub fn unsupported_error(message: impl Display) -> Failure {
    Failure::with_code(UNSUPPORTED_EXIT_STATUS, message)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OutputFormat {
    Simple,
    Json,
    Fields,
    Table,
    Protobuf,
}

impl OutputFormat {
    pub fn parse(name: &str) -> Result<Self, Failure> {
        let all = [Self::Simple, Self::Json, Self::Fields, Self::Table, Self::Protobuf];
        all.into_iter()
            .find(|format| format.name() == name)
            .ok_or_else(|| unsupported_error("unsupported output format"))
    }

    fn name(self) -> &'static str {
        ["simple", "json", "fields", "table", "protobuf"][self as usize]
    }

    /// Returns the error for a command that does not support this output format.
    pub fn unsupported_format_error(self) -> Failure {
        unsupported_error(format!("{} not supported as output format", self.name()))
    }
}

#[derive(Clone, Copy, Debug)]
pub struct ResponsePrinter {
    pub format: OutputFormat,
    pub is_hex: bool,
}

impl ResponsePrinter {
    /// Prints `response` in the selected output format. Calls `simple` to render the `simple` format, and `fields` to
    /// render the `fields` format.
    pub(crate) fn print(
        self,
        response: &(impl Message + JsonMessage),
        simple: impl FnOnce(&mut OutputBuffer),
        fields: impl FnOnce(&mut OutputBuffer),
    ) -> Result<(), Failure> {
        let mut lines = self.new_buffer();
        match self.format {
            OutputFormat::Simple => simple(&mut lines),
            OutputFormat::Fields => fields(&mut lines),
            OutputFormat::Json => return print_json(&json(response)),
            OutputFormat::Protobuf => lines.bytes = response.encode_to_vec(),
            OutputFormat::Table => return Err(self.format.unsupported_format_error()),
        }
        lines.print()
    }

    /// Like `print`, for a response that does not support the `fields` output format.
    pub(crate) fn print_text(
        self,
        response: &(impl Message + JsonMessage),
        text: &str,
    ) -> Result<(), Failure> {
        if self.format == OutputFormat::Fields {
            return Err(self.format.unsupported_format_error());
        }
        self.print(response, |lines| lines.bytes.extend(text.bytes()), |_| {})
    }

    /// Prints rows as a table if the output format is `table`, and as comma-separated lines otherwise.
    pub fn print_rows(self, headings: &[&str], rows: &[Vec<String>]) -> Result<(), Failure> {
        match self.format {
            OutputFormat::Table => out!("{}", go_text::format_table(headings, rows)),
            _ => out!("{}", rows.iter().map(|row| row.join(", ") + "\n").collect::<String>()),
        }
        Ok(())
    }

    pub fn new_buffer(self) -> OutputBuffer {
        OutputBuffer { bytes: Vec::new(), is_hex: self.is_hex }
    }

    pub(crate) fn has_format(self, format: OutputFormat) -> bool {
        self.format == format
    }
}

pub(super) fn json(message: &impl JsonMessage) -> String {
    message.to_json(JsonStyle::Etcdctl)
}

pub(super) fn json_list(items: impl IntoIterator<Item = String>) -> String {
    format!("[{}]", items.into_iter().collect::<Vec<_>>().join(","))
}

pub(super) fn json_string(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}

/// Prints a JSON document, escaping HTML characters as Go's encoder does.
pub fn print_json(document: &str) -> Result<(), Failure> {
    jsonln!(document.replace('<', "\\u003c").replace('>', "\\u003e").replace('&', "\\u0026"));
    Ok(())
}

/// Collects the lines to print for etcdctl's `simple` and `fields` output formats.
pub struct OutputBuffer {
    bytes: Vec<u8>,
    is_hex: bool,
}

impl OutputBuffer {
    pub fn print(self) -> Result<(), Failure> {
        say::print_binary_data(&self.bytes)
    }

    pub(crate) fn write_line(&mut self, text: impl Display) {
        self.bytes.extend(format!("{text}\n").bytes());
    }

    /// Writes a key or a value, in hexadecimal with `--hex`.
    pub(crate) fn write_data(&mut self, data: &[u8]) {
        if self.is_hex {
            return self.write_line(go_text::hex_escapes(data));
        }
        self.bytes.extend_from_slice(data);
        self.bytes.push(b'\n');
    }

    pub(crate) fn write_key_values<'a>(&mut self, pairs: impl IntoIterator<Item = &'a KeyValue>) {
        for pair in pairs {
            self.write_data(&pair.key);
            self.write_data(&pair.value);
        }
    }

    pub fn write_field(&mut self, name: &str, value: impl Display) {
        self.write_line(format_args!("\"{name}\" : {value}"));
    }

    pub(crate) fn write_header_fields(&mut self, header: &Option<ResponseHeader>) {
        let header = header.clone().unwrap_or_default();
        self.write_field("ClusterID", header.cluster_id);
        self.write_field("MemberID", header.member_id);
        self.write_field("Revision", header.revision);
        self.write_field("RaftTerm", header.raft_term);
    }

    pub(crate) fn write_key_value_fields<'a>(
        &mut self,
        prefix: &str,
        pairs: impl IntoIterator<Item = &'a KeyValue>,
    ) {
        for pair in pairs {
            self.write_field(&format!("{prefix}Key"), quote(&pair.key));
            self.write_field(&format!("{prefix}CreateRevision"), pair.create_revision);
            self.write_field(&format!("{prefix}ModRevision"), pair.mod_revision);
            self.write_field(&format!("{prefix}Version"), pair.version);
            self.write_field(&format!("{prefix}Value"), quote(&pair.value));
            self.write_field(&format!("{prefix}Lease"), pair.lease);
        }
    }
}
