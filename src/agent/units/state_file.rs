//! The small JSON files in the agent's state directory.

use std::io;
use std::path::Path;

use serde::Serialize;
use serde::de::DeserializeOwned;

use muster_base::util::atomic_file::{self, DEFAULT_MODE};

/// Returns `None` if the file is missing. The error names the file.
pub(crate) fn try_load<T: DeserializeOwned>(directory: &Path, name: &str) -> Result<Option<T>, String> {
    let path = directory.join(name);
    match std::fs::read(&path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(format!("cannot read {}: {error}", path.display()))
        }
        value => Ok(value.ok()),
    }
}

/// Like [`try_load`], but an unreadable file is logged, and counts as missing.
pub(crate) fn load<T: DeserializeOwned>(directory: &Path, name: &str) -> Option<T> {
    let log =
        |error: &String| tracing::error!(error, "cannot read a state file of the agent; going on without it");
    try_load(directory, name).inspect_err(log).ok()?
}

/// Replaces the file atomically.
pub(crate) fn save(directory: &Path, name: &str, value: &impl Serialize) -> io::Result<()> {
    std::fs::create_dir_all(directory)?;
    let temp_path = directory.join(format!(".{name}.new"));
    atomic_file::replace(&directory.join(name), &temp_path, DEFAULT_MODE, &serde_json::to_vec(value)?)
}
