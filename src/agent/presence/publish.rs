//! Writes the unit states and then the machine info to the machine's directory.

use std::collections::BTreeMap;

use tokio::sync::watch;
use tokio::time::Instant;

use crate::client::{Client, ClientError, DeleteOptions, GetOptions, PutOptions, WriteOp};
use crate::model::machine::MachineInfo;
use crate::model::{self, MachineKey};

use super::UnitStates;

#[derive(Debug)]
pub(super) enum PublishError {
    /// A write failed, or the registration may have expired.
    Retry,
    /// This machine no longer owns its id: its info key was deleted or now holds another boot id.
    IdTaken,
}

/// Writes this machine's unit states and machine info to the store. Each registration gets a new publisher.
pub(super) struct StatePublisher {
    client: Client,
    until: watch::Receiver<Instant>,
    /// Unit states known to be in the store, by key.
    confirmed: BTreeMap<String, String>,
    /// The machine info that was last written.
    published_info: Option<String>,
    /// Modified index of the machine info. Each write is conditional on it, so that only one machine can hold the id.
    index: u64,
}

impl StatePublisher {
    /// Creates a publisher. `confirmed` has the unit states already in the store, and `index` is the modified index of
    /// the machine info.
    pub fn new(
        client: Client,
        until: watch::Receiver<Instant>,
        confirmed: BTreeMap<String, String>,
        index: u64,
    ) -> Self {
        Self { client, until, confirmed, published_info: None, index }
    }

    /// Reads the machine's directory again after the store was restored from a backup, because a restore sends no
    /// events. Returns the store index if the directory exists.
    pub async fn resync_after_restore(&mut self, info: &MachineInfo) -> Result<Option<u64>, ClientError> {
        let dir = model::machine_dir(&info.id);
        let found = self.client.read_tree(&dir).await?;
        self.confirmed = found.files.into_iter().map(|(key, file)| (key, file.value)).collect();
        self.confirmed.remove(&model::machine_info_key(&info.id));
        self.published_info = None;
        Ok(found.exists.then_some(found.index))
    }

    /// Writes the changed unit states, then the machine info.
    pub async fn publish(&mut self, states: &UnitStates, info: &MachineInfo) -> Result<(), PublishError> {
        self.publish_states(states, info).await?;
        self.publish_info(info).await
    }

    async fn publish_states(&mut self, states: &UnitStates, info: &MachineInfo) -> Result<(), PublishError> {
        let mut changes: Vec<(String, Option<String>)> = Vec::new();
        for (unit, state) in states {
            let (key, value) =
                (model::unit_state_key(&info.id, unit), serde_json::to_string(state).unwrap_or_default());
            if self.confirmed.get(&key) != Some(&value) {
                changes.push((key, Some(value)));
            }
        }
        let is_stale = |key: &&String| matches!(model::parse_machine_key(key), Some((_, MachineKey::Unit(unit))) if !states.contains_key(&unit));
        changes.extend(self.confirmed.keys().filter(is_stale).map(|key| (key.clone(), None)));
        if !changes.is_empty() && !is_registration_valid(&self.until) {
            return Err(PublishError::Retry);
        }
        let write = |(key, value): &(String, Option<String>)| match value {
            Some(_) => WriteOp::Put(key.clone(), PutOptions { value: value.clone(), ..Default::default() }),
            None => WriteOp::Delete(key.clone(), DeleteOptions::default()),
        };
        let writes: Vec<WriteOp> = changes.iter().map(write).collect();
        let mut result = Ok(());
        for ((key, value), outcome) in changes.into_iter().zip(self.client.write_all(&writes).await) {
            match (outcome, value) {
                (Ok(_), Some(value)) => drop(self.confirmed.insert(key, value)),
                (Ok(_), None) => drop(self.confirmed.remove(&key)),
                (Err(error), None) if error.is_not_found() => drop(self.confirmed.remove(&key)),
                (Err(error), _) => {
                    tracing::debug!(key, %error, "cannot publish a unit state; retrying");
                    // The write may have been applied. An empty value matches no real state, so the next attempt writes
                    // or deletes the key again.
                    self.confirmed.insert(key, String::new());
                    result = Err(PublishError::Retry);
                }
            }
        }
        result
    }

    /// Writes the machine info if it has changed.
    pub async fn publish_info(&mut self, info: &MachineInfo) -> Result<(), PublishError> {
        let value = serde_json::to_string(info).unwrap_or_default();
        if self.published_info.as_ref() == Some(&value) {
            return Ok(());
        }
        if !is_registration_valid(&self.until) {
            return Err(PublishError::Retry);
        }
        let key = model::machine_info_key(&info.id);
        let put =
            PutOptions { value: Some(value.clone()), prev_index: Some(self.index), ..Default::default() };
        match self.client.put(&key, &put).await {
            Ok(response) => {
                (self.index, self.published_info) = (response.node.modified_index, Some(value));
                Ok(())
            }
            Err(error) if error.is_compare_failed() || error.is_not_found() => {
                self.check_conflict(info).await
            }
            Err(error) => {
                tracing::debug!(key, %error, "cannot publish the machine info; retrying");
                Err(PublishError::Retry)
            }
        }
    }

    /// Handles a failed conditional write of the machine info. The cause is a lost response, a manual edit or another
    /// machine.
    async fn check_conflict(&mut self, info: &MachineInfo) -> Result<(), PublishError> {
        match self.client.get(&model::machine_info_key(&info.id), &GetOptions::linearizable()).await {
            Ok(response) => {
                let found =
                    response.node.value.and_then(|text| serde_json::from_str::<MachineInfo>(&text).ok());
                if found.is_some_and(|found| found.boot_id != info.boot_id) {
                    return Err(PublishError::IdTaken);
                }
                self.index = response.node.modified_index;
                Err(PublishError::Retry)
            }
            Err(error) if error.is_not_found() => Err(PublishError::IdTaken),
            Err(_) => Err(PublishError::Retry),
        }
    }
}

/// Returns whether this machine's registration is certainly still valid. Once it expires, another machine may take the
/// machine id.
fn is_registration_valid(until: &watch::Receiver<Instant>) -> bool {
    *until.borrow() > Instant::now()
}
