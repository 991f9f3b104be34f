//! Drives one machine through the phases of a reboot. Each phase depends only on the record in the store, so the
//! coordinator can be stopped at any point and resumes in this boot or the next.
//!
//! `wait` and `long_queue` handle the phases up to acquiring the lock;
//! `drain`, `withdraw`, `shutdown` and `post_reboot` handle the rest. `checks` and `watched_jobs`
//! decide whether a reboot may proceed.

mod checks;
mod drain;
mod groups;
mod hooks;
mod install;
mod long_queue;
mod post_reboot;
mod shutdown;
mod stuck;
mod wait;
mod watched_jobs;
mod withdraw;

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::OptionFuture;
use tokio::time::Instant;

use muster_base::clock::wall_time;
use muster_base::ids::MachineId;
use muster_base::util::backoff::jitter;
use muster_client::Client;
use muster_cluster::id_claim;
use muster_config::{ConfigError, RebootdFragment, RebootdSettings};
use muster_model::RecordTime;
use muster_model::records::machine::RefusedMachineRecord;
use muster_model::records::reboot::{PatchStep, RebootBlocker, RebootPhase, RebootRecord};
use muster_systemd::notify;

use super::RebootError;
use super::fleetlock::grants::FleetLockGrants;
use super::host::RebootHost;
use super::patch::driver::PatchHost;
use super::patch::installer::PatchInstaller;
use super::patch::worker::follow_rollouts;
use super::policy::lifecycle::{self, RebootEvent};
use super::policy::queue::RebootQueuePosition;
use super::rebootd::context::{MAX_RETRY_DELAY, RebootdContext};
use super::rebootd::health_check::MachineHealthCheck;
use super::rebootd::host_findings::HostObserver;
use super::rebootd::info::InfoPublisher;
use super::rebootd::known_machines::KnownMachineCache;
use super::rebootd::lost_holders::LostHolderReaper;
use super::rebootd::quorum::QuorumCheck;
use super::rebootd::triggers::TriggerDetector;

/// Delay before a reboot is retried after a failure of a hook, of the shutdown request or of a check such as
/// `block_command`.
const BLOCKED_RETRY_DELAY: Duration = Duration::from_secs(30);

pub struct RebootCoordinator<H> {
    context: Arc<RebootdContext<H>>,
    triggers: Arc<TriggerDetector<H>>,
    reaper: Arc<LostHolderReaper<H>>,
    grants: Arc<FleetLockGrants<H>>,
    quorum: QuorumCheck<H>,
    health: MachineHealthCheck<H>,
    info: Arc<InfoPublisher<H>>,
    host_observer: Arc<HostObserver<H>>,
    /// `None` if the machine has no patch driver.
    installer: Option<PatchInstaller<H>>,
}

/// In-memory state of this machine's reboot in progress, including a copy of its record in the store.
struct ActiveReboot {
    record: RebootRecord,
    index: u64,
    /// Earliest time at which to try the reboot lock again, and the reason for waiting. Set when this machine gives up
    /// the lock because something blocks its reboot.
    backoff: Option<(Instant, RebootBlocker)>,
    /// Whether the reboot record must be written to the store again, for example because the last write failed.
    needs_write: bool,
    /// Whether this process has already requested the shutdown of the machine.
    is_shutdown_requested: bool,
    /// This machine's estimated position in the queue for the reboot lock. It is kept when the reboot changes phase,
    /// because rebuilding it requires reading the whole queue.
    queue: RebootQueuePosition,
    /// The machine that blocked the group's reboots at the last check, because it stayed unhealthy after its own reboot.
    stuck_machine: Option<MachineId>,
    /// Store index up to which no machine in a long queue is known to be stuck.
    unstuck_index: Option<u64>,
    /// When this process has last written the record.
    written_at: Option<Instant>,
    job_wait: watched_jobs::JobWait,
}

impl ActiveReboot {
    fn new(record: RebootRecord, index: u64) -> Self {
        Self {
            record,
            index,
            backoff: None,
            needs_write: false,
            is_shutdown_requested: false,
            queue: RebootQueuePosition::default(),
            stuck_machine: None,
            unstuck_index: None,
            written_at: None,
            job_wait: Default::default(),
        }
    }
}

impl<H: RebootHost> RebootCoordinator<H> {
    /// Creates a coordinator with fixed settings, which takes no part in patch rollouts.
    pub fn new(client: Client, host: H, id: MachineId, settings: RebootdSettings) -> Self {
        Self::assemble(RebootdContext::new(client, host, id, settings, None), None)
    }

    /// Creates a coordinator that completes its `local` settings from the group's policy.
    pub fn with_policy(
        client: Client,
        host: H,
        id: MachineId,
        local: RebootdFragment,
        patch_host: Option<Arc<dyn PatchHost>>,
    ) -> Result<Self, ConfigError> {
        Ok(Self::assemble(
            RebootdContext::new(client, host, id, local.clone().try_into()?, Some(local)),
            patch_host,
        ))
    }

    fn assemble(context: RebootdContext<H>, patch_host: Option<Arc<dyn PatchHost>>) -> Self {
        let context = Arc::new(context);
        let triggers = Arc::new(TriggerDetector::new(context.clone()));
        let reaper = Arc::new(LostHolderReaper::new(context.clone()));
        let machines = Arc::new(KnownMachineCache::new(context.clone()));
        let info = Arc::new(InfoPublisher::new(context.clone(), triggers.clone(), patch_host.clone()));
        let host_observer = Arc::new(HostObserver::new(context.clone(), info.clone()));
        Self {
            grants: Arc::new(FleetLockGrants::new(context.clone(), machines.clone(), reaper.clone())),
            quorum: QuorumCheck::new(context.clone(), machines),
            health: MachineHealthCheck::new(context.clone()),
            installer: patch_host.map(|host| {
                PatchInstaller::new(context.clone(), host, triggers.clone(), host_observer.clone())
            }),
            info,
            host_observer,
            context,
            triggers,
            reaper,
        }
    }

    pub fn fleetlock_grants(&self) -> Arc<FleetLockGrants<H>> {
        self.grants.clone()
    }

    /// Runs the reboot coordinator until the future is dropped. Retries after errors from the store, systemd and logind.
    ///
    /// # Errors
    /// - `Duplicate`: another machine has the same machine id. The conflict is recorded in the store.
    /// - `Unfinished`: a reboot in this machine's former group is incomplete. Call [`finish`](Self::finish) on a
    ///   coordinator for that group first.
    /// - `Machine`, `InvalidTransition`: unrecoverable local errors.
    pub async fn run(&self) -> Result<!, RebootError> {
        let worker = self.installer.as_ref().map(|installer| Box::pin(follow_rollouts(installer)));
        let outcome = tokio::select! {
            ended = async { loop { if let Err(error) = self.run_phase_loop(true).await { break Err(error) } } } => ended,
            never = self.info.keep_current() => never,
            never = Box::pin(self.host_observer.keep_current()) => never,
            never = self.context.follow_policy() => never,
            Some(never) = OptionFuture::from(worker) => never,
        };
        if let Err(RebootError::Duplicate(_)) = &outcome {
            let addresses = self.context.host.addresses()?;
            let addresses = addresses.iter().filter(|address| !address.is_loopback());
            let addresses = addresses.map(ToString::to_string).collect();
            let (hostname, boot_id) = (self.context.host.hostname(), self.context.host.boot_id()?);
            let refusal =
                RefusedMachineRecord { hostname, addresses, boot_id, since: RecordTime::new(wall_time()) };
            id_claim::record_duplicate_id(&self.context.client, &self.context.id, &refusal).await;
        }
        outcome
    }

    /// Completes a reboot that began before the machine was moved to another reboot group. Returns the same errors as
    /// [`run`](Self::run).
    pub async fn finish(&self) -> Result<(), RebootError> {
        self.run_phase_loop(false).await
    }

    /// Runs the reboot state machine.
    ///
    /// If `is_current_group` is true, the method runs forever. If it is false, the machine has left this coordinator's
    /// group, and the method returns once the pending reboot in that group is complete.
    async fn run_phase_loop(&self, is_current_group: bool) -> Result<(), RebootError> {
        let boot_id = self.context.host.boot_id()?;
        // Wait while another machine uses this id, or until the registration from the previous boot has expired.
        id_claim::wait_until_id_available(&self.context.client, &self.context.id, &boot_id).await?;
        let mut retry_delay = self.context.settings().check_interval;
        let mut is_initialized = false;
        let mut reboot = None;
        loop {
            let step = if is_initialized {
                self.run_current_phase(&mut reboot, &boot_id).await
            } else {
                self.initialize(&boot_id, is_current_group).await
            };
            match step {
                Ok(next) => {
                    reboot = next;
                    is_initialized = true;
                    retry_delay = self.context.settings().check_interval;
                    if reboot.is_none() && !is_current_group {
                        return Ok(());
                    }
                }
                Err(
                    error @ (RebootError::InvalidTransition(_)
                    | RebootError::Machine { .. }
                    | RebootError::Unfinished(_)
                    | RebootError::Duplicate(_)),
                ) => return Err(error),
                Err(error) => {
                    if matches!(error, RebootError::Store { .. }) {
                        self.reaper.reset_offline_timers().await;
                    }
                    tracing::warn!(%error, delay = ?retry_delay, "reboot coordinator step failed; retrying");
                    notify::status(&format!("retrying in {retry_delay:?}: {error}"));
                    tokio::time::sleep(jitter(retry_delay)).await;
                    retry_delay = (2 * retry_delay).min(MAX_RETRY_DELAY);
                }
            }
        }
    }

    /// Creates the group, publishes this machine's `RebootdInfo` and loads any reboot in progress. Detects whether the
    /// machine has rebooted since the reboot record was written.
    async fn initialize(
        &self,
        boot_id: &str,
        is_current_group: bool,
    ) -> Result<Option<ActiveReboot>, RebootError> {
        self.context.lock.create().await?;
        self.context.live_settings.refresh(&self.context.client).await?;
        if is_current_group {
            self.leave_other_groups().await?;
        }
        let info = self.info.publish(None).await?;
        if !info.other_reboot_managers.is_empty() {
            tracing::warn!(
                managers = %info.other_reboot_managers.join(", "), "other software also reboots this machine; disable either that software or rebootd"
            );
        }
        let Some((record, index)) = self.context.records.read_reboot_record(&self.context.id).await? else {
            return Ok(None);
        };
        tracing::info!(phase = %record.phase, reason = %record.reason, "resuming a reboot");
        let mut reboot = ActiveReboot::new(record, index);
        let userspace = match reboot.record.userspace_started_at {
            Some(_) => Some(self.context.host.userspace_start_monotonic_us().await?),
            None => None,
        };
        if reboot.record.boot_id != boot_id || reboot.record.userspace_started_at != userspace {
            reboot.record.boot_id = boot_id.to_string();
            reboot = self.advance_phase(reboot, RebootEvent::Booted).await?;
        }
        Ok(Some(reboot))
    }

    /// Runs the current phase of the reboot and advances to the next phase. After an error, the call can be retried with
    /// the same `reboot`.
    async fn run_current_phase(
        &self,
        reboot: &mut Option<ActiveReboot>,
        boot_id: &str,
    ) -> Result<Option<ActiveReboot>, RebootError> {
        let Some(active) = reboot else {
            notify::status("no reboot is pending");
            return Ok(Some(self.wait_for_request(boot_id).await?));
        };
        notify::status(&format!("{}: {}", active.record.phase, active.record.reason));
        if matches!(active.record.phase, RebootPhase::Draining | RebootPhase::Leaving | RebootPhase::Checking)
        {
            self.wait_for_earlier_commands(active).await?;
        }
        self.undo_pre_hooks_if_aborted(active).await?;
        let event = match active.record.phase {
            RebootPhase::Idle => RebootEvent::Requested,
            RebootPhase::WaitingForWindow => self.wait_for_window(active).await?,
            RebootPhase::WaitingForLock => self.wait_for_lock(active).await?,
            RebootPhase::Draining if active.record.is_installing() => {
                Box::pin(self.install(active, Default::default())).await?
            }
            RebootPhase::Draining => self.drain(active).await?,
            RebootPhase::Leaving => self.shut_down(active).await?,
            RebootPhase::Back => self.run_post_boot_phase(active).await?,
            RebootPhase::Checking => self.wait_until_healthy(active).await?,
            RebootPhase::Releasing => {
                self.release_and_clean_up(active).await?;
                lifecycle::next_phase(active.record.phase, RebootEvent::Released)?;
                return Ok(None);
            }
        };
        let next = ActiveReboot {
            backoff: active.backoff.take(),
            queue: std::mem::take(&mut active.queue),
            unstuck_index: active.unstuck_index,
            ..ActiveReboot::new(active.record.clone(), active.index)
        };
        Ok(Some(self.advance_phase(next, event).await?))
    }

    /// Applies `event` and stores the new phase before returning.
    async fn advance_phase(
        &self,
        mut reboot: ActiveReboot,
        event: RebootEvent,
    ) -> Result<ActiveReboot, RebootError> {
        let from = reboot.record.phase;
        let to = lifecycle::next_phase(from, event)?;
        reboot.record.phase = to;
        reboot.record.leaving_index.take_if(|_| !matches!(to, RebootPhase::Back | RebootPhase::Checking));
        reboot.record.set_blocker(reboot.backoff.as_ref().map(|(_, reason)| reason.clone()));
        reboot.record.rebooted |= event == RebootEvent::Booted;
        reboot.record.pre_hooks_started &= to != RebootPhase::Back;
        reboot.record.patch = match event {
            RebootEvent::RebootSkipped => Some(PatchStep::RebootSkipped),
            _ => reboot.record.patch.filter(|_| to >= RebootPhase::Draining),
        };
        // A waiting machine holds no slot, unless it still has to undo its pre-reboot hooks.
        reboot.record.took_lock &= to >= RebootPhase::Draining || reboot.record.pre_hooks_started;
        reboot.record.external_lock &= to >= RebootPhase::Draining;
        (reboot.record.checks_passed, reboot.record.health_timed_out) = (false, false);
        reboot.record.drains_units &= to == RebootPhase::Leaving;
        if reboot.record.leaves_discovery && to != RebootPhase::Leaving {
            self.context.records.remove_withdrawal(&self.context.id).await?;
            reboot.record.leaves_discovery = false;
        }
        // If this machine holds no slot of the reboot lock, no other machine is waiting for it.
        let has_slot = reboot.record.took_lock || reboot.record.external_lock;
        reboot.record.interrupted_units.retain(|_| has_slot && to > RebootPhase::Draining);
        reboot.record.host_services.retain(|_| to > RebootPhase::Draining);
        if to < RebootPhase::Draining || matches!(event, RebootEvent::Withdrawn | RebootEvent::RebootSkipped)
        {
            // No reboot happened, so the triggers remain unhandled.
            reboot.record.triggers.clear();
            reboot.record.shutdown_started_at = None;
        }
        if to == RebootPhase::Leaving {
            reboot.record.shutdown_started_at = Some(RecordTime::new(wall_time()));
        } else {
            reboot.record.userspace_started_at = None;
        }
        self.write_record(&mut reboot).await?;
        tracing::info!(%from, to = %reboot.record.phase, "reboot: {from} -> {} ({})", reboot.record.phase, reboot.record.reason);
        Ok(reboot)
    }

    /// Stores and logs what the reboot is waiting for, if that has changed.
    async fn set_wait_reason(
        &self,
        reboot: &mut ActiveReboot,
        blocker: impl Into<RebootBlocker>,
    ) -> Result<(), RebootError> {
        self.write_wait_status(reboot, blocker.into(), false).await
    }

    /// Records in the store that all preconditions of the reboot hold. `waits_for` is the status text; it names what
    /// the machine still waits for, such as the reboot lock.
    async fn mark_ready_to_reboot(
        &self,
        reboot: &mut ActiveReboot,
        waits_for: &str,
    ) -> Result<(), RebootError> {
        self.write_wait_status(reboot, waits_for.into(), true).await
    }

    async fn write_wait_status(
        &self,
        reboot: &mut ActiveReboot,
        blocker: RebootBlocker,
        ready: bool,
    ) -> Result<(), RebootError> {
        let waits_for = blocker.text.as_str();
        let is_reported =
            reboot.record.blocked_by.as_deref() == Some(waits_for) && reboot.record.checks_passed == ready;
        if is_reported && !reboot.needs_write {
            return Ok(());
        }
        tracing::info!(phase = %reboot.record.phase, reason = %waits_for, "reboot is waiting");
        notify::status(&format!("{}: {waits_for}", reboot.record.phase));
        reboot.record.set_blocker(Some(blocker));
        reboot.record.checks_passed = ready;
        self.write_record(reboot).await
    }

    async fn write_record(&self, reboot: &mut ActiveReboot) -> Result<(), RebootError> {
        reboot.needs_write = true;
        self.context.wait_until_machine_id_available().await?;
        reboot.index = self.context.records.put_reboot_record(&self.context.id, &reboot.record).await?;
        (reboot.needs_write, reboot.written_at) = (false, Some(Instant::now()));
        Ok(())
    }
}
