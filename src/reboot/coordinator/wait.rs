//! The phases before the drain: waits for a request or trigger, for the window and for the lock.

use std::time::Duration;

use tokio::time::Instant;

use super::checks::rollout_blocker;
use super::{ActiveReboot, BLOCKED_RETRY_DELAY, RebootCoordinator};
use crate::clock::wall_time;
use crate::config::RebootStrategy;
use crate::model::RecordTime;
use crate::model::reboot::{RebootRecord, RebootRequest};
use crate::reboot::health;
use crate::reboot::host::RebootHost;
use crate::reboot::lifecycle::RebootEvent;
use crate::reboot::method::{self, RebootScope};
use crate::reboot::semaphore::SemaphoreError;
use crate::reboot::{RebootError, queue};

/// Longest wait on a watch before rereading the state, as a safety net.
const MAX_WATCH_WAIT: Duration = Duration::from_secs(60);
/// Interval for checking whether machines ahead in the queue have acquired the lock.
const QUEUE_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Why the reboot is blocked, and the delay until the next check.
type RetryReason = (String, Duration);

impl<H: RebootHost> RebootCoordinator<H> {
    /// Waits for a request or trigger and creates the reboot record.
    pub(super) async fn wait_for_request(&self, boot_id: &str) -> Result<ActiveReboot, RebootError> {
        let (request, request_index) = self.next_request().await?;
        self.verify_id_claim().await?;
        // Republish this machine's info, because the reboot forecast needs to know whether it currently runs an agent.
        self.publish_info(None).await?;
        let since = request.since.unwrap_or_else(|| RecordTime::new(wall_time()));
        let record = RebootRecord {
            request_index,
            hostname: Some(self.host.hostname()),
            // Recorded now in case the machine reboots before the next check.
            system_before: self
                .host
                .system_state()
                .await
                .ok()
                .filter(|state| !health::is_transitional(state)),
            now: request.now,
            fleetlock: request.fleetlock,
            ..RebootRecord::new(since, boot_id.to_string(), request.reason)
        };
        self.advance_phase(ActiveReboot::new(record, 0), RebootEvent::Requested).await
    }

    /// Waits for a request or trigger. The index is `None` for a trigger.
    async fn next_request(&self) -> Result<(RebootRequest, Option<u64>), RebootError> {
        loop {
            let (request, index) = self.records.read_request(&self.id).await?;
            if let Some((request, index)) = request {
                return Ok((request, Some(index)));
            }
            if let Some(trigger) = self.active_trigger().await? {
                return Ok((RebootRequest { reason: trigger.name, ..RebootRequest::default() }, None));
            }
            let key = self.records.group().request_key(&self.id);
            tokio::select! {
                () = self.wait_for_change(self.client.watch(&key, false, Some(index))) => {}
                result = self.wait_for_trigger() => result?,
            }
        }
    }

    /// Waits until reboots are allowed or this reboot is withdrawn.
    pub(super) async fn wait_for_window(
        &self,
        reboot: &mut ActiveReboot,
    ) -> Result<RebootEvent, RebootError> {
        loop {
            let (request, index) = self.records.read_request(&self.id).await?;
            if request.is_none() && self.active_trigger().await?.is_none() {
                return Ok(RebootEvent::Withdrawn);
            }
            reboot.record.now = request.is_some_and(|(request, _)| request.now);
            let (reason, delay) = match self.check_allowed(reboot).await? {
                Ok(()) => return Ok(RebootEvent::WindowOpened),
                Err(closed) => closed,
            };
            self.set_waiting(reboot, &reason).await?;
            self.track_lost_holders().await?;
            let group = self.records.group();
            let watch = |key: String| self.wait_for_change(self.client.watch(&key, false, Some(index)));
            tokio::select! {
                () = watch(group.request_key(&self.id)) => {}
                () = watch(group.pause_key()) => {}
                () = watch(group.machine_pause_key(&self.id)) => {}
                () = self.wait_until_triggers_gone() => {}
                () = tokio::time::sleep(delay.min(MAX_WATCH_WAIT)) => {}
            }
        }
    }

    /// Waits until the lock is held, the window closes or the reboot is withdrawn.
    pub(super) async fn wait_for_lock(&self, reboot: &mut ActiveReboot) -> Result<RebootEvent, RebootError> {
        let mut free_since = None;
        if let Some((until, _)) = reboot.backoff.take() {
            self.back_off(until).await;
        }
        self.lock.apply_percentage(&self.records).await?;
        loop {
            let (request, _) = self.records.read_request(&self.id).await?;
            if request.is_none() && self.active_trigger().await?.is_none() {
                return Ok(RebootEvent::Withdrawn);
            }
            reboot.record.now = request.is_some_and(|(request, _)| request.now);
            if self.check_allowed(reboot).await?.is_err() {
                self.abandon_lock(reboot).await?;
                return Ok(RebootEvent::Closed);
            }
            // Cheap check first: many machines may wait for one slot.
            let snapshot = self.lock.read().await?;
            if self.needs_lock()
                && let Err(full) = snapshot.semaphore.clone().acquire(&self.id)
            {
                free_since = None;
                if !self.release_lost_holder(&snapshot.semaphore).await? {
                    self.set_ready_waiting(reboot, &full.to_string()).await?;
                    self.wait_for_lock_change(snapshot.index).await;
                }
                continue;
            }
            if let Err((blocker, delay)) = self.check_before_lock(reboot).await? {
                free_since = None;
                self.abandon_lock(reboot).await?;
                self.set_waiting(reboot, &blocker).await?;
                self.back_off(Instant::now() + delay).await;
                continue;
            }
            if !self.needs_lock() {
                return Ok(RebootEvent::Granted);
            }
            let free_for = free_since.get_or_insert_with(Instant::now).elapsed();
            let free = snapshot.semaphore.free_slots();
            let reboots = self.records.list_reboots().await?;
            let ahead = queue::machines_ahead(&reboots, &self.id, reboot.record.since, free, free_for);
            if !ahead.is_empty() && !snapshot.semaphore.is_held_by(&self.id) {
                let names = ahead.iter().map(|id| id.as_str()).collect::<Vec<_>>().join(", ");
                self.set_ready_waiting(reboot, &format!("queued behind {names}")).await?;
                tokio::time::sleep(QUEUE_POLL_INTERVAL).await;
                continue;
            }
            if !reboot.record.took_lock && snapshot.semaphore.is_held_by(&self.id) {
                // An operator or another program acquired the slot for this machine.
                return Ok(RebootEvent::Granted);
            }
            if !reboot.record.took_lock || reboot.needs_write {
                // Record the intent first, so that after a crash the coordinator knows that the slot is its own.
                reboot.record.took_lock = true;
                self.write_record(reboot).await?;
            } else {
                self.verify_id_claim().await?;
            }
            match self.lock.acquire(&self.id).await {
                Ok(_) => return Ok(RebootEvent::Granted),
                // Another machine won the race.
                Err(RebootError::Semaphore(SemaphoreError::Full { .. })) => reboot.record.took_lock = false,
                Err(error) => return Err(error),
            }
        }
    }

    /// Checks for absent lock holders if all slots are taken. Called outside the reboot window, so that their
    /// `lost_after` timers keep running.
    async fn track_lost_holders(&self) -> Result<(), RebootError> {
        if self.needs_lock() && self.settings.lost_after.is_some() {
            let semaphore = self.lock.read().await?.semaphore;
            if semaphore.clone().acquire(&self.id).is_err() {
                self.release_lost_holder(&semaphore).await?;
            }
        }
        Ok(())
    }

    /// Releases the slot if this coordinator acquired it, and clears `took_lock`. The slot may be held even while the
    /// stored phase is still a waiting phase.
    pub(super) async fn abandon_lock(&self, reboot: &mut ActiveReboot) -> Result<(), RebootError> {
        self.release_lock(reboot).await?;
        reboot.record.took_lock = false;
        Ok(())
    }

    pub(super) fn needs_lock(&self) -> bool {
        self.settings.strategy != RebootStrategy::Reboot
    }

    /// Checks the conditions for acquiring the lock. Notes the system state and the local store member in the record.
    async fn check_before_lock(
        &self,
        reboot: &mut ActiveReboot,
    ) -> Result<Result<(), RetryReason>, RebootError> {
        let retry_delay = self.settings.check_interval;
        let state = match self.host.system_state().await {
            Ok(state) => state,
            Err(error) => return Ok(Err((error.to_string(), retry_delay))),
        };
        if health::is_transitional(&state) {
            return Ok(Err((format!("the system state is {state}"), retry_delay)));
        }
        if let Some(inhibitor) = self.describe_inhibitors().await? {
            return Ok(Err((inhibitor, retry_delay)));
        }
        // Do not drain if the configured method is unavailable.
        if let Err(reason) =
            method::choose(self.settings.method, RebootScope::All, self.host.capabilities().await)
        {
            return Ok(Err((reason.into(), retry_delay)));
        }
        if let Some(stopped) = rollout_blocker(&self.records, &self.lock, &self.id).await? {
            return Ok(Err((stopped, retry_delay)));
        }
        if let Some(command) = self.blocking_run().await? {
            return Ok(Err((command, retry_delay)));
        }
        reboot.record.system_before = Some(state);
        let members = self.probe_members().await?;
        reboot.record.member = members.iter().find(|member| member.is_local).map(|member| member.id.clone());
        if let Err(reason) = self.check_quorum(&members, |_, _, _| true).await? {
            return Ok(Err((reason, retry_delay)));
        }
        Ok(self.check_blockers(&reboot.record.reason).await.map_err(|reason| (reason, BLOCKED_RETRY_DELAY)))
    }

    /// Waits until the lock, request or group pause changes after `index`, the triggers disappear, or a timeout passes.
    async fn wait_for_lock_change(&self, index: u64) {
        let request = self.records.group().request_key(&self.id);
        // Windows and absence timers produce no watch events, so poll more often.
        let needs_polling = !self.settings.windows.is_empty() || self.settings.lost_after.is_some();
        let max_wait = if needs_polling {
            self.settings.check_interval.max(Duration::from_secs(5))
        } else {
            MAX_WATCH_WAIT
        };
        tokio::select! {
            () = self.wait_for_change(self.client.watch(self.lock.key(), false, Some(index))) => {}
            () = self.wait_for_change(self.client.watch(&request, false, Some(index))) => {}
            () = self.wait_for_change(self.client.watch(&self.records.group().pause_key(), false, Some(index))) => {}
            () = self.wait_until_triggers_gone() => {}
            () = tokio::time::sleep(max_wait) => {}
        }
    }

    /// Describes the logind inhibitors that block a shutdown, if any.
    pub(super) async fn describe_inhibitors(&self) -> Result<Option<String>, RebootError> {
        let inhibitors = self.host.inhibitors().await?;
        Ok((!inhibitors.is_empty()).then(|| inhibitors.join("; ")))
    }
}
