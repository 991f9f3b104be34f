//! Submission of new units and replacement of unit files.

use std::collections::BTreeSet;

use super::change::{error_if_replica, record_to_json, update_unit_record};
use super::text::{self, ParsedUnit};
use super::update::{VersionsInUse, build_update_request, modify_update_request};
use super::{RegistryError, history};
use crate::client::{Client, DeleteOptions, EarlyExpiryRisk, PutOptions};
use crate::clock::wall_time;
use crate::ids::UnitName;
use crate::model::records::machine::MachineInfo;
use crate::model::records::unit::{DesiredUnitState, PartitionPolicy, UnitRecord};
use crate::model::tree::VersionedValue;
use crate::model::unitfile::lint;
use crate::model::{self, MachineKey, RecordTime, UNITS_DIR, unitfile};

/// Rejects a unit with `OnPartition=stop` if the store could expire a machine's lease key early. The unit could then run
/// on two machines.
async fn require_safe_lease_expiry(
    client: &Client,
    unit: &UnitName,
    record: &UnitRecord,
) -> Result<(), RegistryError> {
    if record.on_partition == PartitionPolicy::Keep {
        return Ok(());
    }
    let reason = match client.early_expiry_risk().await? {
        None => return Ok(()),
        Some(EarlyExpiryRisk::ClockJump) => {
            "OnPartition=stop requires a Muster store: with other stores, a clock jump could make the unit run twice".into()
        }
        Some(EarlyExpiryRisk::StalledLeader(member)) => format!(
            "OnPartition=stop requires etcd 3.4.31, 3.5.13 or later, but {member}: with older versions, a stalled \
             leader could make the unit run twice"
        ),
    };
    let hint = if record.options.job.is_scheduled() { "; set OnPartition=keep in this job" } else { "" };
    Err(RegistryError::refused(unit, format!("{reason}{hint}")))
}

/// Rejects a scheduled job if any registered agent is too old to support jobs. If that agent became the scheduler, it
/// would ignore `Schedule=` and run the job at once.
async fn require_job_support(
    client: &Client,
    unit: &UnitName,
    record: &UnitRecord,
) -> Result<(), RegistryError> {
    if !record.options.job.is_scheduled() {
        return Ok(());
    }
    let machines = client.read_tree(model::MACHINES_DIR).await?.files;
    let infos = machines
        .iter()
        .filter(|(key, _)| matches!(model::parse_machine_key(key), Some((_, MachineKey::Info))));
    let mut infos = infos.filter_map(|(_, file)| serde_json::from_str::<MachineInfo>(&file.value).ok());
    // `can_adopt` also indicates support for jobs, because both features were added in the same release.
    let Some(old) = infos.find(|info| !info.can_adopt) else { return Ok(()) };
    let reason =
        format!("the agent on {} is from a release without Schedule=; upgrade Muster there", old.hostname);
    Err(RegistryError::refused(unit, reason))
}

/// Lints a submitted unit file with [`lint::check_unit_file`]. A file that is already stored for this unit or its
/// template is accepted despite lint errors.
async fn lint_new_unit_file(client: &Client, unit: &UnitName, source: &str) -> Result<(), RegistryError> {
    let Err(error) = lint::check_unit_file(source) else { return Ok(()) };
    for name in std::iter::once(unit.clone()).chain(unit.template()) {
        if let Some(stored) = text::read_record(client, &name).await?
            && unitfile::is_equivalent(
                source,
                &text::read_stored_unit_file(client, &name, &stored.record.hash).await?,
            )
        {
            return Ok(());
        }
    }
    Err(RegistryError::refused(unit, error))
}

/// Creates a unit and returns its generation. Returns `None`, leaving the record unchanged, if the unit already exists.
pub async fn create_unit(
    client: &Client,
    unit: &UnitName,
    text: ParsedUnit,
) -> Result<Option<u64>, RegistryError> {
    // Refuse to create a stopped unit with a replica's name. Its record would override the replica, which may be
    // running.
    if text.record.desired < DesiredUnitState::Launched
        && let Some(refusal) = error_if_replica(client, unit).await?
    {
        return Err(refusal);
    }
    lint_new_unit_file(client, unit, &text.text).await?;
    require_safe_lease_expiry(client, unit, &text.record).await?;
    require_job_support(client, unit, &text.record).await?;
    // Use the store index as the first generation. It exceeds the generations of earlier units with this name, so their
    // stale state reports cannot match the new unit.
    let generation = text::store_unit_file(client, &text.text).await?;
    let record = UnitRecord { generation, ..text.record };
    let put =
        PutOptions { value: Some(record_to_json(&record)?), prev_exist: Some(false), ..Default::default() };
    let created = match client.put(&model::unit_record_key(unit), &put).await {
        Ok(_) => Some(generation),
        Err(error) if error.is_already_exists() => None,
        Err(error) => return Err(error.into()),
    };
    text::ensure_unit_file(client, &text.text).await?;
    Ok(created)
}

/// Replaces a unit's file and applies `update` to its record in one write. If the new file has `Update=`, also requests
/// a rolling update of the running replicas. Returns the record's new generation.
pub async fn replace_unit_file(
    client: &Client,
    unit: &UnitName,
    text: &ParsedUnit,
    update: impl Fn(&mut UnitRecord),
) -> Result<u64, RegistryError> {
    replace_unit_file_with_author(client, unit, text, &history::current_user_at_host(), update).await
}

/// Like [`replace_unit_file`], but names `author` in the new revision instead of this process's user.
pub async fn replace_unit_file_with_author(
    client: &Client,
    unit: &UnitName,
    text: &ParsedUnit,
    author: &str,
    update: impl Fn(&mut UnitRecord),
) -> Result<u64, RegistryError> {
    lint_new_unit_file(client, unit, &text.text).await?;
    require_safe_lease_expiry(client, unit, &text.record).await?;
    require_job_support(client, unit, &text.record).await?;
    text::store_unit_file(client, &text.text).await?;
    let mut in_use = VersionsInUse::default();
    if let Some(stored) =
        text::read_record(client, unit).await?.filter(|it| it.record.hash != text.record.hash)
    {
        history::archive_unit_file(client, unit, &stored.record.hash).await?;
        // Archive the new file too: a concurrent client that read the old record may overwrite this change without
        // archiving the new file.
        history::archive_unit_file(client, unit, &text.record.hash).await?;
        if stored.record.update.is_some() {
            in_use = VersionsInUse::read(client, unit).await?;
        }
    }
    let now = RecordTime::new(wall_time());
    let (mut old_hashes, mut forgotten) = (BTreeSet::new(), Vec::new());
    let generation = update_unit_record(client, unit, |record| {
        old_hashes.extend(record.file_hashes_in_use().cloned());
        // Do not add a revision twice if an earlier attempt succeeded but its response was lost.
        if record.hash != text.record.hash {
            record.update = build_update_request(record, &text.record, &in_use);
            forgotten = history::add_revision(record, &text.record.hash, now, author);
            record.hash.clone_from(&text.record.hash);
        }
        if record.options.replicas != text.record.options.replicas {
            record.replicas_override = None;
        }
        record.options = text.record.options.clone();
        (record.on_partition, record.stop_seconds) = (text.record.on_partition, text.record.stop_seconds);
        record.service_template = text.record.service_template.clone();
        update(record);
    })
    .await?;
    text::ensure_unit_file(client, &text.text).await?;
    delete_unused_unit_files(client, old_hashes).await?;
    for hash in forgotten {
        history::delete_archived_unit_files(client, unit, Some(&hash)).await?;
    }
    Ok(generation)
}

/// Retries a template's failed rolling update. `failed` is the template's record as read after the failure. Does
/// nothing if another update has been requested since.
pub async fn retry_rolling_update(
    client: &Client,
    template: &UnitName,
    failed: &UnitRecord,
) -> Result<(), RegistryError> {
    if failed.desired != DesiredUnitState::Launched {
        return Err(RegistryError::refused(
            template,
            "the replicas are not started; run `muster unit start` first",
        ));
    }
    let in_use = VersionsInUse::read(client, template).await?;
    let retry = |record: &mut UnitRecord| {
        if let Some(request) =
            build_update_request(record, record, &in_use).filter(|_| record.update == failed.update)
        {
            record.update = Some(request);
        }
    };
    update_unit_record(client, template, retry).await?;
    delete_unused_unit_files(client, failed.file_hashes_in_use().cloned().collect()).await
}

/// Removes the versions that the finished update `id` has replaced from the template's record, so that agents refuse
/// their files. The scheduler cannot do this: whatever it may write, any machine can forge.
pub async fn retire_replaced_versions(
    client: &Client,
    template: &UnitName,
    id: u64,
) -> Result<(), RegistryError> {
    let request = text::read_record(client, template).await?.and_then(|stored| stored.record.update);
    let Some(request) = request.filter(|it| it.id == id && !it.previous.is_empty()) else { return Ok(()) };
    modify_update_request(client, template, id, |request| request.previous.clear()).await?;
    delete_unused_unit_files(client, request.previous.into_iter().map(|version| version.hash).collect()).await
}

/// Deletes the unit files in `hashes` that no unit uses. If another client starts using a file during the deletion, the
/// file is written again.
pub async fn delete_unused_unit_files(
    client: &Client,
    hashes: BTreeSet<String>,
) -> Result<(), RegistryError> {
    let referenced_hashes = async || {
        let units = client.read_tree(UNITS_DIR).await?.files;
        let parse = |file: &VersionedValue| serde_json::from_str::<UnitRecord>(&file.value).ok();
        let hashes = |records: Vec<UnitRecord>| {
            records.iter().flat_map(UnitRecord::file_hashes_in_use).cloned().collect()
        };
        // If a record is corrupt, return `None` so that nothing is deleted. That record could refer to any file.
        Ok::<Option<BTreeSet<String>>, RegistryError>(
            units.values().map(parse).collect::<Option<_>>().map(hashes),
        )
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
            text::store_unit_file(client, &text).await?;
        }
    }
    Ok(())
}
