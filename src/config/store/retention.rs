//! The value of `auto_compaction_retention`, which may be written as a number or as text.

use serde::Deserialize;

/// Unparsed `auto_compaction_retention`. Its meaning depends on `auto_compaction_mode`.
#[derive(Clone, Debug, Deserialize)]
#[serde(untagged, expecting = "expected a number, or a duration such as \"30m\"")]
pub enum RawCompactionRetention {
    Number(u64),
    Text(String),
}

impl From<String> for RawCompactionRetention {
    fn from(text: String) -> Self {
        Self::Text(text)
    }
}
