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
use crate::model::reboot::{RebootPhase, RebootRecord, RebootRequest, parse_rebootd_info_key};
use crate::model::{MACHINES_DIR, MachineKey, REBOOT_DIR, RecordTime, parse_machine_key};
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

const FLEETLOCK_REASON: &str = "requested through FleetLock";

#[derive(Clone, Debug, Default)]
pub(super) struct MachineCache {
    /// Maps each id that a FleetLock client may send to a machine id. A client sends either the machine id itself or the
    /// id that Zincati derives from it.
    names: BTreeMap<MachineId, MachineId>,
    /// Info records of the present machines.
    pub infos: Vec<MachineInfo>,
}

impl MachineCache {
    fn add(&mut self, id: &MachineId) {
        self.names.insert(id.clone(), id.clone());
        if let Some(alias) = zincati_id(id) {
            self.names.insert(alias, id.clone());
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
            if let Err(error) = withdraw_fleetlock_request(&records, &id).await {
                tracing::warn!(%error, "cannot withdraw the request of a disconnected FleetLock client");
            }
        });
    }
}

impl<H: RebootHost> RebootCoordinator<H> {
    /// Handles a FleetLock client's request for permission to reboot. If the client runs on this machine, first moves
    /// the units away, which can take a long time.
    ///
    /// # Errors
    /// The lock is taken, reboots are not allowed now, or the store is unavailable.
    pub async fn grant_reboot(&self, caller: &FleetLockClient) -> Result<(), FleetLockError> {
        let outcome = self.try_grant(caller).await;
        if outcome.as_ref().is_err_and(|refusal| refusal.status.is_server_error()) {
            self.reset_absences().await;
        }
        outcome
    }

    async fn try_grant(&self, caller: &FleetLockClient) -> Result<(), FleetLockError> {
        let lock = self.lock_for_client(caller).await?;
        let id = self.resolve_caller(caller, &lock).await?;
        if id == self.id {
            return self.grant_local().await;
        }
        // Cheap check first: thousands of clients may compete for one slot.
        self.require_free_slot(&lock, &id).await?;
        // Serialize grants, so that each sees the slots taken before it.
        let _guard = self.grant_mutex.lock().await;
        self.require_free_slot(&lock, &id).await?;
        // Refuse before acquiring. Otherwise the error path below would release a slot that the machine's own rebootd
        // holds.
        if let Some(record) = self.record_in_any_group(&id).await.map_err(FleetLockError::server_error)? {
            return Err(FleetLockError::locked(format!(
                "the machine's rebootd already has a reboot in progress: {}",
                record.reason
            )));
        }
        if let Err(refusal) = self.acquire_for_client(caller, &lock, &id).await {
            // Release the slot, even one from an earlier request. A refused client does not reboot, so it would never
            // release the slot itself.
            lock.release(&id).await.map_err(FleetLockError::server_error)?;
            return Err(refusal);
        }
        tracing::info!(machine = %id, "granted a reboot through FleetLock");
        Ok(())
    }

    /// Takes a slot of the reboot lock for a FleetLock client on another machine, and checks all preconditions of the
    /// reboot. If this fails, the caller must release the slot.
    async fn acquire_for_client(
        &self,
        caller: &FleetLockClient,
        lock: &RebootLock,
        id: &MachineId,
    ) -> Result<(), FleetLockError> {
        if let Some(reason) = self.blocked_reason(caller, id).await.map_err(FleetLockError::server_error)? {
            return Err(FleetLockError::locked(reason));
        }
        lock.acquire(id).await.map_err(|error| match error {
            RebootError::Semaphore(full) => FleetLockError::locked(full.to_string()),
            error => FleetLockError::server_error(error),
        })?;
        // Check the quorum after acquiring, so that concurrent holders see each other.
        self.check_quorum_without(id)
            .await
            .map_err(FleetLockError::server_error)?
            .map_err(FleetLockError::locked)?;
        let slot =
            BudgetSlot { machine: Some(id.clone()), ..self.budget_slot(id.to_string(), FLEETLOCK_REASON) };
        budget::reserve_slots(&self.client, &[slot])
            .await
            .map_err(|error| FleetLockError::locked(error.to_string()))?;
        Ok(())
    }

    async fn record_in_any_group(&self, id: &MachineId) -> Result<Option<RebootRecord>, RebootError> {
        let keys = self.records.list_groups().await?.iter().map(|group| group.record_key(id)).collect();
        let files = self.records.read_files(keys).await?;
        Ok(files.values().next().and_then(|file| serde_json::from_str(&file.value).ok()))
    }

    /// Checks that the reboot lock has a slot available for machine `id`. If the lock is full, tries to release the slot
    /// of a holder that has been offline for the configured time `lost_after`.
    async fn require_free_slot(&self, lock: &RebootLock, id: &MachineId) -> Result<(), FleetLockError> {
        let semaphore = lock.read().await.map_err(FleetLockError::server_error)?.semaphore;
        let Err(full) = semaphore.clone().acquire(id) else { return Ok(()) };
        let is_own_group = lock.key() == self.lock.key();
        if is_own_group && self.release_lost_holder(&semaphore).await.map_err(FleetLockError::server_error)? {
            return Ok(());
        }
        Err(FleetLockError::locked(full.to_string()))
    }

    /// Releases the reboot lock for a FleetLock client. Does not release a slot that the rebootd on the client's machine
    /// acquired itself.
    ///
    /// # Errors
    /// The store is unavailable, the group is unknown, or that rebootd is using the client's slot for a reboot.
    pub async fn release_grant(&self, caller: &FleetLockClient) -> Result<(), FleetLockError> {
        let lock = self.lock_for_client(caller).await?;
        let id = self.resolve_caller(caller, &lock).await?;
        if id == self.id {
            return self.release_local_grant().await;
        }
        let records = RebootRecords::new(self.client.clone(), caller.group.clone());
        match records.read_reboot(&id).await.map_err(FleetLockError::server_error)? {
            // The machine's coordinator is rebooting with the client's slot and will not release it. The client must
            // retry after that reboot.
            Some((record, _)) if !record.took_lock => Err(FleetLockError::locked(format!(
                "the machine's rebootd already has a reboot in progress: {}",
                record.reason
            ))),
            Some(_) => Ok(()),
            None => lock.release(&id).await.map(drop).map_err(FleetLockError::server_error),
        }
    }

    /// Withdraws the reboot that a FleetLock client requested for this machine, and waits until the coordinator has
    /// cancelled it. This method does not release the lock. The coordinator releases its own slot, and a slot that an
    /// operator took must stay.
    async fn release_local_grant(&self) -> Result<(), FleetLockError> {
        let boot_id = self.host.boot_id().map_err(FleetLockError::server_error)?;
        withdraw_fleetlock_request(&self.records, &self.id).await.map_err(FleetLockError::server_error)?;
        let started_at = Instant::now();
        while started_at.elapsed() < COORDINATOR_TIMEOUT {
            let record = self.records.read_reboot(&self.id).await.map_err(FleetLockError::server_error)?;
            let is_cancellable = |record: &RebootRecord| {
                // A cancelled reboot still holds its slot at the start of `Releasing`.
                let is_cleaning_up = record.phase == RebootPhase::Releasing && record.left.is_none();
                record.fleetlock
                    && record.boot_id == boot_id
                    && (record.phase <= RebootPhase::Leaving || is_cleaning_up)
            };
            if !record.is_some_and(|(record, _)| is_cancellable(&record)) {
                return Ok(());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Err(FleetLockError::server_error("timed out waiting for this machine's rebootd to release the lock"))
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
        if let Some((_, cache)) = known.as_ref().filter(|(read, _)| read.elapsed() < MACHINE_CACHE_TTL) {
            return Ok(cache.clone());
        }
        let mut cache = MachineCache::default();
        cache.add(&self.id);
        let store_error = RebootError::store("list the machines");
        let (machines, reboots) =
            tokio::try_join!(self.client.read_tree(MACHINES_DIR), self.client.read_tree(REBOOT_DIR))
                .map_err(store_error)?;
        // Include machines that have a rebootd but no running agent.
        reboots.files.keys().filter_map(|key| parse_rebootd_info_key(key)).for_each(|id| cache.add(&id));
        for (key, file) in &machines.files {
            if let Some((_, MachineKey::Info)) = parse_machine_key(key)
                && let Ok(info) = serde_json::from_str::<MachineInfo>(&file.value)
            {
                cache.add(&info.id);
                cache.infos.push(info);
            }
        }
        *known = Some((Instant::now(), cache.clone()));
        Ok(cache)
    }

    /// Resolves a client id, which is a machine id or the id that Zincati derives from it.
    async fn resolve_caller(
        &self,
        caller: &FleetLockClient,
        lock: &RebootLock,
    ) -> Result<MachineId, FleetLockError> {
        let known =
            self.known_machines().await.map_err(FleetLockError::server_error)?.names.get(&caller.id).cloned();
        if let Some(id) = known {
            return Ok(id);
        }
        // The machine may be known only as a lock holder.
        let semaphore = lock.read().await.map_err(FleetLockError::server_error)?.semaphore;
        let holder = semaphore.holders().find(|holder| zincati_id(holder).as_ref() == Some(&caller.id));
        Ok(holder.unwrap_or(&caller.id).clone())
    }

    /// Returns the lock of the client's group. Fails if the group does not exist.
    async fn lock_for_client(&self, caller: &FleetLockClient) -> Result<RebootLock, FleetLockError> {
        let lock = RebootLock::new(self.client.clone(), &caller.group);
        lock.require_exists().await.map_err(|error| match error {
            RebootError::NoGroup(_) => FleetLockError {
                status: hyper::StatusCode::BAD_REQUEST,
                kind: "unknown_group",
                value: error.to_string(),
            },
            error => FleetLockError::server_error(error),
        })?;
        Ok(lock)
    }

    /// Requests a reboot of this machine and waits until the client may perform it.
    async fn grant_local(&self) -> Result<(), FleetLockError> {
        let boot_id = self.host.boot_id().map_err(FleetLockError::server_error)?;
        let (request, _) = self.records.read_request(&self.id).await.map_err(FleetLockError::server_error)?;
        match request {
            Some((request, _)) if !request.fleetlock => {
                return Err(FleetLockError::locked(format!(
                    "this machine already has a reboot request: {}",
                    request.reason
                )));
            }
            Some(_) => {}
            None => {
                let since = Some(RecordTime::new(wall_time()));
                let request =
                    RebootRequest { since, reason: FLEETLOCK_REASON.into(), fleetlock: true, now: false };
                self.records.put_request(&self.id, &request).await.map_err(FleetLockError::server_error)?;
            }
        }
        let mut pending =
            PendingGrant { records: self.records.clone(), id: self.id.clone(), is_answered: false };
        let outcome = self.wait_until_ready(&boot_id).await;
        if outcome.is_err() {
            withdraw_fleetlock_request(&self.records, &self.id)
                .await
                .map_err(FleetLockError::server_error)?;
        }
        pending.is_answered = true;
        outcome
    }

    /// Waits until this machine is drained and ready to reboot. Fails if the reboot is blocked.
    async fn wait_until_ready(&self, boot_id: &str) -> Result<(), FleetLockError> {
        let started_at = Instant::now();
        loop {
            let (request, _) =
                self.records.read_request(&self.id).await.map_err(FleetLockError::server_error)?;
            let Some((_, index)) = request.filter(|(request, _)| request.fleetlock) else {
                return Err(FleetLockError::locked(
                    "the FleetLock request was cancelled or replaced by another reboot request",
                ));
            };
            let record = self.records.read_reboot(&self.id).await.map_err(FleetLockError::server_error)?;
            let reason = match record.map(|(record, _)| record) {
                Some(record)
                    if record.phase == RebootPhase::Leaving && record.boot_id == boot_id && record.ready =>
                {
                    if record.request_index == Some(index) {
                        // The record may be old, so recheck the window and pauses.
                        let allowed = self
                            .check_allowed(&ActiveReboot::new(record, index))
                            .await
                            .map_err(FleetLockError::server_error)?;
                        return allowed.map_err(|(reason, _)| FleetLockError::locked(reason));
                    }
                    // The coordinator has not seen the new request yet.
                    None
                }
                Some(record) if record.phase == RebootPhase::Draining => None,
                Some(record) => record.waits_for,
                None => (started_at.elapsed() >= COORDINATOR_TIMEOUT)
                    .then(|| "timed out waiting for this machine's rebootd to pick up the request".into()),
            };
            if let Some(reason) = reason {
                return Err(FleetLockError::locked(reason));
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
        if let Some(pause) = records.effective_pause(id).await? {
            return Ok(Some(format!("reboots are paused: {}", pause.reason)));
        }
        if let Err((reason, _)) = self.check_window() {
            return Ok(Some(reason));
        }
        let lock = RebootLock::new(self.client.clone(), &caller.group);
        let reboots = records.list_reboots().await?;
        if let Some((_, reason)) = rollout_blocker(&reboots, &lock.read().await?.semaphore, id) {
            return Ok(Some(reason));
        }
        Ok(self.check_blockers(FLEETLOCK_REASON).await.err())
    }
}

/// Deletes the machine's reboot request if a FleetLock client made it. The machine's rebootd then cancels the reboot.
pub(super) async fn withdraw_fleetlock_request(
    records: &RebootRecords,
    id: &MachineId,
) -> Result<(), RebootError> {
    let (request, _) = records.read_request(id).await?;
    if let Some((_, index)) = request.filter(|(request, _)| request.fleetlock) {
        records.remove_request(id, Some(index)).await?;
    }
    Ok(())
}
