//! Checks that can block or abort a reboot: windows, pauses, unhealthy machines, runs and configured commands.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{ActiveReboot, RebootCoordinator};
use tokio::time::Instant;

use crate::client::{GetOptions, prometheus};
use crate::clock::wall_time;
use crate::ids::MachineId;
use crate::model::assignments_dir;
use crate::model::records::reboot::RebootRecord;
use crate::model::records::run::{RunRecord, parse_run_assignment_key};
use crate::model::time::window;
use crate::reboot::RebootError;
use crate::reboot::host::RebootHost;
use crate::reboot::policy::lifecycle::RebootEvent;
use crate::reboot::policy::semaphore::RebootSemaphore;
use crate::reboot::records::WithStoreIndex;
use crate::systemd::transient::TransientUnitOutcome;

/// Delay before the reboot windows are checked again, if the next opening time is unknown.
const WINDOW_RECHECK_DELAY: Duration = Duration::from_secs(60 * 60);

/// Selects which reboot records to read when looking for a stuck machine. A stuck machine has stayed unhealthy after
/// its reboot, and blocks all other reboots in its group.
#[derive(Clone, Copy)]
pub(super) enum StuckMachineSearchScope {
    /// Read the reboot records of all machines in the group. Unlike `Holders`, this finds a stuck machine that no
    /// longer holds the reboot lock. The full read is done before a drain and before a shutdown.
    AllMachines,
    /// Read only the reboot records of the lock holders and of the machine that was stuck at the last check. This is
    /// cheap enough for polling.
    Holders,
}

impl<H: RebootHost> RebootCoordinator<H> {
    /// Checks that reboots are not paused and that a reboot window is open. Otherwise returns `Ok(Err(_))` with the
    /// reason and the delay until the next check.
    pub(super) async fn check_pause_and_window(
        &self,
        reboot: &ActiveReboot,
    ) -> Result<Result<(), (String, Duration)>, RebootError> {
        if let Some(pause) = self.records.effective_pause(&self.id).await? {
            return Ok(Err((format!("reboots are paused: {}", pause.reason), WINDOW_RECHECK_DELAY)));
        }
        if reboot.record.ignore_windows {
            return Ok(Ok(()));
        }
        Ok(self.check_window())
    }

    /// Checks that a reboot window is open and that today is not a blackout date. The error holds the reason and the
    /// delay until the next check.
    pub(super) fn check_window(&self) -> Result<(), (String, Duration)> {
        let now = wall_time();
        let blackouts = &self.settings.blackout_dates;
        let today = blackouts.iter().find(|dates| dates.end_of_matching_day(now).is_some());
        let blackout = today.map(|dates| format!("today is a blackout date ({dates}); ")).unwrap_or_default();
        match window::next_allowed_time(&self.settings.windows, blackouts, now) {
            Some(opens) if opens == now => Ok(()),
            Some(opens) => {
                let delay = Duration::try_from(opens.duration_since(now)).unwrap_or_default();
                Err((format!("{blackout}the reboot window opens at {opens:.0}"), delay))
            }
            None => Err((format!("{blackout}no upcoming reboot window"), WINDOW_RECHECK_DELAY)),
        }
    }

    /// Runs the configured Prometheus query and `block_command`. The error says why the reboot is blocked.
    pub(super) async fn check_configured_blockers(&self, reason: &str) -> Result<(), String> {
        if let Some((server, query)) = &self.settings.prometheus {
            // Fail closed: an unreachable Prometheus blocks the reboot.
            match prometheus::count_matching_series(server, query).await {
                Ok(0) => {}
                Ok(count) => return Err(format!("{query} returns {count} series")),
                Err(error) => return Err(format!("cannot query {server}: {error}")),
            }
        }
        match &self.settings.block_command {
            Some(argv) => self.run_configured_command("block", argv, reason).await,
            None => Ok(()),
        }
    }

    /// Checks whether this machine must abort its reboot, and returns the cause as an event.
    ///
    /// There are three causes:
    ///
    /// - The machine has lost the reboot lock.
    /// - The reboot request was withdrawn.
    /// - A precondition no longer holds. This method then releases the lock.
    ///
    /// If a shutdown may already be in progress, only the first cause is checked.
    pub(super) async fn check_for_abort(
        &self,
        reboot: &mut ActiveReboot,
        record_scope: StuckMachineSearchScope,
    ) -> Result<Option<RebootEvent>, RebootError> {
        if self.needs_lock() && !self.lock.read().await?.semaphore.is_held_by(&self.id) {
            return Ok(Some(RebootEvent::LockLost));
        }
        if reboot.is_shutdown_requested || !self.no_shutdown_pending().await {
            return Ok(None);
        }
        let (request, _) = self.records.read_request(&self.id).await?;
        if request.is_none() && self.due_trigger().await?.is_none() {
            return Ok(Some(RebootEvent::Withdrawn));
        }
        // Refresh `ignore_windows`. If a `--now` request was cancelled and only a trigger remains, the reboot windows
        // apply again.
        reboot.record.ignore_windows = request.is_some_and(|(request, _)| request.ignore_windows);
        let event = if self.check_pause_and_window(reboot).await?.is_err() {
            RebootEvent::WindowClosed
        } else if let Some(reason) = self.describe_blocking_run().await? {
            return self.postpone_reboot(reboot, reason, self.settings.check_interval).await.map(Some);
        } else if let Some(reason) = self.describe_stuck_machine(reboot, record_scope).await? {
            return self.postpone_reboot(reboot, reason, self.settings.check_interval).await.map(Some);
        } else {
            return Ok(None);
        };
        self.release_lock(reboot).await?;
        Ok(Some(event))
    }

    /// Returns a message if another machine blocks the group's reboots because it stayed unhealthy after its own reboot.
    pub(super) async fn describe_stuck_machine(
        &self,
        reboot: &mut ActiveReboot,
        record_scope: StuckMachineSearchScope,
    ) -> Result<Option<String>, RebootError> {
        let semaphore = self.lock.read().await?.semaphore;
        let records = match record_scope {
            StuckMachineSearchScope::AllMachines => self.records.list_reboot_records().await?,
            StuckMachineSearchScope::Holders => {
                let machines = semaphore.holders().chain(&reboot.stuck_machine).cloned().collect();
                self.records.read_reboot_records(machines).await?
            }
        };
        let (machine, reason) = find_stuck_machine(&records, &semaphore, &self.id).unzip();
        reboot.stuck_machine = machine;
        Ok(reason)
    }

    /// Returns a message if a `muster run` command on this machine blocks the reboot. Only commands started with
    /// `--budget` or `--max-away` block reboots.
    pub(super) async fn describe_blocking_run(&self) -> Result<Option<String>, RebootError> {
        let store_error = RebootError::store("list this machine's run assignments");
        let assignments = self.client.read_tree(&assignments_dir(&self.id)).await.map_err(store_error)?;
        for (_, run) in assignments.files.keys().filter_map(|key| parse_run_assignment_key(key)) {
            let found = match self.client.get(&run.key(), &GetOptions::linearizable()).await {
                Err(error) if error.is_not_found() => continue,
                found => found.map_err(RebootError::store("read the run record"))?,
            };
            let record = found.node.value.and_then(|text| serde_json::from_str::<RunRecord>(&text).ok());
            if record.is_some_and(|record| record.is_disruptive) {
                return Ok(Some(format!(
                    "a run is in progress on this machine; see `muster run attach {run}`"
                )));
            }
        }
        Ok(None)
    }

    /// Returns true if systemd confirms that no shutdown is in progress. rebootd's own state cannot tell, because
    /// rebootd may have restarted since it requested a shutdown.
    pub(super) async fn no_shutdown_pending(&self) -> bool {
        self.host.system_state().await.is_ok_and(|state| state != "stopping")
    }

    /// Releases the reboot lock because the reboot is blocked. The machine waits for `delay` before it tries to take the
    /// lock again.
    pub(super) async fn postpone_reboot(
        &self,
        reboot: &mut ActiveReboot,
        reason: String,
        delay: Duration,
    ) -> Result<RebootEvent, RebootError> {
        self.release_lock(reboot).await?;
        reboot.backoff = Some((Instant::now() + delay, reason));
        Ok(RebootEvent::Postponed)
    }

    /// Releases the reboot lock if this coordinator acquired it.
    ///
    /// Keeps the lock if the pre-reboot hooks have started, because their effects must be undone first.
    /// [`Self::undo_pre_hooks_if_aborted`] releases the lock in that case.
    pub(super) async fn release_lock(&self, reboot: &ActiveReboot) -> Result<(), RebootError> {
        if reboot.record.took_lock && !reboot.record.pre_hooks_started {
            self.lock.release(&self.id).await?;
        }
        Ok(())
    }

    /// Sleeps until the given deadline. Returns early if the reboot is cancelled.
    pub(super) async fn sleep_unless_cancelled(&self, until: Instant) {
        let wait_until_withdrawn = async {
            loop {
                // Sleep first, so that a short wait needs no watch and store errors cannot cause a busy loop.
                tokio::time::sleep(self.settings.check_interval).await;
                let Ok((request, index)) = self.records.read_request(&self.id).await else { continue };
                if request.is_none() && matches!(self.due_trigger().await, Ok(None)) {
                    return;
                }
                self.wait_for_request_change(index).await;
            }
        };
        tokio::select! {
            biased;
            () = tokio::time::sleep_until(until) => {}
            () = wait_until_withdrawn => {}
        }
    }

    /// Waits until the reboot may have been cancelled. Returns when this machine's reboot request changes after store
    /// index `index`, or when all local reboot triggers, such as `/run/reboot-required`, are gone.
    pub(super) async fn wait_for_request_change(&self, index: u64) {
        let request = self.records.group().request_key(&self.id);
        tokio::select! {
            () = self.wait_for_change(self.client.watch(&request, false, Some(index))) => {}
            () = self.wait_until_triggers_gone() => {}
        }
    }

    /// Runs a configured command with `reason` in its environment. Fails unless it exits with 0.
    pub(super) async fn run_configured_command(
        &self,
        purpose: &'static str,
        argv: &[String],
        reason: &str,
    ) -> Result<(), String> {
        self.run_command(purpose, argv, self.command_environment(reason)).await
    }

    pub(super) fn command_environment(&self, reason: &str) -> BTreeMap<String, String> {
        BTreeMap::from([
            ("MUSTER_REASON".to_string(), reason.to_string()),
            ("MUSTER_GROUP".to_string(), self.records.group().to_string()),
            ("MUSTER_MACHINE".to_string(), self.id.to_string()),
        ])
    }

    /// Like [`Self::run_configured_command`], with an explicit environment.
    pub(super) async fn run_command(
        &self,
        purpose: &'static str,
        argv: &[String],
        environment: BTreeMap<String, String>,
    ) -> Result<(), String> {
        let command = argv.join(" ");
        match self.host.run(purpose, argv, environment).await {
            Ok(TransientUnitOutcome::Exited(0)) => Ok(()),
            Ok(outcome) => Err(format!("{command} {outcome}")),
            Err(error) => Err(format!("cannot run {command}: {error}")),
        }
    }
}

/// Finds a machine other than `id` that stayed unhealthy after its reboot and so blocks the group's reboots. Returns
/// that machine and a message for operators.
pub(super) fn find_stuck_machine(
    records: &BTreeMap<MachineId, WithStoreIndex<RebootRecord>>,
    semaphore: &RebootSemaphore,
    id: &MachineId,
) -> Option<(MachineId, String)> {
    // An unhealthy machine stops blocking the group once its slot of the reboot lock has been released.
    let (id, (record, _)) = records.iter().find(|(other, (record, _))| {
        *other != id && record.health_timed_out && !record.is_unlocked(semaphore.is_held_by(other))
    })?;
    let reason = record.blocked_by.as_deref().unwrap_or("the machine is unhealthy");
    Some((id.clone(), format!("the rollout has stopped at {id}: {reason}")))
}
