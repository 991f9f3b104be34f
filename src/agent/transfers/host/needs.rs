//! Finds in a unit file what the unit needs from its machine, so that a move can look for it before it stops anything.

use serde::{Deserialize, Serialize};

use muster_base::ids::UnitName;
use muster_model::options::{UnitOptions, expand_specifiers};
use muster_model::unitfile::{self, command_line};

use crate::units::containers::podman_name;

/// Each field is `None` if the unit needs no such thing, or if its file does not tell for certain.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnitNeeds {
    /// podman's name of the unit's container.
    pub container: Option<String>,
    /// The first program that the unit runs. That one may install the others.
    pub program: Option<String>,
    pub user: Option<String>,
    pub group: Option<String>,
    /// The `Port=` that the unit checks on loopback.
    pub port: Option<u16>,
}

impl UnitNeeds {
    pub(crate) fn new(unit: &UnitName, text: &str) -> Self {
        if let Some(name) = podman_name(unit, text) {
            return Self { container: name.strip_prefix("container ").map(Into::into), ..Self::default() };
        }
        let entries = unitfile::parse(text).unwrap_or_default();
        let values = |key: &'static str| {
            let of_key = entries.iter().filter(move |entry| &*entry.section == "Service" && entry.key == key);
            of_key.map(|entry| entry.value.as_str())
        };
        let is_set = |key| {
            values(key)
                .next_back()
                .is_some_and(|value| !value.is_empty() && unitfile::parse_bool(value) != Some(false))
        };
        let account = |key| {
            let is_name =
                |name: &&str| !name.contains('%') && !name.bytes().all(|byte| byte.is_ascii_digit());
            values(key).next_back().filter(is_name).filter(|_| !is_set("DynamicUser")).map(Into::into)
        };
        let words =
            values("ExecStartPre").chain(values("ExecStart")).next().map(command_line::split_leniently);
        let program =
            words.and_then(|words| Some(words.first()?.trim_start_matches(['@', ':', '+', '!']).to_string()));
        // `-` ignores a failure, and a program in `/var/lib` may arrive with the data.
        let is_certain = |program: &String| {
            !program.starts_with('-') && !program.contains('%') && !program.starts_with("/var/lib/")
        };
        Self {
            container: None,
            program: program.filter(is_certain),
            user: account("User"),
            group: account("Group"),
            port: UnitOptions::parse(unit, text)
                .ok()
                .and_then(|options| expand_specifiers(unit, &options.checked_port?).parse().ok()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_the_file_names_for_certain_is_needed() {
        let needs = |text: &str| {
            let UnitNeeds { container, program, user, group, .. } =
                UnitNeeds::new(&"db.service".parse().unwrap(), text);
            Vec::from_iter([container, program, user, group].into_iter().flatten())
        };
        assert_eq!(needs("[Service]\nExecStart=+\"/opt/my db\" -v\nUser=db\nGroup=70"), ["/opt/my db", "db"]);
        assert_eq!(
            needs("[Service]\nExecStart=/opt/db\nExecStartPre=curl x\nUser=db\nDynamicUser=yes"),
            ["curl"]
        );
        assert!(needs("[Service]\nExecStart=/var/lib/db/run\nUser=db-%i").is_empty());
        assert_eq!(needs("[Container]\nImage=i\n[Service]\nExecStartPre=/a"), ["systemd-db"]);
    }
}
