//! Validation and storage of unit files.

use std::collections::BTreeSet;

use muster_base::ids::UnitName;
use muster_client::{Client, ClientError, DeleteOptions, GetOptions, PutOptions};
use muster_model::options::{UnitOptions, heartbeat, partition};
use muster_model::records::unit::{DesiredUnitState, UnitRecord};
use muster_model::tree::VersionedValue;
use muster_model::unitfile::{self, socket};
use muster_model::{self as model, UNITS_DIR, replicas};

use crate::OpsError;

/// A validated unit file that has not been submitted yet.
#[derive(Clone, Debug)]
pub struct ParsedUnit {
    pub text: String,
    /// Unit record derived from the unit file. Its desired state is initially `inactive`.
    pub record: UnitRecord,
    /// The text is an earlier revision, which returns with its own container image.
    pub is_earlier_revision: bool,
    /// The file is submitted by a rollback to a revision that was healthy.
    pub is_rollback: bool,
}

/// Reads the unit file with this hash. Fails with `Corrupt` if it is missing.
pub async fn read_stored_unit_file(client: &Client, unit: &UnitName, hash: &str) -> Result<String, OpsError> {
    let advice = "submit the unit again with --replace";
    let missing =
        || OpsError::Corrupt(format!("{unit}: unit file {hash} is missing from the store; {advice}"));
    Ok(client.read_value(&model::unit_file_key(hash)).await?.ok_or_else(missing)?.value)
}

/// Validates a unit file and derives its record.
pub fn parse_unit(unit: &UnitName, text: String) -> Result<ParsedUnit, OpsError> {
    let validation_error = |cause| OpsError::InvalidFile {
        unit: unit.clone(),
        cause: Box::new(unitfile::lint::find_trailing_comment(&text).unwrap_or(cause)),
    };
    unitfile::check_can_start_and_stop(&text).map_err(validation_error)?;
    model::unitfile::quadlet::check(unit, &text).map_err(|problem| OpsError::refused(unit, problem))?;
    let options = UnitOptions::parse(unit, &text).map_err(validation_error)?;
    heartbeat::parse_options(unit, &text).map_err(validation_error)?;
    let (partition, stop_within) = partition::parse_policy(unit, &text).map_err(validation_error)?;
    let template =
        socket::per_connection_template(unit, &text).map_err(|error| OpsError::Refused(error.to_string()))?;
    let record = UnitRecord {
        hash: unitfile::hash(&text),
        options,
        desired: DesiredUnitState::Inactive,
        generation: 1,
        on_partition: partition,
        stop_seconds: stop_within,
        job_type: Default::default(),
        service_template: template,
        replicas_override: None,
        update: None,
        history: Vec::new(),
        run_now: None,
        folder: None,
    };
    Ok(ParsedUnit { text, record, is_earlier_revision: false, is_rollback: false })
}

/// Validates the options with `%i` for the first and the last of a template's `count` replicas.
pub(super) fn check_replica_options(template: &UnitName, text: &str, count: u32) -> Result<(), OpsError> {
    let names = || replicas::instance_names(template, count);
    for unit in names().next().into_iter().chain(names().last()) {
        if let Err(cause) = heartbeat::parse_options(&unit, text) {
            return Err(OpsError::InvalidFile { unit, cause: Box::new(cause) });
        }
    }
    Ok(())
}

/// Stores a unit file under its hash and returns the store index.
pub(super) async fn store_unit_file(client: &Client, text: &str) -> Result<u64, ClientError> {
    let put = PutOptions { value: Some(text.into()), prev_exist: Some(false), ..Default::default() };
    match client.put(&model::unit_file_key(&unitfile::hash(text)), &put).await {
        Ok(response) => Ok(response.index),
        Err(error) if error.is_already_exists() => Ok(error.index().unwrap_or_default()),
        Err(error) => Err(error),
    }
}

/// Writes a unit file to the store again if it is missing. Until a unit record refers to the file, another client may
/// delete the file as unused.
pub(super) async fn ensure_unit_file(client: &Client, text: &str) -> Result<(), ClientError> {
    match client.get(&model::unit_file_key(&unitfile::hash(text)), &GetOptions::linearizable()).await {
        Err(error) if error.is_not_found() => store_unit_file(client, text).await.map(drop),
        other => other.map(drop),
    }
}

/// Deletes the unit files in `hashes` that no unit uses. If another client starts using a file during the deletion, the
/// file is written again.
pub(super) async fn delete_unused_unit_files(
    client: &Client,
    hashes: BTreeSet<String>,
) -> Result<(), OpsError> {
    if hashes.is_empty() {
        return Ok(());
    }
    let referenced_hashes = async || {
        let units = client.read_tree(UNITS_DIR).await?.files;
        let parse = |file: &VersionedValue| serde_json::from_str::<UnitRecord>(&file.value).ok();
        let hashes = |records: Vec<UnitRecord>| {
            records.iter().flat_map(UnitRecord::file_hashes_in_use).cloned().collect()
        };
        // If a record is corrupt, return `None` so that nothing is deleted. That record could refer to any file.
        Ok::<Option<BTreeSet<String>>, OpsError>(units.values().map(parse).collect::<Option<_>>().map(hashes))
    };
    let Some(referenced) = referenced_hashes().await? else { return Ok(()) };
    let mut removed = Vec::new();
    for hash in hashes.difference(&referenced) {
        match client.delete(&model::unit_file_key(hash), &DeleteOptions::default()).await {
            Ok(response) => {
                removed.push((hash, response.prev_node.and_then(|node| node.value).unwrap_or_default()))
            }
            Err(error) if error.is_not_found() => {}
            Err(error) => return Err(error.into()),
        }
    }
    if removed.is_empty() {
        return Ok(());
    }
    let referenced = referenced_hashes().await?;
    for (hash, text) in removed {
        if referenced.as_ref().is_none_or(|referenced| referenced.contains(hash)) {
            store_unit_file(client, &text).await?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn examples_are_valid_and_cover_every_option() {
        let mut texts = String::new();
        let directory = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../../contrib/examples");
        // Subdirectories hold complete setups, which `muster apply` checks.
        let paths = std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
        for path in paths.filter(|path| path.is_file()) {
            let text = std::fs::read_to_string(&path).unwrap();
            let name = path.file_name().unwrap().to_string_lossy().into_owned();
            // Check a template both as itself and as an instance.
            for name in [name.clone(), name.replace('@', "@8080")] {
                let checked = parse_unit(&name.parse().unwrap(), text.clone());
                assert!(checked.is_ok(), "{name}: {}", checked.unwrap_err());
            }
            texts.push_str(&text);
        }
        for option in UnitOptions::muster_option_names() {
            assert!(texts.contains(&format!("\n{option}=")), "no example has {option}=");
        }
    }

    #[test]
    fn options_with_an_instance_name_are_validated_for_the_replicas() {
        let check = |line: &str, count| {
            let text = format!("[X-Muster]\nHeartbeat=yes\n{line}");
            check_replica_options(&"web@.service".parse().unwrap(), &text, count)
                .map_err(|error| error.to_string())
        };
        assert_eq!(check("Port=808%i", 9), Ok(()));
        assert!(check("Port=808%i", 10).unwrap_err().contains("web@10.service"));
        assert!(check("HealthCheck=127.0.0.1:808%i/", 1).is_err());
    }
}
