//! Reads and writes this machine's heartbeat keys, and its record of serving copies.

use std::collections::{BTreeMap, BTreeSet};

use muster_base::ids::UnitName;
use muster_client::{ClientError, WriteOp};
use muster_heartbeat::supervise::UnitHealth;
use muster_model as model;
use muster_model::records::heartbeat::parse_heartbeat_key;
use muster_model::records::serving::serving_key;

use super::UnitHeartbeatSender;
use super::key_sync::{DesiredHeartbeat, HeartbeatKeyCache};
use super::serving::serving_copies;
use super::stop_requests::{request_indexes, unit_of_key};
use crate::presence::UnitStates;

impl UnitHeartbeatSender {
    /// Reads this machine's existing heartbeat keys into `keys`, with those of `wanted` that lie outside its directory.
    pub(super) async fn load_keys(
        &self,
        keys: &mut HeartbeatKeyCache,
        wanted: &BTreeMap<String, DesiredHeartbeat>,
    ) -> Result<(), ClientError> {
        let directory = model::machine_dir(&self.me);
        let mut tree = self.client.read_tree(&directory).await?;
        for key in wanted.keys().filter(|key| !key.starts_with(&directory)) {
            tree.files.extend(self.client.read_value(key).await?.map(|file| (key.clone(), file)));
        }
        let serving = match self.client.read_value(&serving_key(&self.me)).await {
            Err(error) if error.is_denied() => None,
            read => read?.map(|file| (serving_key(&self.me), file)),
        };
        self.stops.update(|stops, _| stops.observe_requests(request_indexes(&tree)));
        keys.index = tree.index;
        let own = tree.files.into_iter().filter(|(key, _)| parse_heartbeat_key(key).is_some());
        keys.load(own.chain(serving).map(|(key, file)| (key, file.value)));
        Ok(())
    }

    /// Returns the key and value of the record of serving copies, which is written and deleted like a heartbeat without a TTL.
    pub(super) fn serving_record(
        &self,
        keys: &HeartbeatKeyCache,
        wanted: &BTreeMap<String, DesiredHeartbeat>,
        states: &UnitStates,
        unchecked: &BTreeSet<&UnitName>,
    ) -> Option<(String, DesiredHeartbeat)> {
        let (key, info_key) = (serving_key(&self.me), model::machine_info_key(&self.me));
        let info = self.directory.read(|tree| serde_json::from_str(&tree.files.get(&info_key)?.value).ok());
        let stored = keys.stored_value(&key).and_then(|value| serde_json::from_str(value).ok());
        let record =
            serving_copies(wanted, |unit| states.contains_key(unit), unchecked, info.flatten(), stored)?;
        let (health, value) = (UnitHealth::Healthy, serde_json::to_string(&record).ok()?);
        Some((key, DesiredHeartbeat { health, value, ttl: 0, unhealthy_seconds: 0, has_own_ttl: false }))
    }

    /// Tells the planned stops which copies are listed once `writes` have been sent.
    fn observe_listings(&self, keys: &HeartbeatKeyCache, writes: &[WriteOp]) {
        let written = writes.iter().map(|(WriteOp::Put(key, _) | WriteOp::Delete(key, _))| key);
        let listed = keys.stored_keys().chain(written).filter_map(|key| unit_of_key(key)).collect();
        self.stops.update(|stops, now| stops.observe_listings(&listed, now));
    }

    /// Updates the heartbeat keys. Returns whether all writes succeeded.
    pub(super) async fn write_keys(
        &self,
        keys: &mut HeartbeatKeyCache,
        wanted: &BTreeMap<String, DesiredHeartbeat>,
    ) -> bool {
        // Read the clock before the writes, so that their latency is not added to the refresh interval.
        let now = self.epoch.elapsed();
        let directory = model::machine_dir(&self.me);
        self.directory.read_since(keys.index, |tree| {
            keys.correct(&directory, tree);
            self.stops.update(|stops, _| stops.observe_requests(request_indexes(tree)));
        });
        let writes = keys.plan_writes(wanted, now);
        self.observe_listings(keys, &writes);
        if writes.is_empty() {
            return true;
        }
        let mut all_written = true;
        for (write, outcome) in writes.iter().zip(self.client.write_all(&writes).await) {
            let (WriteOp::Put(key, _) | WriteOp::Delete(key, _)) = write;
            match outcome {
                Ok(response) => {
                    // The mirror sees neither refreshes nor other directories, so it would never reach their index.
                    let is_refresh = matches!(write, WriteOp::Put(_, put) if put.refresh);
                    if !is_refresh && response.node.key.starts_with(&directory) {
                        keys.index = keys.index.max(response.node.modified_index);
                    }
                    keys.record_write(write, now);
                }
                // A narrowed role only gives up the addresses of a silent machine.
                Err(error) if error.is_denied() && *key == serving_key(&self.me) => {
                    keys.record_write(write, now)
                }
                Err(error) if error.is_not_found() => {
                    keys.record_missing_key(write);
                    all_written = false;
                }
                Err(error) => {
                    tracing::debug!(%error, "cannot write a unit heartbeat; retrying");
                    keys.record_failure(write);
                    all_written = false;
                }
            }
        }
        self.observe_listings(keys, &[]);
        all_written
    }
}
