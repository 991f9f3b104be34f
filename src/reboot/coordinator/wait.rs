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
        // The forecast of this reboot needs a current `has_agent`.
        self.publish_info(None).await?;
        let since = request.since.unwrap_or_else(|| RecordTime::new(wall_time()));
        let holder = RebootRecord {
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
        self.advance(ActiveReboot::new(holder, 0), RebootEvent::Requested).await
    }

    /// Waits for a request or trigger. The index is `None` for a trigger.
    async fn next_request(&self) -> Result<(RebootRequest, Option<u64>), RebootError> {
        loop {
            let (request, index) = self.records.request(&self.id).await?;
            if let Some((request, index)) = request {
                return Ok((request, Some(index)));
            }
            if let Some(sign) = self.active_trigger().await? {
                return Ok((RebootRequest { reason: sign.name, ..RebootRequest::default() }, None));
            }
            let key = self.records.group().request_key(&self.id);
            tokio::select! {
                () = self.wait_for_change(self.client.watch(&key, false, Some(index))) => {}
                asks = self.wait_for_trigger() => asks?,
            }
        }
    }

    /// Waits until reboots are allowed or this reboot is withdrawn.
    pub(super) async fn wait_for_window(&self, way: &mut ActiveReboot) -> Result<RebootEvent, RebootError> {
        loop {
            let (request, index) = self.records.request(&self.id).await?;
            if request.is_none() && self.active_trigger().await?.is_none() {
                return Ok(RebootEvent::Withdrawn);
            }
            way.record.now = request.is_some_and(|(request, _)| request.now);
            let (why, time) = match self.check_allowed(way).await? {
                Ok(()) => return Ok(RebootEvent::WindowOpened),
                Err(closed) => closed,
            };
            self.set_waiting(way, &why).await?;
            self.track_lost_holders().await?;
            let group = self.records.group();
            let watch = |key: String| self.wait_for_change(self.client.watch(&key, false, Some(index)));
            tokio::select! {
                () = watch(group.request_key(&self.id)) => {}
                () = watch(group.pause_key()) => {}
                () = watch(group.machine_pause_key(&self.id)) => {}
                () = self.wait_until_triggers_gone() => {}
                () = tokio::time::sleep(time.min(MAX_WATCH_WAIT)) => {}
            }
        }
    }

    /// Waits until the lock is held, the window closes or the reboot is withdrawn.
    pub(super) async fn wait_for_lock(&self, way: &mut ActiveReboot) -> Result<RebootEvent, RebootError> {
        let mut free_since = None;
        if let Some((until, _)) = way.backoff.take() {
            self.back_off(until).await;
        }
        self.lock.apply_percentage(&self.records).await?;
        loop {
            let (request, _) = self.records.request(&self.id).await?;
            if request.is_none() && self.active_trigger().await?.is_none() {
                return Ok(RebootEvent::Withdrawn);
            }
            way.record.now = request.is_some_and(|(request, _)| request.now);
            if self.check_allowed(way).await?.is_err() {
                self.abandon_lock(way).await?;
                return Ok(RebootEvent::Closed);
            }
            // Cheap check first: many machines may wait for one slot.
            let reading = self.lock.read().await?;
            if self.needs_lock()
                && let Err(full) = reading.semaphore.clone().acquire(&self.id)
            {
                free_since = None;
                if !self.release_lost_holder(&reading.semaphore).await? {
                    self.set_ready_waiting(way, &full.to_string()).await?;
                    self.wait_for_lock_change(reading.index).await;
                }
                continue;
            }
            if let Err((obstacle, time)) = self.check_before_lock(way).await? {
                free_since = None;
                self.abandon_lock(way).await?;
                self.set_waiting(way, &obstacle).await?;
                self.back_off(Instant::now() + time).await;
                continue;
            }
            if !self.needs_lock() {
                return Ok(RebootEvent::Granted);
            }
            let free_for = free_since.get_or_insert_with(Instant::now).elapsed();
            let free = reading.semaphore.available();
            let holders = self.records.reboots().await?;
            let first = queue::machines_ahead(&holders, &self.id, way.record.since, free, free_for);
            if !first.is_empty() && !reading.semaphore.holds(&self.id) {
                let names = first.iter().map(|id| id.as_str()).collect::<Vec<_>>().join(", ");
                self.set_ready_waiting(way, &format!("these have waited for longer: {names}")).await?;
                tokio::time::sleep(QUEUE_POLL_INTERVAL).await;
                continue;
            }
            if !way.record.took_lock && reading.semaphore.holds(&self.id) {
                // An operator or another program acquired the slot for this machine.
                return Ok(RebootEvent::Granted);
            }
            if !way.record.took_lock || way.needs_write {
                // Record the intent first, so that after a crash the coordinator knows that the slot is its own.
                way.record.took_lock = true;
                self.write_record(way).await?;
            } else {
                self.verify_id_claim().await?;
            }
            match self.lock.acquire(&self.id).await {
                Ok(_) => return Ok(RebootEvent::Granted),
                // Another machine won the race.
                Err(RebootError::Semaphore(SemaphoreError::Full { .. })) => way.record.took_lock = false,
                Err(error) => return Err(error),
            }
        }
    }

    /// Keeps tracking the absent holders of a full lock outside the reboot window.
    async fn track_lost_holders(&self) -> Result<(), RebootError> {
        if self.needs_lock() && self.settings.lost_after.is_some() {
            let semaphore = self.lock.read().await?.semaphore;
            if semaphore.clone().acquire(&self.id).is_err() {
                self.release_lost_holder(&semaphore).await?;
            }
        }
        Ok(())
    }

    /// Releases any slot that this coordinator acquired, even if the phase does not show it yet, and clears `took_lock`.
    pub(super) async fn abandon_lock(&self, way: &mut ActiveReboot) -> Result<(), RebootError> {
        self.release_lock(way).await?;
        way.record.took_lock = false;
        Ok(())
    }

    pub(super) fn needs_lock(&self) -> bool {
        self.settings.strategy != RebootStrategy::Reboot
    }

    /// Checks the conditions for acquiring the lock. Notes the system state and the local store member in the record.
    async fn check_before_lock(
        &self,
        way: &mut ActiveReboot,
    ) -> Result<Result<(), RetryReason>, RebootError> {
        let soon = self.settings.check_interval;
        let state = match self.host.system_state().await {
            Ok(state) => state,
            Err(error) => return Ok(Err((error.to_string(), soon))),
        };
        if health::is_transitional(&state) {
            return Ok(Err((format!("systemd says {state}"), soon)));
        }
        if let Some(inhibitor) = self.inhibitor().await? {
            return Ok(Err((inhibitor, soon)));
        }
        // Do not drain if the configured method is unavailable.
        if let Err(why) =
            method::choose(self.settings.method, RebootScope::All, self.host.capabilities().await)
        {
            return Ok(Err((why.into(), soon)));
        }
        if let Some(stopped) = rollout_blocker(&self.records, &self.lock, &self.id).await? {
            return Ok(Err((stopped, soon)));
        }
        if let Some(command) = self.blocking_run().await? {
            return Ok(Err((command, soon)));
        }
        way.record.system_before = Some(state);
        let members = self.probe_members().await?;
        way.record.member = members.iter().find(|member| member.is_local).map(|member| member.id.clone());
        if let Err(why) = self.check_quorum(&members, |_, _, _| true).await? {
            return Ok(Err((why, soon)));
        }
        Ok(self.check_blockers(&way.record.reason).await.map_err(|why| (why, BLOCKED_RETRY_DELAY)))
    }

    /// Waits until the lock, request or group pause changes after `index`, the triggers disappear, or a timeout passes.
    async fn wait_for_lock_change(&self, index: u64) {
        let request = self.records.group().request_key(&self.id);
        // Windows and absence timers produce no watch events, so poll more often.
        let soon = !self.settings.windows.is_empty() || self.settings.lost_after.is_some();
        let most =
            if soon { self.settings.check_interval.max(Duration::from_secs(5)) } else { MAX_WATCH_WAIT };
        tokio::select! {
            () = self.wait_for_change(self.client.watch(self.lock.key(), false, Some(index))) => {}
            () = self.wait_for_change(self.client.watch(&request, false, Some(index))) => {}
            () = self.wait_for_change(self.client.watch(&self.records.group().pause_key(), false, Some(index))) => {}
            () = self.wait_until_triggers_gone() => {}
            () = tokio::time::sleep(most) => {}
        }
    }

    /// Describes the logind inhibitors that block a shutdown, if any.
    pub(super) async fn inhibitor(&self) -> Result<Option<String>, RebootError> {
        let all = self.host.inhibitors().await?;
        Ok((!all.is_empty()).then(|| all.join("; ")))
    }
}
