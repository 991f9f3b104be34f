//! Keeps the earlier revisions of unit files. A unit's record lists their hashes, and a directory per unit holds their
//! texts.

use muster_base::ids::UnitName;
use muster_client::{Client, ClientError, PutOptions};
use muster_model::records::unit::{UnitRecord, UnitRevision};
use muster_model::{RecordTime, UNIT_FILES_DIR, unitfile};

use crate::{OpsError, read_stored_unit_file};

/// Number of revisions that a unit's record lists, including the current one.
const MAX_REVISIONS: usize = 10;

/// Returns the store directory of a unit's earlier files. It is inside the unit files directory, so it needs no
/// permissions of its own. Its path has a component that starts with `_`, which hides it from listings.
fn history_dir(unit: &UnitName) -> String {
    format!("{UNIT_FILES_DIR}/_history/{unit}")
}

/// Returns `user@host` of the caller.
pub(crate) fn current_user_at_host() -> String {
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
        let (hash, since, by) = (record.hash.clone(), None, String::new());
        revisions.push(UnitRevision { revision, hash, since, by, unverified: false });
    }
    revisions
}

pub fn current_revision(record: &UnitRecord) -> u64 {
    revisions(record).last().map_or(1, |current| current.revision)
}

/// Appends the unit file `hash` to the record's history, which keeps [`MAX_REVISIONS`] entries. `is_unverified` is about the
/// replaced file. The oldest entries go first, but never the last healthy one, which a rollback needs.
pub(super) fn add_revision(
    record: &mut UnitRecord,
    hash: &str,
    is_unverified: bool,
    since: Option<RecordTime>,
    by: &str,
) {
    let mut history = revisions(record);
    history.last_mut().into_iter().for_each(|replaced| replaced.unverified = is_unverified);
    let last_healthy = history.iter().rfind(|it| !it.unverified).map(|it| it.revision);
    while history.len() >= MAX_REVISIONS {
        history.remove(usize::from(Some(history[0].revision) == last_healthy));
    }
    history.push(UnitRevision {
        revision: current_revision(record) + 1,
        hash: hash.into(),
        since,
        by: by.into(),
        unverified: false,
    });
    record.history = history;
}

/// Returns the hashes of the files that are in the history of `before` only.
fn dropped_hashes(before: &UnitRecord, after: &UnitRecord) -> Vec<String> {
    let hashes = before.history.iter().map(|it| it.hash.clone());
    hashes.filter(|hash| after.history.iter().all(|kept| kept.hash != *hash)).collect()
}

/// Copies the unit file `hash` into the unit's history. A missing file is not an error, so that a unit whose file was
/// lost can still get a new one.
pub(super) async fn archive_unit_file(client: &Client, unit: &UnitName, hash: &str) -> Result<(), OpsError> {
    let text = match read_stored_unit_file(client, unit, hash).await {
        Err(OpsError::Corrupt(_)) => return Ok(()),
        text => text?,
    };
    let put = PutOptions { value: Some(text), ..Default::default() };
    client.put(&format!("{}/{hash}", history_dir(unit)), &put).await?;
    Ok(())
}

/// Reads the unit file of revision `number`. `record` is the unit's current record.
pub async fn read_revision(
    client: &Client,
    unit: &UnitName,
    record: &UnitRecord,
    number: u64,
) -> Result<String, OpsError> {
    let revisions = revisions(record);
    let Some(UnitRevision { hash, .. }) = revisions.iter().find(|it| it.revision == number) else {
        return Err(OpsError::UnknownRevision(match revisions.as_slice() {
            [only] => format!("{unit} has only revision {}", only.revision),
            _ => format!("{unit} has no revision {number}; run `muster unit history {unit}`"),
        }));
    };
    let text = match client.read_value(&format!("{}/{hash}", history_dir(unit))).await? {
        Some(file) => file.value,
        None => read_stored_unit_file(client, unit, hash).await?,
    };
    if unitfile::hash(&text) != *hash {
        return Err(OpsError::Corrupt(format!(
            "{unit}: the file of revision {number} does not match its hash"
        )));
    }
    Ok(text)
}

/// Deletes the archived files that a change of the unit's record has made unnecessary.
pub(super) async fn delete_dropped_revisions(
    client: &Client,
    unit: &UnitName,
    before: Option<&UnitRecord>,
    after: Option<&UnitRecord>,
) -> Result<(), ClientError> {
    if after.is_none() && before.is_none_or(|record| !record.history.is_empty()) {
        client.delete_if_present(&history_dir(unit), true).await?;
    }
    for hash in before.zip(after).map(|(before, after)| dropped_hashes(before, after)).unwrap_or_default() {
        client.delete_if_present(&format!("{}/{hash}", history_dir(unit)), false).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::parse_unit;

    #[test]
    fn history_keeps_the_latest_revisions_and_files_that_they_share() {
        let mut record = parse_unit(&"a.service".parse().unwrap(), "[Service]\n".into()).unwrap().record;
        let first = record.hash.clone();
        let mut replace = |hash: &str| {
            let before = record.clone();
            add_revision(&mut record, hash, false, None, "ann@m1");
            record.hash = hash.into();
            dropped_hashes(&before, &record)
        };
        for hash in ["b", "c", "d", "e", "f", "g", "h", "i", "b"] {
            assert!(replace(hash).is_empty());
        }
        assert_eq!(replace("k"), [first]);
        assert!(replace("l").is_empty(), "revision 10 still needs the file of revision 2");
        let numbers: Vec<u64> = revisions(&record).iter().map(|entry| entry.revision).collect();
        assert_eq!(numbers, (3..=12).collect::<Vec<_>>());
    }

    #[test]
    fn failed_updates_never_drop_the_last_healthy_revision() {
        let mut record = parse_unit(&"a.service".parse().unwrap(), "[Service]\n".into()).unwrap().record;
        for number in 2..=30 {
            add_revision(&mut record, &number.to_string(), number > 4, None, "");
            record.hash = number.to_string();
        }
        let numbers: Vec<u64> = revisions(&record).iter().map(|entry| entry.revision).collect();
        assert_eq!(numbers, [3].into_iter().chain(22..=30).collect::<Vec<_>>());
    }
}
