//! Checks that can block or abort a reboot: windows, pauses, unhealthy machines, runs and configured commands.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{ActiveReboot, RebootCoordinator};
use tokio::time::Instant;

use crate::client::{GetOptions, prometheus};
use crate::clock::wall_time;
use crate::ids::MachineId;
use crate::model::reboot::RebootRecord;
use crate::model::run::{RunRecord, parse_run_assignment_key};
use crate::model::{assignments_dir, window};
use crate::reboot::RebootError;
use crate::reboot::host::RebootHost;
use crate::reboot::lifecycle::RebootEvent;
use crate::reboot::records::Indexed;
use crate::reboot::semaphore::RebootSemaphore;
use crate::systemd::transient::TransientOutcome;

/// Recheck delay if the next allowed time is unknown.
const DEFAULT_RECHECK_DELAY: Duration = Duration::from_secs(60 * 60);

/// The records in which to look for a machine that has stopped the roll-out.
#[derive(Clone, Copy)]
pub(super) enum RolloutScan {
    /// All of the group. Required before the drain and before the shutdown, because a stuck machine may have no slot.
    AllMachines,
    /// Those of the lock's holders and of a machine known to be stuck. Cheap enough for polling.
    Holders,
}

impl<H: RebootHost> RebootCoordinator<H> {
    /// Checks pauses and windows. The inner error holds the reason and the delay until the next check.
    pub(super) async fn check_allowed(
        &self,
        reboot: &ActiveReboot,
    ) -> Result<Result<(), (String, Duration)>, RebootError> {
        if let Some(pause) = self.records.effective_pause(&self.id).await? {
            return Ok(Err((format!("reboots are paused: {}", pause.reason), DEFAULT_RECHECK_DELAY)));
        }
        if reboot.record.now {
            return Ok(Ok(()));
        }
        Ok(self.check_window())
    }

    /// Checks the windows and blackout dates. The error holds the reason and the delay until the next check.
    pub(super) fn check_window(&self) -> Result<(), (String, Duration)> {
        let now = wall_time();
        let blackouts = &self.settings.blackout_dates;
        let today = blackouts.iter().find(|dates| dates.end_of_matching_day(now).is_some());
        let blackout = today.map(|dates| format!("today is a blackout date ({dates}); ")).unwrap_or_default();
        match window::next_allowed(&self.settings.windows, blackouts, now) {
            Some(opens) if opens == now => Ok(()),
            Some(opens) => {
                let delay = Duration::try_from(opens.duration_since(now)).unwrap_or_default();
                Err((format!("{blackout}the reboot window opens at {opens:.0}"), delay))
            }
            None => Err((format!("{blackout}no upcoming reboot window"), DEFAULT_RECHECK_DELAY)),
        }
    }

    /// Runs the configured Prometheus query and `block_command`. The error says why the reboot is blocked.
    pub(super) async fn check_blockers(&self, reason: &str) -> Result<(), String> {
        if let Some((server, query)) = &self.settings.prometheus {
            // Fail closed: an unreachable Prometheus blocks the reboot.
            match prometheus::count_series(server, query).await {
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

    /// Checks whether a machine that holds the lock must abort its reboot, and returns the corresponding event. The
    /// causes are a lost lock, a withdrawn request, or a new blocker; a new blocker also releases the lock. Once the
    /// shutdown may have begun, only a lost lock aborts the reboot.
    pub(super) async fn abort_event(
        &self,
        reboot: &mut ActiveReboot,
        scan: RolloutScan,
    ) -> Result<Option<RebootEvent>, RebootError> {
        if self.needs_lock() && !self.lock.read().await?.semaphore.is_held_by(&self.id) {
            return Ok(Some(RebootEvent::LockLost));
        }
        if reboot.is_shutdown_requested || !self.is_staying_up().await {
            return Ok(None);
        }
        let (request, _) = self.records.read_request(&self.id).await?;
        if request.is_none() && self.active_trigger().await?.is_none() {
            return Ok(Some(RebootEvent::Withdrawn));
        }
        // A `--now` request may have been cancelled while a trigger remains.
        reboot.record.now = request.is_some_and(|(request, _)| request.now);
        let event = if self.check_allowed(reboot).await?.is_err() {
            RebootEvent::Closed
        } else if let Some(reason) = self.blocking_run().await? {
            return self.yield_lock(reboot, reason, self.settings.check_interval).await.map(Some);
        } else if let Some(reason) = self.check_rollout(reboot, scan).await? {
            return self.yield_lock(reboot, reason, self.settings.check_interval).await.map(Some);
        } else {
            return Ok(None);
        };
        self.release_lock(reboot).await?;
        Ok(Some(event))
    }

    /// Returns a message if another machine has stopped the group's roll-out.
    pub(super) async fn check_rollout(
        &self,
        reboot: &mut ActiveReboot,
        scan: RolloutScan,
    ) -> Result<Option<String>, RebootError> {
        let semaphore = self.lock.read().await?.semaphore;
        let records = match scan {
            RolloutScan::AllMachines => self.records.list_reboots().await?,
            RolloutScan::Holders => {
                let machines = semaphore.holders().chain(&reboot.stuck_machine).cloned().collect();
                self.records.read_reboots(machines).await?
            }
        };
        let (machine, reason) = rollout_blocker(&records, &semaphore, &self.id).unzip();
        reboot.stuck_machine = machine;
        Ok(reason)
    }

    /// Returns a message if a `muster run` command on this machine blocks the reboot. Only runs that use a budget or
    /// `--max-away` do.
    pub(super) async fn blocking_run(&self) -> Result<Option<String>, RebootError> {
        let store_error = RebootError::store("list this machine's run assignments");
        let assignments = self.client.read_tree(&assignments_dir(&self.id)).await.map_err(store_error)?;
        for (_, run) in assignments.files.keys().filter_map(|key| parse_run_assignment_key(key)) {
            let found = match self.client.get(&run.key(), &GetOptions::linearizable()).await {
                Err(error) if error.is_not_found() => continue,
                found => found.map_err(RebootError::store("read the run record"))?,
            };
            let record = found.node.value.and_then(|text| serde_json::from_str::<RunRecord>(&text).ok());
            if record.is_some_and(|record| record.careful) {
                return Ok(Some(format!(
                    "a run is in progress on this machine; see `muster run attach {run}`"
                )));
            }
        }
        Ok(None)
    }

    /// Returns true if systemd confirms that no shutdown is in progress. A previous coordinator process may have
    /// requested one.
    pub(super) async fn is_staying_up(&self) -> bool {
        self.host.system_state().await.is_ok_and(|state| state != "stopping")
    }

    /// Releases the lock and delays the next attempt by `delay`.
    pub(super) async fn yield_lock(
        &self,
        reboot: &mut ActiveReboot,
        reason: String,
        delay: Duration,
    ) -> Result<RebootEvent, RebootError> {
        self.release_lock(reboot).await?;
        reboot.backoff = Some((Instant::now() + delay, reason));
        Ok(RebootEvent::Inhibited)
    }

    /// Releases the lock if this coordinator acquired it. If hooks must be undone first,
    /// [`Self::undo_pre_hooks_if_aborted`] releases it later.
    pub(super) async fn release_lock(&self, reboot: &ActiveReboot) -> Result<(), RebootError> {
        if reboot.record.took_lock && !reboot.record.pre_hooks_started {
            self.lock.release(&self.id).await?;
        }
        Ok(())
    }

    /// Sleeps until `until`, or until the reboot is no longer wanted.
    pub(super) async fn back_off(&self, until: Instant) {
        let wait_until_withdrawn = async {
            loop {
                // Sleeping first saves a short backoff from opening a watch, and paces retries after an error.
                tokio::time::sleep(self.settings.check_interval).await;
                let Ok((request, index)) = self.records.read_request(&self.id).await else { continue };
                if request.is_none() && matches!(self.active_trigger().await, Ok(None)) {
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

    /// Waits until this machine's request changes after `index` or its triggers disappear.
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
            Ok(TransientOutcome::Exited(0)) => Ok(()),
            Ok(outcome) => Err(format!("{command} {outcome}")),
            Err(error) => Err(format!("cannot run {command}: {error}")),
        }
    }
}

/// Returns a machine other than `id` that has stopped the group's roll-out, and a message about it.
pub(super) fn rollout_blocker(
    records: &BTreeMap<MachineId, Indexed<RebootRecord>>,
    semaphore: &RebootSemaphore,
    id: &MachineId,
) -> Option<(MachineId, String)> {
    // A stuck machine no longer blocks once its slot has been released.
    let (id, (record, _)) = records.iter().find(|(other, (record, _))| {
        *other != id && record.stuck && (!record.took_lock || semaphore.is_held_by(other))
    })?;
    let reason = record.waits_for.as_deref().unwrap_or("the machine is unhealthy");
    Some((id.clone(), format!("the rollout has stopped at {id}: {reason}")))
}
