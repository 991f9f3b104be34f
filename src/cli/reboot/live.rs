//! Keeps the reads and the output of `reboot watch` and `--wait` proportional to the number of changes.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::client::{Client, GetOptions, Mirror, WatchEvent};
use crate::ids::MachineId;
use crate::model::reboot::RebootGroup;
use crate::model::tree::{DirectoryTree, KeyChange, KeyState};
use crate::model::{MACHINES_DIR, REBOOT_DIR};
use crate::reboot::RebootError;
use crate::reboot::records::{RebootRecords, RecordSnapshot};

/// Number of machines at the front of the queue that get a new line whenever their blocker changes.
const MAX_DETAILED_QUEUE: usize = 8;

/// Local copy of the directories that grow with the number of machines.
pub(super) struct LiveRecords {
    /// Updated from the caller's watch, so that it never lags behind the outcomes derived from that watch.
    reboots: Arc<DirectoryTree>,
    machines: Mirror,
}

impl LiveRecords {
    pub(super) async fn load(client: &Client) -> Result<Self, RebootError> {
        let reboots =
            client.read_tree(REBOOT_DIR).await.map_err(RebootError::store("list the reboot records"))?;
        Ok(Self { reboots: Arc::new(reboots), machines: Mirror::open(client, MACHINES_DIR) })
    }

    /// Applies an event of a file. `exists` is false for a deletion.
    pub(super) fn apply(&mut self, event: &WatchEvent, exists: bool) {
        let node = &event.node;
        // The watch starts before the copy is loaded. Replaying its older events would restore deleted records.
        if node.modified_index > self.reboots.index {
            let value = node.value.as_deref().unwrap_or_default();
            let state = if exists { KeyState::File(value) } else { KeyState::Deleted };
            let change = KeyChange { key: &node.key, index: node.modified_index, state };
            Arc::make_mut(&mut self.reboots).apply(REBOOT_DIR, &change);
        }
    }

    /// Returns records that list from this copy, or from the store until the machines have loaded.
    pub(super) fn records(&self, client: &Client, group: &RebootGroup) -> RebootRecords {
        let snapshot =
            self.machines.read(|machines| RecordSnapshot::new(Arc::clone(&self.reboots), machines));
        RebootRecords::new(client.clone(), group.clone()).with_snapshot(snapshot)
    }
}

/// Selects the queued machines that get no new line. Their blocker changes with every reboot ahead of them.
#[derive(Default)]
pub(super) struct QueueFilter {
    previous: BTreeSet<MachineId>,
}

impl QueueFilter {
    /// Returns the machines far back in `queue` that were already queued at the previous call.
    pub(super) fn suppressed(&mut self, queue: Vec<MachineId>) -> BTreeSet<MachineId> {
        let tail = queue.iter().skip(MAX_DETAILED_QUEUE);
        let suppressed = tail.filter(|id| self.previous.contains(*id)).cloned().collect();
        self.previous = queue.into_iter().collect();
        suppressed
    }
}

pub(super) async fn store_index(client: &Client) -> Result<u64, RebootError> {
    match client.get(REBOOT_DIR, &GetOptions::linearizable()).await {
        Ok(response) => Ok(response.index),
        Err(error) if error.is_not_found() => Ok(error.etcd_error().map_or(0, |api| api.index)),
        Err(cause) => Err(RebootError::store("read the reboot records")(cause)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_new_machines_and_the_front_of_the_queue_are_printed() {
        let machines: Vec<MachineId> = (0..100).map(|n| format!("m{n}").parse().unwrap()).collect();
        let mut filter = QueueFilter::default();
        assert!(filter.suppressed(machines.clone()).is_empty());
        for done in 1..machines.len() {
            let queue = &machines[done..];
            let suppressed = filter.suppressed(queue.to_vec());
            let printed = queue.iter().filter(|id| !suppressed.contains(*id));
            assert!(printed.eq(queue.iter().take(MAX_DETAILED_QUEUE)), "after {done} reboots");
        }
    }
}
