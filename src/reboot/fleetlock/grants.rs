//! Handles FleetLock requests with the same lock, windows, pauses and checks as other reboots. A request for the local
//! machine runs through all phases; the client performs only the reboot itself.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::Instant;

use muster_base::clock::wall_time;
use muster_base::ids::MachineId;
use muster_base::process;
use muster_model::RecordTime;
use muster_model::records::budget::BudgetSlot;
use muster_model::records::machine::zincati_id;
use muster_model::records::reboot::{RebootPhase, RebootRecord, RebootRequest};
use muster_schedule::disruption;

use crate::fleetlock::{FleetLockClient, FleetLockError};
use crate::host::RebootHost;
use crate::lock::RebootLock;
use crate::overview::RebootGroupStatus;
use crate::policy::health::find_stuck_machine;
use crate::rebootd::context::RebootdContext;
use crate::rebootd::known_machines::KnownMachineCache;
use crate::rebootd::lost_holders::LostHolderReaper;
use crate::rebootd::quorum::QuorumCheck;
use crate::records::RebootRecords;
use crate::{RebootError, metrics};

/// Maximum time that a FleetLock handler waits for this machine's reboot coordinator to notice a new or withdrawn reboot
/// request.
const REQUEST_PICKUP_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

const FLEETLOCK_REBOOT_REASON: &str = "requested through FleetLock";

/// Drop guard that withdraws a FleetLock client's reboot request if the client disconnects before it gets a response.
struct FleetLockRequestGuard {
    records: RebootRecords,
    id: MachineId,
    is_answered: bool,
}

impl Drop for FleetLockRequestGuard {
    fn drop(&mut self) {
        if self.is_answered {
            return;
        }
        let (records, id) = (self.records.clone(), self.id.clone());
        process::spawn(async move {
            tracing::info!("FleetLock client disconnected; withdrawing its request");
            if let Err(error) = withdraw_fleetlock_request(&records, &id).await {
                tracing::warn!(%error, "cannot withdraw the request of a disconnected FleetLock client; the reboot stays requested");
            }
        });
    }
}

pub struct FleetLockGrants<H> {
    context: Arc<RebootdContext<H>>,
    machines: Arc<KnownMachineCache<H>>,
    reaper: Arc<LostHolderReaper<H>>,
    quorum: QuorumCheck<H>,
    /// Ensures that requests from other machines are handled one at a time.
    grant_mutex: Mutex<()>,
}

impl<H: RebootHost> FleetLockGrants<H> {
    pub(crate) fn new(
        context: Arc<RebootdContext<H>>,
        machines: Arc<KnownMachineCache<H>>,
        reaper: Arc<LostHolderReaper<H>>,
    ) -> Self {
        let quorum = QuorumCheck::new(context.clone(), machines.clone());
        Self { context, machines, reaper, quorum, grant_mutex: Mutex::default() }
    }

    /// Handles a FleetLock client's request for permission to reboot. If the client runs on this machine, first moves
    /// the units away, which can take a long time.
    ///
    /// # Errors
    /// The lock is taken, reboots are not allowed now, or the store is unavailable.
    pub async fn grant_reboot(&self, caller: &FleetLockClient) -> Result<(), FleetLockError> {
        let outcome = self.try_grant_reboot(caller).await;
        if outcome.as_ref().is_err_and(|refusal| refusal.status.is_server_error()) {
            self.reaper.reset_offline_timers().await;
        }
        outcome
    }

    async fn try_grant_reboot(&self, caller: &FleetLockClient) -> Result<(), FleetLockError> {
        let lock = self.client_group_lock(caller).await?;
        let id = self.resolve_client_machine_id(caller, &lock).await?;
        if id == self.context.id {
            return self.grant_local_reboot().await;
        }
        // Cheap check first: thousands of clients may compete for one slot.
        self.require_free_slot(&lock, &id).await?;
        // Serialize grants, so that each sees the slots taken before it.
        let _guard = self.grant_mutex.lock().await;
        self.require_free_slot(&lock, &id).await?;
        // Check for a reboot in progress before acquiring the lock. Otherwise the error path below would release a slot
        // that the machine's own rebootd holds.
        if let Some(record) =
            self.find_reboot_in_any_group(&id).await.map_err(FleetLockError::server_error)?
        {
            return Err(FleetLockError::locked(format!(
                "the machine's rebootd already has a reboot in progress: {}",
                record.reason
            )));
        }
        if let Err(refusal) = self.acquire_lock_for_client(caller, &lock, &id).await {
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
    async fn acquire_lock_for_client(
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
        self.quorum
            .check_quorum_without_machine(id)
            .await
            .map_err(FleetLockError::server_error)?
            .map_err(FleetLockError::locked)?;
        let slot = BudgetSlot {
            machine: Some(id.clone()),
            ..self.context.budget_slot(id.to_string(), FLEETLOCK_REBOOT_REASON)
        };
        disruption::reserve_slots(&self.context.client, &[slot])
            .await
            .map_err(|error| FleetLockError::locked(error.to_string()))?;
        Ok(())
    }

    async fn find_reboot_in_any_group(&self, id: &MachineId) -> Result<Option<RebootRecord>, RebootError> {
        let keys =
            self.context.records.list_groups().await?.iter().map(|group| group.record_key(id)).collect();
        let files = self.context.records.read_keys_recursively(keys).await?;
        Ok(files.values().next().and_then(|file| serde_json::from_str(&file.value).ok()))
    }

    /// Checks that the reboot lock has a free slot for machine `id`. If the lock is full, first tries to free the slot
    /// of a machine that has been offline for longer than the `lost_after` setting.
    async fn require_free_slot(&self, lock: &RebootLock, id: &MachineId) -> Result<(), FleetLockError> {
        let semaphore = lock.read().await.map_err(FleetLockError::server_error)?.semaphore;
        let Err(full) = semaphore.clone().acquire(id) else { return Ok(()) };
        let is_own_group = lock.key() == self.context.lock.key();
        if is_own_group
            && self
                .reaper
                .evict_offline_lock_holder(&semaphore)
                .await
                .map_err(FleetLockError::server_error)?
        {
            return Ok(());
        }
        Err(FleetLockError::locked(full.to_string()))
    }

    /// Handles a FleetLock client's request to release its machine's slot in the reboot lock.
    ///
    /// If the slot was taken by that machine's rebootd and not by the client, the slot stays held and the call
    /// succeeds.
    ///
    /// # Errors
    /// The store is unavailable, or the reboot group is unknown. Also fails while rebootd uses the client's slot for a
    /// reboot; the client must retry after that reboot.
    pub async fn release_client_lock(&self, caller: &FleetLockClient) -> Result<(), FleetLockError> {
        let lock = self.client_group_lock(caller).await?;
        let id = self.resolve_client_machine_id(caller, &lock).await?;
        if id == self.context.id {
            return self.cancel_local_fleetlock_reboot().await;
        }
        let records = RebootRecords::new(self.context.client.clone(), caller.group.clone());
        match records.read_reboot_record(&id).await.map_err(FleetLockError::server_error)? {
            // rebootd is using the lock slot that the client acquired, and will not release it. The client must ask
            // again after that reboot.
            Some((record, _)) if !record.took_lock => Err(FleetLockError::locked(format!(
                "the machine's rebootd already has a reboot in progress: {}",
                record.reason
            ))),
            Some(_) => Ok(()),
            None => lock.release(&id).await.map(drop).map_err(FleetLockError::server_error),
        }
    }

    /// Cancels the reboot that a FleetLock client requested for this machine. Deletes the request, and then waits until
    /// the coordinator has aborted the reboot. Releasing the reboot lock is left to the coordinator, which knows whether
    /// it took the lock.
    async fn cancel_local_fleetlock_reboot(&self) -> Result<(), FleetLockError> {
        let boot_id = self.context.host.boot_id().map_err(FleetLockError::server_error)?;
        withdraw_fleetlock_request(&self.context.records, &self.context.id)
            .await
            .map_err(FleetLockError::server_error)?;
        let started_at = Instant::now();
        while started_at.elapsed() < REQUEST_PICKUP_TIMEOUT {
            let record = self
                .context
                .records
                .read_reboot_record(&self.context.id)
                .await
                .map_err(FleetLockError::server_error)?;
            let is_cancellable = |record: &RebootRecord| {
                // Also wait while a cancelled reboot is in the phase `Releasing`, because it may still hold the reboot
                // lock.
                let is_cleaning_up = record.phase == RebootPhase::Releasing && !record.has_rebooted();
                record.via_fleetlock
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
    pub async fn metrics(&self) -> Option<Result<String, String>> {
        if !self.context.settings().serves_metrics {
            return None;
        }
        let now = wall_time();
        let is_open = self.context.check_window().is_ok();
        let overview = RebootGroupStatus::read(&self.context.client, self.context.records.group()).await;
        Some(overview.map_err(|error| error.to_string()).and_then(|overview| {
            metrics::render(&overview, &self.context.id, is_open, now).map_err(|error| error.to_string())
        }))
    }

    /// Returns the machine id of a FleetLock client. The client sends either its machine id or an id that Zincati
    /// derives from the machine id.
    async fn resolve_client_machine_id(
        &self,
        caller: &FleetLockClient,
        lock: &RebootLock,
    ) -> Result<MachineId, FleetLockError> {
        let known = self
            .machines
            .get()
            .await
            .map_err(FleetLockError::server_error)?
            .by_client_id
            .get(&caller.id)
            .cloned();
        if let Some(id) = known {
            return Ok(id);
        }
        // The machine may be missing from the cache but hold the reboot lock, so search the holders too.
        let semaphore = lock.read().await.map_err(FleetLockError::server_error)?.semaphore;
        let holder = semaphore.holders().find(|holder| zincati_id(holder).as_ref() == Some(&caller.id));
        Ok(holder.unwrap_or(&caller.id).clone())
    }

    /// Returns the lock of the client's group. Fails if the group does not exist.
    async fn client_group_lock(&self, caller: &FleetLockClient) -> Result<RebootLock, FleetLockError> {
        let lock = RebootLock::new(self.context.client.clone(), &caller.group);
        lock.require_group_exists().await.map_err(|error| match error {
            RebootError::NoGroup(_) => FleetLockError {
                status: hyper::StatusCode::BAD_REQUEST,
                kind: "unknown_group",
                value: error.to_string(),
            },
            error => FleetLockError::server_error(error),
        })?;
        Ok(lock)
    }

    /// Handles a FleetLock client that runs on this machine. Stores a reboot request, and waits until the machine is
    /// drained and ready to reboot.
    async fn grant_local_reboot(&self) -> Result<(), FleetLockError> {
        let boot_id = self.context.host.boot_id().map_err(FleetLockError::server_error)?;
        let (request, _) = self
            .context
            .records
            .read_request(&self.context.id)
            .await
            .map_err(FleetLockError::server_error)?;
        match request {
            Some((request, _)) if !request.via_fleetlock => {
                return Err(FleetLockError::locked(format!(
                    "this machine already has a reboot request: {}",
                    request.reason
                )));
            }
            Some(_) => {}
            None => {
                let since = Some(RecordTime::new(wall_time()));
                let request = RebootRequest {
                    since,
                    reason: FLEETLOCK_REBOOT_REASON.into(),
                    via_fleetlock: true,
                    ..RebootRequest::default()
                };
                self.context
                    .records
                    .put_request(&self.context.id, &request)
                    .await
                    .map_err(FleetLockError::server_error)?;
            }
        }
        let mut pending = FleetLockRequestGuard {
            records: self.context.records.clone(),
            id: self.context.id.clone(),
            is_answered: false,
        };
        let outcome = self.wait_until_ready(&boot_id).await;
        if outcome.is_err() {
            withdraw_fleetlock_request(&self.context.records, &self.context.id)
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
            let (request, _) = self
                .context
                .records
                .read_request(&self.context.id)
                .await
                .map_err(FleetLockError::server_error)?;
            let Some((_, index)) = request.filter(|(request, _)| request.via_fleetlock) else {
                return Err(FleetLockError::locked(
                    "the FleetLock request was cancelled or replaced by another reboot request",
                ));
            };
            let record = self
                .context
                .records
                .read_reboot_record(&self.context.id)
                .await
                .map_err(FleetLockError::server_error)?;
            let reason = match record.map(|(record, _)| record) {
                Some(record)
                    if record.phase == RebootPhase::Leaving
                        && record.boot_id == boot_id
                        && record.checks_passed =>
                {
                    if record.request_index == Some(index) {
                        // The record may be old, so recheck the window and pauses.
                        let allowed = self
                            .context
                            .check_pause_and_window(&record)
                            .await
                            .map_err(FleetLockError::server_error)?;
                        return allowed.map_err(|(reason, _)| FleetLockError::locked(reason));
                    }
                    // The coordinator has not seen the new request yet.
                    None
                }
                Some(record) if record.phase == RebootPhase::Draining => None,
                Some(record) => record.blocked_by,
                None => (started_at.elapsed() >= REQUEST_PICKUP_TIMEOUT)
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
        let records = RebootRecords::new(self.context.client.clone(), caller.group.clone());
        if let Some(pause) = records.effective_pause(id).await? {
            return Ok(Some(format!("reboots are paused: {}", pause.reason)));
        }
        self.context.live_settings.refresh(&self.context.client).await?;
        if let Err((reason, _)) = self.context.check_window() {
            return Ok(Some(reason));
        }
        let lock = RebootLock::new(self.context.client.clone(), &caller.group);
        let reboots = records.list_reboot_records().await?;
        if let Some((_, reason)) = find_stuck_machine(&reboots, &lock.read().await?.semaphore, id) {
            return Ok(Some(reason));
        }
        Ok(self.context.check_configured_blockers(FLEETLOCK_REBOOT_REASON).await.err())
    }
}

/// Deletes the machine's reboot request if a FleetLock client made it. The machine's rebootd then cancels the reboot.
pub(crate) async fn withdraw_fleetlock_request(
    records: &RebootRecords,
    id: &MachineId,
) -> Result<(), RebootError> {
    let (request, _) = records.read_request(id).await?;
    if let Some((_, index)) = request.filter(|(request, _)| request.via_fleetlock) {
        records.remove_request(id, Some(index)).await?;
    }
    Ok(())
}
