//! Waits far back in a long reboot queue, knowing only its [outline](crate::policy::outline).

use std::pin::pin;
use std::time::Duration;

use tokio::time::sleep;

use muster_base::util::backoff::Backoff;
use muster_client::PutOptions;

use super::wait::{POLLS_BETWEEN_OFFLINE_CHECKS, QUEUED_STATUS_TEXT, QueuePredecessor};
use super::{ActiveReboot, RebootCoordinator};
use crate::RebootError;
use crate::host::RebootHost;
use crate::lock::LockSnapshot;
use crate::policy::outline::{QueueMarker, QueueOutline};
use crate::policy::queue::{
    QueueSortKey, RebootQueueState, SLOT_RESERVATION_TIMEOUT, delay_for_queue_position,
};

/// Number of times that a machine leaves the reading of the queue to another one, before it reads the queue itself.
const MAX_LOST_CLAIMS: u32 = 6;
const FIRST_CLAIM_RETRY_DELAY: Duration = Duration::from_millis(100);
const MAX_CLAIM_RETRY_DELAY: Duration = Duration::from_secs(2);

impl<H: RebootHost> RebootCoordinator<H> {
    /// Waits for a change after store index `index` if this machine is far back in the queue, or learns from the outline
    /// who is ahead. Returns false if it must read the queue instead.
    pub(super) async fn wait_far_back(
        &self,
        reboot: &mut ActiveReboot,
        index: u64,
    ) -> Result<bool, RebootError> {
        let own = (reboot.record.since, self.context.id.clone());
        let mut backoff = Backoff::new(FIRST_CLAIM_RETRY_DELAY, MAX_CLAIM_RETRY_DELAY);
        for _ in 0..MAX_LOST_CLAIMS {
            let lock = self.context.lock.read().await?;
            if lock.semaphore.is_held_by(&self.context.id) {
                break;
            }
            let (outline, outline_index) = self.read_outline().await?;
            if outline.is_near_front(&own, free_slots(&lock)) {
                let Some(ahead) = outline.machines_ahead_of(&own) else { break };
                reboot.queue.load_machines_ahead(ahead);
                return Ok(true);
            }
            if let Some(marker) = self.find_queued_marker(&outline, &own, &lock).await? {
                self.mark_ready_to_reboot(reboot, QUEUED_STATUS_TEXT).await?;
                return self.wait_for_marker(marker, &own, lock, index).await;
            }
            // Of the machines that join together, one reads the queue. The others get the outline that it publishes.
            let claim = PutOptions {
                prev_index: outline_index,
                prev_exist: outline_index.is_none().then_some(false),
                ..PutOptions::default()
            };
            if self.write_outline(&outline, claim).await {
                break;
            }
            sleep(backoff.next_delay()).await;
        }
        Ok(false)
    }

    /// Stores the outline of a queue that this machine has read, unless the queue is short.
    pub(super) async fn publish_outline(&self, outline: QueueOutline) {
        if self.needs_lock() && outline.is_useful() {
            self.write_outline(&outline, PutOptions::default()).await;
        }
    }

    /// Returns the outline, and the index of its key if that exists. An unreadable outline is empty.
    async fn read_outline(&self) -> Result<(QueueOutline, Option<u64>), RebootError> {
        let (records, operation) = (&self.context.records, "read the outline of the reboot queue");
        let (response, _) = records.read_key(&records.group().queue_outline_key(), operation).await?;
        let node = response.map(|response| response.node);
        let outline = node.as_ref().and_then(|node| serde_json::from_str(node.value.as_deref()?).ok());
        Ok((outline.unwrap_or_default(), node.map(|node| node.modified_index)))
    }

    /// Returns false if another machine has written first. Other failures only make more machines read the queue.
    async fn write_outline(&self, outline: &QueueOutline, condition: PutOptions) -> bool {
        let key = self.context.records.group().queue_outline_key();
        let put = PutOptions { value: serde_json::to_string(outline).ok(), ..condition };
        match self.context.client.put(&key, &put).await {
            Ok(_) => true,
            Err(error) if error.is_conflict() => false,
            Err(error) => {
                tracing::debug!(key, %error, "cannot write the outline of the reboot queue; each machine reads the queue");
                true
            }
        }
    }

    /// Returns the nearest marker to wait for whose record confirms that it is queued.
    async fn find_queued_marker<'a>(
        &self,
        outline: &'a QueueOutline,
        own: &QueueSortKey,
        lock: &LockSnapshot,
    ) -> Result<Option<&'a QueueMarker>, RebootError> {
        for marker in outline.markers_to_wait_for(own, free_slots(lock)) {
            let records = self.context.records.read_reboot_records(vec![marker.machine.clone()]).await?;
            if records.values().any(|(record, _)| {
                record.since == marker.since
                    && RebootQueueState::from_record(record) == RebootQueueState::Queued
            }) {
                return Ok(Some(marker));
            }
        }
        Ok(None)
    }

    /// Waits until `marker` leaves the queue. It may be dead, so the lock and the outline are polled too. Returns false
    /// if no machine ahead takes a free slot.
    async fn wait_for_marker(
        &self,
        marker: &QueueMarker,
        own: &QueueSortKey,
        mut lock: LockSnapshot,
        index: u64,
    ) -> Result<bool, RebootError> {
        let watched =
            QueuePredecessor { key: (marker.since, marker.machine.clone()), state: RebootQueueState::Queued };
        // These watches stay open across polls, because dropping a watch closes its connection.
        let mut interrupted = pin!(async {
            tokio::select! {
                () = self.wait_for_request_change(index) => {}
                () = self.wait_for_predecessor(Some(&watched), index) => {}
                () = self.wait_for_window_change(self.context.check_window().is_ok()) => {}
            }
        });
        let mut position = marker.position;
        for poll in 1_u32.. {
            let was_free = free_slots(&lock) > 0;
            let delay = match was_free {
                true => SLOT_RESERVATION_TIMEOUT + delay_for_queue_position(position),
                false => delay_for_queue_position(position.saturating_mul(2)),
            };
            if tokio::time::timeout(delay, &mut interrupted).await.is_ok() {
                break;
            }
            let previous = std::mem::replace(&mut lock, self.context.lock.read().await?);
            if lock.modified_index != previous.modified_index {
                let (outline, _) = self.read_outline().await?;
                match outline.markers_to_wait_for(own, free_slots(&lock)).first() {
                    Some(nearest) if !lock.semaphore.is_held_by(&self.context.id) => {
                        position = nearest.position
                    }
                    _ => break,
                }
            } else if was_free {
                return Ok(false);
            } else if poll.is_multiple_of(POLLS_BETWEEN_OFFLINE_CHECKS) {
                self.reaper.evict_offline_lock_holder(&lock.semaphore).await?;
            }
        }
        Ok(true)
    }
}

fn free_slots(lock: &LockSnapshot) -> usize {
    usize::try_from(lock.semaphore.free_slots()).unwrap_or(0)
}
