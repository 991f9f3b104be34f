//! Runs `pre-reboot.d` and `post-reboot.d`. Once the first has started, the second follows, with or without a reboot.

use std::path::PathBuf;

use super::{BLOCKED, Driver, Way};
use crate::model::reboot::Phase;
use crate::reboot::host::Host;
use crate::reboot::{RebootError, hooks};

/// Set to `1` for `post-reboot.d` if the machine has not rebooted.
const ABORTED_VARIABLE: &str = "MUSTER_REBOOT_ABORTED";

impl<H: Host> Driver<H> {
    /// Runs `pre-reboot.d`. The inner error describes the first hook that failed.
    pub(super) async fn run_pre_hooks(&self, way: &mut Way) -> Result<Result<(), String>, RebootError> {
        let programs = match self.list_hooks(hooks::BEFORE) {
            Ok(programs) => programs,
            Err(failure) => return Ok(Err(failure)),
        };
        if !programs.is_empty() {
            way.holder.pre_hooks_started = true;
            self.write(way).await?;
        }
        Ok(self.run_hooks(&programs, &way.holder.reason, false).await)
    }

    /// Runs `post-reboot.d` until all of it succeeds. A failure stops the roll-out meanwhile.
    pub(super) async fn run_post_hooks(&self, way: &mut Way) -> Result<(), RebootError> {
        let is_aborted = way.holder.pre_hooks_started;
        loop {
            let run = async {
                self.run_hooks(&self.list_hooks(hooks::AFTER)?, &way.holder.reason, is_aborted).await
            };
            let Err(failure) = run.await else { return Ok(()) };
            self.stop_rollout(way, &failure).await?;
            tokio::time::sleep(BLOCKED).await;
        }
    }

    /// Runs `post-reboot.d` after an aborted reboot and only then releases the slot, so that the next machine does not drain
    /// while this one is out of service. The abort is already stored: a restarted rebootd cannot resume a half-undone reboot.
    pub(super) async fn undo_pre_hooks_if_aborted(&self, way: &mut Way) -> Result<(), RebootError> {
        if !way.holder.pre_hooks_started || matches!(way.holder.phase, Phase::Draining | Phase::Leaving) {
            return Ok(());
        }
        // A machine that lost its slot too late is shutting down anyway.
        while !self.stays_up().await {
            tokio::time::sleep(self.settings.check_interval).await;
        }
        tracing::info!("reboot aborted; running post-reboot.d to undo pre-reboot.d");
        self.run_post_hooks(way).await?;
        (way.holder.pre_hooks_started, way.holder.stuck) = (false, false);
        way.holder.waits_for = way.rest.as_ref().map(|(_, why)| why.clone());
        // Retried here: the phases that follow do not all release a slot.
        while let Err(error) = self.leave_to_others(way).await {
            tracing::warn!(%error, "cannot release the reboot lock; retrying");
            tokio::time::sleep(self.settings.check_interval).await;
        }
        self.write(way).await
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
