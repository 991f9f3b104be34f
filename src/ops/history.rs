//! Keeps the earlier revisions of unit files. A unit's record lists their hashes, and a directory per unit holds their
//! texts.

use super::RegistryError;
use super::text::{ParsedUnit, parse_unit, read_stored_unit_file};
use crate::client::{Client, ClientError, DeleteOptions, GetOptions, PutOptions};
use crate::ids::UnitName;
use crate::model::records::unit::{UnitRecord, UnitRevision};
use crate::model::{RecordTime, UNIT_FILES_DIR, unitfile};

/// Number of revisions that a unit's record lists, including the current one.
const MAX_REVISIONS: usize = 10;

/// Returns the store directory of a unit's earlier files. It is inside the unit files directory, so it needs no
/// permissions of its own. Its path has a component that starts with `_`, which hides it from listings.
fn history_dir(unit: &UnitName) -> String {
    format!("{UNIT_FILES_DIR}/_history/{unit}")
}

/// Returns `user@host` of the caller.
pub fn current_user_at_host() -> String {
    let user = nix::unistd::User::from_uid(nix::unistd::getuid()).ok().flatten();
    let user = user.map_or_else(|| nix::unistd::getuid().to_string(), |user| user.name);
    let host = nix::unistd::gethostname().ok().and_then(|name| name.into_string().ok()).unwrap_or_default();
    format!("{user}@{host}")
}

/// Returns the revisions of a unit, oldest first. The last one is the current unit file.
pub fn revisions(record: &UnitRecord) -> Vec<UnitRevision> {
    let mut revisions = record.history.clone();
    // Add the current file if the history lacks it: it is the unit's first file, or a user edited the record directly.
    if revisions.last().is_none_or(|last| last.hash != record.hash) {
        let revision = revisions.last().map_or(1, |last| last.revision + 1);
        revisions.push(UnitRevision { revision, hash: record.hash.clone(), since: None, by: String::new() });
    }
    revisions
}

/// Appends the unit file `hash` to the record's history, which keeps [`MAX_REVISIONS`] entries. Returns the hashes of
/// the files that dropped out of the history.
pub(super) fn add_revision(record: &mut UnitRecord, hash: &str, since: RecordTime, by: &str) -> Vec<String> {
    let mut history = revisions(record);
    let revision = history.last().map_or(1, |last| last.revision + 1);
    history.push(UnitRevision { revision, hash: hash.into(), since: Some(since), by: by.into() });
    record.history = history.split_off(history.len().saturating_sub(MAX_REVISIONS));
    let is_dropped = |hash: &String| record.history.iter().all(|kept| kept.hash != *hash);
    history.into_iter().map(|dropped| dropped.hash).filter(is_dropped).collect()
}

/// Copies the unit file `hash` into the unit's history. A missing file is not an error, so that a unit whose file was
/// lost can still get a new one.
pub(super) async fn archive_unit_file(
    client: &Client,
    unit: &UnitName,
    hash: &str,
) -> Result<(), RegistryError> {
    let text = match read_stored_unit_file(client, unit, hash).await {
        Err(RegistryError::Corrupt(_)) => return Ok(()),
        text => text?,
    };
    let put = PutOptions { value: Some(text), ..Default::default() };
    client.put(&format!("{}/{hash}", history_dir(unit)), &put).await?;
    Ok(())
}

/// Reads the unit file of one of a unit's revisions.
pub async fn read_revision(
    client: &Client,
    unit: &UnitName,
    revision: &UnitRevision,
) -> Result<String, RegistryError> {
    let key = format!("{}/{}", history_dir(unit), revision.hash);
    let text = match client.get(&key, &GetOptions::linearizable()).await {
        Ok(response) => response.node.value.unwrap_or_default(),
        Err(error) if error.is_not_found() => read_stored_unit_file(client, unit, &revision.hash).await?,
        Err(error) => return Err(error.into()),
    };
    if unitfile::hash(&text) != revision.hash {
        let number = revision.revision;
        return Err(RegistryError::Corrupt(format!(
            "{unit}: the file of revision {number} does not match its hash"
        )));
    }
    Ok(text)
}

/// Parses the unit file `source` of an earlier revision for a rollback. `record` is the unit's current record.
pub fn parse_unit_for_rollback(
    unit: &UnitName,
    record: &UnitRecord,
    source: String,
) -> Result<ParsedUnit, RegistryError> {
    let mut text = parse_unit(unit, source)?;
    // If the earlier file has no `Update=`, keep the current policy, so that the rollback is a rolling update too.
    let options = &mut text.record.options;
    if options.update.is_none() && options.replicas.is_some() && record.options.update.is_some() {
        options.update.clone_from(&record.options.update);
    }
    Ok(text)
}

/// Deletes the archived unit file `hash` from a unit's history, or all of its archived files if `hash` is `None`.
pub(super) async fn delete_archived_unit_files(
    client: &Client,
    unit: &UnitName,
    hash: Option<&str>,
) -> Result<(), ClientError> {
    let key = hash.map_or_else(|| history_dir(unit), |hash| format!("{}/{hash}", history_dir(unit)));
    match client.delete(&key, &DeleteOptions { recursive: hash.is_none(), ..Default::default() }).await {
        Err(error) if !error.is_not_found() => Err(error),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ops::parse_unit;

    #[test]
    fn history_keeps_the_latest_revisions_and_files_that_they_share() {
        let mut record = parse_unit(&"a.service".parse().unwrap(), "[Service]\n".into()).unwrap().record;
        let first = record.hash.clone();
        let mut replace = |hash: &str| {
            let dropped = add_revision(&mut record, hash, RecordTime::new(jiff::Timestamp::MIN), "ann@m1");
            record.hash = hash.into();
            dropped
        };
        for hash in ["b", "c", "d", "e", "f", "g", "h", "i", "b"] {
            assert!(replace(hash).is_empty());
        }
        assert_eq!(replace("k"), [first]);
        assert!(replace("l").is_empty(), "revision 10 still needs the file of revision 2");
        let numbers: Vec<u64> = revisions(&record).iter().map(|entry| entry.revision).collect();
        assert_eq!(numbers, (3..=12).collect::<Vec<_>>());
    }
}
