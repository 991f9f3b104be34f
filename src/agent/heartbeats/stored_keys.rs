//! Reads and writes this machine's heartbeat keys.

use std::collections::BTreeMap;

use muster_client::WriteOp;
use muster_model as model;
use muster_model::records::heartbeat::parse_heartbeat_key;

use super::UnitHeartbeatSender;
use super::key_sync::{DesiredHeartbeat, HeartbeatKeyCache};

impl UnitHeartbeatSender {
    /// Reads this machine's existing heartbeat keys from the store into `keys`. Returns false if the read fails.
    pub(super) async fn load_keys(&self, keys: &mut HeartbeatKeyCache) -> bool {
        match self.client.read_tree(&model::machine_dir(&self.me)).await {
            Ok(tree) => {
                keys.index = tree.index;
                let own = tree.files.into_iter().filter(|(key, _)| parse_heartbeat_key(key).is_some());
                keys.load(own.map(|(key, file)| (key, file.value)));
                true
            }
            Err(error) => {
                tracing::debug!(%error, "cannot list existing heartbeat keys; retrying");
                false
            }
        }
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
        self.directory.read_since(keys.index, |tree| keys.correct(&directory, tree));
        let writes = keys.plan_writes(wanted, now);
        if writes.is_empty() {
            return true;
        }
        let mut all_written = true;
        for (write, outcome) in writes.iter().zip(self.client.write_all(&writes).await) {
            match outcome {
                Ok(response) => {
                    // The mirror sees neither refreshes nor other directories, so it would never reach their index.
                    let is_refresh = matches!(write, WriteOp::Put(_, put) if put.refresh);
                    if !is_refresh && response.node.key.starts_with(&directory) {
                        keys.index = keys.index.max(response.node.modified_index);
                    }
                    keys.record_write(write, now);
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
        all_written
    }
}
