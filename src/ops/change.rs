//! Updates and deletions of unit records by compare-and-swap. Bulk operations send one batch and retry conflicts
//! individually.

use std::collections::BTreeMap;

use super::text::{self, StoredUnit};
use super::{RegistryError, history};
use crate::client::{Client, ClientError, DeleteOptions, PutOptions, WriteOp};
use crate::ids::UnitName;
use crate::model::records::unit::{UnitJobType, UnitRecord};
use crate::model::tree::DirectoryTree;
use crate::model::{self, replicas};

pub(super) const MAX_CAS_ATTEMPTS: usize = 16;

/// Applies `update` to each unit's record by compare-and-swap. The first attempt uses the already loaded `records`.
/// Returns the new generation or an error for each unit.
pub async fn update_unit_records(
    client: &Client,
    units: &[UnitName],
    records: &DirectoryTree,
    update: impl Fn(&mut UnitRecord),
) -> Vec<(UnitName, Result<u64, RegistryError>)> {
    let mut pending = Vec::new();
    for unit in units {
        if let Some(StoredUnit { mut record, index }) = text::find_record(records, unit) {
            update_and_bump_generation(&mut record, &update);
            let value = serde_json::to_string(&record).ok();
            let put = PutOptions { value, prev_index: Some(index), ..Default::default() };
            pending.push((unit, record, WriteOp::Put(model::unit_record_key(unit), put)));
        }
    }
    let writes: Vec<WriteOp> = pending.iter().map(|(.., write)| write.clone()).collect();
    let outcomes = pending.into_iter().zip(client.write_all(&writes).await);
    let attempts: BTreeMap<_, _> =
        outcomes.map(|((unit, record, _), outcome)| (unit, (record, outcome))).collect();
    let mut results = Vec::new();
    for unit in units {
        let bump = |record: &mut UnitRecord| update_and_bump_generation(record, &update);
        let generation = match attempts.get(unit) {
            Some((record, Ok(_))) => Ok(record.generation),
            Some((record, Err(ClientError::UnknownOutcome { .. }))) => {
                update_unless_written(client, unit, None, vec![record.clone()], bump).await
            }
            // The batch did not update this unit. Retry it alone, which either succeeds or yields a specific error.
            _ => update_record(client, unit, None, bump).await,
        };
        results.push((unit.clone(), generation));
    }
    results
}

/// Deletes each unit's record by compare-and-swap, and then its revision history. The first attempt uses the already
/// loaded `records`. Returns, for each unit, the hashes of its unit files or an error.
pub async fn delete_unit_records(
    client: &Client,
    units: &[UnitName],
    records: &DirectoryTree,
) -> Vec<(UnitName, Result<Vec<String>, RegistryError>)> {
    let cached: Vec<_> = units.iter().map(|unit| (unit, text::find_raw_record(records, unit))).collect();
    let delete = |(unit, cached): &(&UnitName, Option<(String, u64)>)| {
        let prev_index = Some(cached.as_ref()?.1);
        Some(WriteOp::Delete(
            model::unit_record_key(unit),
            DeleteOptions { prev_index, ..Default::default() },
        ))
    };
    let writes: Vec<WriteOp> = cached.iter().filter_map(delete).collect();
    let mut outcomes = client.write_all(&writes).await.into_iter();
    let mut results = Vec::new();
    for (unit, cached) in cached {
        let outcome = cached.as_ref().and_then(|_| outcomes.next());
        let deleted = match (outcome, cached) {
            (Some(Ok(_)), Some((text, _))) => Ok(text),
            (Some(Err(ClientError::UnknownOutcome { .. })), Some((text, _)))
                if text::read_raw_record(client, unit).await.is_ok_and(|found| found.is_none()) =>
            {
                Ok(text)
            }
            _ => delete_record(client, unit).await,
        };
        let result = async { delete_history(client, unit, &deleted?).await }.await;
        results.push((unit.clone(), result));
    }
    results
}

/// Deletes the revision history of a destroyed unit, whose last record is `json`. Returns the hashes of the unit's
/// files. The list is empty if the record is corrupt.
async fn delete_history(client: &Client, unit: &UnitName, json: &str) -> Result<Vec<String>, RegistryError> {
    let record = serde_json::from_str::<UnitRecord>(json).ok();
    if record.as_ref().is_none_or(|record| !record.history.is_empty()) {
        history::delete_archived_unit_files(client, unit, None).await?;
    }
    Ok(record.iter().flat_map(UnitRecord::file_hashes_in_use).cloned().collect())
}

/// Reads a unit's record. Fails if the unit does not exist or is a replica, which has no record of its own.
pub async fn require_record(client: &Client, unit: &UnitName) -> Result<UnitRecord, RegistryError> {
    match text::read_record(client, unit).await? {
        Some(stored) => Ok(stored.record),
        None => Err(missing_record_error(client, unit).await?),
    }
}

/// Applies `update` to a unit's record by compare-and-swap and returns the new generation.
pub async fn update_unit_record(
    client: &Client,
    unit: &UnitName,
    update: impl FnMut(&mut UnitRecord),
) -> Result<u64, RegistryError> {
    update_record_from_cached(client, unit, None, update).await
}

/// Like [`update_unit_record`], but uses the recently read record `cached` for the first attempt.
pub async fn update_record_from_cached(
    client: &Client,
    unit: &UnitName,
    cached: Option<StoredUnit>,
    mut update: impl FnMut(&mut UnitRecord),
) -> Result<u64, RegistryError> {
    update_record(client, unit, cached, |record| update_and_bump_generation(record, &mut update)).await
}

/// Sets a template's replica count and returns the generation of its record. The generation is not raised, because
/// agents would take that as a request to start the existing replicas.
pub async fn set_replica_count(
    client: &Client,
    template: &UnitName,
    count: u32,
) -> Result<u64, RegistryError> {
    update_record(client, template, None, |record| record.replicas_override = Some(count)).await
}

/// Applies `update` to a record, retrying on conflicts. Returns the record's generation.
pub(super) async fn update_record(
    client: &Client,
    unit: &UnitName,
    cached: Option<StoredUnit>,
    update: impl FnMut(&mut UnitRecord),
) -> Result<u64, RegistryError> {
    update_unless_written(client, unit, cached, Vec::new(), update).await
}

/// Like [`update_record`]. `maybe_written` has the records of earlier attempts whose outcome is unknown.
async fn update_unless_written(
    client: &Client,
    unit: &UnitName,
    mut cached: Option<StoredUnit>,
    mut maybe_written: Vec<UnitRecord>,
    mut update: impl FnMut(&mut UnitRecord),
) -> Result<u64, RegistryError> {
    for _ in 0..MAX_CAS_ATTEMPTS {
        let stored = match cached.take() {
            Some(stored) => Some(stored),
            None => text::read_record(client, unit).await?,
        };
        let Some(StoredUnit { mut record, index }) = stored else {
            return Err(missing_record_error(client, unit).await?);
        };
        // A second update would be a new request, which restarts a unit or runs a job again.
        if maybe_written.contains(&record) {
            return Ok(record.generation);
        }
        update(&mut record);
        let put = PutOptions {
            value: Some(record_to_json(&record)?),
            prev_index: Some(index),
            ..Default::default()
        };
        match client.put(&model::unit_record_key(unit), &put).await {
            Ok(_) => return Ok(record.generation),
            Err(error) if error.is_compare_failed() || error.is_not_found() => {}
            Err(ClientError::UnknownOutcome { .. }) => maybe_written.push(record),
            Err(error) => return Err(error.into()),
        }
    }
    Err(RegistryError::Conflict(unit.to_string()))
}

/// Builds the error for a unit that has no record in the store. For a replica, the error refers the user to its
/// template. For any other unit, it says that the unit was not found.
async fn missing_record_error(client: &Client, unit: &UnitName) -> Result<RegistryError, RegistryError> {
    Ok(error_if_replica(client, unit).await?.unwrap_or_else(|| RegistryError::UnknownUnit(unit.clone())))
}

/// If `unit` is a replica of a template with `Replicas=`, returns an error that refers the user to the template.
pub(super) async fn error_if_replica(
    client: &Client,
    unit: &UnitName,
) -> Result<Option<RegistryError>, RegistryError> {
    let Some(template) = unit.template() else { return Ok(None) };
    let stored = text::read_record(client, &template).await?;
    let count = stored.and_then(|stored| replicas::count(&template, &stored.record)).unwrap_or_default();
    let is_replica = replicas::instance_names(&template, count).any(|name| name == *unit);
    let reason = || {
        format!(
            "the unit is one of {count} replicas; specify the template {template}, or run `muster unit scale`"
        )
    };
    Ok(is_replica.then(|| RegistryError::refused(unit, reason())))
}

pub(super) fn record_to_json(record: &UnitRecord) -> Result<String, RegistryError> {
    serde_json::to_string(record).map_err(|error| RegistryError::Corrupt(error.to_string()))
}

/// Applies `update` to a unit record and increments its generation, which makes agents act on the record again. The
/// record's systemd job type is reset to `Start` unless `update` sets another one.
fn update_and_bump_generation(record: &mut UnitRecord, mut update: impl FnMut(&mut UnitRecord)) {
    record.job_type = UnitJobType::Start;
    update(record);
    record.generation += 1;
}

/// Deletes a unit's record and returns its JSON text.
async fn delete_record(client: &Client, unit: &UnitName) -> Result<String, RegistryError> {
    for _ in 0..MAX_CAS_ATTEMPTS {
        // Read the raw value so that corrupt records can be deleted too.
        let Some((record, index)) = text::read_raw_record(client, unit).await? else {
            return Err(missing_record_error(client, unit).await?);
        };
        let options = DeleteOptions { prev_index: Some(index), ..Default::default() };
        match client.delete(&model::unit_record_key(unit), &options).await {
            Ok(_) => return Ok(record),
            Err(error) if error.is_compare_failed() => {}
            Err(ClientError::UnknownOutcome { .. }) => {
                if text::read_raw_record(client, unit).await?.is_none() {
                    return Ok(record);
                }
            }
            Err(error) => return Err(error.into()),
        }
    }
    Err(RegistryError::Conflict(unit.to_string()))
}
