//! Follows the group's patch rollout, and does what it asks of this machine.

use std::time::Duration;

use tokio::time::sleep;

use muster_base::clock::wall_time;
use muster_base::util::backoff::jitter;
use muster_base::util::log_throttle::LogThrottle;
use muster_model::RecordTime;
use muster_model::records::patch::{MachinePatchState, PatchReport, RolloutProgress, RolloutStage};
use muster_model::records::reboot::RebootRequest;

use super::installer::{PatchInstaller, needs_request};
use super::soak::SoakMonitor;
use super::unit_health::launched_units;
use crate::RebootError;
use crate::host::RebootHost;

const RETRY_DELAY: Duration = Duration::from_secs(2);
/// Delay after access was denied, as it is if an administrator has narrowed the role.
const DENIED_RETRY_DELAY: Duration = Duration::from_secs(30);

pub(crate) async fn follow_rollouts<H: RebootHost>(installer: &PatchInstaller<H>) -> ! {
    let (mut soak, error_log) = (SoakMonitor::default(), LogThrottle::log_once_until_reset());
    loop {
        let Err(error) = act_until_change(installer, &mut soak).await else { continue };
        if error_log.should_log(&error.to_string()).is_some() {
            tracing::warn!(%error, "cannot follow patch rollouts; retrying");
        }
        let is_denied = matches!(&error, RebootError::Patch(cause) if cause.is_denied());
        sleep(jitter(if is_denied { DENIED_RETRY_DELAY } else { RETRY_DELAY })).await;
    }
}

async fn act_until_change<H: RebootHost>(
    installer: &PatchInstaller<H>,
    soak: &mut SoakMonitor,
) -> Result<(), RebootError> {
    let PatchInstaller { context, records, .. } = installer;
    let stored = records.read_rollout().await?;
    // The coordinator completes the report before it deletes the request, so they are read in the opposite order.
    let (request, _) = context.records.read_request(&context.id).await?;
    let report = installer.report().await?;
    let rollout = stored.authorized(&report, wall_time());
    let calling = rollout.as_ref().filter(|rollout| needs_request(rollout, &report, &context.id));
    let is_needed = calling.is_some();
    match (request, calling) {
        (None, Some(rollout)) => request_installation(installer, rollout, &report).await?,
        (Some((request, index)), None) if request.patch => {
            context.wait_until_machine_id_available().await?;
            context.records.remove_request(&context.id, Some(index)).await?;
        }
        _ => {}
    }
    if let Some(rollout) = &rollout {
        notify_of_stop(installer, rollout, &report).await?;
        if rollout.stage == RolloutStage::Done && report.belongs_to(&rollout.order) {
            installer.update(&report, |report| report.is_rollout_done = true).await?;
        }
    }
    let running =
        rollout.filter(|rollout| !rollout.is_at_rest() && !rollout.excluded.contains_key(&context.id));
    let work = async {
        match &running {
            Some(rollout) if rollout.stage == RolloutStage::Freezing => {
                installer.freeze(&rollout.order, report).await
            }
            Some(rollout)
                if report.belongs_to(&rollout.order)
                    && report.state == MachinePatchState::Patched
                    && report.failure_in(&rollout.order).is_none() =>
            {
                soak.watch(installer, rollout, &report, stored.index).await
            }
            _ => Ok(()),
        }
    };
    let changed =
        |key: String| context.wait_for_change(context.client.watch(&key, false, Some(stored.index)));
    tokio::select! {
        Err(error) = work => return Err(error),
        () = changed(records.progress_key()) => {}
        () = changed(records.order_key()), if running.is_some() => {}
        () = changed(records.group.request_key(&context.id)), if is_needed => {}
        () = installer.request_refused.notified() => {}
    }
    Ok(())
}

async fn request_installation<H: RebootHost>(
    installer: &PatchInstaller<H>,
    rollout: &RolloutProgress,
    report: &PatchReport,
) -> Result<(), RebootError> {
    let PatchInstaller { context, records, .. } = installer;
    // Earlier waves have moved units since the freeze.
    let units = launched_units(context).await?;
    installer.update(report, |report| report.units.extend(units.iter().cloned())).await?;
    let (since, reason) = (Some(RecordTime::new(wall_time())), format!("patch rollout {}", report.rollout));
    let accepted_losses = rollout.order.accepted_losses.clone();
    let request = RebootRequest { since, reason, accepted_losses, patch: true, ..RebootRequest::default() };
    Ok(records.swap(&records.group.request_key(&context.id), None, &request).await.map(drop)?)
}

async fn notify_of_stop<H: RebootHost>(
    installer: &PatchInstaller<H>,
    rollout: &RolloutProgress,
    report: &PatchReport,
) -> Result<(), RebootError> {
    let (context, attempt) = (&installer.context, Some(rollout.order.attempt));
    if rollout.stop.as_ref().is_none_or(|stop| stop.notifier.as_ref() != Some(&context.id))
        || report.notified == attempt
    {
        return Ok(());
    }
    if let Some(argv) = &context.settings().notify_command
        && let Err(error) = context.run_configured_command("notify", argv, &rollout.describe()).await
    {
        tracing::error!(error, "notify_command failed; a patch rollout has stopped, but no alert was sent");
    }
    installer.update(report, |report| report.notified = attempt).await.map(drop)
}
