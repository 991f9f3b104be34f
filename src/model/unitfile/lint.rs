//! Checks that apply only to newly submitted unit files. Stored units are exempt, so that a stricter release keeps them working.

use std::collections::BTreeSet;

use muster_base::ids::UNIT_SUFFIXES;

use super::{UnitFileEntry, UnitFileError};
use super::{quadlet, start_check};
use crate::nearest::most_similar_word;
use crate::options::credentials::check_credential_lines;
use crate::options::local_data::anonymous_volume;
use crate::options::{self, MUSTER_SECTION, UnitOptions};
use crate::records::job;
use crate::unitfile;

const FLEET_SECTION: &str = "X-Fleet";

/// Maximum edit distance at which a section name counts as a misspelling of `X-Fleet` or `X-Muster`.
const MAX_TYPO_DISTANCE: usize = 2;

/// Options that systemd or podman have too, in these sections.
const SHARED_OPTIONS: [(&str, &str); 4] =
    [("Unit", "Conflicts"), ("Unit", "OnFailure"), ("Container", "Secret"), ("Container", "Memory")];

/// The keys of systemd and podman that tell Muster where a unit has its data.
const DATA_KEYS: [&str; 3] = ["StateDirectory", "Volume", "Mount"];

/// Rejects a unit file with a line that would be ignored or misread, that cannot work, or that would publish a secret.
pub fn check_unit_file(text: &str) -> Result<(), UnitFileError> {
    let entries = unitfile::parse(text)?;
    find_trailing_comment(text).map_or(Ok(()), Err)?;
    super::command_line::check_quoting(&entries)?;
    check_fleet_lines(&entries)?;
    super::passwords::check_for_secrets(text, &entries)?;
    check_credential_lines(text, &entries)?;
    if quadlet::pull_policy(&entries).is_none()
        && let Some(entry) =
            entries.iter().rfind(|entry| entry.key == "Pull" || entry.value.contains("--pull"))
    {
        return Err(
            entry.error("podman does not know this policy; use always, missing, never or newer".into())
        );
    }
    for entry in entries.iter().filter(|entry| ![FLEET_SECTION, MUSTER_SECTION].contains(&&*entry.section)) {
        check_state_directory_line(entry)?;
        if let Some(intended) = suggest_section_name(entry) {
            return Err(
                entry.error(format!("has no effect in [{}]: did you mean [{intended}]?", entry.section))
            );
        }
    }
    if let Some(volume) = anonymous_volume(&entries)
        && unitfile::is_option_true(&entries, MUSTER_SECTION, "Sticky")
    {
        let problem = "podman deletes a volume without a name at each stop, despite Sticky=yes; give it a name, as in \
                       Volume=NAME:PATH";
        return Err(volume.error(problem.into()));
    }
    let policy = entries.iter().rfind(|entry| entry.key == "OnPartition");
    if policy.map_or(!job::schedule_entries(&entries).is_empty(), |entry| entry.value == "stop") {
        start_check::validate_sandbox_options(&entries)
    } else {
        Ok(())
    }
}

/// Returns the error for the first line of ours that ends in a comment. As in systemd, only a whole line can be one.
pub fn find_trailing_comment(text: &str) -> Option<UnitFileError> {
    let has_comment = |value: &str| {
        let (mut quote, mut previous) = (None, ' ');
        value.chars().any(|next| {
            match (std::mem::replace(&mut previous, next), next) {
                ('\\', _) => {}
                (before, '"' | '\'') if quote.map_or(!before.is_alphanumeric(), |open| open == next) => {
                    quote = quote.xor(Some(next))
                }
                (before, '#' | ';') => return before.is_whitespace() && quote.is_none(),
                ('#', _) => return next.is_whitespace() && quote.is_none(),
                _ => {}
            }
            false
        })
    };
    let entries = unitfile::parse(text).ok()?;
    let mut own = entries.iter().filter(|entry| {
        [FLEET_SECTION, MUSTER_SECTION].contains(&&*entry.section) || DATA_KEYS.contains(&&*entry.key)
    });
    let problem = "a comment needs a line of its own; after a value, it becomes part of that value";
    own.find(|entry| has_comment(&entry.value)).map(|entry| entry.error(problem.into()))
}

/// Rejects a `StateDirectory=` that systemd would ignore, because the unit would then move without its data.
fn check_state_directory_line(entry: &UnitFileEntry) -> Result<(), UnitFileError> {
    const KEY: &str = "StateDirectory";
    let is_similar = entry.key.len() <= KEY.len() + MAX_TYPO_DISTANCE
        && strsim::osa_distance(&entry.key.to_lowercase(), &KEY.to_lowercase()) <= MAX_TYPO_DISTANCE;
    let is_read = entry.key == KEY && ["Service", "Socket", "Mount", "Swap"].contains(&&*entry.section);
    if is_similar && !is_read && !entry.section.starts_with("X-") {
        return Err(entry.error(format!("has no effect: did you mean {KEY}= in [Service]?")));
    }
    Ok(())
}

/// Rejects the lines of `[X-Fleet]` that fleet's rules would ignore.
fn check_fleet_lines(entries: &[UnitFileEntry]) -> Result<(), UnitFileError> {
    let mut seen = BTreeSet::new();
    for entry in entries.iter().filter(|entry| &*entry.section == FLEET_SECTION) {
        let Some(option) = options::canonical_fleet_option(&entry.key) else { continue };
        let value = entry.value.trim_matches('"');
        let is_repeated = seen.contains(option);
        seen.extend((!value.is_empty()).then_some(option));
        let problem = match option {
            "Global" if value.is_empty() => continue,
            // Unlike systemd, fleet reads "y" as false.
            "Global" if unitfile::parse_bool(value).is_none() || value.eq_ignore_ascii_case("y") => {
                "expected true or false".into()
            }
            "Global" => continue,
            "MachineID" if is_repeated => "has no effect, because the first MachineID= applies".into(),
            _ if is_repeated && value.is_empty() => "does not cancel earlier lines; remove those".into(),
            "Conflicts" | "Replaces" => match value.split([' ', ',']).find_map(correct_unit_type) {
                Some(meant) => format!("unknown unit type: did you mean {meant}?"),
                None => continue,
            },
            _ => continue,
        };
        return Err(entry.error(problem));
    }
    Ok(())
}

fn correct_unit_type(pattern: &str) -> Option<String> {
    let (stem, kind) = pattern.rsplit_once('.').filter(|(_, kind)| kind.chars().all(char::is_alphabetic))?;
    let kinds = UNIT_SUFFIXES.iter().map(|suffix| &suffix[1..]).chain(["container", "pod"]);
    most_similar_word(kind, kinds).filter(|meant| *meant != kind).map(|meant| format!("{stem}.{meant}"))
}

fn suggest_section_name(entry: &UnitFileEntry) -> Option<&'static str> {
    let section = &*entry.section;
    let is_misplaced = ["Unit", "Service", "Install", "Container"].contains(&section)
        && !SHARED_OPTIONS.contains(&(section, &entry.key));
    let is_muster_option = UnitOptions::muster_option_names().any(|key| key == entry.key);
    let is_fleet_option = options::canonical_fleet_option(&entry.key).is_some();
    if is_misplaced && is_muster_option || entry.key.eq_ignore_ascii_case("OnPartition") {
        return Some(MUSTER_SECTION);
    } else if is_misplaced && is_fleet_option {
        return Some(FLEET_SECTION);
    }
    // Skip long names, which are slow to compare: a section name can be a megabyte long.
    if entry.section.len() > 4 * MUSTER_SECTION.len() {
        return None;
    }
    let normalize = |name: &str| {
        let letters = name.to_ascii_lowercase().replace(|c: char| !c.is_alphanumeric(), "");
        letters.trim_start_matches('x').to_string()
    };
    // Require a closer match of the section name if the key is a single word, because other programs also use such
    // keys, for example `Port=` in `[X-Cluster]`.
    let is_generic = entry.key.matches(char::is_uppercase).count() <= 1;
    let limit = match (is_muster_option || is_fleet_option, is_generic) {
        (false, _) => 0,
        (true, true) => 1,
        (true, false) => MAX_TYPO_DISTANCE,
    };
    let name = normalize(&entry.section);
    [FLEET_SECTION, MUSTER_SECTION]
        .into_iter()
        .find(|ours| strsim::osa_distance(&name, &normalize(ours)) <= limit)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn misspelled_sections_are_rejected() {
        let fleet = ["x-fleet", "X-fleet", "Fleet", "X_Fleet", " X-Fleet ", "X-Felet", "X–Fleet"];
        let muster = ["x-muster", "Muster", "XMuster", "X-MUSTER", "X-Master", "X-Mustr", "X-Musters"];
        for (names, line, intended) in
            [(fleet, "Global=true", FLEET_SECTION), (muster, "Replicas=2", MUSTER_SECTION)]
        {
            for name in names {
                let error = check_unit_file(&format!("[{name}]\n{line}")).unwrap_err().to_string();
                assert_eq!(
                    error,
                    format!("line 2: {line}: has no effect in [{name}]: did you mean [{intended}]?")
                );
            }
        }
    }

    #[test]
    fn a_section_header_lost_in_a_continuation_is_rejected() {
        assert!(check_unit_file("[Service]\nExecStart=/a \\\n[X-Muster]\nOnPartition=stop").is_err());
    }

    #[test]
    fn sections_of_other_programs_are_accepted() {
        for text in
            ["[X-Cluster]\nName=a\nPort=80", "[X-Consul]\nPort=80", "[Unit]\nConflicts=a\nOnFailure=b"]
        {
            assert_eq!(check_unit_file(text), Ok(()), "{text}");
        }
    }

    fn refusal(text: &str) -> String {
        check_unit_file(text).err().map(|error| error.to_string()).unwrap_or_default()
    }

    #[test]
    fn fleet_lines_without_effect_are_rejected() {
        let refusal = |lines: &str| refusal(&format!("[X-Fleet]\n{lines}"));
        assert!(refusal("MachineID=a\nMachineID=b").starts_with("line 3: MachineID=b: has no effect"));
        assert!(refusal("Conflicts=a*\nConflicts=").contains("does not cancel"));
        assert!(refusal("Conflicts=a.service, db.servce").contains("did you mean db.service?"));
        assert_eq!(refusal("MachineID=\nMachineID=a\nConflicts=a.container b.* c"), "");
        for (value, is_refused) in [("ture", true), ("y", true), ("Yes", false), ("off", false)] {
            assert_eq!(refusal(&format!("Global={value}")).contains("true or false"), is_refused, "{value}");
        }
    }

    #[test]
    fn a_comment_after_any_cluster_option_is_rejected() {
        let fleet = ["Conflicts", "MachineMetadata", "MachineID", "Global"].map(|key| (FLEET_SECTION, key));
        for (section, key) in UnitOptions::muster_option_names().map(|key| (MUSTER_SECTION, key)).chain(fleet)
        {
            for value in ["a # b", "a# b", "a's # b", "a\t; b", "\"a\" #b", "# b", "'\"' # b"] {
                let refusal = refusal(&format!("[{section}]\n{key}={value}"));
                assert!(
                    refusal.starts_with("line 2") && refusal.contains("a comment needs"),
                    "{key}={value}"
                );
            }
        }
        for value in ["http://a/#b", "/bin/sh -c 'a ; b # c'", "/bin/a \"\\\" #\" b;c"] {
            assert_eq!(refusal(&format!("[X-Muster]\nHealthCheck={value}")), "", "{value}");
        }
    }

    #[test]
    fn cluster_options_in_the_sections_of_systemd_are_rejected() {
        assert!(refusal("[Service]\nSticky=yes").ends_with("did you mean [X-Muster]?"));
        assert!(refusal("[Unit]\nMachineOf=a.service").ends_with("did you mean [X-Fleet]?"));
        assert_eq!(refusal("[Container]\nImage=a\nMemory=1g\nSecret=b\n[Socket]\nPriority=1"), "");
    }

    #[test]
    fn an_unknown_pull_policy_is_rejected() {
        assert!(
            refusal("[Container]\nImage=a\nPull=alway").starts_with("line 3: Pull=alway: podman does not")
        );
    }

    #[test]
    fn a_data_line_that_would_be_misread_is_rejected() {
        for text in [
            "[Service]\nStateDirectroy=a",
            "[Service]\nStatedirectory=a",
            "[Unit]\nStateDirectory=a",
            "[Servcie]\nStateDirectory=a",
        ] {
            assert!(refusal(text).contains("did you mean StateDirectory= in [Service]?"), "{text}");
        }
        assert!(refusal("[Service]\nStateDirectory=a # the data").contains("a comment needs"));
        assert_eq!(refusal("[Service]\nStateDirectory=a\nStateDirectoryMode=0700\nCacheDirectory=a"), "");
    }
}
