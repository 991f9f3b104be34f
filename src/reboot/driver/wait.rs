//! Before the reboot: until one is wanted, until its time has come, and until the lock is won.

use std::time::Duration;

use tokio::time::Instant;

use super::obstacles::stopped_by;
use super::{BLOCKED, Driver, Way};
use crate::clock::wall_time;
use crate::config::Strategy;
use crate::model::Moment;
use crate::model::reboot::{Holder, Request};
use crate::reboot::gate;
use crate::reboot::host::Host;
use crate::reboot::lifecycle::Event;
use crate::reboot::method::{self, Need};
use crate::reboot::semaphore::SemaphoreError;
use crate::reboot::{RebootError, queue};

/// How long something may be watched without being looked at: a net below the watch, nothing more.
const WATCH_MAX: Duration = Duration::from_secs(60);
/// Between two looks at whether those that have waited for longer have taken the lock.
const COURTESY: Duration = Duration::from_millis(200);

/// What keeps a machine where it is, and for how long there is no point in asking again.
type Obstacle = (String, Duration);

impl<H: Host> Driver<H> {
    /// Waits until a reboot is wanted and writes that down.
    pub(super) async fn wanted(&self, boot_id: &str) -> Result<Way, RebootError> {
        let (request, request_index) = self.trigger().await?;
        let since = request.since.unwrap_or_else(|| Moment::new(wall_time()));
        let holder = Holder {
            request_index,
            hostname: Some(self.host.hostname()),
            // Should it go down before it has looked again.
            system_before: self.host.system_state().await.ok().filter(|state| !gate::in_transit(state)),
            now: request.now,
            fleetlock: request.fleetlock,
            ..Holder::new(since, boot_id.to_string(), request.reason)
        };
        self.advance(Way::new(holder, 0), Event::Requested).await
    }

    /// The request or the sign that asks for a reboot, and the index of the request.
    async fn trigger(&self) -> Result<(Request, Option<u64>), RebootError> {
        loop {
            let (request, index) = self.records.request(&self.id).await?;
            if let Some((request, index)) = request {
                return Ok((request, Some(index)));
            }
            if let Some(sign) = self.sign_asks().await? {
                return Ok((Request { reason: sign.name, ..Request::default() }, None));
            }
            let key = self.records.group().request(&self.id);
            tokio::select! {
                () = self.changes(self.client.watch(&key, false, Some(index))) => {}
                asks = self.sign_begins_to_ask() => asks?,
            }
        }
    }

    /// Waits until reboots are allowed, or nobody wants this one any longer.
    pub(super) async fn wait_for_window(&self, way: &mut Way) -> Result<Event, RebootError> {
        loop {
            let (request, index) = self.records.request(&self.id).await?;
            if request.is_none() && self.sign_asks().await?.is_none() {
                return Ok(Event::Withdrawn);
            }
            way.holder.now = request.is_some_and(|(request, _)| request.now);
            let (why, time) = match self.allowed(way).await? {
                Ok(()) => return Ok(Event::WindowOpened),
                Err(closed) => closed,
            };
            self.note(way, &why).await?;
            self.look_for_the_lost().await?;
            let group = self.records.group();
            let watch = |key: String| self.changes(self.client.watch(&key, false, Some(index)));
            tokio::select! {
                () = watch(group.request(&self.id)) => {}
                () = watch(group.pause()) => {}
                () = watch(group.pause_of(&self.id)) => {}
                () = self.signs_cease_to_ask() => {}
                () = tokio::time::sleep(time.min(WATCH_MAX)) => {}
            }
        }
    }

    /// Waits until the lock is held or nobody wants the reboot any longer.
    pub(super) async fn wait_for_lock(&self, way: &mut Way) -> Result<Event, RebootError> {
        let mut free_since = None;
        if let Some((until, _)) = way.rest.take() {
            self.rest(until).await;
        }
        self.lock.apply_share(&self.records).await?;
        loop {
            let (request, _) = self.records.request(&self.id).await?;
            if request.is_none() && self.sign_asks().await?.is_none() {
                return Ok(Event::Withdrawn);
            }
            way.holder.now = request.is_some_and(|(request, _)| request.now);
            if self.allowed(way).await?.is_err() {
                self.leave_to_others(way).await?;
                return Ok(Event::Closed);
            }
            // First what is cheap: many machines may wait for one slot.
            let reading = self.lock.read().await?;
            if self.needs_lock()
                && let Err(full) = reading.semaphore.clone().acquire(&self.id)
            {
                free_since = None;
                if !self.release_lost(&reading.semaphore).await? {
                    self.queue(way, &full.to_string()).await?;
                    self.lock_or_request_changes(reading.index).await;
                }
                continue;
            }
            if let Err((obstacle, time)) = self.ready_to_leave(way).await? {
                free_since = None;
                self.leave_to_others(way).await?;
                self.note(way, &obstacle).await?;
                self.rest(Instant::now() + time).await;
                continue;
            }
            if !self.needs_lock() {
                return Ok(Event::Granted);
            }
            let free_for = free_since.get_or_insert_with(Instant::now).elapsed();
            let free = reading.semaphore.available();
            let holders = self.records.holders().await?;
            let first = queue::first(&holders, &self.id, way.holder.since, free, free_for);
            if !first.is_empty() && !reading.semaphore.holds(&self.id) {
                let names = first.iter().map(|id| id.as_str()).collect::<Vec<_>>().join(", ");
                self.queue(way, &format!("these have waited for longer: {names}")).await?;
                tokio::time::sleep(COURTESY).await;
                continue;
            }
            if !way.holder.took_lock && reading.semaphore.holds(&self.id) {
                // Somebody has taken it for this machine, for reasons of their own.
                return Ok(Event::Granted);
            }
            if !way.holder.took_lock || way.is_unwritten {
                // Written before it is done: whoever finds the lock held after a crash knows whose it is.
                way.holder.took_lock = true;
                self.write(way).await?;
            } else {
                self.assert_ours().await?;
            }
            match self.lock.acquire(&self.id).await {
                Ok(_) => return Ok(Event::Granted),
                // Somebody else was faster.
                Err(RebootError::Semaphore(SemaphoreError::Full { .. })) => way.holder.took_lock = false,
                Err(error) => return Err(error),
            }
        }
    }

    /// Counts for how long holders of a full lock have been gone also while it is not the time for reboots.
    async fn look_for_the_lost(&self) -> Result<(), RebootError> {
        if self.needs_lock() && self.settings.lost_after.is_some() {
            let semaphore = self.lock.read().await?.semaphore;
            if semaphore.clone().acquire(&self.id).is_err() {
                self.release_lost(&semaphore).await?;
            }
        }
        Ok(())
    }

    /// Gives the lock back that was won a moment ago, before that could be written down.
    pub(super) async fn leave_to_others(&self, way: &mut Way) -> Result<(), RebootError> {
        self.give_back(way).await?;
        way.holder.took_lock = false;
        Ok(())
    }

    /// Whether the machine goes only with the lock.
    pub(super) fn needs_lock(&self) -> bool {
        self.settings.strategy != Strategy::Reboot
    }

    /// Whether there is any point in taking the lock now; remembers how the system is.
    async fn ready_to_leave(&self, way: &mut Way) -> Result<Result<(), Obstacle>, RebootError> {
        let soon = self.settings.check_interval;
        let state = match self.host.system_state().await {
            Ok(state) => state,
            Err(error) => return Ok(Err((error.to_string(), soon))),
        };
        if gate::in_transit(&state) {
            return Ok(Err((format!("systemd says {state}"), soon)));
        }
        if let Some(inhibitor) = self.inhibitor().await? {
            return Ok(Err((inhibitor, soon)));
        }
        // Its units would move away for nothing.
        if let Err(why) = method::choose(self.settings.method, Need::All, self.host.able().await) {
            return Ok(Err((why.into(), soon)));
        }
        if let Some(stopped) = stopped_by(&self.records, &self.lock, &self.id).await? {
            return Ok(Err((stopped, soon)));
        }
        if let Some(command) = self.commanded().await? {
            return Ok(Err((command, soon)));
        }
        way.holder.system_before = Some(state);
        let members = self.survey().await?;
        way.holder.member = members.iter().find(|member| member.here).map(|member| member.id.clone());
        if let Err(why) = self.quorum_stays(&members, |_, _, _| true).await? {
            return Ok(Err((why, soon)));
        }
        Ok(self.blocked(&way.holder.reason).await.map_err(|why| (why, BLOCKED)))
    }

    /// Returns when the lock may be free or the request may be gone because of something after `index`, or after a
    /// while.
    async fn lock_or_request_changes(&self, index: u64) {
        let request = self.records.group().request(&self.id);
        // What a window or somebody's absence changes is told by no watch.
        let soon = !self.settings.windows.is_empty() || self.settings.lost_after.is_some();
        let most = if soon { self.settings.check_interval.max(Duration::from_secs(5)) } else { WATCH_MAX };
        tokio::select! {
            () = self.changes(self.client.watch(self.lock.key(), false, Some(index))) => {}
            () = self.changes(self.client.watch(&request, false, Some(index))) => {}
            () = self.changes(self.client.watch(&self.records.group().pause(), false, Some(index))) => {}
            () = self.signs_cease_to_ask() => {}
            () = tokio::time::sleep(most) => {}
        }
    }

    /// Whoever keeps the machine from going down, if anybody does.
    pub(super) async fn inhibitor(&self) -> Result<Option<String>, RebootError> {
        let all = self.host.inhibitors().await?;
        Ok((!all.is_empty()).then(|| all.join("; ")))
    }
}
