//! Finds a unit's text in a local file or a template.

use std::path::{Path, PathBuf};

use super::unit_name;
use super::view::ClusterView;
use crate::cli::Failure;
use crate::client::Client;
use crate::ids::UnitName;
use crate::model::replicas;
use crate::model::unit::UnitRecord;
use crate::model::unitfile;
use crate::registry::{ParsedUnit, RegistryError, parse_unit, read_record, read_stored_unit_file};

/// Reads and validates the file that `argument` names, if it exists.
pub(super) fn read_local_unit(argument: &str, unit: &UnitName) -> Result<Option<ParsedUnit>, Failure> {
    let exact = PathBuf::from(argument);
    let named = exact.with_file_name(unit.as_str());
    match read_unit_file(&exact)? {
        Some(text) => Ok(Some(parse_unit(unit, text)?)),
        None => Ok(read_unit_file(&named)?.map(|text| parse_unit(unit, text)).transpose()?),
    }
}

/// Returns the text for a new unit, from its file or its template.
pub(super) async fn find_unit_text(
    client: &Client,
    argument: &str,
    unit: &UnitName,
) -> Result<ParsedUnit, Failure> {
    if let Some(found) = read_local_unit(argument, unit)? {
        return Ok(found);
    }
    if let Some(found) = unit_file_from_template(client, argument, unit).await? {
        return Ok(found);
    }
    let template = unit.template().map(|template| format!(", nor was its template {template}"));
    let template = template.unwrap_or_default();
    Err(Failure::new(format!("unit {unit} was not found in the store or as a local file{template}")))
}

/// Returns the unit file for a template instance. Uses the template in the store if there is one. Otherwise reads the
/// local template file next to the path that the user gave in `argument`.
pub(super) async fn unit_file_from_template(
    client: &Client,
    argument: &str,
    unit: &UnitName,
) -> Result<Option<ParsedUnit>, Failure> {
    let Some(template) = unit.template() else { return Ok(None) };
    if let Some(stored) = read_record(client, &template).await? {
        return Ok(Some(parse_unit(
            unit,
            read_stored_unit_file(client, &template, &stored.record.hash).await?,
        )?));
    }
    read_local_template(argument, &template, unit)
}

/// Reads the local unit file `template` and parses it for the instance `unit`. Looks for the file next to the path that
/// the user gave in `argument`.
pub(super) fn read_local_template(
    argument: &str,
    template: &UnitName,
    unit: &UnitName,
) -> Result<Option<ParsedUnit>, Failure> {
    let file = PathBuf::from(argument).with_file_name(template.as_str());
    Ok(read_unit_file(&file)?.map(|text| parse_unit(unit, text)).transpose()?)
}

fn read_unit_file(path: &Path) -> Result<Option<String>, Failure> {
    if !path.is_file() {
        return Ok(None);
    }
    let read =
        std::fs::read(path).map_err(|error| error.to_string()).and_then(|bytes| unitfile::decode(&bytes));
    read.map(Some).map_err(|error| Failure::new(format!("cannot read {}: {error}", path.display())))
}

pub(super) fn unknown_unit_error(unit: &UnitName) -> Failure {
    RegistryError::UnknownUnit(unit.clone()).into()
}

/// Parses an argument as the name of a unit that can be started. A template is accepted only if its unit file sets
/// `Replicas=`.
pub(super) fn parse_startable_unit(argument: &str, view: &ClusterView) -> Result<UnitName, Failure> {
    let unit = unit_name(argument)?;
    let has_replicas = |record: &UnitRecord| replicas::count(&unit, record).is_some();
    let stored_has_replicas = || view.units.get(&unit).is_some_and(has_replicas);
    let file_has_replicas = || {
        read_local_unit(argument, &unit).is_ok_and(|text| text.is_some_and(|text| has_replicas(&text.record)))
    };
    if unit.is_template() && !stored_has_replicas() && !file_has_replicas() {
        let example = unit.as_str().replace('@', "@1");
        return Err(Failure::usage(format!(
            "{unit} is a template: specify an instance, such as {example}, or add Replicas= to the unit file"
        )));
    }
    Ok(unit)
}
