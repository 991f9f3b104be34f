//! Watches a patched machine's health until the rollout ends, and measures its soak.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use muster_model as model;
use muster_model::records::health::MIN_CRASH_LOOP_RESTARTS;
use muster_model::records::host_containers::host_unit_label;
use muster_model::records::patch::{PatchReport, RolloutProgress, RolloutStage};
use muster_model::records::reboot::RebootPhase;

use super::driver::{DriverCall, DriverVerb};
use super::installer::PatchInstaller;
use super::unit_health::{BrokenUnits, describe_failed_unit, failed_cluster_unit};
use crate::RebootError;
use crate::host::RebootHost;
use crate::policy::health;
use crate::rebootd::context::RebootdContext;

const MIN_CHECK_INTERVAL: Duration = Duration::from_secs(2);
const MAX_CHECK_INTERVAL: Duration = Duration::from_secs(15);
/// Time within which restarts add up to a crash loop. A worker may well end once an hour.
const RESTART_WINDOW: Duration = Duration::from_secs(15 * 60);
/// Number of health checks in a soak, within the limits on their interval.
const CHECKS_PER_SOAK: u32 = 60;
/// Number of failures of `health_command` in a row that stop the rollout.
const MAX_COMMAND_FAILURES: u32 = 3;
/// The only exit status of `verify` that counts, because a driver need not know that verb.
const CHANGED_PACKAGES_STATUS: i32 = 10;

enum SoakCheck {
    Healthy,
    /// The machine may recover, but the time does not count.
    Unhealthy(String),
    Rebooting,
    Failed(String),
}

/// Healthy time in the current soak. It is kept in memory only, so a restart of rebootd begins the soak again.
#[derive(Default)]
pub(super) struct SoakMonitor {
    /// Number of the rollout, and its `soak_id`.
    soak: (u64, (usize, u32)),
    healthy_for: Duration,
    unhealthy_for: Duration,
    command_failures: u32,
    /// Each service's count of restarts at the beginning of its present [`RESTART_WINDOW`].
    first_restart_counts: BTreeMap<String, (u32, Instant)>,
}

impl SoakMonitor {
    /// Returns after reporting a failure. `index` is the store index at which `rollout` was read.
    pub(crate) async fn watch<H: RebootHost>(
        &mut self,
        installer: &PatchInstaller<H>,
        rollout: &RolloutProgress,
        report: &PatchReport,
        index: u64,
    ) -> Result<(), RebootError> {
        let soak = (rollout.order.number, rollout.soak_id());
        if self.soak != soak {
            *self = Self { soak, ..Self::default() };
        }
        let reason = tokio::select! {
            reason = self.poll(installer, rollout, report.clone()) => reason?,
            reason = next_unit_failure(&installer.context, report, index) => reason?,
        };
        let report = installer.fail(report, rollout.order.attempt, reason, Vec::new()).await?;
        // An unexpected reboot stops only this attempt.
        let boot_id = Some(installer.context.host.boot_id()?);
        installer.update(&report, |report| report.boot_id.clone_from(&boot_id)).await.map(drop)
    }

    async fn poll<H: RebootHost>(
        &mut self,
        installer: &PatchInstaller<H>,
        rollout: &RolloutProgress,
        mut report: PatchReport,
    ) -> Result<String, RebootError> {
        let (soak, is_soaking) = (rollout.order.options.soak(), rollout.stage == RolloutStage::Soaking);
        let interval = (soak / CHECKS_PER_SOAK).clamp(MIN_CHECK_INTERVAL, MAX_CHECK_INTERVAL);
        if report.is_canary && rollout.order.attempt > report.attempt {
            // The repair after a stop may have undone the installation.
            let call =
                DriverCall { attempt: rollout.order.attempt, ..DriverCall::new(DriverVerb::Verify, &report) };
            let outcome = installer.host.run_driver(call).await?;
            if outcome.status == Some(CHANGED_PACKAGES_STATUS) {
                return Ok(format!(
                    "{}, so this canary tests nothing; run `muster patch cancel`",
                    outcome.log.join("; ")
                ));
            }
        }
        let mut last_healthy: Option<Instant> = None;
        loop {
            let previous = last_healthy.take();
            let (mut soaked, mut waits_for) = (report.soaked, None);
            match self.check(installer, rollout).await? {
                SoakCheck::Healthy => {
                    (last_healthy, self.unhealthy_for) = (Some(Instant::now()), Duration::ZERO);
                    // A long gap between two checks, as in a store outage, proves nothing.
                    self.healthy_for += previous
                        .filter(|_| is_soaking)
                        .map_or(Duration::ZERO, |at| at.elapsed().min(2 * interval));
                    soaked = (is_soaking && self.healthy_for >= soak).then(|| rollout.soak_id()).or(soaked);
                }
                SoakCheck::Unhealthy(reason)
                    if self.unhealthy_for < installer.context.settings().health_timeout =>
                {
                    self.unhealthy_for += interval;
                    (soaked, waits_for) = (None, Some(reason));
                }
                SoakCheck::Unhealthy(reason) | SoakCheck::Failed(reason) => return Ok(reason),
                SoakCheck::Rebooting => {}
            }
            if (soaked, &waits_for) != (report.soaked, &report.waits_for) {
                report = installer
                    .update(&report, |it| (it.soaked, it.waits_for) = (soaked, waits_for.clone()))
                    .await?;
            }
            sleep(interval).await;
        }
    }

    async fn check<H: RebootHost>(
        &mut self,
        installer: &PatchInstaller<H>,
        rollout: &RolloutProgress,
    ) -> Result<SoakCheck, RebootError> {
        let context = &installer.context;
        if is_rebooting(context).await? {
            return Ok(SoakCheck::Rebooting);
        }
        let report = installer.report().await?;
        if report.boot_id != Some(context.host.boot_id()?) {
            return Ok(SoakCheck::Failed("the machine has rebooted unexpectedly".into()));
        }
        let units = BrokenUnits::read(context, &report).await?.since(&report);
        if let Some(reason) = units.describe_failure() {
            return Ok(SoakCheck::Failed(reason));
        }
        // A restart takes 100 ms by default, which no sample of the states would see.
        self.first_restart_counts.retain(|_, (_, since)| since.elapsed() < RESTART_WINDOW);
        for (service, count) in units.restarts {
            let (first, _) =
                self.first_restart_counts.entry(service.clone()).or_insert((count, Instant::now()));
            *first = count.min(*first);
            if count - *first >= MIN_CRASH_LOOP_RESTARTS
                && report.services_before.contains(&service)
                && report.restarting_before.as_ref().is_some_and(|known| !known.contains(&service))
            {
                return Ok(SoakCheck::Failed(format!(
                    "{} keeps restarting after the installation",
                    host_unit_label(&service)
                )));
            }
        }
        if let Some(argv) = &context.settings().health_command
            && let Err(reason) = context.run_configured_command("health", argv, &rollout.describe()).await
        {
            self.command_failures += 1;
            return Ok(if self.command_failures < MAX_COMMAND_FAILURES {
                SoakCheck::Unhealthy(reason)
            } else {
                SoakCheck::Failed(reason)
            });
        }
        self.command_failures = 0;
        Ok(units
            .unhealthy
            .first()
            .map_or(SoakCheck::Healthy, |unit| SoakCheck::Unhealthy(format!("{unit} is not healthy"))))
    }
}

async fn is_rebooting<H: RebootHost>(context: &RebootdContext<H>) -> Result<bool, RebootError> {
    let record = context.records.read_reboot_record(&context.id).await?;
    Ok(record.is_some_and(|(record, _)| record.phase >= RebootPhase::Draining)
        || health::is_starting_or_stopping(&context.host.system_state().await?))
}

/// Waits for a cluster unit to fail. Polling would miss a unit that is restarted or moved at once.
async fn next_unit_failure<H: RebootHost>(
    context: &RebootdContext<H>,
    report: &PatchReport,
    index: u64,
) -> Result<String, RebootError> {
    let mut changes = context.client.watch(&model::unit_states_dir(&context.id), true, Some(index));
    loop {
        let node = changes.next().await.map_err(RebootError::store("watch this machine's units"))?.node;
        if let Some(unit) = failed_cluster_unit(&node.key, node.value.as_deref().unwrap_or_default())
            && !report.failed_before.contains(&unit)
            && !is_rebooting(context).await?
        {
            return Ok(describe_failed_unit(&unit));
        }
    }
}
