//! Derives the options of a stored unit again if an earlier parser has derived them, so that a file means the same whenever it
//! was stored. Everything else in the record stays, and so no process restarts.

use muster_base::ids::UnitName;

use super::options::{PARSER_VERSION, UnitOptions, heartbeat};
use super::records::unit::UnitRecord;
use super::unitfile::{self, UnitFileError, command_line};

impl UnitRecord {
    /// Returns the hashes of the files whose options an earlier parser has derived.
    pub fn outdated_files(&self) -> impl Iterator<Item = &String> {
        let previous = self.update.iter().flat_map(|update| &update.previous);
        let versions = previous.map(|version| (&version.hash, &version.options));
        let versions = versions.chain([(&self.hash, &self.options)]);
        versions.filter(|(_, options)| options.parser < PARSER_VERSION).map(|(hash, _)| hash)
    }

    /// Migrates the options of each of the [`Self::outdated_files`] whose text `text_of` finds by its hash.
    pub fn migrate<'a>(&mut self, unit: &UnitName, text_of: impl Fn(&str) -> Option<&'a str>) {
        let previous = self.update.iter_mut().flat_map(|update| &mut update.previous);
        let versions = previous.map(|version| (&version.hash, &mut version.options));
        for (hash, options) in versions.chain([(&self.hash, &mut self.options)]) {
            if let Some(text) = text_of(hash).filter(|_| options.parser < PARSER_VERSION) {
                *options = migrated_options(unit, options, text);
            }
        }
    }
}

fn migrated_options(unit: &UnitName, old: &UnitOptions, text: &str) -> UnitOptions {
    let parsed = heartbeat::parse_options(unit, text).and_then(|_| UnitOptions::parse(unit, text));
    let mut options = parsed.unwrap_or_else(|error| {
        // A value may hold a password, and notifications send this text.
        let error = match error {
            UnitFileError::Value { line, key, .. } => format!("line {line}: the value of {key}= is invalid"),
            error => error.to_string(),
        };
        UnitOptions { parser: PARSER_VERSION, parse_error: Some(error), ..old.clone() }
    });
    if options.has_quoted_commands && !was_stored_with_quoting(old) {
        let mut entries = unitfile::parse(text).unwrap_or_default();
        let checks = heartbeat::command_checks(&mut entries);
        options.requoted_checks = checks.map(|check| requote(&check.value, old.has_heartbeat)).collect();
        // The record has the arguments of an `exec` action as they were meant.
        options.on_heartbeat_lost.clone_from(&old.on_heartbeat_lost);
    }
    options
}

/// Releases 0.1 and 0.2 split commands at their spaces. Quoting came together with fields that their records lack.
fn was_stored_with_quoting(old: &UnitOptions) -> bool {
    old.has_quoted_commands
        || old.has_heartbeat && old.replicas.is_none()
        || old.heartbeat_service.is_some()
        || old.conditions.is_some()
        || old.sticky.is_some()
        || old.has_files
        || !old.secrets.is_empty()
        || !old.ties.is_none()
}

/// Quotes a command that was meant to be split at its spaces. A template with `Replicas=` may need none of the fields that tell
/// its age. If it `may_have_quoting`, the result passes under either rule.
fn requote(command: &str, may_have_quoting: bool) -> String {
    let (quoted, unquoted) = (command_line::split_leniently(command), command_line::split_at_spaces(command));
    if !may_have_quoting || quoted == unquoted {
        return command_line::join(&unquoted);
    }
    let for_shell = |words: Vec<String>| {
        Vec::from_iter(words.iter().map(|word| format!("'{}'", word.replace('\'', r"'\''")))).join(" ")
    };
    let script = format!("{} || {}", for_shell(quoted), for_shell(unquoted));
    command_line::join(&["/bin/sh".into(), "-c".into(), script])
}

/// Describes how a unit behaves differently once its record `old` is migrated. `new` is the result, linked with the other units.
pub fn behaviour_changes(old: &UnitRecord, new: &UnitRecord, text: &str) -> Vec<String> {
    let (before, after) = (&old.options, &new.options);
    if let Some(error) = &after.parse_error {
        return vec![format!("keeps its old options, because its file is no longer valid: {error}")];
    }
    let entries = unitfile::parse(text).unwrap_or_default();
    let had_probe = unitfile::is_option_true(&entries, "X-Muster", "ProbePort")
        || before.has_health_check
            && entries.iter().any(|entry| {
                entry.key == "HealthCheck" && ["tcp:", "http"].iter().any(|it| entry.value.starts_with(it))
            });
    let reverts = |options: &UnitOptions| options.update.as_ref().map(|policy| policy.reverts_on_failure());
    let data = Vec::from_iter(after.data.iter().map(String::as_str)).join(", ");
    let changes = [
        (after.is_sticky() && !before.is_sticky(), format!("stays with its data in {data}")),
        (before.update.is_none() && after.update.is_some(), "is updated and restarted in steps".into()),
        (reverts(before).is_none() && reverts(after) == Some(true), "a failed update is reverted".into()),
        (
            reverts(before) == Some(true) && reverts(after) == Some(false),
            "a failed update is no longer reverted".into(),
        ),
        (heartbeat::probed_port_entry(&entries).is_some() && !had_probe, "its Port= is probed".into()),
        (new.is_lone_worker(), "stops before it starts on another machine".into()),
    ];
    changes.into_iter().filter_map(|(applies, text)| applies.then_some(text)).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::options::heartbeat::HealthCheck;

    fn unit() -> UnitName {
        "web@1.service".parse().unwrap()
    }

    fn record(options: Value) -> UnitRecord {
        let previous = json!([{"id": 3, "hash": "earlier", "options": {}, "partition": "keep"}]);
        let record = json!({"hash": "h", "options": options, "desired": "launched", "generation": 7, "scale": 4,
            "update": {"id": 7, "previous": previous}});
        serde_json::from_value(record).unwrap()
    }

    fn migrated(options: Value, text: &str) -> UnitRecord {
        let mut record = record(options);
        record.migrate(&unit(), |_| Some(text));
        record
    }

    #[test]
    fn only_the_options_change_and_they_equal_a_new_parse() {
        let text = "[Service]\nStateDirectory=rows";
        let (mut expected, options) = (record(json!({})), UnitOptions::parse(&unit(), text).unwrap());
        assert_eq!(Vec::from_iter(expected.outdated_files()), ["earlier", "h"]);
        expected.update.as_mut().unwrap().previous[0].options = options.clone();
        expected.options = options;
        assert_eq!(migrated(json!({}), text), expected);
        assert_eq!(expected.outdated_files().count(), 0);
    }

    #[test]
    fn a_missing_file_is_migrated_later_and_the_options_of_a_later_parser_stay() {
        let mut waiting = record(json!({}));
        waiting.migrate(&unit(), |hash| (hash == "h").then_some("[Service]"));
        assert_eq!(Vec::from_iter(waiting.outdated_files()), ["earlier"]);
        let later = json!({"parser": PARSER_VERSION + 1});
        assert_eq!(migrated(later.clone(), "[Service]\nStateDirectory=a").options, record(later).options);
    }

    #[test]
    fn a_file_that_no_longer_parses_keeps_its_options_and_hides_its_values() {
        let options = migrated(json!({"sticky": true}), "[X-Muster]\nHealthCheck=ftp://ann:secret@h").options;
        assert!(options.is_sticky() && options.parser == PARSER_VERSION);
        assert_eq!(options.parse_error.unwrap(), "line 2: the value of HealthCheck= is invalid");
    }

    #[test]
    fn a_check_keeps_the_meaning_with_which_it_was_stored() {
        let passes = |options: &Value, arguments: &str| {
            let text = format!("[X-Muster]\nHeartbeat=yes\nHealthCheck=/usr/bin/test {arguments}");
            let requoted = migrated(options.clone(), &text).options.requoted_checks;
            let checks = heartbeat::parse_with_checks(&unit(), &text, &requoted).unwrap().unwrap().checks;
            let [HealthCheck::Command(argv)] = &checks[..] else { panic!("{checks:?}") };
            std::process::Command::new(&argv[0]).args(&argv[1..]).status().unwrap().success()
        };
        for (options, expected) in [
            (json!({}), [false, true, false]),
            (json!({"heartbeat": true}), [true, false, false]),
            (json!({"heartbeat": true, "replicas": 2, "has_quoted_commands": true}), [true, false, false]),
            (json!({"heartbeat": true, "replicas": 2}), [true, true, false]),
        ] {
            let results = ["'%i' = 1", "'%i' != 1", "\"a\" = b"].map(|arguments| passes(&options, arguments));
            assert_eq!(results, expected, "{options}");
        }
    }

    #[test]
    fn each_changed_default_is_named() {
        let steps = "is updated and restarted in steps";
        for (options, text, expected) in [
            (json!({}), "[Service]\nStateDirectory=a", vec!["stays with its data in /var/lib/a", steps]),
            (
                json!({}),
                "[Service]",
                vec![steps, "a failed update is reverted", "stops before it starts on another machine"],
            ),
            (
                json!({"sticky": true, "update": {}}),
                "[X-Muster]\nSticky=yes\nUpdate=rolling\nHeartbeat=yes\nPort=80",
                vec!["a failed update is no longer reverted", "its Port= is probed"],
            ),
            (
                json!({"update": {}, "has_health_check": true}),
                "[X-Muster]\nUpdate=rolling\nHeartbeat=yes\nPort=80\nHealthCheck=tcp:80",
                vec![],
            ),
        ] {
            assert_eq!(behaviour_changes(&record(options.clone()), &migrated(options, text), text), expected);
        }
    }
}
