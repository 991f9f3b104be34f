//! Settings from `MUSTER_SECTION_KEY` environment variables and their etcd and locksmith aliases.

use toml::{Table, Value};

use super::sources::SettingSources;
use super::{ConfigError, ConfigSection};

/// Applies the environment variables of configuration section `T` to the `merged` configuration.
pub(super) fn apply_environment_variables<T: ConfigSection>(
    merged: &mut Table,
    sources: &mut SettingSources,
    environment: &[(String, String)],
) -> Result<(), ConfigError> {
    let listed = T::ALIASES.iter().map(|(variable, key)| (variable.to_string(), *key));
    let aliases = listed.chain(T::computed_aliases()).filter_map(|(variable, key)| {
        // As in etcd, an empty variable counts as unset.
        let (name, text) = environment.iter().find(|(name, text)| *name == variable && !text.is_empty())?;
        Some((name.as_str(), key.to_string(), text.as_str()))
    });
    let native = environment
        .iter()
        .filter_map(|(name, text)| Some((name.as_str(), setting_key_for_env_var::<T>(name)?, text.as_str())));
    for (name, key, text) in aliases.chain(native) {
        let value = parse_setting_value::<T>(&key, text).map_err(|e| ConfigError::Value {
            origin: format!("environment variable {name}"),
            message: format!("\"{text}\": {}", e.message()),
        })?;
        sources.record(format!("{}.{key}", T::NAME), format!("environment variable {name}"));
        let section = merged.entry(T::NAME).or_insert_with(|| Value::Table(Table::new()));
        if let Value::Table(table) = section {
            set_dotted_key(table, &key, value);
        }
    }
    Ok(())
}

/// Returns the key of section `T` that `variable` sets, such as `tls.cert_file` for `MUSTER_STORE_TLS_CERT_FILE`.
pub fn setting_key_for_env_var<T: ConfigSection>(variable: &str) -> Option<String> {
    let prefix = format!("MUSTER_{}_", T::NAME.to_uppercase());
    let key = variable.strip_prefix(&prefix)?.to_lowercase();
    let nested_key = T::NESTED_TABLES.iter().find_map(|table| {
        let nested_key = key.strip_prefix(table)?.strip_prefix('_')?;
        Some(format!("{table}.{nested_key}"))
    });
    Some(nested_key.unwrap_or(key))
}

/// A configuration key and its unparsed value, from a flag or an environment variable.
pub struct SettingAssignment {
    /// The flag or variable that gave the value, for error messages.
    pub origin: String,
    pub key: String,
    pub text: String,
}

/// Builds a configuration section from key-value pairs. If a key occurs twice, the later value wins.
pub fn section_from_assignments<T: ConfigSection>(
    assignments: &[SettingAssignment],
) -> Result<T, ConfigError> {
    let mut table = Table::new();
    for SettingAssignment { origin, key, text } in assignments {
        let value = parse_setting_value::<T>(key, text).map_err(|e| ConfigError::Value {
            origin: origin.clone(),
            message: format!("\"{text}\": {}", e.message()),
        })?;
        set_dotted_key(&mut table, key, value);
    }
    T::deserialize(table)
        .map_err(|e| ConfigError::Value { origin: format!("[{}]", T::NAME), message: e.message().into() })
}

/// Parses a boolean as etcd does (Go's `strconv.ParseBool`).
pub fn parse_bool(text: &str) -> Result<bool, String> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(false),
        _ => Err("expected true or false".into()),
    }
}

/// Sets a dotted key such as `tls.cert_file`, creating nested tables as needed.
fn set_dotted_key(table: &mut Table, key: &str, value: Value) {
    match key.split_once('.') {
        None => {
            table.insert(key.into(), value);
        }
        Some((inner, key)) => {
            let inner = table.entry(inner).or_insert_with(|| Value::Table(Table::new()));
            if let Value::Table(inner) = inner {
                set_dotted_key(inner, key, value);
            }
        }
    }
}

/// Converts `text` to a TOML value of the type that the setting `key` expects. Tries these types in order: string, TOML
/// literal, boolean, comma-separated list.
fn parse_setting_value<T: ConfigSection>(key: &str, text: &str) -> Result<Value, toml::de::Error> {
    let accepts = |value: &Value| {
        let mut table = Table::new();
        set_dotted_key(&mut table, key, value.clone());
        T::deserialize(table).map(drop)
    };
    let string = Value::String(text.into());
    let Err(string_error) = accepts(&string) else { return Ok(string) };
    let literal = toml::from_str::<Table>(&format!("x = {text}")).ok().and_then(|mut t| t.remove("x"));
    let list = Value::Array(text.split(',').map(|part| Value::String(part.trim().into())).collect());
    let boolean = parse_bool(text).ok().map(Value::Boolean);
    for candidate in literal.into_iter().chain(boolean).chain([list]) {
        if accepts(&candidate).is_ok() {
            return Ok(candidate);
        }
    }
    Err(string_error)
}

/// Returns this process's environment. Unlike `std::env::vars`, it does not panic if a variable is not UTF-8.
pub fn environment() -> impl Iterator<Item = (String, String)> {
    let text = |word: std::ffi::OsString| word.to_string_lossy().into_owned();
    std::env::vars_os().map(move |(name, value)| (text(name), text(value)))
}
