//! Handles FleetLock requests with the same lock, windows, pauses and checks as other reboots. A request for the local
//! machine runs through all phases; the client performs only the reboot itself.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use super::checks::rollout_blocker;
use super::{ActiveReboot, RebootCoordinator};
use crate::clock::wall_time;
use crate::ids::MachineId;
use crate::model::budget::BudgetSlot;
use crate::model::machine::{MachineInfo, zincati_id};
use crate::model::reboot::{
    RebootPhase, RebootRecord, RebootRequest, parse_reboot_record_key, parse_rebootd_info_key,
};
use crate::model::{MACHINES, MachineKey, REBOOT, RecordTime, parse_machine_key};
use crate::reboot::fleetlock::{FleetLockClient, FleetLockError};
use crate::reboot::host::RebootHost;
use crate::reboot::lock::RebootLock;
use crate::reboot::overview::RebootGroupStatus;
use crate::reboot::records::RebootRecords;
use crate::reboot::{RebootError, metrics};
use crate::schedule::budget;

const MACHINE_CACHE_TTL: Duration = Duration::from_secs(2);
/// Time for the local coordinator to react to a new or withdrawn request.
const COORDINATOR_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

const FLEETLOCK_REASON: &str = "asked for through FleetLock";

#[derive(Clone, Debug, Default)]
pub(super) struct MachineCache {
    /// Maps machine ids and their Zincati ids to machine ids.
    names: BTreeMap<MachineId, MachineId>,
    /// Info records of the present machines.
    pub infos: Vec<MachineInfo>,
}

impl MachineCache {
    fn add(&mut self, id: &MachineId) {
        self.names.insert(id.clone(), id.clone());
        if let Some(called) = zincati_id(id) {
            self.names.insert(called, id.clone());
        }
    }
}

/// Withdraws the reboot request on drop if the client disconnected before the response.
struct PendingGrant {
    records: RebootRecords,
    id: MachineId,
    is_answered: bool,
}

impl Drop for PendingGrant {
    fn drop(&mut self) {
        if self.is_answered {
            return;
        }
        let (records, id) = (self.records.clone(), self.id.clone());
        tokio::spawn(async move {
            tracing::info!("FleetLock client disconnected; withdrawing its request");
            if let Err(error) = withdraw(&records, &id).await {
                tracing::warn!(%error, "cannot withdraw the request of a disconnected FleetLock client");
            }
        });
    }
}

impl<H: RebootHost> RebootCoordinator<H> {
    /// Grants a reboot. If the client is this machine, drains it first, which can take long.
    ///
    /// # Errors
    /// No slot is free, reboots are not allowed now, or the store is unavailable.
    pub async fn grant(&self, caller: &FleetLockClient) -> Result<(), FleetLockError> {
        let outcome = self.try_grant(caller).await;
        if outcome.as_ref().is_err_and(|refusal| refusal.status.is_server_error()) {
            self.reset_absences().await;
        }
        outcome
    }

    async fn try_grant(&self, caller: &FleetLockClient) -> Result<(), FleetLockError> {
        let lock = self.lock_of(caller).await?;
        let id = self.resolve_caller(caller, &lock).await?;
        if id == self.id {
            return self.grant_local().await;
        }
        // Cheap check first: thousands of clients may compete for one slot.
        self.require_free_slot(&lock, &id).await?;
        // Serialize grants, so that each sees the slots taken before it.
        let _turn = self.grant_mutex.lock().await;
        self.require_free_slot(&lock, &id).await?;
        // Refuse early: the error path below must not release a slot of the machine's own rebootd.
        if let Some(holder) = self.record_in_any_group(&id).await.map_err(FleetLockError::failed)? {
            return Err(FleetLockError::locked(format!("its own coordinator is at it: {}", holder.reason)));
        }
        if let Err(refusal) = self.acquire_for(caller, &lock, &id).await {
            // A refused client does not reboot, so it would never release a slot from this or an earlier request.
            lock.release(&id).await.map_err(FleetLockError::failed)?;
            return Err(refusal);
        }
        tracing::info!(machine = %id, "granted a reboot through FleetLock");
        Ok(())
    }

    /// Takes a slot for a remote client and checks every condition. The caller releases the slot after an error.
    async fn acquire_for(
        &self,
        caller: &FleetLockClient,
        lock: &RebootLock,
        id: &MachineId,
    ) -> Result<(), FleetLockError> {
        if let Some(why) = self.blocked_reason(caller, id).await.map_err(FleetLockError::failed)? {
            return Err(FleetLockError::locked(why));
        }
        lock.acquire(id).await.map_err(|error| match error {
            RebootError::Semaphore(full) => FleetLockError::locked(full.to_string()),
            error => FleetLockError::failed(error),
        })?;
        // Check the quorum after acquiring, so that concurrent holders see each other.
        self.check_quorum_without(id)
            .await
            .map_err(FleetLockError::failed)?
            .map_err(FleetLockError::locked)?;
        let slot =
            BudgetSlot { machine: Some(id.clone()), ..self.budget_slot(id.to_string(), FLEETLOCK_REASON) };
        budget::reserve_slots(&self.client, &[slot])
            .await
            .map_err(|error| FleetLockError::locked(error.to_string()))?;
        Ok(())
    }

    async fn record_in_any_group(&self, id: &MachineId) -> Result<Option<RebootRecord>, RebootError> {
        let all =
            self.client.tree(REBOOT).await.map_err(RebootError::store("list the records of reboots"))?;
        let own = all.files.iter().find(|(key, _)| parse_reboot_record_key(key).as_ref() == Some(id));
        Ok(own.and_then(|(_, file)| serde_json::from_str(&file.value).ok()))
    }

    /// Fails unless `id` can get a slot. May release the slot of a lost holder.
    async fn require_free_slot(&self, lock: &RebootLock, id: &MachineId) -> Result<(), FleetLockError> {
        let semaphore = lock.read().await.map_err(FleetLockError::failed)?.semaphore;
        let Err(full) = semaphore.clone().acquire(id) else { return Ok(()) };
        let is_ours = lock.key() == self.lock.key();
        if is_ours && self.release_lost_holder(&semaphore).await.map_err(FleetLockError::failed)? {
            return Ok(());
        }
        Err(FleetLockError::locked(full.to_string()))
    }

    /// Releases a client's slot. Keeps a slot that the machine's own coordinator holds.
    ///
    /// # Errors
    /// The store is unavailable, the group is unknown, or the machine's coordinator is using the client's slot.
    pub async fn release_grant(&self, caller: &FleetLockClient) -> Result<(), FleetLockError> {
        let lock = self.lock_of(caller).await?;
        let id = self.resolve_caller(caller, &lock).await?;
        if id == self.id {
            return self.release_local_grant().await;
        }
        let records = RebootRecords::new(self.client.clone(), caller.group.clone());
        match records.reboot(&id).await.map_err(FleetLockError::failed)? {
            // The coordinator releases only slots that it acquired itself, so the client must retry after that reboot.
            Some((holder, _)) if !holder.took_lock => {
                Err(FleetLockError::locked(format!("its own coordinator is at it: {}", holder.reason)))
            }
            Some(_) => Ok(()),
            None => lock.release(&id).await.map(drop).map_err(FleetLockError::failed),
        }
    }

    /// Cancels this machine's FleetLock reboot if it has not happened yet. Never releases the slot directly: the
    /// coordinator does that, and a slot without a record belongs to an operator.
    async fn release_local_grant(&self) -> Result<(), FleetLockError> {
        let boot_id = self.host.boot_id().map_err(FleetLockError::failed)?;
        withdraw(&self.records, &self.id).await.map_err(FleetLockError::failed)?;
        let began = Instant::now();
        while began.elapsed() < COORDINATOR_TIMEOUT {
            let holder = self.records.reboot(&self.id).await.map_err(FleetLockError::failed)?;
            let ends = |holder: &RebootRecord| {
                holder.fleetlock && holder.boot_id == boot_id && holder.phase <= RebootPhase::Leaving
            };
            if !holder.is_some_and(|(holder, _)| ends(&holder)) {
                return Ok(());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Err(FleetLockError::failed("this machine's coordinator does not give the lock back"))
    }

    /// Returns the Prometheus metrics, or `None` if they are disabled.
    pub async fn metrics(&self) -> Option<Result<String, RebootError>> {
        if !self.settings.metrics {
            return None;
        }
        let now = wall_time();
        let is_open = self.check_window().is_ok();
        let overview = RebootGroupStatus::read(&self.client, self.records.group()).await;
        Some(overview.map(|overview| metrics::render(&overview, &self.id, is_open, now)))
    }

    /// Returns the known machines. Cached briefly, because thousands of clients may call at once.
    pub(super) async fn known_machines(&self) -> Result<MachineCache, RebootError> {
        let mut known = self.machine_cache.lock().await;
        if let Some((_, callers)) = known.as_ref().filter(|(read, _)| read.elapsed() < MACHINE_CACHE_TTL) {
            return Ok(callers.clone());
        }
        let mut callers = MachineCache::default();
        callers.add(&self.id);
        let failed = RebootError::store("read which machines there are");
        let (machines, reboots) =
            tokio::try_join!(self.client.tree(MACHINES), self.client.tree(REBOOT)).map_err(failed)?;
        // Include machines that have a rebootd but no running agent.
        reboots.files.keys().filter_map(|key| parse_rebootd_info_key(key)).for_each(|id| callers.add(&id));
        for (key, file) in &machines.files {
            if let Some((_, MachineKey::Info)) = parse_machine_key(key)
                && let Ok(info) = serde_json::from_str::<MachineInfo>(&file.value)
            {
                callers.add(&info.id);
                callers.infos.push(info);
            }
        }
        *known = Some((Instant::now(), callers.clone()));
        Ok(callers)
    }

    /// Resolves a client id, which is a machine id or the id that Zincati derives from it.
    async fn resolve_caller(
        &self,
        caller: &FleetLockClient,
        lock: &RebootLock,
    ) -> Result<MachineId, FleetLockError> {
        let known =
            self.known_machines().await.map_err(FleetLockError::failed)?.names.get(&caller.id).cloned();
        if let Some(id) = known {
            return Ok(id);
        }
        // The machine may be known only as a lock holder.
        let semaphore = lock.read().await.map_err(FleetLockError::failed)?.semaphore;
        let holder = semaphore.holders().find(|holder| zincati_id(holder).as_ref() == Some(&caller.id));
        Ok(holder.unwrap_or(&caller.id).clone())
    }

    /// Returns the lock of the client's group. Fails if the group does not exist.
    async fn lock_of(&self, caller: &FleetLockClient) -> Result<RebootLock, FleetLockError> {
        let lock = RebootLock::new(self.client.clone(), &caller.group);
        lock.require_exists().await.map_err(|error| match error {
            RebootError::NoGroup(_) => FleetLockError {
                status: hyper::StatusCode::BAD_REQUEST,
                kind: "unknown_group",
                value: error.to_string(),
            },
            error => FleetLockError::failed(error),
        })?;
        Ok(lock)
    }

    /// Requests a reboot of this machine and waits until the client may perform it.
    async fn grant_local(&self) -> Result<(), FleetLockError> {
        let boot_id = self.host.boot_id().map_err(FleetLockError::failed)?;
        let (request, _) = self.records.request(&self.id).await.map_err(FleetLockError::failed)?;
        match request {
            Some((request, _)) if !request.fleetlock => {
                return Err(FleetLockError::locked(format!(
                    "this machine reboots by itself: {}",
                    request.reason
                )));
            }
            Some(_) => {}
            None => {
                let since = Some(RecordTime::new(wall_time()));
                let request =
                    RebootRequest { since, reason: FLEETLOCK_REASON.into(), fleetlock: true, now: false };
                self.records.put_request(&self.id, &request).await.map_err(FleetLockError::failed)?;
            }
        }
        let mut waiting =
            PendingGrant { records: self.records.clone(), id: self.id.clone(), is_answered: false };
        let outcome = self.wait_until_ready(&boot_id).await;
        if outcome.is_err() {
            withdraw(&self.records, &self.id).await.map_err(FleetLockError::failed)?;
        }
        waiting.is_answered = true;
        outcome
    }

    /// Waits until this machine is drained and ready to reboot. Fails if the reboot is blocked.
    async fn wait_until_ready(&self, boot_id: &str) -> Result<(), FleetLockError> {
        let began = Instant::now();
        loop {
            let (request, _) = self.records.request(&self.id).await.map_err(FleetLockError::failed)?;
            let Some((_, index)) = request.filter(|(request, _)| request.fleetlock) else {
                return Err(FleetLockError::locked("it was taken back, or this machine reboots by itself"));
            };
            let holder = self.records.reboot(&self.id).await.map_err(FleetLockError::failed)?;
            let why = match holder.map(|(holder, _)| holder) {
                Some(holder)
                    if holder.phase == RebootPhase::Leaving && holder.boot_id == boot_id && holder.ready =>
                {
                    if holder.request_index == Some(index) {
                        // The record may be old, so recheck the window and pauses.
                        let allowed = self
                            .check_allowed(&ActiveReboot::new(holder, index))
                            .await
                            .map_err(FleetLockError::failed)?;
                        return allowed.map_err(|(why, _)| FleetLockError::locked(why));
                    }
                    // The coordinator has not seen the new request yet.
                    None
                }
                Some(holder) if holder.phase == RebootPhase::Draining => None,
                Some(holder) => holder.waits_for,
                None => (began.elapsed() >= COORDINATOR_TIMEOUT)
                    .then(|| "its coordinator does not take it up".into()),
            };
            if let Some(why) = why {
                return Err(FleetLockError::locked(why));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns why the remote machine `id` must not reboot now, if anything blocks it.
    async fn blocked_reason(
        &self,
        caller: &FleetLockClient,
        id: &MachineId,
    ) -> Result<Option<String>, RebootError> {
        let records = RebootRecords::new(self.client.clone(), caller.group.clone());
        if let Some(pause) = records.pause(id).await? {
            return Ok(Some(format!("reboots are paused: {}", pause.reason)));
        }
        if let Err((why, _)) = self.check_window() {
            return Ok(Some(why));
        }
        let lock = RebootLock::new(self.client.clone(), &caller.group);
        if let Some(why) = rollout_blocker(&records, &lock, id).await? {
            return Ok(Some(why));
        }
        Ok(self.check_blockers(FLEETLOCK_REASON).await.err())
    }
}

/// Deletes the machine's request if it came from FleetLock. Its coordinator then cleans up.
pub(super) async fn withdraw(records: &RebootRecords, id: &MachineId) -> Result<(), RebootError> {
    let (request, _) = records.request(id).await?;
    if let Some((_, index)) = request.filter(|(request, _)| request.fleetlock) {
        records.remove_request(id, Some(index)).await?;
    }
    Ok(())
}
