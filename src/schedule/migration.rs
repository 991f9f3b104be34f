//! Reads and writes what the [migration](muster_model::migration) of unit records needs.

use std::collections::{BTreeMap, BTreeSet};

use muster_base::ids::UnitName;
use muster_base::util::concurrent::run_concurrently;
use muster_client::{Client, ClientError, Swap};
use muster_cluster::Snapshot;
use muster_model::records::unit::UnitRecord;
use muster_model::{Stored, unit_file_key, unit_record_key};

pub struct MigratedUnit {
    pub name: UnitName,
    /// The new record, with the store index of the old one. It is still outdated as far as the store has lost its files.
    pub stored: Stored<UnitRecord>,
    pub old: UnitRecord,
    /// The unit's present file, if the migration has read it.
    pub text: Option<String>,
}

pub(crate) fn is_outdated(record: &UnitRecord) -> bool {
    record.outdated_files().next().is_some()
}

pub fn outdated_records(snapshot: &Snapshot) -> Vec<(UnitName, Stored<UnitRecord>)> {
    let outdated = snapshot.units.all_valid().filter(|(_, record)| is_outdated(record));
    outdated.filter_map(|(unit, _)| Some((unit.clone(), snapshot.units.stored(unit)?))).collect()
}

/// Reads the files of the `outdated` records, and migrates these in memory.
pub async fn read_migrated(
    client: &Client,
    outdated: Vec<(UnitName, Stored<UnitRecord>)>,
) -> Result<Vec<MigratedUnit>, ClientError> {
    let hashes =
        BTreeSet::from_iter(outdated.iter().flat_map(|(_, old)| old.record.outdated_files()).cloned());
    let keys = Vec::from_iter(hashes.iter().map(|hash| unit_file_key(hash)));
    let files = run_concurrently(keys.iter().map(|key| client.read_value(key)).collect()).await;
    let mut texts = BTreeMap::new();
    for (hash, file) in hashes.into_iter().zip(files) {
        texts.extend(file?.map(|file| (hash, file.value)));
    }
    let migrate = |(name, mut stored): (UnitName, Stored<UnitRecord>)| {
        let old = stored.record.clone();
        stored.record.migrate(&name, |hash| texts.get(hash).map(String::as_str));
        MigratedUnit { text: texts.get(&old.hash).cloned(), name, stored, old }
    };
    Ok(outdated.into_iter().map(migrate).collect())
}

/// Stores the new records. One that has changed meanwhile is left to the next call.
pub async fn write_migrated(client: &Client, units: &[MigratedUnit]) -> Result<(), ClientError> {
    let changed = units.iter().filter(|unit| unit.stored.record != unit.old);
    let writes = Vec::from_iter(changed.filter_map(|MigratedUnit { name, stored, .. }| {
        Swap::record(&stored.record).conditional(&unit_record_key(name), Some(stored.index))
    }));
    // A client without the right to write is denied once, and not for each unit.
    let (first, rest) = writes.split_at(writes.len().min(1));
    for batch in [first, rest].into_iter().filter(|batch| !batch.is_empty()) {
        let mut errors = client.write_all(batch).await.into_iter().filter_map(Result::err);
        errors.find(|error| !error.is_conflict()).map_or(Ok(()), Err)?;
    }
    Ok(())
}
