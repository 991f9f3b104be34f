//! Caches the reboot records, so that one change in a large cluster causes few reads.

use std::sync::Arc;

use muster_client::{Client, GetOptions, Mirror, WatchEvent};
use muster_model::records::reboot::RebootGroup;
use muster_model::tree::{DirectoryTree, KeyChange, KeyState};
use muster_model::{MACHINES_DIR, REBOOT_DIR};

use crate::RebootError;
use crate::records::{RebootRecords, RebootRecordsSnapshot};

/// Local copy of the store's reboot and machine records. It avoids rereading the records of all machines after every
/// change.
pub(super) struct RebootRecordCache {
    /// Local copy of the store directory that holds the reboot records. It is updated from the same watch events as the
    /// `MachineRebootTracker`s, so it is never ahead of or behind them.
    reboots: Arc<DirectoryTree>,
    machines: Mirror,
}

impl RebootRecordCache {
    pub(super) async fn load(client: &Client) -> Result<Self, RebootError> {
        let reboots =
            client.read_tree(REBOOT_DIR).await.map_err(RebootError::store("list the reboot records"))?;
        Ok(Self { reboots: Arc::new(reboots), machines: Mirror::open(client, MACHINES_DIR) })
    }

    /// Updates the local copy from a watch event for a single key. `exists` is `false` if the key was deleted.
    pub(super) fn apply(&mut self, event: &WatchEvent, exists: bool) {
        let node = &event.node;
        // The watch started before the copy was loaded. Skip events that the copy already reflects, because they could
        // restore deleted records.
        if node.modified_index > self.reboots.index {
            let value = node.value.as_deref().unwrap_or_default();
            let state = if exists { KeyState::File(value) } else { KeyState::Deleted };
            let change = KeyChange { key: &node.key, index: node.modified_index, state };
            Arc::make_mut(&mut self.reboots).apply(REBOOT_DIR, &change);
        }
    }

    /// Returns a reader for the group's reboot records that is backed by this local copy. If the copy has not finished
    /// loading, the reader queries the store instead.
    pub(super) fn record_reader(&self, client: &Client, group: &RebootGroup) -> RebootRecords {
        let snapshot =
            self.machines.read(|machines| RebootRecordsSnapshot::new(Arc::clone(&self.reboots), machines));
        RebootRecords::new(client.clone(), group.clone()).with_snapshot(snapshot)
    }
}

pub(super) async fn fetch_store_index(client: &Client) -> Result<u64, RebootError> {
    match client.get(REBOOT_DIR, &GetOptions::linearizable()).await {
        Ok(response) => Ok(response.index),
        Err(error) if error.is_not_found() => Ok(error.etcd_error().map_or(0, |api| api.index)),
        Err(cause) => Err(RebootError::store("read the reboot records")(cause)),
    }
}
