//! The JSON form of messages, as etcd's gateway and `etcdctl -w json` write it.

use std::io::Write;

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE};
use prost::bytes::Bytes;
use serde_json::{Map, Value};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JsonStyle {
    /// Protobuf's JSON mapping, used by the gateway: 64-bit integers are strings, and enumerations are names.
    Gateway,
    /// Go's `encoding/json`, used by etcdctl: integers and enumerations are numbers.
    Etcdctl,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct JsonError(pub String);

/// A message with a JSON form. Fields with default values are not written, and unknown fields are ignored.
pub trait JsonMessage: Default {
    fn write_fields(&self, object: &mut ObjectWriter<'_>);

    fn read_fields(&mut self, object: &ObjectReader<'_>) -> Result<(), JsonError>;

    /// Appends the message to `out`.
    fn write_json(&self, out: &mut Vec<u8>, style: JsonStyle) {
        out.push(b'{');
        self.write_fields(&mut ObjectWriter { out, style, is_empty: true });
        out.push(b'}');
    }

    fn to_json(&self, style: JsonStyle) -> String {
        let mut out = Vec::new();
        self.write_json(&mut out, style);
        String::from_utf8(out).expect("JSON is UTF-8")
    }

    /// Parses a message from JSON in the gateway's or etcdctl's style. Field names may also be in camel case.
    fn from_json(value: &Value) -> Result<Self, JsonError> {
        let mut message = Self::default();
        message
            .read_fields(&ObjectReader(value.as_object().ok_or_else(|| type_mismatch_error("an object"))?))?;
        Ok(message)
    }
}

/// Names of an enumeration's values; empty if the field is not an enumeration.
type EnumVariantNames = &'static [&'static str];

pub struct ObjectWriter<'a> {
    out: &'a mut Vec<u8>,
    style: JsonStyle,
    is_empty: bool,
}

impl ObjectWriter<'_> {
    pub(super) fn field(&mut self, name: &str, value: &impl JsonValue, names: EnumVariantNames) {
        if !value.is_default() {
            self.write_field_always(name, value, names);
        }
    }

    /// Writes a field even if it has its default value.
    pub(super) fn write_field_always(&mut self, name: &str, value: &impl JsonValue, names: EnumVariantNames) {
        let separator = if std::mem::take(&mut self.is_empty) { "" } else { "," };
        append(self.out, format_args!("{separator}\"{name}\":"));
        value.write(self.out, self.style, names);
    }
}

pub struct ObjectReader<'a>(&'a Map<String, Value>);

impl ObjectReader<'_> {
    pub(super) fn field<T: JsonValue>(
        &self,
        name: &str,
        into: &mut T,
        names: EnumVariantNames,
    ) -> Result<(), JsonError> {
        if let Some(value) = self.optional_field(name, names)? {
            *into = value;
        }
        Ok(())
    }

    pub(super) fn optional_field<T: JsonValue>(
        &self,
        name: &str,
        names: EnumVariantNames,
    ) -> Result<Option<T>, JsonError> {
        let same_letters = |key: &str| {
            let letters = |text: &'_ str| text.bytes().filter(|byte| *byte != b'_').collect::<Vec<_>>();
            key.len() <= name.len() && letters(key).eq_ignore_ascii_case(&letters(name))
        };
        let value = self
            .0
            .get(name)
            .or_else(|| self.0.iter().find(|(key, _)| same_letters(key)).map(|(_, value)| value));
        let read = |value| T::read(value, names).map_err(|error| JsonError(format!("{name}: {error}")));
        value.filter(|value| !value.is_null()).map(read).transpose()
    }
}

pub(super) trait JsonValue: Sized {
    fn is_default(&self) -> bool;
    fn write(&self, out: &mut Vec<u8>, style: JsonStyle, names: EnumVariantNames);
    fn read(value: &Value, names: EnumVariantNames) -> Result<Self, JsonError>;
}

fn type_mismatch_error(what: &str) -> JsonError {
    JsonError(format!("expected {what}"))
}

fn append(out: &mut Vec<u8>, text: std::fmt::Arguments<'_>) {
    out.write_fmt(text).expect("writing to a vector cannot fail");
}

macro_rules! integer {
    ($($type:ty: $gateway_quote:literal),*) => {$(
        impl JsonValue for $type {
            fn is_default(&self) -> bool {
                *self == 0
            }

            fn write(&self, out: &mut Vec<u8>, style: JsonStyle, _: EnumVariantNames) {
                let quote = if style == JsonStyle::Gateway { $gateway_quote } else { "" };
                append(out, format_args!("{quote}{self}{quote}"));
            }

            fn read(value: &Value, _: EnumVariantNames) -> Result<Self, JsonError> {
                let number = value.as_str().map_or_else(|| value.to_string().parse(), str::parse);
                number.map_err(|_| type_mismatch_error("an integer"))
            }
        }
    )*};
}

integer!(i64: "\"", u64: "\"", u32: "");

/// Treats an `i32` as an enumeration value, because the v3 messages have no other `i32` fields.
impl JsonValue for i32 {
    fn is_default(&self) -> bool {
        *self == 0
    }

    fn write(&self, out: &mut Vec<u8>, style: JsonStyle, names: EnumVariantNames) {
        match usize::try_from(*self).ok().and_then(|index| names.get(index)) {
            Some(name) if style == JsonStyle::Gateway => append(out, format_args!("\"{name}\"")),
            _ => append(out, format_args!("{self}")),
        }
    }

    fn read(value: &Value, names: EnumVariantNames) -> Result<Self, JsonError> {
        let by_name = (0..).zip(names).find(|(_, name)| value.as_str() == Some(**name));
        let number = by_name.map(|(number, _)| number).or_else(|| value.as_i64()?.try_into().ok());
        number.ok_or_else(|| type_mismatch_error(&format!("one of {}", names.join(", "))))
    }
}

impl JsonValue for bool {
    fn is_default(&self) -> bool {
        !self
    }

    fn write(&self, out: &mut Vec<u8>, _: JsonStyle, _: EnumVariantNames) {
        append(out, format_args!("{self}"));
    }

    fn read(value: &Value, _: EnumVariantNames) -> Result<Self, JsonError> {
        value.as_bool().ok_or_else(|| type_mismatch_error("true or false"))
    }
}

impl JsonValue for String {
    fn is_default(&self) -> bool {
        self.is_empty()
    }

    fn write(&self, out: &mut Vec<u8>, _: JsonStyle, _: EnumVariantNames) {
        serde_json::to_writer(out, self).expect("writing to a vector cannot fail");
    }

    fn read(value: &Value, _: EnumVariantNames) -> Result<Self, JsonError> {
        value.as_str().map(Self::from).ok_or_else(|| type_mismatch_error("a string"))
    }
}

impl JsonValue for Bytes {
    fn is_default(&self) -> bool {
        self.is_empty()
    }

    fn write(&self, out: &mut Vec<u8>, _: JsonStyle, _: EnumVariantNames) {
        append(out, format_args!("\"{}\"", STANDARD.encode(self)));
    }

    fn read(value: &Value, _: EnumVariantNames) -> Result<Self, JsonError> {
        let decoded =
            value.as_str().and_then(|text| STANDARD.decode(text).or_else(|_| URL_SAFE.decode(text)).ok());
        decoded.map(Self::from).ok_or_else(|| type_mismatch_error("a string in base64"))
    }
}

impl<T: JsonMessage> JsonValue for T {
    fn is_default(&self) -> bool {
        false
    }

    fn write(&self, out: &mut Vec<u8>, style: JsonStyle, _: EnumVariantNames) {
        self.write_json(out, style);
    }

    fn read(value: &Value, _: EnumVariantNames) -> Result<Self, JsonError> {
        Self::from_json(value)
    }
}

impl<T: JsonMessage> JsonValue for Option<T> {
    fn is_default(&self) -> bool {
        self.is_none()
    }

    fn write(&self, out: &mut Vec<u8>, style: JsonStyle, _: EnumVariantNames) {
        match self {
            Some(message) => message.write_json(out, style),
            None => out.extend_from_slice(b"null"),
        }
    }

    fn read(value: &Value, _: EnumVariantNames) -> Result<Self, JsonError> {
        T::from_json(value).map(Some)
    }
}

impl<T: JsonValue> JsonValue for Vec<T> {
    fn is_default(&self) -> bool {
        self.is_empty()
    }

    fn write(&self, out: &mut Vec<u8>, style: JsonStyle, names: EnumVariantNames) {
        out.push(b'[');
        for (position, item) in self.iter().enumerate() {
            if position > 0 {
                out.push(b',');
            }
            item.write(out, style, names);
        }
        out.push(b']');
    }

    fn read(value: &Value, names: EnumVariantNames) -> Result<Self, JsonError> {
        value
            .as_array()
            .ok_or_else(|| type_mismatch_error("an array"))?
            .iter()
            .map(|item| T::read(item, names))
            .collect()
    }
}
