//! Follows the reboots of a group until each has completed or been cancelled.

mod cache;
pub mod machine;

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::FutureExt;

use muster_base::ids::MachineId;
use muster_base::util::collect::CollectMap;
use muster_client::{Client, ClientError, KeyWatch, WatchEvent};
use muster_model::REBOOT_DIR;
use muster_model::records::reboot::{RebootGroup, RebootRecord};

use self::cache::{RebootRecordCache, fetch_store_index};
use self::machine::MachineRebootTracker;
use super::RebootError;
use super::records::RebootRecords;

/// Result of waiting for changes to the reboot records.
pub enum TrackerUpdate {
    /// All changes that have arrived are applied.
    Current,
    /// A directory has changed, and its event does not list the keys. Call [`GroupRebootTracker::resync`].
    DirectoryChanged,
}

pub struct GroupRebootTracker {
    client: Client,
    group: RebootGroup,
    records: RebootRecords,
    trackers: BTreeMap<MachineId, MachineRebootTracker>,
    watch: KeyWatch,
    record_cache: RebootRecordCache,
}

impl GroupRebootTracker {
    /// Starts watching the group's reboots in the store. Call this before requesting reboots, so that no event is
    /// missed.
    pub async fn start(client: &Client, group: &RebootGroup) -> Result<Self, RebootError> {
        let records = RebootRecords::new(client.clone(), group.clone());
        let index = fetch_store_index(client).await?;
        let reboots = records.list_reboot_records().await?;
        let tracker = |id: MachineId| {
            (id, MachineRebootTracker { in_progress: true, ..MachineRebootTracker::default() })
        };
        Ok(Self {
            client: client.clone(),
            group: group.clone(),
            records,
            trackers: reboots.into_keys().map(tracker).collect_map(),
            watch: client.watch(REBOOT_DIR, true, Some(index)),
            record_cache: RebootRecordCache::load(client).await?,
        })
    }

    pub fn machines(&self) -> &BTreeMap<MachineId, MachineRebootTracker> {
        &self.trackers
    }

    pub fn have_all_ended(&self) -> bool {
        self.trackers.values().all(|tracker| tracker.outcome.is_some())
    }

    /// Returns a reader of the records as of the last applied change.
    pub fn cached_records(&self) -> RebootRecords {
        self.record_cache.record_reader(&self.client, &self.group)
    }

    /// Tracks all reboots that are pending now.
    pub async fn track_pending(&mut self) -> Result<(), RebootError> {
        // Read the reboot records before the requests. rebootd deletes them in the opposite order, so a reboot that
        // finishes between the two reads is not mistaken for a cancelled one.
        let reboots = self.records.list_reboot_records().await?;
        let requests = self.records.list_requests().await?;
        let tracker = |id: &MachineId| {
            let request_index = requests.get(id).map(|(_, index)| *index);
            let record = reboots.get(id).map(|(record, _)| record);
            (id.clone(), MachineRebootTracker::for_pending_reboot(request_index, record))
        };
        self.trackers = reboots.keys().chain(requests.keys()).map(tracker).collect_map();
        self.reload_cache().await
    }

    /// Tracks only the given requests, each with the store index at which it was written.
    pub async fn track_requests(
        &mut self,
        request_indexes: &BTreeMap<MachineId, u64>,
    ) -> Result<(), RebootError> {
        self.trackers.retain(|id, _| request_indexes.contains_key(id));
        for (id, index) in request_indexes {
            let tracker = self.trackers.entry(id.clone()).or_default();
            (tracker.request_index, tracker.requested) = (*index, true);
        }
        self.reload_cache().await
    }

    async fn reload_cache(&mut self) -> Result<(), RebootError> {
        self.record_cache = RebootRecordCache::load(&self.client).await?;
        Ok(())
    }

    /// Waits up to `timeout` for a change, and applies it with all others that have arrived.
    ///
    /// # Errors
    /// After `HistoryCleared`, call [`Self::resync`]. After other errors, the watch continues from the same index.
    pub async fn apply_changes(&mut self, timeout: Duration) -> Result<TrackerUpdate, ClientError> {
        let mut change = tokio::time::timeout(timeout, self.watch.next()).await.ok();
        while let Some(event) = change.transpose()? {
            if event.node.dir {
                return Ok(TrackerUpdate::DirectoryChanged);
            }
            self.apply_event(&event);
            change = self.watch.next().now_or_never();
        }
        Ok(TrackerUpdate::Current)
    }

    fn apply_event(&mut self, event: &WatchEvent) {
        let Self { group, trackers, record_cache: live, .. } = self;
        let exists = !matches!(event.action.as_str(), "delete" | "compareAndDelete" | "expire");
        live.apply(event, exists);
        for (id, tracker) in trackers {
            if event.node.key == group.request_key(id) {
                tracker.apply_request(event.node.modified_index, exists);
            } else if event.node.key == group.record_key(id) {
                let value = event.node.value.as_deref().filter(|_| exists);
                let record: Option<RebootRecord> = value.and_then(|text| serde_json::from_str(text).ok());
                tracker.apply_record(record.as_ref());
            }
        }
    }

    /// Rereads the requests and records, and restarts the watch after it has missed events.
    pub async fn resync(&mut self) -> Result<(), RebootError> {
        let index = fetch_store_index(&self.client).await?;
        let (reboots, requests) =
            tokio::try_join!(self.records.list_reboot_records(), self.records.list_requests())?;
        for (id, tracker) in &mut self.trackers {
            tracker.missed_events = true;
            tracker.requested = requests.contains_key(id);
            tracker.apply_record(reboots.get(id).map(|(record, _)| record));
        }
        self.reload_cache().await?;
        self.watch = self.client.watch(REBOOT_DIR, true, Some(index));
        Ok(())
    }
}
