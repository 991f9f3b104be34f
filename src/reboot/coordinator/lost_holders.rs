//! Releases the slots of lock holders that do not return.

use std::time::Duration;

use tokio::time::Instant;

use super::RebootCoordinator;
use crate::client::GetOptions;
use crate::ids::MachineId;
use crate::model;
use crate::reboot::RebootError;
use crate::reboot::host::RebootHost;
use crate::reboot::semaphore::RebootSemaphore;

/// Longest gap between two checks for which a machine counts as continuously absent. After a longer gap the timer
/// restarts, because the machine may have returned in between.
const MAX_OBSERVATION_GAP: Duration = Duration::from_secs(15 * 60);

/// Period during which a lock holder was observed to be absent.
#[derive(Clone, Copy, Debug)]
pub(super) struct HolderAbsence {
    since: Instant,
    /// Time of the last check.
    last_checked: Instant,
}

impl<H: RebootHost> RebootCoordinator<H> {
    /// Releases the reboot lock for one holder that has been offline for the configured time `lost_after`. Returns
    /// whether a slot was freed.
    pub(super) async fn release_lost_holder(&self, semaphore: &RebootSemaphore) -> Result<bool, RebootError> {
        let Some(patience) = self.settings.lost_after else { return Ok(false) };
        let mut gone = Vec::new();
        for id in semaphore.holders().filter(|id| **id != self.id) {
            if !self.is_present(id).await? {
                gone.push(id.clone());
            }
        }
        let mut absent = self.absent_holders.lock().await;
        absent
            .retain(|id, absence| gone.contains(id) && absence.last_checked.elapsed() < MAX_OBSERVATION_GAP);
        let now = Instant::now();
        for id in gone {
            let absence = absent.entry(id.clone()).or_insert(HolderAbsence { since: now, last_checked: now });
            absence.last_checked = now;
            if absence.since.elapsed() >= patience && self.is_certainly_gone(&id).await? {
                tracing::warn!(
                    machine = %id, timeout = ?patience, "releasing the reboot slot of a lost machine"
                );
                self.lock.release(&id).await?;
                absent.remove(&id);
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Restarts the timers that measure how long each lock holder has been offline. Call this after a store error,
    /// because even running machines cannot register during a store outage.
    pub(super) async fn reset_absences(&self) {
        self.absent_holders.lock().await.clear();
    }

    pub(super) async fn is_present(&self, id: &MachineId) -> Result<bool, RebootError> {
        self.key_exists(&model::machine_info_key(id)).await
    }

    /// Returns whether a machine shows no sign of life: its agent is not registered, it has no lease key, and it runs no
    /// healthy store member.
    async fn is_certainly_gone(&self, id: &MachineId) -> Result<bool, RebootError> {
        if self.is_present(id).await? || self.key_exists(&model::lease_guard_key(id)).await? {
            return Ok(false);
        }
        let member = self.records.read_reboot(id).await?.and_then(|(record, _)| record.member);
        let members = self.probe_members().await?;
        Ok(!members.iter().any(|probed| probed.healthy && Some(&probed.id) == member.as_ref()))
    }

    async fn key_exists(&self, key: &str) -> Result<bool, RebootError> {
        match self.client.get(key, &GetOptions::linearizable()).await {
            Ok(_) => Ok(true),
            Err(error) if error.is_not_found() => Ok(false),
            Err(cause) => Err(RebootError::store("check whether a lock holder is present")(cause)),
        }
    }
}
