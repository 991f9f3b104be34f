//! Where a unit's text comes from.

use std::path::{Path, PathBuf};

use super::unit_name;
use super::view::View;
use crate::cli::Failure;
use crate::client::Client;
use crate::ids::UnitName;
use crate::model::replicas;
use crate::model::unit::UnitRecord;
use crate::model::unitfile;
use crate::registry::{RegistryError, Text, checked, stored, text};

/// The text of the file that `argument` names, if there is one.
pub(super) fn on_disk(argument: &str, unit: &UnitName) -> Result<Option<Text>, Failure> {
    let exact = PathBuf::from(argument);
    let named = exact.with_file_name(unit.as_str());
    match read(&exact)? {
        Some(text) => Ok(Some(checked(unit, text)?)),
        None => Ok(read(&named)?.map(|text| checked(unit, text)).transpose()?),
    }
}

/// A unit that the store does not have: from its file, or as an instance of a template.
pub(super) async fn find(client: &Client, argument: &str, unit: &UnitName) -> Result<Text, Failure> {
    if let Some(found) = on_disk(argument, unit)? {
        return Ok(found);
    }
    if let Some(found) = of_template(client, argument, unit).await? {
        return Ok(found);
    }
    let template = unit.template().map(|template| format!(", and nor is its template {template}"));
    let template = template.unwrap_or_default();
    Err(Failure::new(format!("{unit} is neither in the store nor a file here{template}")))
}

/// A unit as an instance of its template, if there is one, in the store or beside the file that `argument` names.
pub(super) async fn of_template(
    client: &Client,
    argument: &str,
    unit: &UnitName,
) -> Result<Option<Text>, Failure> {
    let Some(template) = unit.template() else { return Ok(None) };
    if let Some(stored) = stored(client, &template).await? {
        return Ok(Some(checked(unit, text(client, &template, &stored.record.hash).await?)?));
    }
    template_on_disk(argument, &template, unit)
}

/// Reads the file of `template` from the directory of `argument`, as the text of its instance `unit`.
pub(super) fn template_on_disk(
    argument: &str,
    template: &UnitName,
    unit: &UnitName,
) -> Result<Option<Text>, Failure> {
    let file = PathBuf::from(argument).with_file_name(template.as_str());
    Ok(read(&file)?.map(|text| checked(unit, text)).transpose()?)
}

fn read(path: &Path) -> Result<Option<String>, Failure> {
    if !path.is_file() {
        return Ok(None);
    }
    let read =
        std::fs::read(path).map_err(|error| error.to_string()).and_then(|bytes| unitfile::decode(&bytes));
    read.map(Some).map_err(|error| Failure::new(format!("cannot read {}: {error}", path.display())))
}

/// What to say of a unit that the store does not have.
pub(super) fn not_known(unit: &UnitName) -> Failure {
    RegistryError::NotKnown(unit.clone()).into()
}

/// Checks that an argument names a unit that can run: no template but one that stands for replicas, in the store or by its file.
pub(super) fn runnable(argument: &str, view: &View) -> Result<UnitName, Failure> {
    let unit = unit_name(argument)?;
    let has_replicas = |record: &UnitRecord| replicas::count(&unit, record).is_some();
    let is_known = || view.units.get(&unit).is_some_and(has_replicas);
    let is_here =
        || on_disk(argument, &unit).is_ok_and(|text| text.is_some_and(|text| has_replicas(&text.record)));
    if unit.is_template() && !is_known() && !is_here() {
        let example = unit.as_str().replace('@', "@1");
        return Err(Failure::usage(format!(
            "{unit} is a template: name an instance, such as {example}, or give it Replicas="
        )));
    }
    Ok(unit)
}
