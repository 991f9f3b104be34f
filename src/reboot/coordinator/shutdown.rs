//! The `leaving` phase: final checks and shutdown.

use std::ops::ControlFlow;
use std::time::Duration;

use tokio::time::Instant;

use muster_base::ids::MachineId;
use muster_model::records::reboot::{RebootBlocker, RebootMethod, RebootPhase, RebootRecord};

use super::stuck::StuckMachineSearchScope;
use super::{ActiveReboot, BLOCKED_RETRY_DELAY, RebootCoordinator};
use crate::RebootError;
use crate::fleetlock::grants::withdraw_fleetlock_request;
use crate::host::RebootHost;
use crate::policy::lifecycle::RebootEvent;
use crate::policy::method::{self, RebootScope};

/// Time to wait for a requested shutdown before requesting it again. It is long because systemd allows each unit 90 s to
/// stop.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(600);
/// Time between two checks for a unit that has begun to serve while the shutdown is delayed.
const LATE_UNIT_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Time within which a FleetLock client must reboot the machine after it has received permission.
const EXTERNAL_REBOOT_TIMEOUT: Duration = Duration::from_secs(30 * 60);

impl<H: RebootHost> RebootCoordinator<H> {
    /// Checks the reboot's preconditions once more and shuts the machine down. Does not return if the shutdown succeeds.
    /// If the reboot is aborted, returns the cause as an event.
    pub(super) async fn shut_down(&self, reboot: &mut ActiveReboot) -> Result<RebootEvent, RebootError> {
        loop {
            if reboot.record.via_fleetlock
                && reboot.record.checks_passed
                && let Some(event) = self.wait_for_external_reboot(reboot).await?
            {
                return Ok(event);
            }
            // If a FleetLock client performs the reboot, this is the final check, so read all machines' records.
            let scan = if reboot.record.via_fleetlock {
                StuckMachineSearchScope::AllMachines
            } else {
                StuckMachineSearchScope::Holders
            };
            if let Some(event) = self.check_for_abort(reboot, scan).await? {
                return Ok(event);
            }
            if !reboot.is_shutdown_requested {
                self.prepare_record_for_shutdown(reboot).await?;
            }
            // Write the reboot method to the record before the quorum check. Without a `leaving_index`, shutdowns are ordered
            // by each record's last write, so a later write would change the order.
            let method = match self.select_reboot_method(reboot).await? {
                Ok(method) => method,
                Err(reason) => return self.postpone_reboot(reboot, reason, BLOCKED_RETRY_DELAY).await,
            };
            // Two machines must not both shut down on the assumption that the other stays up. Each writes its record
            // before checking, so the second machine sees the first and waits.
            let came_first =
                |_: &MachineId, other: &RebootRecord, index| other_shuts_down_first(other, index, reboot);
            if let Err(blocker) = self.quorum.check_quorum(came_first).await? {
                self.wait_with_slot(reboot, blocker).await?;
                continue;
            }
            if !reboot.record.via_fleetlock {
                self.context.wait_until_machine_id_available().await?;
                // Check once more: probing the members takes time, and a shutdown cannot be undone.
                if let Some(event) =
                    self.check_for_abort(reboot, StuckMachineSearchScope::AllMachines).await?
                {
                    return Ok(event);
                }
            }
            match Box::pin(self.yield_to_running_work(reboot)).await? {
                Some(ControlFlow::Break(event)) => return Ok(event),
                Some(ControlFlow::Continue(())) => continue,
                None => {}
            }
            if reboot.record.via_fleetlock {
                self.mark_ready_to_reboot(reboot, "waiting for the FleetLock client to reboot the machine")
                    .await?;
                continue;
            }
            if let Some(event) = self.start_shutdown(method, reboot).await? {
                return Ok(event);
            }
            self.wait_for_shutdown(reboot).await?;
        }
    }

    /// Checks for watched jobs and package managers, of which logind does not know, so call this last. Returns `None` if there
    /// are none, `Continue` after a wait that makes all checks due again, and `Break` if the reboot is off.
    async fn yield_to_running_work(
        &self,
        reboot: &mut ActiveReboot,
    ) -> Result<Option<ControlFlow<RebootEvent>>, RebootError> {
        if self.describe_awaited_job(reboot).await?.is_some() && self.context.no_shutdown_pending().await {
            return Ok(Some(
                self.wait_for_jobs(reboot).await?.map_or(ControlFlow::Continue(()), ControlFlow::Break),
            ));
        }
        let Some(inhibitor) = self.describe_inhibitors().await? else { return Ok(None) };
        if !self.context.no_shutdown_pending().await {
            return Ok(None);
        }
        if !reboot.is_shutdown_requested {
            let event =
                self.postpone_reboot(reboot, inhibitor, self.context.settings().check_interval).await?;
            return Ok(Some(ControlFlow::Break(event)));
        }
        // Keep the slot, because the earlier request may still take effect.
        self.wait_with_slot(reboot, inhibitor.into()).await?;
        Ok(Some(ControlFlow::Continue(())))
    }

    pub(super) async fn wait_with_slot(
        &self,
        reboot: &mut ActiveReboot,
        reason: RebootBlocker,
    ) -> Result<(), RebootError> {
        self.set_wait_reason(reboot, reason).await?;
        tokio::time::sleep(self.context.settings().check_interval).await;
        Ok(())
    }

    /// Requests the shutdown. If it is refused, postpones the reboot and returns that event.
    async fn start_shutdown(
        &self,
        method: RebootMethod,
        reboot: &mut ActiveReboot,
    ) -> Result<Option<RebootEvent>, RebootError> {
        tracing::info!(%method, reason = %reboot.record.reason, "shutting down this machine");
        if let Err(refusal) = self.request_shutdown(method, reboot).await {
            // The shutdown may have begun anyway and stopped D-Bus before the reply arrived. Wait, then check.
            tokio::time::sleep(self.context.settings().check_interval).await;
            if self.context.no_shutdown_pending().await {
                // After an inhibitor blocked the shutdown, retry soon: the machine does not take the reboot lock
                // again while the inhibitor exists.
                let is_inhibited = matches!(self.describe_inhibitors().await, Ok(Some(_)));
                let delay =
                    if is_inhibited { self.context.settings().check_interval } else { BLOCKED_RETRY_DELAY };
                return self.postpone_reboot(reboot, refusal, delay).await.map(Some);
            }
        }
        reboot.is_shutdown_requested = true;
        Ok(None)
    }

    /// Waits for the requested shutdown to end this process. If the machine is still running after [`SHUTDOWN_TIMEOUT`],
    /// notes that in the reboot record and returns.
    async fn wait_for_shutdown(&self, reboot: &mut ActiveReboot) -> Result<(), RebootError> {
        let deadline = Instant::now() + SHUTDOWN_TIMEOUT;
        // The store may be out of reach by now, which must not make this machine request another shutdown.
        while Instant::now() < deadline && Box::pin(self.note_late_units(reboot)).await.unwrap_or(true) {
            tokio::time::sleep(LATE_UNIT_POLL_INTERVAL).await;
        }
        tokio::time::sleep_until(deadline).await;
        let minutes = SHUTDOWN_TIMEOUT.as_secs() / 60;
        let reason = format!("shutdown was requested {minutes} min ago, but the machine is still running");
        self.set_wait_reason(reboot, &reason).await?;
        Ok(())
    }

    /// Adds the reboot's causes, the serving units and `leaving_index` to the reboot record, and stores it if it changed.
    /// `leaving_index` decides the order in which machines shut down.
    async fn prepare_record_for_shutdown(&self, reboot: &mut ActiveReboot) -> Result<(), RebootError> {
        let before = reboot.record.clone();
        self.record_reboot_causes(reboot).await?;
        Box::pin(self.note_serving_units(reboot)).await?;
        reboot.record.leaving_index.get_or_insert(reboot.index);
        if reboot.record != before || reboot.needs_write {
            self.write_record(reboot).await?;
        }
        Ok(())
    }

    /// Waits for the FleetLock client to reboot the machine. Returns `None` if the request changed or was withdrawn.
    async fn wait_for_external_reboot(
        &self,
        reboot: &mut ActiveReboot,
    ) -> Result<Option<RebootEvent>, RebootError> {
        let until = Instant::now() + EXTERNAL_REBOOT_TIMEOUT;
        loop {
            if self.needs_lock() && !self.context.lock.read().await?.semaphore.is_held_by(&self.context.id) {
                return Ok(Some(RebootEvent::LockLost));
            }
            let (request, index) = self.context.records.read_request(&self.context.id).await?;
            if self.context.no_shutdown_pending().await {
                if request.map(|(_, index)| index) != reboot.record.request_index {
                    reboot.record.checks_passed = false;
                    reboot.record.set_blocker(None);
                    return Ok(None);
                }
                if Instant::now() >= until {
                    tracing::warn!(timeout = ?EXTERNAL_REBOOT_TIMEOUT, "the FleetLock client did not reboot this machine in time; withdrawing its request");
                    withdraw_fleetlock_request(&self.context.records, &self.context.id).await?;
                    continue;
                }
            }
            let request = self.context.records.group().request_key(&self.context.id);
            tokio::select! {
                () = self.context.wait_for_change(self.context.client.watch(&request, false, Some(index))) => {}
                () = self.context.wait_for_change(self.context.client.watch(self.context.lock.key(), false, Some(index))) => {}
                () = tokio::time::sleep(self.context.settings().check_interval) => {}
            }
        }
    }

    /// Chooses the reboot method and stores it in the record before the shutdown.
    async fn select_reboot_method(
        &self,
        reboot: &mut ActiveReboot,
    ) -> Result<Result<RebootMethod, &'static str>, RebootError> {
        // An explicit request does not say what was updated, so assume that a full reboot is needed.
        let scope = match reboot.record.request_index {
            Some(_) => RebootScope::All,
            None => self
                .triggers
                .current_triggers()
                .await
                .iter()
                .map(|trigger| trigger.scope)
                .max()
                .unwrap_or_default(),
        };
        let (method, why) = match method::choose_reboot_method(
            self.context.settings().method,
            scope,
            self.context.host.capabilities().await,
        ) {
            Ok(chosen) => chosen,
            Err(why) => return Ok(Err(why)),
        };
        if reboot.record.method != Some(method)
            || reboot.record.userspace_started_at.is_none()
            || reboot.needs_write
        {
            tracing::info!(%method, reason = why, "selected the reboot method");
            reboot.record.method = Some(method);
            // Record the userspace start time for every method: a command or FleetLock client may soft-reboot, which
            // the boot id does not reveal.
            reboot.record.userspace_started_at =
                Some(self.context.host.userspace_start_monotonic_us().await?);
            self.write_record(reboot).await?;
        }
        Ok(Ok(method))
    }

    async fn request_shutdown(&self, method: RebootMethod, reboot: &ActiveReboot) -> Result<(), String> {
        match method {
            RebootMethod::Command => {
                self.context
                    .run_configured_command(
                        "method",
                        &self.context.settings().method_command,
                        &reboot.record.reason,
                    )
                    .await
            }
            _ => self.context.host.shut_down(method).await.map_err(|refusal| refusal.to_string()),
        }
    }
}

/// Returns whether another machine may shut down before this one. `other` is that machine's reboot record, and
/// `other_index` is the store index at which the record was last written.
fn other_shuts_down_first(other: &RebootRecord, other_index: u64, own: &ActiveReboot) -> bool {
    let is_earlier = match (other.leaving_index, own.record.leaving_index) {
        (Some(other), Some(own)) => other < own,
        // A record lacks its `leaving_index` until the write after the one that began the phase.
        _ => other_index < own.index,
    };
    other.phase == RebootPhase::Leaving && (is_earlier || other.via_fleetlock && other.checks_passed)
}

#[cfg(test)]
mod tests {
    use muster_model::RecordTime;

    use super::*;

    fn leaving(leaving_index: Option<u64>, modified_index: u64) -> ActiveReboot {
        let record =
            RebootRecord::new(RecordTime::new(jiff::Timestamp::UNIX_EPOCH), "boot".into(), "test".into());
        ActiveReboot::new(
            RebootRecord { phase: RebootPhase::Leaving, leaving_index, ..record },
            modified_index,
        )
    }

    #[test]
    fn two_machines_agree_on_the_order_in_any_mix_of_versions() {
        for (first, second) in [
            (leaving(Some(5), 9), leaving(Some(7), 8)),
            (leaving(None, 7), leaving(Some(5), 9)),
            (leaving(Some(5), 6), leaving(None, 7)),
        ] {
            assert!(other_shuts_down_first(&first.record, first.index, &second));
            assert!(!other_shuts_down_first(&second.record, second.index, &first));
        }
    }
}
