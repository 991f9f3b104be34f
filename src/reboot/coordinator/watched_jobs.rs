//! Holds up a reboot while the job of an expected heartbeat or of a timer runs.

use std::time::Duration;

use tokio::time::Instant;

use muster_base::clock::wall_time;
use muster_client::RecordError;
use muster_model::RecordTime;
use muster_model::records::expectation::Expectation;
use muster_model::watched_jobs::RunningJob;

use super::stuck::StuckMachineSearchScope;
use super::{ActiveReboot, RebootCoordinator};
use crate::RebootError;
use crate::host::RebootHost;
use crate::policy::lifecycle::RebootEvent;

/// Limit on the time that one check accounts for. After a longer gap, the reboot has waited for something else, such as its window.
const MAX_CHECK_GAP: Duration = Duration::from_secs(60);

/// The time that a reboot has waited for jobs. It is a total, so that jobs which overlap cannot block it for ever.
#[derive(Default)]
pub(super) struct JobWait {
    total: Duration,
    /// Time of the last check, if that found a job.
    blocked_at: Option<Instant>,
}

impl<H: RebootHost> RebootCoordinator<H> {
    /// Names a job that the reboot must wait for, until `jobs_wait` is used up.
    pub(super) async fn describe_awaited_job(
        &self,
        reboot: &mut ActiveReboot,
    ) -> Result<Option<String>, RebootError> {
        let (wait, settings) = (&mut reboot.job_wait, self.context.settings());
        let max_gap = MAX_CHECK_GAP + settings.check_interval;
        wait.total += wait.blocked_at.take().map_or(Duration::ZERO, |checked| checked.elapsed().min(max_gap));
        if wait.total >= settings.jobs_wait {
            return Ok(None);
        }
        let Some(job) = self.describe_running_job().await? else { return Ok(None) };
        wait.blocked_at = Some(Instant::now());
        Ok(Some(format!(
            "{job}; waiting up to {} (jobs_wait)",
            humantime::format_duration(settings.jobs_wait)
        )))
    }

    async fn describe_running_job(&self) -> Result<Option<String>, RebootError> {
        for job in self.context.host.watched_jobs() {
            if self.is_expected_to_end(&job).await? {
                let RunningJob { name, user, since } = job;
                return Ok(Some(format!("the job {name} of user {} is running since {since}", user.name)));
            }
        }
        let runs = self.context.host.timer_runs().await?;
        if runs.is_empty() {
            return Ok(None);
        }
        let ignored = self.context.ignored_units().await?;
        let awaited = runs.iter().find(|(service, timer)| !ignored.contains_run(service, Some(timer)));
        Ok(awaited.map(|(service, timer)| format!("{service} is in the middle of a run of {timer}")))
    }

    /// Keeps the slot while a job runs that has started during the drain. A frequent job would otherwise undo every drain.
    pub(super) async fn wait_for_jobs(
        &self,
        reboot: &mut ActiveReboot,
    ) -> Result<Option<RebootEvent>, RebootError> {
        let mut has_waited = false;
        while let Some(reason) = self.describe_awaited_job(reboot).await? {
            has_waited = true;
            self.wait_with_slot(reboot, reason.into()).await?;
            if let Some(event) = self.check_for_abort(reboot, StuckMachineSearchScope::Holders).await? {
                return Ok(Some(event));
            }
        }
        if has_waited {
            reboot.record.set_blocker(None);
            // The time that a shutdown may take counts from the end of this wait.
            reboot.record.shutdown_started_at =
                reboot.record.shutdown_started_at.map(|_| RecordTime::new(wall_time()));
            self.write_record(reboot).await?;
        }
        Ok(None)
    }

    /// A command without an expectation may be a service, and a user who may not report must not block reboots.
    async fn is_expected_to_end(&self, job: &RunningJob) -> Result<bool, RebootError> {
        for name in job.name.expectation_names() {
            match self.context.client.read_record(&Expectation::key(&name)).await {
                Ok(Some(stored))
                    if !stored.record.counts_running_command && job.user.may_report(&stored.record) =>
                {
                    return Ok(true);
                }
                Err(RecordError::Store(error)) if !error.is_denied() => {
                    return Err(RebootError::store("read the expectation of a running job")(error));
                }
                _ => {}
            }
        }
        Ok(false)
    }
}
