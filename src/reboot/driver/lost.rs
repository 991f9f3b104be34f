//! Machines that hold the lock and do not come back.

use std::time::Duration;

use tokio::time::Instant;

use super::Driver;
use crate::client::GetOptions;
use crate::ids::MachineId;
use crate::model;
use crate::reboot::RebootError;
use crate::reboot::host::Host;
use crate::reboot::semaphore::Semaphore;

/// So long nobody may have looked: a machine that came back meanwhile and went again has not been gone all the time.
const UNSEEN_MAX: Duration = Duration::from_secs(15 * 60);

/// A machine that holds the lock and is not there.
#[derive(Clone, Copy, Debug)]
pub(super) struct Absence {
    since: Instant,
    /// When somebody has looked last.
    seen: Instant,
}

impl<H: Host> Driver<H> {
    /// Gives others the slot of a machine that has been gone for as long as it is set, if there is one. True: there is one slot more.
    pub(super) async fn release_lost(&self, semaphore: &Semaphore) -> Result<bool, RebootError> {
        let Some(patience) = self.settings.lost_after else { return Ok(false) };
        let mut gone = Vec::new();
        for id in semaphore.holders().filter(|id| **id != self.id) {
            if !self.is_present(id).await? {
                gone.push(id.clone());
            }
        }
        let mut absent = self.absent.lock().await;
        absent.retain(|id, absence| gone.contains(id) && absence.seen.elapsed() < UNSEEN_MAX);
        let now = Instant::now();
        for id in gone {
            let absence = absent.entry(id.clone()).or_insert(Absence { since: now, seen: now });
            absence.seen = now;
            if absence.since.elapsed() >= patience && self.is_certainly_gone(&id).await? {
                tracing::warn!(
                    "{id} has held the lock and been gone for {patience:?}: its slot goes to others"
                );
                self.lock.release(&id).await?;
                absent.remove(&id);
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Restarts the `lost_after` timers after a store error: no machine can register while the store is unavailable.
    pub(super) async fn reset_absences(&self) {
        self.absent.lock().await.clear();
    }

    async fn is_present(&self, id: &MachineId) -> Result<bool, RebootError> {
        self.is_there(&model::machine_info(id)).await
    }

    /// Whether nothing at all is heard of a machine: neither its agent, nor its guard, nor its member of the store.
    async fn is_certainly_gone(&self, id: &MachineId) -> Result<bool, RebootError> {
        if self.is_present(id).await? || self.is_there(&model::guard(id)).await? {
            return Ok(false);
        }
        let member = self.records.holder(id).await?.and_then(|(holder, _)| holder.member);
        let members = self.survey().await?;
        Ok(!members.iter().any(|seen| seen.healthy && Some(&seen.id) == member.as_ref()))
    }

    async fn is_there(&self, key: &str) -> Result<bool, RebootError> {
        match self.client.get(key, &GetOptions::linearizable()).await {
            Ok(_) => Ok(true),
            Err(error) if error.is_not_found() => Ok(false),
            Err(cause) => Err(RebootError::store("look for a machine that holds the lock")(cause)),
        }
    }
}
