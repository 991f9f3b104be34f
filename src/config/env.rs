//! `MUSTER_SECTION_KEY` variables, and variables of other programs that mean the same.

use toml::{Table, Value};

use super::sources::KeySources;
use super::{ConfigError, Section};

/// Puts every variable that belongs to section `T` into `merged`.
pub(super) fn apply<T: Section>(
    merged: &mut Table,
    sources: &mut KeySources,
    environment: &[(String, String)],
) -> Result<(), ConfigError> {
    let aliases = T::ALIASES.iter().filter_map(|(variable, key)| {
        // As in etcd, where a variable without a value says nothing.
        let (name, text) = environment.iter().find(|(name, text)| name == variable && !text.is_empty())?;
        Some((name.as_str(), key.to_string(), text.as_str()))
    });
    let own = environment
        .iter()
        .filter_map(|(name, text)| Some((name.as_str(), own_key::<T>(name)?, text.as_str())));
    for (name, key, text) in aliases.chain(own) {
        let value = typed::<T>(&key, text).map_err(|e| ConfigError::Value {
            origin: format!("environment variable {name}"),
            message: format!("\"{text}\": {}", e.message()),
        })?;
        sources.record(format!("{}.{key}", T::NAME), format!("environment variable {name}"));
        let section = merged.entry(T::NAME).or_insert_with(|| Value::Table(Table::new()));
        if let Value::Table(table) = section {
            put(table, &key, value);
        }
    }
    Ok(())
}

/// The key of section `T` that a `MUSTER_SECTION_KEY` variable sets, if it does: `tls.cert_file` for
/// `MUSTER_STORE_TLS_CERT_FILE`.
pub fn own_key<T: Section>(variable: &str) -> Option<String> {
    let prefix = format!("MUSTER_{}_", T::NAME.to_uppercase());
    let key = variable.strip_prefix(&prefix)?.to_lowercase();
    let inside = T::TABLES.iter().find_map(|table| {
        let inside = key.strip_prefix(table)?.strip_prefix('_')?;
        Some(format!("{table}.{inside}"))
    });
    Some(inside.unwrap_or(key))
}

/// A section made of texts alone, each with where it comes from (such as a flag) and its key; later ones win.
///
/// # Errors
/// An unknown key or a bad value; the message names where it comes from.
pub fn section_of<T: Section>(texts: &[(String, String, String)]) -> Result<T, ConfigError> {
    let mut table = Table::new();
    for (origin, key, text) in texts {
        let value = typed::<T>(key, text).map_err(|e| ConfigError::Value {
            origin: origin.clone(),
            message: format!("\"{text}\": {}", e.message()),
        })?;
        put(&mut table, key, value);
    }
    T::deserialize(table)
        .map_err(|e| ConfigError::Value { origin: format!("[{}]", T::NAME), message: e.message().into() })
}

/// Yes or no, in every way in which etcd takes it (Go's `strconv.ParseBool`).
///
/// # Errors
/// It is neither.
pub fn boolean(text: &str) -> Result<bool, String> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(false),
        _ => Err("expected true or false".into()),
    }
}

/// Sets a key, which may lie in a table: `tls.cert_file`.
fn put(table: &mut Table, key: &str, value: Value) {
    match key.split_once('.') {
        None => {
            table.insert(key.into(), value);
        }
        Some((inner, key)) => {
            let inner = table.entry(inner).or_insert_with(|| Value::Table(Table::new()));
            if let Value::Table(inner) = inner {
                put(inner, key, value);
            }
        }
    }
}

/// The TOML value that `text` stands for: the first reading that the key's type accepts.
fn typed<T: Section>(key: &str, text: &str) -> Result<Value, toml::de::Error> {
    let accepts = |value: &Value| {
        let mut table = Table::new();
        put(&mut table, key, value.clone());
        T::deserialize(table).map(drop)
    };
    let string = Value::String(text.into());
    let Err(refusal) = accepts(&string) else { return Ok(string) };
    let literal = toml::from_str::<Table>(&format!("x = {text}")).ok().and_then(|mut t| t.remove("x"));
    let list = Value::Array(text.split(',').map(|part| Value::String(part.trim().into())).collect());
    let switch = boolean(text).ok().map(Value::Boolean);
    for candidate in literal.into_iter().chain(switch).chain([list]) {
        if accepts(&candidate).is_ok() {
            return Ok(candidate);
        }
    }
    Err(refusal)
}
