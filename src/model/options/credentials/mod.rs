//! `File=`, `Secret=` and `SecretEnvironment=`: the files and secrets that travel with a unit.
//!
//! - `parse` reads these options, and the settings that use their files and secrets.
//! - `container` has podman's syntax for those settings.
//! - `delivery` decides which files the agent writes, and points the unit's text at them.
//! - `sandbox` finds the commands from which systemd hides the files.
//! - `warnings` finds likely mistakes in a new unit file.

mod container;
mod delivery;
mod lint;
mod parse;
mod sandbox;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use muster_base::ids::SecretName;
use muster_base::util::text::strip_bom;

use crate::unitfile::attached_files::{AttachedFiles, is_noncharacter};
use container::MountTarget;

pub use container::relative_volume_paths;
pub use delivery::{MOUNTED_DIRECTORIES, SecretValues, environment_file_line};
pub(crate) use lint::check_credential_lines;
pub use lint::{credential_warnings, podman_secret_names};
pub use parse::{LocalPath, MAX_TEXT_BYTES, attach_files};

/// systemd's limit for all credentials of a unit (systemd.exec(5)).
pub const MAX_CREDENTIAL_BYTES: usize = 1 << 20;

/// The smallest page size. Each machine checks the limit again with its own.
const MIN_PAGE_BYTES: usize = 4096;

/// Limit for a variable's name and value. podman reads lines of at most 64 KiB.
const MAX_VARIABLE_BYTES: usize = 63 << 10;

/// The properties of a secret's value that decide whether a unit can use it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretShape {
    pub bytes: usize,
    /// The value is UTF-8 without NUL bytes.
    pub is_text: bool,
    pub has_line_break: bool,
    /// The first line that an environment file must not have.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stray_line: Option<usize>,
}

/// Returns the number of the first line that has several words where a variable's name belongs, such as `export A=1`.
fn find_stray_line(content: &[u8]) -> Option<usize> {
    let text = str::from_utf8(content).ok().filter(|text| text.contains('='))?;
    let mut lines = (1..).zip(strip_bom(text).lines().map(str::trim));
    while let Some((number, line)) = lines.find(|(_, line)| !line.starts_with(['#', ';'])) {
        let (name, value) = line.split_once('=').unwrap_or((line, ""));
        if name.split_whitespace().count() > 1 {
            return Some(number);
        }
        // A value continues up to its closing quote, or after a backslash.
        let ends = |text: &str, quote| text.replace("\\\"", "").contains(quote);
        if let Some(quote @ ('"' | '\'')) = value.trim_start().chars().next() {
            if !ends(&value.trim_start()[1..], quote) {
                lines.find(|(_, line)| ends(line, quote));
            }
        } else if value.ends_with('\\') {
            lines.find(|(_, line)| !line.ends_with('\\'));
        }
    }
    None
}

fn describe_stray_line(line: usize) -> String {
    format!("line {line} would set no variable; write only NAME=VALUE, without `export`")
}

impl SecretShape {
    pub fn of(value: &[u8]) -> Self {
        Self {
            bytes: value.len(),
            is_text: str::from_utf8(value)
                .is_ok_and(|text| !text.contains(|c| c == '\0' || is_noncharacter(c))),
            has_line_break: value.contains(&b'\n') || value.contains(&b'\r'),
            stray_line: find_stray_line(value),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum CredentialSource {
    File(String),
    Secret(SecretName),
}

/// A unit's files and secrets, and the ways in which its processes receive them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CredentialOptions {
    pub files: AttachedFiles,
    /// The version of each secret. A text that is not stored yet has none.
    pub secrets: BTreeMap<SecretName, Option<u64>>,
    /// Writable directories of `Volume=`, such as `data`. A podman volume stands in for each.
    pub data_directories: BTreeSet<String>,
    /// Files that are mounted read-only, although their `Volume=` lacks the option `ro`.
    pub implied_read_only: BTreeSet<String>,
    is_container: bool,
    /// Whether some commands can reach the credentials only through a bind mount.
    needs_sandbox_mount: bool,
    /// Sources of the files in `%d`, by name.
    credentials: BTreeMap<String, CredentialSource>,
    variables: BTreeMap<String, SecretName>,
    mounts: Vec<(CredentialSource, MountTarget)>,
    /// Read-only directories of `Volume=`, each with a final slash.
    directory_mounts: Vec<(String, MountTarget)>,
    environment_files: Vec<CredentialSource>,
    /// Replacements for the entries that name a file or secret, by line number.
    rewritten_entries: BTreeMap<usize, String>,
}

/// Stands for the agent's directory in rewritten entries. No unit file contains this character.
const DIRECTORY_PLACEHOLDER: char = '\0';

impl CredentialOptions {
    pub fn is_empty(&self) -> bool {
        self.files.is_empty() && self.secrets.is_empty()
    }

    /// Checks that systemd and podman can pass the values on unchanged. Skips the secrets whose shape is unknown.
    pub fn check_values(&self, shape_of: impl Fn(&SecretName) -> Option<SecretShape>) -> Result<(), String> {
        for (variable, secret) in &self.variables {
            let problem = match shape_of(secret) {
                Some(shape) if !shape.is_text => "has a NUL byte or is not UTF-8".into(),
                Some(shape) if variable.len() + shape.bytes > MAX_VARIABLE_BYTES => {
                    format!("is longer than {} KiB", MAX_VARIABLE_BYTES >> 10)
                }
                Some(shape) if shape.has_line_break && self.is_container => {
                    "has a line break (`echo` adds one at the end; `printf %s` does not)".into()
                }
                _ => continue,
            };
            return Err(format!(
                "secret {secret} does not fit the variable {variable}, because it {problem}; change the value, or \
                 pass it as a file with Secret={secret}"
            ));
        }
        for source in &self.environment_files {
            let CredentialSource::Secret(secret) = source else { continue };
            match shape_of(secret) {
                Some(SecretShape { is_text: false, .. }) => {
                    return Err(format!(
                        "secret {secret} must be UTF-8 text, because EnvironmentFile= names it"
                    ));
                }
                Some(SecretShape { stray_line: Some(line), .. }) => {
                    return Err(format!("secret {secret}: {}", describe_stray_line(line)));
                }
                _ => {}
            }
        }
        self.check_size(shape_of, MIN_PAGE_BYTES)
    }

    /// systemd keeps credentials in a tmpfs of the size of its limit, where each takes whole pages.
    pub fn check_size(
        &self,
        shape_of: impl Fn(&SecretName) -> Option<SecretShape>,
        page_bytes: usize,
    ) -> Result<(), String> {
        let files = self.files.iter().map(|(path, content)| path.len() + content.len());
        let secrets =
            self.secrets.keys().map(|name| name.as_str().len() + shape_of(name).unwrap_or_default().bytes);
        let total: usize = files.chain(secrets).map(|bytes| bytes.next_multiple_of(page_bytes)).sum();
        if total > MAX_CREDENTIAL_BYTES {
            return Err(format!(
                "the unit's files and secrets take {} KiB in pages of {} KiB, but systemd's limit is 1 MiB",
                total >> 10,
                page_bytes >> 10
            ));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
