//! Configuration errors.

use std::path::PathBuf;

/// A configuration that cannot be used. The message names the source, the key and what was expected.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    #[error("cannot read {}: {cause}", path.display())]
    Read { path: PathBuf, cause: std::io::Error },
    /// An unknown key or an invalid value.
    #[error("{origin}: {message}")]
    Value {
        /// Source of the invalid setting: a file and line, an environment variable or a flag.
        origin: String,
        message: String,
    },
}

impl ConfigError {
    /// Builds an error for an invalid value of `section.key`.
    pub fn for_key(section: &str, key: &str, message: impl std::fmt::Display) -> Self {
        Self::Value { origin: format!("{section}.{key}"), message: message.to_string() }
    }
}
