//! Writes the unit states and then the machine info to the machine's directory.

use tokio::sync::watch;
use tokio::time::Instant;

use muster_base::clock::wall_time;
use muster_base::ids::MachineId;
use muster_client::{Client, DeleteOptions, GetOptions, Mirror, PutOptions, WriteOp};
use muster_model::records::machine::MachineInfo;
use muster_model::records::unit_event::next_state_record;
use muster_model::tree::{DirectoryTree, VersionedValue};
use muster_model::{self as model, MachineKey};

use super::UnitStates;
use crate::events::{ReleasedEvents, UnitEventLog};
use crate::report;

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
    /// Local copy of the machine's directory. It reveals restores, and writes that took effect after their sender had
    /// given up or died.
    mirror: Mirror,
    events: UnitEventLog,
    /// The machine's directory as of its `index`; `None` if it must be read again.
    stored: Option<DirectoryTree>,
    /// The machine info that was last written.
    published_info: Option<String>,
    /// Store index at which this machine's `info` key was last written. The next write is a compare-and-swap on this
    /// index, which detects another machine with the same id.
    info_index: u64,
}

impl StatePublisher {
    /// `info_index` is the store index at which this machine's `info` key was last written.
    pub(crate) fn new(
        client: Client,
        valid_until: watch::Receiver<Instant>,
        mirror: Mirror,
        events: UnitEventLog,
        info_index: u64,
    ) -> Self {
        Self { client, valid_until, mirror, events, stored: None, published_info: None, info_index }
    }

    /// Writes the changed unit states, then the machine info.
    pub(crate) async fn publish(
        &mut self,
        states: &UnitStates,
        info: &MachineInfo,
    ) -> Result<(), PublishError> {
        let events = self.events.released();
        let mut stored = match self.stored.take() {
            Some(stored) => self.mirror.read_since(stored.index, DirectoryTree::clone).unwrap_or(stored),
            None => self.client.read_tree(&model::machine_dir(&info.id)).await.map_err(|error| {
                tracing::debug!(%error, "cannot read this machine's unit states; retrying");
                PublishError::Retry
            })?,
        };
        let stored_info =
            stored.files.get(&model::machine_info_key(&info.id)).ok_or(PublishError::IdTaken)?;
        let is_overwritten = stored_info.modified_index != self.info_index && stored.index >= self.info_index;
        // `muster leave` sets `leaving`, which must stay.
        if is_overwritten && !serde_json::from_str(&stored_info.value).is_ok_and(|it: MachineInfo| it.leaving)
        {
            self.published_info = None;
        }
        self.write_states(plan_state_writes(&info.id, states, &events, &stored), &events, &mut stored)
            .await?;
        if events.keys().any(|unit| !states.contains_key(unit)) {
            // Delete the states that have only carried the last events of removed units.
            let none = ReleasedEvents::new();
            self.write_states(plan_state_writes(&info.id, states, &none, &stored), &none, &mut stored)
                .await?;
        }
        self.stored = Some(stored);
        self.publish_info(info).await
    }

    async fn write_states(
        &self,
        writes: Vec<WriteOp>,
        events: &ReleasedEvents,
        stored: &mut DirectoryTree,
    ) -> Result<(), PublishError> {
        if !writes.is_empty() && !is_registration_valid(&self.valid_until) {
            return Err(PublishError::Retry);
        }
        for (outcome, write) in self.client.write_all(&writes).await.into_iter().zip(writes) {
            let modified_index = outcome.map(|response| response.node.modified_index).map_err(|error| {
                tracing::debug!(%error, "cannot publish a unit state; retrying");
                PublishError::Retry
            })?;
            stored.index = stored.index.max(modified_index);
            if let WriteOp::Put(key, _) = &write
                && let Some((_, MachineKey::Unit(unit))) = model::parse_machine_key(key)
                && let Some(events) = events.get(&unit)
            {
                self.events.confirm(&unit, events);
            }
            match write {
                WriteOp::Put(key, put) => stored
                    .files
                    .insert(key, VersionedValue { value: put.value.unwrap_or_default(), modified_index }),
                WriteOp::Delete(key, _) => stored.files.remove(&key),
            };
        }
        Ok(())
    }

    /// Writes the machine info if it has changed.
    pub(crate) async fn publish_info(&mut self, info: &MachineInfo) -> Result<(), PublishError> {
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

/// Returns the writes that make the store show `states`. They are conditional, because a member may apply a write long
/// after it has timed out here, and it must not replace a newer state then.
fn plan_state_writes(
    id: &MachineId,
    states: &UnitStates,
    events: &ReleasedEvents,
    stored: &DirectoryTree,
) -> Vec<WriteOp> {
    let (not_installed, now) = (report::not_installed_state(""), wall_time());
    let has_placeholder = |unit| {
        stored
            .files
            .get(&model::unit_state_key(id, unit))
            .is_some_and(|old| report::is_placeholder(&old.value))
    };
    let removed = events.keys().filter(|unit| !states.contains_key(*unit) && !has_placeholder(*unit));
    let withheld = report::withheld_state();
    let puts = states
        .iter()
        .filter(|(_, state)| **state != withheld)
        .chain(removed.map(|unit| (unit, &not_installed)))
        .filter_map(|(unit, state)| {
            let (key, events) =
                (model::unit_state_key(id, unit), events.get(unit).map_or(&[][..], Vec::as_slice));
            let old = stored.files.get(&key);
            let value = next_state_record(old.map(|old| old.value.as_str()), state, events, now)?;
            let prev_index = old.map(|old| old.modified_index);
            let put = PutOptions {
                value: Some(value),
                prev_index,
                prev_exist: old.is_none().then_some(false),
                ..Default::default()
            };
            Some(WriteOp::Put(key, put))
        });
    let deletes = stored.files.iter().filter_map(|(key, old)| {
        let (_, MachineKey::Unit(unit)) = model::parse_machine_key(key)? else { return None };
        let delete = DeleteOptions { prev_index: Some(old.modified_index), ..Default::default() };
        // A start check may have written its placeholder after `states` was taken.
        let is_stale =
            !states.contains_key(&unit) && !events.contains_key(&unit) && !report::is_placeholder(&old.value);
        is_stale.then(|| WriteOp::Delete(key.clone(), delete))
    });
    puts.chain(deletes).collect()
}
