//! Finds the commands of a service that name `%d` although systemd hides it from them.

use crate::model::unitfile::{self, UnitFileEntry};

/// Commands that lack credentials if the service has a mount namespace. systemd 257 has mended only `ExecStartPost=`.
const LATER_COMMANDS: [&str; 4] = ["ExecStartPost", "ExecReload", "ExecStop", "ExecStopPost"];

/// Common options that give a service a mount namespace.
const NAMESPACE_OPTIONS: [&str; 9] = [
    "DynamicUser",
    "InaccessiblePaths",
    "PrivateDevices",
    "PrivateMounts",
    "PrivateTmp",
    "ProtectHome",
    "ProtectSystem",
    "ReadOnlyPaths",
    "ReadWritePaths",
];

pub fn hidden_credential_warnings(text: &str) -> Vec<String> {
    let mut entries = unitfile::parse(text).unwrap_or_default();
    entries.retain(|entry| &*entry.section == "Service" && !entry.value.is_empty());
    let sandbox = entries.iter().find(|entry| {
        NAMESPACE_OPTIONS.contains(&&*entry.key) && unitfile::parse_bool(&entry.value) != Some(false)
    });
    let warning = |UnitFileEntry { key, value, line, .. }: &UnitFileEntry| {
        let is_confined = !value.trim_start_matches(['-', '@', ':']).starts_with('+');
        if !value.replace("%%", "").contains("%d/") && !value.contains("CREDENTIALS_DIRECTORY") {
            None
        } else if key == "ExecCondition" {
            Some(format!("line {line}: ExecCondition= runs before systemd fills %d; use ExecStartPre="))
        } else {
            let option = &sandbox.filter(|_| is_confined && LATER_COMMANDS.contains(&key.as_str()))?.key;
            Some(format!(
                "line {line}: with {option}=, systemd may hide %d from {key}=; {key}=+COMMAND runs as root and sees it"
            ))
        }
    };
    entries.iter().filter_map(warning).collect()
}
