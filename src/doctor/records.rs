//! Finds invalid keys among the cluster's records. Such keys can block units, budgets and reboots. They may come from a
//! user, another program or a compromised machine.

use std::collections::BTreeMap;

use serde::de::DeserializeOwned;

use super::Finding;
use crate::client::Client;
use crate::model::records::adoption::{self, ADOPTED_UNITS_DIR, AdoptionRecord};
use crate::model::records::budget::{BUDGETS_DIR, Budget, parse_budget_key};
use crate::model::records::machine::MachineSettings;
use crate::model::records::unit::{PlacementRecord, UnitRecord};
use crate::model::{
    LEASE_GUARDS_DIR, MACHINE_SETTINGS_DIR, PLACEMENTS_DIR, REBALANCE_DIR, REBALANCE_REQUEST_KEY, UNITS_DIR,
    parse_lease_guard_key, parse_machine_settings_key, parse_unit_key,
};
use crate::util::text::strip_controls;

const RECORD_CHECK_NAME: &str = "records";

const MAX_REPORTED_KEYS: usize = 8;

pub(super) async fn check_records(client: &Client) -> Vec<Finding> {
    let mut invalid = BTreeMap::new();
    for directory in
        [UNITS_DIR, PLACEMENTS_DIR, MACHINE_SETTINGS_DIR, BUDGETS_DIR, REBALANCE_DIR, LEASE_GUARDS_DIR]
    {
        let files = match client.read_tree(directory).await {
            Ok(tree) => tree.files,
            Err(error) => return vec![Finding::unknown(RECORD_CHECK_NAME, error.to_string())],
        };
        for (key, file) in &files {
            if let Err(reason) = validate_record(key, &file.value) {
                invalid.insert(key_to_delete_for_repair(directory, key), reason);
            }
        }
    }
    if invalid.is_empty() {
        return vec![Finding::ok(RECORD_CHECK_NAME, "all records are valid")];
    }
    let omitted = invalid.len().saturating_sub(MAX_REPORTED_KEYS);
    let findings = invalid.into_iter().take(MAX_REPORTED_KEYS).map(|(key, reason)| {
        // Removing an invalid record is safe, because Muster rewrites the records that it needs.
        Finding::failed(
            RECORD_CHECK_NAME,
            format!("{key} {reason}"),
            format!("as root: {}", removal_command(&key)),
        )
    });
    let rest = (omitted > 0).then(|| {
        Finding::failed(
            RECORD_CHECK_NAME,
            format!("{omitted} more invalid keys"),
            "remove the keys above, then run `muster doctor` again",
        )
    });
    findings.chain(rest).collect()
}

/// Returns a shell command that removes `key`. Key names are untrusted and therefore quoted.
fn removal_command(key: &str) -> String {
    if strip_controls(key) != key {
        let directory = key.rsplit_once('/').map_or("", |(directory, _)| directory);
        return format!(
            "run `muster -o json kv ls {directory}` to see the key's name, which has control characters"
        );
    }
    let is_plain =
        key.chars().all(|character| character.is_ascii_alphanumeric() || "/-_.@:".contains(character));
    let word = if is_plain { key.to_string() } else { format!("'{}'", key.replace('\'', r"'\''")) };
    format!("muster kv rm --recursive {word}")
}

/// Checks that `value` parses as the record type that belongs at `key`.
fn validate_record(key: &str, value: &str) -> Result<(), String> {
    fn check_parses_as<T: DeserializeOwned>(value: &str) -> Result<(), String> {
        serde_json::from_str::<T>(value).map(drop).map_err(|error| format!("cannot be parsed: {error}"))
    }
    let is_under = |directory: &str| key.starts_with(directory);
    if is_under(UNITS_DIR) && parse_unit_key(key).is_some() {
        check_parses_as::<UnitRecord>(value)
    } else if is_under(PLACEMENTS_DIR) && parse_unit_key(key).is_some() {
        check_parses_as::<PlacementRecord>(value)
    } else if parse_machine_settings_key(key).is_some() {
        check_parses_as::<MachineSettings>(value)
    } else if adoption::parse_record_key(key).is_some() {
        check_parses_as::<AdoptionRecord>(value)
    } else if parse_budget_key(key).is_some() {
        check_parses_as::<Budget>(value)
    } else if key == REBALANCE_REQUEST_KEY || parse_lease_guard_key(key).is_some() {
        Ok(())
    } else {
        Err("is not a Muster record".into())
    }
}

/// Returns the key that an operator should delete to get rid of the invalid record at `key`. For `directory/a/b`, that
/// is normally `directory/a`. Below [`ADOPTED_UNITS_DIR`], `key` itself is returned, because deleting its parent would also
/// delete valid records.
fn key_to_delete_for_repair(directory: &str, key: &str) -> String {
    if key.starts_with(&format!("{ADOPTED_UNITS_DIR}/")) {
        return key.into();
    }
    let rest = key.strip_prefix(directory).unwrap_or(key).trim_start_matches('/');
    format!("{directory}/{}", rest.split('/').next().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removal_command_quotes_the_key() {
        assert_eq!(removal_command("/muster/budgets/b"), "muster kv rm --recursive /muster/budgets/b");
        assert_eq!(
            removal_command("/muster/budgets/x;$(y)'z"),
            r"muster kv rm --recursive '/muster/budgets/x;$(y)'\''z'"
        );
        assert!(
            removal_command("/muster/budgets/x\u{1b}[2J")
                .starts_with("run `muster -o json kv ls /muster/budgets` ")
        );
    }

    #[test]
    fn invalid_record_is_reported_by_top_level_key() {
        assert_eq!(validate_record("/muster/balance/request", "{}"), Ok(()));
        assert_eq!(validate_record("/muster/guards/m1", ""), Ok(()));
        for key in
            ["/muster/budgets/nm/00000000000000000253", "/muster/balance/request/1", "/muster/guards/m1/x"]
        {
            assert!(validate_record(key, "{}").is_err(), "{key}");
        }
        assert!(
            validate_record("/muster/schedule/web@2.service", "{\"x")
                .is_err_and(|reason| reason.contains("cannot be parsed"))
        );
        assert_eq!(
            key_to_delete_for_repair(BUDGETS_DIR, "/muster/budgets/nm/00000000000000000253"),
            "/muster/budgets/nm"
        );
        assert_eq!(
            key_to_delete_for_repair(PLACEMENTS_DIR, "/muster/schedule/a.service"),
            "/muster/schedule/a.service"
        );
    }
}
