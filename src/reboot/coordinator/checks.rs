//! Checks that can block or abort a reboot: windows, pauses, unhealthy machines, runs and configured commands.

use std::time::Duration;

use tokio::time::Instant;

use muster_client::GetOptions;
use muster_cluster::Snapshot;
use muster_model::assignments_dir;
use muster_model::homes::transfer::{PROGRESS_DIR, TransferPhase};
use muster_model::records::reboot::{BlockerKind, RebootBlocker, RebootPhase, RebootRequest};
use muster_model::records::run::{RunRecord, parse_run_assignment_key};

use super::stuck::StuckMachineSearchScope;
use super::{ActiveReboot, BLOCKED_RETRY_DELAY, RebootCoordinator};
use crate::RebootError;
use crate::host::RebootHost;
use crate::member_probe::local_member_id;
use crate::policy::health;
use crate::policy::lifecycle::RebootEvent;
use crate::policy::method::{self, RebootScope};

/// Time between two checks of a reboot that waits for a repair. Each reads the whole cluster, or all units of the host.
pub(super) const REPAIR_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Why the reboot is blocked, and the delay until the next check.
type BlockReasonAndDelay = (RebootBlocker, Duration);

impl<H: RebootHost> RebootCoordinator<H> {
    /// Describes the inhibitors and package managers that block a shutdown, if any.
    pub(super) async fn describe_inhibitors(&self) -> Result<Option<String>, RebootError> {
        let inhibitors = self.context.host.inhibitors().await?;
        Ok((!inhibitors.is_empty()).then(|| inhibitors.join("; ")))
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
        if self.needs_lock() && !self.context.lock.read().await?.semaphore.is_held_by(&self.context.id) {
            return Ok(Some(RebootEvent::LockLost));
        }
        if reboot.is_shutdown_requested || !self.context.no_shutdown_pending().await {
            return Ok(None);
        }
        let (request, _) = self.context.records.read_request(&self.context.id).await?;
        // A patch request that arrives after the drain has installed nothing, so it is no reason to reboot.
        let is_late = reboot.record.phase == RebootPhase::Leaving && reboot.record.patch.is_none();
        let request = request.filter(|(request, _)| !(request.patch && is_late));
        if request.is_none() && self.triggers.due_trigger().await?.is_none() {
            return Ok(Some(RebootEvent::Withdrawn));
        }
        if request.is_none()
            && matches!(record_scope, StuckMachineSearchScope::AllMachines)
            && let Some(reason) = self.describe_unfinished_update().await?
        {
            return self.postpone_reboot(reboot, reason, BLOCKED_RETRY_DELAY).await.map(Some);
        }
        if matches!(record_scope, StuckMachineSearchScope::AllMachines)
            && let Some(loss) = Box::pin(self.check_for_loss(request.as_ref().map(|(it, _)| it))).await?
        {
            return self.postpone_reboot(reboot, loss, REPAIR_CHECK_INTERVAL).await.map(Some);
        }
        // Refresh `ignore_windows`. If a `--now` request was cancelled and only a trigger remains, the reboot windows
        // apply again.
        reboot.record.ignore_windows = request.is_some_and(|(request, _)| request.ignore_windows);
        let event = if self.context.check_pause_and_window(&reboot.record).await?.is_err() {
            RebootEvent::WindowClosed
        } else if let Some(reason) = Box::pin(self.describe_blocking_work()).await? {
            return self
                .postpone_reboot(reboot, reason, self.context.settings().check_interval)
                .await
                .map(Some);
        } else if let Some(reason) = self.describe_stuck_machine(reboot, record_scope).await? {
            return self
                .postpone_reboot(reboot, reason, self.context.settings().check_interval)
                .await
                .map(Some);
        } else {
            return Ok(None);
        };
        self.release_lock(reboot).await?;
        Ok(Some(event))
    }

    /// Returns a message if an update has gone wrong or has not been tried yet. That blocks the reboots of triggers, but not
    /// those that an operator or a rollout requests.
    pub(super) async fn describe_unfinished_update(&self) -> Result<Option<String>, RebootError> {
        let stop = match &self.installer {
            Some(installer) => installer.describe_hold().await?,
            None => None,
        };
        let reason = match stop {
            Some(stop) => format!("{stop}; see `muster patch status`"),
            None if self.context.host.has_unfinished_packages().await? => {
                "dpkg has unfinished packages; see `dpkg --audit`".into()
            }
            None => return Ok(None),
        };
        Ok(Some(format!("{reason}. Only `muster reboot request` reboots it meanwhile")))
    }

    /// Returns a blocker if the reboot would lose a service to which `request` has not agreed. A patch rollout goes on without
    /// such a machine.
    async fn check_for_loss(
        &self,
        request: Option<&RebootRequest>,
    ) -> Result<Option<RebootBlocker>, RebootError> {
        let accepted = request.map(|request| request.accepted_losses.clone()).unwrap_or_default();
        let Some(text) = self.host_observer.describe_loss(&accepted).await? else { return Ok(None) };
        let installer = self.installer.as_ref().filter(|_| request.is_some_and(|request| request.patch));
        Ok(Some(match installer {
            Some(installer) if installer.pass_over(&text).await? => text.into(),
            _ => RebootBlocker { kind: BlockerKind::Lasting, text },
        }))
    }

    /// Checks the preconditions of a reboot before the reboot lock is taken. Also saves systemd's system state and the
    /// id of the local store member in the reboot record, for the health check after the reboot.
    pub(super) async fn check_preconditions(
        &self,
        reboot: &mut ActiveReboot,
        request: Option<&RebootRequest>,
    ) -> Result<Result<(), BlockReasonAndDelay>, RebootError> {
        let retry_delay = self.context.settings().check_interval;
        let state = match self.context.host.system_state().await {
            Ok(state) => state,
            Err(error) => return Ok(Err((error.to_string().into(), retry_delay))),
        };
        if health::is_starting_or_stopping(&state) {
            return Ok(Err((format!("the system state is {state}").into(), retry_delay)));
        }
        if let Some(inhibitor) = self.describe_inhibitors().await? {
            return Ok(Err((inhibitor.into(), retry_delay)));
        }
        if let Some(job) = Box::pin(self.describe_awaited_job(reboot)).await? {
            return Ok(Err((job.into(), retry_delay)));
        }
        // A job may run a container of its own.
        if let Some(loss) = Box::pin(self.check_for_loss(request)).await? {
            return Ok(Err((loss, REPAIR_CHECK_INTERVAL)));
        }
        if request.is_none()
            && let Some(reason) = self.describe_unfinished_update().await?
        {
            return Ok(Err((reason.into(), BLOCKED_RETRY_DELAY)));
        }
        // Do not drain if the configured method is unavailable.
        if let Err(reason) = method::choose_reboot_method(
            self.context.settings().method,
            RebootScope::All,
            self.context.host.capabilities().await,
        ) {
            return Ok(Err((reason.into(), retry_delay)));
        }
        if let Some(stopped) = self.describe_stuck_machine(reboot, StuckMachineSearchScope::Holders).await? {
            return Ok(Err((stopped.into(), retry_delay)));
        }
        if let Some(work) = Box::pin(self.describe_blocking_work()).await? {
            return Ok(Err((work.into(), retry_delay)));
        }
        // This read is expensive, so it is done only after the scheduler has refused the reboot once.
        if reboot.record.blocker_kind == Some(BlockerKind::LastCopy)
            && let Some(blocker) = self.read_wait_for_repair().await?
        {
            return Ok(Err((blocker, REPAIR_CHECK_INTERVAL)));
        }
        reboot.record.system_state_before = Some(state);
        let member_id = local_member_id(&self.context.client, &self.context.host.addresses()?).await;
        reboot.record.store_member_id = member_id.map_err(RebootError::store("list the store members"))?;
        if let Err(reason) = self.quorum.check_quorum(|_, _, _| true).await? {
            return Ok(Err((reason, retry_delay)));
        }
        Ok(self
            .context
            .check_configured_blockers(&reboot.record.reason)
            .await
            .map_err(|reason| (reason.into(), BLOCKED_RETRY_DELAY)))
    }

    /// Returns a message if work on this machine blocks the reboot: a run, or a move that copies data from or to it. The
    /// scheduler begins neither once it has seen the phase `draining`.
    async fn describe_blocking_work(&self) -> Result<Option<String>, RebootError> {
        let snapshot = Snapshot::load(&self.context.client, &[PROGRESS_DIR]).await;
        let snapshot = snapshot.map_err(RebootError::store("read the moves with data"))?;
        let copying = snapshot.transfers.all_valid().find(|(_, progress)| {
            progress.phase == TransferPhase::Copying
                && [&progress.order.from, &progress.order.to].contains(&&self.context.id)
        });
        match copying {
            Some((unit, _)) => {
                Ok(Some(format!("{unit} is moving with its data; see `muster unit status {unit}`")))
            }
            None => self.describe_blocking_run().await,
        }
    }

    /// Only commands started with `--budget` or `--max-away` block reboots.
    async fn describe_blocking_run(&self) -> Result<Option<String>, RebootError> {
        let store_error = RebootError::store("list this machine's run assignments");
        let assignments =
            self.context.client.read_tree(&assignments_dir(&self.context.id)).await.map_err(store_error)?;
        for (_, run) in assignments.files.keys().filter_map(|key| parse_run_assignment_key(key)) {
            let found = match self.context.client.get(&run.key(), &GetOptions::linearizable()).await {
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

    /// Releases the reboot lock because the reboot is blocked. The machine waits for `delay` before it tries to take the
    /// lock again.
    pub(super) async fn postpone_reboot(
        &self,
        reboot: &mut ActiveReboot,
        reason: impl Into<RebootBlocker>,
        delay: Duration,
    ) -> Result<RebootEvent, RebootError> {
        self.release_lock(reboot).await?;
        reboot.backoff = Some((Instant::now() + delay, reason.into()));
        Ok(RebootEvent::Postponed)
    }

    /// Releases the reboot lock if this coordinator acquired it.
    ///
    /// Keeps the lock if the pre-reboot hooks have started, because their effects must be undone first.
    /// [`Self::undo_pre_hooks_if_aborted`] releases the lock in that case.
    pub(super) async fn release_lock(&self, reboot: &ActiveReboot) -> Result<(), RebootError> {
        if reboot.record.took_lock && !reboot.record.pre_hooks_started {
            self.context.lock.release_and_fence(&self.context.id).await?;
        }
        Ok(())
    }

    /// Sleeps until the given deadline. Returns early if the reboot is cancelled.
    pub(super) async fn sleep_unless_cancelled(&self, until: Instant) {
        let wait_until_withdrawn = async {
            loop {
                // Sleep first, so that a short wait needs no watch and store errors cannot cause a busy loop.
                tokio::time::sleep(self.context.settings().check_interval).await;
                let Ok((request, index)) = self.context.records.read_request(&self.context.id).await else {
                    continue;
                };
                if request.is_none() && matches!(self.triggers.due_trigger().await, Ok(None)) {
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
        let request = self.context.records.group().request_key(&self.context.id);
        tokio::select! {
            () = self.context.wait_for_change(self.context.client.watch(&request, false, Some(index))) => {}
            () = self.triggers.wait_until_triggers_gone() => {}
        }
    }
}
