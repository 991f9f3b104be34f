//! Finds invalid keys among the cluster's records. Such keys can block units, budgets and reboots. They may come from a
//! user, another program or a compromised machine.

use std::collections::BTreeMap;

use muster_base::util::collect::CollectMap;
use muster_base::util::text::shell_word;
use muster_base::util::text::strip_controls;
use muster_client::{Client, ClientError};
use muster_cluster::{ALL_RECORDS, ClusterView, Directories, RecordKey, Scope, Snapshot};
use muster_model::homes::{HOMES_DIR, MOVES_DIR, transfer};
use muster_model::records::adoption::ADOPTED_UNITS_DIR;
use muster_model::records::budget::BUDGETS_DIR;
use muster_model::records::patch::PATCH_DIR;
use muster_model::records::run::RUNS_DIR;
use muster_model::records::update::UPDATES_DIR;
use muster_model::tree::is_at_or_below;
use muster_model::{LEASE_GUARDS_DIR, MACHINE_SETTINGS_DIR, PLACEMENTS_DIR, REBALANCE_DIR, UNITS_DIR};
use muster_status::invalid_records::repair_advice;

use super::Finding;

/// Directories in which a foreign key can take the place of a record. An inner directory precedes its parent.
const RESERVED_DIRS: [&str; 12] = [
    UNITS_DIR,
    HOMES_DIR,
    transfer::PROGRESS_DIR,
    UPDATES_DIR,
    PLACEMENTS_DIR,
    MACHINE_SETTINGS_DIR,
    BUDGETS_DIR,
    MOVES_DIR,
    transfer::ORDERS_DIR,
    transfer::REPORTS_DIR,
    REBALANCE_DIR,
    LEASE_GUARDS_DIR,
];

const RECORD_CHECK_NAME: &str = "records";

const MAX_REPORTED_KEYS: usize = 8;

/// Reads the records for all checks.
pub(super) async fn read_all_records(client: &Client) -> Result<ClusterView, ClientError> {
    let optional = &[ALL_RECORDS.optional, &[REBALANCE_DIR, LEASE_GUARDS_DIR, PATCH_DIR, RUNS_DIR]].concat();
    ClusterView::load_from(client, Directories { optional, ..ALL_RECORDS }, Scope::Everything).await
}

pub(super) fn check_records(view: Result<&ClusterView, &ClientError>) -> Vec<Finding> {
    let invalid = match view {
        Ok(view) => invalid_keys(&view.snapshot),
        Err(error) => return vec![Finding::unknown(RECORD_CHECK_NAME, error.to_string())],
    };
    if invalid.is_empty() {
        return vec![Finding::ok(RECORD_CHECK_NAME, "all records are valid")];
    }
    let omitted = invalid.len().saturating_sub(MAX_REPORTED_KEYS);
    let findings = invalid
        .into_iter()
        .take(MAX_REPORTED_KEYS)
        .map(|(key, (reason, fix))| Finding::failed(RECORD_CHECK_NAME, format!("{key} {reason}"), fix));
    let rest = (omitted > 0).then(|| {
        Finding::failed(
            RECORD_CHECK_NAME,
            format!("{omitted} more invalid keys"),
            "repair the keys above, then run `muster doctor` again",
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
    format!("muster kv rm --recursive {}", shell_word(key))
}

/// Returns what is wrong with each invalid or foreign key, and how to repair it.
fn invalid_keys(snapshot: &Snapshot) -> BTreeMap<String, (String, String)> {
    let foreign = snapshot
        .indexes
        .keys()
        .filter(|key| RecordKey::parse(key).is_none() && *key != muster_model::CLUSTER_NAME_KEY)
        .filter_map(|key| {
            let directory = RESERVED_DIRS.iter().find(|directory| is_at_or_below(key, directory))?;
            let key = key_to_delete_for_repair(directory, key);
            let fix = format!("as root: {}", removal_command(&key));
            Some((key, ("is not a Muster record".into(), fix)))
        });
    let invalid = snapshot.invalid.iter().map(|(key, it)| {
        (key.clone(), (format!("cannot be parsed: {}", it.cause), repair_advice(key, snapshot.api)))
    });
    invalid.chain(foreign).collect_map()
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
        let validate_record = |key: &str, value: &str| {
            invalid_keys(&Snapshot::from_values([(key, value)]))
                .pop_first()
                .map_or(Ok(()), |(_, (reason, _))| Err(reason))
        };
        let progress = r#"{"target":2,"stable":2,"phase":"done"}"#;
        assert_eq!(validate_record("/muster/schedule/updates/web@.service", progress), Ok(()));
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

    #[test]
    fn the_name_of_the_cluster_is_no_foreign_key() {
        for (key, count) in [(muster_model::CLUSTER_NAME_KEY, 0), ("/muster/settings/cluster/other", 1)] {
            let mut snapshot = Snapshot::default();
            snapshot.indexes.insert(key.into(), 1);
            assert_eq!(invalid_keys(&snapshot).len(), count);
        }
    }
}
