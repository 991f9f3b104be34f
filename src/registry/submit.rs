//! Units that are made known, or given another text.

use std::collections::BTreeSet;

use super::RegistryError;
use super::change::{change, json, stands_for};
use super::text::{self, Text};
use crate::client::{Client, DeleteOptions, PutOptions};
use crate::ids::UnitName;
use crate::model::tree::File;
use crate::model::unit::{Desired, Partition, UnitRecord};
use crate::model::{self, UNITS, lint, unitfile};

/// What must not run twice is kept by times to live, which other stores count by clocks that jump.
async fn expect_steady_store(
    client: &Client,
    unit: &UnitName,
    record: &UnitRecord,
) -> Result<(), RegistryError> {
    if record.partition == Partition::Keep || client.member_statuses().await?.is_some() {
        return Ok(());
    }
    let why = "OnPartition=stop needs a store of Muster: on others a clock that jumps could have the unit run twice";
    Err(RegistryError::refused(unit, why))
}

/// Applies [`lint::check`], unless the unit or its template is already stored with this text.
async fn lint_if_new(client: &Client, unit: &UnitName, source: &str) -> Result<(), RegistryError> {
    let Err(error) = lint::check(source) else { return Ok(()) };
    for name in std::iter::once(unit.clone()).chain(unit.template()) {
        if let Some(stored) = text::stored(client, &name).await?
            && unitfile::is_same(source, &text::text(client, &name, &stored.record.hash).await?)
        {
            return Ok(());
        }
    }
    Err(RegistryError::refused(unit, error))
}

/// Makes a unit known, and gives back its record's generation. `None`: it is known by now, and stays as it is.
///
/// # Errors
/// `Store`, `Refused`.
pub async fn put_new(client: &Client, unit: &UnitName, text: Text) -> Result<Option<u64>, RegistryError> {
    // It would take the place of one that may run.
    if text.record.desired < Desired::Launched
        && let Some(refusal) = stands_for(client, unit).await?
    {
        return Err(refusal);
    }
    lint_if_new(client, unit, &text.text).await?;
    expect_steady_store(client, unit, &text.record).await?;
    // Higher than that of any earlier unit of this name, so that what machines say of that one is not taken for an answer.
    let generation = text::store_text(client, &text.text).await?;
    let record = UnitRecord { generation, ..text.record };
    let put = PutOptions { value: Some(json(&record)?), prev_exist: Some(false), ..Default::default() };
    let made = match client.put(&model::unit(unit), &put).await {
        Ok(_) => Some(generation),
        Err(error) if error.is_exists() => None,
        Err(error) => return Err(error.into()),
    };
    text::keep_text(client, &text.text).await?;
    Ok(made)
}

/// Gives a known unit another text and changes its record by `also`, as one request, whose generation it gives back.
///
/// # Errors
/// As [`change`]; `Refused`.
pub async fn put_in_place(
    client: &Client,
    unit: &UnitName,
    text: &Text,
    also: impl Fn(&mut UnitRecord),
) -> Result<u64, RegistryError> {
    lint_if_new(client, unit, &text.text).await?;
    expect_steady_store(client, unit, &text.record).await?;
    text::store_text(client, &text.text).await?;
    let mut old = String::new();
    let generation = change(client, unit, |record| {
        old = std::mem::replace(&mut record.hash, text.record.hash.clone());
        if record.options.replicas != text.record.options.replicas {
            record.scale = None;
        }
        record.options = text.record.options.clone();
        (record.partition, record.stop_within) = (text.record.partition, text.record.stop_within);
        record.template = text.record.template.clone();
        also(record);
    })
    .await?;
    text::keep_text(client, &text.text).await?;
    drop_texts(client, BTreeSet::from([old])).await?;
    Ok(generation)
}

/// Removes those of these texts that no unit names. Should somebody begin to name one meanwhile, it is put back.
///
/// # Errors
/// `Store`.
pub async fn drop_texts(client: &Client, hashes: BTreeSet<String>) -> Result<(), RegistryError> {
    let used = async || {
        let units = client.tree(UNITS).await?.files;
        let hash =
            |file: &File| serde_json::from_str::<UnitRecord>(&file.value).ok().map(|record| record.hash);
        // Nobody knows what a record names that cannot be read.
        Ok::<_, RegistryError>(units.values().map(hash).collect::<Option<BTreeSet<String>>>())
    };
    let Some(named) = used().await? else { return Ok(()) };
    let mut removed = Vec::new();
    for hash in hashes.difference(&named) {
        match client.delete(&model::file(hash), &DeleteOptions::default()).await {
            Ok(answer) => {
                removed.push((hash, answer.prev_node.and_then(|node| node.value).unwrap_or_default()))
            }
            Err(error) if error.is_not_found() => {}
            Err(error) => return Err(error.into()),
        }
    }
    if removed.is_empty() {
        return Ok(());
    }
    let named = used().await?;
    for (hash, text) in removed {
        if named.as_ref().is_none_or(|named| named.contains(hash)) {
            text::store_text(client, &text).await?;
        }
    }
    Ok(())
}
