//! Checks that apply only to newly submitted unit files. Stored units are exempt, so that a stricter release keeps them working.

use std::collections::BTreeSet;

use muster_base::ids::UNIT_SUFFIXES;

use super::start_check;
use super::{UnitFileEntry, UnitFileError};
use crate::nearest::most_similar_word;
use crate::options::declarations::CREDENTIAL_OPTIONS;
use crate::options::local_data::anonymous_volume;
use crate::options::{self, MUSTER_SECTION, UnitOptions};
use crate::records::job;
use crate::unitfile;

const FLEET_SECTION: &str = "X-Fleet";

/// Maximum edit distance at which a section name counts as a misspelling of `X-Fleet` or `X-Muster`.
const MAX_TYPO_DISTANCE: usize = 2;

/// Rejects a unit file whose cluster options would be ignored or cannot work.
///
/// # Errors
/// Fails if a section name is misspelled or `OnPartition=` is in the wrong section. Also fails if sandbox options would
/// block the `ExecCondition=` that `OnPartition=stop` adds, or if `Sticky=yes` could not keep a volume.
pub fn check_unit_file(text: &str) -> Result<(), UnitFileError> {
    let entries = unitfile::parse(text)?;
    super::command_line::check_quoting(&entries)?;
    for entry in entries.iter().filter(|entry| ![FLEET_SECTION, MUSTER_SECTION].contains(&&*entry.section)) {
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

/// Returns warnings about values that are accepted only for compatibility with fleet.
pub fn compatibility_warnings(text: &str) -> Vec<String> {
    let entries = unitfile::parse(text).unwrap_or_default();
    let (mut warnings, mut seen) = (Vec::new(), BTreeSet::new());
    for entry in entries.iter().filter(|entry| &*entry.section == FLEET_SECTION) {
        let Some(option) = options::canonical_fleet_option(&entry.key) else { continue };
        let value = entry.value.trim_matches('"');
        let is_repeated = seen.contains(option);
        seen.extend((!value.is_empty()).then_some(option));
        let problem = match option {
            // Unlike systemd, fleet reads "y" as false.
            "Global" if unitfile::parse_bool(value).is_none() || value.eq_ignore_ascii_case("y") => {
                "treated as false; write true or false".into()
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
        warnings.push(entry.error(problem).to_string());
    }
    warnings
}

fn correct_unit_type(pattern: &str) -> Option<String> {
    let (stem, kind) = pattern.rsplit_once('.').filter(|(_, kind)| kind.chars().all(char::is_alphabetic))?;
    let kinds = UNIT_SUFFIXES.iter().map(|suffix| &suffix[1..]).chain(["container", "pod"]);
    most_similar_word(kind, kinds).filter(|meant| *meant != kind).map(|meant| format!("{stem}.{meant}"))
}

fn suggest_section_name(entry: &UnitFileEntry) -> Option<&'static str> {
    let is_misplaced_credential = CREDENTIAL_OPTIONS.contains(&entry.key)
        && match &*entry.section {
            "Container" => entry.key != "Secret",
            section => ["Unit", "Service", "Install"].contains(&section),
        };
    if is_misplaced_credential || entry.key.eq_ignore_ascii_case("OnPartition") {
        return Some(MUSTER_SECTION);
    }
    // Skip long names, which are slow to compare: a section name can be a megabyte long.
    if entry.section.len() > 4 * MUSTER_SECTION.len() {
        return None;
    }
    let normalize = |name: &str| {
        let letters = name.to_ascii_lowercase().replace(|c: char| !c.is_alphanumeric(), "");
        letters.trim_start_matches('x').to_string()
    };
    let is_our_option = options::canonical_fleet_option(&entry.key).is_some()
        || UnitOptions::muster_option_names().any(|key| key == entry.key);
    // Require a closer match of the section name if the key is a single word, because other programs also use such
    // keys, for example `Port=` in `[X-Cluster]`.
    let is_generic = entry.key.matches(char::is_uppercase).count() <= 1;
    let limit = match (is_our_option, is_generic) {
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

    #[test]
    fn fleet_lines_without_effect_give_a_warning() {
        let warnings = |lines: &str| compatibility_warnings(&format!("[X-Fleet]\n{lines}")).concat();
        assert!(warnings("MachineID=a\nMachineID=b").starts_with("line 3: MachineID=b: has no effect"));
        assert!(warnings("Conflicts=a*\nConflicts=").contains("does not cancel"));
        assert!(warnings("Conflicts=a.service, db.servce").contains("did you mean db.service?"));
        assert_eq!(warnings("MachineID=\nMachineID=a\nConflicts=a.container b.* c"), "");
    }

    #[test]
    fn a_doubtful_global_value_gives_a_warning() {
        for (value, count) in [("ture", 1), ("y", 1), ("true # all", 1), ("Yes", 0), ("off", 0)] {
            assert_eq!(compatibility_warnings(&format!("[X-Fleet]\nGlobal={value}")).len(), count, "{value}");
        }
    }
}
