//! What fleet's API speaks of, as JSON (fleet's `schema/v1.json`), and unit files as lists of options.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::ids::MachineId;
use crate::model::unitfile::is_continued;

/// A unit that somebody has submitted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Unit {
    /// What its machine has done: `inactive`, `loaded` or `launched`; none for one that runs everywhere.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub current_state: Option<String>,
    /// What is wanted of it, in the same words.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub desired_state: Option<String>,
    /// Where it is placed.
    #[serde(rename = "machineID", skip_serializing_if = "Option::is_none")]
    pub machine_id: Option<MachineId>,
    /// Its name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Its file.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub options: Option<Vec<UnitOption>>,
}

/// A line of a unit file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct UnitOption {
    /// Left of `=`.
    pub name: String,
    /// The section that it stands in.
    pub section: String,
    /// Right of `=`, with the ends of lines that a backslash continues.
    pub value: String,
}

/// What a machine's systemd says of a unit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct UnitState {
    /// SHA-1 of its file.
    pub hash: String,
    /// The machine.
    #[serde(rename = "machineID")]
    pub machine_id: MachineId,
    /// The unit.
    pub name: String,
    /// `active`, `failed`, …
    pub systemd_active_state: String,
    /// `loaded`, …
    pub systemd_load_state: String,
    /// `running`, …
    pub systemd_sub_state: String,
}

/// A machine that is there.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Machine {
    /// Its id.
    pub id: MachineId,
    /// What units choose it by.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub metadata: BTreeMap<String, String>,
    /// Its first address.
    #[serde(rename = "primaryIP", skip_serializing_if = "Option::is_none")]
    pub primary_ip: Option<String>,
}

/// A unit file's options, line by line as fleet's clients read it (go-systemd's `unit/deserialize.go`): they compare these with files of
/// their own.
pub fn options(text: &str) -> Vec<UnitOption> {
    let mut options = Vec::new();
    let mut section = String::new();
    let mut lines = text.trim_start_matches('\u{feff}').lines();
    while let Some(line) = lines.next() {
        let begin = line.trim_start();
        if is_comment(begin) {
            continue;
        }
        if let Some(name) = begin.strip_prefix('[') {
            section = name.split(']').next().unwrap_or_default().into();
        } else if let Some((name, value)) = begin.split_once('=') {
            let mut value = value.to_string();
            while is_continued(&value) {
                // As systemd has it, a comment in between belongs to nothing.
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

/// The unit file that options make, as fleet's clients write it (go-systemd's `unit/serialize.go`): section by section, in the order in
/// which those are named first.
///
/// # Errors
/// An option that would be more than one, or none, in words.
pub fn text(options: &[UnitOption]) -> Result<String, String> {
    let mut sections: Vec<(&str, String)> = Vec::new();
    let mut places = BTreeMap::new();
    for UnitOption { name, section, value } in options {
        let is_plain = |text: &str| !text.is_empty() && !text.contains(char::is_control);
        if !is_plain(section) || section.contains(']') {
            return Err(format!("\"{}\" is no name of a section", section.escape_debug()));
        }
        if !is_plain(name) || name.contains('=') || name.starts_with(['[', '#', ';']) {
            return Err(format!("\"{}\" is no name of an option", name.escape_debug()));
        }
        let mut lines = value.split('\n');
        let last = lines.next_back().unwrap_or_default();
        let is_broken = lines.any(|line| !is_continued(line)) || is_continued(last);
        // A line that systemd passes over, or takes for the end of another.
        let is_hidden = value.split('\n').skip(1).any(is_comment)
            || value.contains(|c: char| c.is_control() && !"\n\t".contains(c));
        if is_broken || is_hidden {
            return Err(format!("{name}= has a value that breaks off or goes on in a line of its own"));
        }
        let place = *places.entry(section).or_insert_with(|| {
            sections.push((section, String::new()));
            sections.len() - 1
        });
        sections[place].1.push_str(&format!("{name}={value}\n"));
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
    fn a_file_becomes_options_and_these_the_same_file() {
        let file =
            "[Unit]\nDescription=a = b\n\n[Service]\nExecStart=/bin/sh -c \\\n  'exit 0'\nExecStart=\n";
        let all = options(file);
        assert_eq!(
            all,
            [
                option("Unit", "Description", "a = b"),
                option("Service", "ExecStart", "/bin/sh -c \\\n  'exit 0'"),
                option("Service", "ExecStart", ""),
            ]
        );
        assert_eq!(text(&all).unwrap(), file);
    }

    #[test]
    fn a_comment_within_a_command_ends_nothing() {
        let all = options("[Service]\nExecStart=run \\\n# ports\n -p 80 \\\n nginx\nRestart=always\n");
        assert_eq!(
            all,
            [
                option("Service", "ExecStart", "run \\\n -p 80 \\\n nginx"),
                option("Service", "Restart", "always")
            ]
        );
    }

    #[test]
    fn comments_blanks_and_sections_that_come_again_do_not_count() {
        let file = "# a=b\n[A]\n ; x=y\n  k = v \n[B]\r\nb=1\n[A]\nz=2\n";
        let all = options(file);
        assert_eq!(all, [option("A", "k", "v"), option("B", "b", "1"), option("A", "z", "2")]);
        assert_eq!(text(&all).unwrap(), "[A]\nk=v\nz=2\n\n[B]\nb=1\n");
    }

    #[test]
    fn no_option_makes_another_one_on_the_way() {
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
            assert!(text(std::slice::from_ref(&bad)).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn an_escaped_backslash_and_a_byte_order_mark_hide_no_section() {
        let all = options("\u{feff}[A]\na=b\\\\\n[B]\nc=d");
        assert_eq!(all, [option("A", "a", r"b\\"), option("B", "c", "d")]);
        assert_eq!(options(&text(&all).unwrap()), all);
    }
}
