//! Migrates a machine's records after its reboot group has changed.

use muster_client::DeleteOptions;
use muster_model::records::reboot::{RebootPhase, RebootRecord, RebootRequest, parse_group_from_key};

use super::RebootCoordinator;
use crate::RebootError;
use crate::host::RebootHost;
use crate::lock::RebootLock;
use crate::records::RebootRecords;

impl<H: RebootHost> RebootCoordinator<H> {
    /// Removes this machine from its former reboot groups and releases their reboot locks. A pending reboot request is
    /// moved to the current group.
    ///
    /// # Errors
    /// `Unfinished` if a reboot in a former group has already reached the pre-reboot hooks or the shutdown.
    pub(super) async fn leave_other_groups(&self) -> Result<(), RebootError> {
        let mut keys = Vec::new();
        for group in self.context.records.list_groups().await? {
            if group != *self.context.records.group() {
                let id = &self.context.id;
                keys.extend([
                    group.record_key(id),
                    group.request_key(id),
                    group.handled_triggers_key(id),
                    group.rebootd_info_key(id),
                ]);
            }
        }
        let files = self.context.records.read_keys_recursively(keys).await?;
        let others = files.iter().filter_map(|(key, file)| Some((key, file, parse_group_from_key(key)?)));
        let others: Vec<_> = others.collect();
        for (key, file, group) in &others {
            if **key != group.record_key(&self.context.id) {
                continue;
            }
            let record = serde_json::from_str::<RebootRecord>(&file.value).ok();
            if record.as_ref().is_some_and(|record| {
                record.phase >= RebootPhase::Leaving || record.pre_hooks_started || record.is_installing()
            }) {
                return Err(RebootError::Unfinished(group.clone()));
            }
            if record.is_none_or(|record| record.took_lock) {
                RebootLock::new(self.context.client.clone(), group)
                    .release_and_fence(&self.context.id)
                    .await?;
            }
            RebootRecords::new(self.context.client.clone(), group.clone())
                .remove_reboot_record(&self.context.id)
                .await?;
        }
        for (key, file, group) in others {
            if *key == group.request_key(&self.context.id) {
                let request = RebootRequest::parse(&file.value).unwrap_or_default();
                self.context.records.put_request(&self.context.id, &request).await?;
            } else if *key == group.handled_triggers_key(&self.context.id) {
                // Copy the record of handled triggers to the new group, or those triggers would cause another reboot.
                if let Ok(handled) = serde_json::from_str(&file.value) {
                    self.context.records.put_handled_triggers(&self.context.id, &handled).await?;
                }
            } else if *key != group.rebootd_info_key(&self.context.id) {
                continue;
            }
            tracing::info!(%group, "removing this machine from its former reboot group");
            match self.context.client.delete(key, &DeleteOptions::default()).await {
                Err(error) if !error.is_not_found() => {
                    return Err(RebootError::store("leave the previous reboot group")(error));
                }
                _ => {}
            }
        }
        Ok(())
    }
}
