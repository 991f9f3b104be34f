//! Records which file or variable set each key, for errors that are found only after the sources are merged.

use std::collections::{BTreeMap, BTreeSet};

use toml::{Table, Value};

/// Maps each dotted key, such as `store.tls.cert_file`, to the file or environment variable that last set it.
#[derive(Debug, Default)]
pub(super) struct SettingSources(BTreeMap<String, String>);

impl SettingSources {
    pub(crate) fn record(&mut self, key: String, source: String) {
        self.0.insert(key, source);
    }

    /// Records `source` as the origin of every key in `table`. `prefix` is prepended to each key, and must be empty or
    /// end with a dot.
    pub(crate) fn record_table(&mut self, prefix: &str, table: &Table, source: &str) {
        for (key, value) in table {
            match value {
                Value::Table(inner) if !inner.is_empty() => {
                    self.record_table(&format!("{prefix}{key}."), inner, source)
                }
                _ => self.record(format!("{prefix}{key}"), source.into()),
            }
        }
    }

    pub(crate) fn source_of(&self, key: &str) -> Option<&str> {
        self.0.get(key).map(String::as_str)
    }

    /// Returns the files or environment variables that set `key`, as text for an error message. If nothing sets `key`,
    /// returns the sources of the table that contains it.
    pub(crate) fn describe(&self, key: &str) -> Option<String> {
        let prefix = format!("{key}.");
        let matching = self.0.iter().filter(|(name, _)| *name == key || name.starts_with(&prefix));
        let sources: BTreeSet<&str> = matching.map(|(_, source)| source.as_str()).collect();
        if sources.is_empty() {
            return self.describe(key.rsplit_once(['.', '['])?.0);
        }
        let subject = if self.0.contains_key(key) { String::new() } else { format!("[{key}] is ") };
        Some(format!("{subject}set in {}", Vec::from_iter(sources).join(", ")))
    }
}
