//! The phases before the drain: waits for a request or trigger, for the window and for the lock.

use std::pin::pin;
use std::time::Duration;

use tokio::time::Instant;

use muster_base::clock::wall_time;
use muster_config::RebootStrategy;
use muster_model::RecordTime;
use muster_model::records::reboot::{RebootPhase, RebootRecord, RebootRequest};

use super::{ActiveReboot, RebootCoordinator};
use crate::RebootError;
use crate::host::RebootHost;
use crate::lock::LockSnapshot;
use crate::policy::health;
use crate::policy::lifecycle::RebootEvent;
use crate::policy::outline::QueueOutline;
use crate::policy::queue::{QueueSortKey, RebootQueueState};
use crate::policy::semaphore::SemaphoreError;

/// Maximum time to wait for a watch event. The reboot state is then read from the store again, in case a change was
/// missed.
const MAX_WATCH_WAIT: Duration = Duration::from_secs(60);
/// Maximum time to wait for a watch event while reboots are paused or the reboot window is closed. The state is then
/// read again.
const MAX_WATCH_WAIT_WHILE_PAUSED: Duration = Duration::from_secs(10 * 60);
/// Time after which a write that has timed out is no longer expected to take effect.
const LATE_WRITE_DELAY: Duration = Duration::from_secs(15);
/// Interval for polling two conditions that cannot be watched: whether the reboot window is open, and whether a holder
/// of the reboot lock has gone offline.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// A machine far back in the reboot queue checks for offline lock holders only once in this many polls of the lock.
pub(super) const POLLS_BETWEEN_OFFLINE_CHECKS: u32 = 10;
/// Maximum number of reboot records to read one by one when looking for a waiting machine further ahead in the reboot
/// queue. After that many, the whole queue is reloaded.
const MAX_PREDECESSOR_READS: usize = 32;
/// Status text that a machine stores while it waits in the reboot queue. The text names no other machine, so it needs no
/// update when the queue advances.
pub(super) const QUEUED_STATUS_TEXT: &str = "queued behind machines that have waited longer";

/// A machine further ahead in the reboot queue. Its reboot record is watched to detect when the queue advances.
pub(super) struct QueuePredecessor {
    pub key: QueueSortKey,
    pub state: RebootQueueState,
}

impl<H: RebootHost> RebootCoordinator<H> {
    /// Waits for a request or trigger and creates the reboot record.
    pub(super) async fn wait_for_request(&self, boot_id: &str) -> Result<ActiveReboot, RebootError> {
        let mut next_request = pin!(self.next_request());
        let (request, request_index) = match tokio::time::timeout(LATE_WRITE_DELAY, &mut next_request).await {
            Ok(request) => request?,
            Err(_) => {
                self.remove_late_record(boot_id).await?;
                next_request.await?
            }
        };
        self.context.wait_until_machine_id_available().await?;
        // Republish this machine's info, because the reboot forecast needs to know whether it currently runs an agent.
        self.info.publish(None).await?;
        let since = request.since.unwrap_or_else(|| RecordTime::new(wall_time()));
        let record = RebootRecord {
            request_index,
            hostname: Some(self.context.host.hostname()),
            // Record the system state now, in case the machine reboots before the precondition checks record it.
            system_state_before: self
                .context
                .host
                .system_state()
                .await
                .ok()
                .filter(|state| !health::is_starting_or_stopping(state)),
            ignore_windows: request.ignore_windows,
            via_fleetlock: request.via_fleetlock,
            ..RebootRecord::new(since, boot_id.to_string(), request.reason)
        };
        self.advance_phase(ActiveReboot::new(record, 0), RebootEvent::Requested).await
    }

    /// Removes the record of a reboot that was cancelled after the record's creation had timed out.
    async fn remove_late_record(&self, boot_id: &str) -> Result<(), RebootError> {
        let (records, id) = (&self.context.records, &self.context.id);
        if let Some((record, index)) = records.read_reboot_record(id).await?
            && record.phase == RebootPhase::WaitingForWindow
            && record.boot_id == boot_id
        {
            records.remove_record_if_unchanged(id, index).await?;
        }
        Ok(())
    }

    /// Waits for a reboot request or a local trigger. Returns the request and its store index. The index is `None` if a
    /// local trigger caused the reboot.
    async fn next_request(&self) -> Result<(RebootRequest, Option<u64>), RebootError> {
        loop {
            let (request, index) = self.context.records.read_request(&self.context.id).await?;
            if let Some((request, index)) = request {
                return Ok((request, Some(index)));
            }
            if let Some(trigger) = self.triggers.due_trigger().await? {
                return Ok((RebootRequest { reason: trigger.description, ..RebootRequest::default() }, None));
            }
            let key = self.context.records.group().request_key(&self.context.id);
            tokio::select! {
                () = self.context.wait_for_change(self.context.client.watch(&key, false, Some(index))) => {}
                result = self.triggers.wait_for_trigger() => result?,
            }
        }
    }

    /// Waits until reboots are allowed or this reboot is withdrawn.
    pub(super) async fn wait_for_window(
        &self,
        reboot: &mut ActiveReboot,
    ) -> Result<RebootEvent, RebootError> {
        loop {
            let (request, index) = self.context.records.read_request(&self.context.id).await?;
            if request.is_none() && self.triggers.due_trigger().await?.is_none() {
                return Ok(RebootEvent::Withdrawn);
            }
            reboot.record.ignore_windows = request.is_some_and(|(request, _)| request.ignore_windows);
            let was_open = self.context.check_window().is_ok();
            let (reason, delay) = match self.context.check_pause_and_window(&reboot.record).await? {
                Ok(()) => return Ok(RebootEvent::WindowOpened),
                Err(closed) => closed,
            };
            self.set_wait_reason(reboot, &reason).await?;
            self.evict_offline_holder_if_lock_full().await?;
            let max_wait =
                self.context.settings().lost_after.map_or(MAX_WATCH_WAIT_WHILE_PAUSED, |lost_after| {
                    (lost_after / POLLS_BETWEEN_OFFLINE_CHECKS)
                        .clamp(MAX_WATCH_WAIT, MAX_WATCH_WAIT_WHILE_PAUSED)
                });
            tokio::select! {
                () = self.wait_for_request_change(index) => {}
                () = self.wait_for_pause_change(index) => {}
                () = self.wait_for_window_change(was_open) => {}
                () = tokio::time::sleep(delay.min(max_wait)) => {}
            }
        }
    }

    /// Waits until the reboot window opens or closes, or the policy changes. It polls, because the wall clock may jump.
    pub(super) async fn wait_for_window_change(&self, was_open: bool) {
        let mut settings = self.context.live_settings.subscribe();
        while self.context.check_window().is_ok() == was_open {
            if tokio::time::timeout(POLL_INTERVAL, settings.changed()).await.is_ok() {
                return;
            }
        }
    }

    async fn wait_for_pause_change(&self, index: u64) {
        let group = self.context.records.group();
        let watch =
            |key: String| self.context.wait_for_change(self.context.client.watch(&key, false, Some(index)));
        tokio::select! {
            () = watch(group.pause_key()) => {}
            () = watch(group.machine_pause_key(&self.context.id)) => {}
        }
    }

    /// Waits until the lock is held, the window closes or the reboot is withdrawn.
    pub(super) async fn wait_for_lock(&self, reboot: &mut ActiveReboot) -> Result<RebootEvent, RebootError> {
        if let Some((until, _)) = reboot.backoff.take() {
            self.sleep_unless_cancelled(until).await;
        }
        reboot.queue.reset_free_slot_timer();
        // Applying a percentage limit reads all machines of the group, so skip it while this machine is known to be far
        // back in the queue.
        let mut is_percentage_applied = false;
        loop {
            let (request, index) = self.context.records.read_request(&self.context.id).await?;
            if request.is_none() && self.triggers.due_trigger().await?.is_none() {
                return Ok(RebootEvent::Withdrawn);
            }
            let request = request.as_ref().map(|(request, _)| request);
            reboot.record.ignore_windows = request.is_some_and(|request| request.ignore_windows);
            if self.context.check_pause_and_window(&reboot.record).await?.is_err() {
                self.release_lock_and_clear_flag(reboot).await?;
                return Ok(RebootEvent::WindowClosed);
            }
            if self.needs_lock() && !reboot.queue.has_loaded_queue() {
                if self.wait_far_back(reboot, index).await? {
                    continue;
                }
                self.load_reboot_queue(reboot, &[RebootQueueState::Queued, RebootQueueState::Blocked])
                    .await?;
            }
            if !is_percentage_applied && reboot.queue.is_near_front() {
                self.context.lock.apply_percentage_limit(&self.context.records).await?;
                is_percentage_applied = true;
            }
            if self.needs_lock() && self.wait_in_queue(reboot, index).await? {
                continue;
            }
            if let Err((blocker, delay)) = self.check_preconditions(reboot, request).await? {
                reboot.queue.reset_free_slot_timer();
                self.release_lock_and_clear_flag(reboot).await?;
                self.set_wait_reason(reboot, blocker).await?;
                self.sleep_unless_cancelled(Instant::now() + delay.max(reboot.queue.poll_interval())).await;
                continue;
            }
            let Some(snapshot) = self.confirm_next_in_queue(reboot).await? else { continue };
            // An operator or another program may have acquired the slot for this machine.
            if !self.needs_lock()
                || !reboot.record.took_lock && snapshot.semaphore.is_held_by(&self.context.id)
            {
                reboot.record.external_lock = self.needs_lock();
                return Ok(RebootEvent::Granted);
            }
            if !reboot.record.took_lock || reboot.needs_write {
                // Store `took_lock` before acquiring the lock, so that after a crash rebootd knows that it must release
                // it.
                reboot.record.took_lock = true;
                self.write_record(reboot).await?;
            } else {
                self.context.wait_until_machine_id_available().await?;
            }
            match self.context.lock.acquire(&self.context.id).await {
                Ok(_) => return Ok(RebootEvent::Granted),
                // Another machine won the race.
                Err(RebootError::Semaphore(SemaphoreError::Full { .. })) => reboot.record.took_lock = false,
                Err(error) => return Err(error),
            }
        }
    }

    /// Reads the reboot lock and updates this machine's estimated position in the reboot queue.
    async fn observe_lock(&self, reboot: &mut ActiveReboot) -> Result<LockSnapshot, RebootError> {
        let snapshot = self.context.lock.read().await?;
        let lock_index = snapshot.modified_index.unwrap_or(0);
        reboot.queue.observe_lock(&snapshot.semaphore, lock_index, self.context.started_at.elapsed());
        Ok(snapshot)
    }

    async fn load_reboot_queue(
        &self,
        reboot: &mut ActiveReboot,
        states: &[RebootQueueState],
    ) -> Result<(), RebootError> {
        let records = self.context.records.list_reboot_records().await?;
        reboot.queue.load_queue(&records, &(reboot.record.since, self.context.id.clone()), states);
        self.publish_outline(QueueOutline::new(&records, None)).await;
        Ok(())
    }

    /// Returns the state of the reboot lock if this machine may take the lock now, and otherwise `None`. Reads all
    /// reboot records to confirm that this machine is next in the queue, and that no unhealthy machine blocks the
    /// group's reboots.
    async fn confirm_next_in_queue(
        &self,
        reboot: &mut ActiveReboot,
    ) -> Result<Option<LockSnapshot>, RebootError> {
        // Read the lock again: another machine may have taken the free slot during the precondition checks.
        if self.needs_lock() && self.context.lock.read().await?.semaphore.acquire(&self.context.id).is_err() {
            return Ok(None);
        }
        let records = self.context.records.list_reboot_records().await?;
        let own = (reboot.record.since, self.context.id.clone());
        reboot.queue.load_queue(&records, &own, &[RebootQueueState::Queued]);
        let snapshot = self.observe_lock(reboot).await?;
        // The next `check_preconditions` reports a stuck machine.
        if reboot.find_stuck_in_listing(&records, &snapshot.semaphore, &self.context.id).is_some() {
            return Ok(None);
        }
        if !self.needs_lock()
            || snapshot.semaphore.is_held_by(&self.context.id)
            || reboot.queue.may_acquire(self.context.started_at.elapsed())
        {
            self.publish_outline(QueueOutline::new(&records, Some(&own))).await;
            return Ok(Some(snapshot));
        }
        self.report_queued(reboot, &snapshot).await?;
        Ok(None)
    }

    /// Finds a machine that is ahead in the reboot queue and still waits for the lock. Machines that turn out to have
    /// left the queue are removed from the local copy of the queue.
    async fn find_predecessor(
        &self,
        reboot: &mut ActiveReboot,
    ) -> Result<Option<QueuePredecessor>, RebootError> {
        for _ in 0..MAX_PREDECESSOR_READS {
            let Some(key) = reboot.queue.predecessor_to_watch() else { return Ok(None) };
            let record =
                self.context.records.read_reboot_records(vec![key.1.clone()]).await?.into_values().next();
            let record = record.filter(|(record, _)| record.since == key.0);
            match record.map_or(RebootQueueState::Left, |(record, _)| RebootQueueState::from_record(&record))
            {
                state @ (RebootQueueState::Queued | RebootQueueState::Blocked) => {
                    return Ok(Some(QueuePredecessor { key, state }));
                }
                RebootQueueState::Rebooting => {
                    reboot.queue.record_lock_taken_by(key, self.context.started_at.elapsed())
                }
                RebootQueueState::Suspended | RebootQueueState::Left => reboot.queue.remove(&key),
            }
        }
        self.load_reboot_queue(reboot, &[RebootQueueState::Queued]).await?;
        Ok(reboot
            .queue
            .predecessor_to_watch()
            .map(|key| QueuePredecessor { key, state: RebootQueueState::Queued }))
    }

    /// Waits for the reboot queue to change after store index `index`.
    ///
    /// Returns true after waiting; the caller must then check the queue again. Returns false without waiting if this
    /// machine should try to take the reboot lock now.
    async fn wait_in_queue(&self, reboot: &mut ActiveReboot, index: u64) -> Result<bool, RebootError> {
        let mut snapshot = self.observe_lock(reboot).await?;
        let predecessor = self.find_predecessor(reboot).await?;
        let should_try = |reboot: &ActiveReboot, snapshot: &LockSnapshot| {
            // If a precondition blocks the machine ahead in the queue, it probably blocks this one too. Checking the
            // preconditions costs less than reading the whole queue.
            let needs_checks = RebootQueueState::from_record(&reboot.record) == RebootQueueState::Blocked
                || predecessor
                    .as_ref()
                    .is_some_and(|predecessor| predecessor.state == RebootQueueState::Blocked);
            snapshot.semaphore.is_held_by(&self.context.id)
                || reboot.queue.may_acquire(self.context.started_at.elapsed())
                || reboot.queue.has_free_slot() && needs_checks
        };
        if should_try(reboot, &snapshot) {
            return Ok(false);
        }
        let is_near_front = reboot.queue.is_near_front();
        // These watches stay open across polls, because dropping a watch closes its connection.
        let mut interrupted = pin!(async {
            tokio::select! {
                () = self.wait_for_request_change(index) => {}
                () = self.wait_for_predecessor(predecessor.as_ref(), index) => {}
                () = self.wait_for_pause_change(index), if is_near_front => {}
                () = self.wait_for_window_change(self.context.check_window().is_ok()) => {}
            }
        });
        for poll in 0_u32.. {
            let checks_holders =
                !reboot.queue.has_free_slot() && poll.is_multiple_of(POLLS_BETWEEN_OFFLINE_CHECKS);
            if checks_holders && self.reaper.evict_offline_lock_holder(&snapshot.semaphore).await? {
                break;
            }
            self.report_queued(reboot, &snapshot).await?;
            tokio::select! {
                () = &mut interrupted => break,
                () = self.wait_for_lock_change(reboot, snapshot.index) => {}
            }
            snapshot = self.observe_lock(reboot).await?;
            let is_behind = predecessor
                .as_ref()
                .is_some_and(|predecessor| reboot.queue.is_queued_behind(&predecessor.key));
            if !is_behind || reboot.queue.is_near_front() || should_try(reboot, &snapshot) {
                break;
            }
        }
        Ok(true)
    }

    /// Records in the store that this machine is queued for the reboot lock. If the machine is near the front of the
    /// queue, its status text also names the current lock holders.
    async fn report_queued(
        &self,
        reboot: &mut ActiveReboot,
        snapshot: &LockSnapshot,
    ) -> Result<(), RebootError> {
        let keepalive_at = reboot.queue.keepalive_due_at(reboot.index);
        reboot.needs_write |= keepalive_at.is_some_and(|at| at <= self.context.started_at.elapsed());
        match snapshot.semaphore.clone().acquire(&self.context.id) {
            Err(full) if reboot.queue.is_near_front() => {
                self.mark_ready_to_reboot(reboot, &full.to_string()).await
            }
            // Skip the status write: a slot is free, so the queue is about to advance.
            Ok(_) if reboot.record.checks_passed && !reboot.needs_write => Ok(()),
            _ => self.mark_ready_to_reboot(reboot, QUEUED_STATUS_TEXT).await,
        }
    }

    /// Waits until `predecessor`, a machine ahead in the reboot queue, changes its state after store index `index`.
    /// Waits forever if `predecessor` is `None`.
    pub(super) async fn wait_for_predecessor(&self, predecessor: Option<&QueuePredecessor>, index: u64) {
        let Some(QueuePredecessor { key: (_, id), state }) = predecessor else {
            return std::future::pending().await;
        };
        let watch =
            self.context.client.watch(&self.context.records.group().record_key(id), false, Some(index));
        let has_changed = |value: &str| {
            !serde_json::from_str(value).is_ok_and(|record| RebootQueueState::from_record(&record) == *state)
        };
        self.context.wait_for_matching_value(watch, has_changed).await;
    }

    /// Frees a slot of a full reboot lock by evicting a holder that has been offline for longer than `lost_after`.
    /// Called while this machine waits for its reboot window.
    async fn evict_offline_holder_if_lock_full(&self) -> Result<(), RebootError> {
        if self.needs_lock() && self.context.settings().lost_after.is_some() {
            let semaphore = self.context.lock.read().await?.semaphore;
            if semaphore.clone().acquire(&self.context.id).is_err() {
                self.reaper.evict_offline_lock_holder(&semaphore).await?;
            }
        }
        Ok(())
    }

    /// Releases the reboot lock if this coordinator acquired it, and clears `took_lock` in the reboot record.
    ///
    /// The machine may hold the lock even if its record is in a waiting phase: rebootd may have failed after it took
    /// the lock and before it stored the next phase.
    pub(super) async fn release_lock_and_clear_flag(
        &self,
        reboot: &mut ActiveReboot,
    ) -> Result<(), RebootError> {
        self.release_lock(reboot).await?;
        reboot.record.took_lock = false;
        Ok(())
    }

    pub(super) fn needs_lock(&self) -> bool {
        self.context.settings().strategy != RebootStrategy::Reboot
    }

    /// Waits until the reboot lock may have changed. `index` is the store index at which the lock was last read.
    async fn wait_for_lock_change(&self, reboot: &ActiveReboot, index: u64) {
        let queue = &reboot.queue;
        let is_watching = queue.is_near_front() || queue.has_free_slot();
        let max_wait = if !is_watching {
            queue.poll_interval()
        } else if self.context.settings().lost_after.is_some() && !queue.has_free_slot() {
            self.context.settings().check_interval.max(POLL_INTERVAL)
        } else {
            MAX_WATCH_WAIT
        };
        let deadlines = queue.earliest_acquire_time().into_iter().chain(queue.keepalive_due_at(reboot.index));
        let wake_at = deadlines.fold(self.context.started_at.elapsed() + max_wait, Duration::min);
        tokio::select! {
            () = self.context.wait_for_change(self.context.client.watch(self.context.lock.key(), false, Some(index))), if is_watching => {}
            () = tokio::time::sleep_until(self.context.started_at + wake_at) => {}
        }
    }
}
