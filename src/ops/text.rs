//! Reading of unit records, and validation and storage of unit files.

use super::RegistryError;
use crate::client::{Client, ClientError, GetOptions, PutOptions};
use crate::ids::UnitName;
use crate::model::options::UnitOptions;
use crate::model::options::{heartbeat, partition};
use crate::model::records::unit::{DesiredUnitState, UnitRecord};
use crate::model::tree::DirectoryTree;
use crate::model::unitfile::socket;
use crate::model::{self, unitfile};

pub type StoredUnit = model::Stored<UnitRecord>;

/// A validated unit file that has not been submitted yet.
#[derive(Clone, Debug)]
pub struct ParsedUnit {
    pub text: String,
    /// Unit record derived from the unit file. Its desired state is initially `inactive`.
    pub record: UnitRecord,
}

/// Reads a unit's record, or returns `None` if the unit does not exist.
pub async fn read_record(client: &Client, unit: &UnitName) -> Result<Option<StoredUnit>, RegistryError> {
    let Some((text, index)) = read_raw_record(client, unit).await? else { return Ok(None) };
    let record = serde_json::from_str(&text).map_err(|error| {
        RegistryError::Corrupt(format!("cannot parse {}: {error}", model::unit_record_key(unit)))
    })?;
    Ok(Some(StoredUnit { record, index }))
}

/// Looks up a unit in `units`, a snapshot of all unit records. Returns the record's JSON text and the store index of its
/// last write.
pub(super) fn find_raw_record(units: &DirectoryTree, unit: &UnitName) -> Option<(String, u64)> {
    units.files.get(&model::unit_record_key(unit)).map(|file| (file.value.clone(), file.modified_index))
}

/// Returns a unit's record from the snapshot `units`; `None` if it is missing or corrupt.
pub fn find_record(units: &DirectoryTree, unit: &UnitName) -> Option<StoredUnit> {
    let (text, index) = find_raw_record(units, unit)?;
    Some(StoredUnit { record: serde_json::from_str(&text).ok()?, index })
}

/// Reads a unit's record from the store without parsing it. Returns the JSON text and the store index of its last write.
pub async fn read_raw_record(
    client: &Client,
    unit: &UnitName,
) -> Result<Option<(String, u64)>, RegistryError> {
    match client.get(&model::unit_record_key(unit), &GetOptions::linearizable()).await {
        Ok(response) => Ok(Some((response.node.value.unwrap_or_default(), response.node.modified_index))),
        Err(error) if error.is_not_found() => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Reads the unit file with this hash. Fails with `Corrupt` if it is missing.
pub async fn read_stored_unit_file(
    client: &Client,
    unit: &UnitName,
    hash: &str,
) -> Result<String, RegistryError> {
    match client.get(&model::unit_file_key(hash), &GetOptions::linearizable()).await {
        Ok(response) => Ok(response.node.value.unwrap_or_default()),
        Err(error) if error.is_not_found() => Err(RegistryError::Corrupt(format!(
            "{unit}: unit file {hash} is missing from the store; submit the unit again with --replace"
        ))),
        Err(error) => Err(error.into()),
    }
}

/// Validates a unit file and derives its record.
pub fn parse_unit(unit: &UnitName, text: String) -> Result<ParsedUnit, RegistryError> {
    let validation_error = |error: unitfile::UnitFileError| RegistryError::refused(unit, error);
    unitfile::check_can_start_and_stop(&text).map_err(validation_error)?;
    model::unitfile::quadlet::check(unit, &text).map_err(|problem| RegistryError::refused(unit, problem))?;
    let options = UnitOptions::parse(unit, &text).map_err(validation_error)?;
    heartbeat::parse_options(unit, &text).map_err(validation_error)?;
    let (partition, stop_within) = partition::parse_policy(unit, &text).map_err(validation_error)?;
    let template = socket::per_connection_template(unit, &text)
        .map_err(|error| RegistryError::Refused(error.to_string()))?;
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
    Ok(ParsedUnit { text, record })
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn examples_are_valid_and_cover_every_option() {
        let mut texts = String::new();
        let directory = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("contrib/examples");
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
}
