//! Runs the hooks in `pre-reboot.d` and `post-reboot.d`. Once the pre-reboot hooks have started, the post-reboot hooks
//! always run, even if the reboot is aborted.

use std::path::PathBuf;

use muster_base::clock::wall_time;
use muster_model::RecordTime;
use muster_model::records::reboot::{RebootPhase, RebootRequest};

use super::{ActiveReboot, BLOCKED_RETRY_DELAY, RebootCoordinator};
use crate::RebootError;
use crate::host::RebootHost;
use crate::host::hooks;

/// Environment variable that is set to `1` for the `post-reboot.d` hooks if the reboot was aborted.
const REBOOT_ABORTED_ENV_VAR: &str = "MUSTER_REBOOT_ABORTED";

impl<H: RebootHost> RebootCoordinator<H> {
    /// Waits until no hook, `method_command` or `health_command` is running. Each is a unit of its own, which outlives a
    /// restart of rebootd or the loss of its bus connection. systemd still enforces the command's time limit.
    pub(super) async fn wait_for_earlier_commands(
        &self,
        reboot: &mut ActiveReboot,
    ) -> Result<(), RebootError> {
        let earlier_reason = reboot.record.blocker();
        while let Some(unit) =
            self.context.host.running_commands(&["hook", "method", "health"]).await?.iter().min()
        {
            self.set_wait_reason(reboot, format!("waiting for an earlier command to end: {unit}")).await?;
            tokio::time::sleep(self.context.settings().check_interval).await;
        }
        if reboot.record.blocker() != earlier_reason {
            reboot.record.set_blocker(earlier_reason);
            self.write_record(reboot).await?;
        }
        Ok(())
    }

    /// Runs `pre-reboot.d`. The inner error describes the first hook that failed.
    pub(super) async fn run_pre_hooks(
        &self,
        reboot: &mut ActiveReboot,
    ) -> Result<Result<(), String>, RebootError> {
        let programs = match self.list_hooks(hooks::PRE_REBOOT_DIR) {
            Ok(programs) => programs,
            Err(failure) => return Ok(Err(failure)),
        };
        if !programs.is_empty() {
            reboot.record.pre_hooks_started = true;
            reboot.record.preparation_started_at = Some(RecordTime::new(wall_time()));
            self.write_record(reboot).await?;
        }
        Ok(self.run_hooks(&programs, &reboot.record.reason, false).await)
    }

    /// Runs the `post-reboot.d` hooks, retrying until all succeed. While a hook fails, the group's other reboots are
    /// blocked.
    pub(super) async fn run_post_hooks(&self, reboot: &mut ActiveReboot) -> Result<(), RebootError> {
        let is_aborted = reboot.record.pre_hooks_started || !reboot.record.has_rebooted();
        loop {
            self.wait_for_earlier_commands(reboot).await?;
            // Leave the retry to the trigger: unlike a request, it waits until an unfinished update is repaired.
            let is_retried = is_aborted && self.describe_unfinished_update().await?.is_none();
            let trigger = if is_retried { self.triggers.due_trigger().await? } else { None };
            let run = async {
                self.run_hooks(&self.list_hooks(hooks::POST_REBOOT_DIR)?, &reboot.record.reason, is_aborted)
                    .await
            };
            let outcome = run.await;
            if let Some(trigger) = trigger {
                // Retry here instead of returning the error. The hooks may have removed the trigger, so calling this
                // method again would not find it.
                while let Err(error) =
                    self.ensure_aborted_reboot_is_retried(reboot, &trigger.description).await
                {
                    tracing::warn!(%error, "cannot reschedule the aborted reboot; retrying");
                    tokio::time::sleep(self.context.settings().check_interval).await;
                }
            }
            let Err(failure) = outcome else { return Ok(()) };
            self.mark_stuck_and_notify(reboot, &failure).await?;
            tokio::time::sleep(BLOCKED_RETRY_DELAY).await;
        }
    }

    /// Ensures that an aborted reboot is attempted again.
    ///
    /// The post-reboot hooks also run after an abort, and they may delete the trigger, such as `/run/reboot-required`.
    /// If the trigger is gone, this method stores a reboot request in its place.
    async fn ensure_aborted_reboot_is_retried(
        &self,
        reboot: &ActiveReboot,
        reason: &str,
    ) -> Result<(), RebootError> {
        // The hooks may have changed the result of `trigger_command`.
        self.triggers.forget_check_results().await;
        if self.triggers.due_trigger().await?.is_some()
            || self.context.records.read_request(&self.context.id).await?.0.is_some()
        {
            return Ok(());
        }
        let request = RebootRequest {
            since: Some(reboot.record.since),
            reason: reason.into(),
            ..RebootRequest::default()
        };
        self.context.records.put_request(&self.context.id, &request).await?;
        tracing::warn!(
            reason,
            "the trigger of an aborted reboot no longer exists; created a reboot request to retry it"
        );
        Ok(())
    }

    /// After an aborted reboot, runs the `post-reboot.d` hooks to undo the `pre-reboot.d` hooks. Keeps the reboot lock
    /// until the hooks finish, so that no other machine starts draining.
    ///
    /// The caller must first record the abort in the store. Otherwise, after a crash during the hooks, rebootd would
    /// resume a reboot whose preparation is partly undone.
    pub(super) async fn undo_pre_hooks_if_aborted(
        &self,
        reboot: &mut ActiveReboot,
    ) -> Result<(), RebootError> {
        if !reboot.record.pre_hooks_started
            || matches!(reboot.record.phase, RebootPhase::Draining | RebootPhase::Leaving)
        {
            return Ok(());
        }
        // A shutdown may already be under way. Run the hooks only once systemd confirms that none is pending.
        while !self.context.no_shutdown_pending().await {
            tokio::time::sleep(self.context.settings().check_interval).await;
        }
        // Clear `took_lock` if the slot is already gone. Otherwise, if a hook fails later, the missing slot would look
        // as if an operator had released it to override the failure.
        if reboot.record.took_lock && !reboot.record.health_timed_out {
            reboot.record.took_lock = self.context.lock.read().await?.semaphore.is_held_by(&self.context.id);
        }
        tracing::info!("reboot aborted; running post-reboot.d to undo pre-reboot.d");
        self.run_post_hooks(reboot).await?;
        (reboot.record.pre_hooks_started, reboot.record.health_timed_out) = (false, false);
        reboot.record.set_blocker(reboot.backoff.as_ref().map(|(_, reason)| reason.clone()));
        // Retry here instead of returning the error, because the next phase does not always release the slot.
        while let Err(error) = self.release_lock_and_clear_flag(reboot).await {
            tracing::warn!(%error, "cannot release the reboot lock; retrying");
            tokio::time::sleep(self.context.settings().check_interval).await;
        }
        self.write_record(reboot).await
    }

    fn list_hooks(&self, directory: &str) -> Result<Vec<PathBuf>, String> {
        let parent = &self.context.settings().hooks_dir;
        // Once the machine has rebooted, it is too late to ask for a repair.
        if directory == hooks::PRE_REBOOT_DIR
            && let Some(path) = hooks::list_ignored(parent).first()
        {
            return Err(format!("the hook {path} is not executable"));
        }
        let directory = parent.join(directory);
        hooks::list_executables(&directory)
            .map_err(|error| format!("cannot list {}: {error}", directory.display()))
    }

    async fn run_hooks(&self, programs: &[PathBuf], reason: &str, is_aborted: bool) -> Result<(), String> {
        let mut environment = self.context.command_environment(reason);
        if is_aborted {
            environment.insert(REBOOT_ABORTED_ENV_VAR.into(), "1".into());
        }
        for program in programs {
            self.context.run_command("hook", &[program.display().to_string()], environment.clone()).await?;
        }
        Ok(())
    }
}
