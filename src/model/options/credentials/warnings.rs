//! Finds the lines that expect a file or secret which they will not get.

use muster_base::ids::SecretName;

use super::CredentialOptions;
use super::container::podman_secret_name;
use super::parse::{effective_entries, mentioned_credentials, split_words, unquote};
use crate::unitfile::{self, UnitFileEntry};

pub fn credential_warnings(text: &str) -> Vec<String> {
    let entries = unitfile::parse(text).unwrap_or_default();
    let credentials = CredentialOptions::of_unit_file(text).unwrap_or_default().credentials;
    // `LoadCredential=` and `ImportCredential=` can provide names that the text does not show.
    let has_other_sources = entries.iter().any(|entry| entry.key.contains("Credential"));
    let warning = |UnitFileEntry { section, key, value, line }: &UnitFileEntry| {
        let (value, is_service) =
            (value.trim_start_matches(['-', '+', '!', '@', ':']), &**section == "Service");
        let unknown =
            mentioned_credentials(value).find(|name| !has_other_sources && !credentials.contains_key(*name));
        let is_relative = !value.is_empty() && !value.starts_with(['/', '%']);
        let problem = if let Some(name) = unknown {
            format!("nothing provides %d/{name}; add File={name} or Secret={name} to [X-Muster]")
        } else if is_service && key.starts_with("Exec") && value.starts_with("%d/") {
            format!("files in %d are not executable; name an interpreter, as in {key}=/bin/sh %d/NAME")
        } else if is_service && key == "EnvironmentFile" && is_relative {
            let name = value.rsplit('/').next()?;
            format!(
                "to bring {name} along, write EnvironmentFile=%d/{name} and add File={value} to [X-Muster]"
            )
        } else {
            return None;
        };
        Some(format!("line {line}: {problem}"))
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
