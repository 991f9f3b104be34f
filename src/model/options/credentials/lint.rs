//! Finds the lines that expect a file or secret which they will not get.

use muster_base::ids::SecretName;

use super::container::podman_secret_name;
use super::parse::{effective_entries, mentioned_credentials, split_words, unquote};
use super::{CredentialOptions, CredentialSource, describe_stray_line, find_stray_line};
use crate::unitfile::{self, UnitFileEntry, UnitFileError};

/// Rejects the lines that can never work, of the unit and of the environment files that travel with it.
pub(crate) fn check_credential_lines(text: &str, entries: &[UnitFileEntry]) -> Result<(), UnitFileError> {
    let options = CredentialOptions::of_unit_file(text).unwrap_or_default();
    for source in &options.environment_files {
        if let CredentialSource::File(path) = source
            && let Some(line) = options.files.get(path).and_then(|content| find_stray_line(content))
        {
            return Err(UnitFileError::AttachedFile(format!("{path}: {}", describe_stray_line(line))));
        }
    }
    for entry in effective_entries(entries, "Service", "EnvironmentFile") {
        let path = entry.value.trim_start_matches('-');
        if !path.starts_with(['/', '%']) {
            let name = path.rsplit('/').next().unwrap_or(path);
            return Err(entry.error(format!(
                "systemd ignores a relative path; write EnvironmentFile=%d/{name} and add File={path} to [X-Muster]"
            )));
        }
    }
    let runs_credential = |entry: &&UnitFileEntry| {
        &*entry.section == "Service"
            && entry.key.starts_with("Exec")
            && entry.value.trim_start_matches(['-', '+', '!', '@', ':']).starts_with("%d/")
    };
    let Some(entry) = entries.iter().find(runs_credential) else { return Ok(()) };
    Err(entry.error(format!(
        "files in %d are not executable; name an interpreter, as in {}=/bin/sh %d/NAME",
        entry.key
    )))
}

/// Returns a warning for each line that names a credential which the file does not provide.
pub fn credential_warnings(text: &str) -> Vec<String> {
    let entries = unitfile::parse(text).unwrap_or_default();
    // `LoadCredential=` and `ImportCredential=` can provide names that the text does not show.
    if entries.iter().any(|entry| entry.key.contains("Credential")) {
        return Vec::new();
    }
    let credentials = CredentialOptions::of_unit_file(text).unwrap_or_default().credentials;
    let warning = |UnitFileEntry { value, line, .. }: &UnitFileEntry| {
        let name = mentioned_credentials(value).find(|name| !credentials.contains_key(*name))?;
        Some(format!(
            "line {line}: nothing provides %d/{name}; add File={name} or Secret={name} to [X-Muster]"
        ))
    };
    entries
        .iter()
        .filter(|it| matches!(&*it.section, "Service" | "Container" | "X-Muster"))
        .filter_map(warning)
        .collect()
}

/// Returns the names in podman's `Secret=`, whether `[X-Muster]` lists them or not.
pub fn podman_secret_names(text: &str) -> Vec<SecretName> {
    let entries = unitfile::parse(text).unwrap_or_default();
    let words =
        effective_entries(&entries, "Container", "Secret").into_iter().flat_map(|it| split_words(&it.value));
    words.filter_map(|word| podman_secret_name(unquote(word)).parse().ok()).collect()
}
