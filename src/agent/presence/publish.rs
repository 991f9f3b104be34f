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
    /// Publishing must be retried, because a write failed or this machine's registration may have expired.
    Retry,
    /// This machine no longer owns its id: its info key was deleted or now holds another boot id.
    IdTaken,
}

/// Writes this machine's unit states and machine info to the store. Each registration gets a new publisher.
pub(super) struct StatePublisher {
    client: Client,
    valid_until: watch::Receiver<Instant>,
    /// Unit states known to be in the store, by key.
    stored_states: BTreeMap<String, String>,
    /// The machine info that was last written.
    published_info: Option<String>,
    /// Store index at which this machine's `info` key was last written. The next write is a compare-and-swap on this
    /// index, which detects another machine with the same id.
    info_index: u64,
}

impl StatePublisher {
    /// Creates a publisher. `stored_states` holds the unit states that are already in the store. `info_index` is the store index
    /// at which this machine's `info` key was last written.
    pub fn new(
        client: Client,
        valid_until: watch::Receiver<Instant>,
        stored_states: BTreeMap<String, String>,
        info_index: u64,
    ) -> Self {
        Self { client, valid_until, stored_states, published_info: None, info_index }
    }

    /// Reloads this machine's published unit states after the store was restored from a backup. A restore can change
    /// keys without sending watch events. Returns the current store index, or `None` if the machine is no longer
    /// registered.
    pub async fn resync_after_restore(&mut self, info: &MachineInfo) -> Result<Option<u64>, ClientError> {
        let dir = model::machine_dir(&info.id);
        let found = self.client.read_tree(&dir).await?;
        self.stored_states = found.files.into_iter().map(|(key, file)| (key, file.value)).collect();
        self.stored_states.remove(&model::machine_info_key(&info.id));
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
            if self.stored_states.get(&key) != Some(&value) {
                changes.push((key, Some(value)));
            }
        }
        let is_stale = |key: &&String| matches!(model::parse_machine_key(key), Some((_, MachineKey::Unit(unit))) if !states.contains_key(&unit));
        changes.extend(self.stored_states.keys().filter(is_stale).map(|key| (key.clone(), None)));
        if !changes.is_empty() && !is_registration_valid(&self.valid_until) {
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
                (Ok(_), Some(value)) => drop(self.stored_states.insert(key, value)),
                (Ok(_), None) => drop(self.stored_states.remove(&key)),
                (Err(error), None) if error.is_not_found() => drop(self.stored_states.remove(&key)),
                (Err(error), _) => {
                    tracing::debug!(key, %error, "cannot publish a unit state; retrying");
                    // The write may have been applied. An empty value matches no real state, so the next attempt writes
                    // or deletes the key again.
                    self.stored_states.insert(key, String::new());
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
        if !is_registration_valid(&self.valid_until) {
            return Err(PublishError::Retry);
        }
        let key = model::machine_info_key(&info.id);
        let put = PutOptions {
            value: Some(value.clone()),
            prev_index: Some(self.info_index),
            ..Default::default()
        };
        match self.client.put(&key, &put).await {
            Ok(response) => {
                (self.info_index, self.published_info) = (response.node.modified_index, Some(value));
                Ok(())
            }
            Err(error) if error.is_compare_failed() || error.is_not_found() => {
                self.handle_info_write_conflict(info).await
            }
            Err(error) => {
                tracing::debug!(key, %error, "cannot publish the machine info; retrying");
                Err(PublishError::Retry)
            }
        }
    }

    /// Finds out why a compare-and-swap of this machine's `info` key failed. Returns `IdTaken` if the key was deleted or
    /// another machine has written it. Otherwise returns `Retry`.
    async fn handle_info_write_conflict(&mut self, info: &MachineInfo) -> Result<(), PublishError> {
        match self.client.get(&model::machine_info_key(&info.id), &GetOptions::linearizable()).await {
            Ok(response) => {
                let found =
                    response.node.value.and_then(|text| serde_json::from_str::<MachineInfo>(&text).ok());
                if found.is_some_and(|found| found.boot_id != info.boot_id) {
                    return Err(PublishError::IdTaken);
                }
                self.info_index = response.node.modified_index;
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
