//! Cleans up the reboot state of a machine that leaves the cluster.

use std::collections::BTreeSet;

use muster_base::ids::MachineId;
use muster_client::{Client, DeleteOptions};
use muster_model::REBOOT_DIR;
use muster_model::records::reboot::{RebootGroup, parse_group_from_key};

use super::RebootError;
use super::lock::RebootLock;

/// Deletes a machine's reboot records and releases the reboot locks that it holds, in every reboot group.
pub async fn remove_machine(client: &Client, id: &MachineId) -> Result<(), RebootError> {
    let failed = RebootError::store("remove the machine's reboot records");
    let all = client.read_tree(REBOOT_DIR).await.map_err(RebootError::store("list the reboot records"))?;
    let groups: BTreeSet<RebootGroup> =
        all.files.keys().filter_map(|key| parse_group_from_key(key)).collect();
    for group in groups {
        for key in [
            group.record_key(id),
            group.request_key(id),
            group.handled_triggers_key(id),
            group.rebootd_info_key(id),
        ] {
            if !all.files.contains_key(&key) {
                continue;
            }
            match client.delete(&key, &DeleteOptions::default()).await {
                Err(error) if !error.is_not_found() => return Err(failed(error)),
                _ => {}
            }
        }
        RebootLock::new(client.clone(), &group).release(id).await?;
    }
    Ok(())
}
