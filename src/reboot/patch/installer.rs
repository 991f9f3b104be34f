//! Freezes and installs this machine's updates, and keeps its report.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;

use muster_base::clock::wall_time;
use muster_base::ids::MachineId;
use muster_base::util::backoff::Backoff;
use muster_cluster::patch::{PatchRecordError, PatchRecords};
use muster_model::Key;
use muster_model::records::health::MIN_CRASH_LOOP_RESTARTS;
use muster_model::records::host::LossCause;
use muster_model::records::patch::{
    MachinePatchState, PatchFailure, PatchReport, RolloutOrder, RolloutProgress,
};
use muster_model::records::reboot::RebootRecord;
use muster_systemd::{HostUnit, Startup};

use super::driver::{DriverCall, DriverVerb, FreezeOutput, PatchHost};
use super::unit_health::{BrokenUnits, launched_units, restart_counts};
use crate::RebootError;
use crate::host::RebootHost;
use crate::member_probe::local_member_id;
use crate::rebootd::context::RebootdContext;
use crate::rebootd::host_findings::{HostObserver, names};
use crate::rebootd::triggers::TriggerDetector;

const MIN_FREEZE_RETRY_DELAY: Duration = Duration::from_secs(15);
const MAX_FREEZE_RETRY_DELAY: Duration = Duration::from_secs(2 * 60);

pub(crate) struct PatchInstaller<H> {
    pub(super) context: Arc<RebootdContext<H>>,
    pub(super) host: Arc<dyn PatchHost>,
    pub(super) records: PatchRecords,
    /// Wakes the worker to withdraw a request that the rollout does not allow.
    pub(super) request_refused: Notify,
    triggers: Arc<TriggerDetector<H>>,
    host_observer: Arc<HostObserver<H>>,
}

impl<H: RebootHost> PatchInstaller<H> {
    pub(crate) fn new(
        context: Arc<RebootdContext<H>>,
        host: Arc<dyn PatchHost>,
        triggers: Arc<TriggerDetector<H>>,
        host_observer: Arc<HostObserver<H>>,
    ) -> Self {
        let records = PatchRecords::new(&context.client, context.records.group());
        Self { context, host, records, request_refused: Notify::new(), triggers, host_observer }
    }

    async fn read_report(&self) -> Result<PatchReport, RebootError> {
        match self.records.read(&self.records.report_key(&self.context.id)).await {
            // A narrowed role may allow no rollouts, but must not hold up a reboot.
            Err(error) if error.is_denied() => Ok(PatchReport::default()),
            read => Ok(read?.map(|(report, _)| report).unwrap_or_default()),
        }
    }

    /// Changes the report, unless another rollout, attempt or state has replaced the one in `seen`.
    pub(super) async fn update(
        &self,
        seen: &PatchReport,
        change: impl Fn(&mut PatchReport),
    ) -> Result<PatchReport, RebootError> {
        self.context.wait_until_machine_id_available().await?;
        let mut report = PatchReport::default();
        let update = |stored: Option<PatchReport>| {
            let before = stored.unwrap_or_default();
            report = before.clone();
            if (report.rollout, report.attempt, report.state) == (seen.rollout, seen.attempt, seen.state) {
                change(&mut report);
            }
            Ok::<_, PatchRecordError>((report != before).then(|| report.clone()))
        };
        self.context
            .client
            .update_record(&Key::new(self.records.report_key(&self.context.id)), update)
            .await?;
        Ok(report)
    }

    pub(super) async fn fail(
        &self,
        seen: &PatchReport,
        attempt: u32,
        reason: String,
        output: Vec<String>,
    ) -> Result<PatchReport, RebootError> {
        tracing::error!(rollout = seen.rollout, reason, "patching has failed on this machine");
        // The failure itself must be recorded even if the update has broken D-Bus.
        if let Err(error) = Box::pin(self.note_broken_units(seen)).await {
            tracing::warn!(%error, "cannot record the units that the installation has broken; only the stop reports them");
        }
        let failure = PatchFailure { attempt, reason, output };
        self.update(seen, |report| {
            (report.failure, report.waits_for) = (Some(failure.clone()), None);
            if report.state == MachinePatchState::Installing {
                report.state = MachinePatchState::Frozen;
            }
        })
        .await
    }

    /// Makes the host's units that the installation has broken a problem of their own, which outlasts the rollout.
    async fn note_broken_units(&self, report: &PatchReport) -> Result<(), RebootError> {
        if report.has_begun_installation() {
            let units = BrokenUnits::read(&self.context, report).await?.since(report);
            self.host_observer.note_losses(&(&units.failed | &units.stopped), LossCause::Update).await?;
        }
        Ok(())
    }

    /// Returns the report, after recording the failure of an installation that a reboot has interrupted.
    pub(super) async fn report(&self) -> Result<PatchReport, RebootError> {
        let report = self.read_report().await?;
        if report.state != MachinePatchState::Installing
            || report.boot_id == Some(self.context.host.boot_id()?)
        {
            return Ok(report);
        }
        let reason = format!("the machine went down during the installation{}", report.repair_advice());
        self.fail(&report, report.attempt, reason, Vec::new()).await
    }

    /// Freezes the updates. A scheduled rollout has no operator at hand, so it repeats a failed freeze.
    pub(super) async fn freeze(
        &self,
        order: &RolloutOrder,
        mut report: PatchReport,
    ) -> Result<(), RebootError> {
        if !report.belongs_to(order) || report.attempt != order.attempt {
            let mut units = BrokenUnits::read(&self.context, &report).await?;
            // After a rollout that went well, it is the operator who has stopped a service.
            units.stopped.retain(|unit| report.has_gone_wrong() || report.suspect_units.contains(unit));
            let broken = &(&units.failed | &units.unhealthy) | &units.stopped;
            let new = report.successor(order, &self.context.host.boot_id()?, &broken);
            report = self.update(&report, |report| report.clone_from(&new)).await?;
        }
        while report.state == MachinePatchState::Freezing
            && report.unsupported.is_none()
            && report.belongs_to(order)
        {
            if report.failure.is_some() {
                if !order.scheduled {
                    break;
                }
                Backoff::new(MIN_FREEZE_RETRY_DELAY, MAX_FREEZE_RETRY_DELAY)
                    .after(report.freeze_retries)
                    .wait()
                    .await;
                let retries = report.freeze_retries.saturating_add(1);
                report = self.update(&report, |report| report.freeze_retries = retries).await?;
            }
            report = self.run_freeze(&report, order).await?;
        }
        Ok(())
    }

    async fn run_freeze(
        &self,
        report: &PatchReport,
        order: &RolloutOrder,
    ) -> Result<PatchReport, RebootError> {
        let outcome = self.host.run_driver(DriverCall::new(DriverVerb::Freeze, report)).await?;
        let parsed = if outcome.status == Some(0) {
            FreezeOutput::parse(&outcome.output)
        } else {
            Err(outcome.describe("the freeze"))
        };
        let frozen = match parsed {
            Ok(frozen) => frozen,
            Err(reason) => return self.fail(report, report.attempt, reason, outcome.log).await,
        };
        let refusal = || {
            (!report.updates.includes(frozen.updates))
                .then(|| "its patch driver does not support --security".into())
        };
        if let Some(reason) = frozen.skip.clone().or_else(refusal) {
            return self
                .update(report, |report| (report.unsupported, report.failure) = (Some(reason.clone()), None))
                .await;
        }
        self.records.put(&self.records.packages_key(&self.context.id), &frozen.packages).await?;
        let member = local_member_id(&self.context.client, &self.context.host.addresses()?).await;
        let is_store_member = member.map_err(RebootError::store("list the store members"))?.is_some();
        let units = launched_units(&self.context).await?;
        let had_agent = self.context.is_machine_registered(&self.context.id).await?;
        let mut services = self.context.host.host_units(&BTreeSet::new()).await?;
        services.retain(|unit| unit.has_processes() && unit.startup != Startup::Incidental);
        // The instances of a template run the same program, whatever each machine calls them.
        let services =
            Vec::from_iter(services.iter().map(|unit| unit.name().template().unwrap_or(unit.name().clone())));
        let mut reboot_reason = Box::pin(self.triggers.describe_pending_updates()).await;
        let ignored = reboot_reason.take_if(|_| !order.options.reboots_outdated);
        let ignored = ignored.map(|reason| {
            format!("needs a reboot, which this rollout ignores unless it installs something here: {reason}")
        });
        self.host_observer.set_failed_sources(&frozen.failed_sources).await?;
        let record_freeze = |report: &mut PatchReport| {
            (report.services, report.reboot_reason) = (names(&services), reboot_reason.clone());
            (report.had_agent, report.notes) =
                (had_agent, frozen.notes.iter().chain(&ignored).cloned().collect());
            (report.state, report.is_store_member) = (MachinePatchState::Frozen, is_store_member);
            (report.platform, report.repair, report.units) =
                (frozen.platform.clone(), frozen.repair.clone(), units.clone());
            (report.security_packages, report.kept_back) =
                (frozen.security_packages.clone(), frozen.kept_back.clone());
            (report.held_fixes, report.failure) = (frozen.held_fixes.clone(), None);
        };
        self.update(report, record_freeze).await
    }

    /// Returns the rollout that lets this machine install now, if any.
    async fn permission(&self, report: &PatchReport) -> Result<Option<RolloutProgress>, RebootError> {
        let rollout = self.records.read_rollout().await?.authorized(report, wall_time());
        if let Some(rollout) = rollout.filter(|rollout| needs_request(rollout, report, &self.context.id)) {
            // The scheduler may not have seen the failure of the machine that has just released the lock.
            let reports = self.records.reports(&rollout.order).await?;
            let has_failed =
                |id: &MachineId| reports.get(id).is_some_and(|it| it.failure_in(&rollout.order).is_some());
            if report.state > MachinePatchState::Frozen || !rollout.admitted().any(has_failed) {
                return Ok(Some(rollout));
            }
        }
        self.request_refused.notify_one();
        Ok(None)
    }

    /// See [`RolloutRecords::describe_hold`](muster_model::records::patch::RolloutRecords::describe_hold).
    pub(crate) async fn describe_hold(&self) -> Result<Option<String>, RebootError> {
        let report = self.report().await?;
        Ok(self.records.read_rollout().await?.describe_hold(&self.context.id, &report, wall_time()))
    }

    /// Asks the rollout to go on without this machine. Returns false if the installation has begun.
    pub(crate) async fn pass_over(&self, reason: &str) -> Result<bool, RebootError> {
        let report = self.report().await?;
        if !report.has_begun_installation() {
            self.update(&report, |report| report.unsupported = Some(reason.into())).await?;
        }
        Ok(!report.has_begun_installation())
    }

    /// Returns whether the machine may drain for an installation. Notes the units that are unhealthy already.
    pub(crate) async fn prepare(&self) -> Result<bool, RebootError> {
        let report = self.report().await?;
        let is_allowed = self.permission(&report).await?.is_some();
        if is_allowed && !report.has_begun_installation() {
            let health = BrokenUnits::read(&self.context, &report).await?;
            self.update(&report, |report| {
                report.failed_before.extend(&health.failed - &report.suspect_units);
                report.unhealthy_before.extend(&health.unhealthy - &report.suspect_units);
            })
            .await?;
        }
        Ok(is_allowed)
    }

    /// Installs the frozen updates, or waits for an installation that has begun. Returns whether a reboot must follow.
    pub(crate) async fn install(&self) -> Result<bool, RebootError> {
        let (mut report, boot_id) = (self.report().await?, Some(self.context.host.boot_id()?));
        if report.state == MachinePatchState::Frozen
            && let Some(rollout) = self.permission(&report).await?
        {
            let order = &rollout.order;
            tracing::info!(rollout = order.number, "installing the frozen updates");
            // The drain and the hooks have stopped what they are meant to.
            let mut units = self.context.host.host_units(&BTreeSet::new()).await?;
            units.retain(|unit| !order.accepted_losses.contains(unit.name()));
            let services = names(units.iter().filter(|unit| unit.has_processes()).map(HostUnit::name));
            let mut restarts = restart_counts(&units);
            restarts.retain(|_, count| *count >= MIN_CRASH_LOOP_RESTARTS);
            let begin = |report: &mut PatchReport| {
                report.restarting_before.get_or_insert_with(|| restarts.keys().cloned().collect());
                report.services_before.extend(services.iter().cloned());
                (report.state, report.attempt) = (MachinePatchState::Installing, order.attempt);
                (report.boot_id, report.failure) = (boot_id.clone(), None);
                report.is_canary =
                    rollout.is_canary(&self.context.id) && rollout.wave + 1 < rollout.waves.len();
                report.remove_old_kernels = order.options.remove_old_kernels;
            };
            report = self.update(&report, begin).await?;
        }
        if report.state == MachinePatchState::Installing {
            report = self.complete_installation(&report).await?;
        }
        Ok(report.state == MachinePatchState::Installed
            && report.needs_reboot
            && report.boot_id == boot_id
            && self.permission(&report).await?.is_some())
    }

    async fn complete_installation(&self, report: &PatchReport) -> Result<PatchReport, RebootError> {
        let installed = self.host.run_driver(DriverCall::new(DriverVerb::Install, report)).await?;
        if installed.status != Some(0) {
            let advice = if installed.status.is_none() { report.repair_advice() } else { String::new() };
            return self
                .fail(report, report.attempt, installed.describe("the installation") + &advice, installed.log)
                .await;
        }
        let checked = self.host.run_driver(DriverCall::new(DriverVerb::NeedsReboot, report)).await?;
        if !matches!(checked.status, Some(0 | 1)) {
            return self.fail(report, report.attempt, checked.describe("needs-reboot"), checked.log).await;
        }
        self.triggers.forget_check_results().await;
        let needs_reboot = checked.status == Some(1)
            || report.reboot_owed_in == report.boot_id
            || !self.triggers.file_and_command_triggers().await.is_empty()
            || report.reboot_reason.is_some()
                && Box::pin(self.triggers.describe_pending_updates()).await.is_some();
        let notes = installed.log.iter().filter_map(|line| line.strip_prefix("note "));
        self.update(report, |report| {
            report.notes.extend(notes.clone().map(String::from));
            (report.state, report.needs_reboot) = (MachinePatchState::Installed, needs_reboot)
        })
        .await
    }

    /// Names a unit that the installation may have broken.
    pub(crate) async fn describe_broken_unit(&self) -> Result<Option<String>, RebootError> {
        let report = self.report().await?;
        Ok(BrokenUnits::read(&self.context, &report).await?.since(&report).describe_failure())
    }

    /// Records that the machine has passed the health checks of `reboot`. Call this before the lock is released.
    pub(crate) async fn confirm_health(&self, reboot: &RebootRecord) -> Result<(), RebootError> {
        let (report, boot_id) = (self.report().await?, Some(self.context.host.boot_id()?));
        match report.state {
            // A soft-reboot has interrupted the driver.
            MachinePatchState::Installing => self.complete_installation(&report).await.map(drop),
            MachinePatchState::Installed => {
                let failed =
                    BrokenUnits::read(&self.context, &report).await?.since(&report).describe_failure();
                let attempt = self.records.read_rollout().await?.current().map_or(0, |it| it.order.attempt);
                if let Some(reason) = failed {
                    self.fail(&report, attempt, reason, Vec::new()).await?;
                }
                if !report.needs_reboot || reboot.rebooted || report.boot_id != boot_id {
                    self.update(&report, |it| {
                        (it.state, it.boot_id) = (MachinePatchState::Patched, boot_id.clone())
                    })
                    .await?;
                }
                Ok(())
            }
            MachinePatchState::Patched => {
                self.update(&report, |it| it.boot_id.clone_from(&boot_id)).await.map(drop)
            }
            MachinePatchState::Freezing | MachinePatchState::Frozen => Ok(()),
        }
    }
}

/// Returns whether `rollout` calls for a reboot request of the machine `id`.
pub(super) fn needs_request(rollout: &RolloutProgress, report: &PatchReport, id: &MachineId) -> bool {
    let is_unfinished = (MachinePatchState::Frozen..MachinePatchState::Patched).contains(&report.state);
    report.belongs_to(&rollout.order)
        && is_unfinished
        && report.unsupported.is_none()
        && report.failure_in(&rollout.order).is_none()
        && rollout.allows_installation(id)
}
