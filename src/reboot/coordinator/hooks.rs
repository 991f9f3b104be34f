//! Runs `pre-reboot.d` and `post-reboot.d`. Once the first has started, the second follows, with or without a reboot.

use std::path::PathBuf;

use super::{ActiveReboot, BLOCKED_RETRY_DELAY, RebootCoordinator};
use crate::model::reboot::{RebootPhase, RebootRequest};
use crate::reboot::host::RebootHost;
use crate::reboot::{RebootError, hooks};

/// Set to `1` for `post-reboot.d` if the machine has not rebooted.
const ABORTED_VARIABLE: &str = "MUSTER_REBOOT_ABORTED";

impl<H: RebootHost> RebootCoordinator<H> {
    /// Runs `pre-reboot.d`. The inner error describes the first hook that failed.
    pub(super) async fn run_pre_hooks(
        &self,
        way: &mut ActiveReboot,
    ) -> Result<Result<(), String>, RebootError> {
        let programs = match self.list_hooks(hooks::PRE_REBOOT_DIR) {
            Ok(programs) => programs,
            Err(failure) => return Ok(Err(failure)),
        };
        if !programs.is_empty() {
            way.record.pre_hooks_started = true;
            self.write_record(way).await?;
        }
        Ok(self.run_hooks(&programs, &way.record.reason, false).await)
    }

    /// Runs `post-reboot.d` until all of it succeeds. A failure stops the roll-out meanwhile.
    pub(super) async fn run_post_hooks(&self, way: &mut ActiveReboot) -> Result<(), RebootError> {
        let is_aborted = way.record.pre_hooks_started;
        loop {
            let trigger = if is_aborted { self.active_trigger().await? } else { None };
            let run = async {
                self.run_hooks(&self.list_hooks(hooks::POST_REBOOT_DIR)?, &way.record.reason, is_aborted)
                    .await
            };
            let outcome = run.await;
            if let Some(trigger) = trigger {
                // Retried here: a repeated step would no longer see the trigger.
                while let Err(error) = self.request_if_trigger_removed(way, &trigger.name).await {
                    tracing::warn!(%error, "cannot keep the aborted reboot pending; retrying");
                    tokio::time::sleep(self.settings.check_interval).await;
                }
            }
            let Err(failure) = outcome else { return Ok(()) };
            self.stop_rollout(way, &failure).await?;
            tokio::time::sleep(BLOCKED_RETRY_DELAY).await;
        }
    }

    /// Keeps an aborted reboot pending if `post-reboot.d` has removed its trigger, such as `/run/reboot-required`.
    async fn request_if_trigger_removed(&self, way: &ActiveReboot, reason: &str) -> Result<(), RebootError> {
        // The hooks may have changed the result of `trigger_command`.
        self.check_results.lock().await.clear();
        if self.active_trigger().await?.is_some() || self.records.request(&self.id).await?.0.is_some() {
            return Ok(());
        }
        let request = RebootRequest {
            since: Some(way.record.since),
            reason: reason.into(),
            ..RebootRequest::default()
        };
        self.records.put_request(&self.id, &request).await?;
        tracing::warn!(
            reason,
            "post-reboot.d removed the trigger of an aborted reboot; stored a request instead"
        );
        Ok(())
    }

    /// Runs `post-reboot.d` after an aborted reboot and only then releases the slot, so that the next machine does not drain
    /// while this one is out of service. The abort is already stored: a restarted rebootd cannot resume a half-undone reboot.
    pub(super) async fn undo_pre_hooks_if_aborted(&self, way: &mut ActiveReboot) -> Result<(), RebootError> {
        if !way.record.pre_hooks_started
            || matches!(way.record.phase, RebootPhase::Draining | RebootPhase::Leaving)
        {
            return Ok(());
        }
        // A machine that lost its slot too late is shutting down anyway.
        while !self.is_staying_up().await {
            tokio::time::sleep(self.settings.check_interval).await;
        }
        // `took_lock` without a slot means that an operator has overridden a failure. An earlier unlock is no override.
        if way.record.took_lock && !way.record.stuck {
            way.record.took_lock = self.lock.read().await?.semaphore.holds(&self.id);
        }
        tracing::info!("reboot aborted; running post-reboot.d to undo pre-reboot.d");
        self.run_post_hooks(way).await?;
        (way.record.pre_hooks_started, way.record.stuck) = (false, false);
        way.record.waits_for = way.backoff.as_ref().map(|(_, why)| why.clone());
        // Retried here: the phases that follow do not all release a slot.
        while let Err(error) = self.abandon_lock(way).await {
            tracing::warn!(%error, "cannot release the reboot lock; retrying");
            tokio::time::sleep(self.settings.check_interval).await;
        }
        self.write_record(way).await
    }

    fn list_hooks(&self, directory: &str) -> Result<Vec<PathBuf>, String> {
        let directory = self.settings.hooks.join(directory);
        hooks::programs(&directory).map_err(|error| format!("cannot list {}: {error}", directory.display()))
    }

    async fn run_hooks(&self, programs: &[PathBuf], reason: &str, is_aborted: bool) -> Result<(), String> {
        let mut environment = self.command_environment(reason);
        if is_aborted {
            environment.insert(ABORTED_VARIABLE.into(), "1".into());
        }
        for program in programs {
            self.run_command("hook", &[program.display().to_string()], environment.clone()).await?;
        }
        Ok(())
    }
}
