//! Looks for a *stuck* machine. It has stayed unhealthy after its reboot, and blocks all other reboots in its group.

use std::collections::BTreeMap;
use std::time::Duration;

use muster_base::ids::MachineId;
use muster_model::records::reboot::RebootRecord;

use super::{ActiveReboot, RebootCoordinator};
use crate::RebootError;
use crate::host::RebootHost;
use crate::policy::health::find_stuck_machine;
use crate::policy::semaphore::RebootSemaphore;
use crate::records::WithStoreIndex;

/// Number of records from which reading their changes costs less than listing them again.
const MIN_RECORDS_OF_LONG_QUEUE: usize = 16;
/// The changes are read up to this machine's own last write. They replace a listing only while that write is so recent.
const MAX_WRITE_AGE: Duration = Duration::from_secs(1);

/// Selects which reboot records to consider.
#[derive(Clone, Copy)]
pub(super) enum StuckMachineSearchScope {
    /// All of the group, before a drain and before a shutdown. This finds a machine that has rebooted without the lock.
    AllMachines,
    /// Those of the lock holders and of the machine that was stuck at the last check. This is cheap enough for polling.
    Holders,
}

impl ActiveReboot {
    /// Notes which other machine than `own_id` is stuck, given a listing of all `records`. Returns the message for operators.
    pub(super) fn find_stuck_in_listing(
        &mut self,
        records: &BTreeMap<MachineId, WithStoreIndex<RebootRecord>>,
        semaphore: &RebootSemaphore,
        own_id: &MachineId,
    ) -> Option<String> {
        let (machine, reason) = find_stuck_machine(records, semaphore, own_id).unzip();
        let newest = records.values().map(|(_, index)| *index).max();
        self.unstuck_index =
            newest.filter(|_| machine.is_none() && records.len() >= MIN_RECORDS_OF_LONG_QUEUE);
        self.stuck_machine = machine;
        reason
    }
}

impl<H: RebootHost> RebootCoordinator<H> {
    /// Returns a message if another machine is stuck.
    pub(super) async fn describe_stuck_machine(
        &self,
        reboot: &mut ActiveReboot,
        scope: StuckMachineSearchScope,
    ) -> Result<Option<String>, RebootError> {
        let (id, semaphore) = (&self.context.id, self.context.lock.read().await?.semaphore);
        if matches!(scope, StuckMachineSearchScope::AllMachines)
            && !Box::pin(self.is_none_newly_stuck(reboot)).await
        {
            let records = self.context.records.list_reboot_records().await?;
            return Ok(reboot.find_stuck_in_listing(&records, &semaphore, id));
        }
        let machines = semaphore.holders().chain(&reboot.stuck_machine).cloned().collect();
        let records = self.context.records.read_reboot_records(machines).await?;
        let (machine, reason) = find_stuck_machine(&records, &semaphore, id).unzip();
        reboot.stuck_machine = machine;
        Ok(reason)
    }

    /// Returns whether the changes since the last listing of a long queue show that no machine has become unhealthy.
    async fn is_none_newly_stuck(&self, reboot: &mut ActiveReboot) -> bool {
        let Some((mut index, written_at)) = reboot.unstuck_index.take().zip(reboot.written_at) else {
            return false;
        };
        let mut changes =
            self.context.client.watch(&self.context.records.group().records_dir(), true, Some(index));
        let deadline = written_at + MAX_WRITE_AGE;
        while index < reboot.index {
            let Ok(Ok(event)) = tokio::time::timeout_at(deadline, changes.next()).await else { return false };
            let record = event.node.value.and_then(|text| serde_json::from_str::<RebootRecord>(&text).ok());
            if record.is_some_and(|record| record.health_timed_out) {
                return false;
            }
            index = event.node.modified_index;
        }
        reboot.unstuck_index = Some(index);
        written_at.elapsed() < MAX_WRITE_AGE
    }
}
