//! Reads and writes a group's reboot records, requests, pauses and `RebootdInfo` records.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::de::DeserializeOwned;

use muster_base::ids::MachineId;
use muster_base::util::collect::CollectMap;
use muster_client::{Client, DeleteOptions, GetOptions, KeyNode, KeyResponse, PutOptions};
use muster_model::records::budget::MaxUnavailable;
use muster_model::records::reboot::{
    HandledTriggers, RebootGroup, RebootPause, RebootRecord, RebootRequest, RebootdInfo,
    parse_group_from_key, parse_rebootd_info_key,
};
use muster_model::tree::{DirectoryTree, VersionedValue};
use muster_model::{MACHINES_DIR, REBOOT_DIR, machine_info_key};

use super::RebootError;

/// A record and the store index at which it was last modified.
pub type WithStoreIndex<T> = (T, u64);

/// Possibly stale copy of the reboot records and the registered machines. Use it only for display.
#[derive(Clone, Debug)]
pub struct RebootRecordsSnapshot {
    reboots: Arc<DirectoryTree>,
    /// The unparsed `MachineInfo` of each registered machine.
    pub machines: BTreeMap<MachineId, String>,
}

impl RebootRecordsSnapshot {
    pub fn new(reboots: Arc<DirectoryTree>, machines: &DirectoryTree) -> Self {
        Self { reboots, machines: raw_machine_infos(machines) }
    }
}

/// Returns the unparsed `MachineInfo` of each machine in a copy of the machines directory.
pub fn raw_machine_infos(machines: &DirectoryTree) -> BTreeMap<MachineId, String> {
    let infos = machines.files.iter().filter(|(key, _)| key.ends_with("/info")).filter_map(|(key, file)| {
        let id: MachineId = key.strip_prefix(MACHINES_DIR)?.split('/').nth(1)?.parse().ok()?;
        (*key == machine_info_key(&id)).then(|| (id, file.value.clone()))
    });
    infos.collect_map()
}

/// Reads and writes the records of one reboot group in the store. Cheap to clone.
#[derive(Clone, Debug)]
pub struct RebootRecords {
    client: Client,
    group: RebootGroup,
    snapshot: Option<Arc<RebootRecordsSnapshot>>,
}

impl RebootRecords {
    pub fn new(client: Client, group: RebootGroup) -> Self {
        Self { client, group, snapshot: None }
    }

    /// Makes the methods that list records read from the cached `snapshot`, if one is given. Methods that read a single
    /// key still query the store.
    pub fn with_snapshot(self, snapshot: Option<RebootRecordsSnapshot>) -> Self {
        Self { snapshot: snapshot.map(Arc::new), ..self }
    }

    pub fn snapshot(&self) -> Option<&RebootRecordsSnapshot> {
        self.snapshot.as_deref()
    }

    pub fn client(&self) -> &Client {
        &self.client
    }

    pub fn group(&self) -> &RebootGroup {
        &self.group
    }

    /// Returns the record of a machine's reboot in progress, if any.
    pub async fn read_reboot_record(
        &self,
        id: &MachineId,
    ) -> Result<Option<WithStoreIndex<RebootRecord>>, RebootError> {
        let (response, _) = self.read_key(&self.group.record_key(id), "read the reboot record").await?;
        response.map(|response| parse_record(&response.node)).transpose()
    }

    /// Writes a machine's reboot record and returns its index. Safe to repeat.
    pub async fn put_reboot_record(&self, id: &MachineId, record: &RebootRecord) -> Result<u64, RebootError> {
        let (key, operation) = (self.group.record_key(id), "write the reboot record");
        // The condition keeps a write that has timed out from replacing a later phase.
        let prev_index = self.modified_index(&key, operation).await?;
        let value =
            serde_json::to_string(record).map_err(|cause| RebootError::Record { key: key.clone(), cause })?;
        let put = PutOptions {
            value: Some(value),
            prev_index,
            prev_exist: prev_index.is_none().then_some(false),
            ..PutOptions::default()
        };
        Ok(self.client.put(&key, &put).await.map_err(RebootError::store(operation))?.node.modified_index)
    }

    pub async fn remove_reboot_record(&self, id: &MachineId) -> Result<(), RebootError> {
        let (key, operation) = (self.group.record_key(id), "remove the reboot record");
        // The condition keeps a deletion that has timed out from removing the record of the next reboot.
        while let Some(index) = self.modified_index(&key, operation).await? {
            self.remove_key(&key, Some(index), operation).await?;
        }
        Ok(())
    }

    /// Lets the machine's copies return to service discovery without waiting for the scheduler.
    pub async fn remove_withdrawal(&self, id: &MachineId) -> Result<(), RebootError> {
        self.remove_key(
            &muster_model::withdrawal::withdrawal_key(id),
            None,
            "end the withdrawal from service discovery",
        )
        .await
    }

    async fn modified_index(&self, key: &str, operation: &'static str) -> Result<Option<u64>, RebootError> {
        Ok(self.read_key(key, operation).await?.0.map(|response| response.node.modified_index))
    }

    /// Deletes a machine's reboot record unless it was modified after store index `index`. Returns whether the record no
    /// longer exists.
    pub async fn remove_record_if_unchanged(&self, id: &MachineId, index: u64) -> Result<bool, RebootError> {
        self.remove_key(&self.group.record_key(id), Some(index), "remove the reboot record").await?;
        Ok(self.read_reboot_record(id).await?.is_none())
    }

    /// Returns the records of all reboots in progress.
    pub async fn list_reboot_records(
        &self,
    ) -> Result<BTreeMap<MachineId, WithStoreIndex<RebootRecord>>, RebootError> {
        self.list_by_machine(&self.group.records_dir(), |text| serde_json::from_str(text)).await
    }

    /// Like [`Self::list_reboot_records`], but reads only the records of `machines`.
    pub(super) async fn read_reboot_records(
        &self,
        machines: Vec<MachineId>,
    ) -> Result<BTreeMap<MachineId, WithStoreIndex<RebootRecord>>, RebootError> {
        let mut records = BTreeMap::new();
        for id in machines {
            match self.read_reboot_record(&id).await {
                Ok(Some(record)) => drop(records.insert(id, record)),
                // Skip an unreadable record silently. `list_reboot_records` logs it before each reboot.
                Ok(None) | Err(RebootError::Record { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(records)
    }

    /// Returns this group and all others that have a directory in the store.
    pub(super) async fn list_groups(&self) -> Result<BTreeSet<RebootGroup>, RebootError> {
        let (response, _) = self.read_key(REBOOT_DIR, "list the reboot groups").await?;
        let directories =
            response.into_iter().flat_map(|response| response.node.nodes).filter(|node| node.dir);
        let groups = directories.filter_map(|node| parse_group_from_key(&format!("{}/", node.key)));
        Ok(groups.chain([self.group.clone()]).collect())
    }

    /// Reads each of `keys` recursively from the store, and returns all values found, by key.
    pub(super) async fn read_keys_recursively(
        &self,
        keys: Vec<String>,
    ) -> Result<BTreeMap<String, VersionedValue>, RebootError> {
        let mut files = BTreeMap::new();
        for key in keys {
            let tree = self.client.read_tree(&key).await;
            files.extend(tree.map_err(RebootError::store("read the reboot records"))?.files);
        }
        Ok(files)
    }

    /// Returns a machine's request, if any, and the store index for starting a watch.
    pub async fn read_request(
        &self,
        id: &MachineId,
    ) -> Result<WithStoreIndex<Option<WithStoreIndex<RebootRequest>>>, RebootError> {
        let key = self.group.request_key(id);
        let (response, index) = self.read_key(&key, "read the reboot request").await?;
        let Some(response) = response else { return Ok((None, index)) };
        let request = RebootRequest::parse(value_or_empty(&response.node.value))
            .map_err(|cause| RebootError::Record { key, cause })?;
        Ok((Some((request, response.node.modified_index)), index))
    }

    pub async fn put_request(&self, id: &MachineId, request: &RebootRequest) -> Result<u64, RebootError> {
        let response =
            self.put_json(&self.group.request_key(id), request, "write the reboot request").await?;
        Ok(response.node.modified_index)
    }

    /// Deletes a machine's reboot request. If `index` is given, the request is deleted only if it was last modified at
    /// that store index.
    pub async fn remove_request(&self, id: &MachineId, index: Option<u64>) -> Result<(), RebootError> {
        self.remove_key(&self.group.request_key(id), index, "remove the reboot request").await
    }

    pub async fn list_requests(
        &self,
    ) -> Result<BTreeMap<MachineId, WithStoreIndex<RebootRequest>>, RebootError> {
        self.list_by_machine(&self.group.requests_dir(), RebootRequest::parse).await
    }

    /// Returns the record of a machine's last automatic reboot, which lists the triggers that must not cause another
    /// reboot.
    pub async fn handled_triggers(&self, id: &MachineId) -> Result<Option<HandledTriggers>, RebootError> {
        let (response, _) =
            self.read_key(&self.group.handled_triggers_key(id), "read the record of the last reboot").await?;
        response.map(|response| Ok(parse_record(&response.node)?.0)).transpose()
    }

    /// Writes the record of a machine's last automatic reboot. Safe to repeat.
    pub async fn put_handled_triggers(
        &self,
        id: &MachineId,
        handled: &HandledTriggers,
    ) -> Result<(), RebootError> {
        let key = self.group.handled_triggers_key(id);
        self.put_json(&key, handled, "write the record of the last reboot").await.map(drop)
    }

    pub async fn all_handled_triggers(
        &self,
    ) -> Result<BTreeMap<MachineId, WithStoreIndex<HandledTriggers>>, RebootError> {
        self.list_by_machine(&self.group.handled_triggers_dir(), |text| serde_json::from_str(text)).await
    }

    /// Returns the `RebootdInfo` that each machine of the group has published.
    pub async fn list_rebootd_infos(
        &self,
    ) -> Result<BTreeMap<MachineId, WithStoreIndex<RebootdInfo>>, RebootError> {
        self.list_by_machine(&self.group.rebootd_info_dir(), |text| serde_json::from_str(text)).await
    }

    /// Merges a machine's `RebootdInfo` with the stored record and writes it if it changed. Returns the merged record.
    pub async fn put_rebootd_info(
        &self,
        id: &MachineId,
        info: &RebootdInfo,
    ) -> Result<RebootdInfo, RebootError> {
        let stored = self.read_rebootd_info(id).await?;
        // Keep the stored reboot duration unless there is a new one.
        let reboot_seconds =
            info.last_reboot_seconds.or(stored.as_ref().and_then(|stored| stored.last_reboot_seconds));
        let host = stored.as_ref().unwrap_or(info).host.clone();
        let mut info = RebootdInfo { last_reboot_seconds: reboot_seconds, host, ..info.clone() };
        if let Some(schedule) = &mut info.schedule
            && let Some(before) = stored.as_ref().and_then(|stored| stored.schedule.as_ref())
            && (&before.calendar, &before.time_zone) == (&schedule.calendar, &schedule.time_zone)
        {
            schedule.since = before.since;
        }
        if let Some(required) = &mut info.required_reboot
            && let Some(before) = stored.as_ref().and_then(|stored| stored.required_reboot.as_ref())
        {
            required.since = before.since;
        }
        if stored.as_ref() != Some(&info) {
            self.replace_rebootd_info(id, &info).await?;
        }
        Ok(info)
    }

    pub(crate) async fn replace_rebootd_info(
        &self,
        id: &MachineId,
        info: &RebootdInfo,
    ) -> Result<(), RebootError> {
        self.put_json(&self.group.rebootd_info_key(id), info, "write the machine's rebootd record")
            .await
            .map(drop)
    }

    /// Returns `None` also for an invalid record.
    pub(crate) async fn read_rebootd_info(&self, id: &MachineId) -> Result<Option<RebootdInfo>, RebootError> {
        let key = self.group.rebootd_info_key(id);
        let (stored, _) = self.read_key(&key, "read the machine's rebootd record").await?;
        Ok(stored.and_then(|response| serde_json::from_str(value_or_empty(&response.node.value)).ok()))
    }

    /// Returns the reboot group that machine `id` belongs to, if that differs from this group.
    pub async fn find_other_group_of_machine(
        &self,
        id: &MachineId,
    ) -> Result<Option<RebootGroup>, RebootError> {
        let all = self.client.read_tree(REBOOT_DIR).await.map_err(RebootError::store("list the groups"))?;
        let own = all.files.keys().filter(|key| parse_rebootd_info_key(key).as_ref() == Some(id));
        let groups: Vec<RebootGroup> = own.filter_map(|key| parse_group_from_key(key)).collect();
        Ok(groups
            .iter()
            .find(|group| **group != self.group)
            .filter(|_| !groups.contains(&self.group))
            .cloned())
    }

    /// Returns the group's limit on concurrent reboots, if it is set as a percentage of the machines.
    pub async fn read_percentage_limit(&self) -> Result<Option<MaxUnavailable>, RebootError> {
        let (response, _) =
            self.read_key(&self.group.max_unavailable_key(), "read the group's percentage limit").await?;
        Ok(response.and_then(|response| value_or_empty(&response.node.value).trim().parse().ok()))
    }

    /// Sets the percentage of the group's machines that may reboot at once. `None` removes the percentage.
    pub async fn put_percentage_limit(&self, limit: Option<MaxUnavailable>) -> Result<(), RebootError> {
        let (key, operation) = (self.group.max_unavailable_key(), "write the group's percentage limit");
        match limit {
            Some(limit) => {
                let options = PutOptions { value: Some(limit.to_string()), ..PutOptions::default() };
                self.client.put(&key, &options).await.map(drop).map_err(RebootError::store(operation))
            }
            None => self.remove_key(&key, None, operation).await,
        }
    }

    /// Returns the reboot pause that applies to a machine, if any. A pause of the whole group takes precedence over a
    /// pause of the machine.
    pub async fn effective_pause(&self, id: &MachineId) -> Result<Option<RebootPause>, RebootError> {
        for key in [self.group.pause_key(), self.group.machine_pause_key(id)] {
            if let (Some(response), _) = self.read_key(&key, "check whether reboots are paused").await? {
                return Ok(Some(parse_record(&response.node)?.0));
            }
        }
        Ok(None)
    }

    pub async fn machine_pauses(
        &self,
    ) -> Result<BTreeMap<MachineId, WithStoreIndex<RebootPause>>, RebootError> {
        self.list_by_machine(&self.group.machine_pauses_dir(), |text| serde_json::from_str(text)).await
    }

    pub async fn group_pause(&self) -> Result<Option<RebootPause>, RebootError> {
        let (response, _) =
            self.read_key(&self.group.pause_key(), "check whether reboots are paused").await?;
        response.map(|response| Ok(parse_record(&response.node)?.0)).transpose()
    }

    /// Pauses one machine, or the whole group if `id` is `None`.
    pub async fn put_pause(&self, id: Option<&MachineId>, pause: &RebootPause) -> Result<(), RebootError> {
        let key = id.map_or_else(|| self.group.pause_key(), |id| self.group.machine_pause_key(id));
        let text =
            serde_json::to_string(pause).map_err(|cause| RebootError::Record { key: key.clone(), cause })?;
        let ttl = pause.until.map(|until| pause.since.age_seconds(until.into()).max(1));
        let options = PutOptions { value: Some(text), ttl, ..PutOptions::default() };
        self.client.put(&key, &options).await.map(drop).map_err(RebootError::store("pause reboots"))
    }

    /// Removes a machine's pause, or the group's if `id` is `None`. Returns whether it existed.
    pub async fn remove_pause(&self, id: Option<&MachineId>) -> Result<bool, RebootError> {
        let key = id.map_or_else(|| self.group.pause_key(), |id| self.group.machine_pause_key(id));
        let existed = self.read_key(&key, "check whether reboots are paused").await?.0.is_some();
        self.remove_key(&key, None, "resume reboots").await?;
        Ok(existed)
    }

    /// Reads `key` from the store. Returns the response, or `None` if the key is missing, together with the current
    /// store index.
    pub(super) async fn read_key(
        &self,
        key: &str,
        operation: &'static str,
    ) -> Result<WithStoreIndex<Option<KeyResponse>>, RebootError> {
        match self.client.get(key, &GetOptions::linearizable()).await {
            Ok(response) => {
                let index = response.index;
                Ok((Some(response), index))
            }
            Err(error) if error.is_not_found() => Ok((None, error.etcd_error().map_or(0, |api| api.index))),
            Err(cause) => Err(RebootError::store(operation)(cause)),
        }
    }

    /// Writes `record` to `key` as JSON. The write is safe to retry, because only one machine writes each key.
    async fn put_json(
        &self,
        key: &str,
        record: &impl serde::Serialize,
        operation: &'static str,
    ) -> Result<KeyResponse, RebootError> {
        let text = serde_json::to_string(record)
            .map_err(|cause| RebootError::Record { key: key.to_string(), cause })?;
        let options = PutOptions { value: Some(text), ..PutOptions::default() };
        self.client.put(key, &options).await.map_err(RebootError::store(operation))
    }

    async fn remove_key(
        &self,
        key: &str,
        index: Option<u64>,
        operation: &'static str,
    ) -> Result<(), RebootError> {
        let options = DeleteOptions { prev_index: index, ..DeleteOptions::default() };
        match self.client.delete(key, &options).await {
            Ok(_) => Ok(()),
            Err(error) if error.is_not_found() || error.is_compare_failed() => Ok(()),
            Err(cause) => Err(RebootError::store(operation)(cause)),
        }
    }

    async fn list_by_machine<T>(
        &self,
        directory: &str,
        parse: impl Fn(&str) -> Result<T, serde_json::Error>,
    ) -> Result<BTreeMap<MachineId, WithStoreIndex<T>>, RebootError> {
        let files: Vec<(String, String, u64)> = if let Some(snapshot) = &self.snapshot {
            let prefix = format!("{directory}/");
            let files = snapshot.reboots.files.iter();
            files
                .filter(|(key, _)| key.strip_prefix(prefix.as_str()).is_some_and(|name| !name.contains('/')))
                .map(|(key, file)| (key.clone(), file.value.clone(), file.modified_index))
                .collect()
        } else {
            let (response, _) = self.read_key(directory, "list the reboot records").await?;
            let nodes = response.into_iter().flat_map(|response| response.node.nodes);
            nodes.map(|node| (node.key, node.value.unwrap_or_default(), node.modified_index)).collect()
        };
        let mut records = BTreeMap::new();
        for (key, value, index) in files {
            let name = key.rsplit('/').next().unwrap_or_default();
            // Skip keys that are not machine ids.
            let Ok(id) = name.parse() else { continue };
            // One machine's malformed record must not block the others.
            match parse(&value) {
                Ok(record) => drop(records.insert(id, (record, index))),
                Err(error) => tracing::warn!(%key, %error, "ignoring an unreadable reboot record"),
            }
        }
        Ok(records)
    }
}

fn value_or_empty(value: &Option<String>) -> &str {
    value.as_deref().unwrap_or_default()
}

fn parse_record<T: DeserializeOwned>(node: &KeyNode) -> Result<WithStoreIndex<T>, RebootError> {
    let record = serde_json::from_str(value_or_empty(&node.value))
        .map_err(|cause| RebootError::Record { key: node.key.clone(), cause })?;
    Ok((record, node.modified_index))
}
