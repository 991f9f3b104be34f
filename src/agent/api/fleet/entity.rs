//! JSON types of fleet's API (`schema/v1.json`), and conversion between unit files and option lists.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use muster_base::ids::MachineId;
use muster_base::util::text::strip_bom;
use muster_model::unitfile::has_line_continuation;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct FleetApiUnit {
    /// State that the unit has reached: `inactive`, `loaded` or `launched`. Global units have none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub current_state: Option<String>,
    /// Requested state of the unit: `inactive`, `loaded` or `launched`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub desired_state: Option<String>,
    #[serde(rename = "machineID", skip_serializing_if = "Option::is_none")]
    pub machine_id: Option<MachineId>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Contents of the unit file.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub options: Option<Vec<UnitOption>>,
}

/// One `name=value` line of a unit file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct UnitOption {
    pub name: String,
    pub section: String,
    /// The text after `=`. Continuation lines keep their backslashes and newlines.
    pub value: String,
}

/// State of a unit in one machine's systemd.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct FleetApiUnitState {
    /// SHA-1 of the unit file.
    pub hash: String,
    #[serde(rename = "machineID")]
    pub machine_id: MachineId,
    pub name: String,
    /// systemd's active state, such as `active` or `failed`.
    pub systemd_active_state: String,
    /// systemd's load state, such as `loaded`.
    pub systemd_load_state: String,
    /// systemd's sub-state, such as `running`.
    pub systemd_sub_state: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct FleetApiMachine {
    pub id: MachineId,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub metadata: BTreeMap<String, String>,
    /// The machine's first address.
    #[serde(rename = "primaryIP", skip_serializing_if = "Option::is_none")]
    pub primary_ip: Option<String>,
}

/// Parses a unit file as go-systemd's `unit/deserialize.go` does, because fleet clients compare the result with their
/// local files.
pub fn parse_options(text: &str) -> Vec<UnitOption> {
    let mut options = Vec::new();
    let mut section = String::new();
    let mut lines = strip_bom(text).lines();
    while let Some(line) = lines.next() {
        let trimmed = line.trim_start();
        if is_comment(trimmed) {
            continue;
        }
        if let Some(name) = trimmed.strip_prefix('[') {
            section = name.split(']').next().unwrap_or_default().into();
        } else if let Some((name, value)) = trimmed.split_once('=') {
            let mut value = value.to_string();
            while has_line_continuation(&value) {
                // Like systemd, skip comments between continuation lines.
                let Some(next) = lines.find(|next| !is_comment(next)) else { break };
                value.push('\n');
                value.push_str(next);
            }
            let (name, value) = (name.trim().into(), value.trim().into());
            options.push(UnitOption { name, section: section.clone(), value });
        }
    }
    options
}

fn is_comment(line: &str) -> bool {
    line.trim_start().starts_with(['#', ';'])
}

/// Formats options as a unit file, as go-systemd's `unit/serialize.go` does: grouped by section, in order of first
/// appearance.
///
/// # Errors
/// An option would not parse back as exactly one option.
pub fn format_options(options: &[UnitOption]) -> Result<String, String> {
    let mut sections: Vec<(&str, String)> = Vec::new();
    let mut section_indexes = BTreeMap::new();
    for UnitOption { name, section, value } in options {
        let is_plain = |text: &str| !text.is_empty() && !text.contains(char::is_control);
        if !is_plain(section) || section.contains(']') {
            return Err(format!("invalid section name \"{}\"", section.escape_debug()));
        }
        if !is_plain(name) || name.contains('=') || name.starts_with(['[', '#', ';']) {
            return Err(format!("invalid option name \"{}\"", name.escape_debug()));
        }
        let mut lines = value.split('\n');
        let last = lines.next_back().unwrap_or_default();
        let is_broken = lines.any(|line| !has_line_continuation(line)) || has_line_continuation(last);
        // Reject values that systemd would read differently: it skips comment lines, and may treat a control character
        // as a line end.
        let is_hidden = value.split('\n').skip(1).any(is_comment)
            || value.contains(|c: char| c.is_control() && !"\n\t".contains(c));
        if is_broken || is_hidden {
            return Err(format!(
                "invalid value of {name}=: it has a control character, an unescaped line break, a comment line or a \
             trailing backslash"
            ));
        }
        let index = *section_indexes.entry(section).or_insert_with(|| {
            sections.push((section, String::new()));
            sections.len() - 1
        });
        sections[index].1.push_str(&format!("{name}={value}\n"));
    }
    let sections = sections.into_iter().map(|(name, lines)| format!("[{name}]\n{lines}"));
    Ok(sections.collect::<Vec<_>>().join("\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn option(section: &str, name: &str, value: &str) -> UnitOption {
        UnitOption { name: name.into(), section: section.into(), value: value.into() }
    }

    #[test]
    fn unit_file_round_trips_through_options() {
        let file =
            "[Unit]\nDescription=a = b\n\n[Service]\nExecStart=/bin/sh -c \\\n  'exit 0'\nExecStart=\n";
        let all = parse_options(file);
        assert_eq!(
            all,
            [
                option("Unit", "Description", "a = b"),
                option("Service", "ExecStart", "/bin/sh -c \\\n  'exit 0'"),
                option("Service", "ExecStart", ""),
            ]
        );
        assert_eq!(format_options(&all).unwrap(), file);
    }

    #[test]
    fn comment_does_not_end_a_continued_line() {
        let all = parse_options("[Service]\nExecStart=run \\\n# ports\n -p 80 \\\n nginx\nRestart=always\n");
        assert_eq!(
            all,
            [
                option("Service", "ExecStart", "run \\\n -p 80 \\\n nginx"),
                option("Service", "Restart", "always")
            ]
        );
    }

    #[test]
    fn comments_are_dropped_and_repeated_sections_merged() {
        let file = "# a=b\n[A]\n ; x=y\n  k = v \n[B]\r\nb=1\n[A]\nz=2\n";
        let all = parse_options(file);
        assert_eq!(all, [option("A", "k", "v"), option("B", "b", "1"), option("A", "z", "2")]);
        assert_eq!(format_options(&all).unwrap(), "[A]\nk=v\nz=2\n\n[B]\nb=1\n");
    }

    #[test]
    fn option_injection_is_rejected() {
        for bad in [
            option("", "a", "b"),
            option("A]\n[B", "a", "b"),
            option("A", "", "b"),
            option("A", "a=b\nc", "d"),
            option("A", "a", "b\nExecStart=/bin/evil"),
            option("A", "a", "b\\"),
            option("A", "a", "b \\\n# c"),
            option("A", "a", "b\rAlias=dbus.service"),
            option("A", "[B]", "b"),
        ] {
            assert!(format_options(std::slice::from_ref(&bad)).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn an_escaped_backslash_and_a_byte_order_mark_hide_no_section() {
        let all = parse_options("\u{feff}[A]\na=b\\\\\n[B]\nc=d");
        assert_eq!(all, [option("A", "a", r"b\\"), option("B", "c", "d")]);
        assert_eq!(parse_options(&format_options(&all).unwrap()), all);
    }
}
