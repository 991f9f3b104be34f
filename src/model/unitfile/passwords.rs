//! Finds passwords in the text of a unit, which every machine and viewer can read. No message repeats a value.

use std::collections::BTreeSet;

use muster_base::util::text::{holds_private_key, shell_word, strip_bom};

use crate::options::credentials::CredentialOptions;
use crate::unitfile::{self, UnitFileEntry, UnitFileError};

/// Endings of the names of variables that usually hold a password.
const NAME_ENDINGS: [&str; 16] = [
    "PASSWORD",
    "PASSWD",
    "PASSPHRASE",
    "_PASS",
    "_PWD",
    "_PW",
    "SECRET",
    "TOKEN",
    "APIKEY",
    "API_KEY",
    "APP_KEY",
    "ACCESS_KEY",
    "ENCRYPTION_KEY",
    "PRIVATE_KEY",
    "SECRET_KEY",
    "SECRET_KEY_BASE",
];

const MAX_LISTED_VARIABLES: usize = 5;

/// Rejects what is certainly a secret: the value of `SetCredential=`, and a private key in a file that travels with the unit.
pub(super) fn check_for_secrets(text: &str, entries: &[UnitFileEntry]) -> Result<(), UnitFileError> {
    if let Some(entry) = entries.iter().find(|entry| entry.key == "SetCredential" && !entry.value.is_empty())
    {
        let name = entry.value.split_once(':').map_or("NAME", |(name, _)| name);
        return Err(UnitFileEntry { value: format!("{name}:…"), ..entry.clone() }.error(format!(
            "every machine and viewer could read the value; run `muster secret set {name}`, and replace this line with \
             Secret={name} in [X-Muster]"
        )));
    }
    let files = CredentialOptions::of_unit_file(text).unwrap_or_default().files;
    let Some((path, _)) = files.iter().find(|(_, content)| holds_private_key(content)) else { return Ok(()) };
    let name = path.rsplit('/').next().unwrap_or(path);
    Err(UnitFileError::AttachedFile(format!(
        "{path} holds a private key, which every machine and viewer could read; run `muster secret set {name} <{}`, put \
         Secret={name} into [X-Muster], and use %d/{name} in place of the file",
        shell_word(path)
    )))
}

pub fn password_warnings(text: &str) -> Vec<String> {
    let entries = unitfile::parse(text).unwrap_or_default();
    let values =
        |key: &'static str| entries.iter().filter(move |it| it.key == key).map(|it| it.value.as_str());
    let mut warnings = Vec::new();
    let files = CredentialOptions::of_unit_file(text).unwrap_or_default().files;
    let texts = files.values().filter_map(|content| str::from_utf8(content).ok());
    let lines = texts.flat_map(|text| strip_bom(text).lines());
    let assignments =
        values("Environment").chain(values("PodmanArgs")).flat_map(str::split_whitespace).chain(lines);
    let names: BTreeSet<&str> = assignments.filter_map(password_variable).collect();
    if !names.is_empty() {
        let verb = if names.len() == 1 { "looks like a password" } else { "look like passwords" };
        let more = if names.len() > MAX_LISTED_VARIABLES { " and others" } else { "" };
        let names = Vec::from_iter(names.into_iter().take(MAX_LISTED_VARIABLES)).join(", ");
        warnings.push(format!(
            "{names}{more} {verb}, which every machine and viewer can read; use `muster secret set` with Secret= or \
             SecretEnvironment="
        ));
    }
    warnings
}

/// Returns the name in `NAME=VALUE` or `NAME: VALUE` if the value is probably a password, and no path or switch.
fn password_variable(assignment: &str) -> Option<&str> {
    let (name, value) = assignment.trim_start_matches("--env=").split_once(['=', ':'])?;
    let [name, value] =
        [name.trim_start_matches("export "), value].map(|it| it.trim().trim_matches(['"', '\'']));
    let is_literal =
        |value: &str| !value.is_empty() && !["/", "%d", "${", "file:"].iter().any(|it| value.starts_with(it));
    let upper = format!("_{}", name.to_ascii_uppercase().replace(['.', '-'], "_"));
    let is_named_so = NAME_ENDINGS.iter().any(|ending| upper.ends_with(ending))
        && is_literal(value)
        && unitfile::parse_bool(value).is_none();
    let is_in_url =
        url::Url::parse(value).is_ok_and(|url| url.password().is_some_and(|it| !it.starts_with('$')));
    let is_name = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte));
    (is_name && (is_named_so || is_in_url)).then_some(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passwords_are_named_without_their_values() {
        for line in [
            "PodmanArgs=--env=db.api-key=hunter2",
            "Environment=A=1 \"db_password=hunter2 x\"",
            "Environment=PASS='hunter2'",
            "Environment=DB=postgres://app:hunter2@db/app",
        ] {
            let warnings = password_warnings(&format!("[Service]\n{line}")).concat();
            assert!(warnings.contains("Secret=") && !warnings.contains("hunter2"), "{line}: {warnings}");
        }
    }

    #[test]
    fn paths_switches_and_similar_names_give_no_warning() {
        let text = "[Service]\nSetCredentialEncrypted=a:b\nEnvironment=PASSWORD_FILE=a TOKEN=%d/a BYPASS=a SECRET= \
                    ALLOW_EMPTY_PASSWORD=yes PWD=/ DB=postgres://app@db:5432/app";
        assert_eq!(password_warnings(text), [""; 0]);
    }

    #[test]
    fn a_credential_or_private_key_is_rejected_with_the_command_that_stores_it() {
        let refusal =
            |text| check_for_secrets(text, &unitfile::parse(text).unwrap()).unwrap_err().to_string();
        let credential = refusal("[Service]\nSetCredential=db:hunter2");
        assert!(
            credential.contains("`muster secret set db`") && !credential.contains("hunter2"),
            "{credential}"
        );
        let key =
            "[X-Muster]\nFile=tls/a.key\n[X-Muster-File tls/a.key]\nLine=\"-----BEGIN PRIVATE KEY-----\"";
        assert!(refusal(key).contains("`muster secret set a.key <tls/a.key`"));
    }
}
