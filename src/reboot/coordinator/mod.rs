//! Drives one machine through the phases of a reboot. Each phase depends only on the record in the store, so the
//! coordinator can be stopped at any point and resumes in this boot or the next.
//!
//! `wait` handles the phases up to acquiring the lock; `drain`, `shutdown` and `post_reboot` handle the rest. `triggers`
//! detects that a reboot is needed. `checks` and `quorum` decide whether it may proceed.

mod checks;
mod drain;
mod fleetlock;
mod groups;
mod hooks;
mod lost_holders;
mod post_reboot;
mod quorum;
mod shutdown;
mod triggers;
mod wait;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::Instant;

use super::RebootError;
use super::host::RebootHost;
use super::lock::RebootLock;
use super::member_probe::probe_members;
use super::policy::lifecycle::{self, RebootEvent};
use super::policy::queue::RebootQueuePosition;
use super::records::RebootRecords;
use crate::client::{Client, ClientError, KeyWatch, jitter};
use crate::clock::wall_time;
use crate::cluster::id_claim;
use crate::config::{RebootStrategy, RebootdSettings};
use crate::ids::MachineId;
use crate::model::RecordTime;
use crate::model::duplicate_id::MachineIdOwner;
use crate::model::records::machine::RefusedMachineRecord;
use crate::model::records::reboot::{
    PendingManualReboot, RebootPhase, RebootRecord, RebootSchedule, RebootdInfo,
};
use crate::model::time::calendar::CalendarSpec;
use crate::systemd::notify;

/// Delay before a reboot is retried after a failure of a hook, of the shutdown request or of a check such as
/// `block_command`.
const BLOCKED_RETRY_DELAY: Duration = Duration::from_secs(30);

/// Maximum delay before the reboot coordinator retries after an error.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);

/// Interval for refreshing this machine's `RebootdInfo` record, including its list of other reboot managers.
const INFO_REFRESH_INTERVAL: Duration = Duration::from_secs(10 * 60);
/// Time after startup during which rebootd polls for the local agent's registration. The polling lets
/// `RebootdInfo::has_agent` become true before the next periodic refresh.
const AGENT_DETECTION_PERIOD: Duration = Duration::from_secs(120);

pub struct RebootCoordinator<H> {
    client: Client,
    lock: RebootLock,
    records: RebootRecords,
    host: H,
    id: MachineId,
    settings: RebootdSettings,
    /// Time at which this coordinator started. The machine has been up at least since then.
    started_at: Instant,
    /// Cached results of the commands that check whether a reboot is needed. Maps a command's label, such as `trigger`,
    /// to the time of its last run and its exit status.
    check_results: Mutex<BTreeMap<&'static str, (Instant, Option<i32>)>>,
    /// Calendar schedule for periodic reboots.
    schedule: Mutex<Option<RebootSchedule>>,
    /// Cache of the known machines, with the time it was loaded.
    machine_cache: Mutex<Option<(Instant, fleetlock::FleetLockMachineCache)>>,
    /// Ensures that FleetLock reboot requests from other machines are handled one at a time.
    grant_mutex: Mutex<()>,
    absent_holders: Mutex<BTreeMap<MachineId, lost_holders::LockHolderOfflinePeriod>>,
    /// This machine's `RebootdInfo` record as last written; `None` before the first write.
    published_info: Mutex<Option<RebootdInfo>>,
}

/// In-memory state of this machine's reboot in progress, including a copy of its record in the store.
struct ActiveReboot {
    record: RebootRecord,
    index: u64,
    /// Earliest time at which to try the reboot lock again, and the reason for waiting. Set when this machine gives up
    /// the lock because something blocks its reboot.
    backoff: Option<(Instant, String)>,
    /// Whether the reboot record must be written to the store again, for example because the last write failed.
    needs_write: bool,
    /// Whether this process has already requested the shutdown of the machine.
    is_shutdown_requested: bool,
    /// This machine's estimated position in the queue for the reboot lock. It is kept when the reboot changes phase,
    /// because rebuilding it requires reading the whole queue.
    queue: RebootQueuePosition,
    /// The machine that blocked the group's reboots at the last check, because it stayed unhealthy after its own reboot.
    stuck_machine: Option<MachineId>,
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
        }
    }
}

impl<H: RebootHost> RebootCoordinator<H> {
    pub fn new(client: Client, host: H, id: MachineId, settings: RebootdSettings) -> Self {
        let lock = RebootLock::new(client.clone(), &settings.group);
        let records = RebootRecords::new(client.clone(), settings.group.clone());
        let started_at = Instant::now();
        Self {
            client,
            lock,
            records,
            host,
            id,
            settings,
            started_at,
            check_results: Mutex::default(),
            schedule: Mutex::default(),
            machine_cache: Mutex::default(),
            grant_mutex: Mutex::default(),
            absent_holders: Mutex::default(),
            published_info: Mutex::default(),
        }
    }

    /// Runs the reboot coordinator until the future is dropped. Retries after errors from the store, systemd and logind.
    ///
    /// # Errors
    /// - `Duplicate`: another machine has the same machine id. The conflict is recorded in the store.
    /// - `Unfinished`: a reboot in this machine's former group is incomplete. Call [`finish`](Self::finish) on a
    ///   coordinator for that group first.
    /// - `Machine`, `InvalidTransition`: unrecoverable local errors.
    pub async fn run(&self) -> Result<Infallible, RebootError> {
        let outcome = tokio::select! {
            ended = async { loop { if let Err(error) = self.run_phase_loop(true).await { break Err(error) } } } => ended,
            never = self.keep_rebootd_info_current() => match never {},
        };
        if let Err(RebootError::Duplicate(_)) = &outcome {
            let addresses = self.host.addresses()?;
            let addresses = addresses.iter().filter(|address| !address.is_loopback());
            let addresses = addresses.map(ToString::to_string).collect();
            let (hostname, boot_id) = (self.host.hostname(), self.host.boot_id()?);
            let refusal =
                RefusedMachineRecord { hostname, addresses, boot_id, since: RecordTime::new(wall_time()) };
            id_claim::record_duplicate_id(&self.client, &self.id, &refusal).await;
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
        let boot_id = self.host.boot_id()?;
        // Wait while another machine uses this id, or until the registration from the previous boot has expired.
        id_claim::wait_until_id_available(&self.client, &self.id, &boot_id).await?;
        let mut retry_delay = self.settings.check_interval;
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
                    retry_delay = self.settings.check_interval;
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
                        self.reset_offline_timers().await;
                    }
                    tracing::warn!(%error, delay = ?retry_delay, "reboot coordinator step failed; retrying");
                    notify::status(&format!("retrying in {retry_delay:?}: {error}"));
                    tokio::time::sleep(jitter(retry_delay)).await;
                    retry_delay = (2 * retry_delay).min(MAX_RETRY_DELAY);
                }
            }
        }
    }

    /// Checks that no other machine has claimed this machine's id. Call before any write under that id.
    async fn wait_until_machine_id_available(&self) -> Result<(), RebootError> {
        let boot_id = self.host.boot_id()?;
        let found = id_claim::read_registration(&self.client, &self.id, &boot_id).await;
        let found = found.map_err(RebootError::store("read the owner of this machine id"))?;
        if found.is_some_and(|found| matches!(found.owner, MachineIdOwner::OtherBoot(_))) {
            id_claim::wait_until_id_available(&self.client, &self.id, &boot_id).await?;
        }
        Ok(())
    }

    /// Creates the group, publishes this machine's `RebootdInfo` and loads any reboot in progress. Detects whether the
    /// machine has rebooted since the reboot record was written.
    async fn initialize(
        &self,
        boot_id: &str,
        is_current_group: bool,
    ) -> Result<Option<ActiveReboot>, RebootError> {
        self.lock.create().await?;
        if is_current_group {
            self.leave_other_groups().await?;
        }
        let info = self.publish_rebootd_info(None).await?;
        if !info.other_reboot_managers.is_empty() {
            tracing::warn!(
                managers = %info.other_reboot_managers.join(", "), "other software also reboots this machine; disable either that software or rebootd"
            );
        }
        *self.schedule.lock().await = info.schedule;
        let Some((record, index)) = self.records.read_reboot_record(&self.id).await? else { return Ok(None) };
        tracing::info!(phase = %record.phase, reason = %record.reason, "resuming a reboot");
        let mut reboot = ActiveReboot::new(record, index);
        let userspace = match reboot.record.userspace_started_at {
            Some(_) => Some(self.host.userspace_start_monotonic_us().await?),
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
        reboot.record.blocked_by = reboot.backoff.as_ref().map(|(_, reason)| reason.clone());
        reboot.record.rebooted |= event == RebootEvent::Booted;
        reboot.record.pre_hooks_started &= event != RebootEvent::Booted;
        // A waiting machine holds no slot, unless it still has to undo its pre-reboot hooks.
        reboot.record.took_lock &= to >= RebootPhase::Draining || reboot.record.pre_hooks_started;
        reboot.record.external_lock &= to >= RebootPhase::Draining;
        (reboot.record.checks_passed, reboot.record.health_timed_out) = (false, false);
        reboot.record.drains_units &= to == RebootPhase::Leaving;
        if to < RebootPhase::Draining || event == RebootEvent::Withdrawn {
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

    /// Keeps this machine's `RebootdInfo` record current, so that the reboot status is accurate.
    ///
    /// The record is rewritten every [`INFO_REFRESH_INTERVAL`]. It is rewritten sooner if the need for a manual reboot
    /// changes. It is also rewritten if the agent registers shortly after rebootd starts.
    async fn keep_rebootd_info_current(&self) -> Infallible {
        let mut refreshed = Instant::now();
        loop {
            tokio::time::sleep(self.settings.check_interval).await;
            let Some(published) = self.published_info.lock().await.clone() else { continue };
            let is_current = published.required_reboot.map(|required| required.reason)
                == self.manual_reboot_reason().await;
            let has_agent_started = !published.has_agent
                && self.started_at.elapsed() < AGENT_DETECTION_PERIOD
                && self.is_machine_registered(&self.id).await.is_ok_and(|is_present| is_present);
            if is_current && !has_agent_started && refreshed.elapsed() < INFO_REFRESH_INTERVAL {
                continue;
            }
            refreshed = Instant::now();
            let refresh = async {
                self.wait_until_machine_id_available().await?;
                self.publish_rebootd_info(None).await
            };
            if let Err(error) = refresh.await {
                tracing::warn!(%error, "cannot publish rebootd's settings and state; reboot status may be stale");
                tokio::time::sleep(jitter(MAX_RETRY_DELAY)).await;
            }
        }
    }

    /// Writes this machine's `RebootdInfo` record to the store. `reboot_seconds` is the duration of the last reboot;
    /// `None` keeps the stored duration.
    async fn publish_rebootd_info(&self, reboot_seconds: Option<u64>) -> Result<RebootdInfo, RebootError> {
        let strategy = match self.settings.strategy {
            RebootStrategy::Off => "off",
            RebootStrategy::Lock => "lock",
            RebootStrategy::Reboot => "reboot",
        };
        let mut published = self.published_info.lock().await;
        let now = RecordTime::new(wall_time());
        let info = RebootdInfo {
            hostname: self.host.hostname(),
            strategy: strategy.into(),
            windows: self.settings.windows.iter().map(Into::into).collect(),
            schedule: self.settings.schedule.as_ref().map(|calendar| RebootSchedule::new(calendar, now)),
            other_reboot_managers: self.host.other_reboot_managers().await,
            last_reboot_seconds: reboot_seconds,
            blackout_dates: self.settings.blackout_dates.iter().map(CalendarSpec::to_zoned_string).collect(),
            keep_quorum: self.settings.keep_quorum,
            has_agent: self.is_machine_registered(&self.id).await?,
            required_reboot: self
                .manual_reboot_reason()
                .await
                .map(|reason| PendingManualReboot { since: now, reason }),
        };
        Ok(published.insert(self.records.put_rebootd_info(&self.id, &info).await?).clone())
    }

    /// Stores and logs what the reboot is waiting for, if that has changed.
    async fn set_wait_reason(&self, reboot: &mut ActiveReboot, waits_for: &str) -> Result<(), RebootError> {
        self.write_wait_status(reboot, waits_for, false).await
    }

    /// Records in the store that all preconditions of the reboot hold. `waits_for` is the status text; it names what
    /// the machine still waits for, such as the reboot lock.
    async fn mark_ready_to_reboot(
        &self,
        reboot: &mut ActiveReboot,
        waits_for: &str,
    ) -> Result<(), RebootError> {
        self.write_wait_status(reboot, waits_for, true).await
    }

    async fn write_wait_status(
        &self,
        reboot: &mut ActiveReboot,
        waits_for: &str,
        ready: bool,
    ) -> Result<(), RebootError> {
        let is_reported =
            reboot.record.blocked_by.as_deref() == Some(waits_for) && reboot.record.checks_passed == ready;
        if is_reported && !reboot.needs_write {
            return Ok(());
        }
        tracing::info!(phase = %reboot.record.phase, reason = %waits_for, "reboot is waiting");
        notify::status(&format!("{}: {waits_for}", reboot.record.phase));
        reboot.record.blocked_by = Some(waits_for.to_string());
        reboot.record.checks_passed = ready;
        self.write_record(reboot).await
    }

    async fn write_record(&self, reboot: &mut ActiveReboot) -> Result<(), RebootError> {
        reboot.needs_write = true;
        self.wait_until_machine_id_available().await?;
        reboot.index = self.records.put_reboot_record(&self.id, &reboot.record).await?;
        reboot.needs_write = false;
        Ok(())
    }

    /// Probes the store's members from this machine.
    async fn probe_members(&self) -> Result<Vec<super::policy::health::StoreMemberHealth>, RebootError> {
        let addresses = self.host.addresses()?;
        probe_members(&self.client, &addresses).await.map_err(RebootError::store("probe the store members"))
    }

    /// Waits for a watch event or error. The caller must reread the key.
    async fn wait_for_change(&self, watch: KeyWatch) {
        self.wait_for_matching_value(watch, |_| true).await;
    }

    /// Waits for a watch error, or for an event whose new value satisfies `is_relevant`.
    async fn wait_for_matching_value(&self, mut watch: KeyWatch, is_relevant: impl Fn(&str) -> bool) {
        let mut outcome = watch.next().await;
        while outcome
            .as_ref()
            .is_ok_and(|event| !is_relevant(event.node.value.as_deref().unwrap_or_default()))
        {
            outcome = watch.next().await;
        }
        match outcome {
            Ok(_) => {}
            // Sleep to avoid a busy loop if the store's event history is so short that every watch fails.
            Err(ClientError::HistoryCleared { .. }) => tokio::time::sleep(self.settings.check_interval).await,
            Err(error) => {
                tracing::warn!(%error, "cannot watch the reboot keys; polling instead");
                tokio::time::sleep(self.settings.check_interval).await;
            }
        }
    }
}
