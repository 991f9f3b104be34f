//! Verifies the local unit files of a command.

use std::collections::BTreeSet;

use muster_base::ids::UnitName;
use muster_ops::OpsError;

use crate::Warn;
use crate::local_units::{local_unit_path, read_and_parse, sibling_path};
use crate::names::unit_name;
use crate::reader::UnitReader;

/// Verifies the local unit files that a command is about to store. If several instances share a template file, only the
/// first instance is verified.
pub async fn verify_new_files(
    arguments: &[String],
    stored_hash: impl Fn(&UnitName) -> Option<String>,
    replace: bool,
    warn: Warn,
) -> Result<(), OpsError> {
    let (mut texts, mut templates) = (Vec::new(), BTreeSet::new());
    let mut reader = UnitReader::default();
    for argument in arguments {
        let unit = unit_name(argument)?;
        let stored = stored_hash(&unit);
        if stored.is_some() && !replace {
            continue;
        }
        let mut path = local_unit_path(argument, &unit)?;
        if path.is_none()
            && let Some(template) = unit.template().filter(|template| stored_hash(template).is_none())
            && templates.insert(template.clone())
        {
            path = sibling_path(argument, &template);
        }
        let text = read_and_parse(&mut reader, path, &unit)?;
        texts.extend(
            text.filter(|text| stored.as_ref() != Some(&text.record.hash)).map(|text| (unit, text.text)),
        );
    }
    reader.report_warnings(warn);
    verify_unit_texts(&texts, warn).await
}

/// Runs [`muster_ops::verify_units`], and reports its warnings.
pub async fn verify_unit_texts(texts: &[(UnitName, String)], warn: Warn) -> Result<(), OpsError> {
    muster_ops::verify_units(texts).await?.iter().for_each(|warning| warn(warning));
    Ok(())
}
