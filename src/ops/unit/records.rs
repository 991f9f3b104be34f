//! Reads the unit records that a change depends on.

use std::collections::BTreeMap;

use muster_base::ids::UnitName;
use muster_client::{Client, ClientError};
use muster_model::records::unit::UnitRecord;
use muster_model::tree::VersionedValue;
use muster_model::{self as model, Key, Stored, UNITS_DIR, replicas};

use crate::OpsError;

pub(super) fn unit_key(unit: &UnitName) -> Key<UnitRecord> {
    Key::new(model::unit_record_key(unit))
}

/// The stored records of some units, of their templates, and of the instances of those that are templates.
#[derive(Clone, Debug, Default)]
pub struct UnitRecords {
    files: BTreeMap<String, VersionedValue>,
}

impl UnitRecords {
    /// Reads single keys for a single unit, so that its cost does not grow with the cluster, and for a user whose rights
    /// cover only some units.
    pub async fn read(client: &Client, units: &[UnitName]) -> Result<Self, ClientError> {
        if units.len() > 1 || units.iter().any(UnitName::is_template) {
            match client.read_tree(UNITS_DIR).await {
                Err(error) if error.is_denied() => {}
                tree => return Ok(Self { files: tree?.files }),
            }
        }
        let mut records = Self::default();
        for unit in units {
            records.set(unit, client.read_value(unit_key(unit).path()).await?);
            if let Some(template) = unit.template().filter(|_| !records.contains(unit)) {
                records.set(&template, client.read_value(unit_key(&template).path()).await?);
            }
        }
        Ok(records)
    }

    pub(super) fn set(&mut self, unit: &UnitName, file: Option<VersionedValue>) {
        let key = model::unit_record_key(unit);
        self.files.remove(&key);
        self.files.extend(file.map(|file| (key, file)));
    }

    pub(super) fn file(&self, unit: &UnitName) -> Option<&VersionedValue> {
        self.files.get(unit_key(unit).path())
    }

    pub fn contains(&self, unit: &UnitName) -> bool {
        self.file(unit).is_some()
    }

    pub fn get(&self, unit: &UnitName) -> Result<Option<UnitRecord>, OpsError> {
        Ok(self.file(unit).map(|file| unit_key(unit).parse(file)).transpose()?.map(|it| it.record))
    }

    /// Returns the units that may run for `record`. A sidecar template has an instance for each replica of its target.
    pub(super) fn copies(&self, unit: &UnitName, record: Option<&UnitRecord>) -> Vec<UnitName> {
        let target = record.and_then(|it| self.get(replicas::sidecar_target(unit, it)?).ok()?);
        replicas::copies(unit, target.as_ref().or(record), |it| self.contains(it))
    }

    /// Returns the instances of `template` that have records of their own.
    pub(super) fn instances(&self, template: &UnitName) -> Vec<UnitName> {
        let units = self.files.keys().filter_map(|key| model::parse_unit_key(key));
        units.filter(|unit| unit.template().as_ref() == Some(template)).collect()
    }

    /// Returns the refusal for a replica, which has no record of its own, or `None` if `unit` is no replica.
    pub(super) fn replica_refusal(&self, unit: &UnitName) -> Option<OpsError> {
        let template = unit.template()?;
        let count = replicas::count(&template, &self.get(&template).ok()??)?;
        replicas::instance_names(&template, count).find(|name| name == unit)?;
        let advice = format!("specify the template {template}, or run `muster unit scale`");
        Some(OpsError::refused(unit, format!("the unit is one of {count} replicas; {advice}")))
    }

    pub(super) fn missing_record_error(&self, unit: &UnitName) -> OpsError {
        self.replica_refusal(unit).unwrap_or_else(|| OpsError::UnknownUnit(unit.clone()))
    }
}

/// Reads a unit's record, or returns `None` if the unit does not exist.
pub async fn read_record(client: &Client, unit: &UnitName) -> Result<Option<Stored<UnitRecord>>, OpsError> {
    Ok(client.read_record(&unit_key(unit)).await?)
}

/// Reads a unit's record. Fails if the unit does not exist or is a replica.
pub async fn require_record(client: &Client, unit: &UnitName) -> Result<UnitRecord, OpsError> {
    let records = UnitRecords::read(client, std::slice::from_ref(unit)).await?;
    records.get(unit)?.ok_or_else(|| records.missing_record_error(unit))
}

/// Returns whether a unit or its template has a record, valid or not.
pub async fn is_cluster_unit(client: &Client, unit: &UnitName) -> Result<bool, ClientError> {
    let records = UnitRecords::read(client, std::slice::from_ref(unit)).await?;
    Ok(records.contains(unit) || unit.template().is_some_and(|template| records.contains(&template)))
}

/// Edits the record of an existing unit. Agents act on it only if `edit` raises the generation.
pub(crate) async fn edit_record(
    client: &Client,
    unit: &UnitName,
    edit: impl Fn(&mut UnitRecord),
) -> Result<(), OpsError> {
    let update = |record: Option<UnitRecord>| {
        let mut record = record.ok_or_else(|| OpsError::UnknownUnit(unit.clone()))?;
        edit(&mut record);
        Ok(Some(record))
    };
    client.update_record(&unit_key(unit), update).await.map(drop)
}
