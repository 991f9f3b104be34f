//! Releases the slots of lock holders that do not return.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::Instant;

use muster_base::ids::MachineId;
use muster_model as model;

use super::context::RebootdContext;
use crate::RebootError;
use crate::host::RebootHost;
use crate::policy::semaphore::RebootSemaphore;

/// Maximum time between two checks of an offline lock holder. After a longer gap, its offline time is counted from zero
/// again, because the machine may have been online in between.
const MAX_OFFLINE_CHECK_GAP: Duration = Duration::from_secs(15 * 60);

/// Period during which a machine that holds the reboot lock was seen to be offline.
#[derive(Clone, Copy, Debug)]
struct LockHolderOfflinePeriod {
    since: Instant,
    /// Time of the last check.
    last_checked: Instant,
}

pub(crate) struct LostHolderReaper<H> {
    context: Arc<RebootdContext<H>>,
    absent_holders: Mutex<BTreeMap<MachineId, LockHolderOfflinePeriod>>,
}

impl<H: RebootHost> LostHolderReaper<H> {
    pub(crate) fn new(context: Arc<RebootdContext<H>>) -> Self {
        Self { context, absent_holders: Mutex::default() }
    }

    /// Takes the reboot lock away from one holder that has been offline for longer than the `lost_after` setting.
    /// Returns whether there was such a holder.
    pub(crate) async fn evict_offline_lock_holder(
        &self,
        semaphore: &RebootSemaphore,
    ) -> Result<bool, RebootError> {
        let Some(offline_timeout) = self.context.settings().lost_after else { return Ok(false) };
        let mut offline_holders = Vec::new();
        for id in semaphore.holders().filter(|id| **id != self.context.id) {
            if !self.context.is_machine_registered(id).await? {
                offline_holders.push(id.clone());
            }
        }
        let mut absent = self.absent_holders.lock().await;
        absent.retain(|id, absence| {
            offline_holders.contains(id) && absence.last_checked.elapsed() < MAX_OFFLINE_CHECK_GAP
        });
        let now = Instant::now();
        for id in offline_holders {
            let absence =
                absent.entry(id.clone()).or_insert(LockHolderOfflinePeriod { since: now, last_checked: now });
            absence.last_checked = now;
            if absence.since.elapsed() >= offline_timeout && self.is_confirmed_offline(&id).await? {
                tracing::warn!(
                    machine = %id, timeout = ?offline_timeout,
                    "releasing the reboot lock of a machine that has been unreachable too long"
                );
                self.context.lock.release(&id).await?;
                absent.remove(&id);
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Restarts the timers that measure how long each holder of the reboot lock has been offline. Call this after a
    /// store error, because a store outage makes running machines look offline too.
    pub(crate) async fn reset_offline_timers(&self) {
        self.absent_holders.lock().await.clear();
    }

    /// Returns whether a machine shows no sign of life: its agent is not registered, it has no lease key, and it runs no
    /// healthy store member.
    async fn is_confirmed_offline(&self, id: &MachineId) -> Result<bool, RebootError> {
        if self.context.is_machine_registered(id).await?
            || self.context.key_exists(&model::lease_guard_key(id)).await?
        {
            return Ok(false);
        }
        let member =
            self.context.records.read_reboot_record(id).await?.and_then(|(record, _)| record.store_member_id);
        let members = self.context.probe_members().await?;
        Ok(!members.iter().any(|probed| probed.healthy && Some(&probed.id) == member.as_ref()))
    }
}
