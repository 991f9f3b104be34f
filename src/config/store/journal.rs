//! The settings of the store's journal.

use std::time::Duration;

use super::StoreFragment;
use super::fragment::setting_default;
use super::urls::setting_error;
use crate::ConfigError;

/// Smallest allowed `store.journal_bytes`. sled allocates disk space in large chunks and would exceed a lower limit.
const MIN_JOURNAL_BYTES: u64 = 16 << 20;

const MIN_JOURNAL_AGE: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct JournalLimits {
    /// Limit on the journal's size on disk.
    pub max_bytes: u64,
    pub max_age: Duration,
}

/// Validates the size and age limits of the store's journal. Returns `None` if the journal is disabled.
pub(super) fn parse_journal_limits(fragment: &StoreFragment) -> Result<Option<JournalLimits>, ConfigError> {
    let max_bytes = fragment.journal_bytes.unwrap_or_else(|| setting_default("journal_bytes"));
    if max_bytes < MIN_JOURNAL_BYTES {
        return Err(setting_error("journal_bytes", "must be at least 16777216 (16 MiB)"));
    }
    let age = fragment.journal_age.clone().unwrap_or_else(|| setting_default("journal_age"));
    let max_age = humantime::parse_duration(&age).ok().filter(|age| *age >= MIN_JOURNAL_AGE);
    let max_age = max_age
        .ok_or_else(|| setting_error("journal_age", "expected a duration of 1s or more, such as 90d"))?;
    let is_enabled = fragment.journal.unwrap_or_else(|| setting_default("journal"));
    Ok(is_enabled.then_some(JournalLimits { max_bytes, max_age }))
}

/// Validates `store.journal_omit_values`. A prefix may end in `*`, as the paths of roles do.
pub(super) fn parse_omitted_prefixes(prefixes: Option<&[String]>) -> Result<Vec<String>, ConfigError> {
    let parse = |text: &String| {
        let prefix = text.trim().trim_end_matches('*');
        if !prefix.starts_with('/') || prefix.contains('*') || prefix.contains("//") {
            let problem =
                format!("invalid prefix \"{text}\": expected the start of a key, such as /app/passwords/");
            return Err(setting_error("journal_omit_values", problem));
        }
        Ok(prefix.to_string())
    };
    prefixes.unwrap_or_default().iter().map(parse).collect()
}
