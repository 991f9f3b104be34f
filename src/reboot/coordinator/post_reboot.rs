//! The phases after the reboot: runs the hooks, waits until the machine is healthy and releases the lock.

use tokio::time::Instant;

use muster_base::clock::wall_time;
use muster_model::records::host::LossCause;
use muster_model::records::reboot::RebootPhase;

use super::{ActiveReboot, RebootCoordinator};
use crate::RebootError;
use crate::host::RebootHost;
use crate::policy::lifecycle::RebootEvent;
use crate::rebootd::health_check::HealthProblem;
use crate::rebootd::host_findings;

impl<H: RebootHost> RebootCoordinator<H> {
    /// Runs the post-reboot hooks. This is the first phase after the machine has booted.
    pub(super) async fn run_post_boot_phase(
        &self,
        reboot: &mut ActiveReboot,
    ) -> Result<RebootEvent, RebootError> {
        self.run_post_hooks(reboot).await?;
        Ok(RebootEvent::PostHooksSucceeded)
    }

    /// Waits without a time limit until the machine is as healthy as before the reboot. An unhealthy machine keeps the
    /// reboot lock and blocks the other reboots in its group.
    pub(super) async fn wait_until_healthy(
        &self,
        reboot: &mut ActiveReboot,
    ) -> Result<RebootEvent, RebootError> {
        let started_at = Instant::now();
        let (mut healthy_since, mut has_tried_sockets) = (None, false);
        loop {
            // With `muster reboot unlock`, an operator has decided to go on without the interrupted units.
            let record = &mut reboot.record;
            if !(record.interrupted_units.is_empty() && record.host_services.is_empty())
                && record.is_unlocked(self.context.lock.read().await?.semaphore.is_held_by(&self.context.id))
            {
                record.interrupted_units.clear();
                record.host_services.clear();
            }
            match self.health.find_problem(&reboot.record).await? {
                None if !std::mem::replace(&mut has_tried_sockets, true)
                    && self.context.host.start_socket_services(&reboot.record.host_services).await? => {}
                None => {
                    let healthy_for = healthy_since.get_or_insert_with(Instant::now).elapsed();
                    if healthy_for >= self.context.settings().settle_time {
                        let unenabled = host_findings::names(&reboot.record.unenabled_services);

                        Box::pin(self.host_observer.note_losses(&unenabled, LossCause::NotEnabled)).await?;
                        if let Some(installer) = &self.installer {
                            Box::pin(installer.confirm_health(&reboot.record)).await?;
                        }
                        return Ok(RebootEvent::Healthy);
                    }
                    let remaining = self.context.settings().settle_time.saturating_sub(healthy_for);
                    self.set_wait_reason(reboot, "healthy; waiting for the settle period to end").await?;
                    tokio::time::sleep(remaining.min(self.context.settings().check_interval)).await;
                }
                Some(HealthProblem { mut reason, is_permanent }) => {
                    if let Some(installer) =
                        self.installer.as_ref().filter(|_| is_permanent && reboot.record.patch.is_some())
                    {
                        reason = Box::pin(installer.describe_broken_unit()).await?.unwrap_or(reason);
                    }
                    healthy_since = None;
                    if is_permanent || started_at.elapsed() >= self.context.settings().health_timeout {
                        self.mark_stuck_and_notify(reboot, &reason).await?;
                    } else {
                        self.set_wait_reason(reboot, &reason).await?;
                    }
                    tokio::time::sleep(self.context.settings().check_interval).await;
                }
            }
        }
    }

    /// Marks this machine as stuck (unhealthy after a reboot), which blocks the other reboots in its group. Runs
    /// `notify_command` unless the machine was already marked.
    pub(super) async fn mark_stuck_and_notify(
        &self,
        reboot: &mut ActiveReboot,
        failure_reason: &str,
    ) -> Result<(), RebootError> {
        if reboot.record.health_timed_out {
            return self.set_wait_reason(reboot, failure_reason).await;
        }
        reboot.record.health_timed_out = true;
        reboot.record.set_blocker(Some(failure_reason.into()));
        let written = self.write_record(reboot).await;
        // If the write failed, clear the flag again, so that the retry still runs `notify_command`.
        reboot.record.health_timed_out = written.is_ok();
        written?;
        tracing::error!(
            reason = failure_reason,
            "this machine is unhealthy; the group's reboots are blocked until it recovers"
        );
        if let Some(argv) = &self.context.settings().notify_command
            && let Err(failure) = self.context.run_configured_command("notify", argv, failure_reason).await
        {
            tracing::error!(error = %failure, "notify_command failed; this machine blocks its group's reboots, but no alert was sent");
        }
        Ok(())
    }

    /// Finishes a reboot: records which triggers it has handled, deletes the request, releases the lock and deletes the
    /// reboot record. The record is deleted last, so that a restarted coordinator can repeat the other steps.
    pub(super) async fn release_and_clean_up(&self, reboot: &mut ActiveReboot) -> Result<(), RebootError> {
        self.context.wait_until_machine_id_available().await?;
        self.triggers.record_handled_triggers(&reboot.record).await?;
        if reboot.record.phase == RebootPhase::Releasing
            && let Some(shutdown_at) = reboot.record.shutdown_started_at
        {
            let reboot_seconds = Some(shutdown_at.age_seconds(wall_time()));
            self.info.publish(reboot_seconds).await?;
        }
        if let Some(index) = reboot.record.request_index {
            self.context.records.remove_request(&self.context.id, Some(index)).await?;
        }
        self.release_lock(reboot).await?;
        self.context.records.remove_reboot_record(&self.context.id).await
    }
}
