//! Leader task that removes the replaced versions of secrets once no unit needs them, whichever command changed the unit.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use muster_base::ids::{SecretName, UnitName};
use muster_base::util::collect::CollectMap;
use muster_keyspace::{Command, CompareCondition, TreeNode};
use muster_model::records::secret::{
    self, CIPHERTEXTS_DIR, REMOVED_SECRETS_KEY, RemovedSecrets, SecretRecord,
};
use muster_model::records::unit::UnitRecord;
use muster_model::{UNITS_DIR, parse_unit_key};

use super::SecretError;
use crate::access::admission::{StoredRecord, decode_record, parse_record_key};
use crate::{Store, StoreError};

const SWEEP_INTERVAL: Duration = Duration::from_secs(10);

type Versions = BTreeSet<(SecretName, u64)>;

/// A version must be unused in two sweeps in a row, because a command may be about to store a unit that names it.
pub(crate) async fn run_cleanup_loop(store: Arc<Store>, stop: CancellationToken) {
    let mut unused = Versions::new();
    while stop.run_until_cancelled(tokio::time::sleep(SWEEP_INTERVAL)).await.is_some() {
        let (unused_before, sweeper) = (std::mem::take(&mut unused), store.clone());
        if !store.node().is_leader() {
            continue;
        }
        // Clients choose the number of records, so they are parsed on the runtime that renders large responses.
        match store
            .runtimes()
            .responses
            .spawn(async move { sweeper.sweep_secrets(&unused_before).await })
            .await
        {
            Ok(Ok(versions)) => unused = versions,
            Ok(Err(error)) => tracing::debug!(%error, "cannot remove the unused versions of secrets"),
            Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            Err(_) => return,
        }
    }
}

impl Store {
    /// Removes those of `unused_before` that are still unused. Returns all unused versions.
    async fn sweep_secrets(&self, unused_before: &Versions) -> Result<Versions, SecretError> {
        let mut unused = Versions::new();
        for (name, record) in self.secret_records() {
            unused.extend(record.versions.range(..record.version).map(|(number, _)| (name.clone(), *number)));
        }
        let units = if unused.is_empty() { Vec::new() } else { self.units_with_secrets()? };
        for (name, number) in units.iter().flat_map(|(_, record)| secret::versions_in_use(record)) {
            unused.remove(&(name.clone(), number));
        }
        for (name, number) in &unused & unused_before {
            // A restore may have made the version the newest again.
            self.edit_secret_record(&name, |record| {
                record.versions.retain(|it, _| *it != number || *it == record.version)
            })
            .await?;
        }
        self.delete_dropped_ciphertexts().await?;
        self.delete_records_of_removed_secrets().await.map(|()| unused)
    }

    /// Moves the last version number of each removed secret to [`REMOVED_SECRETS_KEY`], and then deletes its record.
    async fn delete_records_of_removed_secrets(&self) -> Result<(), SecretError> {
        let mut removed = self.secret_records();
        removed.retain(|(_, record)| record.versions.is_empty());
        if removed.is_empty() {
            return Ok(());
        }
        let ciphertexts = self.stored_secret_versions();
        for (name, _) in
            removed.into_iter().filter(|(name, _)| ciphertexts.iter().all(|(other, _)| other != name))
        {
            let key = secret::record_key(&name);
            let record =
                self.read_record::<SecretRecord>(&key)?.filter(|record| record.value.versions.is_empty());
            let Some(record) = record else { continue };
            let stored = self.read_record::<RemovedSecrets>(REMOVED_SECRETS_KEY)?;
            let mut list = stored.as_ref().map(|list| list.value.clone()).unwrap_or_default();
            list.add(name, record.value.version);
            let is_listed = match stored {
                Some(stored) => {
                    self.replace_record(REMOVED_SECRETS_KEY, &StoredRecord { value: list, ..stored }).await?
                }
                None => self.create_record(REMOVED_SECRETS_KEY, &list).await?,
            };
            if is_listed {
                let compare = CompareCondition { value: None, index: Some(record.modified_index) };
                match self.propose(Command::CompareAndDelete { key: parse_record_key(&key), compare }).await {
                    // The secret has been set again.
                    Ok(_) | Err(StoreError::Refused(_)) => {}
                    Err(error) => return Err(error.into()),
                }
            }
        }
        Ok(())
    }

    /// Fails if a record that mentions secrets is invalid, because it could need any version.
    pub(super) fn units_with_secrets(&self) -> Result<Vec<(UnitName, UnitRecord)>, SecretError> {
        let mut units = Vec::new();
        for node in self.files_below(UNITS_DIR) {
            if String::from_utf8_lossy(node.value()).contains("\"secrets\"")
                && let Some(unit) = parse_unit_key(&String::from_utf8_lossy(node.key.as_bytes()))
            {
                units.push((unit, decode_record(&node)?));
            }
        }
        Ok(units)
    }

    /// Returns the versions that have a ciphertext.
    pub(super) fn stored_secret_versions(&self) -> Versions {
        self.files_below(CIPHERTEXTS_DIR).iter().filter_map(|node| version_of(node)).collect()
    }

    /// Keeps the ciphertexts above a record's newest version: their requests may still be running.
    pub(super) async fn delete_dropped_ciphertexts(&self) -> Result<(), SecretError> {
        let nodes = self.files_below(CIPHERTEXTS_DIR);
        let records = self.secret_records().collect_map();
        for node in nodes {
            let Some((name, number)) = version_of(&node) else { continue };
            let Some(record) = records.get(&name) else { continue };
            if number > record.version || record.versions.contains_key(&number) {
                continue;
            }
            let compare = CompareCondition { value: None, index: Some(node.modified) };
            let mut commands = vec![Command::CompareAndDelete { key: node.key.clone(), compare }];
            if record.versions.is_empty() {
                let key = parse_record_key(&format!("{CIPHERTEXTS_DIR}/{name}"));
                commands.push(Command::Delete { key, dir: true, recursive: false });
            }
            for command in commands {
                match self.propose(command).await {
                    // The key has changed since it was read, or the directory is not empty.
                    Ok(_) | Err(StoreError::Refused(_)) => {}
                    Err(error) => return Err(error.into()),
                }
            }
        }
        Ok(())
    }
}

fn version_of(node: &TreeNode) -> Option<(SecretName, u64)> {
    secret::parse_ciphertext_key(std::str::from_utf8(node.key.as_bytes()).ok()?)
}
